//! A simulated core's [`Outbox`], which records output and sends it as fast as the simulation allows.
//!
//! It provides the guarantees of `engine/service/outbox.rs`: ordering, whole messages, marks, and one `on_drained` per
//! `notify_drained`. It asserts that a run is used only in the iteration that stored it, and that each request is
//! answered once. A method that does nothing says why no protocol and no client can notice that.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{DefaultHasher, Hash};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};

use super::socket::{PRIORITY_MARK, RequestState, Socket, SocketKind};
use crate::base::time::{Deadline, Now};
use crate::engine::service::{
    Admits, ClientPolicy, ClientReport, ConnId, CoreId, Ending, EventStreamOpen, Group, Mail, OUTPUT_BUFFERS, Outbox,
    OutputBuffer, Post, Pushed, Response, Run, SendLane, Survey, UnprocessedBytes, Unsent, WebSocketClose,
    WebSocketUpgrade,
};
use crate::limits::{Limits, QueueShare};
use crate::ops::metrics::CoreMetrics;
use crate::ops::principals::PrincipalUsage;
use crate::wire::http1::chunk::StreamFraming;
use crate::wire::websocket::frame::encode_text;

/// The indices of the two inter-core lanes.
pub(crate) const INGEST: usize = 0;
pub(crate) const FANOUT: usize = 1;

/// A message from [`Outbox::push_ahead`] overtakes a queue that exceeds its limit divided by this. The engine's fixed
/// threshold is about that part of the default limit, and the small queues of a simulation would never reach it.
const OVERTAKEN_DIVISOR: usize = 128;

/// The calls that leave no trace in a socket, for tests of single components.
#[derive(Debug, Default)]
pub(crate) struct CallLog {
    /// The connections of all [`Outbox::resume`] calls.
    pub(crate) resumed: Vec<ConnId>,
    /// The connection, bytes and mark of each successful [`Outbox::push_run`].
    pub(crate) pushed_runs: Vec<(ConnId, Vec<u8>, u64)>,
}

#[derive(Debug, Default)]
struct Block {
    number: u64,
    bytes: Vec<u8>,
    /// The offset at which this iteration's bytes begin.
    iteration_start: usize,
}

/// A message, with the size that it reported when it was sent.
#[derive(Debug)]
pub(crate) struct SizedMail<M> {
    pub(crate) mail: M,
    pub(crate) weight: usize,
}

impl<M: Mail> SizedMail<M> {
    pub(crate) fn new(mail: M) -> Self {
        Self { weight: mail.weight(), mail }
    }
}

/// The bytes queued in each core's ingest lanes.
pub(crate) type IngestBytes = Arc<[AtomicUsize]>;

/// One core's connections, and the effects of its protocol's callbacks.
#[derive(Debug)]
pub(crate) struct SimOutbox<M> {
    core: CoreId,
    cores: usize,
    pub(crate) now: Now,
    pub(crate) time_of_day: SystemTime,
    pub(crate) sockets: BTreeMap<ConnId, Socket>,
    blocks: Vec<Block>,
    next_block: u64,
    limits: Limits,
    pub(crate) metrics: CoreMetrics,
    /// Outgoing messages in order: whether each uses the ingest lane, its destination, and the message.
    pub(crate) mail: VecDeque<(bool, CoreId, SizedMail<M>)>,
    ingest_bytes: IngestBytes,
    /// The unprocessed bytes that the protocol last reported.
    unprocessed: UnprocessedBytes,
    /// A hash of all client input and output, and of the order of inter-core messages.
    pub(crate) trace: DefaultHasher,
    /// The backpressure that [`Outbox::admits`] reports.
    pub(crate) admits: Admits,
    /// The best result that [`Post::ingest_capacity`] can give.
    pub(crate) ingest_capacity: Admits,
    /// Whether the protocol saw backpressure in this iteration, so that another must follow.
    pub(crate) saw_backpressure: Cell<bool>,
    /// The cores whose `ingest_capacity` the protocol has checked in this iteration.
    checked_cores: RefCell<BTreeSet<CoreId>>,
    /// Whether this core has ended each lane.
    pub(crate) ended: [bool; 2],
    /// Whether the test driver can follow connections that move.
    pub(crate) allows_moves: bool,
    /// How many connections this core may admit above the connection limit.
    pub(crate) connection_reserve: usize,
    /// Records calls if it is set.
    pub(crate) calls: Option<CallLog>,
}

impl<M> SimOutbox<M> {
    pub(crate) fn new(core: CoreId, limits: Limits, ingest_bytes: IngestBytes) -> Self {
        Self {
            core,
            cores: ingest_bytes.len(),
            now: Now(0),
            time_of_day: SystemTime::UNIX_EPOCH,
            sockets: BTreeMap::new(),
            blocks: (0..OUTPUT_BUFFERS).map(|_| Block::default()).collect(),
            next_block: 1,
            limits,
            metrics: CoreMetrics::default(),
            mail: VecDeque::new(),
            ingest_bytes,
            unprocessed: UnprocessedBytes::default(),
            trace: DefaultHasher::new(),
            admits: Admits::Everything,
            ingest_capacity: Admits::Everything,
            saw_backpressure: Cell::new(false),
            checked_cores: RefCell::default(),
            ended: [false; 2],
            allows_moves: false,
            connection_reserve: 0,
            calls: None,
        }
    }

    /// Creates an outbox without an engine, which records calls, for testing one component.
    pub(crate) fn standalone() -> Self {
        let out = Self::new(CoreId(0), Limits::default(), Arc::new([AtomicUsize::new(0)]));
        Self { calls: Some(CallLog::default()), ..out }
    }

    /// Returns a connection's socket. Opens an SSE stream if there is none.
    pub(crate) fn socket_or_new_stream(&mut self, conn: ConnId) -> &mut Socket {
        self.sockets.entry(conn).or_insert_with(|| {
            let mut socket = Socket::new();
            socket.kind = SocketKind::Stream;
            socket
        })
    }

    /// Advances both clocks.
    pub(crate) fn advance_time(&mut self, milliseconds: u64) {
        self.now = Now(self.now.0 + milliseconds);
        self.time_of_day += Duration::from_millis(milliseconds);
    }

    /// Returns the backpressure caused by this core's undelivered events.
    pub(crate) fn local_backpressure(&self) -> Admits {
        Admits::for_queue_size(self.unprocessed.fanout, self.limits.fanout_bytes_max())
    }

    fn record_backpressure(&self, admits: Admits) -> Admits {
        self.saw_backpressure.set(self.saw_backpressure.get() || admits != Admits::Everything);
        admits
    }

    /// Ends an iteration, which invalidates its runs. With `seal`, the next iteration starts new blocks.
    pub(crate) fn end_iteration(&mut self, seal: bool) {
        self.checked_cores.get_mut().clear();
        for block in &mut self.blocks {
            if seal || block.bytes.is_empty() {
                *block = Block { number: self.next_block, ..Block::default() };
                self.next_block += 1;
            }
            block.iteration_start = block.bytes.len();
        }
    }

    fn streaming_socket(&mut self, conn: ConnId) -> Option<&mut Socket> {
        self.sockets.get_mut(&conn).filter(|socket| !socket.is_closing() && socket.kind != SocketKind::Http)
    }

    /// Marks a connection's request as answered. Returns `None` if the connection is closing or closed.
    fn mark_request_answered(&mut self, conn: ConnId) -> Option<&mut Socket> {
        let socket = self.sockets.get_mut(&conn).filter(|socket| !socket.is_closing())?;
        let owed = socket.kind == SocketKind::Http && matches!(socket.exchange, RequestState::Answer);
        assert!(owed, "a request must be answered exactly once");
        socket.exchange = RequestState::Idle;
        Some(socket)
    }

    fn socket_with_capacity(
        &mut self,
        conn: ConnId,
        bytes: usize,
        share: Option<QueueShare>,
    ) -> Result<&mut Socket, Pushed> {
        let queue_bytes_max = self.limits.write_queue_bytes_max;
        let is_request = self.sockets.get(&conn).is_some_and(|socket| socket.kind == SocketKind::Http);
        assert!(!is_request, "output was pushed before the stream or WebSocket was open");
        let Some(socket) = self.streaming_socket(conn) else { return Err(Pushed::Gone) };
        if let Some(refusal) = socket.refusals.pop_front() {
            return Err(refusal);
        }
        let max =
            share.map_or(usize::MAX, |share| share.usable_bytes(socket.queue_bytes_max.unwrap_or(queue_bytes_max)));
        if !socket.unbounded && socket.queued > 0 && socket.queued.saturating_add(bytes) > max {
            return Err(Pushed::Full);
        }
        Ok(socket)
    }

    fn queue_unshared_bytes(&mut self, conn: ConnId, bytes: &[u8], mark: u64, share: Option<QueueShare>) -> Pushed {
        match self.socket_with_capacity(conn, bytes.len(), share) {
            Ok(socket) => {
                socket.queue_unshared_output(bytes, mark);
                Pushed::Queued
            }
            Err(refused) => refused,
        }
    }
}

fn encode_text_frame(text: &[u8]) -> Vec<u8> {
    let mut frame = Vec::new();
    encode_text(&mut frame, text);
    frame
}

impl<M> Outbox for SimOutbox<M> {
    fn now(&self) -> Now {
        self.now
    }

    fn time_of_day(&self) -> SystemTime {
        self.time_of_day
    }

    fn core(&self) -> CoreId {
        self.core
    }

    fn limits(&self) -> &Limits {
        &self.limits
    }

    fn metrics(&self) -> &CoreMetrics {
        &self.metrics
    }

    fn cores(&self) -> usize {
        self.cores
    }

    fn survey(&self) -> &dyn Survey {
        self
    }

    fn peer(&self, conn: ConnId) -> Option<SocketAddr> {
        self.sockets.contains_key(&conn).then(|| (Ipv4Addr::LOCALHOST, 1).into())
    }

    fn client_report(&self, conn: ConnId) -> ClientReport {
        let recorded = self.sockets.get(&conn).map(|socket| socket.client.clone()).unwrap_or_default();
        ClientReport { address: self.peer(conn).map(|peer| peer.ip()), ..recorded }
    }

    /// Ignores the policy, because the simulation chooses the backpressure and the overflows at random.
    fn record_principal(&mut self, conn: ConnId, usage: &Arc<PrincipalUsage>, _: ClientPolicy) {
        if let Some(socket) = self.sockets.get_mut(&conn) {
            socket.client.principal = Some(usage.name().into());
        }
    }

    /// Does nothing, because the simulation has no admin listener.
    fn record_admin_tail(&mut self, _: ConnId) {}

    fn record_dropped_events(&mut self, conn: ConnId, count: u64) {
        if let Some(socket) = self.sockets.get_mut(&conn) {
            socket.client.dropped += count;
        }
    }

    /// Does nothing, because the simulation keeps no list of slow consumers.
    fn record_operator_disconnect(&mut self, _: ConnId) {}

    fn respond(&mut self, conn: ConnId, response: Response) {
        (conn, response.status, &response.body).hash(&mut self.trace);
        if let Some(socket) = self.mark_request_answered(conn) {
            if response.close {
                socket.begin_close(Ending::Complete);
            }
            socket.answers.push_back(response);
        }
    }

    fn respond_with(&mut self, conn: ConnId, response: &Response) {
        self.respond(conn, response.clone());
    }

    /// The engine then delays other uploads, and notices a client that leaves. The simulation delays any input, and a
    /// test driver may disconnect any client.
    fn count_body_as_waiting(&mut self, _conn: ConnId, _group: Group) {}

    /// This only chooses which uploads the engine delays, and the simulation delays any input.
    fn count_message_as_throttled(&mut self, _conn: ConnId) {}

    fn body_paused_at(&self, conn: ConnId) -> Option<Now> {
        self.sockets.get(&conn)?.body_paused_at
    }

    /// This only saves an allocation.
    fn recycle_body(&mut self, _body: Vec<u8>) {}

    fn probe_client(&mut self, conn: ConnId) {
        if let Some(socket) = self.sockets.get_mut(&conn).filter(|socket| socket.has_left_unnoticed) {
            socket.begin_close(Ending::Peer);
        }
    }

    fn open_event_stream(&mut self, conn: ConnId, open: EventStreamOpen) {
        if let Some(socket) = self.mark_request_answered(conn) {
            socket.kind = SocketKind::Stream;
            let mut first = Vec::new();
            StreamFraming::Chunked.encode(&mut first, open.first);
            socket.queue_unshared_output(&first, 0);
        }
    }

    fn upgrade(&mut self, conn: ConnId, upgrade: WebSocketUpgrade) {
        if let Some(socket) = self.mark_request_answered(conn) {
            socket.kind = SocketKind::WebSocket;
            socket.queue_bytes_max = Some(upgrade.rules.queue_bytes_max);
            socket.liveness.rules = Some(upgrade.rules.liveness);
        }
    }

    /// The engine's heartbeats are comments, which clients ignore, and it sends them only from an empty queue.
    fn set_heartbeat(&mut self, _conn: ConnId, _interval: Duration) {}

    fn end_event_stream(&mut self, conn: ConnId, last: &[u8]) {
        if let Some(socket) = self.streaming_socket(conn) {
            let mut bytes = Vec::new();
            StreamFraming::Chunked.encode(&mut bytes, last);
            socket.queue_unshared_output(&bytes, 0);
            socket.begin_close(Ending::Complete);
        }
    }

    /// The two ways to end a stream differ only in their timeout, and the test driver decides when a close completes.
    fn complete_event_stream(&mut self, conn: ConnId, last: &[u8]) {
        self.end_event_stream(conn, last);
    }

    fn delay_close(&mut self, conn: ConnId, delay: bool) {
        if let Some(socket) = self.streaming_socket(conn).filter(|socket| socket.kind == SocketKind::WebSocket) {
            socket.delays_close = delay;
            if socket.has_delayed_close {
                socket.on_input_end();
            }
        }
    }

    fn close_websocket(&mut self, conn: ConnId, _close: WebSocketClose<'_>) {
        if let Some(socket) = self.streaming_socket(conn) {
            socket.begin_close(Ending::Service);
        }
    }

    fn disconnect(&mut self, conn: ConnId, last: &[u8], _close: WebSocketClose<'_>, ending: Ending) {
        if let Some(socket) = self.streaming_socket(conn) {
            socket.discard_unsent();
            if !last.is_empty() {
                socket.queue_unshared_output(last, 0);
            }
            socket.begin_close(ending);
        }
    }

    fn tolerate_stalls(&mut self, conn: ConnId, tolerate: bool) {
        if let Some(socket) = self.streaming_socket(conn) {
            socket.liveness.tolerates_stalls = tolerate;
        }
    }

    fn tolerate_silence(&mut self, conn: ConnId, tolerate: bool) {
        if let Some(socket) = self.streaming_socket(conn) {
            socket.liveness.tolerates_silence = tolerate;
        }
    }

    fn probe_peer(&mut self, conn: ConnId) {
        let now = self.now;
        if let Some(socket) = self.streaming_socket(conn) {
            socket.liveness.probe(now);
        }
    }

    fn is_silent(&self, conn: ConnId) -> bool {
        self.sockets.get(&conn).is_some_and(|socket| socket.liveness.is_silent())
    }

    fn is_above_limit(&self, conn: ConnId) -> bool {
        self.sockets.get(&conn).is_some_and(|socket| socket.is_above_limit)
    }

    /// This only changes a metric of the engine.
    fn count_refused(&self) {}

    fn admit_above_limit(&mut self, conn: ConnId, held: usize) -> bool {
        let used = self.sockets.values().filter(|socket| socket.uses_reserve).count();
        let has_capacity = used < self.connection_reserve && held <= self.connection_reserve.div_ceil(2);
        let Some(socket) = self.sockets.get_mut(&conn) else { return false };

        socket.uses_reserve |= socket.is_above_limit && has_capacity;
        socket.uses_reserve || !socket.is_above_limit
    }

    fn write_run(&mut self, buffer: OutputBuffer, bytes: &[u8]) -> Run {
        let block = &mut self.blocks[usize::from(buffer.0)];
        let start = u32::try_from(block.bytes.len()).unwrap();
        block.bytes.extend_from_slice(bytes);
        Run { block: (block.number << 8) | u64::from(buffer.0), start, len: u32::try_from(bytes.len()).unwrap() }
    }

    fn write_text_run(&mut self, buffer: OutputBuffer, text: &[u8]) -> Run {
        self.write_run(buffer, &encode_text_frame(text))
    }

    fn push_run(&mut self, conn: ConnId, run: Run, share: QueueShare, mark: u64) -> Pushed {
        let block = &self.blocks[usize::try_from(run.block & 0xff).unwrap()];
        let start = run.start as usize;
        assert!(
            block.number == run.block >> 8 && start >= block.iteration_start,
            "a run must be used in the iteration that wrote it"
        );
        let bytes = block.bytes[start..start + run.len as usize].to_vec();
        match self.socket_with_capacity(conn, bytes.len(), Some(share)) {
            Ok(socket) => {
                socket.queue_output(&bytes, run, mark);
                if let Some(calls) = &mut self.calls {
                    calls.pushed_runs.push((conn, bytes, mark));
                }
                Pushed::Queued
            }
            Err(refused) => refused,
        }
    }

    /// This only changes the order of a flush, and `FlushOrder::Shared` includes every order.
    fn set_audience(&mut self, _consumers: usize) {}

    /// This only changes when a background thread runs, which is random in the simulation.
    fn report_pending_commit(&mut self) {}

    /// This only changes which flush writes the run, and `FlushOrder::Shared` may postpone any write.
    fn mark_urgent(&mut self, _run: Run) {}

    /// A client decompresses the same bytes with any compressor, and the protocol only stores the key.
    fn share_compression(&mut self, _key: &mut Option<(u32, u32)>, _end: u64, _: &mut dyn Iterator<Item = ConnId>) {}

    fn push(&mut self, conn: ConnId, bytes: &[u8], mark: u64) -> Pushed {
        self.queue_unshared_bytes(conn, bytes, mark, Some(QueueShare::Whole))
    }

    fn push_text(&mut self, conn: ConnId, text: &[u8], mark: u64) -> Pushed {
        self.push(conn, &encode_text_frame(text), mark)
    }

    fn push_always(&mut self, conn: ConnId, bytes: &[u8], mark: u64) -> Pushed {
        self.queue_unshared_bytes(conn, bytes, mark, None)
    }

    fn push_ahead(&mut self, conn: ConnId, bytes: &[u8]) -> Pushed {
        let default_bytes_max = self.limits.write_queue_bytes_max;
        let socket = match self.socket_with_capacity(conn, bytes.len(), Some(QueueShare::Whole)) {
            Ok(socket) => socket,
            Err(refused) => return refused,
        };

        if socket.queued > socket.queue_bytes_max.unwrap_or(default_bytes_max) / OVERTAKEN_DIVISOR {
            socket.queue_output_ahead(bytes);
        } else {
            socket.queue_unshared_output(bytes, PRIORITY_MARK);
        }
        Pushed::Queued
    }

    fn queued_bytes(&self, conn: ConnId) -> usize {
        self.sockets.get(&conn).map_or(0, |socket| socket.queued)
    }

    fn unsent(&self, conn: ConnId, visit: &mut dyn FnMut(Unsent)) {
        let Some(socket) = self.sockets.get(&conn) else { return };
        socket.unsent_marks_and_lengths().for_each(|(mark, bytes)| visit(Unsent { mark, bytes }));
    }

    fn notify_drained(&mut self, conn: ConnId) {
        if let Some(socket) = self.streaming_socket(conn) {
            socket.wants_on_drained = true;
        }
    }

    fn resume(&mut self, conn: ConnId) {
        if let Some(calls) = &mut self.calls {
            calls.resumed.push(conn);
        }
        if let Some(socket) = self.sockets.get_mut(&conn) {
            socket.parked = false;
        }
    }

    fn move_connection(&mut self, conn: ConnId, to: CoreId, _key: u16, message: Option<&[u8]>) -> bool {
        self.move_connection_without_limit(conn, to, message)
    }

    fn move_connection_without_limit(&mut self, conn: ConnId, to: CoreId, message: Option<&[u8]>) -> bool {
        if !self.allows_moves || to == self.core {
            return false;
        }

        let is_movable = |socket: &&mut Socket| !socket.has_moved && socket.queued == 0 && !socket.is_closing();
        let Some(socket) = self.sockets.get_mut(&conn).filter(is_movable) else { return false };
        socket.has_moved = true;
        socket.moves_to = Some(to);
        if let Some(message) = message {
            socket.inbox.push_front(message.to_vec());
        }
        true
    }

    fn arm(&mut self, conn: ConnId, at: Deadline) {
        if let Some(socket) = self.sockets.get_mut(&conn).filter(|socket| !socket.is_closing()) {
            socket.alarm = Some(at);
        }
    }

    fn disarm(&mut self, conn: ConnId) {
        if let Some(socket) = self.sockets.get_mut(&conn) {
            socket.alarm = None;
        }
    }

    fn report_unprocessed(&mut self, _group: Group, unprocessed: UnprocessedBytes) {
        let before = std::mem::replace(&mut self.unprocessed, unprocessed);
        let bytes = &self.ingest_bytes[usize::from(self.core.0)];
        bytes.fetch_add(unprocessed.ingest, Ordering::Relaxed);
        bytes.fetch_sub(before.ingest, Ordering::Relaxed);
    }

    /// The engine derives backpressure from this. In the simulation, the test driver sets `admits` to any level.
    fn admitted(&mut self, _group: Group, _bytes: usize) {}

    fn admits(&self, _group: Group) -> Admits {
        self.record_backpressure(self.admits)
    }
}

impl<M: Mail> SimOutbox<M> {
    /// Checks the rules of the lane and records the message.
    fn check_and_queue_mail(&mut self, to: CoreId, lane: SendLane, mail: M) {
        match lane {
            SendLane::Ingest => {
                assert!(
                    self.checked_cores.borrow().contains(&to),
                    "client input was sent without a check for capacity"
                );
                assert!(!self.ended[INGEST], "only replies may be sent after the end of a lane");
            }
            SendLane::Fanout => assert!(!self.ended[FANOUT], "only replies may be sent after the end of a lane"),
            SendLane::IngestReserved | SendLane::FanoutReserved => {}
        }
        let mail = SizedMail::new(mail);
        let is_ingest = lane.is_ingest();
        if is_ingest {
            self.ingest_bytes[usize::from(to.0)].fetch_add(mail.weight, Ordering::Relaxed);
        }
        self.mail.push_back((is_ingest, to, mail));
    }
}

impl<M: Mail> Post<M> for SimOutbox<M> {
    fn outbox(&mut self) -> &mut dyn Outbox {
        self
    }

    fn out(&self) -> &dyn Outbox {
        self
    }

    fn mail_ingest(&mut self, to: CoreId, mail: M) {
        self.check_and_queue_mail(to, SendLane::Ingest, mail);
    }

    fn mail_fanout(&mut self, to: CoreId, mail: M) {
        self.check_and_queue_mail(to, SendLane::Fanout, mail);
    }

    fn mail_ingest_reserved(&mut self, to: CoreId, mail: M) {
        self.check_and_queue_mail(to, SendLane::IngestReserved, mail);
    }

    fn mail_fanout_reserved(&mut self, to: CoreId, mail: M) {
        self.check_and_queue_mail(to, SendLane::FanoutReserved, mail);
    }

    fn ingest_capacity(&self, to: CoreId, _group: Group) -> Admits {
        self.checked_cores.borrow_mut().insert(to);
        let bytes = self.ingest_bytes[usize::from(to.0)].load(Ordering::Relaxed);
        self.record_backpressure(self.ingest_capacity.min(Admits::for_queue_size(bytes, self.limits.stage_bytes())))
    }
}
