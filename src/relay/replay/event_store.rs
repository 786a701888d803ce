//! The interface between a replay and the places that hold events: memory, `history.db` and NATS.
//!
//! A store reports facts: its events, and what it knows of those that are gone. It neither applies a filter exactly nor
//! decides who gets a gap notice. Each call does at most about one page of work, or asks its visitor whether to go on.
//!
//! A client must get the same responses from every store, within the limits that `docs/reference/cluster.md` gives.

use std::ops::{ControlFlow, RangeInclusive};
use std::sync::Arc;

use crate::engine::service::CoreId;
use crate::protocol::core_ownership::{Owners, PerCoreNumbers};
use crate::relay::buffer::{EventSortKey, Marks, StoredEvent};
use crate::relay::cursor::OwnerId;
use crate::relay::event::Position;
use crate::relay::filter::Filter;
use crate::relay::mail::name_listing::NameListing;
use crate::relay::mail::scan_state::{ArrivalMerge, RecencyScan};
pub(crate) use crate::store::history::LatestSessionsSearch;
use crate::store::history::NamePattern;

/// The store cannot answer now. It keeps the reason for the code that created it, and the read can be repeated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct StoreUnavailable;

pub(crate) type StoreResult<T> = Result<T, StoreUnavailable>;

/// The range of times that excludes no event.
pub(crate) const ANY_TIME: RangeInclusive<i64> = i64::MIN..=i64::MAX;

/// The owners whose sessions a read covers, each with the last arrival number to read.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ReadScope<'a> {
    Owner(CoreId, u64),
    Joint(&'a PerCoreNumbers),
}

/// The events that a read wants. A store must obey [`EventSelection::last_arrival_for_session`]. The rest only lets it
/// skip events.
#[derive(Debug, Clone)]
pub(crate) struct EventSelection<'a> {
    pub(crate) filter: &'a Filter,
    pub(crate) owners: &'a Owners,
    pub(crate) scope: ReadScope<'a>,
    /// The wanted values of `time`, in milliseconds since 1970.
    pub(crate) times: RangeInclusive<i64>,
}

impl EventSelection<'_> {
    /// Returns the last wanted arrival number of a session, or `None` if the session is not wanted.
    pub(crate) fn last_arrival_for_session(&self, session: &str) -> Option<u64> {
        let owner = self.owners.owner_of(session);
        let until = match self.scope {
            ReadScope::Owner(core, until) if core == owner => until,
            ReadScope::Owner(..) => return None,
            ReadScope::Joint(untils) => untils.get(owner)?,
        };
        if self.filter.admits_session(session) { Some(until) } else { None }
    }

    /// Returns the last wanted arrival number of any session.
    pub(crate) fn last_wanted_arrival(&self) -> u64 {
        match self.scope {
            ReadScope::Owner(_, until) => until,
            ReadScope::Joint(untils) => untils.max().unwrap_or(0),
        }
    }

    /// Returns patterns that cover all wanted sessions, if the filter or its grants have at most `count_max`. They are
    /// sorted, and no name matches two of them.
    pub(crate) fn session_patterns(&self, count_max: usize) -> Option<Vec<NamePattern<'_>>> {
        let rules = self.filter.session_names_and_prefixes()?;
        let names = rules.iter().flat_map(|[names, _]| *names).map(|name| NamePattern::Exact(name));
        let prefixes = rules.iter().flat_map(|[_, prefixes]| *prefixes).map(|prefix| NamePattern::Prefix(prefix));
        let mut patterns: Vec<_> = prefixes.chain(names).take(count_max + 1).collect();
        if patterns.len() > count_max {
            return None;
        }

        // The sort is stable, so a prefix directly precedes all that it covers.
        patterns.sort_by_key(|pattern| pattern.text());
        patterns.dedup_by(|later, earlier| earlier.matches(later.text()));
        Some(patterns)
    }

    /// Returns the wanted sessions in name order, if the filter or its grants name at most `count_max` sessions.
    pub(crate) fn named_sessions(&self, count_max: usize) -> Option<Vec<&Arc<str>>> {
        let mut names: Vec<_> = self.filter.named_sessions()?.take(count_max.saturating_add(1)).collect();
        if names.len() > count_max {
            return None;
        }
        names.retain(|name| self.last_arrival_for_session(name).is_some());
        names.sort_unstable();
        names.dedup();
        Some(names)
    }
}

/// What a store knows of a session, even if all of its events are gone.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct SessionMetadata {
    /// The positions that the session has had, and the highest key and arrival number that it has lost.
    pub(crate) marks: Marks,
    /// The lowest position that is still held, or else the next to come.
    pub(crate) earliest: Option<Position>,
    /// An arrival number from which `marks` covers all of the session's events.
    pub(crate) known_since: u64,
    /// Orders sessions by their last new event. On disk and in NATS, it is that event's arrival number.
    pub(crate) rank: u64,
    /// Whether events after the highest position may be lost.
    pub(crate) has_uncertain_end: bool,
}

/// Upper bounds on the arrival numbers of the events that a store has lost. Each is 0 if there is no such event.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct LossWatermarks {
    /// For the losses that [`EventStore::visit_losses`] reports, apart from `thinned`.
    pub(crate) removed: u64,
    /// For the losses that [`EventStore::visit_losses`] reports and that spared older events of other sessions.
    pub(crate) thinned: u64,
    /// Rises with each of those losses, which need not raise `thinned`.
    pub(crate) thinnings: u64,
    /// For sessions that were erased or whose tombstone was dropped.
    pub(crate) forgotten: u64,
    /// For losses that may have hit any session, as when a backup was restored.
    pub(crate) unattributed: u64,
}

impl LossWatermarks {
    /// Returns the bound for all losses that [`EventStore::visit_losses`] reports.
    pub(super) fn highest_known_loss(&self) -> u64 {
        self.removed.max(self.thinned)
    }

    /// Returns the bound for the losses whose sessions the store cannot name.
    pub(super) fn highest_unnamed_loss(&self) -> u64 {
        self.forgotten.max(self.unattributed)
    }

    /// Returns a number that rises whenever [`EventStore::visit_losses`] has more losses to report.
    pub(super) fn change_counter(&self) -> u64 {
        self.removed + self.thinnings
    }
}

/// What a read needs of a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SessionRequirement {
    /// The events after a position, or all of them.
    Events(Option<Position>),
    HighestPosition,
    Rank,
}

/// The part of a session to read.
#[derive(Debug, Clone, Copy)]
pub(crate) enum KeyRange {
    /// The events above this key, or all, in ascending order.
    After(Option<EventSortKey>),
    /// The events below this key, or all, in descending order.
    Before(Option<EventSortKey>),
}

/// What a scan finds in a session.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ScanItem<'a> {
    Event(StoredEvent<'a>),
    /// No wanted event remains up to this key. The number is the cost of finding that out, in skipped events.
    Skipped(EventSortKey, usize),
    /// The event with this key cannot be read.
    Damaged(EventSortKey),
}

impl ScanItem<'_> {
    pub(crate) fn key(&self) -> EventSortKey {
        match self {
            Self::Event(event) => event.sort_key(),
            Self::Skipped(key, _) | Self::Damaged(key) => *key,
        }
    }
}

/// Receives the results of [`EventStore::scan_by_arrival`].
pub(crate) trait ArrivalVisitor {
    /// Takes a session's event, or the key of a damaged one.
    fn on_item(&mut self, session: &str, item: ScanItem<'_>);

    /// Takes the loss of events up to `arrival`. `session` is `None` if it is unknown whose they were.
    fn on_loss(&mut self, session: Option<(&str, &SessionMetadata)>, arrival: u64);

    /// Records that everything up to `arrival` has been visited, at the further cost of `skipped` events. Returns
    /// whether to continue. A store calls this after each event, and regularly while it skips events.
    fn mark_visited_up_to(&mut self, arrival: u64, skipped: usize) -> ControlFlow<()>;
}

/// A session's rank and name.
pub(crate) type RankedSession = (u64, Arc<str>);

/// The result of [`EventStore::next_oldest_session`].
#[derive(Debug)]
pub(crate) enum RecencyScanStep {
    Session(RankedSession),
    /// The search has taken a page's worth of work, and continues with the next call.
    Paused,
    End,
}

/// The result of [`EventStore::newest_sessions`].
#[derive(Debug, Default)]
pub(crate) struct SessionBatch {
    /// The highest rank first.
    pub(crate) sessions: Vec<RankedSession>,
    /// The rank below which the search must continue, or `None` if no session is left.
    pub(crate) next: Option<u64>,
}

/// The number of a session's matching events, and the first and last of them by position, as they were published.
#[derive(Debug, Default)]
pub(crate) struct MatchSummary {
    pub(crate) count: u64,
    pub(crate) first: Vec<u8>,
    pub(crate) latest: Vec<u8>,
}

/// A place that holds events.
pub(crate) trait EventStore {
    fn loss_watermarks(&self) -> LossWatermarks;

    /// Returns whether a forgotten session may have had an event above both `lowest` and its owner's `read_until`.
    fn may_have_lost_unread_events(&self, _lowest: u64, _read_until: &dyn Fn(OwnerId) -> u64) -> StoreResult<bool> {
        Ok(true)
    }

    /// Returns what is known of a session without reading its events. It may be called from within a visitor.
    fn session_metadata(&self, name: &str) -> StoreResult<Option<SessionMetadata>>;

    /// Returns a session's facts once the store is certain that it can supply what is needed. A read that
    /// memory may serve must call this through [`CacheGuard`](super::page_router::CacheGuard).
    fn open_session(&self, name: &str, _need: SessionRequirement) -> StoreResult<Option<SessionMetadata>> {
        self.session_metadata(name)
    }

    /// Returns the position up to which the session may have lost events that neither its marks nor a scan report.
    fn highest_suspect_position(&self, _name: &str) -> Option<Position> {
        None
    }

    /// Returns the arrival number up to which any session may have lost events without a trace, or 0.
    fn last_unvouched_arrival(&self) -> u64 {
        0
    }

    /// Returns whether the losses up to [`EventStore::last_unvouched_arrival`] cannot concern a session, because it has
    /// no event from before them, and its first one after them is the first of epoch 0.
    fn began_after_loss(&self, _name: &str, _selection: &EventSelection<'_>) -> StoreResult<bool> {
        Ok(false)
    }

    /// Visits at least the wanted sessions that have lost an event above the arrival number `after`, until `visit`
    /// breaks.
    fn visit_losses(
        &self,
        after: u64,
        selection: &EventSelection<'_>,
        visit: &mut dyn FnMut(&str, &SessionMetadata) -> ControlFlow<()>,
    ) -> StoreResult<()>;

    /// Visits a session's events by key, until `visit` breaks. Returns `Continue` if it reached the end.
    fn scan_by_position(
        &self,
        name: &str,
        range: KeyRange,
        selection: &EventSelection<'_>,
        visit: &mut dyn FnMut(ScanItem<'_>) -> ControlFlow<()>,
    ) -> StoreResult<ControlFlow<()>>;

    /// Visits the events above the arrival number `after` in order of arrival. The scan is complete once the visitor
    /// has been advanced to [`EventSelection::last_wanted_arrival`]. `merge` is kept between calls, for a store without
    /// an index by arrival.
    fn scan_by_arrival(
        &self,
        after: u64,
        selection: &EventSelection<'_>,
        merge: &mut ArrivalMerge,
        visitor: &mut dyn ArrivalVisitor,
    ) -> StoreResult<()>;

    /// Returns true only if each wanted session's events arrived in the order of their positions.
    fn arrived_in_position_order(&self, selection: &EventSelection<'_>) -> StoreResult<bool>;

    /// Returns false if the store has events of sessions that it can find only by name or by arrival.
    fn can_list_all_sessions(&self, _selection: &EventSelection<'_>) -> bool {
        true
    }

    /// Returns whether [`EventStore::newest_sessions`] may leave out a session that has a wanted event.
    fn may_omit_sessions(&self, _selection: &EventSelection<'_>) -> bool {
        false
    }

    /// Continues a walk over the sessions that may have a wanted event, the least recently written first. The walk
    /// yields each of them exactly once, even if it is written meanwhile.
    fn next_oldest_session(
        &self,
        walk: &mut RecencyScan,
        selection: &EventSelection<'_>,
    ) -> StoreResult<RecencyScanStep>;

    /// Returns the next sessions that rank below `before` and may have a wanted event. `count` of them are enough.
    /// `search` is kept between calls, for a store that needs several to find them.
    fn newest_sessions(
        &self,
        before: u64,
        count: usize,
        search: &mut Option<LatestSessionsSearch>,
        selection: &EventSelection<'_>,
    ) -> StoreResult<SessionBatch>;

    /// Offers every name that the page can take, including those of sessions whose events are all gone.
    fn offer_session_names(&self, listing: &mut NameListing) -> StoreResult<()>;

    /// Returns a session's marks, and the position at which its known losses end. Returns `None` if the session is
    /// unknown, or if only its events could show which it has lost.
    fn marks_without_load(&self, name: &str) -> StoreResult<Option<(Marks, Option<Position>)>> {
        Ok(self.session_metadata(name)?.map(|facts| (facts.marks, facts.marks.end_of_losses())))
    }

    /// Summarizes exactly the events of a session that match the selection. Returns `None` if that needs a scan.
    fn summarize_session(&self, name: &str, selection: &EventSelection<'_>) -> StoreResult<Option<MatchSummary>>;
}
