//! Replays a session's log to a subscription that sets `from_cursor` (protocol §4).
//!
//! A replay is sent to the live streams outside the log's order, one page at a time. It waits until all of them have
//! written the previous page. It also waits while no stream is live, and while at least half of the allowed deliveries
//! are pending. A restart ends it without `event.replayed`, and the client must then ask again from its last cursor.
//!
//! Invariant: a replay ends at the log position where it was requested. A new subscription begins to match there, so it
//! receives each event once.

use std::sync::Arc;

use crate::engine::service::CoreId;
use crate::protocol::core_ownership::CoreMask;
use crate::store::Edit;

use super::attempts;
use super::ledger::LedgerEntry;
use super::ledger::rows;
use super::log_lookup::{self, LogRead, LoggedEvent};
use super::matching::subject;
use super::routing::{self, expires_at};
use super::session_table::session::start_lease;
use super::session_table::wait_clock::WaitReading;
use super::state::OwnerState;
use crate::protocol::moment::{Moment, unix_millis};
use crate::sessions::delivery_mode::DeliveryMode;
use crate::sessions::event::{DeliveryStamp, SessionEvent};
use crate::sessions::mail::SessionRef;
use crate::sessions::pending::{Pending, PendingKey};
use crate::sessions::relay_events;

#[derive(Debug)]
pub(crate) struct LogReplay {
    session: SessionRef,
    /// The number of the subscription.
    subscription: u32,
    /// The subscription request.
    cause: Arc<SessionEvent>,
    /// The sequence that `from_cursor` names.
    after: u64,
    /// The remaining sequences are `next..end`.
    next: u64,
    end: u64,
    /// The number of events replayed. `last` is the sequence of the latest.
    replayed: u64,
    last: u64,
    /// The cores whose streams have not written the last page.
    undrained: CoreMask,
    /// Whether the subscription has been confirmed to the client.
    is_confirmed: bool,
    /// The highest sequence that was no longer retained.
    gap: Option<u64>,
    /// Whether the log has been checked for the event at `after`.
    is_start_checked: bool,
    /// The start of its delay (`session_table/wait_clock.rs`).
    delayed_from: WaitReading,
    /// The ascending sequences that were pending with an expiry at its start. Their own timers make their dead letters.
    expiring: Vec<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReplayProgress {
    /// It can continue at once.
    On,
    /// It waits for a stream, an ack, the database or an output grant.
    Waits,
    /// It has ended.
    Over,
}

impl LogReplay {
    /// Creates a replay of the sequences between `after` and `end`, both exclusive.
    #[must_use]
    pub(crate) fn new(
        session: SessionRef,
        subscription: u32,
        cause: Arc<SessionEvent>,
        after: u64,
        end: u64,
        delayed_from: WaitReading,
    ) -> Self {
        let next = after + 1;
        let undrained = CoreMask::NONE;
        Self {
            session,
            subscription,
            cause,
            after,
            next,
            end,
            replayed: 0,
            last: after,
            undrained,
            is_confirmed: false,
            gap: None,
            is_start_checked: false,
            delayed_from,
            expiring: Vec::new(),
        }
    }

    /// Records the subscription's expiring deliveries, so that the replay does not give them a second dead letter.
    pub(super) fn record_expiring_deliveries(&mut self, state: &mut OwnerState) {
        let Some(session) = state.table.get(self.session) else { return };
        let deliveries = &session.deliveries;
        let keys = deliveries.page(PendingKey { sequence: self.next, subscription: 0 }, self.end, deliveries.len());
        state.spent += keys.len();

        for key in keys {
            if key.subscription == self.subscription && deliveries.get(key).is_some_and(Pending::expires) {
                self.expiring.push(key.sequence);
            }
        }
    }

    pub(crate) const fn target_subscription(&self) -> (SessionRef, u32) {
        (self.session, self.subscription)
    }

    /// Records that the session's streams on `core` have emptied their write queues.
    pub(crate) fn on_streams_drained(&mut self, session: SessionRef, core: CoreId) {
        if self.session == session {
            self.undrained.remove(core);
        }
    }

    /// Lets the replay start if this is its subscription, which is now stored.
    pub(crate) fn on_subscription_stored(&mut self, session: SessionRef, subscription: u32) {
        self.is_confirmed |= (self.session, self.subscription) == (session, subscription);
    }

    /// Replays at most one event.
    pub(crate) fn replay_next_event(&mut self, state: &mut OwnerState, at: Moment) -> ReplayProgress {
        let Some(session) = state.table.get(self.session) else { return ReplayProgress::Over };
        let is_wanted = session.subscriptions.get(&self.subscription).is_some_and(|known| !known.is_over);
        if !is_wanted {
            return ReplayProgress::Over;
        }

        if !session.streams.has_live() {
            self.undrained = CoreMask::NONE;
            return ReplayProgress::Waits;
        }
        let has_capacity = session.deliveries.len() < state.shared.limits.session_pending_max.div_ceil(2);
        if !self.is_confirmed || !self.undrained.is_empty() || !has_capacity {
            return ReplayProgress::Waits;
        }

        let delay = session.wait_clock.delay_since(self.delayed_from, at.now);

        // Below the start of the log, the database may still have events that are pending.
        let sequence = self.next;
        let oldest = session.oldest();
        if !self.is_start_checked {
            let Some(is_skipped) = log_lookup::is_sequence_missing_from_log(state, at, self.session, self.after) else {
                return ReplayProgress::Waits;
            };
            self.gap = is_skipped.then(|| log_lookup::next_possible_sequence(state, self.session, self.after) - 1);
            self.is_start_checked = true;
        }

        if sequence >= self.end {
            self.emit_replayed_event(state, at);
            return ReplayProgress::Over;
        }

        // If an ack could not be stored, its delivery returns and would collide with the replayed one.
        let key = PendingKey { sequence, subscription: self.subscription };
        if state.ledger.is_delivery_ack_unstored(self.session, key) {
            return ReplayProgress::Waits;
        }

        let posted = log_lookup::read_event(state, at, self.session, sequence);
        let next = log_lookup::next_possible_sequence(state, self.session, sequence);
        let missing_from = match posted {
            LogRead::Loading => return ReplayProgress::Waits,
            LogRead::Missing => sequence,
            LogRead::Available(logged) => {
                if state.table.pause_streams_if_window_full(self.session, logged.event.json().len()) {
                    return ReplayProgress::Waits;
                }

                let was_pending = self.expiring.binary_search(&sequence).is_ok();
                if !logged.is_expired || (!was_pending && logged.was_valid_before_delay(at, delay)) {
                    self.replay_event(state, at, key, &logged);
                } else {
                    state.count_skipped_expired_event();
                }
                sequence + 1
            }
        };

        if missing_from < next.min(oldest).min(self.end) {
            self.gap = Some(next.min(oldest).min(self.end) - 1);
        }
        self.next = next;
        ReplayProgress::On
    }

    /// Delivers an event again if the subscription matches it. A delivery that is still pending keeps its attempts.
    fn replay_event(&mut self, state: &mut OwnerState, at: Moment, key: PendingKey, logged: &LoggedEvent) {
        let sequence = key.sequence;
        let event = &logged.event;
        let Some(session) = state.table.get_mut(self.session) else { return };
        let subscription = session.subscriptions.get_mut(&self.subscription);
        let Some(subscription) = subscription.filter(|known| known.filter.matches(&subject(event))) else { return };

        subscription.last_sequence = subscription.last_sequence.max(sequence);
        let mode = if event.is_trackable() { subscription.mode } else { DeliveryMode::BestEffort };
        let is_queued = mode.is_tracked() && session.deliveries.queues().options(self.subscription).is_some();
        let previous = std::mem::replace(&mut self.last, sequence);
        self.replayed += 1;

        if session.deliveries.get(key).is_some() {
            if !is_queued {
                attempts::send_attempt(state, at, self.session, key, logged, None);
            }
            return state.table.refresh_session_timer_and_accounting(self.session);
        }

        let mut attempt = None;
        if mode.is_tracked() {
            let pending = Pending::new(event.id(), event.retry().unwrap_or_default(), expires_at(event, at), previous);
            session.deliveries.track(key, pending.with_arrival_time(unix_millis(at.time)));
            if !is_queued {
                attempt = start_lease(&mut session.deliveries, key, event, at).map(|(_, stamp)| stamp);
            }
            if let Some(pending) = session.deliveries.get(key) {
                let track = Edit::Track(rows::pending(session.incarnation, key, pending, event));
                state.ledger.add_edit(Edit::SaveEvent(rows::event(session, event, sequence, mode, at)), None);
                state.ledger.add_edit(track, Some(LedgerEntry::Tracked(self.session, key)));
            }
        }

        // A tracked event that expired during a wait for an output grant is left to its timer.
        let becomes_dead_letter = mode.is_tracked() && logged.is_expired;
        let cursor = session.cursor(sequence);
        let stamp = DeliveryStamp { mode, place: Some((sequence, &cursor)) };
        if !is_queued
            && !becomes_dead_letter
            && state.table.queue_live_event(self.session, event, false, &stamp, attempt)
                >= state.shared.limits.page_bytes()
            && let Some(session) = state.table.get_mut(self.session)
        {
            self.undrained = session.streams.request_write_confirmation();
        }
        state.table.refresh_session_timer_and_accounting(self.session);
    }

    fn emit_replayed_event(&self, state: &mut OwnerState, at: Moment) {
        let Some(session) = state.table.get(self.session) else { return };
        let from = session.cursor(self.after);
        let to = session.cursor(self.last);
        let earliest = self.gap.map(|sequence| session.cursor(sequence));
        let payload = relay_events::replayed_payload(&from, &to, self.replayed, earliest.as_deref());
        routing::queue_relay_event(state, at, self.session, "event.replayed", Some(&self.cause), &payload);
    }
}
