//! Hooks with their default time limits, whose relay is far away or unreachable.

use std::path::Path;

use super::backlog::{KEPT, sequence_numbers, tool_call_input};
use super::simulated_agent::{AgentInput, SimulatedAgent};
use super::*;
use crate::support::proxy::{DistantLink, Proxy};

const ROUND_TRIP_MS: u64 = 300;
/// Lets a hook on a busy machine store its event. Its time for the relay stays the same.
const PATIENT_STORE: &str = "TEST_AEP_HOOK_STORE_MS=15000";

/// Makes the hooks in a settings file use a distant link and their default time limits, and adds `flags`.
pub fn move_installed_hooks_away(settings: &Path, flags: &str) {
    let text = fs::read_to_string(settings).unwrap();
    let (_, url) = text.split_once("http://").unwrap();
    let relay = url.split([' ', '\'']).next().unwrap();
    let link = Box::leak(Box::new(DistantLink::to(relay.parse().unwrap(), ROUND_TRIP_MS)));

    let text = text
        .replace(relay, &link.address.to_string())
        .replace(&PATIENT.replace('=', " "), flags)
        .replace(r#""command": ""#, &format!(r#""command": "{PATIENT_STORE} "#));
    assert!(!text.contains("--timeout") && text.contains(PATIENT_STORE), "{text}");
    fs::write(settings, text).unwrap();
}

/// Starts a hook that has no `--timeout`, and reaches its relay through `proxy`.
fn start_default_hook(setup: &HookFixture, proxy: &Proxy, input: &Value, flags: &[&str]) -> HookProcess {
    let mut command = setup.home.command_in_home(Relay::binary_path());
    command.args(["hook", setup.agent]).args(flags).env("AEP_TOKEN", TOKEN).envs(PATIENT_STORE.split_once('='));

    if setup.relay.uses_tls() {
        command.arg(format!("--url=https://{}", proxy.address)).env("AEP_TLS_CA", Certificate::ca_path());
    } else {
        command.arg(format!("--url=http://{}", proxy.address));
    }
    HookProcess::start(&mut command, &input.to_string())
}

fn distant_tls_relay() -> (HookFixture, DistantLink) {
    let setup = HookFixture::with_options("codex", |options| {
        options.token(TOKEN).tls(Certificate::shared_for_all_tests());
    });
    let link = DistantLink::to(setup.relay.address(), ROUND_TRIP_MS);
    (setup, link)
}

fn silent_relay() -> (HookFixture, Proxy) {
    let setup = HookFixture::new("codex");
    let proxy = Proxy::forward_to(setup.relay.address());
    proxy.hold_traffic(true, true);
    (setup, proxy)
}

#[test]
#[ignore = "needs other programs"]
fn a_question_is_answered_across_a_distant_link() {
    let (setup, link) = distant_tls_relay();
    let mut questions = Sse::subscribe(&setup.relay, &[("filter", r#"{"type":"attention.requested"}"#)]);
    let hook = start_default_hook(&setup, &link, &permission_request_input("ls"), &[]);

    setup.answer_expecting_accepted(&questions.next_message().json(), &json!({"option": "allow"}));
    assert!(hook.wait_for_stdout_and_stderr()[0].contains(r#""behavior":"allow""#));
}

#[test]
fn the_listener_opens_its_two_connections_at_the_same_time() {
    let setup = HookFixture::new("codex");
    let (proxy, stalled) = faulty_proxy::Proxy::start_stalling(&setup, "GET /");
    let mut questions = Sse::subscribe(&setup.relay, &[("filter", r#"{"type":"attention.requested"}"#)]);
    let hook = setup.start_hook(&permission_request_input("ls"), &[&proxy.flag]);

    let requests = [(); 2].map(|()| stalled.recv_timeout(DEADLINE).unwrap());
    drop((stalled, requests));

    setup.answer_expecting_accepted(&questions.next_message().json(), &json!({"option": "allow"}));
    assert_eq!(hook.wait_for_json_output()["decision"]["behavior"], "allow");
}

#[test]
#[ignore = "needs other programs"]
fn events_cross_a_distant_link_although_their_hooks_give_up() {
    let (setup, link) = distant_tls_relay();
    for input in [tool_call_input(0), tool_call_input(1), hook_input("SessionEnd", json!({}))] {
        start_default_hook(&setup, &link, &input, &[]).wait_for_stdout_and_stderr();
    }

    wait_until("the backlog is sent", || setup.backlog_path().is_none());
    assert_eq!(sequence_numbers(&setup.published_events()), [0, 1, 2]);
}

#[test]
fn only_a_question_and_the_end_of_a_turn_get_more_time_unless_a_timeout_is_given() {
    let named = |name| hook_input(name, json!({}));
    let cases: [(Value, &[&str], &str); 10] = [
        (permission_request_input("ls"), &[], "5.0 s"),
        (permission_request_input("ls"), &["--wait=2s"], "2.0 s"),
        (permission_request_input("ls"), &["--wait=0"], "800 ms"),
        (permission_request_input("ls"), &["--timeout=800ms"], "800 ms"),
        (named("Stop"), &[], "3.0 s"),
        (named("StopFailure"), &[], "3.0 s"),
        (named("Stop"), &["--timeout=800ms"], "800 ms"),
        (named("Interrupt"), &[], "800 ms"),
        (named("SessionEnd"), &[], "800 ms"),
        (tool_call_input(0), &[], "800 ms"),
    ];

    let (setup, proxy) = silent_relay();
    let hooks = cases.iter().enumerate().map(|(number, (input, flags, limit))| {
        let own_backlog = format!("--session-prefix={number}");
        (start_default_hook(&setup, &proxy, input, &[flags, &[own_backlog.as_str()][..]].concat()), limit)
    });
    for (hook, limit) in hooks.collect::<Vec<_>>() {
        hook.expect_no_decision(&format!("gave up after {limit}"));
    }
}

#[test]
#[ignore = "slow"]
fn hooks_get_no_extra_time_while_the_relay_is_known_to_be_down() {
    let (setup, proxy) = silent_relay();
    let stop = hook_input("Stop", json!({}));
    let run_stop = || start_default_hook(&setup, &proxy, &stop, &[]);

    run_stop().expect_no_decision("gave up after 3.0 s");
    wait_until("the outage is known", || run_stop().wait_for_stdout_and_stderr()[1].contains("after 800 ms"));
    start_default_hook(&setup, &proxy, &permission_request_input("ls"), &[]).expect_no_decision("after 800 ms");

    proxy.release_traffic();
    wait_until("all events are sent", || {
        setup.event_types().contains(&"attention.resolved".to_owned()) && setup.backlog_path().is_none()
    });
    proxy.hold_traffic(true, true);
    run_stop().expect_no_decision("gave up after 3.0 s");
}

#[test]
fn the_event_of_a_final_hook_arrives_after_an_outage_without_a_later_hook() {
    let setup = HookFixture::new("codex");
    let proxy = Proxy::forward_to(setup.relay.address());

    proxy.simulate_outage(|| {
        for name in ["Stop", "StopFailure", "SessionEnd"] {
            let own_backlog = format!("--session-prefix={name}");
            start_default_hook(&setup, &proxy, &hook_input(name, json!({})), &[&own_backlog]).expect_no_decision(KEPT);
        }
    });

    wait_until("the events have arrived", || setup.published_events().len() == 3);
}

#[test]
#[ignore = "needs other programs"]
fn the_default_wait_for_a_hold_allows_for_a_slow_connection() {
    let setup = HookFixture::new("codex");
    let link = DistantLink::to(setup.relay.address(), ROUND_TRIP_MS);
    let mut ends = Sse::subscribe(&setup.relay, &[("filter", r#"{"type":"attention.timeout"}"#)]);
    let mut agent = SimulatedAgent::start(&setup, "codex", &AgentInput::Terminal, "");
    agent.set_terminal_idle_seconds(600);

    let flags = format!("--wait-while-away --url=http://{}", link.address);
    agent.start_hook(&permission_request_input("ls"), &flags).expect_no_decision("no watch page or notifier");

    // Connecting takes three round trips, and publishing one. A busy machine can only add to this.
    let waited = ends.next_message().json()["data"]["after_ms"].as_u64().unwrap();
    assert!(waited >= 2000 + 6 * ROUND_TRIP_MS, "{waited}");
}
