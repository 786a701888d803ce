//! Restores sessions from the store at startup, and saves their positions at shutdown (protocol §5).
//!
//! Only streams and the logs in memory are lost. After a clean stop, a log continues with its next sequence. After a
//! crash, it skips every sequence that may have been used.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use crate::base::time::{Deadline, whole_ms};
use crate::store::{
    ENDED_KEPT_MS, Edit, LeaseRow, PendingRow, PolicyRow, RecoveredState, RejectionRow, SessionRow, SessionStateRow,
    SubscriptionRow,
};
use crate::wire::json;

use super::Sessions;
use super::delivery_mode::DeliveryMode;
use super::event::EnvelopeVersion;
use super::filter::SessionFilter;
use super::mail::{SessionName, SessionRef};
use super::owner::ledger::dedup::Fingerprint;
use super::owner::ledger::rows;
use super::owner::matching::SubscriptionRef;
use super::owner::session_table::session::{Dormancy, HistorySpan, OpenSession, SessionStage, SessionSubscription};
use super::owner::session_table::{SessionEnd, SessionLookup};
use super::owner::state::OwnerState;
use super::owner::subscriptions::updates::{self, SUPERSEDED};
use super::owner::{SEQUENCES_RESERVED, SessionOwner, lifecycle, routing, subscriptions};
use super::pending::retry::RetryPolicy;
use super::pending::{Nack, Pending, PendingKey};
use super::relay_events::REPLAY_WINDOW;
use crate::protocol::moment::{Moment, unix_millis};

/// Restores each core's sessions and their states, subscriptions, pending deliveries, leases, nacks, recent events and
/// the age of replayable history. `cores` must hold all cores, in order. All restored timers count from `at`.
pub(crate) fn recover<E>(
    each_pending: impl FnOnce(&mut dyn FnMut(PendingRow)) -> Result<(), E>,
    mut state: RecoveredState,
    cores: &mut [Sessions],
    at: Moment,
) -> Result<(), E> {
    let Some(shared) = cores.first().map(|core| Arc::clone(&core.shared)) else { return Ok(()) };
    let core_of = |name: &str| usize::from(shared.owners.owner_of(name.as_bytes()).0);

    for row in state.ended {
        let end = if row.is_closed { SessionEnd::Closed } else { SessionEnd::Left };
        let table = &mut cores[core_of(&row.name)].owner.state_mut().table;
        table.record_ended_session(
            row.name.into(),
            None,
            end,
            deadline_from_unix_ms(row.ended_at_ms + ENDED_KEPT_MS, at),
        );
    }

    let states: HashMap<_, _> = state.session_states.into_iter().map(|row| (row.session, row)).collect();
    let mut subscriptions: HashMap<_, Vec<_>> = HashMap::new();
    state.subscriptions.into_iter().for_each(|row| subscriptions.entry(row.session).or_default().push(row));
    // Dormant sessions come first, because each frees its name again.
    let is_open = |row: &SessionRow| states.get(&row.incarnation).is_none_or(|state| state.dormant_since_ms.is_none());
    state.sessions.sort_by_key(|row| (is_open(row), row.created_at_ms));

    let mut owners = HashMap::with_capacity(state.sessions.len());
    for row in state.sessions {
        let core = core_of(&row.name);
        let incarnation = row.incarnation;
        let owner = &mut cores[core].owner;
        let mut rows = subscriptions.remove(&incarnation).unwrap_or_default();
        let version =
            rows.extract_if(.., |row| row.mode == rows::VERSION_MODE).find_map(|row| EnvelopeVersion::parse(&row.id));
        let of = restore_session(owner, row, states.get(&incarnation), version.unwrap_or_default(), at);

        let (mut superseded, current): (Vec<_>, Vec<_>) = rows.into_iter().partition(|row| row.mode == SUPERSEDED);
        current.into_iter().for_each(|row| restore_subscription(owner.state_mut(), of, row, at));
        superseded.sort_by_key(|row| row.number);
        superseded.into_iter().for_each(|row| updates::restore_superseded_request(owner.state_mut(), of, row));
        owners.insert(incarnation, (core, of));
    }

    let arrivals: BTreeMap<_, _> =
        state.arrivals.iter().map(|row| ((row.session, row.last_sequence), row.last_arrived_at_ms)).collect();
    each_pending(&mut |row| {
        if let Some(&(core, of)) = owners.get(&row.session) {
            let arrival = arrivals.range((row.session, row.sequence)..=(row.session, u64::MAX)).next();
            let arrived_ms = arrival.map_or(unix_millis(at.time), |(_, ms)| *ms);
            restore_delivery(cores[core].owner.state_mut(), of, row, arrived_ms, at);
        }
    })?;

    for row in state.leases {
        if let Some(&(core, of)) = owners.get(&row.session) {
            restore_lease(cores[core].owner.state_mut(), of, &row, at);
        }
    }

    for row in state.suspects {
        let Some(&(core, of)) = owners.get(&row.session) else { continue };
        let Some(session) = cores[core].owner.state_mut().table.get_mut(of) else { continue };
        let key = PendingKey { sequence: row.sequence, subscription: row.subscription };
        session.deliveries.restore_crash_suspect_flag(key);
    }

    for row in state.recent {
        // The wall clock may have been set back since the row was written.
        let window = shared.dedup.window;
        let until = deadline_from_unix_ms(row.accepted_at_ms() + whole_ms(window), at).min(at.now.after(window));
        if until.is_due(at.now) {
            continue;
        }

        for (session, fingerprint) in row.sessions_and_fingerprints() {
            let fingerprint = Fingerprint(fingerprint);
            if let Some(&(core, _)) = owners.get(&session) {
                cores[core].owner.state_mut().ledger.dedup_window().insert(fingerprint, until, shared.dedup_capacity());
            } else if let Some(&(core, _)) = owners.get(&!session) {
                // `Ledger::remove_fingerprint` wrote this record.
                cores[core].owner.state_mut().ledger.dedup_window().remove(fingerprint);
            }
        }
    }

    for row in state.rejections {
        if let Some(&(core, of)) = owners.get(&row.session) {
            restore_nack(cores[core].owner.state_mut(), of, row, at);
        }
    }

    for row in state.history.into_iter().rev() {
        let Some(&(core, of)) = owners.get(&row.session) else { continue };
        let Some(session) = cores[core].owner.state_mut().table.get_mut(of) else { continue };
        let events_from_here = row.events + session.restored.front().map_or(0, |span| span.events_from_here);
        let expires_at = deadline_from_unix_ms(row.last_arrived_at_ms + whole_ms(REPLAY_WINDOW), at);
        session.restored.push_front(HistorySpan { end: row.last_sequence + 1, expires_at, events_from_here });
    }

    for (core, of) in owners.into_values() {
        routing::trim_history(cores[core].owner.state_mut(), at, of);
        let table = &mut cores[core].owner.state_mut().table;
        table.refresh_session_timer_and_accounting(of);
        table.refresh_stale_timers();
    }

    Ok(())
}

/// Stores each session's exact next sequence and state, when the process stops and no more events can arrive.
pub(super) fn save_sequences_at_shutdown(owner_state: &mut OwnerState) {
    let alive: Vec<_> =
        owner_state.table.iter().filter(|(_, session)| !session.has_ended()).map(|(of, _)| of).collect();
    for of in alive {
        // This may be called again while other protocols are still closing their connections.
        let Some(session) = owner_state.table.get_mut(of).filter(|one| one.reserved != one.log.next()) else {
            continue;
        };
        session.reserved = session.log.next();
        let reached = session.subscriptions.iter().map(|(&subscription, known)| Edit::Reach {
            session: session.incarnation,
            subscription,
            sequence: known.last_sequence,
        });
        rows::save_session_and_state_edits(session)
            .into_iter()
            .chain(reached)
            .for_each(|edit| owner_state.ledger.add_edit_retried_until_stored(edit));
    }
    owner_state.ledger.commit();
}

/// Converts Unix milliseconds to the monotonic clock. A time in the past becomes `at.now`.
fn deadline_from_unix_ms(wall_ms: u64, at: Moment) -> Deadline {
    Deadline(at.now.0.saturating_add(wall_ms.saturating_sub(unix_millis(at.time))))
}

fn restore_session(
    owner: &mut SessionOwner,
    row: SessionRow,
    state: Option<&SessionStateRow>,
    version: EnvelopeVersion,
    at: Moment,
) -> SessionRef {
    let wanted = SessionName { name: row.name.into(), tenant: row.tenant.map(Arc::from) };
    // The process may have died while an earlier session of this name was ending or timing out.
    if let Some(earlier) = owner.state_mut().table.find_by_exact_name_and_tenant(&wanted) {
        owner.expire_session(at, earlier, "the session was already closing or timing out before the relay restarted");
    }

    let owner_state = owner.state_mut();
    if let SessionLookup::Open(other) = owner_state.table.find(&SessionName { tenant: None, ..wanted.clone() }, at.now)
    {
        restore_dormant_session(owner_state, other, unix_millis(at.time), at);
    }

    let mut session = OpenSession::new(wanted, Duration::from_millis(row.heartbeat_ms), row.sequence_reserved, at);
    session.incarnation = row.incarnation;
    session.version = version;
    session.created_at_ms = row.created_at_ms;
    session.stage = if state.is_none_or(|state| state.is_ready) { SessionStage::Ready } else { SessionStage::Opened };
    session.reserved = row.sequence_reserved + SEQUENCES_RESERVED;
    session.replayable_since = row.replayable_since;
    session.stays_until = at.now.after(owner_state.shared.limits.session_recovery_time);

    owner_state.shared.recover_session();
    let recovered = owner_state.table.insert(session);
    match state.and_then(|state| state.dormant_since_ms) {
        Some(since_ms) => restore_dormant_session(owner_state, recovered, since_ms, at),
        None => lifecycle::emit_session_ready(owner_state, at, recovered),
    }
    recovered
}

/// Makes a restored session dormant. No client could connect while the relay was down, so a session whose expiry has
/// passed still gets the recovery time.
fn restore_dormant_session(owner_state: &mut OwnerState, of: SessionRef, since_ms: u64, at: Moment) {
    let limits = &owner_state.shared.limits;
    let expires_at = match deadline_from_unix_ms(since_ms + whole_ms(limits.subscription_expiry), at) {
        passed if passed.is_due(at.now) => at.now.after(limits.session_recovery_time.min(limits.subscription_expiry)),
        later => later,
    };
    owner_state.table.make_dormant(of, Dormancy { since_ms, expires_at });
}

/// Reserves a shared delivery for the named worker that held it, which may still be running it.
fn restore_lease(owner_state: &mut OwnerState, of: SessionRef, row: &LeaseRow, at: Moment) {
    let Some(session) = owner_state.table.get_mut(of) else { return };
    if session.deliveries.queues().options(row.subscription).is_some_and(|options| options.is_shared) {
        let key = PendingKey { sequence: row.sequence, subscription: row.subscription };
        let worker = session.streams.reserve_worker_id(&row.worker);
        session.deliveries.restore_lease(key, worker, row.task_hash, row.timeout_ms, at.now);
    }
}

fn restore_nack(owner_state: &mut OwnerState, of: SessionRef, row: RejectionRow, at: Moment) {
    let Some(session) = owner_state.table.get_mut(of) else { return };
    let key = PendingKey { sequence: row.sequence, subscription: row.subscription };
    let Some(pending) = session.deliveries.remove(key) else { return };
    let nack = Nack { error: row.error.into(), retryable: row.retryable };
    session
        .deliveries
        .track(key, pending.with_restored_nack(nack, unix_millis(at.time).saturating_sub(row.at_ms), at.now));
}

fn restore_subscription(owner_state: &mut OwnerState, of: SessionRef, row: SubscriptionRow, at: Moment) {
    let filter = json::value_at(&row.filter, 0).and_then(|filter| SessionFilter::read(filter).ok());
    let (Some(session), Some(filter)) = (owner_state.table.get_mut(of), filter) else { return };
    session.next_subscription = session.next_subscription.max(row.number + 1);
    let mode = DeliveryMode::from_wire_name(&row.mode).unwrap_or_default();
    session.deliveries.set_subscription_options(
        row.number,
        subscriptions::parse_stored_options(&row.filter, mode),
        at.now,
    );
    let subscription = SessionSubscription {
        id: row.id.into(),
        source: row.source.into(),
        filter,
        posted: row.filter.into(),
        mode,
        created_at_ms: row.created_at_ms,
        last_sequence: row.last_sequence,
        is_over: false,
    };
    session.subscription_bytes += subscription.bytes();
    session.subscriptions.insert(row.number, subscription);
    owner_state.subscribers.insert(&owner_state.table, SubscriptionRef { session: of, number: row.number });
}

fn restore_delivery(owner_state: &mut OwnerState, of: SessionRef, row: PendingRow, arrived_ms: u64, at: Moment) {
    let Some(session) = owner_state.table.get_mut(of) else { return };
    let Some(subscription) = session.subscriptions.get_mut(&row.subscription) else { return };
    subscription.last_sequence = subscription.last_sequence.max(row.sequence);
    let expires_at = row.expires_at_ms.map(|wall_ms| deadline_from_unix_ms(wall_ms, at));
    let policy = row.policy.map_or_else(RetryPolicy::default, policy_from_row);
    let pending = Pending::new(&row.event_id, policy, expires_at, row.previous_sequence);
    let pending = pending
        .with_restored_attempts(row.attempts, row.last_attempt_at_ms.unwrap_or(arrived_ms), at.now)
        .with_attempt_interrupted_by_restart();
    session.deliveries.track(PendingKey { sequence: row.sequence, subscription: row.subscription }, pending);
}

fn policy_from_row(row: PolicyRow) -> RetryPolicy {
    let PolicyRow { max_attempts, backoff_ms, backoff_multiplier, max_backoff_ms, ack_timeout_ms } = row;
    RetryPolicy { max_attempts, backoff_ms, backoff_multiplier, max_backoff_ms, ack_timeout_ms }
}
