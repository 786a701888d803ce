//! The state of one connection: its socket, protocol, write queue and unprocessed input.
//!
//! The fields are borrowed separately, and each keeps its own invariants. `http.rs`, `websocket.rs` and
//! `event_stream.rs` interpret the bytes. `core/input/mod.rs` reads the socket, and `connections/flush/` writes it.
//!
//! Readiness is edge-triggered, so `readable` and `writable` stay set until a system call shows otherwise.

pub(super) mod close_state;
pub(super) mod event_stream;
pub(super) mod http;
pub(super) mod leftover_input;
pub(super) mod list_membership;
pub(super) mod socket_memory;
pub(super) mod timers;
pub(super) mod upload_timer;
pub(super) mod websocket;

use crate::base::time::{Deadline, Now};
use crate::engine::compression::CompressionState;
use crate::engine::connection::close_state::{ClosePhase, CloseState};
use crate::engine::connection::event_stream::EventStream;
use crate::engine::connection::http::Http;
use crate::engine::connection::leftover_input::LeftoverInput;
use crate::engine::connection::list_membership::ListMembership;
use crate::engine::connection::socket_memory::SocketMemory;
use crate::engine::connection::timers::Timers;
use crate::engine::connection::upload_timer::UploadTimer;
use crate::engine::connection::websocket::WebSocket;
use crate::engine::receive_buffer::ReceiveBuffer;
use crate::engine::service::audience_size::AudienceSize;
use crate::engine::service::{ClientPolicy, CoreId, Group};
use crate::engine::socket::Socket;
use crate::engine::waiting_input::InputSource;
use crate::engine::write_queue::WriteQueue;
use crate::limits::{Limits, RECEIVE_BYTES_FREE};
use crate::ops::metrics::ConnectionKind;
use crate::wire::websocket::frame::frame_len;

/// The next pipelined request is not read while more response bytes than this are queued.
const QUEUED_RESPONSE_BYTES_MAX: usize = 256 << 10;

#[derive(Debug)]
pub(in crate::engine) struct Connection {
    pub(in crate::engine) socket: Socket,
    pub(in crate::engine) protocol: ProtocolState,
    pub(in crate::engine) close_state: CloseState,
    pub(in crate::engine) queue: WriteQueue,
    pub(in crate::engine) leftover: Option<Box<LeftoverInput>>,
    pub(in crate::engine) timers: Timers,
    pub(in crate::engine) membership: ListMembership,
    /// The audience of the push that last found the queue empty. It selects the flush list.
    pub(in crate::engine) audience: AudienceSize,
    /// When the socket last accepted data, or data was added to an empty queue.
    pub(in crate::engine) progress_at: Now,
    /// When a push last found the queue empty, or was held back by the write delay.
    pub(in crate::engine) behind_since: Now,
    /// The connection's share of the receive budget.
    pub(in crate::engine) receiving_bytes: usize,
    /// The source that `receiving_bytes` counts for.
    pub(in crate::engine) receiving_source: Option<InputSource>,
    pub(in crate::engine) flags: Flags,
    /// `Some` if the latest request has a principal. Only `ConnectionMut::set_policy` changes it.
    pub(in crate::engine) principal_policy: Option<ClientPolicy>,
    /// `Some` if its output is compressed.
    pub(in crate::engine) compression: Option<Box<CompressionState>>,
    /// When the write delay allows the next write of events.
    pub(in crate::engine) next_event_write: Deadline,
    /// The queued bytes that the write delay has held back since the last write.
    pub(in crate::engine) delayed_bytes: u32,
    pub(in crate::engine) socket_use: SocketMemory,
    pub(in crate::engine) receive_buffer: ReceiveBuffer,
    pub(in crate::engine) move_state: MoveState,
}

/// Whether a connection has changed its core (`core/migration.rs`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::engine) enum MoveState {
    Unmoved,
    /// The connection is about to move, and holds unhandled input. It counts towards the limit of its key, if any.
    Requested(Option<u16>),
    /// The connection has moved, and still counts for its key.
    Moved(u16),
    /// The connection has moved without a key, and still counts towards the load of this core, which accepted it. Such
    /// moves gather many connections on one core, and all new connections would otherwise go to the remaining cores.
    MovedFrom(CoreId),
    /// A move has failed, and is not tried again.
    Cancelled,
}

/// The protocol that a connection currently speaks, with its state.
#[derive(Debug)]
pub(in crate::engine) enum ProtocolState {
    /// Boxed to keep idle consumers small.
    Http(Box<Http>),
    WebSocket(WebSocket),
    EventStream(EventStream),
}

#[derive(Debug, Clone, Copy, Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts, not a state machine")]
pub(in crate::engine) struct Flags {
    /// The socket may have input.
    pub(in crate::engine) readable: bool,
    /// The socket may accept data.
    pub(in crate::engine) writable: bool,
    /// A timer has expired, and the connection has not been read since.
    pub(in crate::engine) unread: bool,
    /// The peer has shut down its sending side.
    pub(in crate::engine) peer_ended: bool,
    /// Input is paused until `Outbox::resume`.
    pub(in crate::engine) parked: bool,
    /// `Outbox::resume` was called since the last WebSocket message was decoded.
    pub(in crate::engine) resumed: bool,
    /// The service has received a WebSocket message from this connection.
    pub(in crate::engine) has_sent_message: bool,
    /// The client was above its rate limit at the last check.
    pub(in crate::engine) throttled: bool,
    /// The connection holds memory borrowed beyond the receive budget.
    pub(in crate::engine) borrows: bool,
    /// The service may know this connection, and must be notified when it closes.
    pub(in crate::engine) known: bool,
    /// Write progress does not extend the timeout of the WebSocket close handshake.
    pub(in crate::engine) strict: bool,
    /// The connection counts towards the connection limit. Otherwise it is an excess connection (`core/accept.rs`).
    pub(in crate::engine) counted: bool,
    /// The connection arrived as an excess connection, so it may make only one request, even once it is counted.
    pub(in crate::engine) is_above_limit: bool,
    /// The service wants a notification when the write queue is empty.
    pub(in crate::engine) notify_drained: bool,
    /// The service knows that the peer is alive, so a queue that does not shrink is no reason to disconnect it.
    pub(in crate::engine) may_stall: bool,
    /// The write delay applies to its events.
    pub(in crate::engine) delays: bool,
    /// `writable` was cleared because the socket holds its share of kernel memory, so no readiness event may follow.
    pub(in crate::engine) awaits_socket_budget: bool,
}

impl Connection {
    /// Creates a connection in the HTTP state.
    pub(in crate::engine) fn new(socket: Socket, now: Now) -> Self {
        Self {
            socket,
            protocol: ProtocolState::Http(Box::default()),
            close_state: CloseState::new(),
            queue: WriteQueue::default(),
            leftover: None,
            timers: Timers::new(),
            membership: ListMembership::default(),
            audience: AudienceSize::default(),
            progress_at: now,
            behind_since: now,
            receiving_bytes: 0,
            receiving_source: None,
            flags: Flags { writable: true, ..Flags::default() },
            principal_policy: None,
            compression: None,
            next_event_write: Deadline(0),
            delayed_bytes: 0,
            socket_use: SocketMemory::default(),
            receive_buffer: ReceiveBuffer::default(),
            move_state: MoveState::Unmoved,
        }
    }

    pub(in crate::engine) const fn kind(&self) -> ConnectionKind {
        match self.protocol {
            ProtocolState::Http(_) => ConnectionKind::Http,
            ProtocolState::WebSocket(_) => ConnectionKind::WebSocket,
            ProtocolState::EventStream(_) => ConnectionKind::EventStream,
        }
    }

    /// Returns the backpressure group of an SSE stream or WebSocket.
    pub(in crate::engine) const fn backpressure_group(&self) -> Option<Group> {
        match &self.protocol {
            ProtocolState::Http(_) => None,
            ProtocolState::WebSocket(protocol) => Some(protocol.backpressure_group()),
            ProtocolState::EventStream(protocol) => Some(protocol.backpressure_group()),
        }
    }

    #[inline]
    pub(in crate::engine) fn policy(&self) -> ClientPolicy {
        self.principal_policy.unwrap_or_default()
    }

    /// Returns the group whose publishers this connection's write queue can delay, if there is one.
    pub(in crate::engine) fn delayed_group(&self) -> Option<Group> {
        self.backpressure_group().filter(|_| self.policy().slows_publishers())
    }

    /// Returns the source that the current body or message will count for while it waits, if it will count.
    pub(in crate::engine) fn input_source(&self) -> Option<InputSource> {
        match &self.protocol {
            _ if self.policy().is_anonymous() => Some(InputSource::Anonymous),
            ProtocolState::Http(protocol) => protocol.body_group().map(InputSource::Bodies),
            ProtocolState::WebSocket(protocol) if self.flags.throttled => {
                Some(InputSource::ThrottledMessages(protocol.backpressure_group()))
            }
            ProtocolState::WebSocket(protocol) => Some(InputSource::Messages(protocol.backpressure_group())),
            ProtocolState::EventStream(_) => None,
        }
    }

    pub(in crate::engine) fn queue_bytes_max(&self, limits: &Limits) -> usize {
        match &self.protocol {
            ProtocolState::WebSocket(protocol) => protocol.rules().queue_bytes_max,
            ProtocolState::Http(_) | ProtocolState::EventStream(_) => limits.write_queue_bytes_max,
        }
    }

    /// Returns whether the connection's protocol waits for a consumer that reads slowly.
    pub(in crate::engine) fn has_protocol_that_waits(&self) -> bool {
        !matches!(&self.protocol, ProtocolState::WebSocket(protocol) if !protocol.rules().slows)
    }

    /// Returns whether the service may queue messages.
    pub(in crate::engine) fn accepts_outgoing_messages(&self) -> bool {
        self.close_state.is_open()
            && self.close_state.reason().is_none()
            && match &self.protocol {
                ProtocolState::Http(_) => false,
                ProtocolState::WebSocket(protocol) => protocol.is_open(),
                ProtocolState::EventStream(_) => true,
            }
    }

    /// Returns whether input can be processed or discarded now.
    pub(in crate::engine) fn accepts_input(&self) -> bool {
        match (self.close_state.phase(), &self.protocol) {
            (ClosePhase::Over, _) => false,
            (ClosePhase::Finishing(_) | ClosePhase::Lingering(_), _) => true,
            (ClosePhase::Open, _) if self.flags.parked => false,
            (ClosePhase::Open, ProtocolState::Http(protocol)) => {
                // Nothing may be queued after a compressed response until that has been written. A principal's response
                // must be written before the next request replaces the principal.
                let must_write_first = self.compression.is_some() || self.principal_policy.is_some();
                let queued_max = if must_write_first { 0 } else { QUEUED_RESPONSE_BYTES_MAX };
                protocol.accepts_input() && self.queue.bytes() <= queued_max
            }
            (ClosePhase::Open, ProtocolState::WebSocket(protocol)) => protocol.accepts_input(),
            (ClosePhase::Open, ProtocolState::EventStream(_)) => true,
        }
    }

    /// Returns whether the socket may have input, or buffered input can be decoded.
    pub(in crate::engine) fn has_input(&self) -> bool {
        self.flags.readable || self.leftover.as_ref().is_some_and(|leftover| !leftover.needs_more_input())
    }

    /// Returns the bytes received of the current head, body or message, or `None` if input is being discarded.
    pub(in crate::engine) fn received_bytes(&self) -> Option<usize> {
        match (self.close_state.phase(), &self.protocol) {
            (ClosePhase::Open, ProtocolState::Http(protocol)) if protocol.has_partial_head() => {
                Some(self.leftover.as_ref().map_or(0, |leftover| leftover.len()))
            }
            // A few compressed bytes can take much memory, so none of them is exempt from the receive budget.
            (ClosePhase::Open, ProtocolState::Http(protocol)) if protocol.is_inflating() => {
                Some(RECEIVE_BYTES_FREE + protocol.body_bytes())
            }
            (ClosePhase::Open, ProtocolState::Http(protocol)) => Some(protocol.body_bytes()),
            (ClosePhase::Open, ProtocolState::WebSocket(protocol)) if protocol.has_compressed_message() => {
                Some(RECEIVE_BYTES_FREE + protocol.current_message_bytes())
            }
            (ClosePhase::Open, ProtocolState::WebSocket(protocol)) => Some(protocol.current_message_bytes()),
            (ClosePhase::Open, ProtocolState::EventStream(_))
            | (ClosePhase::Finishing(_) | ClosePhase::Lingering(_) | ClosePhase::Over, _) => None,
        }
    }

    /// Returns the bytes received of an incomplete HTTP request, if there is one.
    pub(in crate::engine) fn partial_request_bytes(&self) -> Option<usize> {
        let ProtocolState::Http(protocol) = &self.protocol else { return None };
        let leftover = self.leftover.as_ref().map_or(0, |leftover| leftover.len());
        let unfinished = self.close_state.is_open() && (protocol.is_receiving_body() || protocol.has_partial_head());
        let record = self.socket.tls().map_or(0, |tls| tls.incomplete_record_bytes().len());
        unfinished.then(|| record + leftover + protocol.body_bytes())
    }

    /// Returns the memory held by input that is incomplete or not yet processed.
    pub(in crate::engine) fn held_bytes(&self) -> usize {
        let leftover = self.leftover.as_ref().map_or(0, |leftover| leftover.held_bytes());
        let protocol = match &self.protocol {
            ProtocolState::Http(protocol) => protocol.body_memory_bytes(),
            ProtocolState::WebSocket(protocol) => protocol.held_bytes(),
            ProtocolState::EventStream(_) => 0,
        };
        leftover + protocol
    }

    /// Returns the function that measures the first message in a queued piece.
    pub(in crate::engine) const fn message_length_parser(&self) -> fn(&[u8]) -> Option<usize> {
        match &self.protocol {
            ProtocolState::WebSocket(_) => frame_len,
            ProtocolState::EventStream(protocol) => event_stream::message_length_parser(protocol.framing()),
            ProtocolState::Http(_) => |_| None,
        }
    }

    pub(in crate::engine) fn upload_timer(&self) -> Option<&UploadTimer> {
        match &self.protocol {
            ProtocolState::Http(protocol) => protocol.upload_timer(),
            ProtocolState::WebSocket(protocol) => protocol.upload_timer(),
            ProtocolState::EventStream(_) => None,
        }
    }
}

impl ProtocolState {
    /// Returns whether further input continues a costly decompression, so that the budgets must be checked first.
    pub(in crate::engine) const fn is_inflating(&self) -> bool {
        match self {
            Self::Http(protocol) => protocol.is_inflating(),
            Self::WebSocket(protocol) => protocol.is_inflating(),
            Self::EventStream(_) => false,
        }
    }

    pub(in crate::engine) fn upload_timer_mut(&mut self) -> Option<&mut UploadTimer> {
        match self {
            Self::Http(protocol) => protocol.upload_timer_mut(),
            Self::WebSocket(protocol) => protocol.upload_timer_mut(),
            Self::EventStream(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Ten thousand idle consumers are normal, so every field counts.
    #[test]
    fn an_idle_consumer_uses_little_memory() {
        assert!(size_of::<Connection>() <= 352, "{} bytes", size_of::<Connection>());
    }
}
