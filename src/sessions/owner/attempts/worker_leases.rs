//! Keeps or releases a worker's leases when its stream attaches, drains, falls silent or ends (protocol §5).

use std::collections::BTreeSet;
use std::time::Duration;

use crate::base::time::Deadline;
use crate::protocol::moment::{Moment, unix_millis};
use crate::sessions::mail::{SessionRef, StreamOptions, StreamOrder};
use crate::sessions::owner::session_table::attached_streams::StreamAddress;
use crate::sessions::owner::state::OwnerState;
use crate::sessions::pending::PendingKey;
use crate::sessions::pending::worker_eligibility::{WorkerHealth, WorkerId};
use crate::sessions::pending::worker_tracking::Departure;
use crate::store::{Edit, RejectionRow, ReleaseRow};

/// Attaches a stream. A named worker keeps its leases, and its previous stream is ended.
pub(crate) fn attach_stream(
    state: &mut OwnerState,
    at: Moment,
    of: SessionRef,
    stream: StreamAddress,
    options: StreamOptions,
) {
    let Some(session) = state.table.get_mut(of) else { return };
    let (worker, replaced) = session.streams.attach(stream, options.worker, session.wait_clock.read(at.now));
    if options.own_reports_only
        && let Some(attached) = session.streams.get_mut(stream)
    {
        attached.own_reports_only = true;
        session.personal_events.get_or_insert_default();
    }

    let lost = session.deliveries.handle_worker_attach(worker, options.resumed.as_deref(), at.now);
    revoke_leases(state, at, of, lost, Departure::Declared);
    if let Some(replaced) = replaced {
        state.table.queue_stream_instruction(of, replaced, StreamOrder::End);
    }
}

/// Handles a named worker's heartbeat. A worker that `is_draining` gets no more shared deliveries on its stream.
pub(crate) fn handle_heartbeat(state: &mut OwnerState, at: Moment, of: SessionRef, name: &str, is_draining: bool) {
    let Some(session) = state.table.get_mut(of) else { return };
    if is_draining && let Some(attached) = session.streams.stream_by_name_mut(name) {
        attached.is_draining = true;
        session.deliveries.record_worker_departure(attached.worker, Departure::Declared, at.now);
    } else if let Some(worker) = session.streams.worker_id_by_name(name) {
        session.deliveries.record_worker_activity(worker, at.now);
    }
}

/// Removes a stream. A named worker that is not draining keeps its health and leases: for `grace`, or until they run
/// out if the relay dismissed it.
pub(crate) fn detach_stream(
    state: &mut OwnerState,
    at: Moment,
    of: SessionRef,
    stream: StreamAddress,
    why: Departure,
    grace: Duration,
) {
    let Some(session) = state.table.get_mut(of) else { return };
    let Some(attached) = session.streams.get_mut(stream) else { return };
    session.last_client = at.now;

    let why = match why {
        _ if attached.is_dismissed => Departure::Orderly,
        Departure::Failure if attached.is_draining => Departure::Declared,
        _ => why,
    };
    session.deliveries.record_worker_departure(attached.worker, why, at.now);

    let may_return = attached.name.is_some() && !attached.is_draining && (attached.is_dismissed || !grace.is_zero());
    if may_return && session.deliveries.has_worker_record(attached.worker) {
        session.deliveries.keep_leases_for_reconnect(
            attached.worker,
            (!attached.is_dismissed).then_some(grace),
            at.now,
        );
        session.last_traffic = at.now;
        return session.streams.detach_keeping_worker_id(stream);
    }

    let held = session.deliveries.remove_worker(attached.worker);
    session.streams.detach(stream.0, stream.1);
    session.is_version_chosen &= !session.streams.is_empty();
    revoke_leases(state, at, of, held, why);
}

/// Removes the workers that have not reconnected in time, or have stopped answering.
pub(crate) fn remove_timed_out_workers(state: &mut OwnerState, at: Moment, of: SessionRef) {
    // A dismissed worker is due again once its stream has ended.
    while let Some(session) = state.table.get(of)
        && let due = session.deliveries.due_worker_removals(at.now)
        && !due.is_empty()
    {
        remove_workers(state, at, of, &due);
    }
}

fn remove_workers(state: &mut OwnerState, at: Moment, of: SessionRef, due: &[(Deadline, WorkerId)]) {
    let Some(session) = state.table.get(of) else { return };
    let mut remaining: BTreeSet<_> =
        session.deliveries.health_of_workers(session.streams.assignable_workers()).collect();
    let mut gone = BTreeSet::new();

    for &(_, worker) in due {
        let Some(session) = state.table.get_mut(of) else { return };
        let health = session.deliveries.worker_health(worker);
        match session.streams.worker_stream(worker) {
            None => {
                gone.insert(worker);
                let held = session.deliveries.remove_worker(worker);
                revoke_leases(state, at, of, held, Departure::Failure);
            }
            // A client without a name may not reconnect, and nothing could replace it.
            Some((_, false)) if remaining.first().is_some_and(|(best, _)| *best >= WorkerHealth::MissedOne) => {
                session.deliveries.postpone_worker_removal(worker, at.now);
                continue;
            }
            Some((stream, _)) => {
                state.table.queue_stream_instruction(of, stream, StreamOrder::End);
                detach_stream(state, at, of, stream, Departure::Orderly, Duration::ZERO);
            }
        }
        remaining.remove(&(health, worker));
    }

    if let Some(session) = state.table.get_mut(of) {
        session.streams.forget_worker_names(&gone);
    }
}

/// Makes leased deliveries available to all workers, and stores that.
fn revoke_leases(state: &mut OwnerState, at: Moment, of: SessionRef, keys: Vec<PendingKey>, why: Departure) {
    let Some(session) = state.table.get_mut(of) else { return };
    state.spent += keys.len();
    for key in keys {
        session.last_traffic = at.now;
        session.deliveries.revoke_lease(key, why, at.now);

        let Some(pending) = session.deliveries.get(key) else { continue };
        let session = session.incarnation;
        let PendingKey { sequence, subscription } = key;
        let row = ReleaseRow {
            session,
            sequence,
            subscription,
            worker_failures: pending.is_suspected_of_crashing_workers().into(),
        };
        state.ledger.add_trailing_edit(Edit::ReleaseLease(row));

        // Without this row, a restart would give back the attempt that the failure used.
        if let Some(nack) = pending.nack()
            && state.ledger.can_accept_edits()
        {
            let attempt = pending.attempts();
            let at_ms = unix_millis(at.time);
            let error = nack.error.to_string();
            let row = RejectionRow { session, sequence, subscription, attempt, at_ms, error, retryable: true };
            state.ledger.add_edit_retried_until_stored(Edit::Reject(row));
        }
    }
}
