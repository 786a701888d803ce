//! One owner's session table, indexed by name, next timer and log size (protocol §2, §3).
//!
//! Invariants:
//! - A name maps to at most one session, which has not ended. An ended session stays until its last stream closes.
//! - `sizes` holds each session under its `log_bytes`.

pub(crate) mod admin_indexes;
pub(crate) mod attached_streams;
pub(crate) mod batch_append;
mod dormant;
pub(crate) mod expiry_notes;
mod fetched_events;
pub(crate) mod pacing;
pub(crate) mod session;
pub(crate) mod session_log;
pub(crate) mod sse_message;
mod timers;
pub(crate) mod wait_clock;
pub(crate) mod worker_reports;

use std::collections::{BTreeSet, HashMap};
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::Duration;

use crate::base::aged_map::AgedMap;
use crate::base::segment_pool::{PoolBudget, SegmentPool};
use crate::base::slab::Slab;
use crate::base::time::{Deadline, Now};
use crate::engine::service::CoreId;
use crate::ops::metrics::CoreMetrics;

use crate::sessions::delivery_mode::DeliveryMode;
use crate::sessions::event::{AttemptStamp, DeliveryStamp, SessionEvent};
use crate::sessions::mail::{Outbound, SessionName, SessionRef};
use crate::sessions::shared::SessionsShared;
use crate::store::ENDED_KEPT_MS;
use admin_indexes::SessionsWithPendingDeliveries;
use dormant::DormantIndex;
use fetched_events::FetchedSizes;
use pacing::{HeldCopies, OutputGrants};
use session::{OpenSession, SessionStage};
use session_log::LogEntryMetadata;
use sse_message::write_event;
use timers::SessionTimers;

/// How long the name of an ended session gets 410. To bound memory, it is forgotten sooner once about
/// `AEP_SESSION_MAX_OPEN` later sessions have ended.
const ENDED_KEPT_TIME: Duration = Duration::from_millis(ENDED_KEPT_MS);

/// How a session has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SessionEnd {
    /// A client closed it. Requests get 410 for as long as the end is remembered. The default session reopens instead.
    Closed,
    /// It timed out. A client may reopen it.
    Left,
}

/// The result of looking up a session by name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SessionLookup {
    /// An open session.
    Open(SessionRef),
    /// A session that ended recently or is dormant.
    Ended(SessionEnd),
    /// No such session.
    Unknown,
    /// The session of another tenant.
    Foreign,
}

/// The session table of one core, with the memory pool for its logs.
#[derive(Debug)]
pub(crate) struct SessionTable {
    shared: Arc<SessionsShared>,
    sessions: Slab<SessionRef, OpenSession>,
    names: HashMap<Arc<str>, SessionRef>,
    /// How sessions ended, until when that is remembered, and their tenant if it is known.
    ended: AgedMap<(SessionEnd, Deadline, Option<Arc<str>>)>,
    dormant: DormantIndex,
    busy: SessionsWithPendingDeliveries,
    /// Messages for streams, in order, until the next flush.
    outgoing: Outbound,
    timers: SessionTimers,
    sizes: BTreeSet<(usize, SessionRef)>,
    /// The sessions with unflushed text for live streams.
    unflushed: Vec<SessionRef>,
    /// The total size of that text.
    unflushed_bytes: usize,
    held: HeldCopies,
    grants: OutputGrants,
    fetched: FetchedSizes,
    pool: SegmentPool,
    metrics: Arc<CoreMetrics>,
    hasher: RandomState,
}

impl SessionTable {
    /// Creates an empty table.
    #[must_use]
    pub(crate) fn new(core: CoreId, shared: Arc<SessionsShared>) -> Self {
        // Each core has a fixed share of the memory, because it can evict only from its own logs.
        let budget = PoolBudget::new(shared.limits.session_bytes_max / shared.owners.cores());
        Self {
            sessions: Slab::new(),
            names: HashMap::new(),
            ended: AgedMap::default(),
            dormant: DormantIndex::default(),
            busy: SessionsWithPendingDeliveries::default(),
            outgoing: Outbound::new(),
            timers: SessionTimers::default(),
            sizes: BTreeSet::new(),
            unflushed: Vec::new(),
            unflushed_bytes: 0,
            held: HeldCopies::default(),
            grants: OutputGrants::default(),
            fetched: FetchedSizes::default(),
            pool: SegmentPool::new(budget),
            metrics: shared.metrics.core(usize::from(core.0)),
            hasher: RandomState::new(),
            shared,
        }
    }

    /// Applies reloaded limits.
    pub(crate) fn reload(&mut self, shared: &Arc<SessionsShared>) {
        self.shared = Arc::clone(shared);
    }

    #[cfg(test)]
    pub(super) fn assert_empty(&self) {
        let left: Vec<_> = self.sessions.iter().collect();
        assert!(left.is_empty(), "{left:?}");
        assert!(self.names.is_empty() && self.timers.first().is_none() && self.sizes.is_empty());
        assert!(self.oldest_task_waiting_since_ms().is_none() && self.unflushed.is_empty() && self.held.bytes() == 0);
        assert_eq!(
            (self.busy.pending_delivery_total(None), self.metrics.session_dormant_subscriptions.value()),
            (0, 0)
        );
        assert_eq!((self.pool.budget().used_bytes(), self.metrics.session_pending.value()), (0, 0));
    }

    /// Looks up a session by name and tenant.
    #[must_use]
    pub(crate) fn find(&self, wanted: &SessionName, now: Now) -> SessionLookup {
        if let Some(&found) = self.names.get(&wanted.name) {
            let tenant = self.sessions.get(found).and_then(|session| session.tenant.as_ref());
            let is_foreign = wanted.tenant.is_some() && wanted.tenant.as_ref() != tenant;
            return if is_foreign { SessionLookup::Foreign } else { SessionLookup::Open(found) };
        }
        if !self.dormant_sessions_matching(wanted).is_empty() {
            return SessionLookup::Ended(SessionEnd::Left);
        }
        match self.ended.get(&wanted.name) {
            Some((end, until, tenant)) if !until.is_due(now) => {
                match (end, tenant.as_ref().zip(wanted.tenant.as_ref())) {
                    (SessionEnd::Closed, Some((own, asked))) if own != asked => SessionLookup::Foreign,
                    (SessionEnd::Left, Some((own, asked))) if own != asked => SessionLookup::Unknown,
                    _ => SessionLookup::Ended(*end),
                }
            }
            _ => SessionLookup::Unknown,
        }
    }

    /// Adds a session. Its name must be unused.
    pub(crate) fn insert(&mut self, session: OpenSession) -> SessionRef {
        let name = Arc::clone(&session.name);
        self.ended.remove(&name);
        self.shared.waiting_events.on_session_opened(&name, session.tenant.as_ref());
        let entered = self.sessions.insert(session);
        self.names.insert(name, entered);
        self.sizes.insert((0, entered));
        self.refresh_session_timer_and_accounting(entered);
        entered
    }

    /// Returns a session.
    #[must_use]
    pub(crate) fn get(&self, session: SessionRef) -> Option<&OpenSession> {
        self.sessions.get(session)
    }

    /// Returns a session for modification. Call [`SessionTable::refresh_session_timer_and_accounting`] afterwards.
    pub(crate) fn get_mut(&mut self, session: SessionRef) -> Option<&mut OpenSession> {
        self.sessions.get_mut(session)
    }

    /// Iterates over all sessions, including ended ones.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (SessionRef, &OpenSession)> {
        self.sessions.iter()
    }

    /// Marks a session as ending, frees its name, and remembers how it ended.
    pub(crate) fn end(&mut self, session: SessionRef, end: SessionEnd, now: Now) {
        let Some(ended) = self.sessions.get_mut(session) else { return };
        if ended.has_ended() {
            return;
        }
        ended.stage = SessionStage::Ending;
        if !self.dormant.remove(session, ended) {
            self.shared.end_session();
            let name = Arc::clone(&ended.name);
            let tenant = ended.tenant.clone();
            let is_local = ended.is_local();
            self.names.remove(&name);
            self.shared.waiting_events.on_session_name_freed(&name);
            if !is_local {
                self.record_ended_session(name, tenant, end, now.after(ENDED_KEPT_TIME));
            }
        }
        self.refresh_session_timer_and_accounting(session);
    }

    /// Remembers how a session ended, until `until`. If the list is full, the oldest entry is forgotten.
    pub(crate) fn record_ended_session(
        &mut self,
        name: Arc<str>,
        tenant: Option<Arc<str>>,
        end: SessionEnd,
        until: Deadline,
    ) {
        self.ended.remove(&name);
        if self.ended.len() >= self.shared.limits.open_sessions_max.div_ceil(self.shared.owners.cores()) {
            self.ended.pop_oldest();
        }
        self.ended.insert(name, (end, until, tenant));
    }

    pub(crate) const fn sessions_with_pending_deliveries(&self) -> &SessionsWithPendingDeliveries {
        &self.busy
    }

    pub(crate) fn trim_log(&mut self, of: SessionRef, sequence: u64) {
        let Some(session) = self.sessions.get_mut(of) else { return };
        while session.log.event_count() > 0 && session.log.first() < sequence {
            session.log.pop(&mut self.pool);
        }
        self.update_log_size(of);
    }

    /// Removes a session in the stage `Over`.
    pub(crate) fn remove(&mut self, session: SessionRef) {
        let Some(mut gone) = self.sessions.remove(session) else { return };
        debug_assert!(gone.stage == SessionStage::Over, "only a session in the stage Over may be removed");
        self.sizes.remove(&(gone.recorded.log_bytes, session));
        self.timers.remove(session, &gone);
        self.fetched.remove(session);
        gone.log.clear(&mut self.pool);
        self.busy.update_pending_count(session, &gone, gone.recorded.pending, 0);
        self.pool.release(gone.recorded.bytes);
        self.metrics.session_pending.lower(gone.recorded.pending as u64);
    }

    /// Updates a changed session's timer, metrics and memory accounting. The timer of a session with work queues needs
    /// the scheduler, so the owner updates it only once for all of an iteration's messages.
    pub(crate) fn refresh_session_timer_and_accounting(&mut self, at: SessionRef) {
        if let Some(session) = self.sessions.get_mut(at) {
            session::drop_unneeded_expiry_notes(session);
            session::drop_unneeded_personal_notes(session);
        }
        self.recount_dormant_subscriptions(at);

        let Some(session) = self.sessions.get_mut(at) else { return };
        self.timers.on_session_changed(at, session, &self.shared.limits);

        let after = session.retained_bytes();
        let pending = session.deliveries.len();
        let before = session.recorded.bytes;
        let pending_before = std::mem::replace(&mut session.recorded.pending, pending);
        self.busy.update_pending_count(at, session, pending_before, pending);
        self.metrics.session_pending.raise(pending.saturating_sub(pending_before) as u64);
        self.metrics.session_pending.lower(pending_before.saturating_sub(pending) as u64);

        self.pool.release(before.saturating_sub(after));
        let more = after.saturating_sub(before);
        self.evict_log_events_to_free_bytes(more);
        // The growth has already happened, and is at most one iteration's worth. If it does not fit, it fills the
        // budget, which blocks further growth.
        let counted = more.min(self.pool.budget().free_bytes());
        let is_counted = self.pool.charge(counted).is_ok();
        if let Some(session) = self.sessions.get_mut(at) {
            session.recorded.bytes = after - more + if is_counted { counted } else { 0 };
        }
    }

    /// Updates the timers of the sessions with work queues that have changed.
    pub(crate) fn refresh_stale_timers(&mut self) {
        self.timers.refresh_stale(&mut self.sessions, &self.shared.limits);
    }

    /// Returns since when the oldest ready task of any session has waited, in Unix milliseconds.
    pub(crate) fn oldest_task_waiting_since_ms(&self) -> Option<u64> {
        self.timers.oldest_task_waiting_since_ms()
    }

    /// Evicts log events until `bytes` are free. Returns whether that succeeded.
    pub(crate) fn evict_log_events_to_free_bytes(&mut self, bytes: usize) -> bool {
        while self.pool.budget().free_bytes() < bytes {
            if !self.evict_from_largest_log() {
                return false;
            }
        }
        true
    }

    /// Returns the earliest timer of any session.
    #[must_use]
    pub(crate) fn next_at(&self) -> Option<Deadline> {
        self.timers.first().map(|(at, _)| at)
    }

    /// Returns a session whose timer is due. It stays due until [`SessionTable::refresh_session_timer_and_accounting`] finds a later deadline.
    #[must_use]
    pub(crate) fn session_with_due_timer(&self, now: Now) -> Option<SessionRef> {
        self.timers.first().filter(|(at, _)| at.is_due(now)).map(|(_, session)| session)
    }

    /// Appends an event to a session's log, evicting from the largest log if necessary. Returns its sequence.
    pub(crate) fn append(
        &mut self,
        at: SessionRef,
        event: &SessionEvent,
        mode: DeliveryMode,
        expires_at: Option<Deadline>,
    ) -> Option<u64> {
        let note = LogEntryMetadata { id: self.hasher.hash_one(event.id()) as u32, mode, expires_at };
        let sequence = self.push_to_log(at, note, event)?;
        self.metrics.session_entries.increment();
        self.update_log_size(at);
        Some(sequence)
    }

    /// Queues an event for a session's live streams, with the number and ack timeout of its `attempt`. Returns the size
    /// of their unflushed text.
    pub(crate) fn queue_live_event(
        &mut self,
        to: SessionRef,
        event: &SessionEvent,
        has_id: bool,
        stamp: &DeliveryStamp<'_>,
        attempt: Option<AttemptStamp>,
    ) -> usize {
        let Some(session) = self.sessions.get_mut(to) else { return 0 };
        let mut bytes = 0;
        let unflushed_bytes = &mut self.unflushed_bytes;
        let is_first = session.streams.write(|text| {
            let before = text.len();
            write_event(text, event, has_id.then(|| event.id()), stamp, attempt, session.version);
            bytes = text.len();
            *unflushed_bytes += bytes - before;
        });
        if is_first {
            self.unflushed.push(to);
        }
        bytes
    }

    /// Moves the text for live streams to `sent`. Must be called before a page is built.
    pub(crate) fn flush(&mut self, sent: &mut Outbound) {
        self.unflushed_bytes = 0;
        for index in 0..self.unflushed.len() {
            self.move_queued_sse_text_to_mail(self.unflushed[index]);
        }
        self.unflushed.clear();
        sent.append(&mut self.outgoing);
    }

    /// Returns the size of all unflushed text for live streams.
    #[must_use]
    pub(crate) const fn unflushed_bytes(&self) -> usize {
        self.unflushed_bytes
    }

    /// Evicts the older half of the largest log. Returns false if there is nothing to evict.
    fn evict_from_largest_log(&mut self) -> bool {
        let Some(&(_, largest)) = self.sizes.last() else { return false };
        let Some(session) = self.sessions.get_mut(largest).filter(|session| session.log.event_count() > 0) else {
            return false;
        };
        for _ in 0..session.log.event_count().div_ceil(2) {
            session.log.pop(&mut self.pool);
        }
        self.update_log_size(largest);
        true
    }

    fn update_log_size(&mut self, at: SessionRef) {
        let Some(session) = self.sessions.get_mut(at) else { return };
        let after = session.log.bytes();
        let before = std::mem::replace(&mut session.recorded.log_bytes, after);
        if before != after {
            self.sizes.remove(&(before, at));
            self.sizes.insert((after, at));
        }
    }

    /// Appends a logged event to `out`, if it is in memory.
    pub(crate) fn read(&self, session: SessionRef, sequence: u64, out: &mut Vec<u8>) -> Option<LogEntryMetadata> {
        self.sessions.get(session)?.log.read(&self.pool, sequence, out)
    }

    /// Iterates over the sequences in memory whose event id has the same hash as `id`, oldest first.
    pub(crate) fn sequences_for_event_id(&self, session: SessionRef, id: &str) -> impl Iterator<Item = u64> {
        let hash = self.hasher.hash_one(id) as u32;
        self.sessions.get(session).into_iter().flat_map(move |session| session.log.with_hash(hash))
    }

    /// Appends an event to a session's log and returns its sequence. The caller must then update `sizes`.
    fn push_to_log(&mut self, at: SessionRef, note: LogEntryMetadata, event: &SessionEvent) -> Option<u64> {
        let mut has_capacity = true;
        let session = loop {
            let session = self.sessions.get_mut(at)?;
            if !has_capacity || session.log.push(&mut self.pool, note, event.json()).is_ok() {
                break session;
            }
            self.update_log_size(at);
            has_capacity = self.evict_from_largest_log();
        };
        if !has_capacity {
            session.log.skip_sequence(&mut self.pool);
        }
        session.log.trim(&mut self.pool, self.shared.limits.buffer_events_max, 1);
        Some(session.log.next() - 1)
    }
}
