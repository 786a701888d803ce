//! Limits the memory of the events that one core's sessions have read from the database (`log_lookup.rs`).

use std::collections::{BTreeMap, HashMap};

use super::SessionTable;
use super::session::FetchedEvents;
use crate::limits::STORE_BYTES;
use crate::sessions::mail::SessionRef;

/// The most bytes that all cores cache, besides the newest result of each. Above it, the oldest results are dropped.
const CACHED_BYTES_MAX: usize = STORE_BYTES / 4;

/// The size of each session's latest result. The session may have dropped it since.
#[derive(Debug, Default)]
pub(super) struct FetchedSizes {
    by_number: BTreeMap<u64, (SessionRef, usize)>,
    numbers: HashMap<SessionRef, u64>,
    last_number: u64,
    bytes: usize,
}

impl FetchedSizes {
    pub(super) fn remove(&mut self, of: SessionRef) {
        let entry = self.numbers.remove(&of).and_then(|number| self.by_number.remove(&number));
        self.bytes -= entry.map_or(0, |(_, bytes)| bytes);
    }

    fn insert(&mut self, of: SessionRef, bytes: usize) {
        self.last_number += 1;
        self.numbers.insert(of, self.last_number);
        self.by_number.insert(self.last_number, (of, bytes));
        self.bytes += bytes;
    }
}

impl SessionTable {
    /// Counts a session's new result, and drops those of other sessions if there are too many.
    pub(crate) fn count_fetched_events(&mut self, of: SessionRef, bytes: usize) {
        self.fetched.remove(of);

        while self.fetched.bytes > CACHED_BYTES_MAX / self.shared.owners.cores()
            && let Some(&(oldest, _)) = self.fetched.by_number.values().next()
        {
            self.fetched.remove(oldest);
            if let Some(session) = self.sessions.get_mut(oldest)
                && !session.fetched.rows.is_empty()
            {
                session.fetched = FetchedEvents::default();
            }
        }

        self.fetched.insert(of, bytes);
    }
}
