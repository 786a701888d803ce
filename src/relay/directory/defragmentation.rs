//! Moves the sessions' segments into the pool's lowest chunks, so that the highest chunks become free.
//!
//! Sessions share chunks, so without this, a few old sessions could keep all chunks in use and leave no memory for the
//! tails and indexes of new ones.

use super::Directory;

/// In a fragmented pool, an eviction packs one segment for each of this many bytes that it frees, up to the maximum.
/// One pass over all segments then takes a small part of the evictions that would empty the pool.
const FREED_BYTES_PER_PACKED_SEGMENT: usize = 32;
const PACKED_SEGMENTS_MAX: usize = 1024;

impl Directory {
    /// Packs the next segments of the sessions, after an eviction that has freed `freed_bytes`.
    #[cold]
    pub(super) fn defragment(&mut self, freed_bytes: usize) {
        for _ in 0..(freed_bytes / FREED_BYTES_PER_PACKED_SEGMENT).min(PACKED_SEGMENTS_MAX) {
            let (slot, index) = self.next_packed;
            let session = self.slots.get_mut(slot).and_then(Option::as_mut);
            self.next_packed = if session.is_some_and(|session| session.buffer.pack_segment(&mut self.pool, index)) {
                (slot, index + 1)
            } else {
                ((slot + 1) % self.slots.len(), 0)
            };
        }
    }
}
