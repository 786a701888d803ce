//! Kills, pauses and partitions under load. `CLUSTER_ROUNDS` and `CLUSTER_SEED` choose the faults.

#![allow(clippy::print_stderr, reason = "the schedule explains a failure")]

mod clients;

use std::net::TcpListener;
use std::thread::sleep;
use std::time::Duration;

use crate::is_ready;
use crate::nats::{Nats, NatsProxy, configure, start_clustered_relay};
use crate::random::{Random, number_from_env};
use crate::support::Relay;
use clients::Workload;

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
        fleet.relays = (0..3).map(|index| fleet.spawn(index)).collect();
        fleet
    }

    fn spawn(&self, index: usize) -> Relay {
        let urls: Vec<_> = self.links[index].iter().map(NatsProxy::url).collect();
        Relay::start(|options| configure(options.inherit_listener(&self.ports[index]), &urls.join(","), &[]))
    }

    fn start_workload(&self) -> Workload {
        Workload::start(self.relays.iter().map(Relay::address).collect())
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
    run_faults(&[KillRelay, KillNats, PartitionRelay, PauseNats, PauseRelay], &mut servers, &[], &mut fleet);
}

/// Before 2.12, the replicas can diverge when a NATS server fails.
#[test]
#[ignore = "needs nats-server 2.12 or later"]
fn seeded_faults_with_three_nats_servers_lose_and_reorder_nothing_and_repeat_no_command() {
    use Fault::*;
    let version = Nats::start().version();
    assert!(version >= (2, 12), "this test needs nats-server 2.12 or later, but found {version:?}");
    run_faults_on_three_servers(&[KillRelay, KillNats, PartitionRelay, PauseNats, PauseRelay, PartitionNats]);
}

#[test]
#[ignore = "needs nats-server"]
fn seeded_faults_of_only_the_relays_lose_nothing_with_three_nats_servers_of_any_version() {
    use Fault::*;
    run_faults_on_three_servers(&[KillRelay, PartitionRelay, PauseRelay]);
}

fn run_faults_on_three_servers(faults: &[Fault]) {
    let (mut servers, routes) = Nats::start_cluster();
    let mut fleet = RelayCluster::start(&servers);
    assert_eq!(servers[0].request("$JS.API.STREAM.INFO.AEP_aep", "")["config"]["num_replicas"], 3);
    run_faults(faults, &mut servers, &routes, &mut fleet);
}

/// Applies `faults` in turn under load, each once by default, and then checks every relay's history.
fn run_faults(faults: &[Fault], servers: &mut [Nats], routes: &[Vec<NatsProxy>], fleet: &mut RelayCluster) {
    use Fault::*;
    let cycle = faults.len() as u64;
    let rounds: u64 = number_from_env("CLUSTER_ROUNDS", cycle);
    let seed: u64 = number_from_env("CLUSTER_SEED", 1);
    let mut generator = Random::new(seed);
    let mut random = |limit| generator.below(limit);
    let mut workload = fleet.start_workload();
    for (round, fault) in (0..rounds).zip(faults.iter().cycle()) {
        fleet.await_recovery(&mut workload);
        // After the first cycle, some faults outlast the election, membership and isolation timeouts.
        let longest_ms = if round >= cycle && random(4) == 0 { 18_000 } else { 3000 };
        let victim = random(3) as usize;
        let time = Duration::from_millis(200 + random(longest_ms));
        let directions = random(3);
        let server = victim % servers.len();
        let gaps: u64 = fleet.relays.iter().map(|relay| relay.metric("cluster_gaps", "")).sum();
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
            KillRelay => fleet.relays[victim] = fleet.spawn(victim),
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
    fleet.relays.push(start_clustered_relay(&servers[0].url(), &[("AEP_BUFFER", "1")]));
    eprintln!("{}", workload.verify(&fleet.relays));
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
        fleet.relays[index] = fleet.spawn(index);
    }
    fleet.await_recovery(&mut workload);
    eprintln!("{}", workload.verify(&fleet.relays));
    assert!(fleet.relays.iter().all(|relay| relay.metric("cluster_gaps", "") == 0));
}
