//! The owner's side of a cursor subscription: finds gaps, and reads the events that the consumer missed.
//!
//! [`find_gap`] runs when the subscription is registered, so that the notice precedes the replay. The replay then
//! proceeds in rounds over the sessions in name order, like any other (`replay.rs`). A round visits only the sessions
//! that changed, so its cost depends on what was missed and not on what is buffered.

use std::ops::Bound;
use std::sync::Arc;

use crate::engine::service::CoreId;
use crate::protocol::owners::Owners;
use crate::relay::buffer::{Key, Marks, ScanOrder, SessionBuffer};
use crate::relay::cursor::{GapReason, ResumePoint};
use crate::relay::event::{Attribute, Capture};
use crate::relay::filter::Filter;
use crate::relay::mail::page::{PageItem, ResumeRound, ResumeWalk, SessionNote, SessionProgress};
use crate::relay::owner::directory::{Directory, Kept, SessionId};
use crate::relay::owner::replay::ReplayPageWriter;
use crate::relay::owner::visibility::may_know;

/// If more sessions than this have changed, a round walks over all sessions instead of sorting the changed ones.
const CHANGED_SESSIONS_MAX: usize = if cfg!(test) { 3 } else { 256 };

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

    /// Returns all buffered and evicted sessions in name order.
    fn all(&self, from: Bound<&'a str>) -> KeptSessions<'a> {
        Box::new(self.directory.kept(from).map(|(name, kept)| (&**name, kept)))
    }

    /// Returns, in name order, at least the sessions that have or had an event with an arrival number above `after`.
    fn changed(&self, after: u64, from: Bound<&'a str>) -> KeptSessions<'a> {
        let directory = self.directory;
        let Some(mut names) = directory.changed_since(after, CHANGED_SESSIONS_MAX) else {
            return self.all(from);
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
    let has_lost = |name: &str, kept: &Kept<'_>| {
        let evicted = marks(kept).evicted_arrival();
        evicted > lowest && evicted > point.after(view.core, name)
    };
    let is_evicted = match view.named() {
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

/// Fills a page. Returns how to continue, or `None` if the replay is over on this owner. `snapshot` is the owner's
/// arrival number when it registered the subscription.
pub(super) fn read(
    view: OwnerView<'_>,
    writer: &mut ReplayPageWriter<'_>,
    mut walk: ResumeWalk,
    snapshot: u64,
    live: bool,
) -> Option<ResumeWalk> {
    if matches!(&walk.round, ResumeRound::After(point) if point.range(view.core).1 > snapshot) {
        // The cursor is ahead of this owner, so it does not show which events the consumer has.
        walk.round = ResumeRound::Everything;
    }
    loop {
        let until = match walk.round {
            ResumeRound::Everything | ResumeRound::After(_) => snapshot,
            ResumeRound::CatchingUp { until, .. } => until,
        };
        let mut reading = RoundReading { view, writer: &mut *writer, walk: &mut walk, snapshot, until, live };
        if !reading.run() {
            return Some(walk);
        }
        if !live || until >= view.arrival {
            return None;
        }
        walk = ResumeWalk {
            reported: walk.reported,
            ..ResumeWalk::new(ResumeRound::CatchingUp { after: until, until: view.arrival })
        };
    }
}

/// The part of one round that fits in a page.
struct RoundReading<'a, 'w> {
    view: OwnerView<'a>,
    writer: &'a mut ReplayPageWriter<'w>,
    walk: &'a mut ResumeWalk,
    snapshot: u64,
    until: u64,
    live: bool,
}

impl RoundReading<'_, '_> {
    /// Reads until the page is full. Returns whether the round is finished.
    fn run(&mut self) -> bool {
        let view = self.view;
        let lowest = match &self.walk.round {
            ResumeRound::Everything => None,
            ResumeRound::After(point) => Some(point.range(view.core).0),
            ResumeRound::CatchingUp { after, .. } => Some(*after),
        };
        let (name, mut begun) = (self.walk.name.clone(), self.walk.progress.take());
        // Evictions before a replay of everything reaches a session only shorten that session's history.
        let is_interrupted = lowest.is_none()
            && begun.zip(name.as_ref()).is_some_and(|(at, name)| {
                view.directory.session(name).map(SessionId::generation) != Some(at.generation)
            });
        if is_interrupted || lowest.is_some_and(|lowest| view.may_have_forgotten(lowest.max(self.walk.reported))) {
            self.report_gap();
        }
        let from = match (&name, begun) {
            (None, _) => Bound::Unbounded,
            (Some(done), None) => Bound::Excluded(&**done),
            (Some(begun), Some(_)) => Bound::Included(&**begun),
        };
        let sessions = match lowest {
            Some(lowest) => view.changed(lowest, from),
            None => view.all(from),
        };
        for (session, kept) in sessions {
            let progress = begun.take().filter(|_| name.as_deref() == Some(session));
            self.writer.charge_skipped(0);
            if view.filter.admits_session(session) {
                self.walk.progress = self.read_session(session, &kept, progress);
            }
            if self.walk.progress.is_some() || self.writer.is_full() {
                self.walk.name = Some(Arc::from(session));
                return false;
            }
        }
        true
    }

    /// Reads one session from `progress` on. Returns the new progress, unless the session is finished.
    fn read_session(
        &mut self,
        name: &str,
        kept: &Kept<'_>,
        progress: Option<SessionProgress>,
    ) -> Option<SessionProgress> {
        let marks = marks(kept);
        let after = match &self.walk.round {
            ResumeRound::Everything => None,
            ResumeRound::After(point) => Some(point.after(self.view.core, name)),
            ResumeRound::CatchingUp { after, .. } => Some(*after),
        };
        let (order, has_lost) = match after {
            Some(after) => {
                let after = progress.map_or(after, |at| at.last.arrival());
                // A replay that ends at its snapshot does not need later events, but the marks cannot show whether an
                // earlier one was evicted too.
                let is_wanted = self.live || after < self.snapshot;
                (ScanOrder::ArrivedAfter(after), is_wanted && marks.evicted_arrival() > after.max(self.walk.reported))
            }
            None => (
                ScanOrder::After(progress.map(|at| at.last)),
                progress.is_some_and(|at| marks.evictions() != at.evictions && marks.has_evicted_above(at.last)),
            ),
        };
        if has_lost {
            self.report_gap();
        }
        let Kept::Held(session, buffer) = kept else { return None };
        if after.is_some_and(|after| buffer.last_arrival() <= after) {
            return None;
        }
        let last = self.read_events(name, *session, buffer, order)?;
        Some(SessionProgress { generation: session.generation(), last, evictions: marks.evictions() })
    }

    /// Writes a session's events. Returns the last one examined if the page filled up before the session's end.
    fn read_events(&mut self, name: &str, session: SessionId, buffer: &SessionBuffer, order: ScanOrder) -> Option<Key> {
        let (writer, until, mut last) = (&mut *self.writer, self.until, None);
        writer.session(name, SessionNote::of(buffer));
        let mut is_full = false;
        self.view.directory.scan(session, order, &mut |stored| {
            if stored.arrival > until {
                // `last` must not move past an event of the next round.
                writer.charge_skipped(0);
                return !matches!(order, ScanOrder::ArrivedAfter(_));
            }
            is_full = last.is_some() && writer.is_full();
            if !is_full {
                writer.event(&stored);
                last = Some(stored.key());
            }
            !is_full
        });
        last.filter(|_| is_full)
    }

    /// Adds a gap notice, which covers every event that has arrived so far.
    fn report_gap(&mut self) {
        self.writer.push(PageItem::Gap(GapReason::Evicted));
        self.walk.reported = self.view.arrival;
    }
}
