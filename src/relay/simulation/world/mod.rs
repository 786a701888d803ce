//! The state and the random steps of one simulation run.

mod consumers;
mod drain;
mod publishers;

use super::client::{Client, ModelFilter, ModelStart, PublishedEvent};
use super::disk::{FOREVER, SimulatedDisk};
use super::simulated_relays;
use crate::engine::service::Admits;
use crate::limits::Limits;
use crate::protocol::simulation::machine::{SimConn, SimEngine};
use crate::protocol::simulation::random::Random;
use crate::relay::{Relay, Shared};

pub(super) const AGENTS: u64 = 3;

/// A simulated session (`s0`, `s1`, …), which one source publishes with increasing `seq`.
#[derive(Debug)]
pub(super) struct Session {
    pub(super) first_seq: u64,
    pub(super) next_seq: u64,
    /// Whether a POST with its events is in flight.
    busy: bool,
    /// The WebSocket client that publishes it. Sessions without one are published by POST.
    pub(super) emitter: Option<usize>,
    events: Vec<usize>,
}

struct PendingPost {
    at: SimConn,
    events: Vec<usize>,
}

pub(super) struct World {
    pub(super) machine: SimEngine<Relay>,
    pub(super) random: Random,
    pub(super) step: usize,
    pub(super) sent: Vec<PublishedEvent>,
    pub(super) sessions: Vec<Session>,
    pub(super) clients: Vec<Client>,
    posts: Vec<PendingPost>,
    /// A publisher's connection that is kept open for the next POST.
    kept_alive: Option<SimConn>,
    /// Whether no event is ever lost in this run.
    pub(super) roomy: bool,
    /// Whether the memory budget is small enough to cause evictions.
    pub(super) cramped: bool,
}

/// The client that is never slow and receives everything. Its log defines the order of arrival.
pub(super) const WITNESS: usize = 0;

impl World {
    pub(super) fn new(seed: u64, cores: usize) -> Self {
        let (random, limits, roomy, cramped) = Self::random_limits(seed);
        Self::with_limits(random, cores, limits, roomy, cramped)
    }

    /// Creates a world with a stored history, which loses no event whatever the limits are.
    pub(super) fn with_stored_history(seed: u64, cores: usize) -> Self {
        let (mut random, limits, _, cramped) = Self::random_limits(seed);
        let mut machine = simulated_relays(cores, &limits, &mut random);
        SimulatedDisk::attach_to_relays(&mut machine, SimulatedDisk::empty_database(FOREVER), 1);
        Self::from_sim_engine(machine, random, true, cramped)
    }

    /// Returns a seed's generator and limits, whether those limits evict nothing, and whether memory is scarce.
    fn random_limits(seed: u64) -> (Random, Limits, bool, bool) {
        let mut random = Random(seed);
        let roomy = random.is_true_with_odds(1, 2);
        let cramped = !roomy && random.is_true_with_odds(1, 3);
        let limits = Limits {
            write_queue_bytes_max: 700 + usize::try_from(random.number_below(6000)).unwrap(),
            buffer_events_max: if roomy { 10_000 } else { 2 + random.index_below(30) },
            sessions_max: if roomy { 100 } else { 2 + random.index_below(8) },
            closing_sessions_max: if roomy { 100 } else { 4 },
            from_positions_max: 100,
            replay_bytes_max: if cramped { (12 + random.index_below(40)) << 10 } else { 1 << 30 },
            ..Limits::default()
        };
        (random, limits, roomy, cramped)
    }

    /// Creates a world in which only the session limit evicts.
    pub(super) fn with_session_limit(seed: u64, cores: usize, sessions_max: usize) -> Self {
        let limits = Limits { sessions_max, ..Limits::default() };
        Self::with_limits(Random(seed), cores, limits, false, false)
    }

    /// Creates a world with memory for only a few sessions, so that most events wait for an eviction, often on another
    /// core.
    pub(super) fn with_scarce_memory(seed: u64, cores: usize) -> Self {
        let limits = Limits { replay_bytes_max: 12 << 10, ..Limits::default() };
        Self::with_limits(Random(seed), cores, limits, false, true)
    }

    fn with_limits(mut random: Random, cores: usize, limits: Limits, roomy: bool, cramped: bool) -> Self {
        let machine = simulated_relays(cores, &limits, &mut random);
        Self::from_sim_engine(machine, random, roomy, cramped)
    }

    fn from_sim_engine(mut machine: SimEngine<Relay>, random: Random, roomy: bool, cramped: bool) -> Self {
        machine.allow_migrations();
        let sessions = (0..10).map(|index| {
            let first_seq = if index % 2 == 0 { 1 } else { 11 };
            Session { first_seq, next_seq: first_seq, busy: false, emitter: None, events: Vec::new() }
        });
        let sessions = sessions.collect();
        let mut world = Self {
            machine,
            random,
            step: 0,
            sent: Vec::new(),
            sessions,
            clients: Vec::new(),
            posts: Vec::new(),
            kept_alive: None,
            roomy,
            cramped,
        };

        let witness = world.open_stream(0, ModelFilter::Everything, ModelStart::Now, true);
        assert_eq!(witness, WITNESS);
        world.machine.socket(world.clients[WITNESS].at).unwrap().unbounded = true;
        world.run_until_idle();
        world
    }

    pub(super) fn shared_state(&self) -> &Shared {
        &self.machine.cores[0].protocol.shared
    }

    // ── Steps ──

    pub(super) fn run(&mut self, steps: usize) {
        for _ in 0..steps {
            self.step += 1;
            match self.random.number_below(40) {
                0..=4 => self.post_random_events(),
                5..=9 => self.publish_over_websocket(),
                10 => self.connect_random_stream(),
                11 => self.connect_websocket(),
                12..=14 => self.subscribe_random_client(),
                15 => self.unsubscribe(),
                16 => self.disconnect_random_client(),
                17 | 18 => self.resume_client(),
                19 => self.send_random_command(),
                20..=22 => self.resize_random_socket_window(),
                23 => self.send_roster_or_ping(),
                24 => self.overflow_write_queues(),
                _ => {
                    let core = self.random.index_below(self.machine.cores.len());
                    let admits = self.random_backpressure();
                    let ingest_admits = self.random_backpressure();
                    let out = &mut self.machine.cores[core].out;
                    out.admits = admits;
                    out.ingest_capacity = ingest_admits;
                    self.machine.run_iteration_under_load(core, &mut self.random);
                    self.machine.check_invariants();
                }
            }

            self.read_client_sockets();
        }
    }

    /// Draws a backpressure level, usually none.
    fn random_backpressure(&mut self) -> Admits {
        match self.random.number_below(10) {
            0 => Admits::Nothing,
            1 => Admits::Little,
            _ => Admits::Everything,
        }
    }

    /// Runs until the relays are idle.
    pub(super) fn run_until_idle(&mut self) {
        for _ in 0..4 {
            self.machine.run_until_idle(&mut self.random);
            self.read_client_sockets();
        }
    }

    /// Lets the clients read their input, and disconnects those that the relay has closed.
    fn read_client_sockets(&mut self) {
        for client in self.clients.iter_mut().filter(|client| client.alive) {
            let Some(socket) = self.machine.socket(client.at) else { continue };
            let bytes = std::mem::take(&mut socket.received);
            let over = socket.is_closing() && socket.queued == 0;
            client.receive(&bytes, self.step, &self.sent);
            if over {
                disconnect_client(client, &mut self.machine, &mut self.sent);
            }
        }
        self.receive_responses();
    }

    /// Checks and records the responses to POSTs.
    fn receive_responses(&mut self) {
        let step = self.step;
        let machine = &mut self.machine;
        let sent = &mut self.sent;
        let sessions = &mut self.sessions;
        self.posts.retain(|post| {
            let Some(response) = machine.socket(post.at).and_then(|socket| socket.answers.pop_front()) else {
                return true;
            };
            assert_eq!(response.status, 202, "{response:?}");
            let accepted = format!("{{\"accepted\":{}}}", post.events.len());
            assert_eq!(response.body.as_ref(), accepted.as_bytes());
            for event in &post.events {
                sent[*event].accepted.get_or_insert(step);
                if let Some(session) = sent[*event].session {
                    sessions[session].busy = false;
                }
            }
            if let Some(previous) = self.kept_alive.replace(post.at) {
                machine.disconnect(previous);
            }
            false
        });
    }
}

/// Disconnects a client. Messages that the relay has not read count as never published.
fn disconnect_client(client: &mut Client, machine: &mut SimEngine<Relay>, sent: &mut [PublishedEvent]) {
    client.alive = false;
    discard_unread_messages(client, machine, sent);
    let _unseen = machine.disconnect(client.at);
}

/// Discards the messages that the relay has not read from a client, and counts them as never published.
fn discard_unread_messages(client: &Client, machine: &mut SimEngine<Relay>, sent: &mut [PublishedEvent]) {
    let Some(socket) = machine.socket(client.at) else { return };
    let unread: Vec<Vec<u8>> = socket.inbox.drain(..).collect();
    for text in unread {
        let text = String::from_utf8(text).unwrap();
        if let Some(event) = sent.iter_mut().find(|event| event.raw == text) {
            event.sends -= 1;
            event.resent = true;
        }
    }
}
