//! The simulated engine: cores, connected by FIFO queues that are delivered in random interleavings.
//!
//! An iteration follows the order of `engine/core/`: timers, input, closing connections, inter-core messages,
//! [`Protocol::on_iteration`], the flush and the callbacks after it. The test driver decides when a core runs. Each
//! core has its own monotonic clock.

pub(crate) mod drain;
mod input;
mod mail;
mod migration;

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::rc::Rc;
use std::sync::atomic::AtomicUsize;

use super::outbox::{FANOUT, IngestBytes, SimOutbox, SizedMail};
use super::random::Random;
use super::socket::{RequestState, Socket};
use crate::engine::service::{Admits, ConnId, CoreId, Ending, Work};
use crate::limits::Limits;
use crate::protocol::Protocol;
use crate::protocol::simulation::machine::drain::ShutdownStage;
use crate::protocol::simulation::socket::SimRequest;

/// A connection and its core.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct SimConn {
    pub(crate) core: usize,
    pub(crate) conn: ConnId,
}

/// An entry in a queue between cores.
#[derive(Debug)]
pub(in crate::protocol::simulation) enum LaneEntry<M> {
    Mail(SizedMail<M>),
    /// The sender has finished with this queue.
    End,
}

/// Which connections an iteration writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FlushOrder {
    Complete,
    /// The engine shares a limited flush between audiences, so any connection may overtake another or wait for a later
    /// iteration. A random selection in random order includes every order that the engine can choose.
    Shared,
}

pub(crate) struct Core<P: Protocol> {
    pub(crate) protocol: P,
    pub(crate) out: SimOutbox<P::Mail>,
    /// Incoming messages, by lane and sender. The last sender stands for background threads.
    pub(in crate::protocol::simulation) lanes: [Vec<VecDeque<LaneEntry<P::Mail>>>; 2],
    /// The number of end markers received on each lane.
    pub(in crate::protocol::simulation) ends: [usize; 2],
    pub(in crate::protocol::simulation) stage: ShutdownStage,
    free: Vec<u32>,
    generations: Vec<u32>,
    pub(crate) work: Work,
}

impl<P: Protocol> Core<P> {
    /// Returns the state of an open connection's current request.
    pub(in crate::protocol::simulation) fn request_state_mut(&mut self, conn: ConnId) -> &mut RequestState {
        &mut self.out.sockets.get_mut(&conn).expect("the connection should be open").exchange
    }

    fn add_socket(&mut self, socket: Socket) -> ConnId {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.generations.push(0);
            u32::try_from(self.generations.len() - 1).unwrap()
        });
        let conn = ConnId { slot, generation: self.generations[slot as usize] };
        self.out.sockets.insert(conn, socket);
        self.work = Work::Left;
        conn
    }

    fn remove_socket(&mut self, conn: ConnId) -> Option<Socket> {
        let socket = self.out.sockets.remove(&conn)?;
        self.generations[conn.slot as usize] += 1;
        self.free.push(conn.slot);
        self.work = Work::Left;
        Some(socket)
    }

    /// Returns whether the core would sleep: only blocked output and future timers remain.
    fn is_idle(&self) -> bool {
        let mut sockets = self.out.sockets.iter();
        self.work == Work::Idle
            && !self.out.saw_backpressure.get()
            && !self.protocol.next_deadline().is_some_and(|deadline| deadline.is_due(self.out.now))
            && self.lanes.iter().flatten().all(VecDeque::is_empty)
            && !sockets.any(|(conn, socket)| socket.has_deliverable_input(self.shutdown_blocks_input_of(*conn, socket)))
    }

    /// Returns whether the core is idle and also has no unsent output or unread input.
    fn is_quiescent(&self) -> bool {
        let is_unread = |conn: &ConnId, socket: &Socket| {
            socket.has_unread_input(self.shutdown_blocks_input_of(*conn, socket)) && !socket.is_closing()
        };
        let mut sockets = self.out.sockets.iter();
        self.is_idle()
            && sockets.all(|(conn, socket)| socket.queued == 0 && !socket.wants_on_drained && !is_unread(conn, socket))
    }
}

/// A thread that gets a chance to run before each iteration of any core.
pub(crate) trait BackgroundThread<M> {
    /// Returns the messages that the thread sends.
    fn step(&mut self, random: &mut Random) -> Vec<(CoreId, M)>;

    fn has_work(&self) -> bool;
}

pub(crate) struct SimEngine<P: Protocol> {
    pub(crate) cores: Vec<Core<P>>,
    pub(in crate::protocol::simulation) ingest_bytes: IngestBytes,
    pub(in crate::protocol::simulation) ingest_bytes_max: usize,
    /// Checks the protocol's invariants between callbacks.
    invariants: fn(&P),
    background: Option<Rc<RefCell<dyn BackgroundThread<P::Mail>>>>,
    /// The new address of each connection that has moved.
    moved: BTreeMap<SimConn, SimConn>,
}

impl<P: Protocol> SimEngine<P> {
    pub(crate) fn new(cores: usize, limits: &Limits, invariants: fn(&P), protocol: impl Fn(CoreId) -> P) -> Self {
        let ingest_bytes: IngestBytes = (0..cores).map(|_| AtomicUsize::new(0)).collect();
        let core = |index: usize| {
            let id = CoreId(u16::try_from(index).unwrap());
            let lane = || (0..=cores).map(|_| VecDeque::new()).collect::<Vec<_>>();
            Core {
                protocol: protocol(id),
                out: SimOutbox::new(id, limits.clone(), IngestBytes::clone(&ingest_bytes)),
                lanes: [lane(), lane()],
                ends: [0, 0],
                stage: ShutdownStage::Serve,
                free: Vec::new(),
                generations: Vec::new(),
                work: Work::Idle,
            }
        };

        let cores = (0..cores).map(core).collect();
        Self {
            cores,
            ingest_bytes,
            ingest_bytes_max: limits.stage_bytes(),
            invariants,
            background: None,
            moved: BTreeMap::new(),
        }
    }

    pub(crate) fn set_background_thread(&mut self, thread: Rc<RefCell<dyn BackgroundThread<P::Mail>>>) {
        self.background = Some(thread);
    }

    /// Opens a connection, and delivers its first request at once.
    pub(crate) fn connect(&mut self, core: usize, request: SimRequest) -> SimConn {
        let mut socket = Socket::new();
        socket.requests.push_back(request);
        let at = SimConn { core, conn: self.cores[core].add_socket(socket) };
        self.deliver_next_input(at);
        at
    }

    pub(crate) fn socket(&mut self, at: SimConn) -> Option<&mut Socket> {
        let at = self.current_conn_location(at);
        self.cores[at.core].out.sockets.get_mut(&at.conn)
    }

    /// Closes a connection, as the peer unless it was already closing. Returns the bytes that the peer had received.
    pub(crate) fn disconnect(&mut self, at: SimConn) -> Vec<u8> {
        let at = self.current_conn_location(at);
        self.complete_migration(at);
        let node = &mut self.cores[at.core];
        let Some(socket) = node.out.sockets.get_mut(&at.conn) else { return Vec::new() };
        socket.begin_close(Ending::Peer);
        self.report_closing_connections(at.core);
        let node = &mut self.cores[at.core];
        let Some(socket) = node.remove_socket(at.conn) else { return Vec::new() };
        node.protocol.on_gone(&mut node.out, at.conn, socket.ending.unwrap_or(Ending::Peer));
        self.dispatch_outgoing_mail(at.core);
        socket.received
    }

    /// Starts closing a connection from the peer's side, unless the protocol has delayed that.
    pub(crate) fn hang_up(&mut self, at: SimConn) {
        let at = self.current_conn_location(at);
        self.complete_migration(at);
        if let Some(socket) = self.socket(at) {
            socket.on_input_end();
            self.cores[at.core].work = Work::Left;
        }
    }

    /// Makes a peer stop answering pings, until it sends a message or [`Self::thaw_peer`] is called.
    pub(crate) fn freeze_peer(&mut self, at: SimConn) {
        let now = self.cores[self.current_conn_location(at).core].out.now;
        if let Some(socket) = self.socket(at) {
            socket.liveness.freeze(now);
        }
    }

    /// Makes a frozen peer answer its pings.
    pub(crate) fn thaw_peer(&mut self, at: SimConn) {
        let now = self.cores[self.current_conn_location(at).core].out.now;
        if let Some(socket) = self.socket(at) {
            socket.on_peer_activity(now);
        }
    }

    /// Reports that all write queues together exceed their limit, and that this connection's is the largest.
    pub(crate) fn report_queue_overflow(&mut self, at: SimConn) {
        let node = &mut self.cores[at.core];
        node.protocol.on_overflow(&mut node.out, at.conn);
        node.work = Work::Left;
        if let Some(socket) = node.out.sockets.get_mut(&at.conn).filter(|socket| !socket.is_closing()) {
            socket.discard_unsent();
            socket.begin_close(Ending::SlowConsumer);
        }
    }

    /// Runs one event loop iteration, with a random amount of input and messages.
    pub(crate) fn run_iteration(&mut self, core: usize, random: &mut Random) {
        self.run_iteration_with_flush_order(core, random, FlushOrder::Complete);
    }

    /// Like [`Self::run_iteration`], but sometimes with a flush that writes only some connections.
    pub(crate) fn run_iteration_under_load(&mut self, core: usize, random: &mut Random) {
        let order = if random.is_true_with_odds(1, 3) { FlushOrder::Shared } else { FlushOrder::Complete };
        self.run_iteration_with_flush_order(core, random, order);
    }

    fn run_iteration_with_flush_order(&mut self, core: usize, random: &mut Random, order: FlushOrder) {
        let answers = self.background.as_ref().map(|thread| thread.borrow_mut().step(random));
        for (to, mail) in answers.into_iter().flatten() {
            self.post_from_background(usize::from(to.0), FANOUT, mail);
        }

        let admits = self.cores.iter().map(|core| core.out.local_backpressure()).min();
        let node = &mut self.cores[core];
        node.out.admits = node.out.admits.min(admits.unwrap_or(Admits::Everything));
        node.out.advance_time(random.number_below(20));
        node.out.saw_backpressure.set(false);

        self.complete_some_migrations(core, random);
        self.fire_timers(core, random);
        for conn in self.conn_ids_on_core(core) {
            for _ in 0..random.number_below(6) {
                if !self.deliver_next_input(SimConn { core, conn }) {
                    break;
                }
            }
        }
        self.report_closing_connections(core);
        self.dispatch_outgoing_mail(core);

        self.deliver_mail(core, random);
        for _ in 0..=random.number_below(2) {
            let node = &mut self.cores[core];
            node.work = node.protocol.on_iteration(&mut node.out);
            self.dispatch_outgoing_mail(core);
        }

        self.flush_sockets(core, random, order);
        self.report_closing_connections(core);
        self.dispatch_outgoing_mail(core);
        self.cores[core].out.end_iteration(random.is_true_with_odds(1, 3));
    }

    /// Runs an iteration of every core that handles only messages, and so costs nothing per socket. Returns whether
    /// messages or work are left.
    pub(crate) fn run_mail_only_iteration(&mut self, random: &mut Random) -> bool {
        let has_mail = |core: &Core<P>| core.lanes.iter().flatten().any(|lane| !lane.is_empty());
        for core in 0..self.cores.len() {
            while has_mail(&self.cores[core]) {
                self.deliver_mail(core, random);
            }
            let node = &mut self.cores[core];
            node.work = node.protocol.on_iteration(&mut node.out);
            node.out.end_iteration(true);
            self.dispatch_outgoing_mail(core);
        }
        self.cores.iter().any(|core| core.work == Work::Left || has_mail(core))
    }

    /// Advances an idle core's clock to its next timer, if any. Then runs an iteration, as after every poll.
    pub(crate) fn sleep_until_next_timer(&mut self, core: usize, random: &mut Random) {
        let node = &mut self.cores[core];
        let alarms = node.out.sockets.values().filter_map(|socket| socket.alarm);
        let silences = node.out.sockets.values().filter_map(|socket| Some(socket.next_silence_action()?.0));
        let due = alarms.chain(silences).chain(node.protocol.next_deadline()).min();
        if let (Some(due), true) = (due, node.is_idle()) {
            node.out.advance_time(due.0.saturating_sub(node.out.now.0));
        }
        self.run_iteration(core, random);
    }

    fn conn_ids_on_core(&self, core: usize) -> Vec<ConnId> {
        self.cores[core].out.sockets.keys().copied().collect()
    }

    /// Fires due timers. A timer may be late, but never early.
    fn fire_timers(&mut self, core: usize, random: &mut Random) {
        let node = &mut self.cores[core];
        let now = node.out.now;
        node.out.sockets.values_mut().for_each(|socket| socket.check_liveness(now));

        let due = |socket: &Socket| socket.arriving.is_none() && socket.alarm.is_some_and(|alarm| alarm.is_due(now));
        let sockets = node.out.sockets.iter();
        let due: Vec<ConnId> = sockets.filter(|(_, socket)| due(socket)).map(|(conn, _)| *conn).collect();
        for conn in due {
            // An earlier callback may have moved this timer.
            let socket = node.out.sockets.get_mut(&conn);
            let Some(socket) = socket.filter(|socket| socket.alarm.is_some_and(|alarm| alarm.is_due(now))) else {
                continue;
            };
            if random.is_true_with_odds(3, 4) {
                socket.alarm = None;
                node.protocol.on_alarm(&mut node.out, conn);
            }
        }
    }

    /// Calls `on_closing` once for each connection that has started to close.
    fn report_closing_connections(&mut self, core: usize) {
        let node = &mut self.cores[core];
        let sockets = node.out.sockets.iter_mut();
        let mut to_notify = Vec::new();
        for (conn, socket) in sockets.filter(|(_, socket)| socket.is_closing()) {
            if !std::mem::replace(&mut socket.closing_reported, true) {
                to_notify.push(*conn);
            }
        }
        for conn in to_notify {
            node.protocol.on_closing(&mut node.out, conn);
            node.work = Work::Left;
        }
    }

    fn flush_sockets(&mut self, core: usize, random: &mut Random, order: FlushOrder) {
        let mut conns = self.conn_ids_on_core(core);
        let node = &mut self.cores[core];
        if order == FlushOrder::Shared {
            conns.sort_by_cached_key(|_| random.next_u64());
            conns.truncate(random.index_below(conns.len() + 1));
            node.work = Work::Left;
        }

        let mut drained = Vec::new();
        for conn in conns {
            let Some(socket) = node.out.sockets.get_mut(&conn) else { continue };
            let unseen = socket.received.len();
            if socket.flush() && std::mem::take(&mut socket.wants_on_drained) {
                drained.push(conn);
            }
            if socket.received.len() > unseen {
                (conn, &socket.received[unseen..]).hash(&mut node.out.trace);
            }
        }

        for conn in drained {
            node.protocol.on_drained(&mut node.out, conn);
            node.work = Work::Left;
            // The engine calls `on_drained` after the flush, and `on_iteration` may follow at once or later.
            if random.is_true_with_odds(1, 2) {
                node.work = node.protocol.on_iteration(&mut node.out);
            }
        }
    }

    /// Lifts all backpressure, and runs the cores until no work remains.
    pub(crate) fn run_until_idle(&mut self, random: &mut Random) {
        for _ in 0..5_000 {
            for core in 0..self.cores.len() {
                let out = &mut self.cores[core].out;
                out.admits = Admits::Everything;
                out.ingest_capacity = Admits::Everything;
                out.sockets.values_mut().for_each(|socket| socket.window = usize::MAX);
                self.run_iteration(core, random);
            }
            self.check_invariants();
            let is_busy = self.background.as_ref().is_some_and(|thread| thread.borrow().has_work());
            if !is_busy && self.cores.iter().all(Core::is_quiescent) {
                return;
            }
        }
        let stuck: Vec<_> = self.cores.iter().map(|core| (core.work, core.protocol.is_quiescent())).collect();
        panic!("the simulation did not become idle: {stuck:?}");
    }

    /// Returns a hash of all client input and output so far, and of the order of inter-core messages.
    pub(crate) fn trace_hash(&self) -> u64 {
        let mut trace = DefaultHasher::new();
        self.cores.iter().for_each(|core| core.out.trace.finish().hash(&mut trace));
        trace.finish()
    }

    pub(crate) fn check_invariants(&self) {
        self.cores.iter().for_each(|core| (self.invariants)(&core.protocol));
    }
}
