//! Closes connections, either after their queued data or at once.
//!
//! A connection is put on one list when it starts to close, and on another when it has ended. `core/` notifies the
//! service once for each.

use std::sync::atomic::Ordering;

use crate::engine::compression::END_MARKER;
use crate::engine::connection::ProtocolState;
use crate::engine::connection::close_state::Linger;
use crate::engine::connection::list_membership::WorkList;
use crate::engine::connection::timers::NEVER;
use crate::engine::connections::ConnectionMut;
use crate::engine::connections::core_resources::leave_shared_stream;
use crate::engine::service::{DisconnectRecord, Ending, WebSocketClose};
use crate::limits::{CLOSE_TIME, DISCARD_TIME};
use crate::wire::http1::StreamFraming;
use crate::wire::websocket::CloseCode;
use crate::wire::websocket::frame::encode_close;

impl ConnectionMut<'_> {
    /// Writes the remaining queue, then waits a limited time for the peer to close.
    pub(in crate::engine) fn close_gracefully(&mut self, ending: Ending) {
        let linger = match self.conn.protocol {
            _ if !self.conn.flags.counted => Linger::with_fixed_timeout(CLOSE_TIME),
            // A client may not read an error response until it has finished sending its request, so it gets longer.
            ProtocolState::Http(_) if !self.resources.draining => Linger::with_timeout_after_response(DISCARD_TIME),
            _ => Linger::new(CLOSE_TIME),
        };
        self.close_with_linger(ending, linger);
    }

    /// Ends the connection at once, without writing its queue.
    pub(in crate::engine) fn close_immediately(&mut self, ending: Ending) {
        if self.conn.close_state.mark_ended() {
            self.begin_close(ending);
            self.lists.add_ended_connection(self.id);
        }
    }

    /// Ends a connection whose peer has sent EOF, and whose output has all been written.
    ///
    /// While the kernel holds much of an HTTP response, the connection lingers instead, until the peer's
    /// acknowledgement or reset causes another EOF event. A closed socket cannot be measured, so its output would go on
    /// counting towards the socket budget although an aborted download has freed it.
    pub(in crate::engine) fn close_after_delivery(&mut self, ending: Ending) {
        let conn = &mut *self.conn;
        let resources = &mut *self.resources;
        let may_linger = matches!(conn.protocol, ProtocolState::Http(_)) && !resources.draining;
        if may_linger
            && resources.socket_budget.measure_socket(&conn.socket, &mut conn.socket_use, resources.clock.now())
        {
            self.close_gracefully(ending);
        } else {
            self.close_immediately(ending);
        }
    }

    /// Ends a connection whose peer took too long to read the last bytes. Counts it if it loses data in a drain.
    pub(in crate::engine) fn close_on_linger_timeout(&mut self, ending: Ending) {
        if self.resources.draining && !self.conn.queue.is_empty() {
            self.resources.process.disconnected_in_drain.fetch_add(1, Ordering::Relaxed);
        }
        self.close_immediately(ending);
    }

    /// Ends an SSE stream after its queued data. `last`, which may be empty, is the final message.
    pub(in crate::engine) fn end_event_stream(&mut self, last: &[u8]) {
        let ProtocolState::EventStream(protocol) = &self.conn.protocol else { return };
        let framing = protocol.framing();
        self.queue_ignoring_limit_and_close(|_, out| framing.encode(out, last));
        self.queue_body_end(framing);
        self.close_gracefully(Ending::Complete);
    }

    /// Ends an SSE stream like [`Self::end_event_stream`], but waits for a slow reader.
    pub(in crate::engine) fn end_event_stream_awaiting_slow_reader(&mut self, last: &[u8]) {
        self.end_event_stream(last);
        if let Some(linger) = self.conn.close_state.linger_mut().filter(|linger| linger.is_timeout_extensible()) {
            *linger = Linger::with_timeout_after_response(CLOSE_TIME);
        }
    }

    /// Queues the end of a response body that is framed as `framing`.
    pub(super) fn queue_body_end(&mut self, framing: StreamFraming) {
        self.queue_ignoring_limit_and_close(|conn, out| {
            match conn.compression.as_mut().filter(|state| !state.is_finished()) {
                Some(state) => {
                    state.on_end_marker_queued();
                    out.extend_from_slice(END_MARKER);
                }
                None => out.extend_from_slice(framing.terminator()),
            }
        });
    }

    /// Queues our close frame and waits for the peer's.
    pub(in crate::engine) fn close_websocket(&mut self, close: WebSocketClose<'_>, ending: Ending) {
        let ProtocolState::WebSocket(protocol) = &mut self.conn.protocol else { return };
        protocol.on_close_queued();
        self.resources.log.record_close_reason(self.id, close.reason);
        let code = CloseCode::from_wire(close.code);
        debug_assert!(code.is_some(), "the close code is not allowed in a close frame");
        self.queue_ignoring_limit_and_close(|_, out| encode_close(out, code, close.reason));
        self.conn.flags.parked = false;
        self.conn.membership.leave(WorkList::Starved);
        self.begin_close(ending);
        self.update_receive_usage();
        self.set_deadline(self.resources.clock.now().after(CLOSE_TIME));
        self.delay_close(false);
        self.schedule_input_processing();
    }

    /// Implements `Outbox::delay_close`.
    pub(super) fn delay_close(&mut self, delay: bool) {
        let ProtocolState::WebSocket(protocol) = &mut self.conn.protocol else { return };
        let Some(end) = protocol.delay_close(delay) else { return };
        self.queue_ignoring_limit_and_close(|conn, out| {
            if let ProtocolState::WebSocket(protocol) = &mut conn.protocol {
                protocol.close_after_input_end(*end, out);
            }
        });
        self.close_gracefully(end.close_reason());
    }

    /// Disconnects a consumer and discards its queue, except for a partly sent message.
    pub(super) fn disconnect(&mut self, last: &[u8], close: WebSocketClose<'_>, ending: Ending) {
        let conn = &mut *self.conn;
        let client = self.resources.client_report(self.id, conn);
        let consumer = DisconnectRecord::capture(self.id, conn, client, ending, &self.resources.clock);
        self.resources.slow_consumers.record_disconnect(consumer);

        let backlog = conn.queue.backlog_bytes();
        let message_len = conn.message_length_parser();
        conn.queue.truncate_at_message_boundary(self.resources.output.delivery_blocks(), message_len);
        self.resources.update_backlog_totals(conn, backlog);
        // The mark of a truncated piece no longer gives its offset in the stream.
        leave_shared_stream(self.resources, conn);

        match &conn.protocol {
            ProtocolState::WebSocket(_) => {
                self.queue_ignoring_limit_and_close(|_, out| out.extend_from_slice(last));
                self.close_websocket(close, ending);
                self.conn.flags.strict = true;
            }
            ProtocolState::EventStream(protocol) => {
                let framing = protocol.framing();
                self.queue_body_end(framing);
                self.close_with_linger(ending, Linger::with_fixed_timeout(CLOSE_TIME));
            }
            ProtocolState::Http(_) => {}
        }
    }

    fn close_with_linger(&mut self, ending: Ending, linger: Linger) {
        if self.conn.close_state.enter_finishing_phase(linger) {
            self.conn.leftover = None;
            self.conn.membership.leave(WorkList::Starved);
            self.begin_close(ending);
            self.set_deadline(linger.deadline(self.resources.clock.now()));
            self.update_receive_usage();
            self.schedule_flush();
            self.schedule_input_processing();
        }
    }

    /// Records the reason for closing, unless there is one. Cancels the service's timer and queues its notification.
    fn begin_close(&mut self, ending: Ending) {
        if self.conn.close_state.set_reason(ending) {
            self.conn.timers.set_service_alarm(NEVER);
            if self.conn.flags.known {
                self.lists.add_closing_connection(self.id);
            }
        }
    }
}
