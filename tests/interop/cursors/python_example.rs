//! The manual's Python consumer, `docs/examples/follow.py`, run with the command that the manual shows.

use std::collections::{BTreeMap, HashSet};
use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

use crate::support::port::free_port;
use crate::support::proxy::Proxy;
use crate::support::tool::{self, Program};
use crate::support::*;

/// The distinct events of each session, in order.
type Sessions = BTreeMap<String, Vec<Value>>;

/// Returns the manual's command, with `address` as the relay's and `directory` as the working directory.
fn example_command(python: &Path, relay: &Relay, address: SocketAddr, directory: &Path) -> Command {
    let root = PathBuf::from(env!("CARGO_MANIFEST_DIR"));
    let page = fs::read_to_string(root.join("docs/guide/clients.md")).unwrap();
    let shown = page.lines().find_map(|line| line.strip_prefix("AEP_URL=http://127.0.0.1:8787 python3 "));
    let (script, cursor_file) = shown.and_then(|words| words.split_once(' ')).expect("the manual shows the command");
    let mut command = tool::command_with_relay_env(python, relay);
    command.arg(root.join(script)).arg(cursor_file).current_dir(directory);
    command.env("AEP_URL", format!("http://{address}")).env("AEP_TOKEN", relay.token().unwrap_or_default());
    command
}

/// Compares the events that were published with those that the example prints.
#[derive(Default)]
struct PrintedEventTracker {
    published: Sessions,
    printed: Sessions,
    /// The ids of the events that were published, but not printed yet.
    missing: HashSet<String>,
}

impl PrintedEventTracker {
    fn publish_and_track(&mut self, relay: &Relay, events: &[String]) {
        relay.publish(events);
        for text in events {
            let event: Value = serde_json::from_str(text).unwrap();
            assert!(self.missing.insert(event["id"].to_string()));
            self.published.entry(event["session"].to_string()).or_default().push(event);
        }
    }

    /// Reads until every event has been printed. Returns the number of repeats.
    #[track_caller]
    fn read_until_all_printed(&mut self, program: &mut Program) -> usize {
        let mut repeats = 0;
        while !self.missing.is_empty() {
            let event: Value = serde_json::from_str(&program.expect_line()).unwrap();
            if self.missing.remove(&event["id"].to_string()) {
                self.printed.entry(event["session"].to_string()).or_default().push(event);
            } else {
                repeats += 1;
            }
        }
        assert!(self.printed == self.published, "an event was changed or reordered");
        repeats
    }
}

#[test]
#[ignore = "needs Python"]
fn the_example_gets_every_event_when_it_or_a_relay_with_history_crashes() {
    let python = require::python_with_sdk();
    let port = free_port();
    let directory = scratch_directory("follow");
    let start_relay = || {
        Relay::start(|options| {
            options.token("sesame").env("AEP_PORT", port);
            options.env("AEP_HISTORY", "on").env("AEP_DATA_DIR", directory.join("data").display());
        })
    };
    let mut relay = start_relay();
    let mut ledger = PrintedEventTracker::default();
    let wire = Proxy::with_small_buffer(relay.address());
    let mut command = example_command(&python, &relay, wire.address, &directory);
    ledger.publish_and_track(&relay, &numbered_events("old", 0..10));
    let mut program = Program::start(&mut command);
    ledger.read_until_all_printed(&mut program);

    // Each crash cuts a 1.2 MB event. In each round, sessions begin that the example cannot know of.
    for round in 0..3 {
        wire.stall_after_bytes(600_000 + round as usize);
        ledger.publish_and_track(&relay, &[event("old", 10 + round).string_field("pad", &"€".repeat(400_000)).build()]);
        ledger.publish_and_track(&relay, &numbered_events(&format!("before-crash-{round}"), 0..50));
        wait_until("half of the large event has arrived", || wire.is_byte_allowance_used_up());
        wire.simulate_outage(|| {
            relay.kill();
            wire.stall_after_bytes(usize::MAX);
            relay = start_relay();
            ledger.publish_and_track(&relay, &numbered_events(&format!("after-crash-{round}"), 0..50));
        });
        assert!(ledger.read_until_all_printed(&mut program) < 100, "the example started again instead of resuming");
    }

    // A live event has its own cursor. Once the second is printed, the cursor of the first has been saved.
    for seq in 13..15 {
        ledger.publish_and_track(&relay, &[event("old", seq).build()]);
        ledger.read_until_all_printed(&mut program);
    }
    program.kill();
    ledger.publish_and_track(&relay, &numbered_events("while-stopped", 0..100));
    assert!(
        ledger.read_until_all_printed(&mut Program::start(&mut command)) < 100,
        "the example ignored its saved cursor"
    );
}

#[test]
#[ignore = "needs Python"]
fn the_example_reports_a_gap_and_exits_on_a_wrong_token() {
    let python = require::python_with_sdk();
    let directory = scratch_directory("follow");
    let errors = directory.join("errors");
    // An empty file, as `mktemp` creates it, holds no cursor.
    File::create(directory.join("cursor.txt")).unwrap();
    // The second relay does not know the cursor that the first one issued.
    for expects_gap in [false, true] {
        let relay = Relay::start_default();
        let mut ledger = PrintedEventTracker::default();
        let mut command = example_command(&python, &relay, relay.address(), &directory);
        let mut program = Program::start(command.stderr(File::create(&errors).unwrap()));
        for seq in 0..3 {
            ledger.publish_and_track(&relay, &[event("s", seq).build()]);
            ledger.read_until_all_printed(&mut program);
        }
        assert_eq!(fs::read_to_string(&errors).unwrap().contains("some events are missing"), expects_gap);
    }

    let relay = Relay::start(|options| _ = options.token("sesame"));
    let mut command = example_command(&python, &relay, relay.address(), &directory);
    command.env("AEP_TOKEN", "wrong").stderr(File::create(&errors).unwrap());
    assert_eq!(Program::start(&mut command).next_line(), None);
    assert!(fs::read_to_string(&errors).unwrap().contains("unauthorized"));
}
