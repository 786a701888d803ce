//! Keeps or releases a worker's leases when its stream attaches, drains or ends (protocol §5).

use std::sync::Arc;

use crate::protocol::moment::{Moment, milliseconds};
use crate::sessions::mail::{SessionRef, StreamOrder};
use crate::sessions::owner::book::viewers::StreamAddress;
use crate::sessions::owner::desk::Desk;
use crate::sessions::pending::PendingKey;
use crate::sessions::pending::queue::Departure;
use crate::store::{Edit, ExtraEdit, RejectionRow, ReleaseRow};

/// Attaches a stream. A named worker keeps its leases, and its previous stream is ended.
pub(crate) fn attach(desk: &mut Desk, of: SessionRef, stream: StreamAddress, name: Option<Arc<str>>) {
    let Some(session) = desk.book.get_mut(of) else { return };
    if let Some((worker, Some(replaced))) = session.viewers.attach_worker(stream, name) {
        session.deliveries.carry_over(worker);
        desk.book.order_stream(of, replaced, StreamOrder::End);
    }
}

/// Stops sending shared deliveries to the worker with this name, if it is connected.
pub(crate) fn drain(desk: &mut Desk, of: SessionRef, name: &str) {
    if let Some(viewer) = desk.book.get_mut(of).and_then(|session| session.viewers.named(name)) {
        viewer.is_draining = true;
    }
}

/// Removes a stream and hands its deliveries to the others. A draining or dismissed stream never counts as
/// failed. A dismissed worker with a name keeps its leases, as it does across a restart.
pub(crate) fn leave(desk: &mut Desk, at: Moment, of: SessionRef, stream: StreamAddress, why: Departure) {
    let Some(session) = desk.book.get_mut(of) else { return };
    let Some(viewer) = session.viewers.get_mut(stream) else { return };
    let keeps_leases = viewer.is_dismissed && !viewer.is_draining && viewer.name.is_some();
    if keeps_leases && session.deliveries.queues().load(viewer.worker) > 0 {
        session.deliveries.carry_over(viewer.worker);
        session.viewers.suspend(stream);
        session.last_client = at.now;
        return;
    }
    let why = if viewer.is_draining || viewer.is_dismissed { Departure::Orderly } else { why };
    let released = session.deliveries.release(viewer.worker, why, at.now);
    desk.spent += released.len();
    if !released.is_empty() {
        session.last_traffic = at.now;
    }
    for key in released {
        let Some(pending) = session.deliveries.get(key) else { continue };
        let (session, PendingKey { sequence, subscription }) = (session.incarnation, key);
        let row = ReleaseRow { session, sequence, subscription, worker_failures: pending.worker_failures() };
        desk.ledger.write_extra(ExtraEdit::ReleaseLease(row));
        // Without this row, a restart would give back the attempt that the failure used.
        if let Some(nack) = pending.nack().filter(|_| desk.ledger.admits()) {
            let (attempt, at_ms, error) = (pending.attempts(), milliseconds(at.time), nack.error.to_string());
            let row = RejectionRow { session, sequence, subscription, attempt, at_ms, error, retryable: true };
            desk.ledger.keep(Edit::Reject(row));
        }
    }
    session.viewers.leave(stream.0, stream.1);
    session.last_client = at.now;
}
