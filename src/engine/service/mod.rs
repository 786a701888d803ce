//! The interface between the engine and the protocols.
//!
//! The engine calls a [`Service`] when something happens, such as a request or a timeout. The service acts on
//! connections through an [`Outbox`] and sends messages to other cores through a [`Post`]. The interface exposes no
//! `mio` types, sockets or system clock.
//!
//! Each core has one service and calls it from one thread, so a service needs no synchronization. Services on different
//! cores share data by sending messages.
//!
//! The module documentation in `protocol/mod.rs` lists the rules of this interface and the tests that check them. For a
//! small example, see `DemoService` in `engine/tests/demo_service.rs`.

pub(crate) mod audience_size;
mod client_report;
mod send_lane;

use std::any::Any;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use crate::base::slab::slab_key;
use crate::base::time::{Deadline, Now};
use crate::limits::{Limits, QueueShare};
use crate::ops::metrics::{CoreMetrics, Endpoint};
use crate::wire::http1::RequestHead;
use crate::wire::http1::response_value::Fields;

pub(crate) use client_report::{ClientReport, SlowOutcome};
pub(crate) use send_lane::SendLane;

pub use crate::ops::metrics::{ConnectionKind, Ending};
pub use crate::wire::http1::response_value::Response;
pub use crate::wire::websocket::Payload;

/// Identifies a connection on one core. The generation ensures that an old id never matches a newer connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ConnId {
    /// Index in the core's connection table.
    pub slot: u32,
    /// Number of connections that used this slot before.
    pub generation: u32,
}

slab_key!(ConnId);

/// Identifies an event loop thread (*core*). Cores are numbered from 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct CoreId(pub u16);

/// Identifies a connection uniquely within the process, as shown in the log and the admin API.
#[derive(Debug, Clone, Copy)]
pub struct ConnName(pub CoreId, pub ConnId);

impl fmt::Display for ConnName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(core, id) = self;
        write!(f, "{}-{}-{}", core.0, id.slot, id.generation)
    }
}

impl CoreId {
    /// The sender of messages that come from a thread other than a core, such as a database thread.
    pub const OUTSIDE: Self = Self(u16::MAX);
}

/// What a service knows of a connection that is on its way to another core.
pub type MovedState = Box<dyn Any + Send>;

/// The callbacks through which the engine runs one or more protocols on a core.
pub trait Service {
    /// The type of the messages that this service sends to other cores.
    type Mail: Mail;

    /// Returns the CORS headers and metric label for a request's response, even if the engine rejects the request. The
    /// engine calls this before any other callback for the request. `head` is `None` if the headers are incomplete or
    /// cannot be parsed. `spare` is an empty list that can hold the headers without an allocation.
    fn terms(&self, head: Option<&RequestHead<'_>>, spare: Fields) -> Terms;

    /// Handles a request whose headers have arrived.
    fn on_request(&mut self, out: &mut dyn Post<Self::Mail>, conn: ConnId, head: &RequestHead<'_>) -> Verdict;

    /// Returns whether to serve this request even at the connection limit, as for health checks. The service must
    /// respond to such a request immediately, or call [`Outbox::admit_above_limit`]. Other requests above the limit
    /// fail with [`HttpError::Busy`].
    fn answers_guests(&self, head: &RequestHead<'_>) -> bool;

    /// Returns whether a WebSocket's client is above its rate limit. While memory for input is short, the engine leaves
    /// such a client's large messages unread, and continues to read those of other clients.
    fn is_throttled(&self, conn: ConnId, now: Now) -> bool;

    /// Handles a complete request body that the service asked for with [`Verdict::ReadBody`]. The service responds
    /// through [`Outbox::respond`], now or later.
    fn on_body(&mut self, out: &mut dyn Post<Self::Mail>, conn: ConnId, tag: u32, body: Vec<u8>);

    /// Builds the error response for a request that the engine rejects. The engine then closes the connection. `conn`
    /// is set if the request has already been passed to [`Service::on_request`].
    fn refusal(&self, fault: HttpError, conn: Option<ConnId>) -> Response;

    /// Returns a response to send instead of [`Service::refusal`] to a request that is refused only for now, with
    /// [`HttpError::Draining`] or [`HttpError::Busy`].
    fn temporary_refusal(&self, fault: HttpError, head: &RequestHead<'_>) -> Option<Response>;

    /// Handles a WebSocket message, or the notice that a connection's first message is too large. The service may
    /// overwrite the message's text.
    fn on_message(&mut self, out: &mut dyn Post<Self::Mail>, conn: ConnId, message: Message<'_>) -> Flow;

    /// Reports that a connection's write queue is empty, as requested with [`Outbox::notify_drained`].
    fn on_drained(&mut self, out: &mut dyn Post<Self::Mail>, conn: ConnId);

    /// Reports that the total of all backlogs (queued bytes in private buffers) exceeds its limit, and that this
    /// connection has the largest one. The service should disconnect the client with [`Outbox::cut`]. Otherwise the
    /// engine disconnects the client without a closing message.
    fn on_overflow(&mut self, out: &mut dyn Post<Self::Mail>, conn: ConnId);

    /// Reports that the connection's timer, set with [`Outbox::arm`], has fired. The timer does not repeat.
    fn on_alarm(&mut self, out: &mut dyn Post<Self::Mail>, conn: ConnId);

    /// Handles a message from a core or another thread. If the service queues the message for later, it must report the
    /// queued bytes with [`Outbox::tell_undone`].
    fn on_mail(&mut self, out: &mut dyn Post<Self::Mail>, from: CoreId, mail: Self::Mail);

    /// Does a limited amount of queued work, such as fan-out or replay. The engine calls this once per event loop
    /// iteration, after reading input and before writing to sockets. If work remains, the next iteration starts without
    /// sleeping.
    fn on_turn(&mut self, out: &mut dyn Post<Self::Mail>) -> Work;

    /// Returns the time of the service's next timer that does not belong to a connection. The engine asks before it
    /// sleeps, and calls `on_turn` at that time: never early, and at most one timer tick late. Returning a time in the
    /// past keeps the core from sleeping.
    fn next_deadline(&self) -> Option<Deadline>;

    /// Applies reloaded settings to new requests. Returns the engine's new limits, if they changed. Only reloadable
    /// limits may differ from their values at startup.
    fn on_reload(&mut self) -> Option<Arc<Limits>>;

    /// Reports that a connection has started to close, because of the peer, an error, the service or a shutdown. The
    /// service receives no more input from the connection, and attempts to queue data return [`Pushed::Gone`]. Data
    /// that is already queued may still be sent for a few seconds. This is called once per connection, and may be
    /// omitted if no request of the connection has reached the service.
    fn on_closing(&mut self, out: &mut dyn Post<Self::Mail>, conn: ConnId);

    /// Reports that a connection is fully closed, and why.
    fn on_gone(&mut self, out: &mut dyn Post<Self::Mail>, conn: ConnId, ending: Ending);

    /// Forgets a connection that leaves this core after [`Outbox::move_connection`], and returns its state. Neither
    /// `on_closing` nor `on_gone` follows on this core.
    fn on_move_out(&mut self, out: &mut dyn Post<Self::Mail>, conn: ConnId) -> MovedState;

    /// Takes over a connection from another core, under a new id. `state` is from [`Service::on_move_out`].
    fn on_move_in(&mut self, out: &mut dyn Post<Self::Mail>, conn: ConnId, state: MovedState);

    /// Reports that a graceful shutdown has begun. From now on the service receives only the request bodies in flight,
    /// and the input that [`Service::hears_late`] accepts.
    fn on_drain(&mut self, out: &mut dyn Post<Self::Mail>);

    /// Returns whether the service still wants this input during a shutdown. The engine asks only while it keeps the
    /// port open for work in progress ([`Limits::drain_work_time`]). The engine refuses other requests, and discards
    /// other WebSocket messages.
    ///
    /// [`Limits::drain_work_time`]: crate::limits::Limits::drain_work_time
    fn hears_late(&self, input: LateInput<'_>) -> bool;

    /// Returns the client's identity for a log line. The engine asks only when it logs, and before the connection is
    /// fully closed.
    fn who(&self, conn: ConnId) -> ClientIdentity;

    /// Returns whether all work that this core accepted has been answered. During a shutdown, the core then notifies
    /// the other cores that it will send no more requests.
    fn is_quiescent(&self) -> bool;

    /// Consumes the service when its core exits. No callback follows. Connections remain only if the shutdown timed
    /// out.
    fn on_end(self)
    where
        Self: Sized,
    {
    }

    /// Sends a closing message to a limited number of streams and WebSockets, after the cores have stopped exchanging
    /// messages in a shutdown. The engine repeats the call until it returns [`Work::Idle`]. Queued data is still sent.
    fn on_goodbye(&mut self, out: &mut dyn Post<Self::Mail>) -> Work;
}

/// A client's identity, as declared by the client.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClientIdentity {
    /// The name of the client's agent.
    pub agent: Option<String>,
    /// The filter that the client subscribed with.
    pub filter: Option<String>,
}

/// A message between cores.
pub trait Mail: Send + 'static {
    /// Returns the bytes of memory that the message holds, for the queue's size limit. Called once, when the message is
    /// sent.
    fn weight(&self) -> usize;

    /// Returns the backpressure group that the message counts towards.
    fn group(&self) -> Group;
}

/// The bytes of inter-core messages that a service has received for one backpressure group but has not yet processed.
/// Includes work that the service passed directly to its own core.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct UnprocessedBytes {
    /// Bytes of client input that have not yet been ordered.
    pub ingest: usize,
    /// Bytes of events that have not yet been added to consumers' write queues.
    pub fanout: usize,
}

/// A backpressure group. Slow consumers pause only the publishers of their own group. Each protocol has one group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Group(pub u8);

/// The number of backpressure groups.
pub const GROUPS: usize = 4;

impl Group {
    /// Returns all backpressure groups.
    pub fn all() -> impl Iterator<Item = Self> {
        (0..).map(Self).take(GROUPS)
    }

    /// Returns the group's number, for use as an array index.
    #[must_use]
    pub fn index(self) -> usize {
        debug_assert!(usize::from(self.0) < GROUPS, "the backpressure group does not exist");
        usize::from(self.0) % GROUPS
    }
}

/// The headers and metric label that apply to any response to a request.
#[derive(Debug, Clone)]
pub struct Terms {
    /// CORS headers, which are sent before the response's own headers.
    pub fields: Fields,
    /// The `endpoint` label under which the response is counted.
    pub endpoint: Endpoint,
}

/// The service's decision about a request whose headers have arrived.
#[derive(Debug)]
pub enum Verdict {
    /// Send this response. The engine reads and discards a limited amount of any request body.
    Respond(Response),
    /// Read the whole body, then call `on_body`. The engine sends `100 Continue` if the client expects it.
    ReadBody {
        /// A value that the engine passes back to `on_body`.
        tag: u32,
        /// Maximum size of the decoded body in bytes. A larger body fails with [`HttpError::BodyTooLarge`].
        bytes_max: usize,
    },
    /// The service will respond later, with `respond`, `open_event_stream` or `upgrade`. Any request body is discarded.
    Later,
    /// Respond with 101 and switch to WebSocket. Bytes that followed the request headers become the WebSocket's first
    /// input.
    Upgrade(WebSocketUpgrade),
    /// Leave the request unread, and present it again after a later call of [`Outbox::resume`].
    Defer,
}

/// Input that arrives during a graceful shutdown.
#[derive(Debug, Clone, Copy)]
pub enum LateInput<'a> {
    /// An HTTP request.
    Request(&'a RequestHead<'a>),
    /// A message on this WebSocket.
    Message(ConnId),
}

/// The parameters for accepting a WebSocket.
#[derive(Debug, Clone)]
pub struct WebSocketUpgrade {
    /// The backpressure group whose publishers this connection can slow down.
    pub group: Group,
    /// The value of the `Sec-WebSocket-Accept` header.
    pub accept: [u8; 28],
    /// The connection's limits. A core's WebSockets share one value, to save memory.
    pub rules: Arc<WebSocketRules>,
}

/// The limits and timeouts of a protocol's WebSockets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WebSocketRules {
    /// Maximum bytes in one message. A larger message closes the connection with code 1009.
    pub message_bytes_max: usize,
    /// A lower size limit for the first message. For a larger one, the service receives [`Message::TooLarge`].
    pub first_message_bytes_max: usize,
    /// Maximum frames in one message. A message with more frames closes the connection with code 1009.
    pub fragments_max: u32,
    /// Maximum bytes queued for one connection. Above this limit, queueing data returns [`Pushed::Full`].
    pub queue_bytes_max: usize,
    /// How the engine detects a peer that disappeared without closing its connection.
    pub liveness: Liveness,
    /// Whether a slow client that is still reading causes backpressure and delays shutdown. Publishers are
    /// always paused if the relay itself falls behind in writing to the client.
    pub slows: bool,
}

/// The ping schedule and idle timeout of a WebSocket. A peer counts as active when it sends a byte or resumes reading.
/// A peer does not count as idle while the relay has stopped reading from it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Liveness {
    /// Ping a peer only when it is idle.
    Silence {
        /// Idle time before a ping, and between further pings. The first ping comes up to half of this time early.
        ping_after: Duration,
        /// Idle time after which the peer is disconnected.
        silence_max: Duration,
    },
    /// Ping the peer at fixed intervals, and check the idle timeout at each ping. The first ping comes up to half an
    /// interval early.
    Ticks {
        /// Time between pings.
        every: Duration,
        /// A peer that has been idle for longer is disconnected instead of pinged.
        silence_max: Duration,
    },
}

/// The parameters for opening an SSE stream.
#[derive(Debug, Clone)]
pub struct EventStreamOpen {
    /// The backpressure group whose publishers this stream can slow down.
    pub group: Group,
    /// Response headers, including `Content-Type`. The engine adds the framing headers.
    pub fields: Fields,
    /// The first message, such as `: open\n\n`. The engine frames it and sends it with the response headers.
    pub first: &'static [u8],
    /// The message to send on an idle stream. The engine frames it.
    pub heartbeat: &'static [u8],
    /// The longest time that the stream may be idle before `heartbeat` is sent.
    pub heartbeat_interval: Duration,
}

/// A WebSocket message.
#[derive(Debug)]
pub enum Message<'a> {
    /// A text message in valid UTF-8. The engine rejects binary messages with close code 1003. To keep the text, call
    /// [`Payload::into_vec`], which copies only a message that arrived in one piece.
    Text(Payload<'a>),
    /// The connection's first message exceeds its size limit. The engine delivers neither this message nor later ones,
    /// so the service must send an error and close the connection.
    TooLarge,
}

/// Whether the engine keeps reading from a WebSocket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Flow {
    /// Deliver the next message.
    Continue,
    /// Stop delivering this connection's messages until [`Outbox::resume`] is called.
    Park,
}

/// Whether a service has work left.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Work {
    /// There is nothing to do until more input arrives.
    Idle,
    /// Work remains, so the core must not sleep.
    Left,
}

impl Work {
    /// Combines two results: work remains if it remains in either.
    #[must_use]
    pub const fn and(self, other: Self) -> Self {
        match (self, other) {
            (Self::Left, _) | (_, Self::Left) => Self::Left,
            (Self::Idle, Self::Idle) => Self::Idle,
        }
    }
}

/// A level of backpressure: which publishers may continue. The variants are ordered from most to least restrictive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Admits {
    /// All publishers must wait.
    Nothing,
    /// Only low-volume publishers may continue.
    Little,
    /// All publishers may continue.
    Everything,
}

impl Admits {
    /// Returns the backpressure for a queue that holds `bytes` and may hold `bytes_max`. High-volume publishers must
    /// wait once the queue is half full, which reserves the other half for low-volume publishers.
    #[must_use]
    pub const fn for_queue_size(bytes: usize, bytes_max: usize) -> Self {
        if bytes < bytes_max / 2 {
            Self::Everything
        } else if bytes < bytes_max {
            Self::Little
        } else {
            Self::Nothing
        }
    }
}

/// The reasons for which the engine rejects a request, each with its HTTP status.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HttpError {
    /// 400: the headers or the body framing violate HTTP/1.1. The text describes the violation.
    Malformed(&'static str),
    /// 505: the HTTP version is not supported.
    Version,
    /// 414: the request line alone exceeds the header size limit.
    UriTooLong,
    /// 431: the headers exceed their size limit.
    HeadTooLarge,
    /// 431: there are more than [`crate::limits::HEADER_FIELDS_MAX`] headers.
    TooManyFields,
    /// 417: the `Expect` header is not `100-continue`.
    Expectation,
    /// 413: the body is larger than this many bytes.
    BodyTooLarge(usize),
    /// 408: the headers or the body arrived too slowly.
    Timeout,
    /// 503 with `Retry-After`: the relay is at its connection limit.
    Busy,
    /// 503 with `Retry-After`: other uploads used all the memory for request bodies for too long.
    NoRoom,
    /// 503: the relay is shutting down.
    Draining,
}

/// Identifies one of a core's output buffers. Data written consecutively to one buffer is contiguous, so a write queue
/// can merge it into one entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Lane(pub u8);

/// The number of output buffers per core.
pub const LANES: usize = 28;

/// A range of serialized bytes in one of the core's shared memory blocks. A `Run` is valid only during the event loop
/// iteration that wrote it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Run {
    /// An opaque id of the shared memory block that holds the range.
    pub block: u64,
    /// Offset of the range's first byte in its memory block.
    pub start: u32,
    /// Length in bytes.
    pub len: u32,
}

impl Run {
    /// Returns one range that covers both, if `next` begins where `self` ends.
    #[must_use]
    pub fn join(self, next: Self) -> Option<Self> {
        let adjacent = self.block == next.block && self.start + self.len == next.start;
        adjacent.then(|| Self { len: self.len + next.len, ..self })
    }
}

/// The result of adding data to a connection's write queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pushed {
    /// The data is queued and will be sent in order.
    Queued,
    /// The queue is full, so nothing was queued. The engine takes no further action. An empty queue accepts a message
    /// of any size.
    Full,
    /// The connection is closing or closed, so nothing was queued.
    Gone,
    /// The connection is not yet an SSE stream or a WebSocket, so nothing was queued. This is a bug in the service. A
    /// connection opens with [`Outbox::open_event_stream`] or [`Outbox::upgrade`], or after the callback that returns
    /// [`Verdict::Upgrade`].
    NotOpen,
    /// The [`Run`] was written in an earlier event loop iteration, so nothing was queued. This is a bug in the service.
    Stale,
}

/// An entry of a write queue that has not been sent completely.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Unsent {
    /// The number that the service attached to the entry's last data. The queue merges new data into an entry only if
    /// its mark is unchanged or has advanced by the new data's length, so the last mark describes the whole entry.
    pub mark: u64,
    /// The entry's bytes that have not been written to the socket.
    pub bytes: usize,
}

/// The code and reason with which the relay closes a WebSocket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WebSocketClose<'a> {
    /// Close code.
    pub code: u16,
    /// Reason, at most 123 bytes.
    pub reason: &'a str,
}

/// Statistics of an open connection.
#[derive(Debug, Clone, Copy)]
pub struct ConnectionFacts {
    /// The connection's transport: HTTP, SSE or WebSocket.
    pub kind: ConnectionKind,
    /// Time since the connection was accepted. `age`, `bytes_in` and `bytes_out` are 0 unless the engine records
    /// connection details.
    pub age: Duration,
    /// Bytes read from the socket.
    pub bytes_in: u64,
    /// Bytes written to the socket.
    pub bytes_out: u64,
    /// Bytes in the write queue.
    pub queued_bytes: usize,
    /// Queued bytes that are stored in the connection's private buffer instead of in shared blocks.
    pub backlog_bytes: usize,
    /// How long the write queue has been continuously non-empty.
    pub lag: Duration,
    /// Time since the socket last accepted data, or since data was added to the empty queue if that is more recent.
    pub quiet: Duration,
}

/// A record of a connection that the relay disconnected, with its state at that moment.
#[derive(Debug, Clone)]
pub struct DisconnectRecord {
    /// The id of the closed connection.
    pub conn: ConnId,
    /// The time of the disconnect.
    pub at: SystemTime,
    /// The peer's address.
    pub peer: Option<SocketAddr>,
    /// The connection's transport: HTTP, SSE or WebSocket.
    pub kind: ConnectionKind,
    /// The client's declared identity.
    pub who: ClientIdentity,
    /// The sender of the connection's latest request.
    pub client: ClientReport,
    /// The reason for the disconnect.
    pub ending: Ending,
    /// Bytes that were in the write queue.
    pub queued_bytes: usize,
    /// How long the write queue had been continuously non-empty.
    pub lag: Duration,
    /// The value of [`ConnectionFacts::quiet`] at the disconnect.
    pub quiet: Duration,
}

/// Read access to a core's connections, for the admin API. Callers visit one slot at a time, so that they can spread a
/// long listing over several event loop iterations.
pub trait Survey {
    /// Returns the number of slots in the connection table, including unused ones.
    fn slots(&self) -> u32;
    /// Returns the connection in a slot, or `None` if the slot is unused.
    fn in_slot(&self, slot: u32) -> Option<ConnId>;
    /// Returns the statistics of an open connection.
    fn facts(&self, conn: ConnId) -> Option<ConnectionFacts>;
    /// Returns the peer's address, and the method and path of its last request. Both are `None` unless the engine
    /// records connection details.
    fn came_from(&self, conn: ConnId) -> (Option<String>, Option<&str>);
    /// Returns the consumers that have lost events and, if the engine records connection details, the most recent
    /// disconnects, in any order. The record of such a consumer has the time of its latest loss, and the state of its
    /// queue at the first.
    fn slow_consumers(&self) -> Vec<(&DisconnectRecord, SlowOutcome)>;
}

/// The operations that a service can perform on its core's connections. A call with the [`ConnId`] of a closed
/// connection does nothing. The trait does not depend on a protocol's message type, so protocols can share code that
/// uses it.
///
/// No method has a default, so that the simulation (`protocol/simulation/outbox.rs`) must model each call.
pub trait Outbox {
    /// Returns the monotonic time of the current event loop iteration.
    fn now(&self) -> Now;
    /// Returns the wall-clock time of the current event loop iteration. The wall clock can jump, so use [`Outbox::now`]
    /// for timeouts.
    fn time_of_day(&self) -> SystemTime;
    /// Returns the id of this core.
    fn core(&self) -> CoreId;
    /// Returns the number of cores.
    fn cores(&self) -> usize;
    /// Returns the current limits, which follow reloads.
    fn limits(&self) -> &Limits;
    /// Returns this core's metrics.
    fn metrics(&self) -> &CoreMetrics;
    /// Returns read access to this core's connections.
    fn survey(&self) -> &dyn Survey;

    /// Returns the client's address from the PROXY protocol header, or else the peer's address. Returns `None` for a
    /// Unix socket or a closed connection.
    fn peer(&self, conn: ConnId) -> Option<SocketAddr>;
    /// Returns the sender of the connection's latest request. This may make a system call.
    fn client_report(&self, conn: ConnId) -> ClientReport;
    /// Names the principal of the connection's current request in the log and the admin API.
    fn record_principal(&mut self, conn: ConnId, name: &Arc<str>);
    /// Counts events that a consumer has lost by reading too slowly. The engine logs its first loss.
    fn record_dropped_events(&mut self, conn: ConnId, count: u64);

    /// Responds to a request for which the service returned [`Verdict::Later`], or whose body has been read.
    fn respond(&mut self, conn: ConnId, response: Response);
    /// Like [`Outbox::respond`], for a response that the service sends repeatedly.
    fn respond_with(&mut self, conn: ConnId, response: &Response);
    /// Makes the current request's body count as waiting input of `group`. The engine then limits the memory of such
    /// bodies, and ends the connection if its client leaves. Call this from [`Service::on_request`]. After
    /// [`Service::on_body`], the service must respond even if the connection has closed.
    fn count_body_as_waiting(&mut self, conn: ConnId, group: Group);
    /// Reports that the message that pauses a WebSocket waits for a rate limit ([`Service::is_throttled`]).
    fn count_message_as_throttled(&mut self, conn: ConnId);
    /// Returns when the engine first left the current request's body unread for lack of memory, if it did. Call this
    /// from [`Service::on_body`].
    fn body_paused_at(&self, conn: ConnId) -> Option<Now>;
    /// Takes back a buffer from [`Service::on_body`], so that a later request can reuse it.
    fn recycle_body(&mut self, body: Vec<u8>);
    /// Checks whether a client that waits for a response has left, and ends its connection if so. The engine does not
    /// read such a connection, so a service must call this repeatedly while it prepares a costly response.
    fn probe_client(&mut self, conn: ConnId);
    /// Responds to a request with an SSE stream. The headers and the first message are sent at once.
    fn open_event_stream(&mut self, conn: ConnId, open: EventStreamOpen);
    /// Responds to a request with 101 and switches to WebSocket. Bytes that followed the request headers become the
    /// WebSocket's first input.
    fn upgrade(&mut self, conn: ConnId, upgrade: WebSocketUpgrade);
    /// Changes an open SSE stream's heartbeat interval. A stream that has already been idle for that long gets a
    /// heartbeat at once.
    fn set_heartbeat(&mut self, conn: ConnId, interval: Duration);
    /// Ends an SSE stream after its queued data. The engine frames `last`, which may be empty, and sends it as the
    /// final message. [`Service::on_closing`] is called later in the same event loop iteration, not from within this
    /// call.
    fn end_event_stream(&mut self, conn: ConnId, last: &[u8]);
    /// Ends a stream that has queued all that was requested. Unlike [`Outbox::end_event_stream`], this gives a slow
    /// reader as long as any response does.
    fn complete_event_stream(&mut self, conn: ConnId, last: &[u8]);
    /// Sends a close frame after the queued data, and completes the close handshake.
    fn close_websocket(&mut self, conn: ConnId, close: WebSocketClose<'_>);
    /// Chooses whether a WebSocket stays open after its peer's close frame, EOF or protocol error, because the service
    /// still owes replies to earlier messages. The engine handles such an end as soon as the delay is turned off.
    fn delay_close(&mut self, conn: ConnId, delay: bool);
    /// Disconnects a client and discards its queued data, except for a partly written frame or chunk. A WebSocket then
    /// gets `last` (already framed) and a close frame. An SSE stream gets the end of its body. The client has
    /// [`crate::limits::CLOSE_TIME`] to read these. `ending` is the reason shown in the log and metrics.
    fn cut(&mut self, conn: ConnId, last: &[u8], close: WebSocketClose<'_>, ending: Ending);
    /// Turns the timeout for a peer that accepts no data off (`true`) or back on. Use it only while the service
    /// has other evidence that the peer is alive.
    fn tolerate_stalls(&mut self, conn: ConnId, tolerate: bool);
    /// Chooses whether a WebSocket stays open beyond its idle timeout. The engine then calls [`Service::on_alarm`] at
    /// each ping while the peer [is silent](Outbox::is_silent), and once when it is active again.
    fn tolerate_silence(&mut self, conn: ConnId, tolerate: bool);
    /// Pings a WebSocket now. A peer that is not active within ten seconds is reported as silent, as after
    /// [`Outbox::tolerate_silence`]. On Linux, the connection ends if not even the peer's kernel acknowledges the ping.
    fn probe_peer(&mut self, conn: ConnId);
    /// Returns whether a WebSocket's peer has missed its idle timeout or a probe, and has not been active since.
    fn is_silent(&self, conn: ConnId) -> bool;

    /// Returns whether a connection arrived while the connection limit was reached.
    fn is_above_limit(&self, conn: ConnId) -> bool;
    /// Counts such a connection as refused. The service sends the response.
    fn count_refused(&self);
    /// Lets such a connection finish its request, or stay as a stream or WebSocket. Fails if the reserve is used up.
    /// `held` counts its client's streams and WebSockets in the reserve, which may take only half of it.
    fn admit_above_limit(&mut self, conn: ConnId, held: usize) -> bool;

    /// Stores framed bytes in shared memory, so that many connections can queue them without copying.
    fn write_run(&mut self, lane: Lane, bytes: &[u8]) -> Run;
    /// Stores text in shared memory as one WebSocket frame, like [`Outbox::write_run`].
    fn write_text_run(&mut self, lane: Lane, text: &[u8]) -> Run;
    /// Queues shared bytes for a connection without copying. [`Outbox::unsent`] later reports `mark`, a number that the
    /// service chooses. Returns [`Pushed::Full`] if the queue would exceed the limit that `room` selects. An empty
    /// queue accepts a message of any size.
    fn push_run(&mut self, conn: ConnId, run: Run, room: QueueShare, mark: u64) -> Pushed;
    /// Says how many of this core's consumers get the events that are pushed from now on. The engine shares its writes
    /// between small and large audiences. Set it back to 1 afterwards.
    fn set_audience(&mut self, consumers: usize);
    /// Reports that publishers wait for another thread to store their events, so that busy cores offer it their CPU.
    /// Call this in every iteration while they wait.
    fn report_pending_commit(&mut self);
    /// Exempts a run from the write delay. A push that includes the run is written at once, with the bytes before it.
    fn mark_urgent(&mut self, run: Run);
    /// Lets consumers that are pushed the same runs share a compressor. The marks of those pushes must be offsets in
    /// one stream of bytes, which now ends at `end`. The engine sets `key`, and the caller keeps it for the next call.
    /// `joiners` are the consumers that have joined since the last call.
    fn share_compression(&mut self, key: &mut Option<(u32, u32)>, end: u64, joiners: &mut dyn Iterator<Item = ConnId>);
    /// Queues framed bytes for this connection only.
    fn push(&mut self, conn: ConnId, bytes: &[u8], mark: u64) -> Pushed;
    /// Queues text as one WebSocket frame, for this connection only.
    fn push_text(&mut self, conn: ConnId, text: &[u8], mark: u64) -> Pushed;
    /// Queues framed bytes even if the queue is full. Use this only for small messages, such as replies, or for data
    /// whose size is limited elsewhere.
    fn push_always(&mut self, conn: ConnId, bytes: &[u8], mark: u64) -> Pushed;
    /// Queues framed bytes like [`Outbox::push`], but ahead of a long queue. Messages that are queued this way keep
    /// their order, and their mark is no offset in any stream.
    fn push_ahead(&mut self, conn: ConnId, bytes: &[u8]) -> Pushed;
    /// Returns the bytes that have not been written to the socket, including headers, pongs and heartbeats.
    fn queued_bytes(&self, conn: ConnId) -> usize;
    /// Calls `visit` for each queue entry that has not been written to the socket, oldest first.
    fn unsent(&self, conn: ConnId, visit: &mut dyn FnMut(Unsent));
    /// Requests one call of [`Service::on_drained`] when the connection's queue is empty. The call comes after this
    /// iteration's socket writes at the earliest.
    fn notify_drained(&mut self, conn: ConnId);

    /// Resumes reading from a paused connection. If called from [`Service::on_message`], this cancels a [`Flow::Park`]
    /// that the same callback returns.
    fn resume(&mut self, conn: ConnId);
    /// Asks to continue a connection on the core `to`, starting with the current request or WebSocket `message`. Few
    /// connections with the same `key` are moved at a time, and each only once. Returns whether the engine agrees. The
    /// callback must then change nothing, and return [`Verdict::Defer`] or [`Flow::Park`]. The engine presents the
    /// input again: on the other core or, if the move fails, on this one.
    fn move_connection(&mut self, conn: ConnId, to: CoreId, key: u16, message: Option<&[u8]>) -> bool;
    /// Asks for a move like [`Outbox::move_connection`], but leaves it to the service to keep the cores balanced.
    fn move_connection_without_limit(&mut self, conn: ConnId, to: CoreId, message: Option<&[u8]>) -> bool;
    /// Sets the connection's timer, replacing any earlier setting. Does nothing on a closing connection. If the client
    /// has sent no message yet, the engine reads its pending input before firing the timer.
    fn arm(&mut self, conn: ConnId, at: Deadline);
    /// Cancels the connection's timer. Its entry stays in the timer wheel until it expires.
    fn disarm(&mut self, conn: ConnId);

    /// Returns which of the group's publishers may continue, given how far its consumers are behind on all cores. After
    /// any result other than [`Admits::Everything`], the engine wakes this core when the backpressure may have eased.
    fn admits(&self, group: Group) -> Admits;
    /// Reports the bytes of inter-core messages that the service has queued for later. The value applies until the next
    /// report. These bytes count towards the limits of the inter-core queues, and so cause backpressure on every core.
    fn tell_undone(&mut self, group: Group, undone: UnprocessedBytes);
    /// Reports the size of newly accepted events. Call this once, when sending the events to the core that owns them.
    /// The engine uses the size to limit the group's publishing rate during backpressure.
    fn admitted(&mut self, group: Group, bytes: usize);
}

/// Gives a service its [`Outbox`] and lets it send messages of type `M` to other cores. The two are separate traits, so
/// that the gateway can wrap a protocol's messages without intercepting its socket writes.
pub trait Post<M> {
    /// Returns the outbox, for operations on connections.
    fn outbox(&mut self) -> &mut dyn Outbox;
    /// Returns the outbox, for queries.
    fn out(&self) -> &dyn Outbox;
    /// Sends client input to a core's ingest queue. First check [`Post::ingest_room`] in the same event loop iteration,
    /// and stop reading from the client if the queue is full. Must not be called after shutdown has closed the queue.
    fn mail_ingest(&mut self, to: CoreId, mail: M);
    /// Sends events for consumers to a core's fan-out queue, without blocking. Must not be called after shutdown has
    /// closed the queue.
    fn mail_fanout(&mut self, to: CoreId, mail: M);
    /// Sends a message to a core's ingest queue without a capacity check, even after shutdown has closed the queue. Use
    /// this only for a reply, or for a message of which a connection has at most one in flight.
    fn mail_ingest_reserved(&mut self, to: CoreId, mail: M);
    /// Sends a reply to a core's fan-out queue, even after shutdown has closed the queue.
    fn mail_fanout_reserved(&mut self, to: CoreId, mail: M);
    /// Returns which of the group's publishers may send to a core, given the unprocessed messages in its ingest queue.
    /// As with [`Outbox::admits`], the engine wakes this core when there may be more capacity.
    fn ingest_room(&self, to: CoreId, group: Group) -> Admits;
    /// Returns the most restrictive [`Post::ingest_room`] of all cores.
    fn least_ingest_room(&self, group: Group) -> Admits {
        let cores = (0..).map(CoreId).take(self.out().cores());
        cores.map(|core| self.ingest_room(core, group)).fold(Admits::Everything, Admits::min)
    }
}
