//! The owner's side of a cursor subscription: finds gaps, and reads the events that the consumer missed.
//!
//! [`find_gap`] runs when the subscription is registered, so that the notice precedes the replay. The replay then
//! proceeds in rounds. A round first lists the sessions that have events to send, and then merges them in order of
//! arrival, so that each event can advance the consumer's cursor. A round visits only the sessions that changed, so its
//! cost depends on what was missed and not on what is buffered.
//!
//! `cursor=start` must send each session sorted by position. If that differs from the order of arrival, its first round
//! reads one session after another instead, and advances the cursor only at its end.
//!
//! Invariant: a gap notice precedes every [`PageItem::Covered`] that passes the lost event.

use std::ops::Bound;
use std::sync::Arc;

use crate::engine::service::CoreId;
use crate::protocol::owners::Owners;
use crate::relay::buffer::{Marks, ScanOrder, SessionBuffer};
use crate::relay::cursor::{GapReason, ResumePoint};
use crate::relay::event::{Attribute, Capture};
use crate::relay::filter::Filter;
use crate::relay::mail::page::{PageItem, SessionNote};
use crate::relay::mail::resume::{NextEvent, ResumeStage, ResumeWalk, SessionProgress, begin_round, shorten_round};
use crate::relay::owner::directory::{Directory, Kept, SessionId};
use crate::relay::owner::replay::ReplayPageWriter;
use crate::relay::owner::visibility::{candidates, may_know};

/// If more sessions than this have changed, a round walks over all sessions instead of sorting the changed ones.
const CHANGED_SESSIONS_MAX: usize = if cfg!(test) { 3 } else { 256 };
/// Maximum sessions that a round merges. If more have events to send, the round ends earlier.
const MERGED_SESSIONS_MAX: usize = if cfg!(test) { 4 } else { 2048 };
/// The cost of finding a session's next event, in skipped events.
const LOOKUP_COST: usize = 3;

/// An owner's sessions, as one subscription sees them.
#[derive(Debug, Clone, Copy)]
pub(super) struct OwnerView<'a> {
    pub(super) core: CoreId,
    pub(super) owners: &'a Owners,
    pub(super) directory: &'a Directory,
    pub(super) filter: &'a Filter,
    pub(super) arrival: u64,
}

type KeptSessions<'a> = Box<dyn Iterator<Item = (&'a str, Kept<'a>)> + 'a>;

impl<'a> OwnerView<'a> {
    /// Returns the sessions of this owner that the filter names. Returns `None` if the filter names none, or one that
    /// the token may not know of: a gap notice must not depend on that name, or it would confirm a guess.
    fn named(&self) -> Option<Vec<&'a str>> {
        let names = self.filter.texts(Attribute::Session)?.iter().map(|name| &**name);
        let own = names.filter(|name| self.owners.owner_of(name) == self.core && self.filter.admits_session(name));
        own.map(|name| {
            let agent = self.directory.find_kept(name).map_or(0, |kept| marks(&kept).agent());
            may_know(self.filter, name, agent).then_some(name)
        })
        .collect()
    }

    /// Returns, in name order, at least the buffered and evicted sessions that the filter admits.
    fn admitted(&self, from: Bound<&'a str>) -> KeptSessions<'a> {
        Box::new(candidates(self.directory, self.filter, from).map(|(name, kept)| (&**name, kept)))
    }

    /// Returns, in name order, at least the admitted sessions that have or had an event above the arrival number
    /// `after`.
    fn admitted_and_changed(&self, after: u64, from: Bound<&'a str>) -> KeptSessions<'a> {
        if self.filter.texts(Attribute::Session).is_some() { self.admitted(from) } else { self.changed(after, from) }
    }

    /// Returns, in name order, at least the sessions that have or had an event with an arrival number above `after`.
    fn changed(&self, after: u64, from: Bound<&'a str>) -> KeptSessions<'a> {
        let directory = self.directory;
        let Some(mut names) = directory.changed_since(after, CHANGED_SESSIONS_MAX) else {
            return Box::new(directory.kept(from).map(|(name, kept)| (&**name, kept)));
        };
        names.retain(|name| match from {
            Bound::Unbounded => true,
            Bound::Included(from) => *name >= from,
            Bound::Excluded(from) => *name > from,
        });
        names.sort_unstable();
        Box::new(names.into_iter().filter_map(move |name| Some((name, directory.find_kept(name)?))))
    }

    /// Returns whether a session that left no tombstone may have had a wanted event above the arrival number `after`.
    fn may_have_forgotten(&self, after: u64) -> bool {
        // A session's marks are complete from `after` on if they or its buffer go back that far.
        let is_remembered = |name: &str| match self.directory.find_kept(name) {
            Some(Kept::Held(_, buffer)) if buffer.first_arrival().is_some_and(|first| first <= after) => true,
            kept => kept.is_some_and(|kept| (1..=after).contains(&marks(&kept).evicted_arrival())),
        };
        self.directory.forgotten_arrival() > after
            && self.named().is_none_or(|names| !names.into_iter().all(is_remembered))
    }
}

fn marks<'a>(kept: &Kept<'a>) -> &'a Marks {
    match kept {
        Kept::Held(_, buffer) => buffer.marks(),
        Kept::Gone(marks) => marks,
    }
}

/// Returns why a consumer that resumes from `point` may have missed events that this owner cannot replay.
pub(super) fn find_gap(view: OwnerView<'_>, point: &ResumePoint) -> Option<GapReason> {
    let (lowest, highest) = point.range(view.core);
    if highest > view.arrival {
        return Some(GapReason::UnknownCursor);
    }
    let named = view.named();
    let lowest = named.iter().flatten().map(|name| point.after(view.core, name)).min().unwrap_or(lowest);
    let has_lost = |name: &str, kept: &Kept<'_>| {
        let evicted = marks(kept).evicted_arrival();
        evicted > lowest && evicted > point.after(view.core, name)
    };
    let is_evicted = match named {
        Some(names) => {
            names.iter().any(|name| view.directory.find_kept(name).is_some_and(|kept| has_lost(name, &kept)))
        }
        None => {
            let mut granted = Filter::everything();
            if let Some(grants) = view.filter.grants() {
                grants.restrict(&mut granted, &mut Capture::Full);
            }
            view.changed(lowest, Bound::Unbounded)
                .any(|(name, kept)| has_lost(name, &kept) && granted.admits_session(name))
        }
    };
    (is_evicted || view.may_have_forgotten(lowest)).then_some(GapReason::Evicted)
}

/// Returns whether this owner certainly holds no event that a consumer who resumes from `point` has missed.
pub(super) fn is_up_to_date(view: OwnerView<'_>, point: &ResumePoint) -> bool {
    let has_newer = |name: &str| {
        let kept = view.directory.find_kept(name);
        matches!(kept, Some(Kept::Held(_, buffer)) if buffer.last_arrival() > point.after(view.core, name))
    };
    view.directory.newest_arrival() <= point.range(view.core).0
        || view.named().is_some_and(|names| !names.into_iter().any(has_newer))
}

/// Fills a page. Returns how to continue, or `None` if the replay is over on this owner. It ends at the arrival number
/// `end`, or with the owner's newest event if `end` is `None`.
pub(super) fn read(
    view: OwnerView<'_>,
    writer: &mut ReplayPageWriter<'_>,
    walk: ResumeWalk,
    end: Option<u64>,
) -> Option<ResumeWalk> {
    let is_long_round = !walk.is_between_rounds();
    let mut reading = RoundReading { view, writer, walk };
    loop {
        let next = match std::mem::replace(&mut reading.walk.stage, ResumeStage::Merging) {
            ResumeStage::Listing { name } => reading.list(name.as_deref()),
            ResumeStage::Merging => reading.merge(),
            ResumeStage::ByPosition { name, progress } => reading.read_by_position(name.as_deref(), progress),
        };
        let RoundReading { writer, walk, .. } = &mut reading;
        if let Some(stage) = next {
            walk.stage = stage;
        } else {
            writer.push(PageItem::Covered(walk.until));
            let end = end.unwrap_or(view.arrival);
            if walk.until >= end {
                return None;
            }
            begin_round(walk, end);
            if is_long_round {
                // Between rounds, the reader gives the other owners a turn.
                return Some(reading.walk);
            }
        }
        if writer.is_full() {
            return Some(reading.walk);
        }
    }
}

/// The part of a replay that fits in a page. Each stage returns the stage to continue with, or `None` at the end of the
/// round.
struct RoundReading<'a, 'w> {
    view: OwnerView<'a>,
    writer: &'a mut ReplayPageWriter<'w>,
    walk: ResumeWalk,
}

impl RoundReading<'_, '_> {
    /// Lists the next event of each session after `done`, and reports those that were evicted.
    fn list(&mut self, done: Option<&str>) -> Option<ResumeStage> {
        let (view, is_start) = (self.view, self.walk.is_start);
        // Evictions before a replay of everything reaches a session only shorten that session's history.
        if !is_start && view.may_have_forgotten(self.walk.after.max(self.walk.reported)) {
            self.report_gap();
        }
        for (name, kept) in view.admitted_and_changed(self.walk.after, done.map_or(Bound::Unbounded, Bound::Excluded)) {
            self.writer.charge_skipped(0);
            if view.filter.admits_session(name) && !self.list_session(name, &kept) {
                self.walk.pending.clear();
                return Some(ResumeStage::ByPosition { name: None, progress: None });
            }
            if self.writer.is_full() {
                return Some(ResumeStage::Listing { name: Some(Arc::from(name)) });
            }
        }
        Some(ResumeStage::Merging)
    }

    /// Adds a session to the merge if it has an event in this round. Returns false if `cursor=start` cannot merge it.
    fn list_session(&mut self, name: &str, kept: &Kept<'_>) -> bool {
        let walk = &mut self.walk;
        let after = walk.point.as_ref().map_or(0, |point| point.after(self.view.core, name)).max(walk.after);
        let evicted = marks(kept).evicted_arrival();
        // The marks cannot show whether an event of this round was evicted, or only a later one.
        if !walk.is_start && after < walk.until && evicted > after.max(walk.reported) {
            self.report_gap();
        }
        let Kept::Held(session, buffer) = kept else { return true };
        if buffer.last_arrival() <= after {
            return true;
        }
        self.writer.charge_skipped(LOOKUP_COST);
        let walk = &mut self.walk;
        let Some(arrival) = buffer.next_arrival(after).filter(|arrival| *arrival <= walk.until) else { return true };
        let is_full = walk.pending.len() >= MERGED_SESSIONS_MAX;
        if walk.is_start && (is_full || evicted >= arrival || !buffer.is_in_arrival_order()) {
            return false;
        }
        walk.pending.push(NextEvent { arrival, session: session.parts() });
        if is_full {
            shorten_round(walk, MERGED_SESSIONS_MAX / 2);
        }
        true
    }

    /// Writes the events of the listed sessions in order of arrival.
    fn merge(&mut self) -> Option<ResumeStage> {
        let directory = self.view.directory;
        while let Some(next) = self.walk.pending.pop() {
            let session = SessionId::from_parts(next.session);
            let held = directory.find_held(session);
            let evicted = held.map_or(self.walk.until, |(_, buffer)| buffer.marks().evicted_arrival());
            if evicted >= next.arrival && evicted > self.walk.reported {
                self.report_gap();
            }
            self.writer.charge_skipped(LOOKUP_COST);
            if let Some((name, buffer)) = held {
                let last = self.read_run(name, session, buffer, next.arrival);
                if let Some(arrival) = buffer.next_arrival(last).filter(|arrival| *arrival <= self.walk.until) {
                    self.walk.pending.push(NextEvent { arrival, ..next });
                }
            }
            if self.writer.is_full() && !self.walk.pending.is_empty() {
                return Some(ResumeStage::Merging);
            }
        }
        None
    }

    /// Writes a session's events from the arrival number `first` on, until another session's event is next or the page
    /// is full. Returns the arrival number up to which the session has been read.
    fn read_run(&mut self, name: &str, session: SessionId, buffer: &SessionBuffer, first: u64) -> u64 {
        let (writer, mut last) = (&mut *self.writer, first);
        let other = self.walk.pending.peek().map_or(u64::MAX, |next| next.arrival);
        writer.session(name, SessionNote::of(buffer));
        let order = ScanOrder::ArrivedBetween(first - 1, other.min(self.walk.until));
        self.view.directory.scan(session, order, &mut |stored| {
            last = stored.arrival;
            // Restored sessions that had different owners can share an arrival number, which then covers them all.
            if writer.event(&stored) && last < other {
                writer.push(PageItem::Covered(last));
            }
            !writer.is_full()
        });
        last
    }

    /// Writes the sessions in name order, each sorted by position, continuing with the session `name`.
    fn read_by_position(&mut self, name: Option<&str>, mut begun: Option<SessionProgress>) -> Option<ResumeStage> {
        let view = self.view;
        let is_evicted = |(at, name): (SessionProgress, &str)| {
            view.directory.session(name).map(SessionId::generation) != Some(at.generation)
        };
        if begun.zip(name).is_some_and(is_evicted) {
            self.report_gap();
        }
        let from = match (name, begun) {
            (None, _) => Bound::Unbounded,
            (Some(done), None) => Bound::Excluded(done),
            (Some(begun), Some(_)) => Bound::Included(begun),
        };
        for (current, kept) in view.admitted(from) {
            let begun = begun.take().filter(|_| name == Some(current));
            self.writer.charge_skipped(0);
            let progress = match kept {
                Kept::Held(session, buffer) if view.filter.admits_session(current) => {
                    self.read_session(current, session, buffer, begun)
                }
                _ => None,
            };
            if progress.is_some() || self.writer.is_full() {
                return Some(ResumeStage::ByPosition { name: Some(Arc::from(current)), progress });
            }
        }
        None
    }

    /// Writes a session by position, from `begun` on. Returns the new progress, unless the session is finished.
    fn read_session(
        &mut self,
        name: &str,
        session: SessionId,
        buffer: &SessionBuffer,
        begun: Option<SessionProgress>,
    ) -> Option<SessionProgress> {
        let marks = buffer.marks();
        if begun.is_some_and(|at| marks.evictions() != at.evictions && marks.has_evicted_above(at.last)) {
            self.report_gap();
        }
        let (writer, until, mut last) = (&mut *self.writer, self.walk.until, None);
        writer.session(name, SessionNote::of(buffer));
        let is_finished = self.view.directory.scan(session, ScanOrder::After(begun.map(|at| at.last)), &mut |stored| {
            if stored.arrival > until {
                // `last` must not move past an event of the next round.
                writer.charge_skipped(0);
                return true;
            }
            let has_room = last.is_none() || !writer.is_full();
            if has_room {
                writer.event(&stored);
                last = Some(stored.key());
            }
            has_room
        });
        let last = last.filter(|_| !is_finished)?;
        Some(SessionProgress { generation: session.generation(), last, evictions: marks.evictions() })
    }

    /// Adds a gap notice, which covers every event that has arrived so far.
    fn report_gap(&mut self) {
        self.writer.push(PageItem::Gap(GapReason::Evicted));
        self.walk.reported = self.view.arrival;
    }
}
