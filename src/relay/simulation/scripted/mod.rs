//! Scripted fan-out scenarios, which compare everything that a consumer receives with an expected transcript.
//!
//! A write queue holds eight events of the default size. `debug` and `info` events may fill half of it.

mod closing;
mod commands;
mod descriptions;
mod events;
mod heartbeats;
mod memory_budget;
mod overlapping_subscriptions;
mod resumes;
mod scheduling;
mod slow_consumers;
mod transcript;
mod unresponsive_peers;

use std::time::Duration;

use serde_json::{Value, json};

use super::{percent_encode, publish_request, simulated_relays};
use crate::engine::service::{Admits, CoreId, Work};
use crate::limits::Limits;
use crate::protocol::simulation::machine::{SimConn, SimEngine};
use crate::protocol::simulation::random::Random;
use crate::protocol::simulation::socket::{SimRequest, Socket};
use crate::relay::Relay;
use events::{TestEvent, info, notice};
use transcript::Transcript;

const QUEUE_BYTES: usize = 8000;
/// A relay counts as idle after this many rounds without traffic or work.
const QUIET_ROUNDS: usize = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Transport {
    Sse,
    WebSocket,
}

use Transport::{Sse, WebSocket};

fn small_queues() -> Limits {
    Limits { write_queue_bytes_max: QUEUE_BYTES, heartbeat_interval: Duration::from_secs(3600), ..Limits::default() }
}

/// A simulated relay whose clients connect to core 0. Each action runs the relay until it is idle.
struct Scenario {
    machine: SimEngine<Relay>,
    random: Random,
    /// A core that does not run.
    held_core: Option<usize>,
}

impl Scenario {
    fn new(cores: usize) -> Self {
        Self::with_limits(cores, &small_queues())
    }

    /// Creates a relay. Relays with the same number of cores accept each other's cursors.
    fn with_limits(cores: usize, limits: &Limits) -> Self {
        let mut random = Random(1);
        Self { machine: simulated_relays(cores, limits, &mut random), random, held_core: None }
    }

    fn relay(&self) -> &Relay {
        &self.machine.cores[0].protocol
    }

    fn socket(&mut self, client: SimConn) -> &mut Socket {
        self.machine.socket(client).unwrap()
    }

    /// Returns a session name that `core` owns.
    fn session_on(&self, core: u16) -> String {
        let owners = self.relay().shared.owners;
        ('a'..='z').map(String::from).find(|name| owners.owner_of(&**name) == CoreId(core)).unwrap()
    }

    /// Runs one iteration of each core. Returns whether any had traffic or has work left.
    fn run_round(&mut self) -> bool {
        let before = self.machine.trace_hash();
        let mut has_work = false;
        for core in (0..self.machine.cores.len()).filter(|core| Some(*core) != self.held_core) {
            self.machine.cores[core].out.admits = Admits::Everything;
            self.machine.run_iteration(core, &mut self.random);
            has_work |= self.machine.cores[core].work == Work::Left;
        }
        has_work || self.machine.trace_hash() != before
    }

    /// Runs until the relay is idle. Stalled clients stay stalled.
    fn run(&mut self) {
        let mut quiet_rounds = 0;
        for _ in 0..5000 {
            quiet_rounds = if self.run_round() { 0 } else { quiet_rounds + 1 };
            if quiet_rounds == QUIET_ROUNDS {
                return self.machine.check_invariants();
            }
        }
        panic!("the relay did not become idle");
    }

    fn publish(&mut self, events: impl IntoIterator<Item = TestEvent>) {
        for event in events {
            let publisher = self.machine.connect(0, publish_request(event.to_json().into()));
            self.run();
            assert_eq!(self.socket(publisher).answers[0].status, 202);
            self.machine.disconnect(publisher);
        }
    }

    fn send(&mut self, client: SimConn, message: &str) {
        self.socket(client).inbox.push_back(message.into());
        self.run();
    }

    /// Opens a WebSocket that accepts commands for the sessions that it publishes.
    fn connect_websocket(&mut self) -> SimConn {
        let hello = json!({
            "type": "hello", "versions": ["0.1"], "role": "both", "identity": {"agent": "a"},
            "capabilities": {"control": {"accepts": ["control.cancel"]}},
        });
        let client = self.machine.connect(0, SimRequest::websocket_upgrade("/socket"));
        self.send(client, &hello.to_string());
        assert_eq!(self.read(client), "hello");
        client
    }

    fn subscribe(&mut self, client: SimConn, id: &str, options: &Value) {
        self.send(client, &subscribe_message(id, options));
    }

    /// Connects a consumer. `options` are the members of its `subscribe` with the id `x`, or its query parameters.
    fn open(&mut self, transport: Transport, options: &Value) -> SimConn {
        if transport == WebSocket {
            let client = self.connect_websocket();
            self.subscribe(client, "x", options);
            return client;
        }

        let client = self.machine.connect(0, stream_request(options));
        self.run();
        client
    }

    /// Connects a consumer like [`Self::open`], and discards what it receives first.
    fn open_live(&mut self, transport: Transport, options: &Value) -> SimConn {
        let client = self.open(transport, options);
        self.read(client);
        client
    }

    /// Opens a WebSocket with the subscriptions `x` and `y`, and discards what it receives first.
    fn open_pair(&mut self, x: &Value, y: &Value) -> SimConn {
        let client = self.open(WebSocket, x);
        self.subscribe(client, "y", y);
        self.read(client);
        client
    }

    fn stall(&mut self, client: SimConn) {
        self.socket(client).window = 0;
    }

    /// Ends a client's stall, and returns all that it has received since the last call.
    fn read_transcript(&mut self, client: SimConn) -> Transcript {
        self.socket(client).window = usize::MAX;
        self.run();
        Transcript::take_from(self.socket(client))
    }

    fn read(&mut self, client: SimConn) -> String {
        self.read_transcript(client).words.join(" ")
    }

    /// Returns a cursor that covers all events so far.
    fn current_cursor(&mut self) -> String {
        let client = self.open(Sse, &json!({"cursor": "now"}));
        let cursor = self.read_transcript(client).last_cursor.unwrap();
        self.machine.disconnect(client);
        cursor
    }

    /// Returns the bytes that core 0 counts against `AEP_SUBSCRIPTION_BYTES`.
    fn subscription_bytes(&self) -> usize {
        self.relay().metrics.subscription_bytes.value() as usize
    }
}

fn subscribe_message(id: &str, options: &Value) -> String {
    let mut message = options.clone();
    message["type"] = "subscribe".into();
    message["id"] = id.into();
    message.to_string()
}

fn stream_request(options: &Value) -> SimRequest {
    let parameter = |(name, value): (&String, &Value)| {
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        format!("{name}={}", percent_encode(&text))
    };
    let query: Vec<String> = options.as_object().unwrap().iter().map(parameter).collect();
    SimRequest::new(&format!("GET /stream?{}", query.join("&")), "")
}
