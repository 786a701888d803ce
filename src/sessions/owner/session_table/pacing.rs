//! Decides when a session's events reach its live streams (protocol §5).
//!
//! # Flow control
//!
//! Live streams get each event as it arrives, which would overflow the write queue of a slow worker. So a session with
//! pending deliveries gives its live streams only one window of unconfirmed bytes. Beyond that, they are paused: each
//! reads pages at the pace of its socket and becomes live again when it has caught up.
//!
//! While tasks are pending, this visits every stream about once per 128 KiB of tasks and reports, including the streams
//! with `worker_events=own`.
//!
//! # Held events
//!
//! A tracked event is sent only after its commit, and the events after it wait too, to keep the log's order. Streams
//! read the log up to the first held event, and `routing/live_streams.rs` sends the held ones when the commit has finished.
//! The tasks of work queues do not follow the log, so they hold nothing back. A large event for many sessions is also
//! held until its session gets an output grant.
//!
//! # Output grants
//!
//! While the output window (`output_window.rs`) is full, a session needs an *output grant* to send a large event. It
//! waits for one in a FIFO queue. Its new events are then held, and its reads of the log wait as they do for the
//! database. No attempt begins before its event is sent, and other sessions continue.
//!
//! Sessions whose copies all fit in the free write queues (`core_output.rs`) get their grants at once.
//!
//! Invariant: a session is in `waiting` exactly while its `wait_clock` runs, unless it has been removed.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, OnceLock};

use super::SessionTable;
use super::attached_streams::StreamAddress;
use crate::base::time::{Deadline, Now};
use crate::engine::service::CoreId;
use crate::limits::{FRAMING_BYTES, HEAVY_BYTES, READING_TIME};
use crate::protocol::core_ownership::CoreMask;
use crate::sessions::delivery_mode::DeliveryMode;
use crate::sessions::event::{AttemptStamp, SessionEvent};
use crate::sessions::mail::{LogPosition, MailForClients, SessionRef, StreamOrder};
use crate::sessions::output_window::LARGE_BYTES;
use crate::sessions::waiting_events::WaitingMark;

/// The copies of held events may take a core's session memory divided by this number. Streams read any further held
/// events from the log.
const COPIES_DIVISOR: usize = 8;
/// The memory that each session needs to hold a shared copy, including the unused capacity of its queue.
const ENTRY_BYTES: usize = 128;

/// How a logged event is sent to live streams.
#[derive(Debug)]
pub(crate) struct LoggedDelivery {
    pub(crate) sequence: u64,
    pub(crate) mode: DeliveryMode,
    /// The numbers of the subscriptions that track it.
    pub(crate) subscriptions: Vec<u32>,
    /// Whether the rows of its pending deliveries already count the first attempt.
    pub(crate) is_attempt_stored: bool,
    /// Its first attempt, if that began while it was held.
    pub(crate) attempt: Option<AttemptStamp>,
    /// Whether it must wait while the output window is full.
    pub(crate) is_paced: bool,
}

impl LoggedDelivery {
    pub(crate) const fn untracked(sequence: u64) -> Self {
        Self {
            sequence,
            mode: DeliveryMode::BestEffort,
            subscriptions: Vec::new(),
            is_attempt_stored: false,
            attempt: None,
            is_paced: false,
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct HeldEvents {
    /// In log order. An entry without a copy also stands for the untracked events that directly follow it.
    entries: VecDeque<(LoggedDelivery, Option<Arc<SessionEvent>>)>,
    /// The sequences in the log whose commit failed. No stream gets them.
    withdrawn: BTreeSet<u64>,
}

impl HeldEvents {
    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the first held event, and its copy if one was kept.
    pub(crate) fn first_held_event(&self) -> Option<(&LoggedDelivery, Option<&SessionEvent>)> {
        self.entries.front().map(|(delivery, copy)| (delivery, copy.as_deref()))
    }

    /// Returns the held event with this sequence, if a copy was kept.
    pub(crate) fn get_mut(&mut self, sequence: u64) -> Option<(&mut LoggedDelivery, &SessionEvent)> {
        let index = self.entries.binary_search_by_key(&sequence, |(delivery, _)| delivery.sequence).ok()?;
        let (delivery, copy) = &mut self.entries[index];
        Some((delivery, copy.as_deref()?))
    }

    pub(crate) fn mark_commit_failed(&mut self, sequence: u64) {
        self.withdrawn.insert(sequence);
    }

    pub(crate) fn has_commit_failed(&self, sequence: u64) -> bool {
        self.withdrawn.contains(&sequence)
    }

    /// Frees unused memory, and forgets the withdrawn events below `first`, which have left the log.
    pub(crate) fn shrink_and_forget_before(&mut self, first: u64) {
        while self.withdrawn.first().is_some_and(|sequence| *sequence < first) {
            self.withdrawn.pop_first();
        }
        if self.entries.is_empty() {
            self.entries = VecDeque::new();
        }
    }
}

/// Counts the memory of one core's held events. Sessions that hold the same event share one copy.
#[derive(Debug, Default)]
pub(super) struct HeldCopies {
    /// How many sessions hold the copy at each address.
    holders: BTreeMap<usize, usize>,
    /// The copies that may wait for an output grant, by address.
    marks: BTreeMap<usize, WaitingMark>,
    bytes: usize,
}

impl HeldCopies {
    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    fn contains(&self, copy: &Arc<SessionEvent>) -> bool {
        self.holders.contains_key(&Arc::as_ptr(copy).addr())
    }

    fn add_holder(&mut self, copy: &Arc<SessionEvent>) {
        let holders = self.holders.entry(Arc::as_ptr(copy).addr()).or_default();
        *holders += 1;
        self.bytes += ENTRY_BYTES;
        if *holders == 1 {
            self.bytes += copy.weight();
        }
    }

    fn remove_holder(&mut self, copy: &Arc<SessionEvent>) {
        let Entry::Occupied(mut holders) = self.holders.entry(Arc::as_ptr(copy).addr()) else { return };
        *holders.get_mut() -= 1;
        self.bytes -= ENTRY_BYTES;
        if *holders.get() == 0 {
            self.marks.remove(holders.key());
            holders.remove();
            self.bytes -= copy.weight();
        }
    }
}

/// A grant ends with the event that reaches this many bytes.
const GRANT_BYTES: usize = 64 << 10;

/// Returns whether the copies of a new event for this core's `subscriptions` must fit in the output window.
/// Backpressure on publishers is enough if the further copies take less than [`HEAVY_BYTES`].
pub(crate) fn needs_pacing(event: &SessionEvent, subscriptions: usize) -> bool {
    let bytes = event.json().len();
    bytes >= LARGE_BYTES && bytes * subscriptions.saturating_sub(1) >= HEAVY_BYTES
}

/// A session's permission to send ahead of the queue.
#[derive(Debug)]
struct OutputGrant {
    /// The capacity that is set aside for it.
    bytes: usize,
    /// A stalled database must not keep that capacity from other sessions.
    expires_at: Deadline,
    memory: GrantMemory,
}

/// The memory that a grant uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum GrantMemory {
    /// The output window, which leaves a margin for the grant's last event to exceed it.
    Window,
    /// A claim beyond the window, which the grant must not exceed.
    Claim,
}

#[derive(Debug, Default)]
pub(super) struct OutputGrants {
    /// Each session with the size of the event that it waits to send.
    waiting: VecDeque<(SessionRef, usize)>,
    /// The sessions at the front of `waiting` whose event could be evicted before an ordinary grant.
    urgent: BTreeSet<SessionRef>,
    running: BTreeMap<SessionRef, OutputGrant>,
    /// The bytes of `running`, and those that were admitted but not sent yet. The window counts neither.
    reserved_bytes: usize,
    /// The cores and bytes that the grants of the last iteration have claimed.
    claims: Vec<(CoreMask, usize)>,
}

impl SessionTable {
    fn stream_window_bytes(&self) -> usize {
        // Below `HEAVY_BYTES`, so that a slow worker causes no backpressure on publishers.
        self.shared.limits.write_queue_bytes_max.min(HEAVY_BYTES) / 2
    }

    /// Pauses a session's live streams if a new event of `bytes` would exceed the window.
    ///
    /// An event that `is_paced` has copies in many logs, which may evict it before a paused stream reads it. It may
    /// therefore exceed the window if the streams have kept up and their write queues have capacity.
    pub(crate) fn pause_streams_before_new_event(&mut self, of: SessionRef, bytes: usize, is_paced: bool) {
        let window = self.stream_window_bytes();
        if is_paced
            && let Some(session) = self.sessions.get_mut(of)
            && session.streams.has_live()
            && session.streams.outstanding_bytes() <= window
            && window + bytes < self.shared.limits.write_queue_bytes_max
        {
            if session.streams.outstanding_bytes() + bytes > window / 4 {
                session.streams.request_drain_confirmation_including(bytes);
            }
            return;
        }
        self.pause_streams_if_window_full(of, bytes);
    }

    /// Lets a session's live streams exceed the window, and pauses them only if their write queues may lack `bytes`.
    pub(crate) fn pause_streams_if_write_queue_full(&mut self, of: SessionRef, bytes: usize) {
        let Some(session) = self.sessions.get_mut(of).filter(|session| session.streams.has_live()) else { return };

        if session.streams.outstanding_bytes() + bytes + FRAMING_BYTES < self.shared.limits.write_queue_bytes_max {
            session.streams.request_drain_confirmation_including(bytes);
        } else {
            self.pause_streams_if_window_full(of, bytes);
        }
    }

    /// Pauses a session's live streams if `bytes` more would exceed the window, unless nothing is outstanding. Returns
    /// whether it paused them.
    pub(crate) fn pause_streams_if_window_full(&mut self, of: SessionRef, bytes: usize) -> bool {
        let window = self.stream_window_bytes();
        let Some(session) = self.sessions.get_mut(of).filter(|session| session.streams.has_live()) else {
            return false;
        };
        let outstanding = session.streams.outstanding_bytes();
        if outstanding == 0 || outstanding + bytes <= window {
            if outstanding > window / 4 {
                session.streams.request_drain_confirmation();
            }
            return false;
        }
        self.pause_live_streams(of);
        true
    }

    /// Makes a session's live streams read pages, beginning with the first event that they have not been sent.
    pub(crate) fn pause_live_streams(&mut self, of: SessionRef) {
        self.move_queued_sse_text_to_mail(of);
        let Some(session) = self.sessions.get_mut(of) else { return };
        let from = LogPosition {
            pending_from: session.first_unreadable_sequence(),
            log_from: session.first_unreadable_sequence(),
        };
        let cores = session.streams.switch_all_to_paged_reading();
        self.outgoing.extend(cores.iter().map(|core| (core, MailForClients::Pause { session: of, from }.into())));
    }

    /// Queues an instruction for one stream, after all text that is already queued for the session's streams.
    pub(crate) fn queue_stream_instruction(&mut self, of: SessionRef, (core, conn): StreamAddress, order: StreamOrder) {
        self.move_queued_sse_text_to_mail(of);
        self.outgoing.push_back((core, MailForClients::Stream { conn, order }.into()));
    }

    /// Turns the text collected for a session's live streams into outgoing messages.
    pub(super) fn move_queued_sse_text_to_mail(&mut self, of: SessionRef) {
        self.queue_live_mail(of, false);
    }

    /// Sends the collected text to each core that has live streams. If it `is_report`, it must be a single report.
    pub(super) fn queue_live_mail(&mut self, of: SessionRef, is_report: bool) {
        let Some(queued) = self.sessions.get_mut(of).and_then(|session| session.streams.take_queued_sse_text()) else {
            return;
        };
        let text = Arc::new(queued.text);
        let is_paced = queued.is_paced;
        let live =
            |core| (core, MailForClients::Live { session: of, text: Arc::clone(&text), is_paced, is_report }.into());
        self.outgoing.extend(queued.cores.iter().map(live));
    }

    fn held_bytes_max(&self) -> usize {
        self.shared.limits.session_bytes_max / self.shared.owners.cores() / COPIES_DIVISOR
    }

    /// Returns the limit for the copies of paced events: an eighth of the core's session memory, plus `AEP_MAX_BODY` so
    /// that the largest event fits. At this limit, sessions get their grants without waiting for slow streams.
    pub(crate) fn paced_held_bytes_max(&self) -> usize {
        self.held_bytes_max() + self.shared.limits.body_bytes_max
    }

    /// Returns the memory of the held events, or 0 if all of them wait only for a commit.
    pub(crate) fn held_bytes_awaiting_grants(&self) -> usize {
        if self.has_sessions_awaiting_grant() { self.held.bytes() } else { 0 }
    }

    /// Keeps an event that has just been logged from the streams, until [`Self::take_held_event`]. `copy` is the copy
    /// that sessions share, which is made when the first one needs it.
    pub(crate) fn hold_event_back_from_streams(
        &mut self,
        of: SessionRef,
        event: &SessionEvent,
        copy: &OnceLock<Arc<SessionEvent>>,
        delivery: LoggedDelivery,
    ) {
        let bytes_max = if delivery.is_paced { self.paced_held_bytes_max() } else { self.held_bytes_max() };
        // The log may lose the event during a wait for grants, so backpressure bounds the copies then
        // (`owner/pacing.rs`).
        let keeps_copy = self.held.bytes() < bytes_max
            || self.has_sessions_awaiting_grant()
            || copy.get().is_some_and(|copy| self.held.contains(copy));

        let Some(session) = self.sessions.get_mut(of) else { return };
        let may_await_grant = delivery.is_paced || session.awaits_output_grant();
        let entries = &mut session.held.entries;
        if keeps_copy && !session.streams.is_empty() {
            let copy = copy.get_or_init(|| Arc::new(event.clone_with_empty_receipt()));
            self.held.add_holder(copy);
            if may_await_grant {
                let mark = || self.shared.waiting_events.mark(session.tenant.as_deref(), event);
                self.held.marks.entry(Arc::as_ptr(copy).addr()).or_insert_with(mark);
            }
            entries.push_back((delivery, Some(Arc::clone(copy))));
        } else if delivery.mode.is_tracked() || entries.back().is_none_or(|(_, copy)| copy.is_some()) {
            entries.push_back((delivery, None));
        }
    }

    /// Makes a session's first held event readable. Returns it if a copy was kept.
    pub(crate) fn take_held_event(&mut self, of: SessionRef) -> Option<(LoggedDelivery, Arc<SessionEvent>)> {
        let (delivery, copy) = self.sessions.get_mut(of)?.held.entries.pop_front()?;
        let copy = copy?;
        self.held.remove_holder(&copy);
        Some((delivery, copy))
    }

    pub(crate) fn has_output_capacity(&self) -> bool {
        // Every other core may be about to send as much as this one.
        self.grants.reserved_bytes * self.shared.owners.cores() < self.shared.output_window.free_bytes()
    }

    pub(crate) fn has_sessions_awaiting_grant(&self) -> bool {
        !self.grants.waiting.is_empty()
    }

    pub(crate) fn has_output_grant(&self, of: SessionRef) -> bool {
        self.grants.running.contains_key(&of)
    }

    /// Returns whether a session may send `bytes` now. Otherwise it is queued for a grant.
    pub(crate) fn admit_output(&mut self, of: SessionRef, bytes: usize, now: Now) -> bool {
        if self.grants.running.get(&of).is_some_and(|grant| grant.memory == GrantMemory::Claim && bytes > grant.bytes) {
            self.grants.running.remove(&of);
        }

        if let Some(grant) = self.grants.running.get_mut(&of) {
            self.grants.reserved_bytes += bytes.saturating_sub(grant.bytes);
            grant.bytes = grant.bytes.saturating_sub(bytes);
            if grant.bytes == 0 {
                self.grants.running.remove(&of);
            }
            return true;
        }

        let has_capacity = !self.has_sessions_awaiting_grant() && self.has_output_capacity();
        if has_capacity || self.fits_in_output_reserve(of, bytes) {
            self.grants.reserved_bytes += bytes;
            return true;
        }

        if let Some(session) = self.sessions.get_mut(of)
            && !session.awaits_output_grant()
        {
            session.wait_clock.start(now);
            self.grants.waiting.push_back((of, bytes));
        }
        false
    }

    /// Returns whether an event may pass the waiting sessions, so that slow readers of a huge event do not stall the
    /// ordinary tasks of unrelated sessions.
    fn fits_in_output_reserve(&self, of: SessionRef, bytes: usize) -> bool {
        let reserved_bytes = self.grants.reserved_bytes * self.shared.owners.cores();
        let window = &self.shared.output_window;
        let Some(session) = self.get(of).filter(|session| bytes <= GRANT_BYTES && !session.awaits_output_grant())
        else {
            return false;
        };

        reserved_bytes < window.free_bytes_with_reserve()
            || (self.could_write_queues_hold(bytes)
                && window.by_core().fits_with_reserve(session.streams.cores(), reserved_bytes + bytes))
    }

    fn could_write_queues_hold(&self, bytes: usize) -> bool {
        let backlog_bytes = self.shared.metrics.sum(|core| core.backlog_bytes.value());
        self.shared.output_window.by_core().could_hold(bytes, backlog_bytes as usize)
    }

    fn queued_bytes_on(&self, core: CoreId) -> usize {
        let metrics = self.shared.metrics.core(usize::from(core.0));
        (metrics.delivery_block_bytes.value() + metrics.backlog_bytes.value()) as usize
    }

    /// Claims memory beyond the window for a grant of `bytes`, if that much could fit for every waiting session.
    pub(crate) fn claim_output(&mut self, of: SessionRef, bytes: usize, now: Now) -> bool {
        if !self.could_write_queues_hold(bytes.saturating_mul(self.grants.waiting.len())) {
            return false;
        }

        // Earlier grants may still wait for the database, and their streams may be on the same cores.
        let bytes = if self.grants.claims.is_empty() { bytes + self.grants.reserved_bytes } else { bytes };
        let cores = self.get(of).map_or(CoreMask::NONE, |session| session.streams.cores());

        let is_claimed = self.shared.output_window.by_core().try_claim(cores, bytes, |core| self.queued_bytes_on(core));
        if is_claimed {
            self.grants.claims.push((cores, bytes));
            self.shared.output_window.on_claimed(now);
        }
        is_claimed
    }

    /// Releases the claims of the previous iteration, whose texts the window counts by now.
    pub(crate) fn release_output_claims(&mut self) {
        while let Some((cores, bytes)) = self.grants.claims.pop() {
            self.shared.output_window.by_core().release_claim(cores, bytes);
        }
    }

    /// Moves a waiting session ahead of those whose events cannot be lost.
    pub(crate) fn hasten_output_grant(&mut self, of: SessionRef) {
        let OutputGrants { waiting, urgent, .. } = &mut self.grants;
        if !urgent.contains(&of)
            && let Some(index) = waiting.iter().rposition(|(other, _)| *other == of)
            && let Some(entry) = waiting.remove(index)
        {
            waiting.insert(urgent.len(), entry);
            urgent.insert(of);
        }
    }

    /// Does what [`Self::admit_output`] does, for events that go only to live streams.
    pub(crate) fn admit_live_output(&mut self, of: SessionRef, bytes: usize, now: Now) -> bool {
        // An ended session's streams close right after its final event, which therefore cannot wait.
        let may_wait = self.get(of).is_some_and(|session| session.streams.has_live() && !session.has_ended());
        !may_wait || self.admit_output(of, bytes, now)
    }

    /// Removes the first waiting session if there is capacity for its grant. Returns it with the grant's size and
    /// the memory that it uses.
    pub(crate) fn take_session_for_output_grant(&mut self, now: Now) -> Option<(SessionRef, usize, GrantMemory)> {
        let &(of, bytes) = self.grants.waiting.front()?;
        let bytes = bytes.max(GRANT_BYTES);

        // A full owner takes no acks or progress while its leases run out, so it must not wait for slow streams.
        let is_full = self.held.bytes() >= self.paced_held_bytes_max();
        let memory = if is_full || self.has_output_capacity() { GrantMemory::Window } else { GrantMemory::Claim };
        if memory == GrantMemory::Claim && !self.claim_output(of, bytes, now) {
            return None;
        }

        self.grants.waiting.pop_front();
        self.grants.urgent.remove(&of);
        if let Some(session) = self.sessions.get_mut(of) {
            session.wait_clock.stop(now);
        }
        Some((of, bytes, memory))
    }

    /// Lets a session send `bytes`, unless it already has a grant.
    pub(crate) fn begin_output_grant(&mut self, of: SessionRef, bytes: usize, memory: GrantMemory, now: Now) {
        if !self.has_output_grant(of) {
            self.grants.running.insert(of, OutputGrant { bytes, expires_at: now.after(READING_TIME), memory });
            self.grants.reserved_bytes += bytes;
        }
    }

    /// Ends the grants that do not wait for the database. Call it after the iteration's text has been flushed.
    pub(crate) fn end_output_grants(&mut self, now: Now) {
        if self.grants.reserved_bytes == 0 {
            return;
        }

        self.grants.running.retain(|of, grant| {
            let is_loading = self.sessions.get(*of).is_some_and(|session| session.fetched.is_coming);
            is_loading && !grant.expires_at.is_due(now)
        });
        self.grants.reserved_bytes = self.grants.running.values().map(|grant| grant.bytes).sum();
    }
}
