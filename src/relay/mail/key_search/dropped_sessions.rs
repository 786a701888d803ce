//! Continues a search for keys among the sessions that a cluster's index has dropped.
//!
//! The index can only rule a key out. If it cannot, the search reads the stream. [`KnownKeys`] carries the result to the
//! next search, which reads records again only if a new key is in doubt, or if a key's known session is gone.
//!
//! In the methods, `may_have_dropped` tells whether the index may have dropped a session of a key, or of any key.

use std::sync::Arc;

use super::{KeySearch, KeySet, KnownKeys};
use crate::ops::cells::key_of_session;

impl KeySet {
    fn includes_key(&self, key: &str) -> bool {
        self.exceptions.contains(&format!("{key}/")) != self.includes_unlisted
    }

    /// Returns whether `test` holds for a key that `other` lacks. `None` stands for all unlisted keys.
    fn has_key_beyond(&self, other: &Self, test: impl Fn(Option<&str>) -> bool) -> bool {
        if self.includes_unlisted && !other.includes_unlisted {
            return test(None);
        }
        let mut listed = self.exceptions.iter().chain(&other.exceptions).filter_map(|key| key.strip_suffix('/'));
        listed.any(|key| test(Some(key)) && self.includes_key(key) && !other.includes_key(key))
    }
}

impl KeySearch {
    /// Records how far the index has read the stream. Only the call before the first step counts.
    pub(crate) fn begin_at(&mut self, last_arrival: u64) {
        self.last_arrival.get_or_insert(last_arrival);
    }

    /// Adds what the earlier search knew to the keys that the index has. `last_arrival_of` looks a session up in the
    /// index, and `is_retained` tells whether the stream still has a session's event with an arrival number.
    pub(crate) fn merge_known_keys(
        &mut self,
        last_arrival_of: impl Fn(&str) -> Option<u64>,
        is_retained: impl Fn(&str, u64) -> bool,
        may_have_dropped: impl Fn(Option<&str>) -> bool,
    ) {
        let earlier = std::mem::take(&mut self.known);
        let indexed = self.found.iter().map(|(key, name)| {
            // If the session has just left the index, the next search does not trust it.
            (key.clone(), (Arc::clone(name), last_arrival_of(name).unwrap_or(0)))
        });
        self.known = KnownKeys { wanted: Arc::clone(&self.wanted), until: earlier.until, sessions: indexed.collect() };

        for (key, (name, arrival)) in earlier.sessions {
            if self.found.contains_key(&key) || !self.wanted.includes_key(&key) {
                continue;
            }
            if is_retained(&name, arrival) {
                self.add_dropped_session(&name, arrival);
            } else if may_have_dropped(Some(&*key)) {
                self.known.until = 0;
            }
        }

        let is_rewound = self.last_arrival.is_none_or(|last| last < earlier.until);
        if is_rewound || self.has_doubtful_key_beyond(&earlier.wanted, may_have_dropped) {
            self.known.until = 0;
        }
        self.is_reading_stream = true;
    }

    fn has_doubtful_key_beyond(&self, other: &KeySet, may_have_dropped: impl Fn(Option<&str>) -> bool) -> bool {
        let is_doubtful =
            |key: Option<&str>| may_have_dropped(key) && key.is_none_or(|key| !self.found.contains_key(key));
        may_have_dropped(None) && self.wanted.has_key_beyond(other, is_doubtful)
    }

    /// Returns the arrival numbers after which and up to which the stream must still be read, or else ends the search.
    /// The dropped sessions have their events within `(last_expired, last_dropped]`.
    pub(crate) fn find_unread_arrivals(
        &mut self,
        (last_expired, last_dropped): (u64, u64),
        may_have_dropped: impl Fn(Option<&str>) -> bool,
    ) -> Option<(u64, u64)> {
        let last_arrival = self.last_arrival.unwrap_or(0);
        let (after, until) = (self.known.until.max(last_expired), last_dropped.min(last_arrival));
        self.is_reading_stream = after < until && self.has_doubtful_key_beyond(&KeySet::default(), may_have_dropped);
        if !self.is_reading_stream {
            // The index had every other session at that time.
            self.known.until = last_arrival;
        }
        self.is_reading_stream.then_some((after, until))
    }

    /// Records a session that has an event with this arrival number, if its key is wanted.
    pub(crate) fn add_dropped_session(&mut self, name: &str, arrival: u64) {
        if self.wanted.includes_session(name) {
            self.add_session_with_events(name);
            self.known.sessions.insert(key_of_session(name).into(), (name.into(), arrival));
        }
    }

    /// Records that the stream has been read up to this arrival number.
    pub(crate) fn on_stream_read(&mut self, until: u64) {
        self.known.until = until.min(self.last_arrival.unwrap_or(0));
    }
}
