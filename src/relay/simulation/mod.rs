//! A deterministic simulation of several cores, with random publishers, consumers, commands, slow sockets and message
//! interleavings. A reference model checks what each consumer received.
//!
//! A failure prints its seed. `AEP_SIMULATION_SEED=17 cargo test simulation` runs that seed alone.

mod client;
mod cursors;
mod disk;
mod ending_subscriptions;
mod fanout_budget;
mod isolation;
mod many_subscriptions;
mod reference_model;
mod replay;
mod reply_window;
mod scale;
mod scripted;
mod subscribe_confirmation;
mod world;

use std::fmt::Write;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use world::World;

use super::shared::budgets::Budgets;
use super::{Relay, Shared};
use crate::limits::Limits;
use crate::ops::metrics::Metrics;
use crate::protocol::core_ownership::Owners;
use crate::protocol::simulation::for_each_seed;
use crate::protocol::simulation::machine::SimEngine;
use crate::protocol::simulation::random::Random;
use crate::protocol::simulation::socket::SimRequest;

const SEEDS: u64 = 300;
const STEPS: usize = 400;

/// Creates relays whose keys and instance id come from `random`.
fn simulated_relays(cores: usize, limits: &Limits, random: &mut Random) -> SimEngine<Relay> {
    // Reconnect delays do not come from the seed.
    let mut shared = Shared::new(Limits { retry_spread: std::time::Duration::ZERO, ..limits.clone() }, cores, true);
    shared.budgets = Budgets::tiny_for_simulation();
    shared.owners = Owners::with_keys(cores, (random.next_u64(), random.next_u64()));
    shared.instance = format!("{:x}", shared.owners.hash_keys().0);
    let shared = Arc::new(shared);
    let metrics = Metrics::new(cores);
    SimEngine::new(cores, limits, Relay::check_invariants, |core| {
        Relay::new(core, Arc::clone(&shared), metrics.core(usize::from(core.0)))
    })
}

fn percent_encode(text: &str) -> String {
    text.bytes().fold(String::new(), |mut encoded, byte| {
        let _infallible = write!(encoded, "%{byte:02X}");
        encoded
    })
}

fn publish_request(lines: Vec<u8>) -> SimRequest {
    SimRequest::with_body("POST /events", "Content-Type: application/x-ndjson\r\n", [lines])
}

/// Runs one seed, and returns a hash of all traffic.
fn run_seed(seed: u64) -> u64 {
    run_seed_in_world(World::new, seed)
}

fn run_seed_in_world(create: fn(u64, usize) -> World, seed: u64) -> u64 {
    let cores = [1, 2, 4][usize::try_from(seed % 3).unwrap()];
    let mut world = create(seed, cores);

    let outcome = catch_unwind(AssertUnwindSafe(|| {
        world.run(STEPS);
        if seed.is_multiple_of(7) {
            return world.close_for_shutdown();
        }

        world.run_until_idle();
        world.check_all();

        world.disconnect_all();
        world.machine.cores.iter().for_each(|core| core.protocol.check_empty());
        let shared = world.shared_state();
        assert_eq!(
            shared.counts.gap_checks.load(std::sync::atomic::Ordering::Relaxed),
            0,
            "gap checks are still counted after all clients left"
        );
        assert_eq!(
            shared.counts.subscribers.load(std::sync::atomic::Ordering::Relaxed),
            0,
            "subscribers are still counted after all clients left"
        );
        assert_eq!(
            shared.counts.clients.load(std::sync::atomic::Ordering::Relaxed),
            0,
            "connections are still counted after all clients left"
        );
    }));

    if let Err(panic) = outcome {
        let step = world.step;
        eprintln!("{cores} cores, step {step}, roomy {}", world.roomy);
        resume_unwind(panic);
    }
    world.machine.trace_hash()
}

/// Half of the seeds run twice. Without determinism, a failing seed could not be reproduced.
#[test]
fn consumers_receive_what_the_protocol_guarantees_and_a_seed_reproduces_its_run() {
    for_each_seed(SEEDS, |seed| {
        let trace = run_seed(seed);
        if seed < SEEDS / 2 {
            assert_eq!(run_seed(seed), trace, "the same seed gave different traffic");
        }
    });
}

/// With a stored history on a slow disk, consumers get what they would if memory evicted nothing.
#[test]
fn evictions_lose_no_event_when_history_is_stored() {
    for_each_seed(SEEDS / 10, |seed| _ = run_seed_in_world(World::with_stored_history, seed));
}

/// Input accepted before the drain is delivered and answered, including commands and writes that wait for an eviction
/// on another core.
#[test]
fn a_drain_during_commands_and_evictions_loses_nothing() {
    // Use many short runs, since few of them hit the critical interleavings.
    for_each_seed(4 * SEEDS, |seed| {
        let cores = [1, 2, 4][usize::try_from(seed % 3).unwrap()];
        let mut world = World::with_scarce_memory(seed, cores);
        world.run_without_failures(120);
        if seed.is_multiple_of(2) {
            world.send_commands_when_idle();
        }
        world.shut_down_and_check_responses();
        world.check_witness_received_everything();
    });
}

/// With one event published at a time, the most recently written sessions remain, whichever core owns them.
#[test]
fn the_session_cap_evicts_exactly_the_least_recently_written() {
    for_each_seed(40, |seed| {
        let cores = [1, 2, 4, 4][usize::try_from(seed % 4).unwrap()];
        let max = 4;
        let mut world = World::with_session_limit(seed, cores, max);
        let mut written: Vec<usize> = Vec::new();
        let mut random = Random(seed);
        for _ in 0..60 {
            let session = random.index_below(world.sessions.len());
            world.post_one_event(session);
            world.run_until_idle();
            written.retain(|other| *other != session);
            written.push(session);
            let expected = written.len().saturating_sub(max);
            let mut held: Vec<usize> =
                world.buffered_events().iter().filter_map(|event| world.sent[*event].session).collect();
            held.sort_unstable();
            held.dedup();
            let mut newest = written[expected..].to_vec();
            newest.sort_unstable();
            assert_eq!(held, newest, "seed {seed}, {cores} cores");
        }
    });
}

/// A connection's start time is the wall-clock time of its iteration, even if the clock has jumped.
#[test]
fn a_connection_start_time_follows_the_wall_clock() {
    let mut machine = simulated_relays(1, &Limits::default(), &mut Random(0));
    for (seconds, since) in [(784_111_777, "1994-11-06T08:49:37Z"), (951_782_400, "2000-02-29T00:00:00Z")] {
        machine.cores[0].out.time_of_day = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        let at = machine.connect(0, SimRequest::websocket_upgrade("/socket"));
        let connected = machine.cores[0].protocol.clients.get(at.conn).unwrap().since;
        assert_eq!(humantime::format_rfc3339_seconds(connected).to_string(), since);
    }
}

/// One connection's claim changes apply in order, even within a single iteration.
#[test]
fn a_claim_ended_and_renewed_in_one_iteration_stays_active() {
    for_each_seed(20, |seed| {
        let cores = 1 + usize::try_from(seed % 2).unwrap();
        let mut random = Random(seed);
        let limits = Limits { claims_per_connection_max: 1, ..Limits::default() };
        let mut machine = simulated_relays(cores, &limits, &mut random);
        let [emitter, sender] =
            [0, cores - 1].map(|core| machine.connect(core, SimRequest::websocket_upgrade("/socket")));

        let hello = r#"{"type":"hello","versions":["0.1"],"role":"both","identity":{"agent":"a"},"capabilities":{"control":{"accepts":["control.cancel"]}}}"#;
        let event = |id: &str, kind: &str, session: &str, seq: &str| {
            format!(
                r#"{{"aep":"0.1","id":"{id}","type":"{kind}","time":"2026-01-01T00:00:00Z","source":"x","agent":"a","session":"{session}"{seq}}}"#
            )
        };
        let mut send = |machine: &mut SimEngine<Relay>, at, texts: &[String]| {
            let inbox = &mut machine.socket(at).unwrap().inbox;
            inbox.extend(texts.iter().map(|text| text.clone().into_bytes()));
            machine.run_until_idle(&mut random);
        };

        let claims = [("1", "s1"), ("2", "s2"), ("3", "s1")]
            .map(|(seq, session)| event(&format!("e{seq}"), "progress.step", session, &format!(r#","seq":{seq}"#)));
        send(&mut machine, emitter, &[hello.into()]);
        send(&mut machine, emitter, &claims);
        let commands = [event("c1", "control.cancel", "s1", ""), event("c2", "control.cancel", "s2", "")];
        send(&mut machine, sender, &[vec![hello.into()], commands.to_vec()].concat());

        let received = |machine: &mut SimEngine<Relay>, at| {
            String::from_utf8_lossy(&machine.socket(at).unwrap().received).into_owned()
        };
        assert!(received(&mut machine, emitter).contains(r#""id":"c1""#), "seed {seed}: s1 is claimed");
        let refused = received(&mut machine, sender);
        assert!(
            refused.contains(r#""cause":"c2","code":"no-route""#) && !refused.contains(r#""c1""#),
            "seed {seed}: {refused}"
        );
    });
}

#[test]
fn the_simulation_moves_connections_between_cores() {
    let moves = |seed| {
        let mut world = World::new(seed, 4);
        world.run(STEPS);
        world.machine.migration_count()
    };
    let total: usize = (0..10).map(moves).sum();
    assert!(total >= 10, "only {total} connections moved");
}
