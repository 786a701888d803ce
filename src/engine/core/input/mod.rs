//! Reads connections within the budget of one iteration.
//!
//! Each read checks the receive budget (`connections/input_budgets.rs`), decodes the bytes (`service_host/input_dispatch.rs`) and updates the
//! timeout.
//!
//! - Buffered input is processed before the next read. A connection whose [`Connection::accepts_input`] is false is
//!   skipped and keeps its readiness flag.
//! - Reading stops at [`CONNECTION_BYTES_MAX`] per connection and [`ITERATION_BYTES_MAX`] in total. Connections with
//!   more input stay on the list.
//!
//! [`Connection::accepts_input`]: crate::engine::connection::Connection::accepts_input

mod proxy_header;
mod tls;

use std::time::Duration;

use tracing::debug;

use self::tls::TlsReader;
use crate::engine::connection::ProtocolState;
use crate::engine::connection::close_state::ClosePhase;
use crate::engine::connection::leftover_input::LeftoverInput;
use crate::engine::connection::list_membership::WorkList;
use crate::engine::connection::upload_timer::CONNECTION_BYTES_MAX;
use crate::engine::connection::websocket::InputEnd;
use crate::engine::connections::input_budgets::ReadPermit;
use crate::engine::core::service_host::ServiceHost;
use crate::engine::service::{ConnId, Ending, Service};
use crate::engine::socket::{Received, Socket};

/// The input budget of one iteration, for all connections together.
const ITERATION_BYTES_MAX: usize = 4 << 20;
/// The time per iteration for TLS handshakes. Their cost depends on the key type, so a count would not limit it.
const HANDSHAKE_TIME: Duration = Duration::from_millis(1);

/// A core's read buffers.
#[derive(Debug)]
pub(super) struct SocketReader {
    buffer: Vec<u8>,
    tls: TlsReader,
}

impl SocketReader {
    pub(super) fn new() -> Self {
        Self { buffer: vec![0; CONNECTION_BYTES_MAX], tls: TlsReader::default() }
    }

    /// Processes the connections that have input, within the budget of one iteration.
    #[inline]
    pub(super) fn read_ready_connections<S: Service>(&mut self, host: &mut ServiceHost<S>) {
        let context = host.context_mut();
        context.connections.retry_memory_waiters(&context.resources);

        let mut left = ITERATION_BYTES_MAX;
        let established = context.connections.work_lists().input().ready_count();
        for _ in 0..established {
            if left == 0 {
                break;
            }
            let Some(id) = host.context_mut().connections.work_lists_mut().input_mut().pop_ready() else { break };
            left = left.saturating_sub(self.read_connection(host, id));
        }
        let mut began = None;
        while let Some(id) = host.context_mut().connections.work_lists_mut().input_mut().pop_handshake() {
            let began = *began.get_or_insert_with(|| host.context().resources.clock.elapsed_since(Duration::ZERO));
            self.read_connection(host, id);
            if host.context().resources.clock.elapsed_since(began) >= HANDSHAKE_TIME {
                break;
            }
        }
    }

    /// Processes a connection's input, within its budget. Returns the cost in bytes: those read, plus a whole budget
    /// for a step of inflating.
    pub(super) fn read_connection<S: Service>(&mut self, host: &mut ServiceHost<S>, id: ConnId) -> usize {
        let Some(mut conn) = host.find_connection(id) else { return 0 };
        conn.membership.leave(WorkList::Input);
        conn.flags.unread = false;
        if conn.flags.throttled || host.context().resources.process.waiting_bytes.is_at_limit() {
            host.update_throttled_flag(id);
        }

        let mut read = 0;
        let mut inflating_cost = 0;
        loop {
            let Some(mut conn) = host.find_connection(id) else { return read };
            let permit = conn.request_read_permit();
            if !conn.has_input() || !conn.accepts_input() {
                break;
            }
            if read + inflating_cost >= CONNECTION_BYTES_MAX {
                conn.schedule_input_processing();
                break;
            }
            let bytes_max = match permit {
                ReadPermit::Bytes(bytes) => bytes,
                ReadPermit::Wait(shortage) => {
                    conn.wait_for_memory(shortage);
                    break;
                }
            };

            if conn.protocol.is_inflating() {
                inflating_cost = CONNECTION_BYTES_MAX;
            }
            if let Some(leftover) = conn.leftover.take_if(|leftover| !leftover.needs_more_input()) {
                process_leftover_input(host, id, leftover);
                record_upload_progress(host, id, 0);
                continue;
            }

            let bytes = if conn.socket.awaits_proxy_header() {
                proxy_header::read_header(host, id, &mut self.buffer)
            } else if conn.socket.tls().is_some() {
                self.tls.read_once(host, id, bytes_max)
            } else {
                read_and_process(host, id, self.buffer.get_mut(..bytes_max).unwrap_or_default())
            };
            match bytes {
                Some(bytes) => read += bytes,
                None => break,
            }
        }

        let resources = &mut host.context_mut().resources;
        resources.metrics.network_receive_bytes.add(read as u64);
        resources.log.record_bytes_read(id, read);
        if let Some(mut conn) = host.find_connection(id) {
            conn.update_receive_usage();
            conn.schedule_upload_check();
        }
        read + inflating_cost
    }

    /// Reads a socket once and discards the bytes.
    pub(super) fn read_and_discard(&mut self, socket: &mut Socket) {
        let _thrown_away = socket.read(&mut self.buffer);
    }
}

/// Reads once and processes the bytes. Returns their number, or `None` if no more will come.
fn read_and_process<S: Service>(host: &mut ServiceHost<S>, id: ConnId, buffer: &mut [u8]) -> Option<usize> {
    let bytes = read_from_socket(host, id, buffer)?;
    if bytes > 0 {
        process_received_bytes(host, id, buffer.get_mut(..bytes).unwrap_or_default());
        record_upload_progress(host, id, bytes);
    }
    Some(bytes)
}

/// Reads the socket once, and handles EOF and errors. Returns the number of bytes, or `None` if no more will come.
fn read_from_socket<S: Service>(host: &mut ServiceHost<S>, id: ConnId, buffer: &mut [u8]) -> Option<usize> {
    let mut conn = host.find_connection(id)?;
    match conn.read_socket(buffer) {
        Ok(Received::Bytes(bytes)) => {
            // A short read has emptied the socket. A pending EOF needs another read, because no further event will
            // announce it.
            conn.flags.readable = bytes == buffer.len() || conn.flags.peer_ended;
            Some(bytes)
        }
        Ok(Received::WouldBlock) => {
            conn.flags.readable = false;
            Some(0)
        }
        Ok(Received::End) => {
            on_eof(host, id);
            None
        }
        Err(error) => {
            debug!(
                slot = id.slot,
                %error,
                client = conn.client_report().address_for_log(),
                principal = conn.client_report().principal.as_deref(),
                "cannot read from a client's socket"
            );
            conn.close_immediately(Ending::SocketError);
            None
        }
    }
}

fn record_upload_progress<S: Service>(host: &mut ServiceHost<S>, id: ConnId, bytes: usize) {
    if let Some(mut conn) = host.find_connection(id) {
        conn.record_upload_progress(bytes);
    }
}

fn process_received_bytes<S: Service>(host: &mut ServiceHost<S>, id: ConnId, input: &mut [u8]) {
    let Some(mut conn) = host.find_connection(id) else { return };
    conn.record_peer_activity();
    if let Some(mut leftover) = conn.leftover.take() {
        leftover.extend(input);
        process_leftover_input(host, id, leftover);
        return;
    }
    let fed = host.consume_input(id, input);
    let rest = input.get(fed.used..).unwrap_or_default();
    if !rest.is_empty()
        && let Some(mut conn) = host.find_connection(id)
    {
        conn.leftover = Some(Box::new(LeftoverInput::new(rest, fed.partial)));
    }
}

fn process_leftover_input<S: Service>(host: &mut ServiceHost<S>, id: ConnId, mut leftover: Box<LeftoverInput>) {
    let fed = host.consume_input(id, leftover.unconsumed());
    if leftover.consume(fed.used, fed.partial)
        && let Some(mut conn) = host.find_connection(id)
    {
        conn.leftover = Some(leftover);
    }
}

/// Handles EOF.
fn on_eof<S: Service>(host: &mut ServiceHost<S>, id: ConnId) {
    let now = host.now();
    let Some(mut conn) = host.find_connection(id) else { return };
    conn.flags.readable = false;
    conn.flags.peer_ended = true;
    if let ProtocolState::WebSocket(protocol) = &mut conn.protocol
        && protocol.defer_input_end_if_replies_owed(InputEnd::Eof)
    {
        return;
    }

    match (&conn.protocol, conn.close_state.phase()) {
        (_, ClosePhase::Lingering(_)) => conn.close_after_delivery(Ending::Complete),
        (_, ClosePhase::Finishing(_) | ClosePhase::Over) => {}
        // An incomplete request is dropped, but queued responses are still sent.
        (ProtocolState::Http(_), ClosePhase::Open) if conn.queue.is_empty() => conn.close_after_delivery(Ending::Peer),
        (ProtocolState::Http(_), ClosePhase::Open) => conn.close_gracefully(Ending::Peer),
        // EOF without a close frame is an abnormal closure.
        (ProtocolState::WebSocket(_), ClosePhase::Open) => conn.close_immediately(Ending::Peer),
        (ProtocolState::EventStream(_), ClosePhase::Open) if conn.socket.has_failed() => {
            conn.close_immediately(Ending::Peer)
        }
        // A half-closed SSE client is served until a write meets a reset or times out. That causes another EOF event.
        (ProtocolState::EventStream(_), ClosePhase::Open) => conn.queue_ignoring_limit_and_close(|conn, out| {
            if let ProtocolState::EventStream(protocol) = &mut conn.protocol {
                protocol.on_client_eof(now, conn.queue.is_empty(), out);
            }
        }),
    }
}
