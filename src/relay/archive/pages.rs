//! Reads the pages of replays and `/history` queries from the disk. `owner/replay.rs` and `owner/resume.rs` describe
//! the phases.
//!
//! Invariant: every page has a cursor, because only the owner can end a replay.

use std::collections::VecDeque;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

use super::sessions::{StoredSessions, marks_of, place_key, placement_of, position_of, scan_places, stored};
use crate::engine::service::CoreId;
use crate::relay::Shared;
use crate::relay::buffer::{CatchUpCursor, Key, ReplayCursor};
use crate::relay::cursor::GapReason;
use crate::relay::event::{Attribute, Parser, Position};
use crate::relay::filter::Filter;
use crate::relay::mail::page::{
    Asked, Cursor, HistorySource, Page, PageItem, PageRequest, ReplayPhase, SessionNote, SessionWalk,
};
use crate::relay::mail::resume::{ResumeStage, ResumeWalk, SessionProgress};
use crate::relay::owner::replay::ReplayPageWriter;
use crate::relay::owner::{cold, history};
use crate::store::history::{
    EventPlace, HistoryDatabase, HistoryResult, PlaceOrder, Placement, ScannedEvent, StoredSession, StoredText,
};

/// The cost of looking up a session, in skipped events.
const LOOKUP_COST: usize = 16;
/// A scan reads every event, so this many bytes of one count as a further skipped event.
const SKIPPED_BYTES: usize = 256;
/// How many names or places one query takes.
const QUERY_ROWS: u32 = if cfg!(test) { 3 } else { 128 };
/// Sessions with more events than this, together, are read by scanning all events instead of their indexes.
const INDEXED_EVENTS_MAX: u64 = if cfg!(test) { 12 } else { 16 << 10 };
/// A filter that lists more sessions than this is treated like one that lists none.
const LISTED_SESSIONS_MAX: usize = 32;

/// One owner's part of the database.
#[derive(Debug, Clone, Copy)]
pub(super) struct StoredPages<'a> {
    pub(super) database: &'a HistoryDatabase,
    pub(super) shared: &'a Shared,
    pub(super) owner: CoreId,
    /// The highest arrival number that may belong to a removed or erased event of the owner.
    pub(super) lost: u64,
}

impl StoredPages<'_> {
    fn is_wanted(self, filter: &Filter, name: &str) -> bool {
        self.shared.owners.owner_of(name) == self.owner && filter.admits_session(name)
    }

    /// Reads the next page. Returns `None` if the consumer must resume again, to learn which events it has lost.
    pub(super) fn read(self, parser: &mut Parser, request: PageRequest) -> HistoryResult<Option<Page>> {
        if matches!(request.cursor.phase, ReplayPhase::History(_)) {
            let sessions = StoredSessions::new(self.database, &self.shared.owners, self.owner);
            let page = history::read_source(&sessions, parser, self.shared, request);
            return sessions.finish().map(|()| Some(page));
        }
        let PageRequest { requester, filter, cursor, memory } = request;
        let Cursor { snapshot, announce, live, phase, .. } = cursor;
        let writer = ReplayPageWriter::new(parser, &filter, memory, cold::page_limits(self.shared));
        let has_cursors = matches!(phase, ReplayPhase::Resume(_));
        let mut reading = StoredPageReader { pages: self, filter: &filter, writer, has_cursors };
        let phase = match phase {
            ReplayPhase::Positions { asked, at } => reading.positions(asked, at, snapshot, announce)?,
            ReplayPhase::Everything(SessionWalk { name, at }) => {
                match reading.everything(SessionWalk { name, at: at.and_then(|at| at.last_served()) }, snapshot)? {
                    Some(SessionWalk { name, at }) => {
                        ReplayPhase::Everything(SessionWalk { name, at: at.map(|key| ReplayCursor::at(None, key)) })
                    }
                    None => ReplayPhase::Positions { asked: VecDeque::new(), at: None },
                }
            }
            ReplayPhase::CatchingUp { after, .. } if announce && self.database.bounds().removed > after => {
                return Ok(None);
            }
            ReplayPhase::CatchingUp { after, until, walk } => reading.catch_up(after, until, walk)?,
            ReplayPhase::Resume(walk) => ReplayPhase::Resume(Box::new(reading.resume(*walk)?)),
            phase @ ReplayPhase::History(_) => phase,
        };
        // Between two requested sessions, the owner checks its memory again.
        let is_between = matches!(phase, ReplayPhase::Positions { at: None, .. });
        let source = if is_between { HistorySource::Undecided } else { HistorySource::Stream(None) };
        Ok(Some(reading.writer.into_page(requester, Some(Cursor { snapshot, announce, live, source, phase }), 0)))
    }
}

struct StoredPageReader<'a> {
    pages: StoredPages<'a>,
    filter: &'a Filter,
    writer: ReplayPageWriter<'a>,
    /// Whether the page is for a cursor subscription.
    has_cursors: bool,
}

/// Reads a session from the given progress on. Returns the new progress, unless the session is finished.
type SessionReader<'a, 'r, C> =
    dyn FnMut(&mut StoredPageReader<'r>, &StoredSession, Option<C>) -> HistoryResult<Option<C>> + 'a;

impl<'r> StoredPageReader<'r> {
    fn is_wanted(&self, name: &str) -> bool {
        self.pages.is_wanted(self.filter, name)
    }

    fn session(&mut self, name: &str) -> HistoryResult<Option<StoredSession>> {
        self.writer.charge_skipped(LOOKUP_COST);
        self.pages.database.session(name)
    }

    /// Begins a session's items. Returns the earliest position that is still stored, or else the next to come.
    fn begin(&mut self, session: &StoredSession) -> HistoryResult<Option<Position>> {
        let marks = marks_of(session);
        let mut earliest = marks.lowest_admitted();
        if let Some((removed, _)) = session.removed {
            earliest = marks.earliest_to_come();
            let order = PlaceOrder::After(Some((removed, 0)).filter(|_| !session.is_disordered));
            scan_places(self.pages.database, session, order, &mut |place| {
                earliest = position_of(place.placement).filter(|_| place.is_sequenced).or(earliest);
                Ok(!place.is_sequenced)
            })?;
        }
        let note = SessionNote { lowest: marks.lowest_admitted(), earliest, agent: session.agent };
        self.writer.session(&session.name, note);
        Ok(earliest)
    }

    fn write(&mut self, session: &StoredSession, place: EventPlace) -> HistoryResult<bool> {
        self.pages.database.event(session, place, |text| write_event(&mut self.writer, place, text, self.has_cursors))
    }

    /// Writes a session's events by position: those after `from` and `last` that arrived up to `until`. Returns the
    /// last key examined, unless the session is finished.
    fn by_position(
        &mut self,
        session: &StoredSession,
        (from, last): (Option<Position>, Option<Key>),
        until: u64,
    ) -> HistoryResult<Option<Key>> {
        let start = last.map(place_key).or(from.map(|from| (placement_of(from), 0)));
        let mut last = None;
        let is_finished = scan_places(self.pages.database, session, PlaceOrder::After(start), &mut |place| {
            let event = stored(place, &[]);
            last = Some(event.key());
            self.writer.charge_skipped(0);
            if place.arrival <= until && (event.position.is_none() || event.position > from) {
                self.write(session, place)?;
            }
            Ok(!self.writer.is_full())
        })?;
        Ok(last.filter(|_| !is_finished))
    }

    /// Reads the requested sessions until the page is full.
    fn positions(
        &mut self,
        mut asked: VecDeque<Asked>,
        mut at: Option<ReplayCursor>,
        snapshot: u64,
        announce: bool,
    ) -> HistoryResult<ReplayPhase> {
        while let Some(first) = asked.front() {
            let last = self.requested_session(first, at.take(), snapshot, announce)?;
            at = last.map(|key| ReplayCursor::at(first.position, key));
            if at.is_none() {
                asked.pop_front();
            }
            if self.writer.is_full() {
                break;
            }
        }
        Ok(ReplayPhase::Positions { asked, at })
    }

    /// Reports a requested session's gap and writes its events. Returns the last key examined, unless it is finished.
    fn requested_session(
        &mut self,
        asked: &Asked,
        at: Option<ReplayCursor>,
        snapshot: u64,
        announce: bool,
    ) -> HistoryResult<Option<Key>> {
        let (last_seen, last) = (asked.last_seen(), at.and_then(|at| at.last_served()));
        let Some(session) = self.session(&asked.session)? else {
            let Some(position) = last.and_then(Key::placement).or(last_seen) else { return Ok(None) };
            self.writer.session(&asked.session, SessionNote::default());
            // How far the session went is unknown, so the notice names the position that the consumer expects next.
            if announce && self.pages.lost > 0 {
                let earliest = Position { seq: position.seq.saturating_add(1), ..position };
                self.writer.push(PageItem::Exhausted { earliest });
            }
            if at.is_none() {
                self.writer.push(PageItem::Unknown { asked: position });
            }
            return Ok(None);
        };
        let (earliest, marks) = (self.begin(&session)?, marks_of(&session));
        let has_gap = match last {
            Some(last) => marks.has_evicted_above(last),
            None => last_seen.is_some_and(|position| marks.is_exhausted(position)),
        };
        if let Some(earliest) = earliest.filter(|_| has_gap && announce) {
            self.writer.push(PageItem::Exhausted { earliest });
        }
        if let Some(position) = last_seen.filter(|_| at.is_none() && marks.lowest_admitted().is_none()) {
            self.writer.push(PageItem::Unknown { asked: position });
        }
        self.by_position(&session, (asked.position, last), snapshot)
    }

    /// Continues a walk over the wanted sessions in name order. Returns `None` at its end.
    fn walk<C: Copy>(
        &mut self,
        mut walk: SessionWalk<C>,
        read: &mut SessionReader<'_, 'r, C>,
    ) -> HistoryResult<Option<SessionWalk<C>>> {
        loop {
            let from = match (&walk.name, walk.at) {
                (None, _) => Bound::Unbounded,
                (Some(done), None) => Bound::Excluded(&**done),
                (Some(begun), Some(_)) => Bound::Included(&**begun),
            };
            let names: Vec<Arc<str>> = match self.filter.texts(Attribute::Session) {
                Some(listed) => {
                    let is_done = |name: &Arc<str>| !RangeBounds::<str>::contains(&(from, Bound::Unbounded), &**name);
                    listed[listed.partition_point(is_done)..].iter().take(QUERY_ROWS as usize).cloned().collect()
                }
                None => self.pages.database.names(from, QUERY_ROWS)?,
            };
            if names.is_empty() {
                return Ok(None);
            }
            for name in names {
                let begun = walk.at.filter(|_| walk.name.as_ref() == Some(&name));
                self.writer.charge_skipped(0);
                let session = if self.is_wanted(&name) { self.session(&name)? } else { None };
                let at = session.map(|session| read(self, &session, begun)).transpose()?.flatten();
                walk = SessionWalk { name: Some(name), at };
                if self.writer.is_full() {
                    return Ok(Some(walk));
                }
            }
        }
    }

    /// Continues reading all sessions by position, up to the arrival number `until`.
    fn everything(&mut self, walk: SessionWalk<Key>, until: u64) -> HistoryResult<Option<SessionWalk<Key>>> {
        self.walk(walk, &mut |reading, session, last| {
            reading.begin(session)?;
            reading.by_position(session, (None, last), until)
        })
    }

    /// Continues a catch-up round. A finished round has `after` equal to `until`.
    fn catch_up(&mut self, after: u64, until: u64, walk: SessionWalk<CatchUpCursor>) -> HistoryResult<ReplayPhase> {
        let walk = self.walk(walk, &mut |reading, session, at| {
            let mut done = at.map_or(after, |at| at.arrival());
            if session.last_arrival <= done {
                return Ok(None);
            }
            reading.begin(session)?;
            done =
                reading.by_arrival(std::slice::from_ref(session), (done, until), &mut |writer, _, place, text| {
                    write_event(writer, place, text, false);
                })?;
            Ok((done < until).then(|| CatchUpCursor::after(done)))
        })?;
        Ok(match walk {
            Some(walk) => ReplayPhase::CatchingUp { after, until, walk },
            None => ReplayPhase::CatchingUp { after: until, until, walk: SessionWalk::BEGINNING },
        })
    }

    /// Continues a cursor subscription's round. A finished round has `after` equal to `until`.
    fn resume(&mut self, mut walk: ResumeWalk) -> HistoryResult<ResumeWalk> {
        let (bounds, lost) = (self.pages.database.bounds(), self.pages.lost);
        if walk.is_start {
            walk.reported = walk.reported.max(lost);
        } else if lost > walk.after.max(walk.reported) {
            self.writer.push(PageItem::Gap(GapReason::Evicted));
            walk.reported = lost;
        }
        let ResumeWalk { after, until, point, is_start, reported, stage, .. } = walk;
        let begun = match stage {
            ResumeStage::ByPosition { name, progress } => Some(SessionWalk { name, at: progress.map(|at| at.last) }),
            _ => (is_start && bounds.disordered > bounds.removed).then_some(SessionWalk::BEGINNING),
        };
        let done = if let Some(begun) = begun {
            if let Some(SessionWalk { name, at }) = self.everything(begun, until)? {
                let progress = at.map(|last| SessionProgress { generation: 0, last, evictions: 0 });
                let stage = ResumeStage::ByPosition { name, progress };
                return Ok(ResumeWalk { reported, stage, ..ResumeWalk::new(after, until) });
            }
            until
        } else {
            let owner = self.pages.owner;
            let mut write = |writer: &mut ReplayPageWriter<'_>, name: &str, place: EventPlace, text: StoredText<'_>| {
                if point.as_ref().is_none_or(|point| place.arrival > point.after(owner, name)) {
                    writer.session(name, SessionNote::default());
                    if write_event(writer, place, text, true) {
                        writer.push(PageItem::Covered(place.arrival));
                    }
                }
            };
            match self.listed_sessions()? {
                Some(sessions) => self.by_arrival(&sessions, (after, until), &mut write)?,
                None => self.scan(None, (after, until), &mut write)?,
            }
        };
        self.writer.push(PageItem::Covered(done));
        Ok(ResumeWalk { point, reported, ..ResumeWalk::new(done, until) })
    }

    /// Returns the wanted sessions, if the filter lists only a few.
    fn listed_sessions(&mut self) -> HistoryResult<Option<Vec<StoredSession>>> {
        let listed = self.filter.texts(Attribute::Session).filter(|names| names.len() <= LISTED_SESSIONS_MAX);
        let Some(names) = listed else { return Ok(None) };
        let found = names.iter().filter(|name| self.is_wanted(name)).map(|name| self.pages.database.session(name));
        found.filter_map(Result::transpose).collect::<HistoryResult<_>>().map(Some)
    }

    /// Passes the events of `sessions` with an arrival number in `(after, until]` to `write`, in order of arrival and
    /// until the page is full. Returns the number up to which they have been read.
    fn by_arrival(
        &mut self,
        sessions: &[StoredSession],
        (mut after, until): (u64, u64),
        write: &mut EventWriter<'_>,
    ) -> HistoryResult<u64> {
        let database = self.pages.database;
        let changed = || sessions.iter().filter(move |session| session.last_arrival > after && session.events > 0);
        let (Some(first), Some(last)) =
            (changed().map(|session| session.first_arrival).min(), changed().map(|session| session.last_arrival).max())
        else {
            return Ok(until);
        };
        let (events, end) = (changed().map(|session| session.events).sum::<u64>(), last.min(until));
        after = after.max(first - 1);
        let is_disordered = sessions.iter().any(|session| session.is_disordered);
        if events > INDEXED_EVENTS_MAX || (is_disordered && events > end.saturating_sub(after)) {
            return Ok(Some(self.scan(Some(sessions), (after, end), write)?)
                .filter(|done| *done < end)
                .unwrap_or(until));
        }
        loop {
            let mut next = Vec::new();
            for session in sessions {
                let places = database.places_arrived(session, (after, end), QUERY_ROWS)?;
                next.extend(places.into_iter().map(|place| (place, session)));
            }
            next.sort_unstable_by_key(|(place, _)| place.arrival);
            let is_last = next.len() < QUERY_ROWS as usize;
            for (place, session) in next.into_iter().take(QUERY_ROWS as usize) {
                database.event(session, place, |text| write(&mut self.writer, &session.name, place, text))?;
                self.writer.charge_skipped(0);
                after = place.arrival;
                if self.writer.is_full() {
                    return Ok(after);
                }
            }
            if is_last {
                return Ok(until);
            }
        }
    }

    /// Does the work of [`StoredPageReader::by_arrival`] by scanning the events of all sessions. Without `sessions`, it
    /// takes those of every wanted session.
    fn scan(
        &mut self,
        sessions: Option<&[StoredSession]>,
        (after, until): (u64, u64),
        write: &mut EventWriter<'_>,
    ) -> HistoryResult<u64> {
        let (pages, filter, mut done) = (self.pages, self.filter, after);
        let is_wanted = |name: &str| match sessions {
            Some(sessions) => sessions.iter().any(|session| *session.name == *name),
            None => pages.is_wanted(filter, name),
        };
        let is_finished = pages.database.scan((after, until), &is_wanted, &mut |event| {
            let bytes;
            (done, bytes) = match event {
                ScannedEvent::Wanted(name, place, text) => {
                    write(&mut self.writer, name, place, text);
                    (place.arrival, if let StoredText::Intact(raw) = text { raw.len() } else { 0 })
                }
                ScannedEvent::Skipped { arrival, bytes } => (arrival, bytes),
                ScannedEvent::Missing => {
                    // Without cursors, a scan reads one session.
                    let session = sessions.and_then(<[_]>::first).filter(|_| !self.has_cursors);
                    self.writer.push(damage_notice(session.map(|session| session.highest)));
                    (done, 0)
                }
            };
            self.writer.charge_skipped(bytes / SKIPPED_BYTES);
            !self.writer.is_full()
        })?;
        Ok(if is_finished { until } else { done })
    }
}

/// Adds an event to a page, given its session's name, its place and its JSON text.
type EventWriter<'a> = dyn FnMut(&mut ReplayPageWriter<'_>, &str, EventPlace, StoredText<'_>) + 'a;

/// Writes an event if it matches the filter, or a notice if it is damaged. Returns whether the event was written.
fn write_event(writer: &mut ReplayPageWriter<'_>, place: EventPlace, text: StoredText<'_>, has_cursors: bool) -> bool {
    match text {
        StoredText::Intact(raw) => return writer.event(&stored(place, raw)),
        StoredText::Erased => {}
        StoredText::Damaged => writer.push(damage_notice(Some(place.placement).filter(|_| !has_cursors))),
    }
    false
}

/// Returns the notice of a damaged event: that the current session continues after a placement, or else a cursor's gap.
fn damage_notice(placement: Option<Placement>) -> PageItem {
    let Some(placement) = placement else { return PageItem::Gap(GapReason::Evicted) };
    let next = position_of(placement).map(|position| Position { seq: position.seq.saturating_add(1), ..position });
    PageItem::Exhausted { earliest: next.unwrap_or(Position { epoch: 0, seq: 0 }) }
}
