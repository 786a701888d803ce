//! The operations of a service on its core's connections, with their arguments and results.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use super::{
    Admits, ClientPolicy, ClientReport, ConnId, CoreId, Ending, EventStreamOpen, Group, Response, Survey,
    UnprocessedBytes, WebSocketClose, WebSocketUpgrade,
};
#[cfg(doc)]
use super::{Flow, Service, Verdict};
use crate::base::time::{Deadline, Now};
use crate::limits::{Limits, QueueShare};
use crate::ops::metrics::CoreMetrics;
use crate::ops::principals::PrincipalUsage;

/// Identifies one of a core's output buffers. Data written consecutively to one buffer is contiguous, so a write queue
/// can merge it into one entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct OutputBuffer(pub u8);

/// The number of output buffers per core.
pub(crate) const OUTPUT_BUFFERS: usize = 28;

/// A range of serialized bytes in one of the core's shared memory blocks. A `Run` is valid only during the event loop
/// iteration that wrote it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Run {
    /// An opaque id of the shared memory block that holds the range.
    pub(crate) block: u64,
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
    pub(crate) mark: u64,
    /// The entry's bytes that have not been written to the socket.
    pub bytes: usize,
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
    /// Sets the principal of the connection's current request, or of its stream or WebSocket. The engine names it in
    /// the log and the admin API, counts the bytes sent in `usage`, and applies `policy` until the next request.
    fn record_principal(&mut self, conn: ConnId, usage: &Arc<PrincipalUsage>, policy: ClientPolicy);
    /// Marks a connection as the subscription behind the admin listener's `/tail`, for the log and the admin API.
    fn record_admin_tail(&mut self, conn: ConnId);
    /// Counts events that a consumer has lost by reading too slowly. The engine logs its first loss.
    fn record_dropped_events(&mut self, conn: ConnId, count: u64);
    /// Records that the operator is closing a connection, so that its end is not attributed to the client.
    fn record_operator_disconnect(&mut self, conn: ConnId);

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
    fn disconnect(&mut self, conn: ConnId, last: &[u8], close: WebSocketClose<'_>, ending: Ending);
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
    fn write_run(&mut self, buffer: OutputBuffer, bytes: &[u8]) -> Run;
    /// Stores text in shared memory as one WebSocket frame, like [`Outbox::write_run`].
    fn write_text_run(&mut self, buffer: OutputBuffer, text: &[u8]) -> Run;
    /// Queues shared bytes for a connection without copying. [`Outbox::unsent`] later reports `mark`, a number that the
    /// service chooses. Returns [`Pushed::Full`] if the queue would exceed the limit that `share` selects. An empty
    /// queue accepts a message of any size.
    fn push_run(&mut self, conn: ConnId, run: Run, share: QueueShare, mark: u64) -> Pushed;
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
    fn report_unprocessed(&mut self, group: Group, unprocessed: UnprocessedBytes);
    /// Reports the size of newly accepted events. Call this once, when sending the events to the core that owns them.
    /// The engine uses the size to limit the group's publishing rate during backpressure.
    fn admitted(&mut self, group: Group, bytes: usize);
}
