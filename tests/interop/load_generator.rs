//! `aep-load` through each proxy that the manual names, and over a link with too little bandwidth.
//!
//! `TEST_LOAD_SECONDS` makes the runs through the proxies last that long.

use std::net::SocketAddr;
use std::process::Command;
use std::thread;

use serde_json::Value;

use crate::default_proxies::DefaultProxy;
use crate::proxies;
use crate::support::program::expect_success;
use crate::support::*;

fn run_aep_load(arguments: &str, address: SocketAddr) -> (Option<i32>, Value) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_aep-load"));
    command.args(arguments.split(' ')).args(["--json", "--patience", "30s", "--target", &address.to_string()]);
    let output = command.env_remove("AEP_TOKEN").output().unwrap();
    let report = serde_json::from_slice(&output.stdout);
    (output.status.code(), report.unwrap_or_else(|_| panic!("{}", String::from_utf8_lossy(&output.stderr))))
}

/// Starts a relay whose heartbeats come within the shortened timeouts of the tests' HAProxy.
fn start_relay() -> Relay {
    Relay::start(|options| {
        options.env("AEP_HEARTBEAT", 1);
    })
}

/// Runs a busy publisher, which exceeds nginx's 1,000 requests per connection, and one that is idle for longer than
/// the tests' HAProxy allows.
fn check_load_through_proxy(proxy: SocketAddr) {
    let seconds = std::env::var("TEST_LOAD_SECONDS").map_or(8, |seconds| seconds.parse().unwrap());
    thread::scope(|scope| {
        for (rate, publish) in [(150.0, "http"), (0.15, "http"), (20.0, "ws")] {
            scope.spawn(move || {
                let events = (rate * f64::from(seconds)).ceil();
                let pace = format!("--rate {rate} --events {events} --duration 1day --publish {publish}");
                let (status, report) = run_aep_load(&format!("fanout --consumers 2 --binding mix {pace}"), proxy);
                assert_eq!(
                    (status, report["figures"]["delivered"].as_f64()),
                    (Some(0), Some(2.0 * events)),
                    "{report:#}"
                );
            });
        }
    });
}

#[test]
#[ignore = "needs other programs"]
fn aep_load_runs_through_nginx_and_haproxy() {
    proxies::require_tools();
    let relay = start_relay();
    // WebSocket pings need the generated timeouts.
    let nginx = proxies::start_nginx(&relay, &[("timeout 5s", "timeout 120s")]);
    let proxies = [nginx, proxies::start_haproxy(&relay, &[("tunnel 5s", "tunnel 120s")])];
    check_load_through_both_proxies(proxies.each_ref().map(|proxy| proxy.address));
}

#[test]
#[ignore = "needs other programs"]
fn aep_load_runs_through_caddy_and_traefik() {
    require::installed_programs(&["caddy", "traefik"]);
    let relay = Relay::start_default();
    let proxies = [DefaultProxy::start_caddy(&relay), DefaultProxy::start_traefik(&relay)];
    check_load_through_both_proxies(proxies.each_ref().map(DefaultProxy::address));
}

fn check_load_through_both_proxies(proxies: [SocketAddr; 2]) {
    thread::scope(|scope| {
        for proxy in proxies {
            scope.spawn(move || check_load_through_proxy(proxy));
        }
    });
}

#[test]
#[ignore = "needs root"]
fn a_saturated_link_is_named_as_the_bottleneck() {
    require::program_path("tc");
    network_namespace::run_isolated(assert_saturated_link_is_reported);
}

fn assert_saturated_link_is_reported() {
    network_namespace::assert_isolated();
    expect_success(Command::new("ip").args("link set lo mtu 1500".split(' ')));
    // The queue is long enough to drop nothing, because aep-load ignores lost segments on loopback.
    expect_success(Command::new("tc").args("qdisc add dev lo root tbf rate 2mbit burst 4kb latency 10s".split(' ')));
    let relay = Relay::start_default();
    // Ten consumers need 4 Mbit/s.
    let (status, report) =
        run_aep_load("fanout --consumers 10 --size 2500 --rate 20 --duration 2s --p99 500ms", relay.address());
    assert_eq!((status, &report["bottleneck"]), (Some(3), &"network".into()), "{report:#}");
}
