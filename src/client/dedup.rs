//! Detects repeated events. An emitter resends events if it misses the response, and a replay can overlap live
//! delivery.

use std::collections::{HashSet, VecDeque};
use std::hash::{BuildHasher, RandomState};

const EVENTS_MAX: usize = 1 << 18;

/// The last [`EVENTS_MAX`] events, as randomly keyed hashes of source and id.
#[derive(Debug, Default)]
pub(crate) struct RecentEvents {
    hasher: RandomState,
    seen: HashSet<u64>,
    order: VecDeque<u64>,
}

impl RecentEvents {
    /// Records an event, and returns whether it was unknown.
    pub(crate) fn insert(&mut self, source: &str, id: &str) -> bool {
        let hash = self.hasher.hash_one((source, id));
        if !self.seen.insert(hash) {
            return false;
        }
        self.order.push_back(hash);
        if self.order.len() > EVENTS_MAX {
            self.order.pop_front().map(|oldest| self.seen.remove(&oldest));
        }
        true
    }

    /// Makes an event unknown again.
    pub(crate) fn remove(&mut self, source: &str, id: &str) {
        self.seen.remove(&self.hasher.hash_one((source, id)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_event_is_detected_until_it_is_evicted() {
        let mut recent = RecentEvents::default();
        assert!(recent.insert("a", "1") && recent.insert("b", "1") && recent.insert("a", "2"));
        assert!(!recent.insert("a", "1"));
        for id in 0..EVENTS_MAX {
            recent.insert("c", &id.to_string());
        }
        assert!(recent.insert("a", "1"));
        assert_eq!(recent.seen.len(), recent.order.len());
    }
}
