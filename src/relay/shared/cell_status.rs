//! What the cores and the store's thread tell each other for `GET /cells`.

use std::sync::{Arc, Mutex};

use crate::base::mutex::lock;
use crate::ops::cell_report::{StoreCapacity, UnsettledRelay};
use crate::ops::cells::Cell;

/// How far the relays of a cluster have applied one map.
#[derive(Debug, Clone)]
pub(crate) struct ClusterSettlement {
    /// The [`Cell::fingerprint`] that the relays were compared with.
    pub(crate) fingerprint: u64,
    /// This relay's id.
    pub(crate) relay: String,
    pub(crate) unsettled: Vec<UnsettledRelay>,
}

#[derive(Debug, Default)]
pub(crate) struct CellStatus {
    /// The map that a core has most recently begun to apply.
    cell: Mutex<Option<Arc<Cell>>>,
    capacity: Mutex<Option<StoreCapacity>>,
    settlement: Mutex<Option<ClusterSettlement>>,
}

impl CellStatus {
    pub(in crate::relay) fn set_cell(&self, cell: &Arc<Cell>) {
        *lock(&self.cell) = Some(Arc::clone(cell));
    }

    pub(crate) fn cell(&self) -> Option<Arc<Cell>> {
        lock(&self.cell).clone()
    }

    /// Stores the result of `measure`. A relay without a map measures only once, because its store starts before the
    /// cores could set a map.
    pub(crate) fn update_capacity(&self, measure: impl FnOnce() -> Option<StoreCapacity>) {
        if (self.cell().is_some() || self.capacity().is_none())
            && let Some(capacity) = measure()
        {
            *lock(&self.capacity) = Some(capacity);
        }
    }

    pub(in crate::relay) fn capacity(&self) -> Option<StoreCapacity> {
        *lock(&self.capacity)
    }

    #[cfg(feature = "cluster")]
    pub(crate) fn set_settlement(&self, settlement: ClusterSettlement) {
        *lock(&self.settlement) = Some(settlement);
    }

    pub(in crate::relay) fn settlement(&self) -> Option<ClusterSettlement> {
        lock(&self.settlement).clone()
    }
}
