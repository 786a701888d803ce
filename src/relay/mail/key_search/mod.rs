//! Searches a store for the keys of which it retains events (`docs/reference/cells.md`).
//!
//! Every store can find the first session from a given name on. The search takes one such lookup for a key, and then
//! skips the key's other sessions, so its cost does not depend on how many sessions or events the keys have. Only a
//! wanted key's sessions without events are visited one by one. So are names without `/`, if unlisted keys are wanted.

#[cfg(feature = "cluster")]
mod dropped_sessions;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::ops::Bound;
use std::sync::Arc;

use crossbeam_channel::Sender;

use crate::ops::cells::{CHECK_SESSION, DEFAULT_KEY, key_of_prefix, key_of_session};

/// The lookups of one step. Other work of the store's thread waits for at most this many.
const STEP_LOOKUPS: usize = if cfg!(test) { 2 } else { 256 };

/// A set of keys: either a list, or all keys except a list.
#[derive(Debug, Default)]
pub(crate) struct KeySet {
    includes_unlisted: bool,
    /// The keys that differ from the unlisted ones, each followed by `/`.
    exceptions: BTreeSet<String>,
}

impl KeySet {
    /// Collects the keys for which `includes` holds. Keys that are not `listed` are treated like [`DEFAULT_KEY`].
    pub(crate) fn new<'a>(listed: impl Iterator<Item = &'a str>, includes: impl Fn(&str) -> bool) -> Self {
        let includes_unlisted = includes(DEFAULT_KEY);
        let exceptions = listed.filter(|key| includes(key) != includes_unlisted).map(|key| format!("{key}/"));
        Self { includes_unlisted, exceptions: exceptions.collect() }
    }

    fn includes_session(&self, name: &str) -> bool {
        let is_exception = key_of_prefix(name).is_some_and(|key| self.exceptions.contains(&name[..=key.len()]));
        is_exception != self.includes_unlisted && name != CHECK_SESSION
    }

    /// Returns the lowest name from `start` on that may belong to the set. `start` must not be within a listed key.
    fn first_name_from(&self, start: String) -> Option<String> {
        if self.includes_unlisted {
            return Some(start);
        }
        self.exceptions.range::<str, _>((Bound::Included(&*start), Bound::Unbounded)).next().cloned()
    }
}

/// A session that a store knows.
#[derive(Debug)]
pub(crate) struct KnownSession {
    pub(crate) name: Arc<str>,
    pub(crate) has_events: bool,
}

/// What a search of a cluster leaves for the next one, so that the stream is not read again.
#[derive(Debug, Clone, Default)]
#[cfg_attr(not(feature = "cluster"), allow(dead_code, reason = "only a cluster drops sessions"))]
pub(crate) struct KnownKeys {
    wanted: Arc<KeySet>,
    /// Every wanted key that has an event up to this arrival number is in `sessions`.
    until: u64,
    /// One session of each key, with the arrival number of one of its events.
    sessions: BTreeMap<Box<str>, (Arc<str>, u64)>,
}

/// The state of a search, which goes through the names in ascending order.
#[derive(Debug)]
pub(crate) struct KeySearch {
    wanted: Arc<KeySet>,
    /// The lowest name that remains to be examined, or `None` at the end.
    next: Option<String>,
    /// The wanted keys that have events, each with the name of one session.
    found: BTreeMap<Box<str>, Arc<str>>,
    lookups: u32,
    known: KnownKeys,
    /// How far a cluster's index had read the stream at the first step.
    #[cfg_attr(not(feature = "cluster"), allow(dead_code, reason = "only a cluster drops sessions"))]
    last_arrival: Option<u64>,
    /// Whether the names have been examined, and a cluster must still read its stream for dropped sessions.
    is_reading_stream: bool,
}

impl KeySearch {
    pub(crate) fn new(wanted: Arc<KeySet>, known: KnownKeys) -> Self {
        let next = wanted.first_name_from(String::new());
        Self { wanted, next, found: BTreeMap::new(), lookups: 0, known, last_arrival: None, is_reading_stream: false }
    }

    pub(crate) fn known_keys(&self) -> &KnownKeys {
        &self.known
    }

    pub(crate) fn is_reading_stream(&self) -> bool {
        self.is_reading_stream
    }

    /// Begins again at the lowest name, for another core's buffers. It keeps the keys that it has found.
    pub(crate) fn rewind(&mut self) {
        self.next = self.wanted.first_name_from(String::new());
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.next.is_none() && !self.is_reading_stream
    }

    pub(crate) fn found(&self) -> &BTreeMap<Box<str>, Arc<str>> {
        &self.found
    }

    pub(crate) fn lookup_count(&self) -> u32 {
        self.lookups
    }

    /// Takes a step. `first_from` returns the store's first session whose name is not below its argument.
    pub(crate) fn try_step<E>(
        &mut self,
        mut first_from: impl FnMut(&str) -> Result<Option<KnownSession>, E>,
    ) -> Result<(), E> {
        for _ in 0..STEP_LOOKUPS {
            let Some(start) = &self.next else { break };
            self.lookups = self.lookups.saturating_add(1);
            self.next = first_from(start)?.and_then(|session| self.examine(&session));
        }
        Ok(())
    }

    /// Takes a step in a store that cannot fail.
    pub(crate) fn step(&mut self, mut first_from: impl FnMut(&str) -> Option<KnownSession>) {
        let Ok(()) = self.try_step(|start| Ok::<_, Infallible>(first_from(start)));
    }

    /// Records a session that has events, if its key is wanted.
    fn add_session_with_events(&mut self, name: &str) {
        if self.wanted.includes_session(name) {
            self.found.entry(key_of_session(name).into()).or_insert_with(|| name.into());
        }
    }

    /// Returns the name at which the search continues after a session.
    fn examine(&mut self, KnownSession { name, has_events }: &KnownSession) -> Option<String> {
        if *has_events {
            self.add_session_with_events(name);
        }

        let next_name = || format!("{name}\0");
        match key_of_prefix(name) {
            Some(key) if self.wanted.includes_session(name) && !self.found.contains_key(key) => Some(next_name()),
            // `0` is the character after `/`.
            Some(key) => self.wanted.first_name_from(format!("{key}0")),
            None => self.wanted.first_name_from(next_name()),
        }
    }
}

/// A request for one step of a search. Any core passes it on to the relay's store.
#[derive(Debug)]
pub(crate) struct KeySearchRequest {
    pub(crate) search: KeySearch,
    /// Whether a relay of a cluster must first read all events that other relays have confirmed.
    #[cfg_attr(not(feature = "cluster"), allow(dead_code, reason = "only a cluster can lag"))]
    pub(crate) must_catch_up: bool,
    /// Gets the search back, or else the reason for which the store cannot be searched.
    pub(crate) reply: Sender<Result<KeySearch, String>>,
}

impl KeySearchRequest {
    /// Passes the search to `step`, and sends the result.
    pub(crate) fn serve(self, step: impl FnOnce(&mut KeySearch) -> Result<(), String>) {
        let Self { mut search, reply, .. } = self;
        let _requester_may_have_timed_out = reply.send(step(&mut search).map(|()| search));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Searches sessions, each given with whether it has events. Returns the found keys and the number of lookups.
    fn search(sessions: &BTreeMap<String, bool>, listed: &[&str], wants_listed: bool) -> (Vec<String>, u32) {
        let wanted = KeySet::new(listed.iter().copied(), |key| listed.contains(&key) == wants_listed);
        let mut search = KeySearch::new(Arc::new(wanted), KnownKeys::default());
        while !search.is_finished() {
            search.step(|start| {
                let (name, has_events) = sessions.range(start.to_owned()..).next()?;
                Some(KnownSession { name: name.as_str().into(), has_events: *has_events })
            });
        }
        (search.found().keys().map(|key| key.to_string()).collect(), search.lookup_count())
    }

    #[test]
    fn a_search_finds_exactly_the_wanted_keys_that_have_events() {
        let names = ["/s", "a", "a-b/s", "a/", "a/s", "a/s/t", "a0", "a0/s", "b/s", CHECK_SESSION];
        let keys = ["a", "a-b", "a0", "absent"];

        for with_events in 0..1 << names.len() {
            let sessions =
                (0..).zip(names).map(|(bit, name)| (name.to_owned(), (with_events >> bit) & 1 == 1)).collect();
            for choice in 0..2 << keys.len() {
                let is_chosen = |bit: usize| (choice >> bit) & 1 == 1;
                let listed: Vec<_> = (0..keys.len()).filter(|bit| is_chosen(*bit)).map(|bit| keys[bit]).collect();
                let wants_listed = is_chosen(keys.len());

                let found = search(&sessions, &listed, wants_listed).0;
                let retained = sessions.iter().filter(|(name, has_events)| **has_events && *name != CHECK_SESSION);
                let retained: BTreeSet<_> = retained.map(|(name, _)| key_of_session(name)).collect();
                let expected: Vec<_> =
                    retained.into_iter().filter(|key| listed.contains(key) == wants_listed).collect();
                assert_eq!(found, expected, "{sessions:?} {listed:?} {wants_listed}");
            }
        }
    }

    #[test]
    fn the_lookups_do_not_grow_with_the_sessions_of_any_key() {
        let sessions = |count| {
            let names = (0..count).flat_map(|number| ["a", "m", "z"].map(|key| format!("{key}/{number}")));
            names.map(|name| (name, true)).collect()
        };
        for wants_listed in [true, false] {
            let [few, many] = [1, 1000].map(|count| search(&sessions(count), &["b", "m"], wants_listed));
            assert_eq!(few, many);
        }
    }
}
