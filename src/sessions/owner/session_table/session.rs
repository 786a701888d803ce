//! The state and timers of one session (protocol §2).

use std::collections::{BTreeMap, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use crate::base::time::{Deadline, Now};
use crate::limits::{Limits, SESSION_BYTES};
use crate::store::EventRow;
use crate::wire::json::write_number;

use super::attached_streams::AttachedStreams;
use super::expiry_notes::ExpiryNotes;
use super::pacing::HeldEvents;
use super::session_log::SessionLog;
use super::wait_clock::WaitClock;
use super::worker_reports::PersonalEvents;
use crate::protocol::moment::{Moment, unix_millis};
use crate::sessions::delivery_mode::DeliveryMode;
use crate::sessions::endpoints::LOCAL;
use crate::sessions::event::{AttemptStamp, EnvelopeVersion, SessionEvent};
use crate::sessions::filter::SessionFilter;
use crate::sessions::mail::SessionName;
use crate::sessions::pending::scheduler::FleetHealth;
use crate::sessions::pending::worker_eligibility::WorkerId;
use crate::sessions::pending::{Attempt, Deliveries, PendingKey};
use crate::sessions::relay_events::REPLAY_WINDOW;

/// The memory charged for a pending delivery, including its event id.
pub(crate) const PENDING_BYTES: usize = 256;

/// Replayable history is trimmed in steps of at most this duration.
pub(crate) const STEP_TIME: Duration = Duration::from_secs(900);

/// A session's lifecycle state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SessionStage {
    /// No stream has attached yet.
    Opened,
    /// A stream has attached.
    Ready,
    /// Lookups no longer find it, and its pending deliveries are becoming dead letters.
    Ending,
    /// Its last event has been sent. It remains until its streams close.
    Over,
}

/// One session.
#[derive(Debug)]
pub(crate) struct OpenSession {
    /// Its `session_id`.
    pub name: Arc<str>,
    /// Its tenant, if it has one.
    pub(crate) tenant: Option<Arc<str>>,
    /// A random number that distinguishes it from other sessions of the same name.
    pub(crate) incarnation: u64,
    /// The creation time, in Unix milliseconds.
    pub(crate) created_at_ms: u64,
    /// Its lifecycle state.
    pub(crate) stage: SessionStage,
    /// The heartbeat interval of its streams.
    pub(crate) heartbeat: Duration,
    /// The first sequence of its log in this process.
    pub(crate) begins: u64,
    /// Its newest events.
    pub log: SessionLog,
    /// Its subscriptions, by number.
    pub subscriptions: BTreeMap<u32, SessionSubscription>,
    /// The memory charged for its subscriptions.
    pub(crate) subscription_bytes: usize,
    /// The number of its next subscription.
    pub(crate) next_subscription: u32,
    /// Its pending deliveries.
    pub(crate) deliveries: Deliveries,
    /// Retries that became due while no stream was live. The next pages include them.
    pub(crate) missed: Vec<PendingKey>,
    /// Its streams.
    pub streams: AttachedStreams,
    /// The stored limit below which sequences may have been used, or 0 if the session is not stored.
    pub reserved: u64,
    /// The sequence from which its whole log is stored.
    pub(crate) replayable_since: Option<u64>,
    /// Checkpoints for trimming the stored log: a time, and the next sequence at that time.
    pub(crate) steps: VecDeque<(Now, u64)>,
    /// When it was last opened, posted to, or left by a stream.
    pub(crate) last_client: Now,
    /// When an event was last posted or sent.
    pub(crate) last_traffic: Now,
    /// It does not time out before this, so that clients can reconnect after a restart.
    pub(crate) stays_until: Deadline,
    /// The cached result of its last database read.
    pub(crate) fetched: FetchedEvents,
    /// Its due deliveries wait until then, because dead letters cannot be written.
    pub(crate) held_until: Deadline,
    /// Set while the session has timed out and is kept for its tracked subscriptions.
    pub(crate) dormancy: Option<Dormancy>,
    /// The version in which its streams get events.
    pub(crate) version: EnvelopeVersion,
    pub(crate) is_version_unsaved: bool,
    /// A client has asked for `version`, or resumed a stream in it, since the session last lost all its streams.
    pub(crate) is_version_chosen: bool,
    /// Its replayable history from before the last restart, oldest first.
    pub(crate) restored: VecDeque<HistorySpan>,
    /// The highest sequence that a live stream may have received with an `id:` line.
    pub(crate) last_shown: u64,
    /// The end of its log that waits for a commit or an output grant.
    pub(crate) held: HeldEvents,
    /// The time that it has spent waiting for output grants.
    pub(crate) wait_clock: WaitClock,
    pub(crate) expiry_notes: ExpiryNotes,
    /// Set once it has had a stream with `worker_events=own`.
    pub(crate) personal_events: Option<Box<PersonalEvents>>,
    /// Oldest first.
    pub(crate) superseded: Vec<SupersededRequest>,
    pub(super) recorded: TableRecord,
}

/// The values under which the session table last indexed and counted a session.
#[derive(Debug, Default)]
pub(super) struct TableRecord {
    /// The log's size.
    pub(super) log_bytes: usize,
    /// The memory charged for the session, excluding its log.
    pub(super) bytes: usize,
    /// The number of pending deliveries in the metrics.
    pub(super) pending: usize,
    /// The subscriptions and bytes in the totals for dormant sessions.
    pub(super) dormant: (usize, usize),
    /// The session's timer.
    pub(super) wakes_at: Option<Deadline>,
    /// Since when the oldest ready task has waited.
    pub(super) waiting_since_ms: Option<u64>,
}

/// An earlier request for a subscription, with other options than the current one (`subscriptions/updates.rs`).
#[derive(Debug)]
pub(crate) struct SupersededRequest {
    /// The subscription's number.
    pub(crate) subscription: u32,
    /// The number of its own row in the database.
    pub(crate) row: u32,
    pub(crate) id: Box<str>,
    pub(crate) source: Box<str>,
    pub(crate) posted: Box<str>,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Dormancy {
    /// When its last client left, in Unix milliseconds.
    pub(crate) since_ms: u64,
    pub(crate) expires_at: Deadline,
}

/// Consecutive events of a replayable log that leave the replay window together.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HistorySpan {
    /// The first sequence after the span.
    pub(crate) end: u64,
    pub(crate) expires_at: Deadline,
    /// The number of events in this span and all later restored ones.
    pub(crate) events_from_here: u64,
}

/// One subscription.
#[derive(Debug)]
pub(crate) struct SessionSubscription {
    /// Its `subscription_id`.
    pub id: Box<str>,
    /// The subscriber's `source`.
    pub source: Box<str>,
    /// Its filter.
    pub filter: SessionFilter,
    /// The payload of its request, as posted.
    pub posted: Box<str>,
    /// Its delivery mode.
    pub mode: DeliveryMode,
    /// The creation time, in Unix milliseconds.
    pub(crate) created_at_ms: u64,
    /// The highest sequence delivered to it.
    pub(crate) last_sequence: u64,
    /// Whether it has ended. Its pending deliveries are then becoming dead letters.
    pub(crate) is_over: bool,
}

/// A session's cache of events read from the database.
#[derive(Debug, Default)]
pub(crate) struct FetchedEvents {
    /// Whether a read is in flight or waits to be retried. Due deliveries wait for it.
    pub(crate) is_coming: bool,
    /// When a failed read is retried.
    pub(crate) again_at: Option<Deadline>,
    /// The sequences that `rows` covers.
    pub(crate) sequences: Range<u64>,
    /// The events found.
    pub(crate) rows: Vec<EventRow>,
    /// The last event id that was searched for, and its sequence if found.
    pub(crate) sought: Option<(String, Option<u64>)>,
}

impl SessionSubscription {
    /// Returns the memory charged for the subscription, including its posted and its parsed filter.
    #[must_use]
    pub(crate) fn bytes(&self) -> usize {
        Self::footprint_for_request(&self.posted, &self.source)
    }

    /// Returns the memory charged for a subscription with this payload and source.
    #[must_use]
    pub(crate) const fn footprint_for_request(posted: &str, source: &str) -> usize {
        512 + 4 * posted.len() + source.len()
    }
}

impl OpenSession {
    /// Creates a session whose log starts at the sequence `begins`.
    #[must_use]
    pub(crate) fn new(wanted: SessionName, heartbeat: Duration, begins: u64, at: Moment) -> Self {
        Self {
            incarnation: RandomState::new().hash_one(&wanted.name),
            name: wanted.name,
            tenant: wanted.tenant,
            created_at_ms: unix_millis(at.time),
            stage: SessionStage::Opened,
            heartbeat,
            begins,
            log: SessionLog::new(begins),
            recorded: TableRecord::default(),
            subscriptions: BTreeMap::new(),
            subscription_bytes: 0,
            next_subscription: 1,
            deliveries: Deliveries::default(),
            missed: Vec::new(),
            streams: AttachedStreams::default(),
            reserved: 0,
            replayable_since: None,
            steps: VecDeque::new(),
            last_client: at.now,
            last_traffic: at.now,
            stays_until: Deadline(0),
            fetched: FetchedEvents::default(),
            held_until: Deadline(0),
            dormancy: None,
            restored: VecDeque::new(),
            last_shown: 0,
            version: EnvelopeVersion::V01,
            is_version_unsaved: false,
            is_version_chosen: false,
            held: HeldEvents::default(),
            wait_clock: WaitClock::default(),
            expiry_notes: ExpiryNotes::default(),
            personal_events: None,
            superseded: Vec::new(),
        }
    }

    /// Returns the lowest sequence of the log that is in memory or stored for replay.
    #[must_use]
    pub(crate) fn oldest(&self) -> u64 {
        self.replayable_since.map_or(self.log.first(), |since| since.min(self.log.first()))
    }

    /// Returns the first sequence that streams may not read yet.
    pub(crate) fn first_unreadable_sequence(&self) -> u64 {
        self.held.first_held_event().map_or(self.log.next(), |(delivery, _)| delivery.sequence)
    }

    /// Returns whether the session is ending or over.
    #[must_use]
    pub(crate) const fn has_ended(&self) -> bool {
        matches!(self.stage, SessionStage::Ending | SessionStage::Over)
    }

    /// Returns whether this is the default session, which never times out.
    #[must_use]
    pub(crate) fn is_local(&self) -> bool {
        &*self.name == LOCAL
    }

    /// Returns when the session times out if no stream attaches.
    #[must_use]
    pub(crate) fn reconnect_grace_deadline(&self, limits: &Limits) -> Option<Deadline> {
        let is_left = !self.is_local() && self.streams.is_empty();
        is_left.then(|| self.last_client.after(limits.session_grace_time).max(self.stays_until))
    }

    /// Returns when the session times out if no event arrives. A session with a stream and a subscription is not idle.
    #[must_use]
    pub(crate) fn idle_deadline(&self, limits: &Limits) -> Option<Deadline> {
        let is_subscribed = !self.subscriptions.is_empty();
        let is_listening = !self.streams.is_empty() && (is_subscribed || !self.held.is_empty());
        if is_listening || self.is_local() || limits.session_idle_time.is_zero() {
            return None;
        }

        // A subscriber's idle time begins when its stream ends, so that it can reconnect.
        let idle_since = if is_subscribed { self.last_traffic.max(self.last_client) } else { self.last_traffic };
        Some(idle_since.after(limits.session_idle_time).max(self.stays_until))
    }

    /// Returns whether a client is known to depend on the current envelope version.
    pub(crate) fn is_envelope_version_in_use(&self) -> bool {
        let is_chosen = self.is_version_chosen || self.version != EnvelopeVersion::default();
        !self.subscriptions.is_empty() || (is_chosen && !self.streams.is_empty())
    }

    /// Returns whether the session is queued to send a large event (`pacing.rs`).
    pub(crate) const fn awaits_output_grant(&self) -> bool {
        self.wait_clock.is_running()
    }

    /// Returns whether an expired event is about to become a dead letter, or became one while a stream was behind.
    pub(crate) fn expires_as_dead_letter(&self, sequence: u64) -> bool {
        let before = PendingKey { sequence, subscription: 0 };
        self.expiry_notes.has_dead_letter(sequence) || !self.deliveries.page(before, sequence, 1).is_empty()
    }

    /// Returns whether a logged event is a report that streams with `worker_events=own` may skip.
    pub(crate) fn is_report(&self, sequence: u64) -> bool {
        self.personal_events.as_ref().is_some_and(|notes| notes.is_report(sequence))
    }

    /// Returns whether due deliveries must wait for the database or for an output grant.
    pub(crate) const fn is_waiting_to_read(&self) -> bool {
        self.fetched.is_coming || self.awaits_output_grant()
    }

    /// Returns the session's next timer.
    #[must_use]
    pub(crate) fn next_at(&self, limits: &Limits) -> Option<Deadline> {
        let deliveries = match self.deliveries.next_at() {
            Some(at) if !self.is_waiting_to_read() => Some(at.max(self.held_until)),
            _ => None,
        };
        if self.has_ended() {
            return self.fetched.again_at;
        }
        let queued = match self.next_queued_delivery(&FleetHealth::default(), self.last_traffic) {
            Some((at, ..)) if !self.is_waiting_to_read() => Some(at),
            _ => None,
        };
        let worker = self.deliveries.next_worker_removal().map(|(at, _)| at.max(Deadline(self.last_traffic.0)));
        let [grace, idle] = match self.dormancy {
            Some(_) => [self.expires_at(), None],
            None => [self.reconnect_grace_deadline(limits), self.idle_deadline(limits)],
        };
        Deadline::earliest([
            deliveries,
            queued,
            worker,
            self.fetched.again_at,
            grace,
            idle,
            self.next_history_trim_at(),
        ])
    }

    /// Returns the next delivery that a work queue can send to a live stream, and from when.
    pub(crate) fn next_queued_delivery(
        &self,
        health: &FleetHealth,
        now: Now,
    ) -> Option<(Deadline, PendingKey, Option<WorkerId>)> {
        if !self.streams.has_live() || self.deliveries.queues().is_empty() {
            return None;
        }
        let is_live = |worker| self.streams.is_live_worker(worker);
        self.deliveries.next_queued_dispatch(is_live, self.streams.assignable_workers(), health, now)
    }

    /// Returns when a dormant session ends. Without subscriptions, it ends at once.
    pub(crate) fn expires_at(&self) -> Option<Deadline> {
        self.dormancy.map(|dormancy| if self.subscriptions.is_empty() { Deadline(0) } else { dormancy.expires_at })
    }

    /// Returns when its replayable history must be checked even if no event arrives.
    fn next_history_trim_at(&self) -> Option<Deadline> {
        self.replayable_since?;
        let restored = self.restored.front().map(|span| span.expires_at);
        let oldest = self.steps.front().map(|(at, _)| at.after(REPLAY_WINDOW));
        let open = self.steps.back().filter(|(_, end)| *end < self.log.next()).map(|(at, _)| at.after(STEP_TIME));
        Deadline::earliest([restored, oldest, open])
    }

    /// Returns the memory of its pending deliveries and subscriptions, plus its own if it is dormant.
    #[must_use]
    pub(crate) fn retained_bytes(&self) -> usize {
        self.deliveries.len() * PENDING_BYTES
            + self.expiry_notes.bytes()
            + self.personal_events.as_ref().map_or(0, |notes| notes.bytes())
            + self.subscription_bytes
            + self.dormancy.map_or(0, |_| SESSION_BYTES)
    }

    /// Returns the cursor for a sequence: `{incarnation}.{sequence}`.
    #[must_use]
    pub(crate) fn cursor(&self, sequence: u64) -> String {
        // Every delivery needs a cursor, and `format!` would dominate its cost.
        const DIGITS: &[u8; 16] = b"0123456789abcdef";
        let digit = |place| DIGITS[(self.incarnation >> (60 - 4 * place)) as usize & 0xf];
        let mut cursor = Vec::with_capacity(16 + 1 + 20);
        cursor.extend_from_slice(&std::array::from_fn::<u8, 16, _>(digit));
        cursor.push(b'.');
        write_number(&mut cursor, sequence);
        String::from_utf8(cursor).unwrap_or_default()
    }

    /// Parses a cursor. Returns `None` if it is malformed, from another session or in the future.
    #[must_use]
    pub(crate) fn parse_cursor(&self, cursor: &str) -> Option<u64> {
        let (incarnation, sequence) = cursor.split_once('.')?;
        let is_ours = incarnation == format!("{:016x}", self.incarnation);
        let sequence: u64 = sequence.parse().ok()?;
        (is_ours && sequence < self.log.next() && self.cursor(sequence) == cursor).then_some(sequence)
    }
}

/// Begins or repeats an attempt to deliver `event`. Returns `None` if nothing must be sent.
pub(crate) fn start_lease(
    deliveries: &mut Deliveries,
    key: PendingKey,
    event: &SessionEvent,
    at: Moment,
) -> Option<(Attempt, AttemptStamp)> {
    let attempt = deliveries.begin_leased_attempt(key, event.lease_terms(), at.now, unix_millis(at.time))?;
    Some((attempt, AttemptStamp { number: attempt.number, ack_timeout_ms: deliveries.get(key)?.ack_timeout_ms() }))
}

/// Frees the session's expiry notes that no stream can need any more.
pub(super) fn drop_unneeded_expiry_notes(session: &mut OpenSession) {
    if session.expiry_notes.is_empty() {
        return;
    }

    if session.held.is_empty() && session.streams.are_all_live() {
        session.expiry_notes = ExpiryNotes::default();
    } else {
        session.expiry_notes.forget_before(session.oldest());
    }
}

pub(super) fn drop_unneeded_personal_notes(session: &mut OpenSession) {
    if session.personal_events.is_none() {
        return;
    }

    // A held report can outlast its event in the log.
    let first = session.log.first().min(session.first_unreadable_sequence());
    session.personal_events.iter_mut().for_each(|notes| notes.forget_before(first));
}

/// Ends the delay of the live streams (`wait_clock.rs`), unless events are still held back from them.
pub(crate) fn reset_live_delay_if_caught_up(session: &mut OpenSession, now: Now) {
    if session.held.is_empty() {
        session.streams.reset_live_delay(session.wait_clock.read(now));
    }
}
