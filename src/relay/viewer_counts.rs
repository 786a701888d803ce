//! Counts the *viewers* of each session on all cores: the subscriptions whose own filter names the session, and whose
//! grants and `prefix` do not exclude it.
//!
//! The table is locked when such a subscription begins or ends and for `GET /viewers`, and never for an event.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::Mutex;

use crate::base::memory_footprint;
use crate::base::mutex::lock;
use crate::relay::event::Attribute;
use crate::relay::filter::Filter;

/// A keyed hash of a session's name, so that an entry's size does not depend on the name.
type SessionHash = u64;

#[derive(Debug, Default)]
pub(crate) struct ViewerCounts {
    hasher: RandomState,
    /// Has no entry with a count of zero. A hash table would hold the lock for long while it grows.
    by_session: Mutex<BTreeMap<SessionHash, u64>>,
}

impl ViewerCounts {
    /// Returns the most bytes that the table uses for any number of subscriptions with this filter.
    pub(crate) fn footprint(filter: &Filter) -> usize {
        let sessions = filter.texts(Attribute::Session).map_or(0, <[_]>::len);
        sessions * memory_footprint::collection_item_bytes::<(SessionHash, u64)>()
    }

    pub(crate) fn viewers_of(&self, session: &str) -> u64 {
        let session = self.hasher.hash_one(session);
        lock(&self.by_session).get(&session).copied().unwrap_or(0)
    }

    pub(crate) fn add_subscription(&self, filter: &Filter) {
        for session in self.viewed_sessions(filter) {
            *lock(&self.by_session).entry(session).or_default() += 1;
        }
    }

    pub(crate) fn remove_subscription(&self, filter: &Filter) {
        for session in self.viewed_sessions(filter) {
            let mut counts = lock(&self.by_session);
            match counts.get_mut(&session) {
                Some(count) if *count > 1 => *count -= 1,
                _ => _ = counts.remove(&session),
            }
        }
    }

    fn viewed_sessions(&self, filter: &Filter) -> impl Iterator<Item = SessionHash> {
        let named = filter.texts(Attribute::Session).unwrap_or_default();
        named.iter().filter(|name| filter.admits_session(name)).map(|name| self.hasher.hash_one(&**name))
    }

    #[cfg(test)]
    pub(in crate::relay) fn is_empty(&self) -> bool {
        lock(&self.by_session).is_empty()
    }
}
