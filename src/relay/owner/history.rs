//! The owner's side of `GET /history`: lists sessions, or reads one session's events from the newest back.
//!
//! Each call examines a limited number of bytes and leaves its progress in the query.

use std::sync::Arc;

use crate::relay::buffer::{Key, Marks, ScanOrder, Stored};
use crate::relay::capture::{self, Lowered};
use crate::relay::event::{Capture, Parser};
use crate::relay::filter::Filter;
use crate::relay::mail::history::{
    EventListing, HistoryItems, HistoryQuery, HistoryTarget, SessionListing, SessionSummary,
};
use crate::relay::mail::page::{Page, PageRequest, ReplayPhase};
use crate::relay::owner::directory::Directory;
use crate::relay::owner::visibility::{excludes_type, may_know, reveals};
use crate::relay::shared::Shared;
use crate::wire::json::ObjectWriter;

/// The cost of skipping an event or a session without parsing it, in bytes examined.
const SKIP_COST: usize = 32;
/// How many sessions a listing takes from the directory at a time.
const QUEUE_SESSIONS: usize = if cfg!(test) { 3 } else { 256 };

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SessionRanking {
    /// By the process's recency ticks.
    Tick,
    /// By arrival numbers, which are the same on all relays of a cluster.
    Arrival,
}

/// Session names, each with its rank.
pub(crate) type RankedSessions = Vec<(u64, Arc<str>)>;

/// An event that a [`SessionSource`] visits.
#[derive(Debug, Clone, Copy)]
pub(crate) enum SourceEvent<'a> {
    Read(Stored<'a>),
    /// The event cannot match, so its text was not read.
    Skipped(Key),
    Damaged(Key),
}

impl SourceEvent<'_> {
    fn key(&self) -> Key {
        match self {
            Self::Read(stored) => stored.key(),
            Self::Skipped(key) | Self::Damaged(key) => *key,
        }
    }
}

/// One owner's sessions, in memory or on disk.
pub(crate) trait SessionSource {
    /// Returns the rank and name of up to `count` sessions that rank below `before` and that `admits` accepts, highest
    /// first. If the search ends early because of its cost, also returns the rank that it has reached. The source may
    /// omit sessions that began after `until_ms`.
    fn ranked(
        &self,
        before: u64,
        until_ms: Option<i64>,
        count: usize,
        admits: &mut dyn FnMut(&str) -> bool,
    ) -> (RankedSessions, Option<u64>);

    /// Returns a session's marks, even if its events are gone.
    fn marks(&self, name: &str) -> Option<Marks>;

    fn has_events(&self, name: &str) -> bool;

    /// Returns how many of a session's events arrived up to `arrival`, if that is known without reading them.
    fn count_until(&self, name: &str, arrival: u64) -> Option<u64>;

    /// Visits a session's events until `visit` returns false. Returns false if `visit` stopped the scan. The source
    /// need not read the text of an event whose `time` is after `until_ms`.
    fn scan(
        &self,
        name: &str,
        order: ScanOrder,
        until_ms: Option<i64>,
        visit: &mut dyn FnMut(SourceEvent<'_>) -> bool,
    ) -> bool;
}

struct BufferedSessions<'a>(&'a Directory, SessionRanking);

impl SessionSource for BufferedSessions<'_> {
    fn ranked(
        &self,
        before: u64,
        _: Option<i64>,
        count: usize,
        admits: &mut dyn FnMut(&str) -> bool,
    ) -> (RankedSessions, Option<u64>) {
        let next =
            self.0.ranked(self.1 == SessionRanking::Arrival).filter(|(rank, name)| admits(name) && *rank < before);
        (next.take(count).map(|(rank, name)| (rank, Arc::clone(name))).collect(), None)
    }

    fn marks(&self, name: &str) -> Option<Marks> {
        let buffer = self.0.session(name).and_then(|session| self.0.buffer(session));
        buffer.map(|buffer| buffer.marks()).or_else(|| self.0.tombstone(name)).copied()
    }

    fn has_events(&self, name: &str) -> bool {
        self.0.session(name).is_some()
    }

    fn count_until(&self, name: &str, arrival: u64) -> Option<u64> {
        let buffer = self.0.buffer(self.0.session(name)?)?;
        (buffer.last_arrival() <= arrival).then(|| buffer.len() as u64)
    }

    fn scan(
        &self,
        name: &str,
        order: ScanOrder,
        _: Option<i64>,
        visit: &mut dyn FnMut(SourceEvent<'_>) -> bool,
    ) -> bool {
        self.0
            .session(name)
            .is_none_or(|session| self.0.scan(session, order, &mut |stored| visit(SourceEvent::Read(stored))))
    }
}

/// Continues the query in a page request. Returns a page without items, whose cursor holds the query.
pub(crate) fn read_page(
    directory: &Directory,
    parser: &mut Parser,
    shared: &Shared,
    request: PageRequest,
    ranking: SessionRanking,
) -> Page {
    read_source(&BufferedSessions(directory, ranking), parser, shared, request)
}

/// Does the work of [`read_page`] for any source of sessions.
pub(crate) fn read_source(
    source: &dyn SessionSource,
    parser: &mut Parser,
    shared: &Shared,
    request: PageRequest,
) -> Page {
    let PageRequest { requester, filter, mut cursor, .. } = request;
    let scanned = match &mut cursor.phase {
        ReplayPhase::History(query) => read(source, parser, &filter, query, shared.budgets.page_scan_bytes),
        _ => 0,
    };
    Page { requester, next: Some(cursor), arrival: 0, scanned, items: Vec::new(), bytes: Vec::new() }
}

/// Continues a query until it is finished or `scan_bytes` have been examined. Returns the bytes examined.
fn read(
    source: &dyn SessionSource,
    parser: &mut Parser,
    filter: &Filter,
    query: &mut HistoryQuery,
    scan_bytes: usize,
) -> usize {
    let HistoryQuery { ceiling, limit, bytes_max, target, until, until_ms, found } = query;
    let (ceiling, limit, bytes_max, until) = (*ceiling, *limit, *bytes_max, until.unwrap_or(u64::MAX));
    let mut reading = HistoryReading {
        source,
        parser,
        filter,
        ceiling,
        limit,
        bytes_max,
        until,
        until_ms: *until_ms,
        found,
        scanned: 0,
        scan_bytes,
    };
    let is_finished = match target {
        HistoryTarget::Nothing => true,
        HistoryTarget::Sessions(listing) => reading.sessions(listing),
        HistoryTarget::Events(listing) => reading.events(listing),
    };
    reading.found.is_finished = is_finished;
    reading.scanned
}

struct HistoryReading<'a> {
    source: &'a dyn SessionSource,
    parser: &'a mut Parser,
    filter: &'a Filter,
    ceiling: Capture,
    limit: usize,
    bytes_max: usize,
    until: u64,
    until_ms: Option<i64>,
    found: &'a mut HistoryItems,
    scanned: usize,
    scan_bytes: usize,
}

impl HistoryReading<'_> {
    /// Returns an event if it is readable and arrived before the query.
    fn available<'e>(&mut self, event: SourceEvent<'e>) -> Option<Stored<'e>> {
        self.found.has_damage |= matches!(event, SourceEvent::Damaged(_));
        let SourceEvent::Read(stored) = event else { return None };
        Some(stored).filter(|stored| stored.arrival <= self.until)
    }

    /// Returns an event's text if the event belongs in the response.
    fn matching<'e>(&mut self, event: SourceEvent<'e>) -> Option<&'e [u8]> {
        self.scanned += SKIP_COST;
        let raw = self.available(event).filter(|stored| !excludes_type(self.filter, stored))?.raw;
        self.scanned += raw.len();
        let is_match = self.parser.parse(raw).is_ok_and(|event| {
            self.filter.matches(&event) && self.until_ms.is_none_or(|until| event.time_ms() <= until)
        });
        is_match.then_some(raw)
    }

    /// Returns a matching event without the content that the client must not receive.
    fn render(&mut self, raw: &[u8]) -> Vec<u8> {
        self.scanned += raw.len();
        let Ok(event) = self.parser.parse(raw) else { return b"null".to_vec() };
        let mut lowered = Vec::new();
        match capture::lower(&event, self.filter.ceiling(&event, self.ceiling), &mut lowered) {
            Lowered::Unchanged => raw.to_vec(),
            Lowered::Rewritten(_) => lowered,
        }
    }

    /// Adds an item if it fits in the page. Returns whether it did.
    fn add(&mut self, rank: u64, item: Vec<u8>) -> bool {
        self.found.has_more = !self.found.items.is_empty() && self.found.bytes + item.len() > self.bytes_max;
        if !self.found.has_more {
            self.found.bytes += item.len();
            self.found.items.push((rank, item));
        }
        !self.found.has_more
    }

    /// Continues a list of sessions. Returns whether it is finished.
    fn sessions(&mut self, listing: &mut SessionListing) -> bool {
        while self.scanned < self.scan_bytes {
            if listing.queue.is_empty()
                && let Some(reached) = self.refill(listing)
            {
                // The search has taken a page's worth of time.
                listing.before = if listing.queue.is_empty() { reached } else { listing.before };
                return false;
            }
            let Some((rank, name)) = listing.queue.last().cloned() else { return true };
            if self.found.items.len() >= self.limit {
                self.found.has_more = true;
                return true;
            }
            self.scanned += SKIP_COST;
            if !self.source.has_events(&name) {
                listing.summary.count = 0;
            } else if !self.summarize(&name, &mut listing.summary) {
                return false;
            }
            let summary = std::mem::take(&mut listing.summary);
            if summary.count > 0 && !summary.first.is_empty() {
                let mut entry = ObjectWriter::with_capacity(summary.first.len() + summary.latest.len() + 128);
                entry.string("session", &name);
                entry.number("events", summary.count);
                entry.raw("first", &self.render(&summary.first));
                entry.raw("latest", &self.render(&summary.latest));
                if !self.add(rank, entry.finish()) {
                    return true;
                }
            }
            listing.queue.pop();
            listing.before = rank;
        }
        false
    }

    /// Queues the next sessions that the filter admits. Returns the rank reached, if the search has ended early.
    fn refill(&mut self, listing: &mut SessionListing) -> Option<u64> {
        let reached;
        (listing.queue, reached) = self.source.ranked(listing.before, self.until_ms, QUEUE_SESSIONS, &mut |name| {
            self.scanned += 1;
            self.filter.admits_session(name)
        });
        listing.queue.reverse();
        reached
    }

    /// Continues counting a session's matching events. Returns whether all have been examined.
    fn summarize(&mut self, name: &str, summary: &mut SessionSummary) -> bool {
        let source = self.source;
        let takes_all = summary.after.is_none() && self.filter.is_everything() && self.until_ms.is_none();
        if let Some(count) = takes_all.then(|| source.count_until(name, self.until)).flatten() {
            summary.count = count;
            let ends = [(ScanOrder::After(None), &mut summary.first), (ScanOrder::Before(None), &mut summary.latest)];
            for (order, raw) in ends {
                source.scan(name, order, None, &mut |event| {
                    if let Some(stored) = self.available(event) {
                        raw.extend_from_slice(stored.raw);
                    }
                    raw.is_empty()
                });
            }
            return true;
        }
        source.scan(name, ScanOrder::After(summary.after), self.until_ms, &mut |event| {
            if let Some(raw) = self.matching(event) {
                if summary.count == 0 {
                    summary.first = raw.to_vec();
                }
                summary.count += 1;
                raw.clone_into(&mut summary.latest);
            }
            summary.after = Some(event.key());
            self.scanned < self.scan_bytes
        })
    }

    /// Continues a page of one session's events. Returns whether it is finished.
    fn events(&mut self, listing: &mut EventListing) -> bool {
        let (source, name) = (self.source, Arc::clone(&listing.session));
        let Some(marks) = source.marks(&name) else { return true };
        if self.limit > 0 && self.filter.admits_session(&name) {
            let is_at_start = source.scan(&name, ScanOrder::Before(listing.before), self.until_ms, &mut |event| {
                self.found.has_more = self.found.items.len() >= self.limit;
                if self.found.has_more || self.scanned >= self.scan_bytes {
                    return false;
                }
                if let Some(raw) = self.matching(event) {
                    let item = self.render(raw);
                    if !self.add(0, item) {
                        return false;
                    }
                    listing.oldest_item = Some(event.key());
                }
                listing.before = Some(event.key());
                true
            });
            if !is_at_start && !self.found.has_more {
                return false;
            }
        }
        if !self.found.items.is_empty() || self.may_describe(listing, &marks) {
            listing.last = listing.last.max(marks.highest_admitted());
            // A copy from NATS may begin later than the events that the owner once had.
            let is_shorter = listing.lowest.is_some_and(|lowest| marks.lowest_admitted() > Some(lowest));
            listing.evicted = self.limit > 0 && !self.found.has_more && (marks.has_evicted() || is_shorter);
            listing.lowest = marks.lowest_admitted();
        } else {
            // The notice would confirm that the session exists.
            self.found.has_damage = false;
        }
        true
    }

    /// Returns whether the client may know that a session exists, although no event of it is in the page.
    fn may_describe(&mut self, listing: &EventListing, marks: &Marks) -> bool {
        let publish = listing.publish.as_ref();
        let mut is_allowed = may_know(self.filter, &listing.session, marks.agent())
            || publish.is_some_and(|grants| reveals(grants, &listing.session, marks.agent()));
        if !is_allowed {
            self.source.scan(&listing.session, ScanOrder::Before(None), None, &mut |event| {
                let SourceEvent::Read(stored) = event else { return true };
                let mut grants = self.filter.grants().into_iter().chain(publish);
                is_allowed = stored.position.is_some()
                    && self.parser.parse(stored.raw).is_ok_and(|event| grants.any(|grants| grants.allows(&event)));
                stored.position.is_none()
            });
        }
        is_allowed
    }
}
