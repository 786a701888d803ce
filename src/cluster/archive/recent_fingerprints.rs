//! Recognizes the copies of a session's latest events, in fixed memory.
//!
//! A ring holds the latest fingerprints. Invariant: no event that has left the ring had a position above `overwritten`.
//! An event above that position is therefore new unless it is in the ring.
//!
//! The ring stores no positions, so the bound advances twice in a cycle, ahead of the slots that are reused next. After
//! `seq` 1 to 32 it is 16, and the next 16 events overwrite `seq` 1 to 16.

use serde::{Deserialize, Serialize};

use crate::relay::event::Position;

/// An event is compared with this many of its session's latest.
const RECENT_EVENTS: usize = 32;

#[derive(Debug, Default, Clone, Serialize, Deserialize)]
pub(super) struct RecentFingerprints {
    fingerprints: [u64; RECENT_EVENTS],
    count: usize,
    /// The session's highest position when the current half of the cycle began.
    halfway: Option<Position>,
    overwritten: Option<Position>,
}

impl RecentFingerprints {
    /// Adds an event. `highest` is the session's highest position, including that event.
    pub(super) fn add(&mut self, fingerprint: u64, highest: Option<Position>) {
        self.fingerprints[self.count % RECENT_EVENTS] = fingerprint;
        self.count += 1;
        if self.count.is_multiple_of(RECENT_EVENTS / 2) {
            self.overwritten = self.overwritten.max(self.halfway);
            self.halfway = highest;
        }
    }

    pub(super) fn contains(&self, fingerprint: u64) -> bool {
        self.fingerprints.contains(&fingerprint)
    }

    /// Returns whether an event at this position may have left the ring.
    pub(super) fn may_have_forgotten(&self, position: Option<Position>) -> bool {
        position <= self.overwritten
    }
}
