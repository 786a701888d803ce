//! Kills, pauses and partitions under load. `CLUSTER_ROUNDS` and `CLUSTER_SEED` choose the faults.

#![allow(clippy::print_stderr, reason = "the schedule explains a failure")]

mod client_workload;

use std::net::TcpListener;
use std::thread::sleep;
use std::time::Duration;

use crate::is_ready;
use crate::nats::{LONG_WITNESS_TIMEOUTS, Nats, NatsProxy, set_cluster_options, start_clustered_relay};
use crate::support::Relay;
use crate::support::random::{Random, number_from_env};
use client_workload::Workload;

/// Three relays. Each keeps its port across restarts, as under socket activation, and has its own links to NATS.
struct RelayCluster {
    ports: [TcpListener; 3],
    links: [Vec<NatsProxy>; 3],
    relays: Vec<Relay>,
}

impl RelayCluster {
    fn start(servers: &[Nats]) -> Self {
        let ports = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let links = [(); 3].map(|()| servers.iter().map(|server| NatsProxy::start(server.address())).collect());
        let mut fleet = Self { ports, links, relays: Vec::new() };
        fleet.relays = (0..3).map(|index| fleet.spawn_relay(index)).collect();
        fleet
    }

    fn spawn_relay(&self, index: usize) -> Relay {
        let urls: Vec<_> = self.links[index].iter().map(NatsProxy::url).collect();
        Relay::start(|options| {
            set_cluster_options(options.inherit_listener(&self.ports[index]), &urls.join(","), &LONG_WITNESS_TIMEOUTS)
        })
    }

    fn start_workload(&self) -> Workload {
        Workload::start(&self.relays)
    }

    fn await_recovery(&self, workload: &mut Workload) {
        workload.await_progress(|| self.relays.iter().all(is_ready));
    }
}

#[derive(Debug, Clone, Copy)]
enum Fault {
    KillRelay,
    KillNats,
    PartitionRelay,
    PauseNats,
    PauseRelay,
    PartitionNats,
}

#[test]
#[ignore = "needs nats-server"]
fn seeded_faults_with_one_nats_server_lose_and_reorder_nothing_and_repeat_no_command() {
    use Fault::*;
    let nats = Nats::start();
    let mut servers = [nats];
    let mut fleet = RelayCluster::start(&servers);
    inject_faults_and_verify_history(
        &[KillRelay, KillNats, PartitionRelay, PauseNats, PauseRelay],
        &mut servers,
        &[],
        &mut fleet,
    );
}

/// Before 2.12, the replicas can diverge when a NATS server fails.
#[test]
#[ignore = "needs nats-server 2.12"]
fn seeded_faults_with_three_nats_servers_lose_and_reorder_nothing_and_repeat_no_command() {
    use Fault::*;
    let version = Nats::start().version();
    assert!(version >= (2, 12), "this test needs nats-server 2.12 or later, but found {version:?}");
    inject_faults_with_three_nats_servers(&[KillRelay, KillNats, PartitionRelay, PauseNats, PauseRelay, PartitionNats]);
}

#[test]
#[ignore = "needs nats-server"]
fn seeded_faults_of_only_the_relays_lose_nothing_with_three_nats_servers_of_any_version() {
    use Fault::*;
    inject_faults_with_three_nats_servers(&[KillRelay, PartitionRelay, PauseRelay]);
}

fn inject_faults_with_three_nats_servers(faults: &[Fault]) {
    let (mut servers, routes) = Nats::start_cluster();
    let mut fleet = RelayCluster::start(&servers);
    assert_eq!(servers[0].request_json("$JS.API.STREAM.INFO.AEP_aep", "")["config"]["num_replicas"], 3);
    inject_faults_and_verify_history(faults, &mut servers, &routes, &mut fleet);
}

/// Applies `faults` in turn under load, each once by default, and then checks every relay's history.
fn inject_faults_and_verify_history(
    faults: &[Fault],
    servers: &mut [Nats],
    routes: &[Vec<NatsProxy>],
    fleet: &mut RelayCluster,
) {
    use Fault::*;
    let cycle = faults.len() as u64;
    let rounds: u64 = number_from_env("CLUSTER_ROUNDS", cycle);
    let seed: u64 = number_from_env("CLUSTER_SEED", 1);
    let mut generator = Random::new(seed);
    let mut random = |limit| generator.number_below(limit);
    let mut workload = fleet.start_workload();
    for (round, fault) in (0..rounds).zip(faults.iter().cycle()) {
        fleet.await_recovery(&mut workload);
        // After the first cycle, some faults outlast the election, membership and isolation timeouts.
        let longest_ms = if round >= cycle && random(4) == 0 { 18_000 } else { 3000 };
        let victim = random(3) as usize;
        let time = Duration::from_millis(200 + random(longest_ms));
        let directions = random(3);
        let server = victim % servers.len();
        let gaps: u64 = fleet.relays.iter().map(|relay| relay.metric_sum("cluster_gaps", "")).sum();
        eprintln!("seed {seed}, round {round}: {fault:?} {victim} for {time:?}; stream gaps so far: {gaps}");
        match fault {
            KillRelay => fleet.relays[victim].kill(),
            KillNats => servers[server].kill(),
            PauseRelay => fleet.relays[victim].signal("STOP"),
            PauseNats => servers[server].signal("STOP"),
            PartitionRelay => {
                fleet.links[victim].iter().for_each(|link| link.hold_traffic(directions != 0, directions != 1))
            }
            PartitionNats => routes[victim]
                .iter()
                .chain(routes.iter().map(|from| &from[victim]))
                .for_each(|link| link.hold_traffic(true, true)),
        }
        sleep(time);
        match fault {
            KillRelay => fleet.relays[victim] = fleet.spawn_relay(victim),
            KillNats => servers[server].restart(),
            PauseRelay => fleet.relays[victim].signal("CONT"),
            PauseNats => servers[server].signal("CONT"),
            PartitionRelay | PartitionNats => {
                fleet.links.iter().chain(routes).flatten().for_each(|link| link.release_traffic())
            }
        }
    }
    fleet.await_recovery(&mut workload);
    // This relay buffers almost nothing, so its replays show what the stream holds.
    let settings = [&LONG_WITNESS_TIMEOUTS[..], &[("AEP_BUFFER", "1")]].concat();
    fleet.relays.push(start_clustered_relay(&servers[0].url(), &settings));
    eprintln!("{}", workload.stop_and_verify_history(&fleet.relays));
}

#[test]
#[ignore = "needs nats-server"]
fn rolling_restart_under_load_loses_nothing() {
    let nats = Nats::start();
    let mut fleet = RelayCluster::start(std::slice::from_ref(&nats));
    let mut workload = fleet.start_workload();
    for index in 0..3 {
        fleet.await_recovery(&mut workload);
        assert!(fleet.relays[index].terminate().success());
        fleet.relays[index] = fleet.spawn_relay(index);
    }
    fleet.await_recovery(&mut workload);
    eprintln!("{}", workload.stop_and_verify_history(&fleet.relays));
    assert!(fleet.relays.iter().all(|relay| relay.metric_sum("cluster_gaps", "") == 0));
}
