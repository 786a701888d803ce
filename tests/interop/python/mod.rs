//! Tests the AEP Python SDK: publishing, consuming, replay, commands, and resuming after either side is killed.

mod answer_example;
mod chat_agent;
mod sdk_pending_questions;

use std::path::PathBuf;
use std::process::Command;

use serde_json::{Value, json};

use crate::support::proxy::Proxy;
use crate::support::require::python_with_sdk;
use crate::support::tool::{self, Program};
use crate::support::*;

/// Builds the command for a script in `tests/interop/`.
fn script_command(interpreter: &PathBuf, relay: &Relay, name: &str) -> Command {
    let file = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/interop").join(name);
    let mut command = tool::command_with_relay_env(interpreter, relay);
    command.arg("-B").arg(file);
    command
}

/// Builds the command for a consumer that exits after `events` events.
fn consumer_command(
    interpreter: &PathBuf,
    relay: &Relay,
    flavour: &str,
    events: usize,
    from: Option<&Value>,
) -> Command {
    let mut command = script_command(interpreter, relay, "consume.py");
    command.env("FLAVOUR", flavour).env("EVENTS", events.to_string());
    if let Some(from) = from {
        command.env("FROM", from.to_string());
    }
    command
}

#[track_caller]
fn next_json_line(program: &mut Program) -> Value {
    let line = program.expect_line();
    serde_json::from_str(&line).unwrap_or_else(|_| panic!("a line of JSON: {line:?}"))
}

/// Reads the next line, which must be an event, and returns its `seq`.
#[track_caller]
fn next_printed_event_seq(program: &mut Program) -> u64 {
    let line = next_json_line(program);
    line["event"]["seq"].as_u64().unwrap_or_else(|| panic!("an event: {line}"))
}

#[track_caller]
fn publish(relay: &Relay, session: &str, seqs: std::ops::RangeInclusive<u64>) {
    relay.publish(&numbered_events(session, seqs));
}

#[track_caller]
fn wait_for_subscribers(relay: &Relay, count: u64) {
    wait_until("the consumer is subscribed", || relay.healthz_counter("subscribers") == count);
}

#[test]
#[ignore = "needs Python"]
fn the_sdk_emitter_publishes_the_events_that_it_builds() {
    let python = python_with_sdk();
    let relay = Relay::start(|options| {
        options.token("sesame");
    });
    let mut live = Sse::open(&relay, "/stream");
    let emitted = Program::start(&mut script_command(&python, &relay, "emit.py")).read_remaining_lines();
    assert_eq!(emitted.len(), 5);
    live.expect_events(&emitted);
    live.expect_events(&emitted[4..]);
    let held: Vec<String> = Sse::replay(&relay, &[]).iter().map(|message| message.data().to_owned()).collect();
    assert_eq!(held[preloaded_history::preloaded_events().len()..], emitted[1..], "the session's events, each once");
}

#[test]
#[ignore = "needs Python"]
fn both_sdk_consumers_receive_matching_events_and_drop_duplicates() {
    let python = python_with_sdk();
    let relay = Relay::start(|options| {
        options.token("sesame");
    });
    for flavour in ["blocking", "asyncio"] {
        let mut command = consumer_command(&python, &relay, flavour, 3, None);
        command.env("FILTER", r#"{"session":"mine","severity":{"gte":"notice"}}"#).env("CAPTURE", "none");
        let mut program = Program::start(&mut command);
        wait_for_subscribers(&relay, 1);
        let wanted = |seq| event("mine", seq).severity("warning").capture("full").data(r#"{"secret":true}"#).build();
        let batch = [wanted(1), event("other", 1).severity("error").build(), event("mine", 2).build(), wanted(3)];
        relay.publish(&batch);
        relay.publish(&batch);
        relay.publish(&[wanted(4)]);
        let mut positions = Value::Null;
        for seq in [1, 3, 4] {
            let line = next_json_line(&mut program);
            assert_eq!(line["event"]["seq"], seq, "{flavour}: {line}");
            assert_eq!(line["event"].get("data"), None, "{flavour}: under the ceiling: {line}");
            positions = line["positions"].clone();
        }
        assert_eq!(positions, json!([{"session": "mine", "epoch": 0, "seq": 4}]));
        assert_eq!(program.read_remaining_lines(), [""; 0]);
        wait_for_subscribers(&relay, 0);
    }
}

#[test]
#[ignore = "needs Python"]
fn a_consumer_that_was_killed_resumes_from_its_positions() {
    let python = python_with_sdk();
    let relay = Relay::start(|options| {
        options.token("sesame").env("AEP_BUFFER", 10);
    });
    for (flavour, session) in [("blocking", "s:1"), ("asyncio", "s:2")] {
        let mut first = Program::start(
            consumer_command(&python, &relay, flavour, 1000, None)
                .env("FILTER", json!({"session": session}).to_string()),
        );
        wait_for_subscribers(&relay, 1);
        publish(&relay, session, 1..=5);
        let mut positions = Value::Null;
        for seq in 1..=5 {
            let line = next_json_line(&mut first);
            assert_eq!(line["event"]["seq"], seq);
            positions = line["positions"].clone();
        }
        first.kill();
        wait_for_subscribers(&relay, 0);
        publish(&relay, session, 6..=9);
        let filter = json!({"session": session}).to_string();
        let mut second =
            Program::start(consumer_command(&python, &relay, flavour, 6, Some(&positions)).env("FILTER", &filter));
        for seq in 6..=9 {
            assert_eq!(next_printed_event_seq(&mut second), seq, "{flavour}: what it missed");
        }
        publish(&relay, session, 10..=11);
        for seq in 10..=11 {
            assert_eq!(next_printed_event_seq(&mut second), seq, "{flavour}: and then live");
        }
        second.read_remaining_lines();
        wait_for_subscribers(&relay, 0);
        // The consumer misses more events than the buffer holds. Only a stored history still has them all.
        publish(&relay, session, 12..=40);
        let first = if preloaded_history::preloaded_events().is_empty() { 31 } else { 6 };
        let mut third = Program::start(
            consumer_command(&python, &relay, flavour, 41 - first as usize, Some(&positions)).env("FILTER", &filter),
        );
        if first > 6 {
            assert_eq!(next_json_line(&mut third), json!({"comment": format!("replay-exhausted {session} 0:31")}));
        }
        for seq in first..=40 {
            assert_eq!(next_printed_event_seq(&mut third), seq);
        }
        third.read_remaining_lines();
        wait_for_subscribers(&relay, 0);
    }
}

#[test]
#[ignore = "needs Python"]
fn a_consumer_survives_a_relay_restart() {
    let python = python_with_sdk();
    for flavour in ["blocking", "asyncio"] {
        let mut relay = Relay::start_default();
        let port = relay.address().port();
        let mut program = Program::start(&mut consumer_command(&python, &relay, flavour, 6, None));
        wait_for_subscribers(&relay, 1);
        publish(&relay, "s", 1..=3);
        for seq in 1..=3 {
            assert_eq!(next_printed_event_seq(&mut program), seq);
        }
        assert_eq!(relay.terminate().code(), Some(0));
        let relay = Relay::start(|options| {
            options.env("AEP_PORT", port);
        });
        for comment in ["shutting-down", "replay-exhausted s 0:4"] {
            assert_eq!(next_json_line(&mut program), json!({"comment": comment}), "{flavour}");
        }
        publish(&relay, "s", 4..=6);
        let lines: Vec<Value> = (0..3).map(|_| next_json_line(&mut program)).collect();
        let seqs: Vec<&Value> = lines.iter().map(|line| &line["event"]["seq"]).collect();
        assert_eq!(seqs, [4, 5, 6], "{flavour}: it came back by itself and missed nothing");
        program.read_remaining_lines();
    }
}

#[test]
#[ignore = "needs Python"]
fn all_retained_events_can_be_replayed_without_naming_their_sessions() {
    let python = python_with_sdk();
    let relay = Relay::start(|options| {
        options.token("sesame");
    });
    for session in ["a", "b", "c"] {
        publish(&relay, session, 1..=5);
    }
    for flavour in ["blocking", "asyncio", "asyncio-replay"] {
        let held = preloaded_history::preloaded_events().len() + 15;
        let live = flavour != "asyncio-replay";
        let mut program = Program::start(&mut consumer_command(
            &python,
            &relay,
            flavour,
            held + usize::from(live),
            Some(&json!("all")),
        ));
        let mut seen: Vec<(String, u64)> = Vec::new();
        let mut comments = Vec::new();
        while seen.len() < held {
            let line = next_json_line(&mut program);
            let event = &line["event"];
            match event["session"].as_str() {
                Some(session) => seen.push((session.to_owned(), event["seq"].as_u64().expect("a number"))),
                // The SDK reports comments immediately but queues events, so their relative order varies.
                None => comments.push(line["comment"].clone()),
            }
        }
        for session in ["a", "b", "c"] {
            let seqs: Vec<u64> = seen.iter().filter(|(other, _)| other == session).map(|(_, seq)| *seq).collect();
            assert_eq!(seqs, [1, 2, 3, 4, 5], "{flavour}");
        }
        if live {
            wait_for_subscribers(&relay, 1);
            relay.publish(&[agent_event("agent.presence").build()]);
            assert_eq!(next_json_line(&mut program)["event"]["type"], "agent.presence");
            assert_eq!((program.read_remaining_lines(), comments), (vec![], vec![]));
        } else {
            comments.extend(
                program
                    .read_remaining_lines()
                    .iter()
                    .map(|line| serde_json::from_str::<Value>(line).unwrap()["comment"].clone()),
            );
            assert_eq!(comments, ["replay-complete"]);
        }
        wait_for_subscribers(&relay, 0);
    }
}

/// The SDK resumes only the sessions that it saw last, so those must be the ones that were active last.
#[test]
#[ignore = "needs Python"]
fn a_consumer_of_thousands_of_sessions_gets_the_questions_that_it_missed_while_disconnected() {
    let python = python_with_sdk();
    let relay = Relay::start(|options| _ = options.with_preloaded_history().env("AEP_CORES", 4));
    let wire = Proxy::with_small_buffer(relay.address());
    let active = preloaded_history::COUNT - preloaded_history::BATCH..preloaded_history::COUNT;
    let mut command =
        consumer_command(&python, &relay, "blocking", preloaded_history::COUNT + active.len(), Some(&json!("all")));
    let mut program = Program::start(command.env("RELAY_URL", format!("http://{}", wire.address)));
    (0..preloaded_history::COUNT).for_each(|_| assert_eq!(next_printed_event_seq(&mut program), 0));

    let questions =
        active.map(|number| event(&preloaded_history::session_name(number), 1).kind("attention.requested").build());
    let questions: Vec<String> = questions.collect();
    wire.simulate_outage(|| relay.publish(&questions));
    let received = program.read_remaining_lines();
    assert_eq!(received.iter().filter(|line| line.contains("attention.requested")).count(), questions.len());
    assert_eq!(received.iter().find(|line| line.contains("replay-exhausted")), None);
}

#[test]
#[ignore = "needs Python"]
fn sdk_control_commands_reach_their_target_and_are_acknowledged() {
    let python = python_with_sdk();
    let relay = Relay::start(|options| {
        options.token("sesame").env("AEP_CORES", 4);
    });
    let mut observer = Sse::subscribe(&relay, &[("filter", r#"{"type":["control.cancel","control.accepted"]}"#)]);
    assert_eq!(
        Program::start(&mut script_command(&python, &relay, "control.py")).read_remaining_lines(),
        ["controlled"]
    );
    // Observers see the first command and its answer in that order.
    let command: Value = serde_json::from_str(&observer.next_event()).unwrap();
    let ack: Value = serde_json::from_str(&observer.next_event()).unwrap();
    assert_eq!((&command["type"], &ack["cause"]), (&json!("control.cancel"), &command["id"]));

    let watch_only = Relay::start_default();
    assert_eq!(
        Program::start(&mut script_command(&python, &watch_only, "control.py")).read_remaining_lines(),
        ["watch-only"]
    );
}

/// The relay's fixed idle timeout of 90 seconds takes 15 here.
#[test]
#[ignore = "needs Python"]
fn a_send_only_websocket_keeps_its_events_after_the_idle_timeout() {
    let interpreter = python_with_sdk();
    let relay = Relay::start(|options| {
        // The clients keep their usual 10 real seconds to begin.
        fake_clock::accelerate_time(options, 6).env("AEP_HEAD_TIME", 60).env("AEP_HELLO_TIME", 60);
    });
    let events = numbered_events("idle", 0..4);
    Program::start(script_command(&interpreter, &relay, "idle.py").env("EVENTS", format!("[{}]", events.join(","))))
        .read_remaining_lines();
    wait_until("the relay has all events", || relay.get("/history").json()["sessions"][0]["events"] == 4);
}

/// The manual warns of this behaviour of the SDK.
#[test]
#[ignore = "needs Python"]
fn an_sdk_consumer_that_got_429_continues_without_its_history() {
    // The Python and TypeScript SDKs take any 4xx response to a resume as a refusal of their positions. They send half
    // as many in the next request, drop `from="all"` at once, and report only the status.
    let python = python_with_sdk();
    let relay = Relay::start(|options| {
        options.env("AEP_ADDRESS_CONNECTIONS", 1);
    });
    publish(&relay, "s", 1..=3);
    let other_consumer = Sse::open(&relay, "/stream");

    let mut consumer = Program::start(&mut consumer_command(&python, &relay, "blocking", 1, Some(&json!("all"))));
    assert!(consumer.expect_line().contains("429"));
    drop(other_consumer);

    // The consumer prints nothing when it has connected, so publish until it receives an event.
    let mut seq = 3;
    let mut first_event = None;
    wait_until("the consumer receives an event", || {
        seq += 1;
        publish(&relay, "s", seq..=seq);
        first_event = consumer.lines_printed_so_far().find(|line| line.starts_with(r#"{"event""#));
        first_event.is_some()
    });
    let first_event: Value = serde_json::from_str(&first_event.unwrap()).unwrap();
    assert!(first_event["event"]["seq"].as_u64().unwrap() > 3, "{first_event}");
}

/// Without a charset, `requests` would decode the stream as Latin-1. The manual recommends the delimiter.
#[test]
#[ignore = "needs Python"]
fn requests_reads_text_outside_ascii() {
    let python = require::python_with_modules(&["requests"]);
    let relay = Relay::start_default();
    let sent = event("s", 1).data("{\"text\":\"naïve\u{2028}text\"}").build();
    relay.publish(&[&sent]);

    let script = "import os, requests
response = requests.get(os.environ['RELAY_URL'] + '/stream?live=0', stream=True)
print(*response.iter_lines(decode_unicode=True, delimiter='\\n'), sep='\\n')";
    let mut command = tool::command_with_relay_env(&python, &relay);
    let printed = program::expect_success(command.args(["-X", "utf8", "-c", script]));
    assert!(printed.contains(&sent), "{printed}");
}
