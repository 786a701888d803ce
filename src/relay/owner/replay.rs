//! The owner's side of a replay: reads pages of buffered events (protocol §3).
//!
//! The owner keeps no replay state. The reader sends its [`Cursor`] with each request and gets it back advanced, and a
//! subscription has at most one request in flight. On each owner, a replay has two phases:
//!
//! 1. [`ReplayPhase::Positions`] or [`ReplayPhase::Everything`] reads the events that were buffered at registration
//!    (`snapshot`), session by session, in order of position.
//! 2. [`ReplayPhase::CatchingUp`] reads later events in rounds. A round covers the arrival numbers in `(after, until]`,
//!    each session's in order of arrival. The replay ends when no event has arrived since the last round. The last page
//!    travels in the same FIFO queue as live events, so the switch to live delivery leaves no gap.
//!
//! The work per page ([`PageLimits::scanned`]) and per event loop iteration is limited by the bytes examined, not by
//! the bytes that match. Replays that match nothing therefore cannot block the core. A walk over all sessions skips
//! those that the filter excludes by name, and does not report their gaps.

use std::collections::VecDeque;
use std::ops::Bound;
use std::sync::Arc;

use crate::relay::buffer::{CatchUpCursor, Marks, PageCursor, PageEnd, ReplayCursor, Stored};
use crate::relay::event::{Parser, Position};
use crate::relay::filter::Filter;
use crate::relay::mail::page::{
    Asked, Cursor, HistorySource, Page, PageItem, PageMemory, PageRequest, PageRequester, ReplayPhase, SessionNote,
    SessionWalk,
};
use crate::relay::owner::directory::{Directory, Kept, SessionId};
use crate::relay::owner::visibility::{candidates, excludes_type};

/// The cost of skipping an event or a session, in bytes examined.
const SKIP_COST: usize = 16;

#[derive(Debug, Clone, Copy)]
pub struct PageLimits {
    /// Bytes of output.
    pub output: usize,
    /// Bytes of events examined, whether or not they match.
    pub scanned: usize,
}

/// Reads the next page for `request`. `arrival` is the owner's newest arrival number.
pub fn read(
    directory: &mut Directory,
    parser: &mut Parser,
    arrival: u64,
    limits: PageLimits,
    request: PageRequest,
) -> Page {
    let PageRequest { requester, filter, cursor, memory } = request;
    let Cursor { snapshot, announce, live, source, mut phase } = cursor;
    let writer = ReplayPageWriter::new(parser, &filter, memory, limits);
    let mut reading = ReplayPageReader { directory, writer, snapshot, announce, source };
    let next = loop {
        if reading.writer.is_full() {
            break Some(phase);
        }
        phase = match reading.read_next(phase) {
            PhaseProgress::Unfinished(phase) => phase,
            PhaseProgress::FinishedAt(behind) if live && behind < arrival => {
                ReplayPhase::CatchingUp { after: behind, until: arrival, walk: SessionWalk::BEGINNING }
            }
            PhaseProgress::FinishedAt(_) => break None,
        };
    };
    reading.writer.into_page(requester, next.map(|phase| Cursor { snapshot, announce, live, source, phase }), arrival)
}

/// Returns the sessions that a walk has yet to finish, each with its cursor if it is partly read.
fn ahead<'a, C: Copy>(
    walk: &'a SessionWalk<C>,
    directory: &'a Directory,
    filter: &'a Filter,
) -> impl Iterator<Item = (&'a Arc<str>, Kept<'a>, Option<C>)> {
    let from = match (&walk.name, walk.at) {
        (None, _) => Bound::Unbounded,
        (Some(done), None) => Bound::Excluded(&**done),
        (Some(begun), Some(_)) => Bound::Included(&**begun),
    };
    let at = |name| walk.at.filter(|_| walk.name.as_ref() == Some(name));
    candidates(directory, filter, from).map(move |(name, kept)| (name, kept, at(name)))
}

enum PhaseProgress {
    Unfinished(ReplayPhase),
    /// The phase is finished, and has covered all events up to this arrival number.
    FinishedAt(u64),
}

struct ReplayPageReader<'a> {
    directory: &'a mut Directory,
    writer: ReplayPageWriter<'a>,
    snapshot: u64,
    announce: bool,
    source: HistorySource,
}

impl ReplayPageReader<'_> {
    /// Reads from the phase's next unfinished session.
    fn read_next(&mut self, phase: ReplayPhase) -> PhaseProgress {
        let (ahead, behind) = match phase {
            ReplayPhase::Positions { asked, at } => {
                let ahead = self.positions(asked, at).map(|(asked, at)| ReplayPhase::Positions { asked, at });
                (ahead, self.snapshot)
            }
            ReplayPhase::Everything(walk) => (self.everything(&walk).map(ReplayPhase::Everything), self.snapshot),
            ReplayPhase::CatchingUp { after, until, walk } => {
                let walk = self.catch_up(after, until, &walk);
                (walk.map(|walk| ReplayPhase::CatchingUp { after, until, walk }), until)
            }
            ReplayPhase::Resume(_) | ReplayPhase::History(_) => {
                debug_assert!(false, "resume and history pages are read elsewhere");
                (None, u64::MAX)
            }
        };
        ahead.map_or(PhaseProgress::FinishedAt(behind), PhaseProgress::Unfinished)
    }

    /// Continues reading the first requested session. Returns `None` if no session is left.
    fn positions(
        &mut self,
        mut asked: VecDeque<Asked>,
        at: Option<ReplayCursor>,
    ) -> Option<(VecDeque<Asked>, Option<ReplayCursor>)> {
        let first = asked.front()?;
        let (name, last_seen) = (&first.session, first.last_seen());
        let Some(session) = self.directory.session(name) else {
            self.absent(name, last_seen, at);
            asked.pop_front();
            return Some((asked, None));
        };
        let buffer = self.directory.buffer(session)?;
        let earliest = match &at {
            None => last_seen.and_then(|position| buffer.exhausted(position)),
            Some(at) => buffer.overtaken(&at.with_gap_detection()),
        };
        let start = at.unwrap_or_else(|| match first.position {
            Some(position) => ReplayCursor::after(buffer.marks(), position),
            None => ReplayCursor::everything(buffer.marks()),
        });
        let note = SessionNote::of(buffer);
        self.writer.session(name, note);
        self.exhausted(earliest);
        if let Some(position) = last_seen.filter(|_| at.is_none() && note.lowest.is_none()) {
            self.writer.items.push(PageItem::Unknown { asked: position });
        }
        match self.page(session, start, self.snapshot) {
            Some(end) if !end.finished => Some((asked, Some(end.next))),
            _ => {
                asked.pop_front();
                Some((asked, None))
            }
        }
    }

    /// Handles a requested session that has no buffer, because it was evicted or has not begun.
    fn absent(&mut self, name: &str, last_seen: Option<Position>, at: Option<ReplayCursor>) {
        let marks = self.directory.tombstone(name);
        let earliest = match (marks, &at) {
            (Some(marks), None) => last_seen.and_then(|position| marks.exhausted(position)),
            (Some(marks), Some(at)) if at.with_gap_detection().is_overtaken(marks) => marks.earliest_to_come(),
            // How far the session went is unknown, so the notice names the position that the consumer expects next.
            (None, None) if self.source == HistorySource::Discarded => {
                last_seen.map(|Position { epoch, seq }| Position { epoch, seq: seq.saturating_add(1) })
            }
            _ => None,
        };
        let unknown = last_seen.filter(|_| marks.and_then(Marks::lowest_admitted).is_none() && at.is_none());
        if unknown.is_some() || earliest.is_some() {
            self.writer.session(name, SessionNote { agent: marks.map_or(0, Marks::agent), ..SessionNote::default() });
        }
        self.exhausted(earliest);
        if let Some(position) = unknown {
            self.writer.items.push(PageItem::Unknown { asked: position });
        }
    }

    fn exhausted(&mut self, earliest: Option<Position>) {
        if let (true, Some(earliest)) = (self.announce, earliest) {
            self.writer.items.push(PageItem::Exhausted { earliest });
        }
    }

    /// Continues the walk over all sessions. Returns `None` if no session is left.
    fn everything(&mut self, walk: &SessionWalk<ReplayCursor>) -> Option<SessionWalk<ReplayCursor>> {
        let (name, session, at) =
            ahead(walk, self.directory, self.writer.filter).find_map(|(name, kept, at)| match kept {
                Kept::Held(session, _) => Some((Arc::clone(name), session, at)),
                Kept::Gone(_) => None,
            })?;
        if !self.writer.filter.admits_session(&name) {
            self.writer.charge_skipped(0);
            return Some(SessionWalk::behind(name));
        }
        let buffer = self.directory.buffer(session)?;
        let start = at.unwrap_or_else(|| ReplayCursor::everything(buffer.marks()));
        self.writer.session(&name, SessionNote::of(buffer));
        let end = self.page(session, start, self.snapshot)?;
        Some(SessionWalk::behind_page(name, &end))
    }

    /// Continues a catch-up round. Returns `None` at its end.
    fn catch_up(
        &mut self,
        after: u64,
        until: u64,
        walk: &SessionWalk<CatchUpCursor>,
    ) -> Option<SessionWalk<CatchUpCursor>> {
        let filter = self.writer.filter;
        let ahead = ahead(walk, self.directory, filter).filter(|(name, ..)| filter.admits_session(name));
        let (name, at, session, note, earliest) = ahead
            .map(|(name, kept, at)| (name, kept, at.unwrap_or_else(|| CatchUpCursor::after(after))))
            .find_map(|(name, kept, at)| match kept {
                Kept::Held(_, buffer) if buffer.last_arrival() <= at.arrival() => None,
                Kept::Held(session, buffer) => {
                    Some((Arc::clone(name), at, Some(session), SessionNote::of(buffer), buffer.catch_up_overtaken(&at)))
                }
                Kept::Gone(marks) => {
                    let earliest = at.overtaken(marks)?;
                    Some((
                        Arc::clone(name),
                        at,
                        None,
                        SessionNote { agent: marks.agent(), ..SessionNote::default() },
                        Some(earliest),
                    ))
                }
            })?;
        self.writer.session(&name, note);
        self.exhausted(earliest);
        let Some(session) = session else { return Some(SessionWalk::behind(name)) };
        let end = self.page(session, at, until)?;
        Some(SessionWalk::behind_page(name, &end))
    }

    /// Fills the page with a session's events after the cursor `at`, up to the arrival number `until`.
    fn page<C: PageCursor>(&mut self, session: SessionId, at: C, until: u64) -> Option<PageEnd<C>> {
        let writer = &mut self.writer;
        let end = self.directory.page(session, at, until, writer.bytes_left(), &mut |stored| _ = writer.event(&stored));
        self.writer.charge_skipped(end.map_or(0, |end| end.passed));
        end
    }
}

pub(in crate::relay) struct ReplayPageWriter<'a> {
    parser: &'a mut Parser,
    filter: &'a Filter,
    /// Whether the filter matches all events, so that none needs parsing.
    takes_everything: bool,
    items: Vec<PageItem>,
    bytes: Vec<u8>,
    limits: PageLimits,
    scanned: usize,
    /// The offset and length in `bytes` of the current session's name.
    named: Option<(u32, u32)>,
}

impl<'a> ReplayPageWriter<'a> {
    pub(in crate::relay) fn new(
        parser: &'a mut Parser,
        filter: &'a Filter,
        memory: PageMemory,
        limits: PageLimits,
    ) -> Self {
        let PageMemory { items, bytes } = memory;
        Self { parser, filter, takes_everything: filter.is_everything(), items, bytes, limits, scanned: 0, named: None }
    }

    pub(in crate::relay) fn into_page(self, requester: PageRequester, next: Option<Cursor>, arrival: u64) -> Page {
        Page { requester, next, arrival, scanned: self.scanned, items: self.items, bytes: self.bytes }
    }

    pub(in crate::relay) fn push(&mut self, item: PageItem) {
        self.items.push(item);
    }

    pub(in crate::relay) fn is_full(&self) -> bool {
        self.bytes.len() >= self.limits.output || self.scanned >= self.limits.scanned
    }

    /// Returns the bytes left until either limit of the page is reached.
    fn bytes_left(&self) -> usize {
        let PageLimits { output, scanned } = self.limits;
        output.saturating_sub(self.bytes.len()).min(scanned.saturating_sub(self.scanned))
    }

    /// Charges for visiting a session and skipping `events` of its events.
    pub(in crate::relay) fn charge_skipped(&mut self, events: usize) {
        self.scanned += SKIP_COST * (1 + events);
    }

    fn append(&mut self, bytes: &[u8]) -> (u32, u32) {
        let span = (offset(self.bytes.len()), offset(bytes.len()));
        self.bytes.extend_from_slice(bytes);
        span
    }

    /// Begins a session's items, unless it is already the current session.
    pub(in crate::relay) fn session(&mut self, name: &str, note: SessionNote) {
        if let Some((start, len)) = self.named
            && self.bytes.get(start as usize..(start + len) as usize) == Some(name.as_bytes())
        {
            return;
        }
        let span = self.append(name.as_bytes());
        self.named = Some(span);
        self.items.push(PageItem::Session { name: span, note });
    }

    /// Adds an event if it matches the filter. Returns whether it does.
    pub(in crate::relay) fn event(&mut self, stored: &Stored<'_>) -> bool {
        if !self.takes_everything && excludes_type(self.filter, stored) {
            self.charge_skipped(1);
            return false;
        }
        self.scanned += stored.raw.len();
        let wanted =
            self.takes_everything || self.parser.parse(stored.raw).is_ok_and(|event| self.filter.matches(&event));
        if wanted {
            let raw = self.append(stored.raw);
            let Stored { position, placement, arrival, outline, .. } = *stored;
            self.items.push(PageItem::Event { raw, arrival, position, placement, outline });
        }
        wanted
    }
}

/// Converts an offset in a page. A page exceeds its limit by little more than one event, so it stays far below 4 GiB.
fn offset(at: usize) -> u32 {
    debug_assert!(u32::try_from(at).is_ok(), "a page must be shorter than 4 GiB");
    u32::try_from(at).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests;
