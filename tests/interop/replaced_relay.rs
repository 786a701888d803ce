//! `tail` while the reference relay is replaced by this one, and the reverse.

use std::any::Any;
use std::fs;
use std::net::SocketAddr;
use std::process::Command;
use std::sync::{Arc, Mutex};

use crate::support::program::expect_success;
use crate::support::proxy::Proxy;
use crate::support::tool::Program;
use crate::support::*;

#[derive(Debug, Clone, Copy)]
enum Kind {
    Reference,
    Ours,
}

use Kind::{Ours, Reference};

/// A relay of either kind, which is killed when dropped.
struct AnyRelay {
    address: SocketAddr,
    _process: Box<dyn Any>,
}

impl AnyRelay {
    fn start(kind: Kind) -> Self {
        if matches!(kind, Ours) {
            let relay = Relay::start_default();
            return Self { address: relay.address(), _process: Box::new(relay) };
        }

        let address = free_address();
        let mut node = Command::new(require::program_path("node"));
        node.arg(require::reference_relay_directory().join("server.cjs")).env_clear();
        let mut node = Program::start(node.env("AEP_HOST", "127.0.0.1").env("AEP_PORT", address.port().to_string()));
        assert!(node.expect_line().contains("listening"));
        Self { address, _process: Box::new(node) }
    }

    fn publish(&self, events: &[String]) {
        let path = scratch_path("events");
        fs::write(&path, events.join("\n")).unwrap();
        expect_success(client_command(self.address).arg("pub").arg(path));
    }

    fn read_health(&self, member: &str) -> u64 {
        let mut curl = Command::new(require::program_path("curl"));
        let body = expect_success(curl.args(["-s", "--noproxy", "*", &format!("http://{}/healthz", self.address)]));
        serde_json::from_str::<serde_json::Value>(&body).unwrap()[member].as_u64().unwrap()
    }

    fn wait_for_subscriber(&self) {
        wait_until("tail has subscribed", || self.read_health("subscribers") == 1);
    }
}

fn client_command(address: SocketAddr) -> Command {
    let mut command = Command::new(Relay::binary_path());
    command.env_clear().env("AEP_URL", format!("http://{address}"));
    command
}

/// When the second relay starts.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Start {
    DuringOutage,
    /// So early that its uptime does not show that it is new.
    BeforeOutage,
}

/// Replaces a relay under `tail`, and begins a session before `tail` can reach the second relay.
fn check_replacement([from, to]: [Kind; 2], start: Start, flags: &[&str]) {
    let case = format!("{from:?} to {to:?}, {start:?}, {flags:?}");
    let early = (start == Start::BeforeOutage).then(|| AnyRelay::start(to));
    let first = AnyRelay::start(from);
    let upstream = Arc::new(Mutex::new(first.address));
    let shared = Arc::clone(&upstream);
    let proxy = Proxy::with_handler(move |client| {
        let address = *shared.lock().unwrap();
        client.forward_to_server(address, b"")
    });

    let log = scratch_path("tail.log");
    let mut command = client_command(proxy.address);
    let mut tail = Program::start(command.arg("tail").args(flags).stderr(fs::File::create(&log).unwrap()));
    first.wait_for_subscriber();
    let old = numbered_events("old", 0..3);
    first.publish(&old[..2]);
    assert_eq!([tail.expect_line(), tail.expect_line()], old[..2], "{case}");

    if let Some(early) = &early {
        wait_until("the second relay is not new", || early.read_health("uptime_s") >= 4);
    }
    *upstream.lock().unwrap() = free_address();
    drop(first);
    wait_until("tail has lost its relay", || fs::read_to_string(&log).unwrap().contains("disconnected"));

    // The emitter of `old` repeats an event whose confirmation it has missed.
    let second = early.unwrap_or_else(|| AnyRelay::start(to));
    let new = numbered_events("new", 0..3);
    second.publish(&[&old[1..], &new[..2]].concat());
    *upstream.lock().unwrap() = second.address;

    // A live event follows everything that `tail` catches up on.
    wait_until("tail has reconnected", || fs::read_to_string(&log).unwrap().contains("reconnected"));
    second.publish(&new[2..]);
    let mut printed = vec![tail.expect_line()];
    while !printed.contains(&new[2]) || !printed.contains(&old[2]) {
        printed.push(tail.expect_line());
    }

    printed.remove(printed.iter().position(|line| *line == old[2]).unwrap());
    assert_eq!(printed, new, "{case}");
}

#[test]
#[ignore = "needs Node.js"]
fn tail_prints_a_session_that_began_while_the_reference_relay_was_replaced() {
    for start in [Start::DuringOutage, Start::BeforeOutage] {
        for flags in [&[][..], &["--ws"], &["--positions", scratch_path("positions").to_str().unwrap()]] {
            check_replacement([Reference, Ours], start, flags);
        }
    }
}

#[test]
#[ignore = "needs Node.js"]
fn tail_prints_a_session_that_began_while_the_reference_relay_took_over() {
    for start in [Start::DuringOutage, Start::BeforeOutage] {
        for flags in [&[][..], &["--ws"], &["--positions", scratch_path("positions").to_str().unwrap()]] {
            check_replacement([Ours, Reference], start, flags);
        }
    }
    check_replacement([Reference, Reference], Start::DuringOutage, &["--ws"]);
}
