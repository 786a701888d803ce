//! Moves connections to the core that their service asks for, so that their events need not cross between cores.
//!
//! A connection moves before a request or message is handled, and takes that input with it. To the service, the input
//! simply arrives a little later. That also holds during a shutdown, which refuses it like any other late input.
//!
//! Invariants: a connection moves at most once, and only while it has no queued output. Between the request and the
//! move, the service gets no callback for the connection, unless that closes.

use mio::Registry;
use tracing::debug;

use crate::engine::connection::MoveState;
use crate::engine::connection_handover::{Handover, MovedConnection};
use crate::engine::connections::outbox::Context;
use crate::engine::connections::publish_ordering;
use crate::engine::core::input::SocketReader;
use crate::engine::core::service_host::ServiceHost;
use crate::engine::poll_token;
use crate::engine::service::{ConnId, ConnName, CoreId, Ending, Outbox, Service};

/// Carries out the moves that the service has asked for since the last call.
#[inline]
pub(super) fn perform_requested_moves<S: Service>(
    host: &mut ServiceHost<S>,
    reader: &mut SocketReader,
    registry: &Registry,
) {
    while let Some(request) = host.context_mut().connections.work_lists_mut().pop_connection_to_move() {
        let id = request.id;
        let to = request.to;
        let Context { connections, resources, .. } = host.context_mut();
        // The input may have arrived together with a hello or a TLS handshake, whose reply is still queued.
        connections.flush_one_connection(id, resources);
        let Some(mut conn) = host.find_connection(id) else { continue };
        if conn.prepare_move(request) && conn.socket.deregister(registry).is_ok() {
            move_connection_to_core(host, id, to);
        } else {
            conn.cancel_move();
            host.context_mut().resume(id);
            // A failed write at the end of this iteration would discard the input.
            reader.read_connection(host, id);
        }
    }
}

#[inline(never)]
fn move_connection_to_core<S: Service>(host: &mut ServiceHost<S>, id: ConnId, to: CoreId) {
    let state = host.call_service(|service, context| service.on_move_out(context, id));
    let Context { connections, resources, .. } = host.context_mut();
    let Some(conn) = connections.remove_for_move(id, resources) else { return };
    resources.slow_consumers.on_removed(resources.core, id);
    let moved = MovedConnection {
        conn,
        previous_name: ConnName(resources.core, id),
        record: resources.log.take_for_move(id),
        is_stream_request: publish_ordering::has_stream_request(resources, id),
        state,
    };
    resources.metrics.connections_moved.increment();
    if matches!(moved.conn.move_state, MoveState::Moved(_)) {
        resources.process.move_connection_count(resources.core, to);
    }
    // Every core outlives the last iteration in which another one is not draining.
    resources.process.hand_connection_to_core(to, Handover::Moved(Box::new(moved)));
}

/// Takes over a connection from another core, and resumes its input.
pub(super) fn adopt_moved_connection<S: Service>(
    host: &mut ServiceHost<S>,
    registry: &Registry,
    moved: MovedConnection,
) {
    let MovedConnection { conn, previous_name, record, is_stream_request, state } = moved;
    let Context { connections, resources, .. } = host.context_mut();
    let id = connections.insert_moved_connection(conn, resources);
    resources.log.insert_after_move(id, record);
    if is_stream_request {
        publish_ordering::on_stream_request(resources, id);
    }
    debug!(
        conn = %ConnName(host.context().core(), id),
        previous = %previous_name,
        client = host.context().client_report(id).address_for_log(),
        principal = host.context().client_report(id).principal.as_deref(),
        "connection moved to another core"
    );
    host.call_service(|service, context| service.on_move_in(context, id, state));
    host.context_mut().resume(id);
    if let Some(mut conn) = host.find_connection(id)
        && let Err(error) = conn.socket.register(registry, poll_token::from_conn_id(id))
    {
        debug!(%error, "cannot register the connection with the event loop");
        conn.close_immediately(Ending::SocketError);
    }
}
