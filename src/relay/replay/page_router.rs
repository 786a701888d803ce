//! Chooses the store for each page. With an archive, memory is a cache: it serves only what it certainly has in full.
//!
//! Invariant: a cache never reports a loss. Where `gap.rs` would find one, the read fails with [`StoreUnavailable`] and
//! the archive continues it. For example, if memory has evicted `seq` 1 to 5 of a session, it can serve a resume from
//! 6, but one from 3 goes to the archive. The exception is a [suspect jump](SuspectJumps), which memory reports itself.
//!
//! In a cluster, [`PageSource::Memory`] makes memory the only store for two reads: a live `from=all` that lists no
//! sessions, and a session of which memory has more than one load from NATS can hold. If NATS has lost a record that
//! memory may have, [`PageSource::Both`] passes each request on with an excerpt of memory.

use std::sync::Arc;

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
use crate::relay::mail::suspect_jumps::SuspectJumps;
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
        self.require_session(name, need)?;
        self.forget_source();
        store.open_session(name, need)
    }

    /// Fails if the store is a cache that may lack what a read needs of a session.
    pub(super) fn require_session(&mut self, name: &str, need: SessionRequirement) -> StoreResult<()> {
        if let Some(cache) = self.cache
            && self.source != PageSource::Memory
        {
            let state = cache.session_cache_state(name, need, self.source);
            if state != CacheState::Complete {
                self.refused = cache.describe_cached_session(name, state);
                return Err(StoreUnavailable);
            }
        }
        Ok(())
    }

    /// Records that the page has finished with its first session.
    pub(super) fn forget_source(&mut self) {
        self.source = PageSource::Any;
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
    /// `None` outside a cluster.
    pub(crate) suspect_jumps: Option<&'a SuspectJumps>,
}

impl PageRouter<'_> {
    /// Reads a page from memory. If the outcome is [`ReadOutcome::Missed`], the archive must continue it. The second
    /// value then describes what memory has of the requested session.
    pub(crate) fn read_page_from_memory(
        self,
        parser: &mut Parser,
        mut request: PageRequest,
    ) -> (ReadOutcome, Option<CachedSession>) {
        request.progress.excerpt = None;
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
        let store = MemoryStore { directory: self.directory, replaces_live, suspect_jumps: self.suspect_jumps };
        let Self { shared, owner, newest, .. } = self;
        let reader = PageReader { store: &store, role, shared, owner, newest };
        if source == PageSource::Both {
            request.progress.excerpt = reader.read_excerpt(parser, &request).ok().map(Arc::new);
            return (ReadOutcome::Missed(request), None);
        }

        let mut outcome = reader.read_page(parser, &mut guard, request);
        if let ReadOutcome::Missed(request) = &mut outcome {
            request.progress.source = PageSource::Archive;
        }
        (outcome, guard.refused)
    }

    fn session_cache_state(self, name: &str, need: SessionRequirement, source: PageSource) -> CacheState {
        let knows_all_sessions = self.directory.highest_forgotten_arrival() == 0;
        let Some(kept) = self.directory.find_buffer_or_tombstone(name) else {
            return if knows_all_sessions { CacheState::Complete } else { CacheState::Incomplete };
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

        // The marks show no loss. That counts only if no needed event is from before the marks began.
        let is_confirmed = match source {
            PageSource::Confirmed(at) => session_metadata_from_entry(self.directory, &kept).known_since <= at,
            PageSource::Any | PageSource::Archive | PageSource::Memory | PageSource::Both => false,
        };
        if knows_all_sessions || is_confirmed {
            return CacheState::Complete;
        }

        if let BufferOrTombstone::Held(_, buffer) = kept
            && let Some(from) = from
            && self.buffer_reaches_back_to(buffer, from)
        {
            return CacheState::Complete;
        }
        CacheState::Unconfirmed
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

    /// Checks the cursor of a new subscription, so that a gap notice can precede its replay. Returns:
    ///
    /// - [`PageItem::Covered`] if the consumer has missed nothing on this owner.
    /// - `None` if memory has everything that it has missed.
    /// - [`PageItem::Uncached`] if memory may lack some of that, and the archive must decide.
    /// - [`PageItem::Gap`] if there is no archive to ask, or if no owner has reached the cursor.
    pub(crate) fn check_cursor_for_gap(self, filter: &Filter, point: &ResumePoint) -> Option<PageItem> {
        let directory = self.directory;
        let owners = &self.shared.owners;
        let (lowest, highest) = point.last_read_arrival_range(self.owner);

        // A cursor's only entry can be another owner's, and ahead of a batch that this owner is still storing.
        let is_ahead_of_all_owners = highest > self.newest
            && owners.all_cores().all(|owner| highest > self.shared.owner_status(owner).published_arrival());
        if is_ahead_of_all_owners {
            return Some(PageItem::Gap(GapReason::UnknownCursor));
        }
        if directory.newest_arrival() <= lowest {
            return Some(PageItem::Covered(self.newest));
        }

        let store = MemoryStore { directory, replaces_live: false, suspect_jumps: self.suspect_jumps };
        let selection =
            EventSelection { filter, owners, scope: ReadScope::Owner(self.owner, self.newest), times: ANY_TIME };
        let floor = ReadWatermarks { owners, lowest, by_owner: None, point: Some(point) };
        let check = LossCheck { store: &store, selection: &selection, floor };
        if check.has_any_loss().unwrap_or(true) {
            let has_archive = self.archive_disorder.is_some();
            return Some(if has_archive { PageItem::Uncached } else { PageItem::Gap(GapReason::Evicted) });
        }

        let has_newer = |name: &str| match directory.find_buffer_or_tombstone(name) {
            Some(BufferOrTombstone::Held(_, buffer)) => buffer.last_arrival() > floor.for_session(name),
            Some(BufferOrTombstone::Gone(_)) | None => false,
        };
        let is_up_to_date =
            selection.named_sessions(usize::MAX).is_some_and(|names| !names.iter().any(|name| has_newer(name)));
        is_up_to_date.then_some(PageItem::Covered(self.newest))
    }
}
