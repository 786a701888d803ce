//! Limits the bytes that a core's reads of stored events can return at once.
//!
//! A result's size is unknown in advance, and may be that of the largest event. So only a few reads are unrestricted.
//! Further ones ask for a small result, and are repeated if the store has a large one.

use std::collections::{HashMap, VecDeque};
use std::ops::Range;

use crate::sessions::mail::SessionRef;
use crate::store::{QueryResult, StoreQuery};

const UNRESTRICTED_READS_MAX: usize = 2;
/// Enough that a mass resume needs few commits between its reads.
const SMALL_READS_MAX: usize = 128;

#[derive(Debug, Clone)]
pub(in crate::sessions::owner) struct EventRead {
    /// The session's incarnation.
    pub(in crate::sessions::owner) incarnation: u64,
    pub(in crate::sessions::owner) bytes_max: usize,
    /// Its session and sequences.
    pub(in crate::sessions::owner) about: (SessionRef, Range<u64>),
}

impl EventRead {
    fn query(&self, only_if_small: bool) -> StoreQuery {
        let Self { incarnation: session, bytes_max, .. } = *self;
        StoreQuery::Events { session, sequences: self.about.1.clone(), bytes_max, only_if_small }
    }
}

#[derive(Debug, Default)]
pub(super) struct ReadQueue {
    /// The reads whose size is unknown.
    unknown: VecDeque<EventRead>,
    /// The reads that must be unrestricted.
    large: VecDeque<EventRead>,
    /// The tokens of the running unrestricted reads.
    unrestricted: Vec<u64>,
    /// The other running reads, by token.
    small: HashMap<u64, EventRead>,
}

/// How a query has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadEnd {
    Answered,
    /// Its result is large, so the read is queued among the large ones.
    QueuedAgain,
}

impl ReadQueue {
    /// Queues a read. That of a session with an output grant goes first, because capacity is set aside for it.
    pub(super) fn push(&mut self, read: EventRead, has_output_grant: bool) {
        if has_output_grant {
            self.large.push_front(read);
        } else {
            self.unknown.push_back(read);
        }
    }

    /// Starts the next read under `token`, if one may run. Returns its query, session and sequences.
    pub(super) fn start_next(&mut self, token: u64) -> Option<(StoreQuery, (SessionRef, Range<u64>))> {
        if self.unrestricted.len() < UNRESTRICTED_READS_MAX {
            let read = self.large.pop_front().or_else(|| self.unknown.pop_front())?;
            self.unrestricted.push(token);
            return Some((read.query(false), read.about));
        }
        if self.small.len() >= SMALL_READS_MAX {
            return None;
        }

        let read = self.unknown.pop_front()?;
        self.small.insert(token, read.clone());
        Some((read.query(true), read.about))
    }

    /// Ends the query with this token.
    pub(super) fn finish(&mut self, token: u64, found: Option<&QueryResult>) -> ReadEnd {
        self.unrestricted.retain(|other| *other != token);
        let (Some(read), Some(QueryResult::Count(_))) = (self.small.remove(&token), found) else {
            return ReadEnd::Answered;
        };
        self.large.push_back(read);
        ReadEnd::QueuedAgain
    }
}
