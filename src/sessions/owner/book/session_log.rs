//! The log of one session: its newest events as they were posted, numbered without a gap.
//!
//! What was posted is all that is kept: what a delivery adds is written when it is made (`event/`).
//!
//! Invariant: the newest record has the sequence before `next`, and each older one the sequence before that.

use crate::base::segment_log::{PackedRecords, SegmentLog};
use crate::base::segment_pool::{NoRoom, SegmentPool};
use crate::base::time::Deadline;

use crate::sessions::mode::DeliveryMode;

/// Maximum events removed for each appended one. This spreads out the work after a reload lowers the limit.
const TRIMMED_MAX: usize = 1000;

/// What stands beside an event of the log.
#[derive(Debug, Clone, Copy)]
pub struct LogNote {
    /// Hash of its id.
    pub id: u32,
    /// How it is delivered.
    pub mode: DeliveryMode,
    /// From when on it is not delivered any more.
    pub expires_at: Option<Deadline>,
}

/// See the module.
#[derive(Debug)]
pub struct SessionLog {
    records: SegmentLog<LogNote>,
    next: u64,
}

impl SessionLog {
    /// An empty log, whose first event will have this sequence.
    #[must_use]
    pub fn new(next: u64) -> Self {
        Self { records: SegmentLog::default(), next }
    }

    /// The sequence of the next event.
    #[must_use]
    pub const fn next(&self) -> u64 {
        self.next
    }

    /// The lowest sequence that is held; that of the next event if none is.
    #[must_use]
    pub fn first(&self) -> u64 {
        self.next - self.records.len() as u64
    }

    /// How many events are held.
    #[must_use]
    pub fn held(&self) -> usize {
        self.records.len()
    }

    /// Bytes it holds of the pool.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.records.bytes()
    }

    /// Appends an event.
    ///
    /// # Errors
    /// The pool has no room. The log is as it was.
    pub fn push(&mut self, pool: &mut SegmentPool, note: LogNote, posted: &str) -> Result<(), NoRoom> {
        self.records.push(pool, note, &[posted.as_bytes()])?;
        self.next += 1;
        Ok(())
    }

    /// Appends all of `events`, or none of them if the pool has no room.
    pub(crate) fn extend(&mut self, pool: &mut SegmentPool, events: &PackedRecords<LogNote>) -> Result<(), NoRoom> {
        self.records.extend(pool, events)?;
        self.next += events.len() as u64;
        Ok(())
    }

    /// Removes the oldest events above `events_max`, after `appended` events were added.
    #[inline]
    pub(crate) fn trim(&mut self, pool: &mut SegmentPool, events_max: usize, appended: usize) {
        if self.held() > events_max {
            self.records.discard(pool, (self.held() - events_max).min(appended * TRIMMED_MAX));
        }
    }

    /// The next event has been, and there is no room for it: nor, then, for any before it.
    pub fn pass_over(&mut self, pool: &mut SegmentPool) {
        self.records.clear(pool);
        self.next += 1;
    }

    /// Lets the oldest event go.
    pub fn pop(&mut self, pool: &mut SegmentPool) {
        self.records.pop(pool);
    }

    /// Lets all events go.
    pub fn clear(&mut self, pool: &mut SegmentPool) {
        self.records.clear(pool);
    }

    /// Appends an event to `out`, if it is held.
    pub fn read(&self, pool: &SegmentPool, sequence: u64, out: &mut Vec<u8>) -> Option<LogNote> {
        let index = usize::try_from(sequence.checked_sub(self.first())?).ok()?;
        self.records.read(pool, index, out)
    }

    /// The sequences of events whose id has this hash, oldest first.
    pub fn with_hash(&self, id: u32) -> impl Iterator<Item = u64> {
        let notes = (0..self.held()).filter_map(|index| self.records.note(index));
        (self.first()..).zip(notes).filter(move |(_, note)| note.id == id).map(|(sequence, _)| sequence)
    }
}
