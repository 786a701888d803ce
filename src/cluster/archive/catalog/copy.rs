//! Takes the catalog apart for another relay, and puts a copy together within this relay's memory limit.

use std::sync::Arc;

use super::StreamCatalog;
use crate::cluster::archive::catalog_session::CatalogSession;

impl StreamCatalog {
    /// Returns all sessions, the most recently written first.
    pub(in crate::cluster) fn share_sessions(&self) -> Vec<Arc<CatalogSession>> {
        self.slots_by_rank.values().rev().filter_map(|slot| self.slots[*slot as usize].clone()).collect()
    }

    /// Gives a copy the memory limit of `own`. Fails if reading the stream would give a better index.
    pub(in crate::cluster) fn adapt_copy_to(&mut self, own: &Self) -> Result<(), &'static str> {
        let sequence = |arrival| self.numbering.sequence_of_arrival(arrival);
        let after_missed_records = self.arrival_after_last_gap.max(self.arrival_after_last_loss);
        if sequence(after_missed_records) > sequence(self.last_expired_arrival) + 1 {
            return Err("that relay has missed records");
        }
        if self.has_dropped_sessions() && self.bytes_max < own.bytes_max {
            return Err("that relay has dropped sessions, and has a lower AEP_CLUSTER_COLD_BYTES");
        }
        if self.part_bytes() > own.part_bytes() {
            return Err("its parts are too large for this relay's AEP_CLUSTER_COLD_BYTES");
        }

        self.bytes_max = own.bytes_max;
        Ok(())
    }

    /// Adds a session to a copy. The least recently written must come first.
    pub(in crate::cluster) fn add_copied_session(&mut self, session: CatalogSession) {
        self.last_marked_arrival = self.last_marked_arrival.max(session.marked_loss().1);
        let is_verified = session.are_duplicates_identified();
        let slot = self.insert_session(Arc::new(session));
        if !is_verified {
            self.unverified_slots.insert(slot);
        }

        self.trim_to_memory_limit();
    }

    /// Replaces the catalog, but keeps the losses that this relay has found.
    pub(in crate::cluster) fn replace_with_copy(&mut self, copy: Self) {
        *self = Self {
            chunk_cache_version: self.chunk_cache_version + 1,
            arrival_after_last_gap: self.arrival_after_last_gap.max(copy.arrival_after_last_gap),
            arrival_after_last_loss: self.arrival_after_last_loss.max(copy.arrival_after_last_loss),
            lost_records: std::mem::take(&mut self.lost_records),
            ..copy
        };
    }
}
