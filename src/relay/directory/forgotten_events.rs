//! Bounds the arrival numbers of the events whose sessions have left no tombstone.
//!
//! An erased session's events can be newer than an idle owner's entry in an up-to-date cursor. An erasure therefore
//! records the session's owner, so that only that entry is compared. For example, owner 1 erases a session whose last
//! event was number 80. The cursor `[20, 90]` has read that event, and gets no gap notice although 80 is above its
//! lowest entry. The cursor `[90, 20]` gets one.
//!
//! Invariant: the bound for an owner never falls. Dropping detail can cause a needless notice, but cannot hide a loss.

use serde::{Deserialize, Serialize};

use crate::relay::cursor::OwnerId;

/// Above this many owners, the oldest erasure counts for every owner.
const OWNERS_MAX: usize = 256;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct ForgottenEvents {
    /// The highest arrival number that may belong to any owner.
    any_owner: u64,
    /// The highest arrival number of each owner's erased sessions, lowest first.
    erased: Vec<(u64, OwnerId)>,
}

impl ForgottenEvents {
    pub(crate) fn highest_arrival(&self) -> u64 {
        self.erased.last().map_or(0, |(arrival, _)| *arrival).max(self.any_owner)
    }

    /// Records that events of any owner may be lost, up to `arrival`.
    pub(crate) fn record_forgotten(&mut self, arrival: u64) {
        self.any_owner = self.any_owner.max(arrival);
    }

    /// Records the erasure of a session whose last event got the number `arrival` from `owner`.
    pub(super) fn record_erased(&mut self, arrival: u64, owner: OwnerId) {
        match self.erased.iter_mut().find(|(_, other)| *other == owner) {
            Some((highest, _)) => *highest = arrival.max(*highest),
            None => self.erased.push((arrival, owner)),
        }
        self.erased.sort_unstable();
        if self.erased.len() > OWNERS_MAX {
            let (oldest, _) = self.erased.remove(0);
            self.record_forgotten(oldest);
        }
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        self.record_forgotten(other.any_owner);
        other.erased.iter().for_each(|(arrival, owner)| self.record_erased(*arrival, *owner));
    }

    /// Returns whether an event may be above both `lowest` and its owner's `read_until`.
    pub(crate) fn may_include_unread_event(&self, lowest: u64, read_until: &dyn Fn(OwnerId) -> u64) -> bool {
        self.any_owner > lowest || self.erased.iter().any(|(arrival, owner)| *arrival > lowest.max(read_until(*owner)))
    }
}
