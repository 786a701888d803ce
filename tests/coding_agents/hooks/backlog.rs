//! The backlog: events that wait in a file while the relay is down, hangs or refuses.

use std::os::unix::fs::PermissionsExt;

use super::faulty_proxy::Proxy;
use super::shared_relay::fixture_with_scoped_token;
use super::*;

pub(super) const KEPT: &str = "unsent events are kept";

pub(super) fn tool_call_input(number: usize) -> Value {
    hook_input("PreToolUse", json!({"tool_name": "Bash", "tool_use_id": number.to_string()}))
}

pub(super) fn with_session_id(session: &str, mut input: Value) -> Value {
    input["session_id"] = session.into();
    input
}

/// Returns a setup whose relay is down, with `count` events in its backlog.
fn fixture_with_backlog(count: usize) -> HookFixture {
    let mut setup = HookFixture::new("codex");
    setup.relay.kill();
    (0..count).for_each(|number| setup.start_hook(&tool_call_input(number), &[]).expect_no_decision(KEPT));
    setup
}

/// Returns a backlog file in the format of version 1.
fn backlog_file_text(events: impl Iterator<Item = String>) -> String {
    let lines = events.map(|event| format!("{:08x} {event}\n", crc32fast::hash(event.as_bytes())));
    format!("aep-relay hook backlog 1\n{}", lines.collect::<String>())
}

pub(super) fn sequence_numbers(events: &[Value]) -> Vec<u64> {
    events.iter().map(|event| event["seq"].as_u64().unwrap()).collect()
}

#[test]
fn concurrent_hooks_send_the_backlog_once_and_in_order_also_for_sessions_that_have_ended() {
    let mut setup = fixture_with_backlog(0);
    let start_all =
        |setup: &HookFixture| (0..8).map(|number| setup.start_hook(&tool_call_input(number), &[])).collect::<Vec<_>>();
    start_all(&setup).into_iter().for_each(|hook| hook.expect_no_decision(KEPT));
    // The background process of `SessionEnd` must leave the events to the later hooks.
    let standby = fs::File::create(setup.backlog_path().unwrap().with_extension("standby")).unwrap();
    standby.lock().unwrap();
    let prompt = hook_input("UserPromptSubmit", json!({"prompt": format!("the token is {TOKEN}")}));
    for input in [prompt, hook_input("SessionEnd", json!({}))] {
        setup.start_hook(&with_session_id("ended", input), &["--capture=full"]).expect_no_decision(KEPT);
    }
    let path = setup.backlog_path().unwrap();
    let stored = fs::read_to_string(&path).unwrap();
    assert!(stored.contains("the token is ") && !stored.contains(TOKEN), "{stored}");
    assert_eq!(
        [&path, path.parent().unwrap()].map(|path| fs::metadata(path).unwrap().permissions().mode() & 0o77),
        [0, 0]
    );

    setup.restart_relay(|options| {
        options.env("AEP_MAX_BATCH", 3);
    });
    let mut live = Sse::subscribe(&setup.relay, &[("filter", r#"{"session":"s"}"#)]);
    standby.unlock().unwrap();
    start_all(&setup).into_iter().for_each(|hook| assert_eq!(hook.wait_for_stdout_and_stderr(), ["", ""]));
    setup.run_hook(&hook_input("Stop", json!({})), &[]);
    let received: Vec<Value> = (0..=16).map(|_| live.next_message().json()).collect();
    assert_eq!(sequence_numbers(&received), Vec::from_iter(0..=16));
    wait_until("the other session is sent", || setup.backlog_path().is_none());
    let ended: Vec<Value> = setup.published_events().into_iter().filter(|event| event["session"] == "ended").collect();
    assert_eq!((sequence_numbers(&ended), setup.backlog_path()), (vec![0, 1, 2], None));
}

#[test]
fn hooks_that_time_out_on_a_frozen_relay_keep_their_events_and_a_background_process_sends_them() {
    let setup = HookFixture::new("codex");
    setup.relay.signal("STOP");
    let hooks: Vec<HookProcess> =
        (0..4).map(|number| setup.start_hook(&tool_call_input(number), &["--timeout=2s"])).collect();
    hooks.into_iter().for_each(|hook| hook.expect_no_decision(KEPT));
    setup.relay.signal("CONT");
    wait_until("the backlog is sent", || setup.backlog_path().is_none());
    assert_eq!(sequence_numbers(&setup.published_events()), [0, 1, 2, 3]);
}

#[test]
#[ignore = "needs Python"]
fn a_question_from_the_backlog_arrives_expired_and_before_a_new_question() {
    let mut setup = HookFixture::new("codex");
    setup.relay.kill();
    setup.start_hook(&permission_request_input("unreachable"), &["--wait=1h"]).expect_no_decision("does not answer");
    setup.start_hook(&permission_request_input("in the terminal"), &["--wait=0"]).expect_no_decision(KEPT);
    setup.start_hook(&hook_input("PostToolUse", json!({"tool_name": "Bash"})), &[]).expect_no_decision(KEPT);

    setup.restart_relay(|options| {
        options.env("AEP_VALIDATE", "strict");
    });
    // A background process may already have sent the backlog.
    let mut live = Sse::subscribe(&setup.relay, &[("from", "all")]);
    let waiting = setup.start_hook(&permission_request_input("new"), &[]);
    let events: Vec<Value> = (0..6).map(|_| live.next_message().json()).collect();
    assert_eq!(sequence_numbers(&events), [0, 1, 2, 3, 4, 5]);
    for [question, end] in events[..4].as_chunks().0 {
        assert_eq!(question["data"]["expires_at"].as_str().unwrap(), question["time"]);
        assert_eq!((&end["type"], &end["subject"]), (&"attention.resolved".into(), &question["id"]));
    }
    assert_eq!(events[1]["data"]["respond_via"], json!(["oob"]), "the agent went on to ask in its terminal");
    setup.answer_expecting_accepted(&events[5], &json!({"option": "allow"}));
    assert_eq!(waiting.wait_for_json_output()["decision"]["behavior"], "allow");
    setup.assert_events_match_schemas();
}

#[test]
#[ignore = "needs Python"]
fn a_full_backlog_drops_its_oldest_events_and_reports_how_many() {
    let mut setup = fixture_with_backlog(1);
    let data = json!({"padding": "x".repeat(64 << 10)}).to_string();
    let path = setup.backlog_path().unwrap();
    fs::write(&path, backlog_file_text((0..128).map(|seq| event("old", seq).data(&data).build()))).unwrap();
    setup
        .start_hook(&tool_call_input(1), &[])
        .expect_no_decision("the backlog reached 8 MiB; oldest events dropped: 33");
    assert!(fs::metadata(&path).unwrap().len() < 7 << 20);

    setup.restart_relay(|_| {});
    setup.run_hook(&tool_call_input(2), &[]);
    wait_until("the other session is sent", || setup.backlog_path().is_none());
    let (old, own): (Vec<Value>, Vec<Value>) =
        setup.published_events().into_iter().partition(|event| event["session"] == "old");
    assert_eq!(sequence_numbers(&old), Vec::from_iter(33..128));
    assert_eq!(own[0]["data"], json!({"error": {"type": "backlog_full"}, "code": "hook-events-lost", "count": 33}));
    crate::support::schemas::assert_events_valid(&[own[0].to_string()]);
}

#[test]
fn a_damaged_backlog_is_reported_and_its_intact_events_are_sent() {
    type Damage = fn(&str) -> String;
    let cases: [(Damage, &[u64], &str); 6] = [
        (|_| String::new(), &[3, 4], "backlog_damaged"),
        (|text| text[..text.len() - 20].to_owned(), &[0, 1, 3, 4], "backlog_damaged"),
        (|text| text.replacen("Bash", "Bosh", 1), &[1, 2, 3, 4], "backlog_damaged"),
        (|text| text.replacen("hook backlog", "\0\0\0", 1), &[0, 1, 2, 3, 4], "backlog_damaged"),
        (|text| text.replacen("backlog 1", "backlog 2", 1), &[3, 4], "backlog_unreadable"),
        (|text| format!("\u{feff}{}", text.replace('\n', "\r\n")), &[0, 1, 2, 3], ""),
    ];
    for (damage, expected, reported) in cases {
        let mut setup = fixture_with_backlog(3);
        let path = setup.backlog_path().unwrap();
        let damaged = damage(&fs::read_to_string(&path).unwrap());
        fs::write(&path, &damaged).unwrap();
        setup.restart_relay(|_| {});
        let [_, errors] = setup.start_hook(&tool_call_input(3), &[]).wait_for_stdout_and_stderr();
        assert_eq!(errors.contains(path.to_str().unwrap()), !reported.is_empty(), "{errors}");
        let events = setup.published_events();
        assert_eq!((sequence_numbers(&events).as_slice(), setup.backlog_path()), (expected, None));
        let reports = events.iter().filter_map(|event| event["data"]["error"]["type"].as_str());
        assert_eq!(reports.collect::<String>(), reported);
        let set_aside = fs::read_to_string(path.with_extension("unreadable")).ok();
        assert_eq!(set_aside, (reported == "backlog_unreadable").then_some(damaged));
    }
}

#[test]
fn a_wrong_token_keeps_events_and_a_forbidden_event_does_not_block_the_others() {
    let setup = fixture_with_scoped_token("codex", "publish = [{ type = 'tool.*' }]");
    let run = |token: &str, input: Value| {
        HookProcess::start(setup.hook_command(&[]).env("AEP_TOKEN", token), &input.to_string())
    };
    for input in [tool_call_input(0), hook_input("Stop", json!({})), tool_call_input(2)] {
        run("wrong", input).expect_no_decision(KEPT);
    }
    run("team-secret", tool_call_input(3))
        .expect_no_decision("dropped one run.finished event, because the relay refused it");
    assert_eq!((sequence_numbers(&setup.published_events()), setup.backlog_path()), (vec![0, 2, 3], None));
}

#[test]
fn events_and_questions_that_cannot_be_stored_are_still_published() {
    let mut setup = fixture_with_backlog(1);
    let path = setup.backlog_path().unwrap();
    fs::remove_file(&path).unwrap();
    fs::create_dir(&path).unwrap();
    setup.restart_relay(|_| {});
    setup.start_hook(&tool_call_input(1), &[]).expect_no_decision("cannot keep events");
    assert_eq!(sequence_numbers(&setup.published_events()), [1]);
    let (waiting, question) = setup.ask_question(&permission_request_input("ls"), &[]);
    setup.answer_expecting_accepted(&question, &json!({"option": "allow"}));
    assert!(waiting.wait_for_stdout_and_stderr()[0].contains(r#""behavior":"allow""#));
}

#[test]
fn a_question_whose_hook_times_out_waiting_for_the_backlog_arrives_expired() {
    let setup = HookFixture::new("codex");
    let (proxy, stalled) = Proxy::start_stalling(&setup, "tool.requested");
    let slow = setup.start_hook(&tool_call_input(0), &[&proxy.flag]);
    let release = stalled.recv_timeout(DEADLINE).unwrap();
    let mut live = Sse::subscribe(&setup.relay, &[("filter", r#"{"type":"attention.*"}"#)]);
    assert_eq!(
        setup.start_hook(&permission_request_input("ls"), &[&proxy.flag, "--timeout=1s"]).wait_for_stdout_and_stderr()
            [0],
        ""
    );
    drop((release, stalled));
    assert_eq!(slow.wait_for_stdout_and_stderr(), ["", ""]);
    setup.run_hook(&tool_call_input(1), &[&proxy.flag]);
    let question = live.next_message().json();
    let end = live.next_message().json();
    assert!(question["data"]["expires_at"].as_str().unwrap() <= question["time"].as_str().unwrap(), "{question}");
    assert_eq!(end["data"]["respond_via"], json!(["oob"]));
}

#[test]
fn a_question_asked_during_an_outage_arrives_without_a_later_hook() {
    for (wait, expected) in
        [("--wait=1h", "attention.requested attention.resolved"), ("--wait=0", "attention.requested")]
    {
        let mut setup = fixture_with_backlog(0);
        setup.start_hook(&permission_request_input("ls"), &[wait]).expect_no_decision(KEPT);
        setup.restart_relay(|_| {});
        wait_until("the backlog is sent", || setup.backlog_path().is_none());
        assert_eq!(setup.event_types().join(" "), expected);
        assert_eq!(setup.published_events().last().unwrap()["data"]["respond_via"], json!(["oob"]));
    }
}

#[test]
fn a_hook_that_hangs_delays_neither_the_events_nor_the_questions_of_another_session() {
    let setup = HookFixture::new("codex");
    let (proxy, stalled) = Proxy::start_stalling(&setup, r#""session":"slow""#);
    let slow = setup.start_hook(&with_session_id("slow", tool_call_input(0)), &[&proxy.flag, "--timeout=10m"]);
    let release = stalled.recv_timeout(DEADLINE).unwrap();

    setup.run_hook(&tool_call_input(0), &[&proxy.flag]);
    let (waiting, question) = setup.ask_question(&permission_request_input("ls"), &[&proxy.flag]);
    setup.answer_expecting_accepted(&question, &json!({"option": "allow"}));
    assert_eq!(waiting.wait_for_json_output()["decision"]["behavior"], "allow");
    assert!(setup.published_events().iter().all(|event| event["session"] == "s"));

    drop((release, stalled));
    assert_eq!(slow.wait_for_stdout_and_stderr(), ["", ""]);
    let directory = setup.home.0.join(".local/state/aep-relay/backlog");
    let is_lock = |file: fs::DirEntry| file.path().extension().is_some_and(|name| name == "sender");
    wait_until("no session's lock file is left", || !fs::read_dir(&directory).unwrap().flatten().any(is_lock));
}

#[test]
#[ignore = "slow"]
fn a_confirmed_question_stays_open_while_a_later_event_of_its_session_hangs() {
    let setup = HookFixture::new("codex");
    let (proxy, stalled) = Proxy::start_stalling(&setup, "tool.requested");
    let mut questions = Sse::subscribe(&setup.relay, &[("filter", r#"{"type":"attention.requested"}"#)]);

    // The hook is stopped, as on a busy machine, from before the confirmation until the later event hangs.
    setup.relay.signal("STOP");
    let waiting = setup.start_hook(&permission_request_input("ls"), &[&proxy.flag, "--timeout=15s"]);
    stop_hook_once_question_is_queued(&setup, &waiting);
    setup.relay.signal("CONT");
    let question = questions.next_message().json();
    let later = setup.start_hook(&tool_call_input(0), &[&proxy.flag, "--timeout=10m"]);
    let release = stalled.recv_timeout(DEADLINE).unwrap();
    program::send_signal(waiting.0.id(), "CONT");

    // This outlasts the first hook's timeout.
    std::thread::sleep(std::time::Duration::from_secs(16));
    drop((release, stalled));
    assert_eq!(later.wait_for_stdout_and_stderr(), ["", ""]);
    setup.answer_expecting_accepted(&question, &json!({"option": "allow"}));
    assert_eq!(waiting.wait_for_json_output()["decision"]["behavior"], "allow");
}

/// Stops a hook once it has queued its question, at a moment when it does not hold the session's state file.
fn stop_hook_once_question_is_queued(setup: &HookFixture, hook: &HookProcess) {
    let state_file = || {
        let files = fs::read_dir(setup.home.0.join(".local/state/aep-relay/hooks")).ok()?;
        let has_question = |path: &PathBuf| fs::read_to_string(path).is_ok_and(|state| state.contains("Queued"));
        files.map(|file| file.unwrap().path()).find(has_question)
    };
    wait_until("the question is queued", || state_file().is_some());
    let state = fs::File::open(state_file().unwrap()).unwrap();
    state.lock().unwrap();
    program::pause_process(hook.0.id());
}
