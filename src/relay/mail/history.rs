//! A `GET /history` query as it travels between the client's core and an owner.
//!
//! The query is a phase of a page request, so it shares the work limits of replays and their path to the archive. An
//! owner works on it for one page's worth of time and sends it back. The client's core sends it again until it is
//! finished.

use std::ops::RangeInclusive;
use std::sync::Arc;

use crate::relay::buffer::Key;
use crate::relay::event::{Capture, Position};
use crate::relay::filter::grants::GrantList;

/// One owner's part of a query, with the results so far.
#[derive(Debug)]
pub struct HistoryQuery {
    /// The highest capture level to return.
    pub ceiling: Capture,
    /// Maximum number of items.
    pub limit: usize,
    /// Maximum bytes of all items. The first item is taken whatever its size.
    pub bytes_max: usize,
    /// The data to read.
    pub target: HistoryTarget,
    /// The owner's newest arrival number when it first saw the query. Later events are left to the stream.
    pub until: Option<u64>,
    /// If set, the owner replaces it with the arrival number after which its memory has every event.
    pub cached_after: Option<u64>,
    /// Events with another `time`, in milliseconds since 1970, are left out.
    pub times: RangeInclusive<i64>,
    /// The results.
    pub found: HistoryItems,
}

/// The results of a query, newest first.
#[derive(Debug, Default)]
pub struct HistoryItems {
    /// The JSON text of each item. The number is a session's rank, and 0 for an event.
    pub items: Vec<(u64, Vec<u8>)>,
    /// The bytes of `items`.
    pub bytes: usize,
    /// Whether older items may exist.
    pub has_more: bool,
    /// Whether a damaged event was left out.
    pub has_damage: bool,
    /// Whether the list ends although older sessions, which the store cannot list, may match.
    pub(crate) is_incomplete: bool,
    /// Whether the owner has nothing left to do.
    pub is_finished: bool,
}

/// The data that a query reads on one owner.
#[derive(Debug)]
pub enum HistoryTarget {
    /// Nothing. The owner only contributes its arrival number to the response's cursor.
    Nothing,
    /// The owner's sessions.
    Sessions(SessionListing),
    /// The events of one session.
    Events(EventListing),
}

/// The progress of a list of sessions. A session's *rank* orders it by its latest activity.
#[derive(Debug, Default)]
pub struct SessionListing {
    /// The rank below which sessions have not been queued yet, or `None` if no session is left.
    pub before: Option<u64>,
    /// The next sessions to read and their ranks, the next one last.
    pub queue: Vec<(u64, Arc<str>)>,
    /// The progress within the next session.
    pub summary: SessionSummary,
    /// The consecutive sessions whose events were examined without a match.
    pub(crate) misses: usize,
}

/// The matching events found so far in one session.
#[derive(Debug, Default)]
pub struct SessionSummary {
    /// The last event examined.
    pub after: Option<Key>,
    /// How many matched.
    pub count: u64,
    /// The first match, as published.
    pub first: Vec<u8>,
    /// The latest match, as published.
    pub latest: Vec<u8>,
}

/// The progress of a page of one session's events.
#[derive(Debug)]
pub struct EventListing {
    /// The session.
    pub session: Arc<str>,
    /// The publish grants of a scoped token, which also permit reading `last`.
    pub publish: Option<GrantList>,
    /// Events from this one on have been examined.
    pub before: Option<Key>,
    /// The oldest event among the items.
    pub oldest_item: Option<Key>,
    /// The session's highest position, if the client may know it.
    pub last: Option<Position>,
    /// Whether events older than all items are known to be gone.
    pub evicted: bool,
}
