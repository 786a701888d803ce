//! Keeps or releases a worker's leases when its stream attaches, drains, falls silent or ends (protocol §5).

use std::sync::Arc;
use std::time::Duration;

use crate::base::time::Now;
use crate::protocol::moment::{Moment, milliseconds};
use crate::sessions::mail::{SessionRef, StreamOrder};
use crate::sessions::owner::book::session::OpenSession;
use crate::sessions::owner::book::viewers::StreamAddress;
use crate::sessions::owner::desk::Desk;
use crate::sessions::pending::PendingKey;
use crate::sessions::pending::queue::WorkerId;
use crate::sessions::pending::workers::{Departure, WorkerTimer};
use crate::store::{DeliveryEdit, Edit, RejectionRow, ReleaseRow};

/// Attaches a stream. A named worker keeps its leases, and its previous stream is ended.
pub(crate) fn attach(desk: &mut Desk, at: Moment, of: SessionRef, stream: StreamAddress, name: Option<Arc<str>>) {
    let Some(session) = desk.book.get_mut(of) else { return };
    match session.viewers.attach_worker(stream, name) {
        Some((worker, Some(replaced))) => {
            session.deliveries.carry_over(worker);
            desk.book.order_stream(of, replaced, StreamOrder::End);
        }
        Some((worker, None)) => session.deliveries.note_return(worker, at.now),
        None => {}
    }
}

/// Stops sending shared deliveries to the worker with this name, if it is connected.
pub(crate) fn drain(desk: &mut Desk, of: SessionRef, name: &str) {
    if let Some(viewer) = desk.book.get_mut(of).and_then(|session| session.viewers.named(name)) {
        viewer.is_draining = true;
    }
}

/// Records that the worker with this name has shown life.
pub(crate) fn note_alive(desk: &mut Desk, of: SessionRef, name: &str) {
    if let Some(session) = desk.book.get_mut(of)
        && let Some(worker) = session.viewers.id_of(name)
    {
        session.deliveries.end_silence(worker);
    }
}

/// Checks whether a delivery is due because a connected worker has let its lease run out.
pub(super) fn note_overdue(session: &mut OpenSession, at: Moment, key: PendingKey) {
    if let Some(worker) = session.deliveries.overdue_holder(key, at.now)
        && let Some((_, is_named)) = session.viewers.stream_of(worker)
    {
        session.deliveries.note_overdue(key, is_named, session.has_responsive_worker(), at.now);
    }
}

/// Removes a stream that has ended. A named worker that holds leases keeps them for `reconnect_time`, unless it is
/// draining.
pub(crate) fn disconnect(
    desk: &mut Desk,
    at: Moment,
    of: SessionRef,
    stream: StreamAddress,
    why: Departure,
    reconnect_time: Duration,
) {
    let Some(session) = desk.book.get_mut(of) else { return };
    let Some(viewer) = session.viewers.get_mut(stream) else { return };
    let may_return = viewer.name.is_some() && !viewer.is_draining && !viewer.is_dismissed && !reconnect_time.is_zero();
    if !may_return || session.deliveries.queues().load(viewer.worker) == 0 {
        return leave(desk, at, of, stream, why);
    }
    session.deliveries.await_return(viewer.worker, reconnect_time, at.now);
    session.viewers.suspend(stream);
    (session.last_client, session.last_traffic) = (at.now, at.now);
}

/// Removes a stream and hands its deliveries to the others. A draining or dismissed stream never counts as
/// failed. A dismissed worker with a name keeps its leases, as it does across a restart.
pub(crate) fn leave(desk: &mut Desk, at: Moment, of: SessionRef, stream: StreamAddress, why: Departure) {
    let Some(session) = desk.book.get_mut(of) else { return };
    let Some(viewer) = session.viewers.get_mut(stream) else { return };
    session.last_client = at.now;
    let keeps_leases = viewer.is_dismissed && !viewer.is_draining && viewer.name.is_some();
    if keeps_leases && session.deliveries.queues().load(viewer.worker) > 0 {
        session.deliveries.carry_over(viewer.worker);
        return session.viewers.suspend(stream);
    }
    let (worker, why) =
        (viewer.worker, if viewer.is_draining || viewer.is_dismissed { Departure::Orderly } else { why });
    session.viewers.leave(stream.0, stream.1);
    release(desk, at, of, worker, why);
}

/// Fails the workers that have not reconnected in time, and ends the streams of those that stay silent.
pub(crate) fn run_timers(desk: &mut Desk, at: Moment, of: SessionRef) {
    while let Some(session) = desk.book.get_mut(of)
        && let Some((due, worker, timer)) = session.deliveries.next_worker_timer()
        && due.is_due(at.now)
    {
        if timer == WorkerTimer::Absence {
            session.viewers.forget(worker);
            // This timer may be late. The leases count as they were when the absence ended.
            release(desk, Moment { now: Now(due.0), ..at }, of, worker, Departure::Failure);
            continue;
        }
        // The stream of a worker that still gets new tasks need not be tested.
        let found =
            session.viewers.stream_of(worker).filter(|(_, is_named)| *is_named || session.has_responsive_worker());
        session.deliveries.prolong_silence(worker, at.now);
        if let Some((stream, _)) = found
            && let Some(viewer) = session.viewers.get_mut(stream)
        {
            viewer.is_dismissed = true;
            desk.book.order_stream(of, stream, StreamOrder::End);
            leave(desk, at, of, stream, Departure::Orderly);
        }
    }
}

/// Hands a departed worker's deliveries to the others, and stores that.
fn release(desk: &mut Desk, at: Moment, of: SessionRef, worker: WorkerId, why: Departure) {
    let Some(session) = desk.book.get_mut(of) else { return };
    let released = session.deliveries.release(worker, why, at.now);
    desk.spent += released.len();
    if !released.is_empty() {
        session.last_traffic = session.last_traffic.max(at.now);
    }
    for key in released {
        let Some(pending) = session.deliveries.get(key) else { continue };
        let (session, PendingKey { sequence, subscription }) = (session.incarnation, key);
        let row = ReleaseRow { session, sequence, subscription, worker_failures: pending.worker_failures() };
        desk.ledger.write_delivery_edit(DeliveryEdit::ReleaseLease(row));
        // Without this row, a restart would give back the attempt that the failure used.
        if let Some(nack) = pending.nack().filter(|_| desk.ledger.admits()) {
            let (attempt, at_ms, error) = (pending.attempts(), milliseconds(at.time), nack.error.to_string());
            let row = RejectionRow { session, sequence, subscription, attempt, at_ms, error, retryable: true };
            desk.ledger.keep(Edit::Reject(row));
        }
    }
}
