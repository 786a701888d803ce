//! The callbacks of a [`Service`], with their arguments and results.

use std::any::Any;
use std::sync::Arc;

use super::{ClientIdentity, ConnId, CoreId, Ending, Mail, Payload, Post, Response, WebSocketUpgrade};
#[cfg(doc)]
use super::{Outbox, Pushed};
use crate::base::time::{Deadline, Now};
use crate::limits::Limits;
use crate::ops::metrics::Endpoint;
use crate::wire::http1::RequestHead;
use crate::wire::http1::response_value::Fields;

/// What a service knows of a connection that is on its way to another core.
pub type MovedState = Box<dyn Any + Send>;

/// The callbacks through which the engine runs one or more protocols on a core.
pub trait Service {
    /// The type of the messages that this service sends to other cores.
    type Mail: Mail;

    /// Returns the CORS headers and metric label for a request's response, even if the engine rejects the request. The
    /// engine calls this before any other callback for the request. `head` is `None` if the headers are incomplete or
    /// cannot be parsed. `spare` is an empty list that can hold the headers without an allocation.
    fn response_context(&self, head: Option<&RequestHead<'_>>, spare: Fields) -> ResponseContext;

    /// Handles a request whose headers have arrived.
    fn on_request(&mut self, out: &mut dyn Post<Self::Mail>, conn: ConnId, head: &RequestHead<'_>) -> Verdict;

    /// Returns whether to serve this request even at the connection limit, as for health checks. The service must
    /// respond to such a request immediately, or call [`Outbox::admit_above_limit`]. Other requests above the limit
    /// fail with [`HttpError::Busy`].
    fn serves_excess_connection(&self, head: &RequestHead<'_>) -> bool;

    /// Returns whether a WebSocket's client is above its rate limit. While memory for input is short, the engine leaves
    /// such a client's large messages unread, and continues to read those of other clients.
    fn is_throttled(&self, conn: ConnId, now: Now) -> bool;

    /// Handles a complete request body that the service asked for with [`Verdict::ReadBody`]. The service responds
    /// through [`Outbox::respond`], now or later.
    fn on_body(&mut self, out: &mut dyn Post<Self::Mail>, conn: ConnId, tag: u32, body: Vec<u8>);

    /// Builds the error response for a request that the engine rejects. The engine then closes the connection. `conn`
    /// is set if the request has already been passed to [`Service::on_request`].
    fn refusal(&self, error: HttpError, conn: Option<ConnId>) -> Response;

    /// Returns a response to send instead of [`Service::refusal`] to a request that is refused only for now, with
    /// [`HttpError::Draining`] or [`HttpError::Busy`].
    fn temporary_refusal(&self, error: HttpError, head: &RequestHead<'_>) -> Option<Response>;

    /// Handles a WebSocket message, or the notice that a connection's first message is too large. The service may
    /// overwrite the message's text.
    fn on_message(&mut self, out: &mut dyn Post<Self::Mail>, conn: ConnId, message: Message<'_>) -> Flow;

    /// Reports that a connection's write queue is empty, as requested with [`Outbox::notify_drained`].
    fn on_drained(&mut self, out: &mut dyn Post<Self::Mail>, conn: ConnId);

    /// Reports that the total of all backlogs (queued bytes in private buffers) exceeds its limit, and that this
    /// connection has the largest one. The service should disconnect the client with [`Outbox::disconnect`]. Otherwise
    /// the engine disconnects the client without a closing message.
    fn on_overflow(&mut self, out: &mut dyn Post<Self::Mail>, conn: ConnId);

    /// Reports that the connection's timer, set with [`Outbox::arm`], has fired. The timer does not repeat.
    fn on_alarm(&mut self, out: &mut dyn Post<Self::Mail>, conn: ConnId);

    /// Handles a message from a core or another thread. If the service queues the message for later, it must report the
    /// queued bytes with [`Outbox::report_unprocessed`].
    fn on_mail(&mut self, out: &mut dyn Post<Self::Mail>, from: CoreId, mail: Self::Mail);

    /// Does a limited amount of queued work, such as fan-out or replay. The engine calls this once per event loop
    /// iteration, after reading input and before writing to sockets. If work remains, the next iteration starts without
    /// sleeping.
    fn on_iteration(&mut self, out: &mut dyn Post<Self::Mail>) -> Work;

    /// Returns the time of the service's next timer that does not belong to a connection. The engine asks before it
    /// sleeps, and calls `on_iteration` at that time: never early, and at most one timer tick late. Returning a time in
    /// the past keeps the core from sleeping.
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
    /// and the input that [`Service::accepts_during_drain`] accepts.
    fn on_drain(&mut self, out: &mut dyn Post<Self::Mail>);

    /// Returns whether the service still wants this input during a shutdown. The engine asks only while it keeps the
    /// port open for work in progress ([`Limits::drain_work_time`]). The engine refuses other requests, and discards
    /// other WebSocket messages.
    ///
    /// [`Limits::drain_work_time`]: crate::limits::Limits::drain_work_time
    fn accepts_during_drain(&self, input: LateInput<'_>) -> bool;

    /// Returns the client's identity for a log line. The engine asks only when it logs, and before the connection is
    /// fully closed.
    fn identity(&self, conn: ConnId) -> ClientIdentity;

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

/// The headers and metric label that apply to any response to a request.
#[derive(Debug, Clone)]
pub struct ResponseContext {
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
    ReceiveBudgetFull,
    /// 503: the relay is shutting down.
    Draining,
}
