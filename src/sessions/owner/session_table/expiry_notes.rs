//! Records what a delayed stream (`wait_clock.rs`) must know about the expired events ahead of it, and cannot read from
//! the log. A session keeps these notes only while a stream is behind.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

/// The memory charged for one recorded dead letter.
const DEAD_LETTER_BYTES: usize = 24;
/// Above this number of dead letters, the oldest are forgotten. A delayed stream may then get those events too.
const DEAD_LETTERS_MAX: usize = 16_384;

#[derive(Debug, Default)]
pub(crate) struct ExpiryNotes {
    /// The sequences of the expired events that have become dead letters.
    dead_letters: BTreeSet<u64>,
    /// Spans the events whose expiry was postponed because of backpressure. The database has only the original expiry.
    postponed: Range<u64>,
    longest_postponement: Duration,
}

impl ExpiryNotes {
    pub(super) fn is_empty(&self) -> bool {
        self.dead_letters.is_empty() && self.postponed.is_empty()
    }

    pub(super) fn bytes(&self) -> usize {
        self.dead_letters.len() * DEAD_LETTER_BYTES
    }

    pub(crate) fn record_dead_letter(&mut self, sequence: u64) {
        self.dead_letters.insert(sequence);
        if self.dead_letters.len() > DEAD_LETTERS_MAX {
            self.dead_letters.pop_first();
        }
    }

    pub(super) fn has_dead_letter(&self, sequence: u64) -> bool {
        self.dead_letters.contains(&sequence)
    }

    /// Records that the log's newest event expires `delay` after its `expires_at`.
    pub(crate) fn record_postponement(&mut self, sequence: u64, delay: Duration) {
        if self.postponed.is_empty() {
            self.postponed.start = sequence;
        }
        self.postponed.end = sequence + 1;
        self.longest_postponement = self.longest_postponement.max(delay);
    }

    /// Returns the longest time by which the expiry of an untracked event may have been postponed.
    pub(crate) fn postponement(&self, sequence: u64) -> Duration {
        if self.postponed.contains(&sequence) { self.longest_postponement } else { Duration::ZERO }
    }
}
