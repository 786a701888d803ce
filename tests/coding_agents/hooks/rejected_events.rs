//! What becomes of a backlog when the relay or a proxy refuses its events.

use std::sync::Arc;

use super::backlog::{KEPT, sequence_numbers, tool_call_input, with_session_id};
use super::faulty_proxy::Proxy;
use super::shared_relay::fixture_with_scoped_token;
use super::*;

impl HookFixture {
    fn start_hook_with_token(&self, token: &str, input: &Value) -> HookProcess {
        HookProcess::start(self.hook_command(&[]).env("AEP_TOKEN", token), &input.to_string())
    }

    fn session_sequence_numbers(&self, session: &str) -> Vec<u64> {
        sequence_numbers(&Vec::from_iter(
            self.published_events().into_iter().filter(|event| event["session"] == session),
        ))
    }

    #[track_caller]
    fn wait_for_empty_backlog(&self) {
        wait_until("the backlog is sent", || self.backlog_path().is_none());
    }
}

#[test]
fn a_token_without_a_publish_grant_keeps_the_events_until_it_is_corrected() {
    let setup = fixture_with_scoped_token("codex", "read = true");
    for input in [with_session_id("ended", tool_call_input(0)), tool_call_input(0), tool_call_input(1)] {
        setup.start_hook_with_token("team-secret", &input).expect_no_decision(KEPT);
    }
    setup.run_hook(&tool_call_input(2), &[]);
    setup.wait_for_empty_backlog();
    assert_eq!(
        [setup.session_sequence_numbers("ended"), setup.session_sequence_numbers("s")],
        [vec![0], vec![0, 1, 2]]
    );
}

#[test]
fn events_of_a_forbidden_session_stay_in_the_backlog_and_block_no_other_session() {
    let setup = fixture_with_scoped_token("codex", "publish = [{ session = 'pay-*' }]");
    for input in [tool_call_input(0), with_session_id("pay-ended", tool_call_input(0))] {
        setup.start_hook_with_token("wrong", &input).expect_no_decision(KEPT);
    }
    setup.start_hook_with_token("team-secret", &tool_call_input(1)).expect_no_decision(KEPT);
    wait_until("the allowed session is sent", || setup.session_sequence_numbers("pay-ended") == [0]);
    assert_eq!(
        setup
            .start_hook_with_token("team-secret", &with_session_id("pay-new", tool_call_input(0)))
            .wait_for_stdout_and_stderr(),
        ["", ""]
    );
    assert_eq!([setup.session_sequence_numbers("pay-new"), setup.session_sequence_numbers("s")], [vec![0], vec![]]);
    setup.run_hook(&tool_call_input(2), &[]);
    wait_until("the kept events are sent", || setup.session_sequence_numbers("s") == [0, 1, 2]);
}

#[test]
#[ignore = "needs Python"]
fn an_event_that_is_always_refused_is_dropped_and_reported_by_an_event() {
    for status in [400, 403, 413] {
        let setup = HookFixture::new("codex");
        let proxy = Proxy::start(&setup, move |request| request.contains("run.finished").then_some(status));
        let mut refused = setup.hook_command(&[&proxy.flag]);
        HookProcess::start(refused.env("AEP_TOKEN", "wrong"), &tool_call_input(0).to_string()).expect_no_decision(KEPT);
        setup
            .start_hook(&hook_input("Stop", json!({})), &[&proxy.flag])
            .expect_no_decision("dropped one run.finished event");
        setup.run_hook(&tool_call_input(3), &[&proxy.flag]);
        let events = setup.published_events();
        assert_eq!((sequence_numbers(&events), setup.backlog_path()), (vec![0, 2, 3], None), "{status}");
        let report = json!({"error": {"type": "event_refused"}, "code": "hook-events-lost", "count": 1});
        assert_eq!(events[1]["data"], report);
        setup.assert_events_match_schemas();
    }
}

#[test]
fn an_invalid_event_does_not_block_the_events_behind_it() {
    let setup = HookFixture::new("codex");
    setup.start_hook_with_token("wrong", &tool_call_input(0)).expect_no_decision(KEPT);
    let invalid = r#"{"type":"tool.requested","session":"s"}"#;
    let mut file = fs::OpenOptions::new().append(true).open(setup.backlog_path().unwrap()).unwrap();
    writeln!(file, "{:08x} {invalid}", crc32fast::hash(invalid.as_bytes())).unwrap();
    setup.start_hook(&tool_call_input(1), &[]).expect_no_decision("invalid-event (400)");
    assert_eq!(setup.event_types(), ["tool.requested", "tool.requested", "error.raised"]);
}

#[test]
fn events_are_kept_while_a_proxy_refuses_every_request() {
    let setup = HookFixture::new("codex");
    let status = Arc::new(AtomicU32::new(0));
    let shared = Arc::clone(&status);
    let proxy = Proxy::start(&setup, move |_| Some(shared.load(Ordering::Relaxed) as u16).filter(|status| *status > 0));
    for (number, refusal) in [400, 401, 403, 404, 500, 502, 503, 429].into_iter().enumerate() {
        status.store(refusal, Ordering::Relaxed);
        setup.start_hook(&tool_call_input(number), &[&proxy.flag]).expect_no_decision(KEPT);
    }
    // The 429 has started a background process.
    status.store(0, Ordering::Relaxed);
    setup.wait_for_empty_backlog();
    assert_eq!(setup.session_sequence_numbers("s"), Vec::from_iter(0..8));
}

#[test]
fn events_queued_after_a_forbidden_event_are_sent_despite_a_rate_limit() {
    let mut setup = fixture_with_scoped_token("codex", "publish = [{ type = 'session.*' }]");
    let config = setup.home.0.join("relay.toml");
    setup.relay.kill();
    setup.restart_relay(|options| {
        options.env("AEP_CONFIG", config.display()).env("AEP_PRINCIPAL_RATE", 2);
    });
    for input in [hook_input("SessionStart", json!({})), tool_call_input(1)] {
        setup.start_hook_with_token("wrong", &input).expect_no_decision(KEPT);
    }
    setup.start_hook_with_token("team-secret", &hook_input("SessionEnd", json!({}))).expect_no_decision("429");
    setup.wait_for_empty_backlog();
    assert_eq!(setup.session_sequence_numbers("s"), [0, 2]);
}

#[test]
fn events_queued_after_a_forbidden_event_are_sent_despite_long_retry_after_delays() {
    let setup = HookFixture::new("codex");
    let health_checks = Arc::new(AtomicU32::new(0));
    let shared = Arc::clone(&health_checks);
    let refused_events = AtomicU32::new(0);
    let proxy = Proxy::start(&setup, move |request| {
        if request.starts_with("GET /healthz") {
            shared.fetch_add(1, Ordering::Relaxed);
            None
        } else if refused_events.swap(0, Ordering::Relaxed) > 1 {
            Some(429)
        } else if request.contains("run.finished") {
            refused_events.store(request.matches(r#""seq":"#).count() as u32, Ordering::Relaxed);
            Some(403)
        } else {
            None
        }
    });
    let mut refused = setup.hook_command(&[&proxy.flag]);
    HookProcess::start(refused.env("AEP_TOKEN", "wrong"), &tool_call_input(0).to_string()).expect_no_decision(KEPT);
    setup.start_hook(&hook_input("Stop", json!({})), &[&proxy.flag]).expect_no_decision("429");
    setup.wait_for_empty_backlog();
    assert_eq!(setup.event_types(), ["tool.requested", "error.raised"]);
    // The background process checks the relay's health only after a pause in which it holds no session's lock.
    assert!(health_checks.load(Ordering::Relaxed) > 0, "the session was locked during the delay");
}

#[test]
fn a_background_process_sends_a_question_after_a_proxy_has_answered_404() {
    let setup = HookFixture::new("codex");
    let posts = AtomicU32::new(0);
    // The first request is the hook's, and the second is the background process's.
    let is_down = move |request: &str| request.starts_with("POST") && posts.fetch_add(1, Ordering::Relaxed) < 2;
    let proxy = Proxy::start(&setup, move |request| is_down(request).then_some(404));
    setup.start_hook(&permission_request_input("ls"), &[&proxy.flag, "--wait=0"]).expect_no_decision(KEPT);
    setup.wait_for_empty_backlog();
    assert_eq!(setup.event_types(), ["attention.requested"]);
}

#[test]
fn an_open_question_survives_a_restart_behind_a_proxy_that_answers_404() {
    let mut setup = HookFixture::new("codex");
    let sockets = Arc::new(AtomicU32::new(0));
    let shared = Arc::clone(&sockets);
    let proxy = Proxy::start(&setup, move |request| {
        shared.fetch_add(request.starts_with("GET /socket").into(), Ordering::Relaxed);
        None
    });
    let (waiting, question) = setup.ask_question(&permission_request_input("ls"), &[&proxy.flag]);
    setup.wait_for_empty_backlog();
    setup.relay.kill();
    wait_until("the listener tries again after a 404", || sockets.load(Ordering::Relaxed) > 2);
    setup.restart_relay(|_| {});
    wait_until("the question is published again", || setup.published_events() == [question.clone()]);
    setup.answer_expecting_accepted(&question, &json!({"option": "allow"}));
    assert_eq!(waiting.wait_for_json_output()["decision"]["behavior"], "allow");
}
