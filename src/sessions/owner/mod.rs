//! The owner: the single writer of the sessions whose names hash to this core (protocol §2 to §5).
//!
//! | File | Contents |
//! |---|---|
//! | `state.rs` | the state that all files here share |
//! | `session_table/` | the session table, logs and attached streams |
//! | `posted_events.rs`, `control_events.rs` | posted events, and the control events among them |
//! | `routing/mod.rs`, `matching.rs` | routing of an event to logs and streams |
//! | `routing/admission.rs` | duplicates and full subscriptions |
//! | `routing/no_subscriber.rs` | dead letters of events without a subscriber |
//! | `routing/live_streams.rs` | sending events to live streams, after their commit if they are tracked |
//! | `pacing.rs` | sessions that wait to send large events |
//! | `subscriptions/mod.rs`, `acks.rs` | subscriptions; acks and nacks |
//! | `log_reader.rs`, `replays.rs`, `log_lookup.rs` | streams that catch up, replays from a cursor, and reading the log |
//! | `attempts/mod.rs`, `attempts/` | retries, dead letters, work queues and workers |
//! | `lifecycle.rs`, `timeouts.rs` | opening and ending sessions; timeouts, dormancy and expiry |
//! | `admin_queries.rs` | replies to admin queries |
//! | `ledger/` | uncommitted database changes and the requests that wait for them |
//!
//! Invariants: changes apply in memory at once, in message order. A client's confirmation waits for the commit.
//! Messages to another core keep the order of their causes.

mod acks;
mod admin_queries;
mod attempts;
mod control_events;
pub(crate) mod ledger;
pub(crate) mod lifecycle;
mod log_lookup;
mod log_reader;
pub(crate) mod matching;
mod pacing;
mod posted_events;
mod replays;
pub(crate) mod routing;
pub(crate) mod session_table;
pub(crate) mod state;
pub(crate) mod subscriptions;
mod timeouts;

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use crate::base::time::Deadline;
use crate::engine::service::{ConnId, CoreId, Work};
use crate::protocol::moment::Moment;
use crate::store::{QueryResult, StoreHandle, StoreResponse};

use super::admin::queries::AdminPart;
use super::mail::{AttachReply, AttachRequest, MailForClients, MailForOwner, Outbound, PostRejection, SessionRef};
use super::output_window::CHECK_INTERVAL;
use super::pending::worker_tracking::Departure;
use super::shared::SessionsShared;
use attempts::queue_dispatch::EXAMINED_PER_ITERATION;
use attempts::timer_budget::{DELIVERIES_PER_ITERATION, TimerBudget};
use attempts::{HELD_TIME, queue_dispatch, worker_leases};
use ledger::{CommitWaiter, LedgerEntry};
use lifecycle::SessionEnding;
use log_reader::LogReader;
use replays::{LogReplay, ReplayProgress};
use routing::fanout::BatchFanout;
use session_table::session::{SessionStage, reset_live_delay_if_caught_up};
use session_table::{SessionEnd, SessionLookup};
use state::OwnerState;

pub(crate) use ledger::rows::SEQUENCES_RESERVED;

/// While a message takes several iterations, live text is held back so that each stream needs only one write. It is
/// flushed early once it exceeds the core's session memory divided by this number.
const UNFLUSHED_DIVISOR: usize = 8;
const REPLAYED_PER_ITERATION: usize = 1024;

/// The component that holds one core's sessions and handles all messages for them.
#[derive(Debug)]
pub(crate) struct SessionOwner {
    state: OwnerState,
    /// Ended sessions and subscriptions whose pending deliveries are becoming dead letters.
    endings: VecDeque<SessionEnding>,
    /// Streams whose next page waits for the store or an output grant, by session.
    stalled: HashMap<SessionRef, Vec<LogReader>>,
    replays: Vec<LogReplay>,
    /// The batch that the message at the head of the queue is delivering.
    fanout: Option<BatchFanout>,
    timers: TimerBudget,
    /// The session and tenant of the current POST part, which may take several iterations.
    posting: Option<(SessionRef, Option<Arc<str>>)>,
    /// When `endings` is tried again, while dead letters cannot be written.
    held_until: Option<Deadline>,
    /// When the output window is checked again, while sessions wait for it.
    window_check_at: Option<Deadline>,
    /// The number of `Stored` replies that other owners owe for the relay's own events.
    awaited_replies: usize,
    /// For each finished deletion of a dead letter, whether it was stored.
    deletion_results: Vec<bool>,
    /// How long a named worker keeps its leases after its stream has ended.
    reconnect_time: Duration,
    /// Whether the last message is only partly handled.
    is_mid_message: bool,
    /// Whether the process is shutting down, so that timers and replays no longer run.
    is_draining: bool,
}

impl SessionOwner {
    /// Creates the owner of `core`.
    #[must_use]
    pub(crate) fn new(core: CoreId, shared: Arc<SessionsShared>, store: StoreHandle) -> Self {
        Self {
            state: OwnerState::new(core, shared, store),
            endings: VecDeque::new(),
            stalled: HashMap::new(),
            replays: Vec::new(),
            fanout: None,
            timers: TimerBudget::default(),
            posting: None,
            held_until: None,
            window_check_at: None,
            awaited_replies: 0,
            deletion_results: Vec::new(),
            reconnect_time: Duration::ZERO,
            is_mid_message: false,
            is_draining: false,
        }
    }

    /// Returns the owner's state, for recovery, reloads and admin changes.
    pub(crate) fn state_mut(&mut self) -> &mut OwnerState {
        &mut self.state
    }

    /// Handles a message. Returns any unfinished rest, which must be handled first in the next iteration.
    pub(super) fn handle_mail(
        &mut self,
        at: Moment,
        sent: &mut Outbound,
        from: CoreId,
        mail: MailForOwner,
    ) -> Option<MailForOwner> {
        self.state.spent = 0;
        self.fanout = self.fanout.take().and_then(|batch| batch.deliver_to_next_sessions(&mut self.state, at));
        if self.fanout.is_some() {
            return Some(mail);
        }

        let mut rest = None;
        match mail {
            MailForOwner::Post(part) => rest = self.handle_post_part(at, sent, from, part).map(MailForOwner::Post),
            MailForOwner::Routed(routed) => {
                rest = self.deliver_routed_events(at, sent, routed).map(MailForOwner::Routed)
            }
            MailForOwner::Attach(wanted) => self.attach_stream(at, sent, from, *wanted),
            MailForOwner::ReadOn { conn, session, from: place } => {
                self.send_next_page(at, sent, LogReader::from_position(session, (from, conn), place));
            }
            MailForOwner::Taken { session } => {
                self.replays.iter_mut().for_each(|replay| replay.on_streams_drained(session, from));
                if let Some(open) = self.state.table.get_mut(session) {
                    open.streams.confirm_drained(from);
                }
            }
            MailForOwner::Detach { conn, session } => self.detach_stream(at, from, conn, session),
            MailForOwner::Query(query) => {
                self.endings.extend(admin_queries::handle_admin_query(&mut self.state, at, sent, from, &query))
            }
            MailForOwner::Store(answer) => self.on_store_response(at, sent, answer),
            MailForOwner::Dismissed { conn, session } => self.record_relay_initiated_disconnect(from, conn, session),
        }

        self.route_queued_relay_events(at, sent);
        self.is_mid_message = rest.is_some() && self.fanout.is_none();
        rest
    }

    /// Returns the cost of the last message, measured in deliveries of small events.
    #[must_use]
    pub(crate) const fn last_message_work_cost(&self) -> usize {
        self.state.spent
    }

    pub(super) const fn set_reconnect_time(&mut self, time: Duration) {
        self.reconnect_time = time;
    }

    /// Takes the results of the dead letter deletions whose commits have finished, oldest first.
    pub(super) fn take_deletion_results(&mut self) -> Vec<bool> {
        std::mem::take(&mut self.deletion_results)
    }

    /// Records that the relay itself is closing a stream, so that the disconnection does not count as a worker failure.
    fn record_relay_initiated_disconnect(&mut self, core: CoreId, conn: ConnId, of: SessionRef) {
        if let Some(attached) = self.state.table.get_mut(of).and_then(|session| session.streams.get_mut((core, conn))) {
            attached.is_dismissed = true;
        }
    }

    /// Records that another owner has handled one of the relay's own events.
    pub(crate) fn on_relay_event_handled(&mut self) {
        self.awaited_replies -= 1;
    }

    /// Ends an iteration: runs due timers and replays, flushes live text, and commits the ledger.
    pub(crate) fn run(&mut self, at: Moment, sent: &mut Outbound) -> Work {
        let mut left = self.timers.deliveries_allowed_this_iteration(!sent.is_empty());
        let was_pacing = self.state.table.has_sessions_awaiting_grant();
        let mut work = self.run_output_grants(at, sent);

        // Dead letters that cannot be written would pile up in memory, so none are made.
        let ledger = &self.state.ledger;
        let is_held = !self.endings.is_empty()
            && !self.is_draining
            && (!ledger.can_accept_edits() || ledger.has_many_unwritten_dead_letters(&self.state.shared));
        self.held_until = is_held.then(|| at.now.after(HELD_TIME));
        if !is_held {
            self.advance_ending_sessions_and_subscriptions(at, sent, &mut left);
        }

        if !self.is_draining {
            self.run_timers(at, sent, left);
            if matches!(self.advance_replays(at), Work::Left) {
                work = Work::Left;
            }
        }
        if !is_held && !self.endings.iter().all(|ending| ending.is_waiting(&self.state)) {
            work = Work::Left;
        }

        self.route_queued_relay_events(at, sent);
        let unflushed_max =
            self.state.shared.limits.session_bytes_max / self.state.shared.owners.cores() / UNFLUSHED_DIVISOR;
        if !self.is_mid_message || was_pacing || self.state.table.unflushed_bytes() > unflushed_max {
            self.state.table.flush(sent);
            self.state.table.end_output_grants(at.now);
        }
        self.window_check_at = self.state.table.has_sessions_awaiting_grant().then(|| at.now.after(CHECK_INTERVAL));
        self.publish_spare_held_bytes();

        self.state.table.refresh_stale_timers();
        self.timers.end_iteration(!self.is_draining && self.state.table.session_with_due_timer(at.now).is_some());
        self.state.ledger.commit();
        work
    }

    fn route_queued_relay_events(&mut self, at: Moment, sent: &mut Outbound) {
        self.awaited_replies += routing::route_relay_events(&mut self.state, at, sent);
    }

    /// Attaches a stream, opening the session if necessary, and sends its first page.
    fn attach_stream(&mut self, at: Moment, sent: &mut Outbound, core: CoreId, wanted: AttachRequest) {
        let AttachRequest { conn, session: name, heartbeat, last_event_id, options } = wanted;

        let refusal = |status, message: &'static str| Err(PostRejection { status, message: message.into() });
        let found = match self.state.table.find(&name, at.now) {
            SessionLookup::Open(session) => Ok(session),
            SessionLookup::Foreign => refusal(404, "session_id: no such session"),
            SessionLookup::Ended(SessionEnd::Closed) => refusal(410, posted_events::CLOSED_BY_CLIENT),
            SessionLookup::Ended(SessionEnd::Left) | SessionLookup::Unknown => {
                lifecycle::open(&mut self.state, at, &name, heartbeat, options.version)
            }
        };
        let session = match found {
            Ok(session) => session,
            Err(refusal) => {
                return sent.push_back((core, MailForClients::Attached { conn, attached: Err(refusal) }.into()));
            }
        };

        if let Some(version) = options.version {
            lifecycle::set_envelope_version(&mut self.state, at, session, version);
        }
        if let Some(interval) = heartbeat {
            lifecycle::set_heartbeat(&mut self.state, at, sent, session, interval);
        }
        self.route_queued_relay_events(at, sent);

        worker_leases::attach_stream(&mut self.state, at, session, (core, conn), options);
        let Some(open) = self.state.table.get_mut(session) else { return };
        // In a new session, `Last-Event-ID` comes from an earlier one, whose version is unknown.
        open.is_version_chosen |= last_event_id.is_some() && open.stage == SessionStage::Ready;
        let attached = Ok(AttachReply { session, heartbeat: open.heartbeat });
        sent.push_back((core, MailForClients::Attached { conn, attached }.into()));

        let reader = LogReader::for_new_stream(&mut self.state, at, session, (core, conn), last_event_id);
        if let Some(open) = self.state.table.get_mut(session).filter(|open| open.stage == SessionStage::Opened) {
            open.stage = SessionStage::Ready;
            lifecycle::save_session(&mut self.state, session);
        }

        self.state.table.refresh_session_timer_and_accounting(session);
        self.send_next_page(at, sent, reader);
    }

    /// Sends a stream its next page, or makes it wait for a database read or an output grant.
    fn send_next_page(&mut self, at: Moment, sent: &mut Outbound, mut reader: LogReader) {
        let session = reader.session();
        let (core, conn) = reader.conn();
        if !self.state.table.get(session).is_some_and(|open| open.streams.has(core, conn)) {
            return;
        }
        // Earlier live text must precede this page, or the stream would receive it twice.
        self.state.table.flush(sent);
        let Some(page) = reader.build_next_page(&mut self.state, at) else {
            return self.stalled.entry(session).or_default().push(reader);
        };
        if page.next.is_none()
            && let Some(open) = self.state.table.get_mut(session)
        {
            open.streams.go_live(core, conn);
            reset_live_delay_if_caught_up(open, at.now);
            open.streams.record_sent_bytes(page.text.len().saturating_sub(open.streams.outstanding_bytes()));
            open.last_shown = open.last_shown.max(open.first_unreadable_sequence() - 1);
            open.missed = Vec::new();
            self.state.table.refresh_session_timer_and_accounting(session);
        }
        // Charging for the page lets stalled streams be detected before many more pages are built.
        self.state.spent += routing::work_cost_of_copying(page.text.len());
        sent.push_back((core, MailForClients::Page { conn, page }.into()));
    }

    /// Removes a closed stream, and its session if that is over.
    fn detach_stream(&mut self, at: Moment, core: CoreId, conn: ConnId, of: SessionRef) {
        if !self.state.table.get(of).is_some_and(|session| session.streams.has(core, conn)) {
            return;
        }
        let why = if self.is_draining { Departure::Orderly } else { Departure::Failure };
        worker_leases::detach_stream(&mut self.state, at, of, (core, conn), why, self.reconnect_time);
        let Some(session) = self.state.table.get_mut(of) else { return };
        if session.streams.is_empty() {
            // The next stream starts with all pending deliveries anyway.
            session.missed = Vec::new();
            self.stalled.remove(&of);
        }
        if lifecycle::is_removable(session) {
            self.state.table.remove(of);
        } else {
            self.state.table.refresh_session_timer_and_accounting(of);
        }
    }

    /// Continues the ending sessions and subscriptions, within the work limit `left`.
    fn advance_ending_sessions_and_subscriptions(&mut self, at: Moment, sent: &mut Outbound, left: &mut usize) {
        for _ in 0..self.endings.len() {
            let Some(mut ending) = self.endings.pop_front() else { break };
            if !ending.dead_letter_pending_deliveries(&mut self.state, at, left) {
                self.endings.push_back(ending);
                continue;
            }
            // The session's final event.
            if let Some((session, last)) = ending.take_final_event() {
                self.state.announcer.enqueue(session, last, true);
                self.route_queued_relay_events(at, sent);
                lifecycle::close(&mut self.state, sent, session);
            }
            if let Some(asked) = ending.take_waiting_request_entry() {
                self.state.ledger.add_entry_awaiting_commit(asked);
            }
        }
    }

    /// Runs the due timers of sessions, within the work limit `left`.
    fn run_timers(&mut self, at: Moment, sent: &mut Outbound, mut left: usize) {
        self.state.table.refresh_stale_timers();
        while left > 0
            && let Some(session) = self.state.table.session_with_due_timer(at.now)
        {
            left -= 1;
            self.run_session_timers(at, sent, session, &mut left);
        }
    }

    fn run_session_timers(&mut self, at: Moment, sent: &mut Outbound, session: SessionRef, left: &mut usize) {
        let before = self.state.table.get(session).map_or(0, |open| open.deliveries.examined());

        if log_lookup::retry_failed_read(&mut self.state, at, session) {
            self.resume_waiting_streams(at, sent, session);
        }
        attempts::handle_due_deliveries(&mut self.state, at, session, left);
        worker_leases::remove_timed_out_workers(&mut self.state, at, session);
        queue_dispatch::send_queued_deliveries(&mut self.state, at, session);
        routing::trim_history(&mut self.state, at, session);
        self.check_timeouts(at, sent, session);
        self.state.table.refresh_session_timer_and_accounting(session);
        self.state.table.refresh_stale_timers();

        let examined = self.state.table.get(session).map_or(0, |open| open.deliveries.examined_since(before));
        *left = left.saturating_sub(examined / (EXAMINED_PER_ITERATION / DELIVERIES_PER_ITERATION));
    }

    /// Advances the replays that are not blocked.
    fn advance_replays(&mut self, at: Moment) -> Work {
        let mut left = REPLAYED_PER_ITERATION;
        self.replays.retain_mut(|replay| {
            loop {
                match replay.replay_next_event(&mut self.state, at) {
                    ReplayProgress::On if left > 0 => left -= 1,
                    progress => return progress != ReplayProgress::Over,
                }
            }
        });
        if left == 0 { Work::Left } else { Work::Idle }
    }

    fn on_store_response(&mut self, at: Moment, sent: &mut Outbound, answer: StoreResponse) {
        match answer {
            StoreResponse::Committed { ticket } => {
                let entries = self.state.ledger.take_entries_of_finished_commits(ticket);
                let sessions = mark_event_commits_finished(&mut self.state, &entries, true);
                entries.into_iter().for_each(|entry| self.complete_ledger_entry(at, sent, entry));
                self.release_events_and_replies_after_commit(at, sent, ticket, &sessions, true);
            }
            StoreResponse::Failed { ticket } => {
                self.state.ledger.remove_unstored_fingerprints(ticket);
                // A repeated subscription request wrote nothing. Its answer depends on what is left after the rollback.
                let is_repeat = |entry: &LedgerEntry| matches!(entry, LedgerEntry::Resubscribed(..));
                let (repeats, failed): (Vec<_>, Vec<_>) =
                    self.state.ledger.take_entries_of_finished_commits(ticket).into_iter().partition(is_repeat);

                let sessions = mark_event_commits_finished(&mut self.state, &failed, false);
                failed.into_iter().rev().for_each(|entry| roll_back_ledger_entry(&mut self.state, at, sent, entry));
                repeats.into_iter().for_each(|entry| self.complete_ledger_entry(at, sent, entry));
                self.release_events_and_replies_after_commit(at, sent, ticket, &sessions, false);
            }
            StoreResponse::Answered { token, found } => {
                let bytes = found.as_ref().map_or(0, QueryResult::event_bytes);
                if let Some(session) = log_lookup::on_query_result(&mut self.state, at, token, found) {
                    self.resume_waiting_streams(at, sent, session);
                    if bytes > log_lookup::FETCHED_BYTES || self.state.table.has_output_grant(session) {
                        self.run_due_deliveries_at_once(at, sent, session);
                    }
                }
            }
        }
    }

    /// Sends the events of `sessions` that waited for a commit, and answers the admin requests that did.
    fn release_events_and_replies_after_commit(
        &mut self,
        at: Moment,
        sent: &mut Outbound,
        ticket: u64,
        sessions: &[SessionRef],
        is_stored: bool,
    ) {
        sessions.iter().for_each(|of| routing::live_streams::send_committed_held_events(&mut self.state, at, *of));
        while let Some(waiter) = self.state.ledger.pop_finished_commit_waiter(ticket) {
            match waiter {
                CommitWaiter::Redrive { core, subscriptions } => {
                    sent.push_back((
                        core,
                        MailForClients::Part(AdminPart::Redriven(subscriptions.filter(|_| is_stored))).into(),
                    ));
                }
                CommitWaiter::LetterDeletion => self.deletion_results.push(is_stored),
            }
        }
    }

    /// Resumes the streams that waited for a database read or an output grant.
    fn resume_waiting_streams(&mut self, at: Moment, sent: &mut Outbound, session: SessionRef) {
        for reader in self.stalled.remove(&session).unwrap_or_default() {
            self.send_next_page(at, sent, reader);
        }
        self.state.table.refresh_session_timer_and_accounting(session);
    }

    /// Completes a ledger entry whose commit succeeded.
    fn complete_ledger_entry(&mut self, at: Moment, sent: &mut Outbound, entry: LedgerEntry) {
        match entry {
            LedgerEntry::Tracked(..) | LedgerEntry::Settled(..) | LedgerEntry::Refused(..) => {}
            LedgerEntry::SettledAgain(session, key) => _ = acks::remove_pending_delivery(&mut self.state, session, key),
            LedgerEntry::Subscribed(session, number, cause) => {
                subscriptions::emit_subscription_created(&mut self.state, at, session, number, &cause);
                self.replays.iter_mut().for_each(|replay| replay.on_subscription_stored(session, number));
            }
            LedgerEntry::Resubscribed(session, number, cause) => {
                subscriptions::confirm_repeated_request(&mut self.state, at, session, number, &cause);
                self.replays.iter_mut().for_each(|replay| replay.on_subscription_stored(session, number));
            }
            LedgerEntry::Unsubscribed(core) => {
                sent.push_back((core, MailForClients::Part(AdminPart::Unsubscribed(Some(true))).into()))
            }
            LedgerEntry::Post { post, failed, .. } => self.state.ledger.send_post_commit_result(sent, post, failed),
        }
    }

    /// Returns whether no commit, reply, ending or paced event is outstanding.
    #[must_use]
    pub(crate) fn is_idle(&self) -> bool {
        self.awaited_replies == 0
            && self.endings.is_empty()
            && self.state.ledger.is_idle()
            && self.state.table.held_bytes_awaiting_grants() == 0
    }

    #[cfg(test)]
    pub(in crate::sessions) fn assert_empty(&self) {
        assert!(self.is_idle() && self.endings.is_empty() && self.replays.is_empty(), "{self:?}");
        assert!(self.stalled.is_empty() && self.state.announcer.is_empty(), "{self:?}");
        self.state.table.assert_empty();
        self.state.subscribers.assert_empty();
    }

    /// Stops timers for shutdown. Sessions stay open, so that clients can resume them after the restart.
    pub(crate) fn drain(&mut self) {
        self.is_draining = true;
    }

    /// Returns the time of the next timer.
    #[must_use]
    pub(crate) fn next_at(&self) -> Option<Deadline> {
        if self.is_draining {
            return self.window_check_at;
        }
        Deadline::earliest([self.state.table.next_at(), self.held_until, self.window_check_at])
    }
}

/// Records that the commit of the events in `entries` has finished. Returns the sessions in which any waited for it.
fn mark_event_commits_finished(state: &mut OwnerState, entries: &[LedgerEntry], is_stored: bool) -> Vec<SessionRef> {
    let mut sessions = Vec::new();
    for entry in entries {
        if let LedgerEntry::Tracked(of, key) = entry
            && let Some(session) = state.table.get_mut(*of)
            && session.deliveries.on_commit_finished(key.sequence)
        {
            if !is_stored {
                session.held.mark_commit_failed(key.sequence);
            }
            sessions.push(*of);
        }
    }
    sessions.sort_unstable();
    sessions.dedup();
    sessions
}

/// Rolls back a ledger entry whose commit failed.
fn roll_back_ledger_entry(state: &mut OwnerState, at: Moment, sent: &mut Outbound, entry: LedgerEntry) {
    match entry {
        LedgerEntry::Tracked(session, key) => {
            if !acks::remove_pending_delivery(state, session, key) {
                state.ledger.cancel_ack_rollback(session, key);
            }
        }
        LedgerEntry::Settled(session, key, before) => acks::restore_delivery(state, at, session, key, before),
        LedgerEntry::SettledAgain(..) | LedgerEntry::Resubscribed(..) => {}
        LedgerEntry::Unsubscribed(core) => {
            sent.push_back((core, MailForClients::Part(AdminPart::Unsubscribed(None)).into()))
        }
        LedgerEntry::Refused(session, key, before) => acks::undo_nack(state, at, session, key, before),
        LedgerEntry::Subscribed(session, number, cause) => {
            subscriptions::roll_back_subscription(state, at, session, number, &cause)
        }
        LedgerEntry::Post { post, session, stored, mut failed } => {
            for (index, event) in stored {
                failed.push(index);
                if let Some(session) = session {
                    posted_events::emit_event_rejected(state, at, session, &event);
                }
            }
            state.ledger.send_post_commit_result(sent, post, failed);
        }
    }
}
