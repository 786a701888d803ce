//! Answers `GET /cells`: where the map places a key, whether the whole cell acts on that, and what its store can take.

use crate::ops::cell_report::{KeyReport, StoreKind, StoreReport, UnsettledReason, UnsettledRelay};
use crate::ops::cells::{Cell, KeyAccess};
use crate::protocol::principal::Principal;
use crate::relay::Relay;
use crate::relay::filter::grants::ActivityGrants;
use crate::relay::frames::discovery::AdvertisedStore;
use crate::relay::shared::cell_status::ClusterSettlement;

impl Relay {
    /// Reports on a key to a client. Without a principal, the client has the main token or needs none.
    pub(super) fn build_key_report(&self, key: &str, principal: Option<&Principal>) -> Option<KeyReport> {
        let cell = self.shared.cell.as_deref()?;
        let placement = cell.map.placement(key);
        let unsettled = if self.cluster.is_some() { self.find_unsettled_relays(cell) } else { Some(Vec::new()) };
        let is_privileged = principal.is_none_or(|principal| may_see_whole_cell(cell, key, principal));

        Some(KeyReport {
            cell: cell.name.clone(),
            owner: placement.owner.to_string(),
            moving_to: placement.mark.as_ref().map(|mark| mark.destination.to_string()),
            settled: cell.is_settled() && unsettled.as_ref().is_some_and(Vec::is_empty),
            unsettled: unsettled.filter(|_| is_privileged).unwrap_or_default(),
            store: is_privileged.then(|| self.describe_store()),
        })
    }

    /// Returns the cluster's relays that have not applied this core's map, or `None` if they are not known yet.
    fn find_unsettled_relays(&self, cell: &Cell) -> Option<Vec<UnsettledRelay>> {
        let ClusterSettlement { fingerprint, relay, unsettled } = self.shared.counts.cell_status.settlement()?;
        let is_current = fingerprint == cell.fingerprint && cell.is_settled();
        Some(if is_current { unsettled } else { vec![UnsettledRelay { relay, reason: UnsettledReason::Applying }] })
    }

    fn describe_store(&self) -> StoreReport {
        let limits = &self.shared.limits;
        let kind = match self.owner.store().advertisement(limits) {
            AdvertisedStore::Memory { .. } => StoreKind::Memory,
            AdvertisedStore::Disk => StoreKind::History,
            AdvertisedStore::Cluster => StoreKind::Cluster,
        };
        StoreReport {
            kind,
            event_bytes_max: self.ingest.event_bytes_max().min(limits.body_bytes_max) as u64,
            body_bytes_max: limits.body_bytes_max as u64,
            capacity: self.shared.counts.cell_status.capacity(),
        }
    }
}

/// Returns whether a scoped token may see the store's usage and the relays' ids. The usage shows how busy the other
/// tenants are, and how much would evict their events.
fn may_see_whole_cell(cell: &Cell, key: &str, principal: &Principal) -> bool {
    let is_mover =
        cell.map.placement(key).mark.is_some() && cell.access(key, Some(&principal.name)) == KeyAccess::Allowed;
    let reads_everything = ActivityGrants::for_principal(principal).read.covers_all_content_with_prefix("");
    !principal.is_anonymous() && (principal.inspect || is_mover || reads_everything)
}
