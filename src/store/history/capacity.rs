//! Measures how much more `history.db` can take, for a key that is to move here.

use super::erased_space::segments_with_reusable_space;
use super::segments::ROW_BYTES;
use super::{HistoryDatabase, HistoryResult, PAGE_BYTES};
use crate::ops::cell_report::{StorageCost, StoreCapacity};

/// Upper estimates, which `tests/cells/store_facts.rs` compares with the growth of a database.
const COST: StorageCost =
    StorageCost { event_bytes: ROW_BYTES, index_bytes: 64, session_bytes: 400, page_bytes: PAGE_BYTES };

impl HistoryDatabase {
    pub(crate) fn measure_capacity(&self, now_ms: u64) -> HistoryResult<StoreCapacity> {
        let (file_bytes, occupied_bytes) = self.file_and_used_bytes()?;
        // Erased space is reused at the size limit, so it does not help on a disk that fills before that.
        let erased = segments_with_reusable_space(&self.connection, self.limits)?;
        let used_bytes = occupied_bytes.saturating_sub(erased.iter().map(|(_, bytes)| bytes).sum());
        let free_bytes = self.limits.used_bytes_max().saturating_sub(used_bytes);
        let oldest = self.index.segments().retained_segments().next();

        Ok(StoreCapacity {
            used_bytes,
            free_bytes: Some(free_bytes),
            delta_bytes: self.retention.live_bytes_evicted_first(),
            disk_free_bytes: self.spare_disk_bytes().map(|spare| spare + (file_bytes - occupied_bytes)),
            // A removal frees a whole segment, which can be larger than its target.
            is_full: free_bytes < 2 * self.limits.target_segment_bytes(),
            age_max_s: Some(self.limits.age.as_secs()),
            oldest_age_s: oldest.map_or(0, |(_, segment)| segment.first_event_age_ms(now_ms) / 1000),
            search_records: 0,
            cost: COST,
        })
    }
}
