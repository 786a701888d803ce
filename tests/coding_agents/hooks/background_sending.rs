//! `--send-in-background`: hooks leave their events to the session's monitor.

use super::backlog::{KEPT, sequence_numbers, tool_call_input};
use super::session_end::session_state_files;
use super::shared_relay::fixture_with_scoped_token;
use super::simulated_agent::{AgentInput, SimulatedAgent, SimulatedHook};
use super::*;
use crate::support::proxy::DistantLink;

const FLAG: &str = "--send-in-background";

/// An agent whose hooks have the flag and a distant relay.
struct DistantAgent {
    agent: SimulatedAgent,
    link: DistantLink,
}

impl DistantAgent {
    fn start(setup: &HookFixture, variables: &str) -> Self {
        let agent = SimulatedAgent::start(setup, "codex", &AgentInput::Terminal, variables);
        Self { agent, link: DistantLink::to(setup.relay.address(), 150) }
    }

    fn start_hook(&mut self, input: &Value) -> SimulatedHook {
        self.agent.start_hook(input, &format!("{FLAG} --url=http://{}", self.link.address))
    }

    #[track_caller]
    fn run_hook(&mut self, name: &str) {
        assert_eq!(self.start_hook(&hook_input(name, json!({"tool_name": "Bash"}))).wait_for_output(), "");
    }
}

#[test]
#[ignore = "needs other programs"]
fn hooks_return_before_the_relay_responds_and_share_one_connection() {
    let setup = HookFixture::new("codex");
    let too_long_for_a_socket = setup.home.0.join("long".repeat(30));
    let mut agent = DistantAgent::start(&setup, &format!("XDG_STATE_HOME='{}'", too_long_for_a_socket.display()));
    let mut live = Sse::open(&setup.relay, "/stream");

    agent.link.hold_traffic(true, true);
    for name in ["UserPromptSubmit", "PreToolUse", "PostToolUse", "PreToolUse", "PostToolUse"] {
        agent.run_hook(name);
    }
    agent.link.release_traffic();

    let events: Vec<Value> = (0..5).map(|_| live.next_message().json()).collect();
    assert_eq!(sequence_numbers(&events), [0, 1, 2, 3, 4]);
    assert_eq!(agent.link.connections(), 1);
}

#[test]
#[ignore = "needs other programs"]
fn final_hooks_wait_for_delivery_and_the_monitor_then_exits() {
    let setup = HookFixture::new("codex");
    let mut agent = DistantAgent::start(&setup, "");

    for (name, kind) in [("Stop", "run.finished"), ("Interrupt", "run.cancelled"), ("SessionEnd", "session.ended")] {
        agent.run_hook("UserPromptSubmit");
        assert_eq!(session_state_files(&setup, "sock").len(), 1);

        agent.run_hook(name);
        assert_eq!(setup.backlog_path(), None);
        assert_eq!(setup.event_types().last().unwrap(), kind);
    }

    wait_until("the socket is removed", || session_state_files(&setup, "sock").is_empty());
    let url = format!("--url=http://{} ", agent.link.address);
    wait_until("the monitor has exited", || {
        !program::expect_success(Command::new("ps").args(["-eww", "-o", "args"])).contains(&url)
    });
}

#[test]
#[ignore = "needs other programs"]
fn a_question_follows_the_earlier_events_and_is_answered() {
    let setup = HookFixture::new("codex");
    let mut agent = DistantAgent::start(&setup, "");
    let mut live = Sse::open(&setup.relay, "/stream");

    agent.run_hook("UserPromptSubmit");
    agent.run_hook("PreToolUse");
    let hook = agent.start_hook(&permission_request_input("ls"));

    let events: Vec<Value> = (0..3).map(|_| live.next_message().json()).collect();
    assert_eq!(sequence_numbers(&events), [0, 1, 2]);
    setup.answer_expecting_accepted(&events[2], &json!({"option": "allow"}));
    assert!(hook.wait_for_output().contains(r#""behavior":"allow""#));
}

#[test]
#[ignore = "needs other programs"]
fn the_monitor_sends_again_after_an_outage_without_a_later_hook() {
    let setup = HookFixture::new("codex");
    let requests = AtomicU32::new(0);
    let is_first = move || requests.fetch_add(1, Ordering::Relaxed) == 0;
    let proxy = faulty_proxy::Proxy::start(&setup, move |_| is_first().then_some(503));
    let mut agent = SimulatedAgent::start(&setup, "codex", &AgentInput::Terminal, "");

    let hook = agent.start_hook(&hook_input("UserPromptSubmit", json!({})), &format!("{FLAG} {}", proxy.flag));
    assert_eq!(hook.wait_for_output(), "");
    wait_until("the event has arrived", || setup.event_types() == ["run.started"]);
}

#[test]
#[ignore = "needs other programs"]
fn a_final_hook_reports_that_the_relay_refuses_the_token() {
    let setup = HookFixture::new("codex");
    let mut agent = DistantAgent::start(&setup, "AEP_TOKEN=wrong");

    agent.run_hook("UserPromptSubmit");
    let output = agent.start_hook(&hook_input("Stop", json!({}))).wait_for_output();
    assert!(output.contains("(401)") && output.contains(KEPT), "{output}");
}

#[test]
#[ignore = "needs other programs"]
fn a_hook_sends_its_own_event_if_no_monitor_has_the_flag() {
    let setup = HookFixture::new("codex");
    setup.run_hook(&tool_call_input(0), &[FLAG]);
    assert_eq!(setup.event_types(), ["tool.requested"]);

    let mut agent = SimulatedAgent::start(&setup, "codex", &AgentInput::Terminal, "");
    agent.run_hook(&hook_input("UserPromptSubmit", json!({})));
    setup.run_hook(&tool_call_input(1), &[FLAG]);
    assert_eq!(setup.event_types(), ["tool.requested", "run.started", "tool.requested"]);
}

#[test]
#[ignore = "needs other programs"]
fn an_event_is_not_dropped_for_the_grants_of_a_token_that_was_replaced() {
    for new_file in ["first.token", "second.token"] {
        let setup = fixture_with_scoped_token("codex", "publish = [{ type = 'run.*' }]");
        let mut agent = SimulatedAgent::start(&setup, "codex", &AgentInput::Terminal, "");
        let mut publish = |input: Value, file: &str, token: &str| {
            let path = setup.home.0.join(file);
            fs::write(&path, token).unwrap();

            let hook = agent.start_hook(&input, &format!("{FLAG} --token-file='{}'", path.display()));
            assert_eq!(hook.wait_for_output(), "");
            wait_until("the backlog is sent", || setup.backlog_path().is_none());
        };

        publish(hook_input("UserPromptSubmit", json!({})), "first.token", "team-secret");
        publish(tool_call_input(0), new_file, TOKEN);
        assert_eq!(setup.event_types(), ["run.started", "tool.requested"], "{new_file}");
    }
}
