//! Builds the pages that a stream reads until it is live (protocol §2, §5).
//!
//! A stream first gets the pending deliveries before its position, then the log from there. Each page starts with the
//! retries that became due meanwhile. An event sent out of log order has no id, so that the client's position never
//! moves back.
//!
//! If `Last-Event-ID` names an event that is not in the log, such as `event.redelivered` or a repeated `session.ready`,
//! the stream skips acknowledged and dead-lettered events. Events that follow a tracked one wait until it is on disk,
//! to keep the log's order, unless it is a work queue's task. Resending pending events to a new stream changes no
//! timeout or backoff.
//!
//! Invariants: live text is flushed before a page is built, so the last page ends where live text starts. A page that
//! waits for the database blocks no other session.

use std::sync::Arc;

use crate::engine::service::{ConnId, CoreId};
use crate::store::Edit;
use crate::wire::http1::StreamFraming;
use crate::wire::sse::{self, EventId};

use super::attempts::queue_dispatch;
use super::log_lookup::{self, IdLookup, LogRead, LoggedEvent};
use super::session_table::session::{OpenSession, SessionStage, start_lease};
use super::session_table::sse_message::{BESIDE_THE_LOG, write_event};
use super::state::OwnerState;
use crate::protocol::moment::{Moment, unix_millis};
use crate::sessions::delivery_mode::DeliveryMode;
use crate::sessions::event::{AttemptStamp, DeliveryStamp, EventMember, SessionEvent};
use crate::sessions::mail::{LogPage, LogPosition, SessionRef};
use crate::sessions::output_window::LARGE_BYTES;
use crate::sessions::pending::PendingKey;
use crate::sessions::relay_events;

/// Events examined for one page. Skipped events add no bytes, so the page size alone does not limit the work.
const EVENTS_PER_PAGE: usize = 1024;

/// The state for building one stream's next page.
#[derive(Debug)]
pub(super) struct LogReader {
    session: SessionRef,
    core: CoreId,
    conn: ConnId,
    place: LogPosition,
    /// The `Last-Event-ID` whose position has yet to be found.
    resume_id: Option<Box<[u8]>>,
    /// The page so far.
    text: Vec<u8>,
}

enum PageProgress {
    /// An event was written or skipped.
    On,
    /// The next event is being read from the database, or waits for an output grant.
    Loading,
    /// The stream has caught up.
    Over,
}

impl LogReader {
    /// Creates the reader for a stream that has just attached.
    #[must_use]
    pub(super) fn for_new_stream(
        state: &mut OwnerState,
        at: Moment,
        session: SessionRef,
        (core, conn): (CoreId, ConnId),
        last_event_id: Option<Box<[u8]>>,
    ) -> Self {
        if let Some(open) = state.table.get_mut(session) {
            let next = open.first_unreadable_sequence();
            if let Some(attached) = open.streams.get_mut((core, conn)) {
                attached.attached_at_sequence = next;
            }
        }

        let place = LogPosition::beginning(0);
        let mut reader = Self { session, core, conn, place, resume_id: last_event_id, text: Vec::new() };
        if reader.resume_id.is_none() {
            reader.choose_start_position(state, at);
        }
        reader
    }

    /// Creates the reader for a stream that continues at `place`.
    #[must_use]
    pub(super) const fn from_position(session: SessionRef, (core, conn): (CoreId, ConnId), place: LogPosition) -> Self {
        Self { session, core, conn, place, resume_id: None, text: Vec::new() }
    }

    #[must_use]
    pub(super) const fn conn(&self) -> (CoreId, ConnId) {
        (self.core, self.conn)
    }

    #[must_use]
    pub(super) const fn session(&self) -> SessionRef {
        self.session
    }

    /// Builds the next page. Returns `None` while it waits for the database or an output grant.
    pub(super) fn build_next_page(&mut self, state: &mut OwnerState, at: Moment) -> Option<LogPage> {
        if matches!(self.write_missed_retries(state, at), PageProgress::Loading) {
            return self.partial_page(state);
        }

        // Small events never wait for the output window, but full pages of them for many streams would overflow it.
        let mut bytes_max = state.shared.limits.page_bytes();
        if !state.table.has_output_capacity() {
            bytes_max = bytes_max.min(LARGE_BYTES / 2);
        }

        let mut examined = 0;
        let next = loop {
            examined += 1;
            state.spent += 1;
            if self.text.len() >= bytes_max || examined > EVENTS_PER_PAGE {
                break Some(self.place);
            }
            match self.write_next_event(state, at) {
                PageProgress::On => {}
                PageProgress::Over => break None,
                PageProgress::Loading => return self.partial_page(state),
            }
        };
        Some(LogPage { text: std::mem::take(&mut self.text), next })
    }

    /// Ends the page early if the session waits for an output grant, because the page's attempts have already begun.
    fn partial_page(&mut self, state: &OwnerState) -> Option<LogPage> {
        if self.text.is_empty() || !state.table.get(self.session)?.awaits_output_grant() {
            return None;
        }
        Some(LogPage { text: std::mem::take(&mut self.text), next: Some(self.place) })
    }

    /// Positions a stream that has no `Last-Event-ID`. A session's first stream starts at the oldest event, others at
    /// the end.
    fn choose_start_position(&mut self, state: &mut OwnerState, at: Moment) {
        let Some(open) = state.table.get(self.session) else { return };
        let first = open.oldest();
        let next = open.first_unreadable_sequence();

        if open.stage == SessionStage::Opened {
            let is_trimmed = first > open.begins;
            self.place = LogPosition::beginning(first);
            if is_trimmed {
                self.write_replay_exhausted(state, at);
                self.write_session_ready(state, at, None);
            }
            return;
        }

        let newest = match (next > first).then(|| log_lookup::inspect_event(state, at, self.session, next - 1)) {
            Some(LogRead::Available(newest)) => Some(newest),
            Some(LogRead::Loading | LogRead::Missing) | None => None,
        };
        let cursor = self.session_if_own_reports_only(state).map(|open| open.cursor(next - 1));
        let newest = newest.as_ref().map(|newest| cursor.as_deref().unwrap_or(newest.event.id()));
        if let Some(text) = newest {
            // An id without data sets a browser's resume position but fires no event.
            let id = EventId { text, numbers: &[] };
            sse::encode_id(&mut self.text, StreamFraming::UntilClose, id);
        }

        self.place = LogPosition::beginning(next);
        self.write_session_ready(state, at, newest);
    }

    /// Returns the session if this stream has `worker_events=own` (`session_table/worker_reports.rs`).
    fn session_if_own_reports_only<'a>(&self, state: &'a OwnerState) -> Option<&'a OpenSession> {
        state.table.get(self.session).filter(|open| open.streams.name_if_own_reports_only(self.conn()).is_some())
    }

    /// Writes the `replay-exhausted` comment, with the oldest event's id if it is available.
    fn write_replay_exhausted(&mut self, state: &mut OwnerState, at: Moment) {
        let first = state.table.get(self.session).map_or(0, OpenSession::oldest);
        let oldest = match log_lookup::inspect_event(state, at, self.session, first) {
            LogRead::Available(oldest) => format!("replay-exhausted {}", oldest.event.id()),
            LogRead::Loading | LogRead::Missing => "replay-exhausted".to_owned(),
        };
        sse::encode_comment(&mut self.text, StreamFraming::UntilClose, oldest.as_bytes());
    }

    /// Writes a copy of `session.ready` for this stream only. It carries the stream's position, because some clients
    /// ignore an id without data. Without a `newest` event, its own id gives the position.
    fn write_session_ready(&mut self, state: &mut OwnerState, at: Moment, newest: Option<&str>) {
        let Some(open) = state.table.get(self.session) else { return };
        let name = Arc::clone(&open.name);
        let heartbeat = open.heartbeat;
        let payload =
            relay_events::capabilities_payload(open.version, &name, heartbeat, state.shared.limits.body_bytes_max);
        let cursor = open.cursor(self.place.log_from.saturating_sub(1));
        let ready = state.announcer.build_event_outside_log("session.ready", &name, &cursor, &payload, at.time);
        write_event(&mut self.text, &ready, newest.or(Some(ready.id())), &BESIDE_THE_LOG, None, open.version);
    }

    /// Finds the position of `Last-Event-ID`. The id of an event that was sent outside the log contains a cursor, so it
    /// needs no search. A stream with `worker_events=own` may also give a plain cursor.
    fn find_last_event_id(&self, state: &mut OwnerState, at: Moment, id: &str) -> IdLookup {
        let plain = self.session_if_own_reports_only(state).and_then(|open| open.parse_cursor(id));
        let embedded = relay_events::cursor_from_event_id(id);
        let sequence = plain.or_else(|| state.table.get(self.session)?.parse_cursor(embedded?));
        match sequence.map(|sequence| log_lookup::is_sequence_missing_from_log(state, at, self.session, sequence)) {
            Some(None) => return IdLookup::Loading,
            Some(Some(true)) => return IdLookup::NotFound,
            Some(Some(false)) | None => {}
        }
        if let Some(sequence) = plain {
            return IdLookup::At(sequence);
        }
        if let Some(open) = state.table.get_mut(self.session)
            && let Some(sequence) = sequence
            && let Some(attached) = open.streams.get_mut(self.conn())
        {
            attached.skips_settled_below = open.log.next();
            return IdLookup::At(sequence);
        }

        let found = log_lookup::find_event_by_id(state, at, self.session, id);
        if found == IdLookup::NotFound && self.session_if_own_reports_only(state).is_some() {
            return state.table.sequence_before_run(self.session, id).map_or(found, IdLookup::At);
        }
        found
    }

    /// Writes the retries that became due for events which this stream has passed, until the page is full.
    fn write_missed_retries(&mut self, state: &mut OwnerState, at: Moment) -> PageProgress {
        let Some(open) = state.table.get_mut(self.session) else { return PageProgress::Over };
        let mut missed = std::mem::take(&mut open.missed);
        missed.sort_by_key(|key| std::cmp::Reverse(*key));
        let mut progress = PageProgress::On;
        while self.text.len() < state.shared.limits.page_bytes()
            && let Some(&key) = missed.last().filter(|key| key.sequence < self.place.pending_from)
        {
            let pending = state.table.get(self.session).and_then(|open| open.deliveries.get(key));
            if pending.is_some_and(|pending| pending.next_retry_at().is_none()) {
                progress = self.write_pending_event(state, at, key.sequence);
                if matches!(progress, PageProgress::Loading) {
                    break;
                }
            }
            missed.pop();
        }
        if let Some(open) = state.table.get_mut(self.session) {
            open.missed = missed;
        }
        progress
    }

    /// Returns whether the stream must receive a logged event for which no attempt was begun or repeated.
    fn should_send_event(&self, state: &mut OwnerState, at: Moment, sequence: u64, logged: &LoggedEvent) -> bool {
        let Some(open) = state.table.get_mut(self.session) else { return false };
        let Some(attached) = open.streams.get_mut(self.conn()) else { return false };
        let event = &logged.event;

        let mut delay = open.wait_clock.delay_since(attached.delayed_from, at.now);
        // Backpressure on the event's POST has cost only the streams that were open at the time.
        if sequence >= attached.attached_at_sequence {
            delay += open.expiry_notes.intake_delay(sequence);
        }

        let skips_settled = sequence < attached.skips_settled_below;
        if logged.is_expired
            && (!logged.was_valid_before_delay(at, delay)
                || (logged.mode.is_tracked() && open.expires_as_dead_letter(sequence)))
        {
            state.count_skipped_expired_event();
            return false;
        }

        if logged.mode.is_tracked() {
            // Only a work queue's task is readable before its commit, and that queue may have been cancelled since.
            let is_task = open.deliveries.awaits_commit(sequence)
                || queue_dispatch::is_delivered_only_by_work_queues(open, event);
            return !skips_settled && !is_task;
        }

        // The notice of an earlier timeout would make a client give up the session that it has just reopened.
        let is_timeout = matches!(event.kind(), "session.closed" | "session.error")
            && event.source() == relay_events::SOURCE
            && event.member(EventMember::SessionId) == Some(&*open.name);
        !is_timeout || (open.has_ended() && sequence + 1 == open.log.next())
    }

    fn write_next_event(&mut self, state: &mut OwnerState, at: Moment) -> PageProgress {
        if let Some(id) = &self.resume_id {
            let seen = self.find_last_event_id(state, at, std::str::from_utf8(id).unwrap_or_default());
            if seen == IdLookup::Loading {
                return PageProgress::Loading;
            }
            self.resume_id = None;
            self.place = LogPosition::beginning(match seen {
                IdLookup::At(sequence) => sequence + 1,
                IdLookup::NotFound | IdLookup::Loading => state.table.get(self.session).map_or(0, OpenSession::oldest),
            });
            if seen == IdLookup::NotFound {
                self.write_replay_exhausted(state, at);
            }
        }

        let Some(open) = state.table.get(self.session) else { return PageProgress::Over };
        // A stream that skips evicted events must not skip held ones, which it gets when it is live.
        let end = open.first_unreadable_sequence();
        self.place =
            LogPosition { pending_from: self.place.pending_from.min(end), log_from: self.place.log_from.min(end) };

        let LogPosition { pending_from, log_from } = self.place;
        if pending_from < log_from {
            let first = open.deliveries.next_broadcast_sequence(pending_from);
            let Some(first) = first.filter(|first| *first < log_from) else {
                self.place.pending_from = log_from;
                return PageProgress::On;
            };
            return self.write_pending_event(state, at, first);
        }

        if log_from < end {
            return self.write_logged_event(state, at, log_from);
        }
        PageProgress::Over
    }

    /// Writes a pending event that precedes the stream's position in the log.
    fn write_pending_event(&mut self, state: &mut OwnerState, at: Moment, sequence: u64) -> PageProgress {
        let LoggedEvent { event, mode, .. } = match log_lookup::read_event(state, at, self.session, sequence) {
            LogRead::Available(logged) => *logged,
            LogRead::Loading => return PageProgress::Loading,
            LogRead::Missing => {
                log_lookup::drop_deliveries_of_lost_event(state, self.session, sequence);
                return PageProgress::On;
            }
        };
        if let Some(attempt) = self.begin_attempts_and_write_redelivered(state, at, sequence, &event)
            && let Some(open) = state.table.get(self.session)
        {
            let cursor = open.cursor(sequence);
            // A replay may track an event that was first logged as best effort.
            let stamp = DeliveryStamp { mode: mode.max(DeliveryMode::AtLeastOnce), place: Some((sequence, &cursor)) };
            write_event(&mut self.text, &event, None, &stamp, Some(attempt), open.version);
        }
        self.place.pending_from = self.place.pending_from.max(sequence + 1);
        PageProgress::On
    }

    /// Writes the next event of the log.
    fn write_logged_event(&mut self, state: &mut OwnerState, at: Moment, sequence: u64) -> PageProgress {
        let first = state.table.get(self.session).map_or(0, OpenSession::oldest);
        if sequence < first {
            // Trimmed while the stream was reading.
            let notes = self.session_if_own_reports_only(state).and_then(|open| open.personal_events.as_ref());
            if !notes.is_some_and(|notes| notes.covers_gap(sequence, first)) {
                self.write_replay_exhausted(state, at);
            }
            self.place.log_from = first;
            return PageProgress::On;
        }

        let is_own_report = state.table.is_own_report(self.session, self.conn(), sequence);
        // A replay from a cursor may have made the report a pending delivery.
        let is_pending = |open: &OpenSession| open.deliveries.next_broadcast_sequence(sequence) == Some(sequence);
        if is_own_report == Some(false) && !state.table.get(self.session).is_some_and(is_pending) {
            self.place = LogPosition { pending_from: sequence + 1, log_from: sequence + 1 };
            return PageProgress::On;
        }

        match log_lookup::read_event(state, at, self.session, sequence) {
            LogRead::Loading => return PageProgress::Loading,
            LogRead::Available(logged) => {
                // A redriven event has an attempt even if it has expired.
                let attempt = self.begin_attempts_and_write_redelivered(state, at, sequence, &logged.event);
                if (attempt.is_some() || self.should_send_event(state, at, sequence, &logged))
                    && let Some(open) = state.table.get(self.session)
                {
                    let cursor = open.cursor(sequence);
                    let stamp = DeliveryStamp { mode: logged.mode, place: Some((sequence, &cursor)) };
                    let id = if is_own_report == Some(true) { &cursor } else { logged.event.id() };
                    write_event(&mut self.text, &logged.event, Some(id), &stamp, attempt, open.version);
                }
            }
            LogRead::Missing => {}
        }

        let next = log_lookup::next_possible_sequence(state, self.session, sequence);
        self.place = LogPosition { pending_from: next, log_from: next };
        PageProgress::On
    }

    /// Begins or repeats the attempts of an event that is about to be written, and writes `event.redelivered` for each
    /// that was sent before. Returns the highest of these attempts.
    fn begin_attempts_and_write_redelivered(
        &mut self,
        state: &mut OwnerState,
        at: Moment,
        sequence: u64,
        event: &SessionEvent,
    ) -> Option<AttemptStamp> {
        let session = state.table.get_mut(self.session)?;
        let before = PendingKey { sequence, subscription: 0 };
        let mut highest = None;
        for key in session.deliveries.page(before, sequence, session.subscriptions.len() + 1) {
            if !session.deliveries.queues().is_delivered_to_every_stream(key) {
                continue;
            }

            let before = session.deliveries.get(key).map_or(0, |pending| pending.attempts());
            let at_ms = unix_millis(at.time);
            let Some((attempt, lease)) = start_lease(&mut session.deliveries, key, event, at) else { continue };
            highest = highest.max(Some(lease));
            session.last_traffic = at.now;
            state.metrics.session_retries.add(u64::from(attempt.is_retry(before)));

            let delivery = session.deliveries.get(key).zip(session.subscriptions.get(&key.subscription));
            let Some((pending, subscription)) = delivery else { continue };
            if attempt.again {
                let payload = relay_events::redelivered_payload(pending.event_id(), &subscription.id, attempt.number);
                let cursor = session.cursor(self.place.log_from.saturating_sub(1));
                let notice = state.announcer.build_event_outside_log(
                    "event.redelivered",
                    &session.name,
                    &cursor,
                    &payload,
                    at.time,
                );
                write_event(&mut self.text, &notice, None, &BESIDE_THE_LOG, None, session.version);
            }

            state.ledger.add_edit_retried_until_stored(Edit::Attempt {
                session: session.incarnation,
                sequence,
                subscription: key.subscription,
                attempts: attempt.number,
                at_ms,
            });
        }

        state.table.refresh_session_timer_and_accounting(self.session);
        highest
    }
}
