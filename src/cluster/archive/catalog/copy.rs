//! Takes the catalog apart for another relay, and puts a copy together within this relay's memory limit.

use std::sync::Arc;

use super::StreamCatalog;
use crate::cluster::archive::catalog_session::CatalogSession;

impl StreamCatalog {
    /// Returns all sessions, the most recently written first.
    pub(in crate::cluster) fn share_sessions(&self) -> Vec<Arc<CatalogSession>> {
        self.by_rank.values().rev().filter_map(|slot| self.slots[*slot as usize].clone()).collect()
    }

    /// Gives a copy the memory limit of `own`. Fails if reading the stream would give a better index.
    pub(in crate::cluster) fn adapt_copy_to(&mut self, own: &Self) -> Result<(), &'static str> {
        let sequence = |arrival| self.numbering.sequence_of_arrival(arrival);
        if sequence(self.gap.max(self.hole)) > sequence(self.floor) + 1 {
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
        let is_verified = session.are_duplicates_identified();
        let slot = self.insert_session(Arc::new(session));
        if !is_verified {
            self.unverified.insert(slot);
        }

        self.trim_to_memory_limit();
    }

    /// Replaces the catalog, but keeps the losses that this relay has found.
    pub(in crate::cluster) fn replace_with_copy(&mut self, copy: Self) {
        *self = Self {
            version: self.version + 1,
            gap: self.gap.max(copy.gap),
            hole: self.hole.max(copy.hole),
            lost: std::mem::take(&mut self.lost),
            ..copy
        };
    }
}
