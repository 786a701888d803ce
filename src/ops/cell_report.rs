//! The response of `GET /cells` (`docs/reference/cells.md`), which a relay writes and `aep-relay move` reads.

use serde::{Deserialize, Serialize};

/// Where a relay's map places a key, and whether its cell acts on that.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct KeyReport {
    pub(crate) cell: String,
    pub(crate) owner: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) moving_to: Option<String>,
    /// Whether every live relay of the cell has applied this map, and has stored what earlier maps admitted.
    pub(crate) settled: bool,
    /// The relays that keep `settled` false. Only a client that gets `store` gets this list.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) unsettled: Vec<UnsettledRelay>,
    /// Absent if the token may not see it, and in the response of a relay up to 0.11.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) store: Option<StoreReport>,
}

/// A relay of a cluster that may still accept, or has not yet stored, events that the map refuses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UnsettledRelay {
    /// `AEP_RELAY_ID`
    pub(crate) relay: String,
    pub(crate) reason: UnsettledReason,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum UnsettledReason {
    /// It has this map, but is still closing connections or storing events.
    Applying,
    /// It has a different map, or a different name for its cell.
    OtherMap,
    /// It reports no map, because it has none or its release is 0.11.0 or older.
    NoMap,
    /// It is starting, or is not up to date with the NATS stream.
    NotReady,
    /// It reported no map, and stopped responding within the last five minutes.
    Silent,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum StoreKind {
    History,
    Cluster,
    /// The relay has neither a history nor a cluster.
    #[default]
    Memory,
}

/// What a cell's store can take.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct StoreReport {
    pub(crate) kind: StoreKind,
    /// The largest event that the cell accepts, in bytes.
    pub(crate) event_bytes_max: u64,
    /// `AEP_MAX_BODY`
    pub(crate) body_bytes_max: u64,
    /// Absent for [`StoreKind::Memory`], and until a starting relay has measured its store.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) capacity: Option<StoreCapacity>,
}

/// A store's limits and usage, as of about a second ago. Sizes are in the unit of [`StorageCost`].
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct StoreCapacity {
    /// The space in use, without the erased bytes that a history reuses before it removes any event.
    pub(crate) used_bytes: u64,
    /// What can be added before the store removes any event. `None` if it has no size limit.
    pub(crate) free_bytes: Option<u64>,
    /// The deltas that a full history removes before any other event. They are not part of `free_bytes`.
    pub(crate) delta_bytes: u64,
    /// What can be added before the history refuses events because its disk is full.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) disk_free_bytes: Option<u64>,
    /// Whether the store has reached its size limit, so that ordinary traffic already removes its oldest events.
    pub(crate) is_full: bool,
    /// The age at which events are removed. `None` if there is no age limit.
    pub(crate) age_max_s: Option<u64>,
    /// The age of the oldest stored data. A full store keeps events for about this long.
    pub(crate) oldest_age_s: u64,
    /// The records that a cluster reads to find the sessions that its index has dropped. 0 if it has dropped none.
    pub(crate) search_records: u64,
    pub(crate) cost: StorageCost,
}

/// The space that copied events take in a store, besides their text.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct StorageCost {
    /// What is stored together with each event.
    pub(crate) event_bytes: u64,
    /// What each event adds to the indexes.
    pub(crate) index_bytes: u64,
    /// What each session takes, besides three times its name.
    pub(crate) session_bytes: u64,
    /// The size of the pages that hold the events, or 0 if the store has none.
    pub(crate) page_bytes: u64,
}

#[cfg(feature = "client")]
impl StorageCost {
    /// Estimates the space for an event with `text_bytes` of JSON, including its part of a page's unused end.
    pub(crate) fn of_event(self, text_bytes: u64) -> u64 {
        let row = text_bytes.saturating_add(self.event_bytes).max(1);
        let paged = self.page_bytes.checked_div(self.page_bytes / row);
        paged.unwrap_or(row.saturating_add(self.page_bytes / 2)).saturating_add(self.index_bytes)
    }

    /// Estimates the space for a session, without its events.
    pub(crate) fn of_session(self, name: &str) -> u64 {
        self.session_bytes.saturating_add(3 * name.len() as u64)
    }
}
