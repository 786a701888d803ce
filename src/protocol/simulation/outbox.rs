//! A simulated core's [`Outbox`], which records output and sends it as fast as the simulation allows.
//!
//! It provides the guarantees of `engine/service/mod.rs`: ordering, whole messages, marks, and one `on_drained` per
//! `notify_drained`. It asserts that a run is used only in the iteration that stored it, and that each request is
//! answered once.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{DefaultHasher, Hash};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};

use super::socket::{RequestState, Socket, SocketKind};
use crate::base::time::{Deadline, Now};
use crate::engine::service::{
    Admits, ConnId, CoreId, Ending, EventStreamOpen, Group, LANES, Lane, Mail, Outbox, Post, Pushed, Response, Run,
    SendLane, UnprocessedBytes, Unsent, WebSocketClose, WebSocketUpgrade,
};
use crate::limits::{Limits, QueueShare};
use crate::ops::metrics::CoreMetrics;
use crate::wire::http1::chunk::StreamFraming;
use crate::wire::websocket::frame::encode_text;

/// The indices of the two inter-core lanes.
pub(crate) const INGEST: usize = 0;
pub(crate) const FANOUT: usize = 1;

#[derive(Debug, Default)]
struct Block {
    number: u64,
    bytes: Vec<u8>,
    /// The offset at which this iteration's bytes begin.
    turn: usize,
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
    undone: UnprocessedBytes,
    /// A hash of all client input and output, and of the order of inter-core messages.
    pub(crate) trace: DefaultHasher,
    /// The backpressure that [`Outbox::admits`] reports.
    pub(crate) admits: Admits,
    /// The best result that [`Post::ingest_room`] can give.
    pub(crate) ingest_room: Admits,
    /// Whether the protocol saw backpressure in this iteration, so that another must follow.
    pub(crate) saw_backpressure: Cell<bool>,
    /// The cores whose `ingest_room` the protocol has checked in this iteration.
    checked_cores: RefCell<BTreeSet<CoreId>>,
    /// Whether this core has ended each lane.
    pub(crate) ended: [bool; 2],
    /// Whether the test driver can follow connections that move.
    pub(crate) allows_moves: bool,
}

impl<M> SimOutbox<M> {
    pub(crate) fn new(core: CoreId, limits: Limits, ingest_bytes: IngestBytes) -> Self {
        Self {
            core,
            cores: ingest_bytes.len(),
            now: Now(0),
            time_of_day: SystemTime::UNIX_EPOCH,
            sockets: BTreeMap::new(),
            blocks: (0..LANES).map(|_| Block::default()).collect(),
            next_block: 1,
            limits,
            metrics: CoreMetrics::default(),
            mail: VecDeque::new(),
            ingest_bytes,
            undone: UnprocessedBytes::default(),
            trace: DefaultHasher::new(),
            admits: Admits::Everything,
            ingest_room: Admits::Everything,
            saw_backpressure: Cell::new(false),
            checked_cores: RefCell::default(),
            ended: [false; 2],
            allows_moves: false,
        }
    }

    /// Advances both clocks.
    pub(crate) fn advance_time(&mut self, milliseconds: u64) {
        self.now = Now(self.now.0 + milliseconds);
        self.time_of_day += Duration::from_millis(milliseconds);
    }

    /// Returns the backpressure caused by this core's undelivered events.
    pub(crate) fn local_backpressure(&self) -> Admits {
        Admits::for_queue_size(self.undone.fanout, self.limits.fanout_bytes_max())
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
            block.turn = block.bytes.len();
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
        room: Option<QueueShare>,
    ) -> Result<&mut Socket, Pushed> {
        let queue_bytes_max = self.limits.write_queue_bytes_max;
        let is_request = self.sockets.get(&conn).is_some_and(|socket| socket.kind == SocketKind::Http);
        assert!(!is_request, "output was pushed before the stream or WebSocket was open");
        let Some(socket) = self.streaming_socket(conn) else { return Err(Pushed::Gone) };
        let max = room.map_or(usize::MAX, |room| room.usable_bytes(socket.queue_bytes_max.unwrap_or(queue_bytes_max)));
        if !socket.unbounded && socket.queued > 0 && socket.queued.saturating_add(bytes) > max {
            return Err(Pushed::Full);
        }
        Ok(socket)
    }

    fn queue_unshared_bytes(&mut self, conn: ConnId, bytes: &[u8], mark: u64, room: Option<QueueShare>) -> Pushed {
        match self.socket_with_capacity(conn, bytes.len(), room) {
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

    fn respond(&mut self, conn: ConnId, response: Response) {
        (conn, response.status, &response.body).hash(&mut self.trace);
        if let Some(socket) = self.mark_request_answered(conn) {
            if response.close {
                socket.begin_close(Ending::Complete);
            }
            socket.answers.push_back(response);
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
        }
    }

    fn set_heartbeat(&mut self, _conn: ConnId, _interval: Duration) {}

    fn end_event_stream(&mut self, conn: ConnId, last: &[u8]) {
        if let Some(socket) = self.streaming_socket(conn) {
            let mut bytes = Vec::new();
            StreamFraming::Chunked.encode(&mut bytes, last);
            socket.queue_unshared_output(&bytes, 0);
            socket.begin_close(Ending::Complete);
        }
    }

    fn close_websocket(&mut self, conn: ConnId, _close: WebSocketClose<'_>) {
        if let Some(socket) = self.streaming_socket(conn) {
            socket.begin_close(Ending::Service);
        }
    }

    fn cut(&mut self, conn: ConnId, last: &[u8], _close: WebSocketClose<'_>, ending: Ending) {
        if let Some(socket) = self.streaming_socket(conn) {
            socket.discard_unsent();
            if !last.is_empty() {
                socket.queue_unshared_output(last, 0);
            }
            socket.begin_close(ending);
        }
    }

    fn write_run(&mut self, lane: Lane, bytes: &[u8]) -> Run {
        let block = &mut self.blocks[usize::from(lane.0)];
        let start = u32::try_from(block.bytes.len()).unwrap();
        block.bytes.extend_from_slice(bytes);
        Run { block: (block.number << 8) | u64::from(lane.0), start, len: u32::try_from(bytes.len()).unwrap() }
    }

    fn write_text_run(&mut self, lane: Lane, text: &[u8]) -> Run {
        self.write_run(lane, &encode_text_frame(text))
    }

    fn push_run(&mut self, conn: ConnId, run: Run, room: QueueShare, mark: u64) -> Pushed {
        let block = &self.blocks[usize::try_from(run.block & 0xff).unwrap()];
        let start = run.start as usize;
        assert!(
            block.number == run.block >> 8 && start >= block.turn,
            "a run must be used in the iteration that wrote it"
        );
        let bytes = block.bytes[start..start + run.len as usize].to_vec();
        match self.socket_with_capacity(conn, bytes.len(), Some(room)) {
            Ok(socket) => {
                socket.queue_output(&bytes, run, mark);
                Pushed::Queued
            }
            Err(refused) => refused,
        }
    }

    fn push(&mut self, conn: ConnId, bytes: &[u8], mark: u64) -> Pushed {
        self.queue_unshared_bytes(conn, bytes, mark, Some(QueueShare::Whole))
    }

    fn push_text(&mut self, conn: ConnId, text: &[u8], mark: u64) -> Pushed {
        self.push(conn, &encode_text_frame(text), mark)
    }

    fn push_always(&mut self, conn: ConnId, bytes: &[u8], mark: u64) -> Pushed {
        self.queue_unshared_bytes(conn, bytes, mark, None)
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

    fn tell_undone(&mut self, _group: Group, undone: UnprocessedBytes) {
        let before = std::mem::replace(&mut self.undone, undone);
        let bytes = &self.ingest_bytes[usize::from(self.core.0)];
        bytes.fetch_add(undone.ingest, Ordering::Relaxed);
        bytes.fetch_sub(before.ingest, Ordering::Relaxed);
    }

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

    fn ingest_room(&self, to: CoreId, _group: Group) -> Admits {
        self.checked_cores.borrow_mut().insert(to);
        let bytes = self.ingest_bytes[usize::from(to.0)].load(Ordering::Relaxed);
        self.record_backpressure(self.ingest_room.min(Admits::for_queue_size(bytes, self.limits.stage_bytes())))
    }
}
