//! `pub`: input formats, pacing and sequence numbers.

use std::time::{Duration, Instant};

use super::*;
use crate::support::proxy::{Proxy, read_http_head};

fn start_pub(relay: &Relay, arguments: &[&str]) -> RunningCommand {
    let mut command = client_command(relay.address(), None, &[&["pub"], arguments].concat());
    command.stdin(Stdio::piped());
    RunningCommand::start(command)
}

fn retained_events(relay: &Relay, session: &str) -> Vec<String> {
    let filter = format!(r#"{{"session":"{session}"}}"#);
    Sse::replay(relay, &[("filter", &filter)]).iter().map(|message| message.data().to_owned()).collect()
}

#[test]
fn every_layout_and_encoding_publishes_the_same_events() {
    let relay = Relay::start_default();
    let events = [0, 1].map(|seq| event("SESSION", seq).data(r#"{"text":"ü😀 }{ \" \\","list":[{},{"n":1.50}]}"#));
    let [a, b] = events.each_ref().map(|event| event.build());
    let [pretty_a, pretty_b] = events.each_ref().map(|event| event.build_with_separators(": ", ",\n\n  "));
    let layouts = [
        format!("\n{a}\n\n \n\u{feff}{b}\n\n"),
        format!("{pretty_a}\n{pretty_b}"),
        format!("[\n{pretty_a},{b}]\n[]"),
        format!("{a}{b}"),
    ];
    for (layout, text) in layouts.iter().enumerate() {
        for (encoding, encode) in ENCODINGS.iter().enumerate() {
            let session = format!("s{layout}-{encoding}");
            let mut command = start_pub(&relay, &[]);
            command.child.stdin.take().unwrap().write_all(&encode(&text.replace("SESSION", &session))).unwrap();
            assert_eq!(command.wait_for_exit_code(), Some(0), "{session}: {:?}", command.notices);
            assert_eq!(retained_events(&relay, &session), [&a, &b].map(|event| event.replace("SESSION", &session)));
        }
    }
    assert_eq!(expect_stdout(&run_client_command(&relay, &["pub"]), 0), "", "empty input is not an error");
}

#[test]
fn malformed_input_is_reported_by_line_after_earlier_events_are_published() {
    let relay = Relay::start_default();
    let cases = [
        ("oops\n", false, "line 3: invalid-json: expected '{'"),
        ("{\"a\":1\n{}\n", false, "line 3: invalid-json: the event is incomplete"),
        ("{\"a\":\"x\n", false, "line 3: invalid-json: a JSON string in the input has no closing quote"),
        ("{\"a\":\n1 2}\n", false, "line 4: invalid-json"),
        ("[\n{\n}]", false, "line 4: invalid-event"),
        ("{\"a\":\0}\n", false, "line 3: invalid-json: the text is not valid UTF-8"),
        ("{\"a\":", true, "line 3: invalid-json: the event is incomplete"),
        ("[", true, "line 3: invalid-json: the array has no closing"),
    ];
    for (index, (rest, input_ends, error)) in cases.into_iter().enumerate() {
        let session = format!("s{index}");
        let good = event(&session, 0).build();
        let mut command = start_pub(&relay, &[]);
        write!(command.child.stdin.as_mut().unwrap(), "{good}\n\n{rest}").unwrap();
        if input_ends {
            drop(command.child.stdin.take());
        }
        assert_eq!(command.wait_for_exit_code(), Some(1), "{rest}");
        command.wait_for_stderr_text(error);
        command.wait_for_stderr_text("published before this error: 1");
        assert_eq!(retained_events(&relay, &session), [good]);
    }
}

#[test]
fn pub_continues_after_a_blank_line_and_keeps_its_rate_limit_after_an_input_pause() {
    let relay = Relay::start_default();
    let mut stream = Sse::open(&relay, "/stream");
    let events = numbered_events("s", 0..6);
    let mut command = start_pub(&relay, &["--rate=10"]);
    let mut input = command.child.stdin.take().unwrap();
    writeln!(input, "{}", events[0]).unwrap();
    stream.expect_events(&events[..1]);
    let (first_half, second_half) = events[1].split_at(12);
    write!(input, "\n{first_half}").unwrap();
    thread::sleep(Duration::from_millis(600));
    let resumed = Instant::now();
    writeln!(input, "{second_half}\n{}", events[2..].join("\n\n")).unwrap();
    drop(input);
    stream.expect_events(&events[1..]);
    assert!(resumed.elapsed() >= Duration::from_millis(400), "five events are four intervals apart");
    assert_eq!(command.wait_for_exit_code(), Some(0));
}

#[test]
fn a_batch_is_halved_if_the_server_cuts_off_large_uploads() {
    let relay = Relay::start_default();
    let address = relay.address();
    let proxy = Proxy::with_handler(move |mut client| {
        let head = read_http_head(&mut client.reader)?;
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")).unwrap();
        if length.parse::<usize>().unwrap() > 100_000 {
            return Ok(());
        }
        client.forward_to_server(address, head.replacen("\r\n", "\r\nConnection: close\r\n", 1).as_bytes())
    });

    let data = format!(r#"{{"text":"{}"}}"#, "x".repeat(5000));
    let events: Vec<String> = (0..100).map(|seq| event("s", seq).data(&data).build()).collect();
    let path = scratch_path("large");
    fs::write(&path, events.join("\n")).unwrap();

    let mut command = RunningCommand::start(client_command(proxy.address, None, &["pub", path.to_str().unwrap()]));
    assert_eq!(command.wait_for_exit_code(), Some(0));
    assert!(retained_events(&relay, "s") == events);
}

#[test]
fn parallel_publishers_number_their_events_in_arrival_order() {
    let relay = Relay::start_default();
    let mut stream = Sse::open(&relay, "/stream");
    let start = |index: usize| {
        let url = format!("--url=http://{}:{}", ["127.0.0.1", "localhost"][index % 2], relay.address().port());
        start_pub(&relay, &["--type=run.started", "--session=par", &url])
    };
    let commands: Vec<RunningCommand> = (0..12).map(start).collect();
    for (seq, mut command) in commands.into_iter().enumerate() {
        assert_eq!(command.wait_for_exit_code(), Some(0));
        assert_eq!(stream.next_message().json()["seq"], seq);
    }
}

/// Runs `pub --type` with the state directory `state`. Returns its output.
fn publish_with_state(relay: &Relay, state: &Path, kind: &str, session: &str) -> Output {
    let mut command = client_command(relay.address(), None, &["pub", "--type", kind, "--session", session]);
    command.env("XDG_STATE_HOME", state).output().unwrap()
}

#[track_caller]
fn published_position(relay: &Relay, state: &Path, session: &str) -> (u64, u64) {
    let output = publish_with_state(relay, state, "run.started", session);
    let event: Value = serde_json::from_str(&expect_stdout(&output, 0)).unwrap();
    (event["epoch"].as_u64().unwrap_or(0), event["seq"].as_u64().unwrap())
}

#[test]
fn a_session_continues_from_its_remembered_position_only_if_the_relay_knows_none() {
    let state = scratch_path("state");
    let [first, empty, behind, last] = [(); 4].map(|()| Relay::start_default());
    first.publish(&[event("s", 7).epoch(2).build()]);
    behind.publish(&[event("s", 3).build()]);

    assert_eq!(published_position(&first, &state, "s"), (2, 8));
    assert_eq!(published_position(&empty, &state, "s"), (2, 9));
    assert_eq!(published_position(&behind, &state, "s"), (0, 4));
    assert_eq!(published_position(&last, &state, "s"), (2, 10));

    expect_stdout(&publish_with_state(&last, &state, "invalid", "../other"), 1);
    assert_eq!(published_position(&last, &state, "../other"), (0, 0), "a refused event uses no number");
}

/// Release d6fb217 wrote this file for the third event of the session `build`.
#[test]
fn a_session_continues_from_the_position_that_a_release_has_remembered() {
    let state = scratch_path("state");
    let positions = state.join("aep-relay/positions");
    fs::create_dir_all(&positions).unwrap();
    fs::write(positions.join("44575cf5b28512d75644bf54a517dcef"), r#"{"epoch":0,"seq":2}"#).unwrap();

    assert_eq!(published_position(&Relay::start_default(), &state, "build"), (0, 3));
}

#[test]
fn the_state_directory_is_bounded_and_may_be_damaged_or_unwritable() {
    let relay = Relay::start_default();
    let state = scratch_path("state");
    let positions = state.join("aep-relay/positions");
    let files = || fs::read_dir(&positions).unwrap().map(|file| file.unwrap().path());

    published_position(&relay, &state, "damaged");
    files().for_each(|file| fs::write(file, "{\"seq\":").unwrap());
    assert_eq!(published_position(&relay, &state, "damaged"), (0, 1));

    for number in 0..2000 {
        File::create(positions.join(number.to_string())).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    }
    published_position(&relay, &state, "new");
    assert_eq!(files().count(), 2000);
    assert_eq!(published_position(&Relay::start_default(), &state, "damaged"), (0, 2), "the oldest are forgotten");

    let output = publish_with_state(&relay, &files().next().unwrap(), "run.started", "unwritable");
    assert!(expect_stdout(&output, 0).contains(r#""seq":0"#));
    assert!(String::from_utf8_lossy(&output.stderr).contains("cannot remember"), "{output:?}");
    fs::remove_dir_all(state).unwrap();
}

#[test]
fn an_event_from_flags_gets_the_capture_level_that_its_data_needs() {
    let relay = Relay::start_default();
    for (kind, data, flag, label) in [
        ("run.started", r#"{"trigger":"user"}"#, "--json", None),
        ("run.started", r#"{"prompt":"PRIVATE"}"#, "--json", Some("full")),
        ("tool.failed", r#"{"error":{"type":"io"}}"#, "--json", None),
        ("tool.failed", r#"{"error":{"message":"PRIVATE"}}"#, "--json", Some("full")),
        ("tool.failed", r#"{"error.m\u0065ssage":"PRIVATE"}"#, "--json", Some("full")),
        ("tool.completed", r#"{"result.text":"PRIVATE"}"#, "--json", Some("full")),
        ("attention.requested", r#"{"options":[{"id":"a","label":"PRIVATE"}]}"#, "--json", Some("full")),
        ("x.acme.build.done", r#"{"log":"PRIVATE"}"#, "--json", Some("full")),
        ("x.acme.build.done", r#"{"count":1}"#, "--capture=metadata", Some("metadata")),
        ("run.started", r#"{"prompt":"PRIVATE"}"#, "--capture=redacted", Some("redacted")),
    ] {
        let output = run_client_command(&relay, &["pub", "--session=s", "--type", kind, "--data", data, flag]);
        let event: Value = serde_json::from_str(&expect_stdout(&output, 0)).unwrap();
        assert_eq!(event["capture"].as_str(), label, "{data}");
    }
    let lowered = Sse::replay(&relay, &[("from", "all"), ("capture", "metadata")]);
    assert!(lowered.len() == 10 && lowered.iter().all(|message| !message.data().contains("PRIVATE")), "{lowered:?}");
}

#[test]
fn jsonl_is_accepted_like_ndjson() {
    let relay = Relay::start_default();
    let events = numbered_events("s", 0..2);
    let headers = [("Content-Type", "application/jsonl; charset=utf-8")];
    assert_eq!(relay.request("POST", "/events", &headers, events.join("\n").as_bytes()).status, 202);
    assert_eq!(retained_events(&relay, "s"), events);
}
