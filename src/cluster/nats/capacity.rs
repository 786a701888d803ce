//! Derives how much more the stream can take, for a key that is to move here.

use async_nats::jetstream::stream::Info;

use crate::ops::cell_report::{StorageCost, StoreCapacity};

/// Upper estimates. A copy puts a session's events in few records, each with a subject, a first line and NATS's own
/// framing.
const COST: StorageCost = StorageCost { event_bytes: 32, index_bytes: 0, session_bytes: 400, page_bytes: 0 };

/// Describes a stream, apart from what only the catalog knows. NATS discards records for one of `record_bytes` that
/// does not fit.
pub(super) fn stream_capacity(Info { config, state, .. }: &Info, record_bytes: u64, is_full: bool) -> StoreCapacity {
    let bytes_max = u64::try_from(config.max_bytes).ok().filter(|bytes| *bytes > 0);
    let free_bytes = bytes_max.map(|bytes| bytes.saturating_sub(state.bytes + record_bytes));
    // Heartbeats keep the last record recent, and both times come from the same clock.
    let span = if state.messages > 0 { (state.last_timestamp - state.first_timestamp).whole_seconds() } else { 0 };

    StoreCapacity {
        used_bytes: state.bytes,
        // The stream may have reached a limit on the number of messages instead.
        free_bytes: if is_full { Some(0) } else { free_bytes },
        is_full,
        age_max_s: (!config.max_age.is_zero()).then_some(config.max_age.as_secs()),
        oldest_age_s: u64::try_from(span).unwrap_or(0),
        cost: COST,
        ..StoreCapacity::default()
    }
}
