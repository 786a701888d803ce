//! A simulated connection: its unsent output, its unread input and the state of its current request.

use std::collections::VecDeque;
use std::sync::Arc;

use super::liveness::{PeerLiveness, SilenceAction};
use crate::base::time::{Deadline, Now};
use crate::engine::service::{ClientReport, CoreId, Ending, MovedState, Pushed, Response, Run};
use crate::protocol::principal::Principal;
use crate::wire::http1::chunk::chunk_len;
use crate::wire::websocket::frame::frame_len;

/// The mark of the messages that may overtake others, as in the engine.
pub(super) const PRIORITY_MARK: u64 = u64::MAX;

/// A client's request. The body arrives in fragments, the first together with the headers.
#[derive(Debug, Clone)]
pub(crate) struct SimRequest {
    pub(super) head: String,
    pub(super) body: VecDeque<Vec<u8>>,
    pub(super) principal: Option<Arc<Principal>>,
}

impl SimRequest {
    /// Creates a request without a body. `line` is the method and target, and each header in `fields` ends in CRLF.
    pub(crate) fn new(line: &str, fields: &str) -> Self {
        Self { head: format!("{line} HTTP/1.1\r\nHost: x\r\n{fields}\r\n"), body: VecDeque::new(), principal: None }
    }

    /// Attaches a scoped token's principal to the request.
    pub(crate) fn with_principal(self, principal: &Arc<Principal>) -> Self {
        Self { principal: Some(Arc::clone(principal)), ..self }
    }

    /// Creates a WebSocket upgrade request.
    pub(crate) fn websocket_upgrade(path: &str) -> Self {
        let fields = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
                      Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n";
        Self::new(&format!("GET {path}"), fields)
    }

    /// Appends headers, each of which must end in CRLF.
    pub(crate) fn with_headers(mut self, fields: &str) -> Self {
        self.head.insert_str(self.head.len() - 2, fields);
        self
    }

    pub(crate) fn with_body(line: &str, fields: &str, body: impl Into<VecDeque<Vec<u8>>>) -> Self {
        let body = body.into();
        let length: usize = body.iter().map(Vec::len).sum();
        Self { body, ..Self::new(line, &format!("{fields}Content-Length: {length}\r\n")) }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SocketKind {
    Http,
    /// An SSE stream.
    Stream,
    WebSocket,
}

/// The state of a connection's current request.
#[derive(Debug)]
pub(crate) enum RequestState {
    Idle,
    /// The body is being read.
    Body {
        tag: u32,
        bytes_max: usize,
        bytes: Vec<u8>,
        to_come: VecDeque<Vec<u8>>,
    },
    /// The protocol has yet to respond.
    Answer,
}

#[derive(Debug)]
struct QueuedBytes {
    bytes: Vec<u8>,
    mark: u64,
    /// The block and the offset at which the piece ends.
    end: (u64, u32),
}

#[derive(Debug)]
pub(crate) struct Socket {
    pub(crate) kind: SocketKind,
    pub(crate) exchange: RequestState,
    pieces: VecDeque<QueuedBytes>,
    sent: usize,
    pub(crate) queued: usize,
    /// Why the connection is closing. Once this is set, pushes fail. The test driver completes the close with
    /// `SimEngine::disconnect`.
    pub(crate) ending: Option<Ending>,
    /// Whether `on_closing` has been called.
    pub(crate) closing_reported: bool,
    pub(crate) alarm: Option<Deadline>,
    pub(crate) wants_on_drained: bool,
    pub(crate) parked: bool,
    /// Whether the protocol has asked for a move, which it may do only once.
    pub(crate) has_moved: bool,
    /// The core that the current callback has asked to move the connection to.
    pub(crate) moves_to: Option<CoreId>,
    /// The protocol's state while the connection is on its way to this core.
    pub(crate) arriving: Option<MovedState>,
    /// Disables the write queue limit, for a consumer that is never slow.
    pub(crate) unbounded: bool,
    /// A WebSocket's write queue limit. With `None`, the process-wide setting applies.
    pub(crate) queue_bytes_max: Option<usize>,
    /// The number of bytes that the peer will still accept.
    pub(crate) window: usize,
    /// Bytes delivered to the peer that the test has not consumed.
    pub(crate) received: Vec<u8>,
    /// Requests that the core has not read.
    pub(crate) requests: VecDeque<SimRequest>,
    /// WebSocket messages that the core has not read.
    pub(crate) inbox: VecDeque<Vec<u8>>,
    /// Responses delivered to the peer that the test has not consumed.
    pub(crate) answers: VecDeque<Response>,
    /// The principal and the dropped events that have been recorded.
    pub(crate) client: ClientReport,
    pub(super) liveness: PeerLiveness,
    /// Whether the protocol keeps a WebSocket open after its peer has hung up.
    pub(super) delays_close: bool,
    /// Whether the peer has hung up while the close was delayed.
    pub(super) has_delayed_close: bool,
    /// Set by a test: the client has left, which only `probe_client` reveals.
    pub(crate) has_left_unnoticed: bool,
    /// Set by a test: the connection arrived above the connection limit.
    pub(crate) is_above_limit: bool,
    /// Whether the connection occupies a place in the reserve.
    pub(super) uses_reserve: bool,
    /// Set by a test: when the current request's body first waited for memory.
    pub(crate) body_paused_at: Option<Now>,
    /// Set by a test: the results of the next pushes, which then queue nothing.
    pub(crate) refusals: VecDeque<Pushed>,
}

impl Socket {
    pub(crate) fn new() -> Self {
        Self {
            kind: SocketKind::Http,
            exchange: RequestState::Idle,
            pieces: VecDeque::new(),
            sent: 0,
            queued: 0,
            ending: None,
            closing_reported: false,
            alarm: None,
            wants_on_drained: false,
            parked: false,
            has_moved: false,
            moves_to: None,
            arriving: None,
            unbounded: false,
            queue_bytes_max: None,
            window: usize::MAX,
            received: Vec::new(),
            requests: VecDeque::new(),
            inbox: VecDeque::new(),
            answers: VecDeque::new(),
            client: ClientReport::default(),
            liveness: PeerLiveness::default(),
            delays_close: false,
            has_delayed_close: false,
            has_left_unnoticed: false,
            is_above_limit: false,
            uses_reserve: false,
            body_paused_at: None,
            refusals: VecDeque::new(),
        }
    }

    pub(crate) fn is_closing(&self) -> bool {
        self.ending.is_some()
    }

    /// Returns whether a request body is in flight.
    pub(crate) fn is_receiving_body(&self) -> bool {
        matches!(self.exchange, RequestState::Body { .. }) && !self.is_closing()
    }

    /// Returns whether input is waiting, even if the connection is paused. With `is_blocked`, only a body counts.
    pub(crate) fn has_unread_input(&self, is_blocked: bool) -> bool {
        match (self.kind, &self.exchange) {
            (SocketKind::Http, RequestState::Body { .. }) => true,
            (SocketKind::Http, RequestState::Idle) => !is_blocked && !self.requests.is_empty(),
            (SocketKind::Http, RequestState::Answer) | (SocketKind::Stream, _) => false,
            (SocketKind::WebSocket, _) => !is_blocked && !self.has_delayed_close && !self.inbox.is_empty(),
        }
    }

    /// Returns whether waiting input can be delivered now.
    pub(crate) fn has_deliverable_input(&self, is_blocked: bool) -> bool {
        self.has_unread_input(is_blocked) && !self.parked && !self.is_closing()
    }

    /// Starts closing, and cancels the timer. The first reason is kept.
    pub(crate) fn begin_close(&mut self, ending: Ending) {
        self.ending.get_or_insert(ending);
        self.alarm = None;
    }

    /// Handles the peer's close frame or EOF. Nothing more is read.
    pub(super) fn on_input_end(&mut self) {
        self.has_delayed_close = self.delays_close;
        if !self.delays_close {
            self.begin_close(Ending::Peer);
        }
    }

    /// Records that the peer is active, and fires the protocol's timer if that ends a reported silence.
    pub(super) fn on_peer_activity(&mut self, now: Now) {
        if self.liveness.on_activity() && !self.is_closing() {
            self.alarm = Some(Deadline(now.0));
        }
    }

    const fn is_read(&self) -> bool {
        !self.parked && !self.has_delayed_close
    }

    /// Returns the next action about a frozen peer, and its time.
    pub(super) fn next_silence_action(&self) -> Option<(Deadline, SilenceAction)> {
        let is_stalled = self.kind == SocketKind::Stream && self.queued > 0 && self.window == 0;
        self.liveness.next_action(is_stalled).filter(|_| self.is_read() && !self.is_closing())
    }

    /// Reports or disconnects a frozen peer, if that is due.
    pub(super) fn check_liveness(&mut self, now: Now) {
        if !self.is_read() {
            self.liveness.on_paused(now);
        }

        match self.next_silence_action().filter(|(at, _)| at.is_due(now)) {
            Some((_, SilenceAction::Report)) => {
                self.liveness.on_reported(now);
                self.alarm = Some(Deadline(now.0));
            }
            Some((_, SilenceAction::Disconnect)) => {
                self.discard_unsent();
                self.begin_close(Ending::Silent);
            }
            None => {}
        }
    }

    /// Sends as many bytes as the window allows. Returns whether the queue is empty.
    pub(crate) fn flush(&mut self) -> bool {
        while let Some(front) = self.pieces.front() {
            let taken = (front.bytes.len() - self.sent).min(self.window);
            self.received.extend_from_slice(&front.bytes[self.sent..self.sent + taken]);
            self.sent += taken;
            self.queued -= taken;
            self.window = if self.window == usize::MAX { usize::MAX } else { self.window - taken };
            if self.sent < front.bytes.len() {
                break;
            }
            self.sent = 0;
            self.pieces.pop_front();
        }
        self.pieces.is_empty()
    }

    /// Queues bytes. As in the engine, adjacent runs merge if their marks are equal or continue as stream offsets.
    pub(crate) fn queue_output(&mut self, bytes: &[u8], run: Run, mark: u64) {
        self.queued += bytes.len();
        let end = (run.block, run.start + run.len);
        if let Some(last) = self.pieces.back_mut()
            && last.end == (run.block, run.start)
            && (mark == last.mark || mark == last.mark.wrapping_add(u64::from(run.len)))
        {
            last.bytes.extend_from_slice(bytes);
            last.mark = mark;
            last.end = end;
        } else {
            self.pieces.push_back(QueuedBytes { bytes: bytes.to_vec(), mark, end });
        }
    }

    pub(crate) fn queue_unshared_output(&mut self, bytes: &[u8], mark: u64) {
        self.queue_output(bytes, Run { block: u64::MAX, start: 0, len: u32::try_from(bytes.len()).unwrap() }, mark);
        self.pieces.back_mut().unwrap().end = (u64::MAX, u32::MAX);
    }

    /// Queues bytes after the first piece, which may be partly sent, and after all pieces with [`PRIORITY_MARK`].
    pub(super) fn queue_output_ahead(&mut self, bytes: &[u8]) {
        let after = self.pieces.iter().rposition(|piece| piece.mark == PRIORITY_MARK).unwrap_or(0);
        self.pieces
            .insert(after + 1, QueuedBytes { bytes: bytes.to_vec(), mark: PRIORITY_MARK, end: (u64::MAX, u32::MAX) });
        self.queued += bytes.len();
    }

    /// Iterates over the queue, yielding each piece's mark and unsent byte count.
    pub(crate) fn unsent_marks_and_lengths(&self) -> impl Iterator<Item = (u64, usize)> {
        let mut sent = self.sent;
        self.pieces.iter().map(move |piece| (piece.mark, piece.bytes.len() - std::mem::take(&mut sent)))
    }

    /// Discards the unsent bytes, except the rest of a partly sent message.
    pub(crate) fn discard_unsent(&mut self) {
        let message_len: fn(&[u8]) -> Option<usize> =
            if self.kind == SocketKind::WebSocket { frame_len } else { chunk_len };
        self.pieces.truncate(1);
        if let Some(front) = self.pieces.front_mut() {
            let mut end = 0;
            while end < self.sent {
                end += message_len(&front.bytes[end..]).unwrap();
            }
            front.bytes.truncate(end);
        }
        self.queued = self.pieces.front().map_or(0, |front| front.bytes.len() - self.sent);
        if self.queued == 0 {
            self.pieces.clear();
            self.sent = 0;
        }
    }
}
