//! Converts sessions, subscriptions and deliveries to database rows and edits.

use std::borrow::Cow;
use std::sync::Arc;

use crate::base::time::{Now, whole_ms};
use crate::store::{Edit, EventRow, PendingRow, PolicyRow, SessionRow, SessionStateRow, SubscriptionRow};

use crate::protocol::moment::{Moment, unix_millis};
use crate::sessions::delivery_mode::DeliveryMode;
use crate::sessions::event::SessionEvent;
use crate::sessions::owner::session_table::session::{OpenSession, STEP_TIME, SessionStage, SessionSubscription};
use crate::sessions::pending::{Pending, PendingKey};
use crate::sessions::relay_events::{REPLAY_WINDOW, RETENTION_EVENTS_MAX};

/// How many sequences a session reserves in advance. After a crash its log continues above them, so none is reused.
pub(crate) const SEQUENCES_RESERVED: u64 = 1 << 32;

/// The number of events between two checkpoints of [`trim`].
const STEP_EVENTS: u64 = 16_384;

/// Returns a session's row.
pub(crate) fn session(session: &OpenSession) -> SessionRow {
    SessionRow {
        incarnation: session.incarnation,
        name: session.name.to_string(),
        tenant: session.tenant.as_deref().map(str::to_owned),
        heartbeat_ms: whole_ms(session.heartbeat),
        sequence_reserved: session.reserved,
        replayable_since: session.replayable_since,
        created_at_ms: session.created_at_ms,
    }
}

pub(crate) fn save_session_and_state_edits(saved: &OpenSession) -> [Edit; 2] {
    let state = SessionStateRow {
        session: saved.incarnation,
        is_ready: saved.stage != SessionStage::Opened,
        dormant_since_ms: saved.dormancy.map(|dormancy| dormancy.since_ms),
    };
    [Edit::SaveSession(session(saved)), Edit::SaveSessionState(state)]
}

/// Reserves more sequences for a stored session once half are used. Returns the row to save.
pub(crate) fn reserve_sequences(stored: &mut OpenSession) -> Option<SessionRow> {
    let is_time = stored.reserved > 0 && stored.log.next() + SEQUENCES_RESERVED / 2 > stored.reserved;
    is_time.then(|| {
        stored.reserved += SEQUENCES_RESERVED;
        session(stored)
    })
}

/// Returns the edits that drop the events of a replayable log that exceed its age or size limit. Events are dropped in
/// steps of `STEP_EVENTS` or `STEP_TIME`.
pub(crate) fn trim(replayable: &mut OpenSession, now: Now) -> Option<[Edit; 2]> {
    let since = replayable.replayable_since?;
    let next = replayable.log.next();
    let is_step = |(at, sequence): &(Now, u64)| at.after(STEP_TIME).is_due(now) || sequence + STEP_EVENTS <= next;
    let covered = replayable.steps.back().map_or(since, |(_, sequence)| *sequence);
    if covered < next && replayable.steps.back().is_none_or(is_step) {
        replayable.steps.push_back((now, next));
    }

    let mut keeps_from = None;
    while let Some(span) = replayable.restored.front()
        && (span.expires_at.is_due(now) || span.events_from_here + (next - replayable.begins) > RETENTION_EVENTS_MAX)
    {
        keeps_from = Some(span.end);
        replayable.restored.pop_front();
    }
    while let Some((at, sequence)) = replayable.steps.front()
        && (at.after(REPLAY_WINDOW).is_due(now) || sequence + RETENTION_EVENTS_MAX < next + STEP_EVENTS)
    {
        keeps_from = Some(*sequence);
        replayable.steps.pop_front();
    }

    let keeps_from = keeps_from.filter(|from| *from > since)?;
    replayable.replayable_since = Some(keeps_from);
    let drop = Edit::DropEvents { session: replayable.incarnation, sequences: since..keeps_from };
    Some([drop, Edit::SaveSession(session(replayable))])
}

/// Returns a subscription's row.
pub(crate) fn subscription(session: u64, number: u32, subscription: &SessionSubscription) -> SubscriptionRow {
    SubscriptionRow {
        session,
        number,
        id: subscription.id.to_string(),
        source: subscription.source.to_string(),
        filter: subscription.posted.to_string(),
        mode: Cow::Borrowed(subscription.mode.wire_name()),
        created_at_ms: subscription.created_at_ms,
        last_sequence: subscription.last_sequence,
    }
}

/// The mode of the row that holds a session's envelope version.
pub(crate) const VERSION_MODE: &str = "version";

/// Returns the row that holds a session's envelope version in `id`. It takes the unused subscription number 0, so the
/// schema stays as it is. Earlier versions skip the row, because it has no valid filter.
pub(crate) fn envelope_version_row(session: &OpenSession) -> SubscriptionRow {
    SubscriptionRow {
        session: session.incarnation,
        number: 0,
        id: session.version.version_string().to_owned(),
        source: String::new(),
        filter: "null".to_owned(),
        mode: Cow::Borrowed(VERSION_MODE),
        created_at_ms: session.created_at_ms,
        last_sequence: 0,
    }
}

/// Returns a logged event's row.
pub(crate) fn event(
    session: &OpenSession,
    event: &SessionEvent,
    sequence: u64,
    mode: DeliveryMode,
    at: Moment,
) -> EventRow {
    event_with_shared_json(session, event, event.json().as_bytes().into(), sequence, mode, at)
}

/// Returns a logged event's row. `posted` is the event's JSON, which the rows of other sessions may share.
pub(crate) fn event_with_shared_json(
    session: &OpenSession,
    event: &SessionEvent,
    posted: Arc<[u8]>,
    sequence: u64,
    mode: DeliveryMode,
    at: Moment,
) -> EventRow {
    EventRow {
        session: session.incarnation,
        sequence,
        event_id: event.id().to_owned(),
        mode: Cow::Borrowed(mode.wire_name()),
        arrived_at_ms: unix_millis(at.time),
        expires_at_ms: expires_at_ms(event),
        replayable: session.replayable_since.is_some_and(|since| since <= sequence),
        posted,
    }
}

fn expires_at_ms(event: &SessionEvent) -> Option<u64> {
    event.expires_at().map(|at| u64::try_from(at).unwrap_or(0))
}

/// Returns a pending delivery's row.
pub(crate) fn pending(session: u64, key: PendingKey, pending: &Pending, event: &SessionEvent) -> PendingRow {
    PendingRow {
        session,
        sequence: key.sequence,
        subscription: key.subscription,
        event_id: event.id().to_owned(),
        previous_sequence: pending.previous(),
        attempts: pending.attempts(),
        last_attempt_at_ms: pending.last_attempt_ms(),
        expires_at_ms: if pending.expires() { expires_at_ms(event) } else { None },
        policy: event.retry().map(|policy| PolicyRow {
            max_attempts: policy.max_attempts,
            backoff_ms: policy.backoff_ms,
            backoff_multiplier: policy.backoff_multiplier,
            max_backoff_ms: policy.max_backoff_ms,
            ack_timeout_ms: policy.ack_timeout_ms,
        }),
    }
}

/// Returns the edits that delete a pending delivery, and release its event unless that is kept for replay.
pub(crate) fn edits_to_delete_pending_delivery(
    session: &OpenSession,
    key: PendingKey,
) -> impl Iterator<Item = Edit> + use<> {
    let PendingKey { sequence, subscription } = key;
    let incarnation = session.incarnation;
    let is_kept = session.replayable_since.is_some_and(|since| since <= sequence);
    let settle = Edit::Settle { session: incarnation, sequence, subscription };
    let drop = (!is_kept).then_some(Edit::DropEvents { session: incarnation, sequences: sequence..sequence + 1 });
    std::iter::once(settle).chain(drop)
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use super::*;
    use crate::base::time::Deadline;
    use crate::sessions::mail::SessionName;
    use crate::sessions::owner::ledger::tests::expiring_event;
    use crate::sessions::owner::session_table::session::HistorySpan;
    use crate::sessions::owner::session_table::session_log::SessionLog;
    use crate::sessions::pending::retry::RetryPolicy;

    fn session_with_next_sequence(next: u64) -> OpenSession {
        let at = Moment { now: Now(0), time: SystemTime::UNIX_EPOCH };
        let name = SessionName { name: "s".into(), tenant: None };
        OpenSession::new(name, Duration::from_secs(1), next, at)
    }

    #[test]
    fn sequences_are_reserved_before_they_are_used() {
        let mut session = session_with_next_sequence(1);
        assert_eq!(reserve_sequences(&mut session), None, "a session that is not stored needs no reservation");
        session.reserved = SEQUENCES_RESERVED;
        assert_eq!(reserve_sequences(&mut session), None);
        session.log = SessionLog::new(SEQUENCES_RESERVED / 2 + 1);
        assert_eq!(reserve_sequences(&mut session).map(|row| row.sequence_reserved), Some(2 * SEQUENCES_RESERVED));
        assert_eq!(reserve_sequences(&mut session), None, "a block should be reserved only once");
    }

    #[test]
    fn replayable_log_is_trimmed_by_age_and_count() {
        let mut session = session_with_next_sequence(1);
        assert_eq!(trim(&mut session, Now(0)), None, "a log that is not replayable needs no trimming");
        session.replayable_since = Some(1);
        let hour = 3_600_000;
        for passed in 0..30 {
            session.log = SessionLog::new(1 + 10 * passed);
            trim(&mut session, Now(passed * hour));
        }
        assert_eq!(session.replayable_since, Some(51), "events older than a day should be trimmed");
        for thousands in 0..1_100 {
            session.log = SessionLog::new(1000 + 1000 * thousands);
            trim(&mut session, Now(30 * hour));
        }
        let kept = session.log.next() - session.replayable_since.unwrap();
        assert!((RETENTION_EVENTS_MAX - 2 * STEP_EVENTS..=RETENTION_EVENTS_MAX + 1000).contains(&kept), "{kept}");
    }

    #[test]
    fn a_step_begins_only_for_new_events_and_after_its_time_or_count() {
        let step_ms = whole_ms(STEP_TIME);
        for (now, added, steps) in
            [(step_ms - 1, STEP_EVENTS - 1, 1), (step_ms, 1, 2), (0, STEP_EVENTS, 2), (step_ms, 0, 1)]
        {
            let mut session = session_with_next_sequence(10);
            session.replayable_since = Some(1);
            trim(&mut session, Now(0));

            session.log = SessionLog::new(10 + added);
            trim(&mut session, Now(now));
            assert_eq!(session.steps.len(), steps, "{added} events after {now} ms");
        }
    }

    #[test]
    fn restored_history_is_trimmed_by_age_and_count() {
        for (since, now, added, dropped) in
            [(1, 99, 10, None), (1, 100, 10, Some(1..50)), (1, 99, 11, Some(1..50)), (50, 100, 10, None)]
        {
            let mut session = session_with_next_sequence(1000);
            session.replayable_since = Some(since);
            let events_from_here = RETENTION_EVENTS_MAX - 10;
            session.restored.push_back(HistorySpan { end: 50, expires_at: Deadline(100), events_from_here });
            session.log = SessionLog::new(1000 + added);

            let expected = dropped.map(|sequences| Edit::DropEvents { session: session.incarnation, sequences });
            let edit = trim(&mut session, Now(now)).map(|[drop, _]| drop);
            assert_eq!(edit, expected, "since {since}, {added} events after {now} ms");
        }
    }

    #[test]
    fn an_event_outlives_its_delivery_only_within_the_replayable_log() {
        let at = Moment { now: Now(0), time: SystemTime::UNIX_EPOCH };
        for (since, is_kept) in [(None, false), (Some(6), false), (Some(5), true)] {
            let mut session = session_with_next_sequence(1);
            session.replayable_since = since;

            let row = event(&session, &expiring_event(), 5, DeliveryMode::AtLeastOnce, at);
            assert_eq!(row.replayable, is_kept, "since {since:?}");

            let mut edits = edits_to_delete_pending_delivery(&session, PendingKey { sequence: 5, subscription: 1 });
            assert_eq!(edits.any(|edit| matches!(edit, Edit::DropEvents { .. })), !is_kept, "since {since:?}");
        }
    }

    #[test]
    fn a_row_has_the_expiry_of_its_event_only_if_the_delivery_expires() {
        for (deadline, expected) in [(Some(Deadline(7)), Some(1000)), (None, None)] {
            let delivery = Pending::new("e1", RetryPolicy::default(), deadline, 0);
            let row = pending(1, PendingKey { sequence: 1, subscription: 1 }, &delivery, &expiring_event());
            assert_eq!(row.expires_at_ms, expected);
        }
    }
}
