//! The events that tell `notify` whether the user has reacted to a question at the desk.

use std::thread;
use std::time::Duration;

use super::simulated_agent::{AgentInput, SimulatedAgent};
use super::*;
use crate::agents::PRESENCE;

/// Covers two checks of the monitor.
const MONITOR_TIME: Duration = Duration::from_millis(2500);

/// Starts an agent whose user has just typed a prompt.
fn start_prompted_agent(setup: &HookFixture, program: &str, prompt_hook: &str) -> SimulatedAgent {
    let mut agent = SimulatedAgent::start(setup, program, &AgentInput::Terminal, "");
    agent.press_key();
    agent.run_hook(&hook_input(prompt_hook, json!({"prompt": "go"})));
    agent
}

/// Returns the values of `at_desk` that have been reported for the first question.
fn reported_at_desk_values(setup: &HookFixture) -> Vec<bool> {
    let events = setup.published_events();
    let question =
        events.iter().find(|event| event["type"] == "attention.requested" && event["session"] == "s").unwrap();
    let reports = events.iter().filter(|event| event["type"] == PRESENCE && event["subject"] == question["id"]);
    reports.map(|event| event["data"]["at_desk"].as_bool().unwrap()).collect()
}

#[test]
#[ignore = "needs other programs"]
fn only_a_key_press_after_a_terminal_question_counts_as_a_reaction() {
    // The questions go to the terminal at once, and after a wait.
    for (name, program, flags) in
        [("qwen-code", "qwen", "--wait-while-away --capture=redacted"), ("codex", "codex", "--wait=100ms")]
    {
        let setup = HookFixture::new(name);
        let mut agent = start_prompted_agent(&setup, program, "UserPromptSubmit");
        agent.start_hook(&permission_request_input("sleep 15"), flags).expect_no_decision("asks in its terminal");
        thread::sleep(MONITOR_TIME);
        assert_eq!(reported_at_desk_values(&setup), [false; 0], "{name}");
        agent.press_key();
        wait_until("the reaction is reported", || reported_at_desk_values(&setup) == [true]);
        assert_eq!(setup.published_events().last().unwrap()["capture"], "metadata");
        // The key has approved a command, so leaving afterwards is no reason to ring. Codex may not report its end.
        if name == "codex" {
            agent.run_command_for_seconds(4);
        } else {
            agent.start_endless_command();
            thread::sleep(MONITOR_TIME);
        }
        agent.set_terminal_idle_seconds(600);
        thread::sleep(MONITOR_TIME);
        assert_eq!(reported_at_desk_values(&setup), [true], "{name}");
    }
}

#[test]
#[ignore = "needs other programs"]
fn a_key_press_is_not_a_reaction_once_the_agent_has_continued() {
    let setup = HookFixture::new("codex");
    let mut agent = start_prompted_agent(&setup, "codex", "UserPromptSubmit");
    agent.start_hook(&permission_request_input("ls"), "--wait=100ms").expect_no_decision("no answer arrived");
    agent.run_hook(&hook_input("PostToolUse", json!({"tool_name": "Bash"})));
    agent.press_key();
    thread::sleep(MONITOR_TIME);
    assert_eq!(reported_at_desk_values(&setup), [false; 0]);
}

#[test]
#[ignore = "needs other programs"]
fn the_user_going_idle_again_is_reported_while_a_hook_still_blocks_the_agent() {
    let setup = HookFixture::new("codex");
    let mut agent = start_prompted_agent(&setup, "codex", "UserPromptSubmit");
    let waiting = agent.start_hook(&permission_request_input("ls"), "");
    wait_until("the question is published", || setup.published_events().len() == 2);
    agent.press_key();
    wait_until("the reaction is reported", || reported_at_desk_values(&setup) == [true]);
    agent.set_terminal_idle_seconds(31);
    wait_until("the absence is reported", || reported_at_desk_values(&setup) == [true, false]);
    setup.answer_expecting_accepted(&setup.published_events()[1], &json!({"option": "allow"}));
    assert!(waiting.wait_for_output().contains(r#""behavior":"allow""#));
}

#[test]
#[ignore = "needs other programs"]
fn a_claude_code_notification_after_a_user_reaction_opens_no_new_question() {
    let setup = HookFixture::new("claude-code");
    let mut agent = start_prompted_agent(&setup, "claude", "UserPromptSubmit");
    agent.start_hook(&permission_request_input("ls"), "--wait=100ms").expect_no_decision("no answer arrived");
    agent.press_key();
    wait_until("the reaction is reported", || reported_at_desk_values(&setup) == [true]);
    agent.run_hook(&hook_input(
        "Notification",
        json!({"notification_type": "permission_prompt", "message": "Claude waits"}),
    ));
    assert_eq!(setup.event_types(), ["run.started", "attention.requested", "attention.timeout", PRESENCE]);
}

#[test]
#[ignore = "needs other programs"]
fn terminal_input_that_starts_no_command_only_delays_the_notification() {
    let setup = HookFixture::new("gemini-cli");
    let mut agent = start_prompted_agent(&setup, "gemini", "BeforeAgent");
    agent.start_endless_command();
    agent.run_hook(&hook_input("Notification", json!({"notification_type": "ToolPermission", "message": "Confirm"})));
    // A process that starts before the input is no approved command.
    agent.start_endless_command();
    thread::sleep(MONITOR_TIME);
    // This is how a focus report or the terminal's reply to a query looks.
    agent.set_terminal_idle_seconds(0);
    wait_until("the input is reported", || reported_at_desk_values(&setup) == [true]);
    // Another hook is no command.
    let other = json!({"hook_event_name": "PermissionRequest", "session_id": "other", "tool_name": "Bash"});
    let _still_waiting = agent.start_hook(&other, "--wait=1m");
    // Neither is a process that ends without closing the question.
    agent.run_command_for_seconds(4);
    agent.set_terminal_idle_seconds(31);
    wait_until("the absence is reported", || reported_at_desk_values(&setup) == [true, false]);
    agent.set_terminal_idle_seconds(0);
    thread::sleep(MONITOR_TIME);
    assert_eq!(reported_at_desk_values(&setup), [true, false]);
}

#[test]
#[ignore = "needs other programs"]
fn one_command_counts_as_the_answer_to_only_one_of_two_questions() {
    let setup = HookFixture::new("codex");
    let mut agent = start_prompted_agent(&setup, "codex", "UserPromptSubmit");
    for command in ["first", "second"] {
        agent.start_hook(&permission_request_input(command), "--wait-while-away").expect_no_decision("at the terminal");
    }
    agent.press_key();
    agent.start_endless_command();
    wait_until("the reaction is reported", || reported_at_desk_values(&setup) == [true]);
    thread::sleep(MONITOR_TIME);
    agent.set_terminal_idle_seconds(31);
    wait_until("the absence is reported", || setup.published_events().last().unwrap()["data"]["at_desk"] == false);
    let events = setup.published_events();
    assert_eq!(events.last().unwrap()["subject"], events[2]["id"]);
    assert_eq!(reported_at_desk_values(&setup), [true]);
}

#[test]
#[ignore = "needs other programs"]
fn approving_an_old_question_in_the_terminal_does_not_suppress_the_next_notification() {
    let setup = HookFixture::new("codex");
    let mut agent = start_prompted_agent(&setup, "codex", "UserPromptSubmit");
    agent.start_hook(&permission_request_input("first"), "--wait=0s").wait_for_output();
    agent.press_key();
    wait_until("the reaction is reported", || reported_at_desk_values(&setup) == [true]);
    agent.set_terminal_idle_seconds(31);
    wait_until("the absence is reported", || reported_at_desk_values(&setup) == [true, false]);
    agent.start_hook(&permission_request_input("second"), "--wait=0s").wait_for_output();
    agent.press_key();
    agent.run_command_for_seconds(4);
    agent.set_terminal_idle_seconds(31);
    wait_until("the second absence is reported", || {
        setup.published_events().last().unwrap()["data"]["at_desk"] == false
    });
    assert_eq!(setup.event_types()[4..], ["attention.requested", PRESENCE, PRESENCE]);
}
