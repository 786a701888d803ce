//! The manual's `docs/examples/answer.py` publishes turns that the npm package's reader shows.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use super::{next_json_line, python_with_sdk};
use crate::support::port::free_port;
use crate::support::program::expect_success;
use crate::support::tool::{self, Program};
use crate::support::*;

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

fn example_command(relay: &Relay, question: &str) -> Command {
    let mut command = tool::command_with_relay_env(python_with_sdk(), relay);
    command.arg(Path::new(ROOT).join("docs/examples/answer.py")).args(["chat", question]);
    command.env("AEP_URL", format!("http://{}", relay.address())).env("AEP_TOKEN", "sesame");
    command
}

/// Starts `node/reader.mjs` with the package's source files.
fn start_reader(relay: &Relay) -> Program {
    let project = scratch_directory("answer-reader");
    fs::create_dir_all(project.join("node_modules")).unwrap();
    symlink(Path::new(ROOT).join("src/web/library"), project.join("node_modules/aep-relay-client")).unwrap();
    fs::copy(Path::new(ROOT).join("tests/web/library/node/reader.mjs"), project.join("reader.mjs")).unwrap();

    let node = Path::new(ROOT).join("target/ci/node22/bin/node");
    let node =
        require::unwrap_or_panic_with_remedy("Node.js 22", "bash .ci/run node_clients", node.exists().then_some(node));
    Program::start(tool::command_with_relay_env(node, relay).arg(project.join("reader.mjs")).arg("chat"))
}

/// Returns the reader's next line that meets a condition.
#[track_caller]
fn await_line(reader: &mut Program, condition: impl Fn(&Value) -> bool) -> Value {
    loop {
        let line = next_json_line(reader);
        if condition(&line) {
            return line;
        }
    }
}

/// Waits until the open turn's text has more than `length` bytes, and returns it.
#[track_caller]
fn await_live_text(reader: &mut Program, length: usize) -> String {
    let line = await_line(reader, |line| line["text"].as_str().is_some_and(|text| text.len() > length));
    line["text"].as_str().unwrap().to_owned()
}

/// Returns a question whose answer takes minutes.
fn long_question() -> String {
    (0..10_000).map(|number| format!("{number} ")).collect()
}

#[test]
#[ignore = "needs Python"]
fn a_turn_continues_after_a_crash_of_the_relay_until_the_reader_stops_it() {
    for history in ["off", "on"] {
        let port = free_port();
        let directory = scratch_directory("answer");
        let start_relay = || {
            Relay::start(|options| {
                options.token("sesame").env("AEP_PORT", port).env("AEP_HISTORY", history);
                options.env("AEP_DATA_DIR", directory.display());
            })
        };
        let mut relay = start_relay();
        let mut reader = start_reader(&relay);
        let question = long_question();
        let worker = Program::start(&mut example_command(&relay, &question));
        await_live_text(&mut reader, 20);

        relay.kill();
        let relay = start_relay();
        wait_until("the worker is back", || relay.get("/connections").text().contains("chat~live"));
        // A reader that begins now gets the text from before the crash too.
        let text = await_live_text(&mut start_reader(&relay), 20);
        let text = await_live_text(&mut reader, text.len() + 20);

        let mut sender = Ws::connect_consumer(&relay, r#"{"type":["control.accepted","control.rejected"]}"#);
        sender.send_text(command_event("control.cancel", "chat").string_field("run", "earlier").build());
        assert_eq!(sender.read_json()["type"], "control.rejected");

        reader.interrupt();
        assert_eq!(sender.read_json()["type"], "control.accepted");
        let end = await_line(&mut reader, |line| line["states"] == json!(["cancelled"]));
        assert_eq!(worker.read_remaining_lines(), ["cancelled"]);
        assert_eq!(end["messages"].as_array().unwrap().len(), 2);
        assert_eq!(end["messages"][0], format!("user: {question}"));
        let answer = end["messages"][1].as_str().unwrap().strip_prefix("assistant: ").unwrap();
        assert!(answer.starts_with(&text) && format!("You asked: {question}").starts_with(answer), "{answer}");

        let live = relay.get("/history?session=chat~live&limit=1000").json();
        let events = live["events"].as_array().unwrap();
        let deltas = Vec::from_iter(events.iter().filter_map(|event| event["data"]["text"].as_str()));
        assert_eq!(deltas.concat(), answer);
        assert_eq!(events.last().unwrap()["data"], json!({"reason": "aborted"}));
        assert!(deltas.len() < answer.split_whitespace().count(), "the deltas are joined: {deltas:?}");
    }
}

#[test]
#[ignore = "needs Python"]
fn a_newer_turn_ends_the_older_one_and_finishes() {
    let relay = Relay::start(|options| _ = options.token("sesame").env("AEP_VALIDATE", "strict"));
    let mut reader = start_reader(&relay);
    let older = Program::start(&mut example_command(&relay, &long_question()));
    await_live_text(&mut reader, 0);

    assert_eq!(expect_success(&mut example_command(&relay, "Why?")).trim(), "finished");
    assert_eq!(older.read_remaining_lines(), ["cancelled"]);
    let end = await_line(&mut reader, |line| line["states"] == json!(["cancelled", "finished"]));
    assert_eq!([&end["messages"][2], &end["messages"][3]], ["user: Why?", "assistant: You asked: Why? "]);
    let live = relay.get("/history?session=chat~live&limit=1").json();
    assert_eq!(live["events"][0]["data"], json!({"reason": "completed"}));

    let refused = example_command(&relay, "Why?").env("AEP_TOKEN", "wrong").output().unwrap();
    assert!(!refused.status.success() && String::from_utf8_lossy(&refused.stderr).contains("401"), "{refused:?}");
}
