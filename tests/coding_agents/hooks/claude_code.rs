//! Claude Code's subagents, background sessions, interrupts, input during a turn, and reloaded hooks.

use super::simulated_agent::{AgentInput, SimulatedAgent};
use super::*;
use crate::setup::expect_success;

/// Leaves only the user's return to end a wait.
const AWAY: &str = "--wait-while-away --wait-unattended=1h --interactive-only";

fn in_turn(name: &str, prompt_id: &str) -> Value {
    hook_input(name, json!({"prompt": "go", "prompt_id": prompt_id}))
}

/// Waits until the session has this many questions, and returns the last one.
fn wait_for_question(setup: &HookFixture, count: usize) -> Value {
    let questions = || setup.published_events().into_iter().filter(|event| event["type"] == "attention.requested");
    wait_until("the question is published", || questions().count() == count);
    questions().next_back().unwrap()
}

#[test]
#[ignore = "needs other programs"]
fn the_question_of_a_subagent_waits_only_while_the_user_is_away() {
    let setup = HookFixture::new("claude-code");
    let mut agent = SimulatedAgent::start(&setup, "claude", &AgentInput::Terminal, "");
    let mut request = permission_request_input("ls");
    request["agent_id"] = "helper".into();

    agent.set_terminal_idle_seconds(5);
    agent.start_hook(&request, AWAY).expect_no_decision("the user is at the terminal");
    assert_eq!(wait_for_question(&setup, 1)["data"]["respond_via"], json!(["oob"]));

    agent.set_terminal_idle_seconds(31);
    let waiting = agent.start_hook(&request, AWAY);
    setup.answer_expecting_accepted(&wait_for_question(&setup, 2), &json!({"option": "allow"}));
    assert!(waiting.wait_for_output().contains(r#""behavior":"allow""#));

    let waiting = agent.start_hook(&request, AWAY);
    wait_for_question(&setup, 3);
    agent.press_key();
    waiting.expect_no_decision("the user has returned");
}

#[test]
#[ignore = "needs other programs"]
fn a_background_session_is_answered_through_the_relay_and_ends_with_its_process() {
    for (title, variables) in [
        ("claude bg-spare", ""),
        ("claude bg-spare --bg-spare /tmp/spare/1.claim.sock", ""),
        ("claude bg-spare", "TEST_AEP_FALLBACKS=1"),
    ] {
        let setup = HookFixture::new("claude-code");
        let mut agent = SimulatedAgent::start(&setup, "claude", &AgentInput::TerminalAs(title), variables);
        agent.run_hook(&in_turn("UserPromptSubmit", "first"));
        let waiting = agent.start_hook(&permission_request_input("ls"), AWAY);
        setup.answer_expecting_accepted(&wait_for_question(&setup, 1), &json!({"option": "allow"}));
        assert!(waiting.wait_for_output().contains(r#""behavior":"allow""#), "{title}");

        drop(agent);
        wait_until("the session has ended", || setup.event_types().last().unwrap() == "session.ended");
    }
}

#[test]
fn esc_ends_the_run_and_its_question_wherever_that_waits() {
    for wait in ["--wait=5m", "--wait=0s", "--wait=1ms"] {
        let setup = HookFixture::new("claude-code");
        setup.run_hook(&in_turn("UserPromptSubmit", "first"), &[]);
        let (mut hook, _) = setup.ask_question(&permission_request_input("ls"), &[wait]);
        if wait != "--wait=5m" {
            hook.0.wait().unwrap();
        }
        setup.run_hook(&in_turn("Interrupt", "first"), &[]);
        hook.expect_no_decision("asks in its terminal");
        assert_eq!(setup.relay.get("/questions").json()["questions"], json!([]), "{wait}");

        setup.run_hook(&in_turn("UserPromptSubmit", "second"), &[]);
        let events = setup.published_events();
        let ends: Vec<&Value> = events.iter().filter(|event| event["type"] == "run.cancelled").collect();
        let [end] = ends[..] else { panic!("{events:?}") };
        assert_eq!((&end["run"], &end["data"]), (&events[0]["run"], &json!({"by": "user"})));
    }
}

#[test]
fn a_prompt_during_a_turn_continues_its_run() {
    let setup = HookFixture::new("claude-code");
    let mut subagent_stop = in_turn("SubagentStop", "second");
    subagent_stop["agent_id"] = "helper".into();
    // Each hook has the events that it publishes, with a number for their run.
    let hooks = [
        (in_turn("UserPromptSubmit", "first"), "run.started 0"),
        (in_turn("UserPromptSubmit", "first"), "run.started 0"),
        (in_turn("UserPromptSubmit", "first"), "run.started 0"),
        (in_turn("UserPromptSubmit", "second"), "run.cancelled 0, run.started 1"),
        (in_turn("Stop", "second"), "run.finished 1"),
        (subagent_stop, "delegation.subagent.stopped 2"),
        (in_turn("PreToolUse", "second"), "run.started 3, tool.requested 3"),
        (in_turn("UserPromptSubmit", "second"), "run.started 3"),
        (in_turn("Stop", "second"), "run.finished 3"),
    ];
    hooks.iter().for_each(|(input, _)| setup.run_hook(input, &[]));

    let events = setup.published_events();
    let mut runs: Vec<&Value> = events.iter().map(|event| &event["run"]).collect();
    runs.dedup();
    let described = events.iter().map(|event| {
        format!("{} {}", event["type"].as_str().unwrap(), runs.iter().position(|run| **run == event["run"]).unwrap())
    });
    assert_eq!(described.collect::<Vec<_>>().join(", "), hooks.map(|(_, events)| events).join(", "));
}

#[test]
fn install_says_that_an_open_session_follows_a_change_that_reveals_more() {
    let setup = HookFixture::new("claude-code");
    let url = format!("--url=http://{}", setup.relay.address());
    let change = |arguments: &[&str]| {
        expect_success(setup.home.aep_relay_command(arguments).env("AEP_TOKEN", TOKEN).output().unwrap())
    };
    let install = |capture| change(&["hook", "install", "claude-code", &url, PATIENT, capture]);
    let run_installed_hook = |input: &Value| {
        let settings = fs::read(setup.home.0.join(".claude/settings.json")).unwrap();
        let settings: Value = serde_json::from_slice(&settings).unwrap();
        let line = settings["hooks"]["UserPromptSubmit"][0]["hooks"][0]["command"].as_str().unwrap();
        let hook = HookProcess::start(setup.home.command_in_home("/bin/sh").args(["-c", line]), &input.to_string());
        assert_eq!(hook.wait_for_stdout_and_stderr(), ["", ""]);
    };

    assert!(install("--capture=metadata").contains("or continue an open session"));
    run_installed_hook(&hook_input("SessionStart", json!({"source": "startup"})));
    let changed = install("--capture=full");
    run_installed_hook(&in_turn("UserPromptSubmit", "first"));
    assert_eq!(setup.published_events()[1]["data"]["prompt"], "go");

    for printed in [changed, change(&["hook", "uninstall", "claude-code"])] {
        assert!(printed.contains("follow this change within seconds") && !printed.contains("Restart"), "{printed}");
    }
}
