//! Chooses the store for each page. With an archive, memory is a cache: it serves only what it certainly has in full.

use super::event_store::{
    ANY_TIME, EventSelection, EventStore, ReadScope, SessionMetadata, SessionRequirement, StoreResult, StoreUnavailable,
};
use super::gap::{LossCheck, ReadWatermarks};
use super::memory::{MemoryStore, session_metadata_from_entry};
use super::{PageReader, ReadOutcome, StoreRole};
use crate::engine::service::CoreId;
use crate::relay::buffer::SessionBuffer;
use crate::relay::cursor::{GapReason, ResumePoint};
use crate::relay::directory::{BufferOrTombstone, Directory};
use crate::relay::event::{Parser, Position};
use crate::relay::filter::Filter;
use crate::relay::mail::read_progress::{GapNoticeMode, PageSource};
use crate::relay::mail::replay_page::{CachedSession, PageItem, PageRequest};
use crate::relay::shared::Shared;

/// Whether memory has what a read needs of a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CacheState {
    Complete,
    /// Its marks show no loss, but it may have had the session before and forgotten it.
    Unconfirmed,
    Incomplete,
}

/// Opens the sessions of one page. If the store is a cache, it refuses those that memory may not have in full.
pub(super) struct CacheGuard<'a> {
    /// `None` if the store is not a cache.
    cache: Option<PageRouter<'a>>,
    /// The source of the next session. A request's source applies only to the first session of its page.
    source: PageSource,
    /// What memory has of the session that was refused.
    refused: Option<CachedSession>,
}

impl CacheGuard<'_> {
    /// A guard that refuses no session.
    pub(super) const fn disabled() -> Self {
        Self { cache: None, source: PageSource::Any, refused: None }
    }

    pub(super) fn open_session(
        &mut self,
        store: &dyn EventStore,
        name: &str,
        need: SessionRequirement,
    ) -> StoreResult<Option<SessionMetadata>> {
        let source = std::mem::replace(&mut self.source, PageSource::Any);
        if let Some(cache) = self.cache
            && source != PageSource::Memory
        {
            let state = cache.session_cache_state(name, need, source);
            if state != CacheState::Complete {
                self.refused = cache.describe_cached_session(name, state);
                return Err(StoreUnavailable);
            }
        }
        store.open_session(name, need)
    }
}

/// One owner's view of the stores.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PageRouter<'a> {
    pub(crate) shared: &'a Shared,
    pub(crate) owner: CoreId,
    pub(crate) directory: &'a Directory,
    /// The owner's newest arrival number.
    pub(crate) newest: u64,
    /// The arrival number of the archive's last event that came out of order. `None` without an archive.
    pub(crate) archive_disorder: Option<u64>,
}

impl PageRouter<'_> {
    /// Reads a page from memory. If the outcome is [`ReadOutcome::Missed`], the archive must continue it. The second
    /// value then describes what memory has of the requested session.
    pub(crate) fn read_page_from_memory(
        self,
        parser: &mut Parser,
        request: PageRequest,
    ) -> (ReadOutcome, Option<CachedSession>) {
        let progress = &request.progress;
        let source = progress.source;
        let is_joint = progress.joint.is_some();
        let role = match source {
            _ if self.archive_disorder.is_none() => StoreRole::Only,
            PageSource::Memory if is_joint => StoreRole::Only,
            _ if is_joint || source == PageSource::Archive => return (ReadOutcome::Missed(request), None),
            _ => StoreRole::Cache,
        };

        let mut guard = CacheGuard { cache: (role == StoreRole::Cache).then_some(self), source, refused: None };
        let replaces_live = progress.notices != GapNoticeMode::ForCursor;
        let store = MemoryStore { directory: self.directory, replaces_live };
        let Self { shared, owner, newest, .. } = self;
        let mut outcome =
            PageReader { store: &store, role, shared, owner, newest }.read_page(parser, &mut guard, request);

        if let ReadOutcome::Missed(request) = &mut outcome {
            request.progress.source = PageSource::Archive;
        }
        (outcome, guard.refused)
    }

    fn session_cache_state(self, name: &str, need: SessionRequirement, source: PageSource) -> CacheState {
        let remembers_all = self.directory.highest_forgotten_arrival() == 0;
        let Some(kept) = self.directory.find_buffer_or_tombstone(name) else {
            return if remembers_all { CacheState::Complete } else { CacheState::Incomplete };
        };
        let marks = kept.watermarks();
        let (from, has_lost) = match need {
            SessionRequirement::Events(Some(from)) => (Some(from), marks.has_evicted_unserved_event(from, None)),
            SessionRequirement::Events(None) | SessionRequirement::Rank => (None, marks.has_evicted_any_event()),
            SessionRequirement::HighestPosition => {
                (marks.highest_admitted(), matches!(kept, BufferOrTombstone::Gone(_)))
            }
        };
        if has_lost {
            return CacheState::Incomplete;
        }
        let is_confirmed = matches!(source, PageSource::Confirmed(at) if session_metadata_from_entry(self.directory, &kept).known_since <= at);
        let reaches_back = || matches!((&kept, from), (BufferOrTombstone::Held(_, buffer), Some(from)) if self.buffer_reaches_back_to(buffer, from));
        if remembers_all || is_confirmed || reaches_back() { CacheState::Complete } else { CacheState::Unconfirmed }
    }

    /// Returns whether a buffer has an event at or below `from`, and no earlier event can sort after that one.
    fn buffer_reaches_back_to(self, buffer: &SessionBuffer, from: Position) -> bool {
        // Without a buffered position, the earliest is the one to come, which says nothing about the archive.
        let lowest = buffer.earliest().filter(|earliest| Some(*earliest) <= buffer.marks().highest_admitted());
        lowest.is_some_and(|lowest| lowest <= from) && buffer.lowest_arrival_number() > self.archive_disorder
    }

    fn describe_cached_session(self, name: &str, state: CacheState) -> Option<CachedSession> {
        let kept @ BufferOrTombstone::Held(_, buffer) = self.directory.find_buffer_or_tombstone(name)? else {
            return None;
        };
        Some(CachedSession {
            marks: *buffer.marks(),
            earliest: buffer.earliest(),
            known_since: session_metadata_from_entry(self.directory, &kept).known_since,
            last_arrival: buffer.last_arrival(),
            needs_confirmation: state == CacheState::Unconfirmed,
        })
    }

    /// Checks the cursor of a new subscription, so that a gap notice can precede its replay. Returns `None` if memory
    /// has everything that the consumer has missed.
    pub(crate) fn check_cursor_for_gap(self, filter: &Filter, point: &ResumePoint) -> Option<PageItem> {
        let directory = self.directory;
        let owners = &self.shared.owners;
        let (lowest, highest) = point.last_read_arrival_range(self.owner);

        // A cursor's only entry can be another owner's, and ahead of a batch that this owner is still storing.
        if highest > self.newest
            && owners.all_cores().all(|owner| highest > self.shared.owner_status(owner).published_arrival())
        {
            return Some(PageItem::Gap(GapReason::UnknownCursor));
        }
        if directory.newest_arrival() <= lowest {
            return Some(PageItem::Covered(self.newest));
        }

        let store = MemoryStore { directory, replaces_live: false };
        let selection =
            EventSelection { filter, owners, scope: ReadScope::Owner(self.owner, self.newest), times: ANY_TIME };
        let floor = ReadWatermarks { owners, lowest, by_owner: None, point: Some(point) };
        if (LossCheck { store: &store, selection: &selection, floor }).has_any_loss() != Ok(false) {
            let has_archive = self.archive_disorder.is_some();
            return Some(if has_archive { PageItem::Uncached } else { PageItem::Gap(GapReason::Evicted) });
        }

        let has_newer = |name: &str| matches!(directory.find_buffer_or_tombstone(name), Some(BufferOrTombstone::Held(_, buffer)) if buffer.last_arrival() > floor.for_session(name));
        let is_up_to_date =
            selection.named_sessions(usize::MAX).is_some_and(|names| !names.iter().any(|name| has_newer(name)));
        is_up_to_date.then_some(PageItem::Covered(self.newest))
    }
}
