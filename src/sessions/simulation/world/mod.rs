//! The state and random steps of a run: a few sessions of two tenants and of none, their clients, and a store that runs
//! at random times.

mod cancelled_queue;
mod failed_commit;
mod fleet;
mod large_fleets;
mod requests;
mod responses;
mod restarts;
mod scheduling_rules;
mod scripted_fleets;
mod stream_clients;
mod teardown;
mod workers;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use super::model::{PostedEvent, Reply, SimulatedSession, Subscription};
use super::sse_client::{ParsedCursor, SseClient};
use super::start_process;
use crate::engine::service::Admits;
use crate::limits::Limits;
use crate::protocol::simulation::machine::SimConn;
use crate::protocol::simulation::random::Random;
use crate::protocol::simulation::server_wrapper::WrappedEngine;
use crate::protocol::simulation::socket::SimRequest;
use crate::sessions::Sessions;
use crate::sessions::mail::SessionMail;
use crate::store::{RecoveredState, SteppedStore};

/// The wall clock when a run begins.
pub(super) const WALL_MS: u64 = 1_800_000_000_000;

/// A POST that has not been answered.
struct Post {
    at: SimConn,
    /// Its events, by their index in `sent`.
    events: Vec<usize>,
    /// The id of the dead letter that it redrives.
    letter: Option<String>,
}

/// An entry of a session's log, as streams received it.
#[derive(Debug, Clone)]
pub(super) struct ReceivedLogEntry {
    pub(super) id: String,
    pub(super) kind: String,
    /// Its `session_id`, which only the relay's own events have.
    pub(super) of: Option<String>,
    /// When a stream first received it.
    pub(super) received_at: u64,
}

pub(super) struct World {
    pub(super) machine: WrappedEngine<Sessions>,
    pub(super) random: Random,
    pub(super) store: SteppedStore,
    /// Each session has exactly one stream, which is never slow, so every due attempt is sent.
    pub(super) is_steady: bool,
    /// Logs are never trimmed.
    pub(super) has_large_logs: bool,
    /// The grace period and idle timeout are short.
    pub(super) has_short_timeouts: bool,
    pub(super) limits: Limits,
    /// Milliseconds since the run began.
    pub(super) clock: u64,
    /// When the current process started.
    pub(super) began: u64,
    pub(super) sessions: Vec<SimulatedSession>,
    pub(super) sent: Vec<PostedEvent>,
    pub(super) subscriptions: Vec<Subscription>,
    pub(super) listeners: Vec<SseClient>,
    /// Events whose dead letters may have been redriven.
    pub(super) redriven: BTreeSet<usize>,
    /// The ids of the dead letters whose redrive got 202.
    removed_letters: BTreeSet<String>,
    /// The log entries received for each session, indexed like `sessions`.
    pub(super) logs: Vec<BTreeMap<ParsedCursor, ReceivedLogEntry>>,
    posts: Vec<Post>,
    /// Disconnected listeners.
    pub(super) gone: Vec<SseClient>,
    /// Planned and posted acks and nacks.
    pub(super) replies: Vec<Reply>,
}

impl World {
    pub(super) fn new(seed: u64) -> Self {
        let mut random = Random(seed);
        let cores = [1, 2, 4][usize::try_from(seed % 3).unwrap()];
        let has_large_logs = random.is_true_with_odds(2, 3);
        let has_short_timeouts = random.is_true_with_odds(1, 4);
        let is_steady = !has_short_timeouts && random.is_true_with_odds(1, 4);
        let limits = random_limits(&mut random, has_large_logs, has_short_timeouts);

        let store = SteppedStore::new();
        let nothing = RecoveredState::default();
        let keys = (random.next_u64(), random.next_u64());
        let machine = start_process(keys, cores, &limits, &store, nothing, wall_time(0));

        let named = [("s0", Some("a")), ("s1", Some("a")), ("s2", Some("b")), ("s3", None), ("local", None)];
        let sessions = named.map(|(name, tenant)| SimulatedSession::new(name.to_owned(), tenant));
        let mut world = Self {
            machine,
            random,
            store,
            is_steady,
            has_large_logs,
            has_short_timeouts,
            limits,
            clock: 0,
            began: 0,
            logs: sessions.iter().map(|_| BTreeMap::new()).collect(),
            sessions: sessions.into(),
            sent: Vec::new(),
            subscriptions: Vec::new(),
            listeners: Vec::new(),
            redriven: BTreeSet::new(),
            removed_letters: BTreeSet::new(),
            posts: Vec::new(),
            gone: Vec::new(),
            replies: Vec::new(),
        };

        if is_steady {
            for session in 0..world.sessions.len() {
                world.open_session_stream(session, None);
                let at = world.listeners[session].at;
                world.machine.socket(at).unwrap().unbounded = true;
            }
            world.run_until_idle();
        }
        world
    }

    pub(super) fn step(&mut self) {
        self.clock += 1;
        match self.random.number_below(40) {
            0..=3 => self.post_events(),
            4 => self.subscribe(),
            5 => self.cancel_subscription(),
            6..=8 => self.post_planned_acks_and_nacks(),
            9 | 10 if !self.is_steady => self.open_random_stream(),
            11 if !self.is_steady => self.end_random_stream(),
            12 | 13 if !self.is_steady => self.randomize_socket_window(),
            14..=17 => self.step_store_randomly(),
            18 => self.clock += self.random.number_below(400),
            19 if self.random.is_true_with_odds(1, 6) => self.replace_session(),
            20 if self.random.is_true_with_odds(1, 6) => self.redrive(),
            21 if self.has_short_timeouts && self.random.is_true_with_odds(1, 4) => self.disconnect_all_and_wait(),
            _ => {
                let core = self.random.index_below(self.machine.cores.len());
                self.run_core_iteration(core);
            }
        }
        self.receive_all();
    }

    fn run_core_iteration(&mut self, core: usize) {
        self.advance_core_clock(core);
        let admits = self.random_backpressure();
        let ingest_admits = self.random_backpressure();
        let out = &mut self.machine.cores[core].out;
        out.admits = admits;
        out.ingest_capacity = ingest_admits;
        self.machine.run_iteration_under_load(core, &mut self.random);
        self.clock = self.clock.max(self.began + self.machine.cores[core].out.now.0);
    }

    /// Advances a core's clock to the run's clock.
    fn advance_core_clock(&mut self, core: usize) {
        let out = &mut self.machine.cores[core].out;
        out.advance_time(self.clock.saturating_sub(self.began + out.now.0));
    }

    /// Advances the run's clock past that of every core.
    fn sync_clock(&mut self) {
        let latest = self.machine.cores.iter().map(|core| core.out.now.0).max().unwrap();
        self.clock = self.clock.max(self.began + latest) + 1;
    }

    /// Draws a backpressure level, usually none.
    fn random_backpressure(&mut self) -> Admits {
        match self.random.number_below(10) {
            0 => Admits::Nothing,
            1 => Admits::Little,
            _ => Admits::Everything,
        }
    }

    fn connect(&mut self, ask: SimRequest) -> SimConn {
        let core = self.random.index_below(self.machine.cores.len());
        self.advance_core_clock(core);
        self.machine.connect(core, ask)
    }

    /// Picks a session that is open or may be opened.
    fn pick_session(&mut self) -> usize {
        let open = self.open_session_indexes();
        self.random.pick_one(&open)
    }

    /// Returns whether a session may have been closed or timed out.
    pub(super) fn may_session_have_ended(&self, session: usize) -> bool {
        self.has_short_timeouts || self.sessions[session].closed.is_some()
    }

    fn open_session_indexes(&self) -> Vec<usize> {
        let is_open =
            |session: &usize| self.sessions[*session].is_default_session() || self.sessions[*session].closed.is_none();
        (0..self.sessions.len()).filter(is_open).collect()
    }

    /// Closes a session, and adds a new one in its place.
    fn replace_session(&mut self) {
        if self.is_steady || self.sessions.len() >= 12 {
            return;
        }
        let session = self.pick_session();
        self.close_session(session);
        if !self.sessions[session].is_default_session() {
            let name = format!("s{}", self.sessions.len());
            let tenant = self.sessions[session].tenant;
            self.sessions.push(SimulatedSession::new(name, tenant));
            self.logs.push(BTreeMap::new());
        }
    }

    fn step_store_randomly(&mut self) {
        if self.random.is_true_with_odds(1, 12) {
            let fails = self.random.is_true_with_odds(1, 3);
            self.store.set_failing(fails);
        }
        let store_requests = self.random.index_below(8);
        self.step_store(store_requests);
    }

    /// Stops or crashes the process, and starts another.
    pub(super) fn restart(&mut self) {
        self.is_steady = false;
        if self.random.is_true_with_odds(1, 3) {
            self.drain_and_restart();
        } else {
            self.crash_and_restart();
        }
    }

    fn step_store(&mut self, store_requests: usize) {
        for (core, answer) in self.store.step(store_requests) {
            self.machine.post_from_database(core, SessionMail::from(answer));
        }
    }
}

/// Draws small limits and short timeouts.
fn random_limits(random: &mut Random, has_large_logs: bool, has_short_timeouts: bool) -> Limits {
    Limits {
        write_queue_bytes_max: 2_000 + random.index_below(20_000),
        session_pending_max: if random.is_true_with_odds(1, 4) { 2 + random.index_below(10) } else { 100_000 },
        session_bytes_max: if has_large_logs || random.is_true_with_odds(1, 2) { 256 << 20 } else { 400 << 10 },
        session_grace_time: Duration::from_millis(if has_short_timeouts { 300 } else { 30_000 }),
        session_idle_time: Duration::from_millis(if has_short_timeouts { 600 } else { 300_000 }),
        subscription_expiry: if random.is_true_with_odds(1, 4) {
            Duration::ZERO
        } else {
            Limits::default().subscription_expiry
        },
        buffer_events_max: if has_large_logs { 10_000 } else { 2 + random.index_below(30) },
        ..Limits::default()
    }
}

/// Converts the run's clock to wall-clock time.
fn wall_time(clock: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_millis(WALL_MS + clock)
}
