//! Detects repeated events. An emitter resends events if it misses the response, and a replay can overlap live
//! delivery.

use std::collections::{HashSet, VecDeque};
use std::hash::{BuildHasher, RandomState};

const EVENTS_MAX: usize = 1 << 18;

/// The last [`EVENTS_MAX`] events, as randomly keyed hashes of source and id.
#[derive(Debug, Default)]
pub(in crate::commands::client) struct RecentEvents {
    hasher: RandomState,
    seen: HashSet<u64>,
    order: VecDeque<u64>,
}

impl RecentEvents {
    /// Records an event, and returns whether it was unknown.
    pub(in crate::commands::client) fn is_new(&mut self, source: &str, id: &str) -> bool {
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
    pub(in crate::commands::client) fn forget(&mut self, source: &str, id: &str) {
        self.seen.remove(&self.hasher.hash_one((source, id)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_is_new_once_as_long_as_it_is_remembered() {
        let mut recent = RecentEvents::default();
        assert!(recent.is_new("a", "1") && recent.is_new("b", "1") && recent.is_new("a", "2"));
        assert!(!recent.is_new("a", "1"));
        for id in 0..EVENTS_MAX {
            recent.is_new("c", &id.to_string());
        }
        assert!(recent.is_new("a", "1"));
        assert_eq!(recent.seen.len(), recent.order.len());
    }
}
