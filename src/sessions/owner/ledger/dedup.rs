//! The events that this core's tracked subscriptions took recently, so that a producer's retry is delivered once.
//!
//! All tenants share the capacity, so one busy tenant can shorten the window of the others.
//!
//! Invariant: every fingerprint in `known` is in `order` with the same deadline. `order` never exceeds the capacity.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};

use siphasher::sip128::SipHasher13;

use crate::base::time::{Deadline, Now};

/// Expired fingerprints removed per lookup. This spreads out the work after a burst.
const EXPIRED_PER_LOOKUP: usize = 8;

/// A 128-bit hash of an event's bytes. It is stored, so the hash function and its key must not change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Fingerprint(pub(crate) [u64; 2]);

impl Fingerprint {
    pub(crate) fn from_event(event: &str) -> Self {
        let hash = SipHasher13::new().hash(event.as_bytes());
        Self([hash.h1, hash.h2])
    }

    /// Returns the fingerprint of this event's delivery to one subscription. The session implies the tenant.
    pub(crate) fn for_subscription(self, session: u64, subscription: u32) -> Self {
        Self([self.0[0] ^ session, self.0[1] ^ u64::from(subscription)])
    }

    /// Returns the fingerprint of the dead letter that replaced this delivery because the subscription was full.
    pub(crate) const fn for_overflow_dead_letter(self) -> Self {
        Self([!self.0[0], self.0[1]])
    }

    /// Returns the 96 bits that are compared in memory.
    const fn truncated_key(self) -> [u32; 3] {
        [(self.0[0] >> 32) as u32, self.0[0] as u32, self.0[1] as u32]
    }
}

#[derive(Debug, Default)]
pub(crate) struct DedupWindow {
    /// Each with the low bits of its deadline, which tell its entry in `order` from that of a removed predecessor.
    known: HashMap<[u32; 3], u32>,
    /// Oldest first, each with the end of its window. A removed fingerprint stays here until then.
    order: VecDeque<(Fingerprint, Deadline)>,
}

impl DedupWindow {
    /// Returns whether the fingerprint was added and its window has not ended.
    pub(crate) fn contains(&mut self, fingerprint: Fingerprint, now: Now) -> bool {
        self.remove_expired(now, EXPIRED_PER_LOOKUP);
        if !self.known.contains_key(&fingerprint.truncated_key()) {
            return false;
        }
        self.remove_expired(now, usize::MAX);
        self.known.contains_key(&fingerprint.truncated_key())
    }

    fn remove_expired(&mut self, now: Now, most: usize) {
        let expired = self.order.iter().take(most).take_while(|(_, until)| until.is_due(now)).count();
        (0..expired).for_each(|_| _ = self.pop_oldest());
    }

    /// Drops the oldest entry. Returns whether its fingerprint was still known.
    fn pop_oldest(&mut self) -> bool {
        let Some((fingerprint, until)) = self.order.pop_front() else { return false };
        self.known.get(&fingerprint.truncated_key()) == Some(&(until.0 as u32)) && self.remove(fingerprint)
    }

    /// Adds a fingerprint. Returns whether that evicted the oldest one, because `capacity` was reached.
    pub(crate) fn insert(&mut self, fingerprint: Fingerprint, until: Deadline, capacity: usize) -> bool {
        let has_evicted = self.order.len() >= capacity && self.pop_oldest();
        if let Entry::Vacant(entry) = self.known.entry(fingerprint.truncated_key()) {
            entry.insert(until.0 as u32);
            self.order.push_back((fingerprint, until));
        }
        has_evicted
    }

    /// Removes a fingerprint. Returns whether it was known.
    pub(crate) fn remove(&mut self, fingerprint: Fingerprint) -> bool {
        self.known.remove(&fingerprint.truncated_key()).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sessions::shared::DEDUP_ENTRY_BYTES;

    fn numbered_fingerprint(number: usize) -> Fingerprint {
        Fingerprint::from_event(&number.to_string())
    }

    #[test]
    fn fingerprint_is_retained_until_its_dedup_window_ends() {
        let mut recent = DedupWindow::default();
        (0..100).for_each(|number| _ = recent.insert(numbered_fingerprint(number), Deadline(10), 1000));
        assert!(
            recent.contains(numbered_fingerprint(99), Now(9))
                && !recent.contains(numbered_fingerprint(99).for_subscription(1, 0), Now(9))
        );
        assert!(!recent.contains(numbered_fingerprint(99), Now(10)));
    }

    #[test]
    fn a_removed_event_gets_a_whole_window_when_it_is_added_again() {
        let mut recent = DedupWindow::default();
        recent.insert(numbered_fingerprint(1), Deadline(10), 9);
        recent.remove(numbered_fingerprint(1));
        assert!(!recent.contains(numbered_fingerprint(1), Now(5)));
        recent.insert(numbered_fingerprint(1), Deadline(15), 9);
        assert!(recent.contains(numbered_fingerprint(1), Now(14)));
    }

    #[test]
    fn memory_stays_within_the_budget_and_the_oldest_events_are_evicted() {
        for capacity in [897, 1025, 3000] {
            let mut recent = DedupWindow::default();
            for number in 0..20 * capacity {
                assert_eq!(recent.insert(numbered_fingerprint(number), Deadline(10), capacity), number >= capacity);
            }
            // A hash table has a control byte per slot, and uses at most seven eighths of its slots.
            let table = recent.known.capacity().next_power_of_two() * (size_of::<Fingerprint>() + 1);
            let bytes = table + recent.order.capacity() * size_of::<(Fingerprint, Deadline)>();
            assert!(bytes <= capacity * DEDUP_ENTRY_BYTES, "{bytes} bytes for {capacity} events");
            assert!(
                recent.contains(numbered_fingerprint(19 * capacity), Now(0))
                    && !recent.contains(numbered_fingerprint(19 * capacity - 1), Now(0))
            );
        }
    }
}
