//! Many cursor consumers on 64 cores, each watching one session, all resume at once after a restart with a snapshot.
//!
//! The sockets are simulated, so the memory that is checked is what the relay counts for subscriptions. The full size
//! needs an optimised build and several GiB. `SCALE_CONSUMERS` sets another size.
//!
//! ```sh
//! CARGO_PROFILE_DEV_OPT_LEVEL=1 cargo test --lib scale::a_million -- --ignored --nocapture
//! ```

use std::sync::Arc;

use super::{percent_encode, publish_request};
use crate::limits::Limits;
use crate::ops::metrics::Metrics;
use crate::protocol::Protocol;
use crate::protocol::core_ownership::Owners;
use crate::protocol::simulation::machine::{SimConn, SimEngine};
use crate::protocol::simulation::random::Random;
use crate::protocol::simulation::socket::SimRequest;
use crate::relay::owner::{Owner, snapshot};
use crate::relay::{Relay, Shared};

const CORES: usize = 64;
const CONSUMERS_PER_SESSION: usize = 10;
/// 2 GiB for a million consumers.
const BYTES_PER_CONSUMER: usize = (2 << 30) / 1_000_000;
/// The connections that a core accepts in one event loop iteration, as in the engine.
const ACCEPTS_PER_ITERATION: usize = 64;

struct ScaleWorld {
    random: Random,
    machine: SimEngine<Relay>,
    sessions: usize,
    /// The most bytes that were counted for subscriptions after any iteration.
    peak_bytes: usize,
}

impl ScaleWorld {
    fn new(consumers: usize, seed: u64) -> Self {
        let sessions = consumers.div_ceil(CONSUMERS_PER_SESSION);
        let limits = Limits {
            sessions_max: sessions,
            replay_bytes_max: 4 << 30,
            subscription_bytes_max: consumers * BYTES_PER_CONSUMER,
            ..Limits::default()
        };
        let mut random = Random(seed);
        let mut shared = Shared::new(limits.clone(), CORES, false);
        shared.owners = Owners::with_keys(CORES, (random.next_u64(), random.next_u64()));
        let shared = Arc::new(shared);
        let metrics = Metrics::new(CORES);
        let relay = |core| Relay::new(core, Arc::clone(&shared), metrics.core(usize::from(core.0)));
        Self { random, machine: SimEngine::new(CORES, &limits, |_| {}, relay), sessions, peak_bytes: 0 }
    }

    fn reserved_bytes_on_all_cores(&self) -> usize {
        self.machine.cores.iter().map(|core| core.protocol.metrics.subscription_bytes.value() as usize).sum()
    }

    /// Runs one iteration of every core. Returns whether work is left.
    fn step(&mut self) -> bool {
        self.peak_bytes = self.peak_bytes.max(self.reserved_bytes_on_all_cores());
        self.machine.run_mail_only_iteration(&mut self.random)
    }

    fn run_until_idle(&mut self) {
        while self.step() {}
        self.machine.run_until_idle(&mut self.random);
    }

    /// Publishes the event `seq` of every session.
    fn publish(&mut self, seq: usize) {
        for (index, first) in (0..self.sessions).step_by(1000).enumerate() {
            let lines = (first..self.sessions.min(first + 1000)).map(|session| event_json(session, seq) + "\n");
            self.machine.connect(index % CORES, publish_request(lines.collect::<String>().into()));
        }
        self.run_until_idle();
    }

    /// Opens a stream for each cursor on a random core, as fast as the cores accept connections.
    fn connect(&mut self, cursors: &[String]) -> Vec<SimConn> {
        let mut streams = Vec::new();
        for (index, cursor) in cursors.iter().enumerate() {
            let filter = percent_encode(&format!(r#"{{"session":"{}"}}"#, session_name(index % self.sessions)));
            let request = SimRequest::new(&format!("GET /stream?cursor={cursor}&filter={filter}"), "");
            streams.push(self.machine.connect(self.random.index_below(CORES), request));
            if streams.len().is_multiple_of(CORES * ACCEPTS_PER_ITERATION) {
                self.step();
            }
        }
        self.run_until_idle();
        streams
    }

    /// Checks that each stream has received exactly its session's event `seq` and no notice other than cursors.
    /// Returns their cursors.
    fn expect_event(&mut self, streams: &[SimConn], seq: usize) -> Vec<String> {
        let check = |(index, at): (usize, &SimConn)| {
            let text = String::from_utf8(std::mem::take(&mut self.machine.socket(*at).unwrap().received)).unwrap();
            let data = text.lines().filter_map(|line| line.strip_prefix("data: "));
            let events: Vec<&str> = data.filter(|data| !data.starts_with(r#"{"cursor":"#)).collect();
            assert_eq!(events, [event_json(index % self.sessions, seq)], "consumer {index}");
            text.lines().rev().find_map(|line| line.strip_prefix("id: ")).unwrap().to_owned()
        };
        streams.iter().enumerate().map(check).collect()
    }

    fn into_snapshot(self) -> Vec<u8> {
        let (sender, directories) = crossbeam_channel::unbounded();
        let mut saved = Vec::new();
        for mut core in self.machine.cores {
            core.protocol.owner_mut().set_snapshot_sender(sender.clone());
            core.protocol.on_end();
        }
        snapshot::write(&directories.try_iter().collect::<Vec<_>>(), &mut saved).unwrap();
        saved
    }
}

/// Returns a session name as long as a UUID.
fn session_name(session: usize) -> String {
    format!("{session:036}")
}

fn event_json(session: usize, seq: usize) -> String {
    let name = session_name(session);
    format!(
        r#"{{"aep":"0.1","id":"e{seq}","type":"progress.step","time":"2026-01-01T00:00:00Z","source":"x","agent":"a","session":"{name}","seq":{seq}}}"#
    )
}

/// Returns the counted bytes before the restart, at their peak after it, and once all consumers are live again.
fn resume_after_a_restart(consumers: usize) -> [usize; 3] {
    let mut world = ScaleWorld::new(consumers, 1);
    let streams = world.connect(&vec!["now".to_owned(); consumers]);
    world.publish(0);
    let cursors = world.expect_event(&streams, 0);
    let before = world.reserved_bytes_on_all_cores();
    // The consumers never read this event, so each must get it from the snapshot.
    world.publish(1);
    let saved = world.into_snapshot();

    let mut world = ScaleWorld::new(consumers, 2);
    let mut owners: Vec<&mut Owner> = world.machine.cores.iter_mut().map(|core| core.protocol.owner_mut()).collect();
    snapshot::read(&mut &saved[..], &mut owners, true).unwrap();
    let streams = world.connect(&cursors);
    world.expect_event(&streams, 1);
    world.publish(2);
    world.expect_event(&streams, 2);
    [before, world.peak_bytes, world.reserved_bytes_on_all_cores()]
}

#[test]
fn consumers_on_64_cores_resume_after_a_restart_and_release_their_replays() {
    let [before, peak, after] = resume_after_a_restart(2000);
    assert!(peak > after && after <= before + before / 50, "{before} bytes, at most {peak}, then {after}");
}

#[test]
#[ignore = "a measurement"]
#[expect(clippy::print_stdout, reason = "the figures are the result")]
fn a_million_consumers_resume_within_2_gib() {
    let consumers = std::env::var("SCALE_CONSUMERS").map_or(1_000_000, |count| count.parse().unwrap());
    let [before, peak, after] = resume_after_a_restart(consumers);
    println!("{consumers} consumers: {before} bytes before the restart, at most {peak} after it, {after} when live");
    assert!(peak <= consumers * BYTES_PER_CONSUMER);
}
