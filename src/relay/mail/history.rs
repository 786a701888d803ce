//! The requests for `/history` and `/questions`, as they travel between the client's core and an owner.
//!
//! A `GET` query is a phase of a page request, so it shares the work limits of replays and their path to the archive.
//! An owner works on it for one page's worth of time and sends it back. The client's core sends it again until it is
//! finished.

use std::ops::RangeInclusive;
use std::sync::Arc;

use siphasher::sip::SipHasher13;

use super::name_listing::NameListing;
use crate::engine::service::ConnId;
use crate::ops::cells::Cell;
use crate::relay::buffer::EventSortKey;
use crate::relay::capture;
use crate::relay::error::ErrorCode;
use crate::relay::event::{Capture, Event, Position};
use crate::relay::filter::Filter;
use crate::relay::filter::grants::GrantList;
use crate::store::history::LatestSessionsSearch;

/// One owner's part of a query, with the results so far.
#[derive(Debug)]
pub(crate) struct HistoryQuery {
    /// The highest capture level to return.
    pub(crate) ceiling: Capture,
    /// Maximum number of items.
    pub(crate) limit: usize,
    /// Maximum bytes of all items. The first item is taken whatever its size.
    pub(crate) bytes_max: usize,
    /// The data to read.
    pub(crate) target: HistoryTarget,
    /// The owner's newest arrival number when it first saw the query. Later events are left to the stream.
    pub(crate) until: Option<u64>,
    /// If set, the owner replaces it with the arrival number after which its memory has every event.
    pub(crate) cached_after: Option<u64>,
    /// Events with another `time`, in milliseconds since 1970, are left out.
    pub(crate) times: RangeInclusive<i64>,
    /// The results.
    pub(crate) found: HistoryItems,
}

/// The results of a query, newest first.
#[derive(Debug, Default)]
pub(crate) struct HistoryItems {
    /// The JSON text of each item. The number is a session's rank, a question's arrival number, or 0 for an event.
    pub(crate) items: Vec<(u64, Vec<u8>)>,
    /// The bytes of `items`.
    pub(crate) bytes: usize,
    /// Whether older items may exist.
    pub(crate) has_more: bool,
    /// Whether a damaged event was left out.
    pub(crate) has_damage: bool,
    /// Whether a session or a question that cannot be listed may match.
    pub(crate) is_incomplete: bool,
    /// Whether the owner has nothing left to do.
    pub(crate) is_finished: bool,
}

/// Adds an item to the results if it is the first or fits in `bytes_max`. Returns whether it did.
pub(crate) fn add_item_if_fits(found: &mut HistoryItems, rank: u64, item: Vec<u8>, bytes_max: usize) -> bool {
    found.has_more = !found.items.is_empty() && found.bytes + item.len() > bytes_max;
    if !found.has_more {
        found.bytes += item.len();
        found.items.push((rank, item));
    }
    !found.has_more
}

/// Returns an event without the content that the client must not receive.
pub(crate) fn render_event(event: &Event<'_>, filter: &Filter, ceiling: Capture) -> Vec<u8> {
    let Some(level) = filter.granted_capture_ceiling(event, ceiling).lowered_level(event) else {
        return event.raw().to_vec();
    };

    let mut lowered = Vec::new();
    capture::lower_to_level(event, level, &mut lowered);
    lowered
}

/// The data that a query reads on one owner.
#[derive(Debug)]
pub(crate) enum HistoryTarget {
    /// Nothing. The owner only contributes its arrival number to the response's cursor.
    Nothing,
    /// The owner's sessions.
    Sessions(SessionListing),
    /// The events of one session.
    Events(EventListing),
    /// The owner's open questions.
    Questions(QuestionListing),
    /// The names of sessions, including those whose events are gone. An archive adds to those of an owner.
    Names { listing: NameListing, includes_archive: bool },
}

/// The progress of a list of open questions.
#[derive(Debug, Clone, Default)]
pub(crate) struct QuestionListing {
    /// The only session to list, if any.
    pub(crate) session: Option<Arc<str>>,
    /// If set, only the questions of this cell's keys are listed.
    pub(crate) cell: Option<Arc<Cell>>,
    /// The commands that the client may send. `None` if commands are disabled.
    pub(crate) commands: Option<Arc<Filter>>,
    /// The time of day, in milliseconds, by which questions count as expired.
    pub(crate) now_ms: u64,
    /// Questions from this arrival number on have been examined.
    pub(crate) before: u64,
    /// The index and the session of each item that [`mark_questions_answerable_or_not`] must complete.
    pub(crate) unrouted: Vec<(usize, Arc<str>)>,
    /// With `digest=all`, the digest of the items so far, which are then discarded.
    pub(crate) digest: Option<u64>,
}

/// A digest is a sum modulo this number, so that JavaScript can add two of them exactly.
pub(crate) const DIGEST_MODULUS: u64 = 1 << 48;

/// Adds a question's item to a digest. The result does not depend on the order of the items, or on the process.
pub(crate) fn add_item_to_digest(digest: u64, (_, item): &(u64, Vec<u8>)) -> u64 {
    digest.wrapping_add(SipHasher13::new().hash(item)) % DIGEST_MODULUS
}

impl HistoryQuery {
    pub(crate) fn needs_answerable_check(&self) -> bool {
        matches!(&self.target, HistoryTarget::Questions(listing) if !listing.unrouted.is_empty())
    }
}

/// Completes a query's items of questions. `refusal_of` returns the error that an answer in a session would get.
pub(crate) fn mark_questions_answerable_or_not(
    query: &mut HistoryQuery,
    refusal_of: impl Fn(&str) -> Option<ErrorCode>,
) {
    let HistoryTarget::Questions(listing) = &mut query.target else { return };
    for (index, session) in listing.unrouted.drain(..) {
        write_answerable_member(&mut query.found.items[index].1, refusal_of(&session).map(ErrorCode::as_str));
    }

    if let Some(digest) = &mut listing.digest {
        *digest = std::mem::take(&mut query.found.items).iter().fold(*digest, add_item_to_digest);
    }
}

/// Ends a question's item with whether it can be answered. `reason` is the code that says why it cannot.
pub(crate) fn write_answerable_member(item: &mut Vec<u8>, reason: Option<&str>) {
    match reason {
        None => item.extend_from_slice(br#","answerable":true}"#),
        Some(reason) => item.extend_from_slice(format!(r#","answerable":false,"reason":"{reason}"}}"#).as_bytes()),
    }
}

/// The progress of a list of sessions. A session's *rank* orders it by its latest activity.
#[derive(Debug, Default)]
pub(crate) struct SessionListing {
    /// If set, only the sessions of this cell's keys are listed.
    pub(crate) cell: Option<Arc<Cell>>,
    /// Whether `cell` has excluded a session.
    pub(crate) has_met_unowned_key: bool,
    /// The rank below which sessions have not been queued yet, or `None` if no session is left.
    pub(crate) before: Option<u64>,
    /// The next sessions to read and their ranks, the next one last.
    pub(crate) queue: Vec<(u64, Arc<str>)>,
    /// The progress of `history.db` in finding the sessions below `before`.
    pub(crate) search: Option<LatestSessionsSearch>,
    /// The progress within the next session.
    pub(crate) summary: SessionSummary,
    /// The consecutive sessions whose events were examined without a match.
    pub(crate) misses: usize,
}

/// The matching events found so far in one session.
#[derive(Debug, Default)]
pub(crate) struct SessionSummary {
    /// The last event examined.
    pub(crate) after: Option<EventSortKey>,
    /// How many matched.
    pub(crate) count: u64,
    /// The first match, as published.
    pub(crate) first: Vec<u8>,
    /// The latest match, as published.
    pub(crate) latest: Vec<u8>,
}

/// The progress of a page of one session's events.
#[derive(Debug, Default)]
pub(crate) struct EventListing {
    /// The session.
    pub(crate) session: Arc<str>,
    /// The publish grants of a scoped token, which also permit reading `last`.
    pub(crate) publish: Option<GrantList>,
    /// Events from this one on have been examined.
    pub(crate) before: Option<EventSortKey>,
    /// The hash of the id of the event that `before` stands for, until that is checked. A moved session's events have
    /// new arrival numbers.
    pub(crate) expected_id: Option<u64>,
    /// The oldest event among the items, and the hash of its id.
    pub(crate) oldest_item: Option<EventSortKey>,
    pub(crate) oldest_id: u64,
    /// The position below which a resume misses an event, if the client may know it.
    pub(crate) lost: Option<Position>,
    /// The session's highest position, if the client may know it.
    pub(crate) last: Option<Position>,
    /// The position that the client asks about, and whether the store has an event there.
    pub(crate) asked_position: Option<Position>,
    pub(crate) is_position_retained: bool,
    /// Whether events older than all items are known to be gone.
    pub(crate) evicted: bool,
}

/// The erasure of one session for a `DELETE /history` request, and the result so far.
#[derive(Debug)]
pub(crate) struct EraseRequest {
    /// The client's connection, on the core that sent the request.
    pub(crate) conn: ConnId,
    pub(crate) session: Box<str>,
    /// Whether the response waits until the history's files no longer hold this session, or any erased before it.
    pub(crate) awaits_files: bool,
    /// Whether memory or the disk had events of the session.
    pub(crate) was_found: bool,
    /// Whether the session may still be on disk.
    pub(crate) has_failed: bool,
    /// Whether a history that is turned off has the session, or `None` if that has not been checked.
    pub(crate) is_in_unused_history: Option<bool>,
    pub(crate) cluster_refusal: Option<ClusterRefusal>,
    /// If this erases a live session for a request that names its conversation, the conversation's erasure. It follows.
    pub(crate) next: Option<Box<EraseRequest>>,
    /// Whether the same request has already erased events of this session's live session.
    pub(crate) was_live_session_found: bool,
}

impl EraseRequest {
    pub(crate) fn new(conn: ConnId, session: Box<str>, awaits_files: bool, next: Option<Box<Self>>) -> Box<Self> {
        Box::new(Self {
            conn,
            session,
            awaits_files,
            was_found: false,
            has_failed: false,
            is_in_unused_history: None,
            cluster_refusal: None,
            next,
            was_live_session_found: false,
        })
    }

    /// Returns whether the request has found events of the session or of its live session.
    pub(crate) fn has_found_events(&self) -> bool {
        self.was_found || self.was_live_session_found
    }
}

/// Why a cluster has not erased a session, with the text for the client.
#[derive(Debug)]
#[cfg_attr(not(feature = "cluster"), allow(dead_code, reason = "only the cluster thread refuses"))]
pub(crate) enum ClusterRefusal {
    /// Nothing has changed, and a retry would fail too.
    Unsupported(String),
    Unfinished(String),
}
