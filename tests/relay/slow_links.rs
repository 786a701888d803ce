//! The client commands and the example worker on links that are slow, or that go silent without a FIN or a reset.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::json;

use crate::support::program::expect_success;
use crate::support::proxy::Proxy;
use crate::support::temp_home::TOKEN;
use crate::support::wait::wait_with_timeout;
use crate::support::*;

/// Bytes per second of a 1 Mbit/s link.
const SLOW: u64 = 125_000;
/// How long a client may take to recover. A hook waits this long for an answer.
const RECOVERY: Duration = Duration::from_secs(55);

/// A running client, which is killed when dropped.
struct ClientProcess {
    child: Child,
    /// Receives its standard output and standard error.
    log: PathBuf,
}

impl ClientProcess {
    fn start(command: &mut Command, address: SocketAddr) -> Self {
        let log = scratch_path("client.log");
        let file = File::create(&log).unwrap();
        command.env("AEP_URL", format!("http://{address}")).env("AEP_TOKEN", TOKEN);
        Self { child: command.stdout(file.try_clone().unwrap()).stderr(file).spawn().unwrap(), log }
    }

    fn start_subcommand(arguments: &[&str], address: SocketAddr) -> Self {
        Self::start(Command::new(env!("CARGO_BIN_EXE_aep-relay")).env_clear().args(arguments), address)
    }

    fn read_log(&self) -> String {
        fs::read_to_string(&self.log).unwrap()
    }

    #[track_caller]
    fn expect_output(&self, text: &str, timeout: Duration) {
        wait_with_timeout(timeout, text, || self.read_log().contains(text));
    }
}

impl Drop for ClientProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn relay_behind_proxy() -> (Relay, Proxy) {
    let relay = Relay::start(|options| {
        options.token(TOKEN).env("AEP_SESSIONS", "on").env("AEP_DATA_DIR", scratch_directory("data").display());
    });
    let wire = Proxy::with_small_buffer(relay.address());
    (relay, wire)
}

/// Starts `tail`, and returns once it has printed an event.
fn start_tail(flags: &[&str], relay: &Relay, address: SocketAddr) -> ClientProcess {
    let tail = ClientProcess::start_subcommand(&[&["tail", "--from=all"], flags].concat(), address);
    relay.publish(&[event("s", 0).id("first").build()]);
    tail.expect_output("first", RECOVERY);
    tail
}

/// The cases run at once, because each waits for a timeout.
#[test]
#[ignore = "needs Python"]
fn clients_drop_a_silent_connection_and_keep_a_slow_or_idle_one() {
    let (relay, wire) = relay_behind_proxy();
    let idle = [start_tail(&[], &relay, wire.address), start_tail(&["--ws"], &relay, wire.address)];
    thread::scope(|scope| {
        scope.spawn(|| tail_resumes_after_silence(&[]));
        scope.spawn(|| tail_resumes_after_silence(&["--ws"]));
        scope.spawn(tail_receives_an_event_slower_than_the_ping_timeout);
        scope.spawn(pub_waits_while_its_upload_is_paused);
        scope.spawn(check_send_fails_early_on_silent_link);
        scope.spawn(the_worker_resumes_after_silence);
    });
    for tail in idle {
        assert_eq!(tail.read_log().lines().count(), 1, "{}", tail.read_log());
    }
}

fn tail_resumes_after_silence(flags: &[&str]) {
    let (relay, wire) = relay_behind_proxy();
    let tail = start_tail(flags, &relay, wire.address);
    wire.blackhole_connections();
    relay.publish(&[event("s", 1).id("second").build()]);
    tail.expect_output("second", RECOVERY);
}

fn tail_receives_an_event_slower_than_the_ping_timeout() {
    let (relay, wire) = relay_behind_proxy();
    let tail = start_tail(&["--ws"], &relay, wire.address);
    wire.limit_bytes_per_second(SLOW);
    relay.publish(&[event("s", 1).id("large").string_field("pad", &"x".repeat(2_000_000)).build()]);
    tail.expect_output("large", RECOVERY);
    assert!(!tail.read_log().contains("disconnected"));
}

/// A busy relay pauses an upload for longer than a vanished peer may be silent.
fn pub_waits_while_its_upload_is_paused() {
    let (_relay, wire) = relay_behind_proxy();
    let file = scratch_path("paused.json");
    fs::write(&file, event("s", 0).string_field("pad", &"x".repeat(7_000_000)).build()).unwrap();
    wire.hold_traffic(true, true);
    let mut publisher = ClientProcess::start_subcommand(&["pub", file.to_str().unwrap()], wire.address);
    wait_until("the upload begins", || wire.has_connected_since_disconnect());
    let paused = Instant::now();
    wait_with_timeout(RECOVERY, "the pause is over", || paused.elapsed() > Duration::from_secs(20));
    wire.release_traffic();
    assert!(publisher.child.wait().unwrap().success());
    assert_eq!(publisher.read_log(), "");
}

fn check_send_fails_early_on_silent_link() {
    let (relay, wire) = relay_behind_proxy();
    let mut agent =
        Ws::connect_with_capabilities(&relay, "emitter", "coder", r#"{"control":{"accepts":["control.pause"]}}"#);
    agent.send_text(event("s", 0).build());
    agent.sync_with_ping();
    let mut send = ClientProcess::start_subcommand(&["send", "s", "pause", "--wait=10m"], wire.address);
    assert_eq!(agent.read_json()["type"], "control.pause");
    wire.blackhole_connections();
    send.expect_output("timed out waiting for the relay; the agent may still act", RECOVERY);
    assert_eq!(send.child.wait().unwrap().code(), Some(1));
}

fn the_worker_resumes_after_silence() {
    let python = require::program_path("python3");
    let (relay, wire) = relay_behind_proxy();
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/examples/worker.py");
    let worker = ClientProcess::start(tool::command_with_relay_env(python, &relay).arg(script), wire.address);
    wait_until("the worker subscribes", || relay.get("/aep/api/subscriptions").json().to_string().contains("tasks"));
    let submit = |task: &str| {
        let envelope = |kind: &str| {
            json!({"aep_version": "0.1", "id": format!("{kind}-{task}"), "type": kind, "source": "agent:test",
                   "created_at": "2026-01-01T00:00:00Z", "payload": {"do": task}})
        };
        let body = format!("{}\n{}", envelope("session.opened"), envelope("task.submitted"));
        relay.request("POST", "/aep/events", &[("content-type", "application/x-ndjson")], body.as_bytes());
    };
    // The worker reads its stream only after the response to its subscription, which must therefore not be lost.
    submit("dust");
    worker.expect_output("working on: dust", RECOVERY);
    wire.blackhole_connections();
    submit("sweep");
    // The task's ack timeout is 30 seconds.
    worker.expect_output("working on: sweep", Duration::from_secs(30));
}

#[test]
#[ignore = "needs root"]
fn commands_notice_that_their_network_has_gone() {
    network_namespace::run_isolated(assert_commands_detect_network_loss);
}

/// Runs in a network namespace, because it takes the network down.
fn assert_commands_detect_network_loss() {
    network_namespace::assert_isolated();
    let (relay, wire) = relay_behind_proxy();
    let tail = start_tail(&[], &relay, relay.address());
    let notify = ["notify", "--format=ntfy", &format!("--to=http://{}/topic", relay.address())];
    let notify = ClientProcess::start_subcommand(&notify, relay.address());
    notify.expect_output("watching the relay", RECOVERY);
    let file = scratch_path("large.json");
    fs::write(&file, event("s", 1).string_field("pad", &"x".repeat(7_000_000)).build()).unwrap();
    wire.limit_bytes_per_second(SLOW);
    let publisher = ClientProcess::start_subcommand(&["pub", file.to_str().unwrap()], wire.address);
    wait_until("the upload begins", || wire.has_connected_since_disconnect());
    // A queue that drops packets would not do: the kernel takes that for local congestion, and counts no probe.
    expect_success(Command::new("ip").args(["link", "set", "lo", "down"]));
    // Their read timeouts are longer than this.
    wait_with_timeout(Duration::from_secs(30), "each subscriber reports the failure", || {
        [&tail, &notify].iter().all(|client| client.read_log().contains("trying again"))
    });
    // An upload fails 20 seconds after them. Its write timeout would take 45.
    publisher.expect_output("trying again", Duration::from_secs(35));
}
