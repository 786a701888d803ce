//! A session's log in memory.
//!
//! Events are kept as posted. The `delivery` members are added when an event is sent (`event/delivery_stamp.rs`).
//!
//! Invariant: the records have consecutive sequences that end just before `next`.

use crate::base::segment_log::{PackedRecords, SegmentLog};
use crate::base::segment_pool::{PoolFull, SegmentPool};
use crate::base::time::Deadline;

use crate::sessions::delivery_mode::DeliveryMode;

/// Maximum events removed for each appended one. This spreads out the work after a reload lowers the limit.
const TRIMMED_MAX: usize = 1000;

/// The metadata of a logged event.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LogEntryMetadata {
    /// The hash of its id.
    pub id: u32,
    /// Its delivery mode.
    pub mode: DeliveryMode,
    /// When it expires.
    pub(crate) expires_at: Option<Deadline>,
}

/// The newest events of one session.
#[derive(Debug)]
pub(crate) struct SessionLog {
    records: SegmentLog<LogEntryMetadata>,
    next: u64,
}

impl SessionLog {
    /// Creates an empty log that starts at the sequence `next`.
    #[must_use]
    pub(crate) fn new(next: u64) -> Self {
        Self { records: SegmentLog::default(), next }
    }

    /// Returns the sequence of the next event.
    #[must_use]
    pub(crate) const fn next(&self) -> u64 {
        self.next
    }

    /// Returns the lowest sequence in memory, or the next sequence if the log is empty.
    #[must_use]
    pub(crate) fn first(&self) -> u64 {
        self.next - self.records.len() as u64
    }

    /// Returns the number of events in memory.
    #[must_use]
    pub(crate) fn event_count(&self) -> usize {
        self.records.len()
    }

    /// Returns the pool memory in use, in bytes.
    #[must_use]
    pub(crate) fn bytes(&self) -> usize {
        self.records.bytes()
    }

    /// Appends an event.
    ///
    /// # Errors
    /// The pool is full. The log is unchanged.
    pub(crate) fn push(
        &mut self,
        pool: &mut SegmentPool,
        note: LogEntryMetadata,
        posted: &str,
    ) -> Result<(), PoolFull> {
        self.records.push(pool, note, &[posted.as_bytes()])?;
        self.next += 1;
        Ok(())
    }

    /// Appends all of `events`, or none of them if the pool has no capacity.
    pub(crate) fn extend(
        &mut self,
        pool: &mut SegmentPool,
        events: &PackedRecords<LogEntryMetadata>,
    ) -> Result<(), PoolFull> {
        self.records.extend(pool, events)?;
        self.next += events.len() as u64;
        Ok(())
    }

    /// Removes the oldest events above `events_max`, after `appended` events were added.
    #[inline]
    pub(crate) fn trim(&mut self, pool: &mut SegmentPool, events_max: usize, appended: usize) {
        if self.event_count() > events_max {
            self.records.discard_oldest(pool, (self.event_count() - events_max).min(appended * TRIMMED_MAX));
        }
    }

    /// Skips the sequence of an event that does not fit. Clears the log, which must have no gaps.
    pub(crate) fn skip_sequence(&mut self, pool: &mut SegmentPool) {
        self.records.clear(pool);
        self.next += 1;
    }

    /// Evicts the oldest event.
    pub(crate) fn pop(&mut self, pool: &mut SegmentPool) {
        self.records.pop(pool);
    }

    /// Evicts all events.
    pub(crate) fn clear(&mut self, pool: &mut SegmentPool) {
        self.records.clear(pool);
    }

    /// Appends an event to `out`, if it is in memory.
    pub(crate) fn read(&self, pool: &SegmentPool, sequence: u64, out: &mut Vec<u8>) -> Option<LogEntryMetadata> {
        let index = usize::try_from(sequence.checked_sub(self.first())?).ok()?;
        self.records.read(pool, index, out)
    }

    /// Returns the size of an event, if it is in memory.
    pub(crate) fn event_bytes(&self, sequence: u64) -> Option<usize> {
        self.records.record_len(usize::try_from(sequence.checked_sub(self.first())?).ok()?)
    }

    /// Returns whether an event is in memory and was logged as best effort.
    pub(crate) fn has_untracked_event(&self, sequence: u64) -> bool {
        let index = sequence.checked_sub(self.first()).and_then(|index| usize::try_from(index).ok());
        index.and_then(|index| self.records.record_metadata(index)).is_some_and(|note| !note.mode.is_tracked())
    }

    /// Returns the hash of the newest event's id, if that event is in memory.
    pub(super) fn newest_id_hash(&self) -> Option<u32> {
        self.records.record_metadata(self.event_count().checked_sub(1)?).map(|note| note.id)
    }

    /// Iterates over the sequences of events whose id has this hash, oldest first.
    pub(crate) fn with_hash(&self, id: u32) -> impl Iterator<Item = u64> {
        let notes = (0..self.event_count()).filter_map(|index| self.records.record_metadata(index));
        (self.first()..).zip(notes).filter(move |(_, note)| note.id == id).map(|(sequence, _)| sequence)
    }
}
