//! Which hooks end a question in the relay's list: those of its own agent, and the signs of an interrupt.

use std::time::SystemTime;

use super::session_end::session_state_files;
use super::simulated_agent::{AgentInput, SimulatedAgent};
use super::*;
use crate::notify::{NotifyProcess, Ntfy};
use crate::support::chromium::Chromium;
use crate::support::devtools::Page;

/// A question waits for the relay, goes to the terminal at once, or moves there.
const WAITS: [&str; 3] = ["--wait=5m", "--wait=0s", "--wait=1ms"];

fn open_question_ids(setup: &HookFixture) -> Vec<Value> {
    let list = setup.relay.get("/questions").json();
    list["questions"].as_array().unwrap().iter().map(|open| open["event"]["id"].clone()).collect()
}

/// Returns a hook about the command `ls`. The main agent's id is empty.
fn input_of_agent(name: &str, agent: &str) -> Value {
    let mut input = permission_request_input("ls");
    input["hook_event_name"] = name.into();
    input["agent_id"] = agent.into();
    input["prompt_id"] = "shared".into();
    input
}

fn notification(kind: &str) -> Value {
    hook_input("Notification", json!({"notification_type": kind}))
}

/// Asks a question with one of the [`WAITS`]. Returns its id, and its hook if that still waits.
fn ask_as_agent(setup: &HookFixture, agent: &str, wait: &str) -> (Value, Option<HookProcess>) {
    let (hook, question) = setup.ask_question(&input_of_agent("PermissionRequest", agent), &[wait]);
    if wait == WAITS[0] {
        return (question["id"].clone(), Some(hook));
    }
    hook.expect_no_decision("asks in its terminal");
    (question["id"].clone(), None)
}

#[test]
#[ignore = "slow"]
fn no_hook_of_another_agent_closes_the_question_of_a_subagent() {
    for (name, wait) in ["claude-code", "qwen-code"].into_iter().flat_map(|name| WAITS.map(|wait| (name, wait))) {
        let setup = HookFixture::new(name);
        setup.run_hook(&input_of_agent("UserPromptSubmit", ""), &[]);
        setup.run_hook(&input_of_agent("SubagentStart", "asker"), &[]);
        let (question, waiting) = ask_as_agent(&setup, "asker", wait);

        let mut others =
            vec![notification("permission_prompt"), hook_input("SessionStart", json!({"source": "compact"}))];
        others.extend(["PreToolUse", "PostToolUse", "Stop"].map(|name| input_of_agent(name, "")));
        others.extend([notification("idle_prompt"), hook_input("SessionStart", json!({"source": "compact"}))]);
        others.extend(["PreToolUse", "PostToolUse", "SubagentStop"].map(|name| input_of_agent(name, "sibling")));
        // The main agent continues without a prompt, and then receives one.
        others.extend(["PreToolUse", "UserPromptSubmit", "StopFailure"].map(|name| input_of_agent(name, "")));
        for other in others {
            setup.run_hook(&other, &[]);
            assert_eq!(json!(open_question_ids(&setup)), json!([question]), "{name} {wait} {other}");
        }

        setup.run_hook(&input_of_agent("SubagentStop", "asker"), &[]);
        assert!(open_question_ids(&setup).is_empty(), "{name} {wait}");
        waiting.into_iter().for_each(|hook| hook.expect_no_decision("no longer waits"));
    }
}

#[test]
fn the_question_of_the_main_agent_outlasts_a_subagent_and_ends_with_idle_prompt() {
    for wait in WAITS {
        let setup = HookFixture::new("claude-code");
        setup.run_hook(&input_of_agent("UserPromptSubmit", ""), &[]);
        let (question, waiting) = ask_as_agent(&setup, "", wait);
        for name in ["SubagentStart", "PreToolUse", "PostToolUse", "SubagentStop"] {
            setup.run_hook(&input_of_agent(name, "helper"), &[]);
        }
        assert_eq!(open_question_ids(&setup), [question], "{wait}");

        setup.run_hook(&notification("idle_prompt"), &[]);
        assert!(open_question_ids(&setup).is_empty(), "{wait}");
        assert_eq!(setup.event_types().last().unwrap(), "run.cancelled");
        waiting.into_iter().for_each(|hook| hook.expect_no_decision("no longer waits"));
    }
}

#[test]
fn the_question_of_an_interrupted_subagent_ends_once_claude_code_has_no_work() {
    for end in [notification("idle_prompt"), hook_input("Stop", json!({"background_tasks": []}))] {
        let setup = HookFixture::new("claude-code");
        setup.run_hook(&input_of_agent("UserPromptSubmit", ""), &[]);
        ask_as_agent(&setup, "helper", "--wait=1ms");
        setup.run_hook(&end, &[]);
        assert!(open_question_ids(&setup).is_empty(), "{end}");
    }
}

#[test]
fn esc_ends_the_terminal_question_of_a_subagent_only_if_the_transcript_shows_the_interrupt() {
    for (wait, next_hook) in WAITS[1..].iter().zip([input_of_agent("Interrupt", ""), notification("idle_prompt")]) {
        let setup = HookFixture::new("claude-code");
        let transcript = setup.home.0.join("transcript");
        setup.run_hook(&input_of_agent("UserPromptSubmit", ""), &[]);
        let mut request = input_of_agent("PermissionRequest", "helper");
        request["transcript_path"] = json!(transcript);
        setup.start_hook(&request, &[wait]).expect_no_decision("asks in its terminal");
        setup.run_hook(&input_of_agent("Interrupt", ""), &[]);
        assert_eq!(open_question_ids(&setup).len(), 1, "{wait}");

        let time = humantime::format_rfc3339_millis(SystemTime::now()).to_string();
        let content = json!([{"text": "[Request interrupted by user]"}]);
        let record = json!({"type": "user", "timestamp": time, "message": {"content": content}});
        fs::write(transcript, format!("{record}\n")).unwrap();
        setup.run_hook(&next_hook, &[]);
        assert!(open_question_ids(&setup).is_empty(), "{wait}");
    }
}

#[test]
fn the_question_of_the_main_agent_outlasts_a_prompt_during_its_turn() {
    for wait in WAITS {
        let setup = HookFixture::new("claude-code");
        let prompt = |id: &str| {
            let input = hook_input("UserPromptSubmit", json!({"prompt": "go", "prompt_id": id}));
            setup.run_hook(&input, &["--capture=redacted"]);
        };
        prompt("shared");
        let (question, waiting) = ask_as_agent(&setup, "", wait);
        prompt("shared");
        prompt("shared");
        assert_eq!(open_question_ids(&setup), [question], "{wait}");

        let last = setup.published_events().pop().unwrap();
        let expected = if wait == WAITS[2] {
            json!(["progress.status", {"phase": "user_message", "message": "go"}])
        } else {
            json!(["run.started", {"trigger": "user", "prompt": "go"}])
        };
        assert_eq!(json!([last["type"], last["data"]]), expected);

        prompt("next");
        assert!(open_question_ids(&setup).is_empty(), "{wait}");
        drop(waiting);
    }
}

#[test]
#[ignore = "needs other programs"]
fn esc_closes_a_claude_code_question_once_the_transcript_shows_it() {
    let setup = HookFixture::new("claude-code");
    let transcript = setup.home.0.join("transcript");
    let record_interrupt = |time: SystemTime| {
        let content = json!([{"type": "text", "text": "[Request interrupted by user for tool use]"}]);
        let time = humantime::format_rfc3339_millis(time).to_string();
        let record = json!({"type": "user", "timestamp": time, "message": {"content": content}});
        fs::write(&transcript, format!("{record}\n{{\"type\":\"attachment\"}}\n")).unwrap();
    };
    let mut agent = SimulatedAgent::start(&setup, "claude", &AgentInput::Terminal, "");
    record_interrupt(SystemTime::now());
    agent.run_hook(&hook_input("UserPromptSubmit", json!({"transcript_path": transcript})));
    agent.start_hook(&permission_request_input("ls"), "--wait=1ms").wait_for_output();

    // The monitor's report of the key shows that it has ignored the earlier interrupt.
    agent.press_key();
    wait_until("the key is reported", || setup.event_types().last().unwrap() == crate::agents::PRESENCE);
    assert_eq!(open_question_ids(&setup).len(), 1);

    record_interrupt(SystemTime::now());
    wait_until("the run has ended", || setup.event_types().last().unwrap() == "run.cancelled");
    assert!(open_question_ids(&setup).is_empty());

    let before = setup.event_types();
    agent.run_hook(&hook_input("Interrupt", json!({})));
    assert_eq!(setup.event_types(), before, "the run ends once");
}

#[test]
fn an_old_message_of_codex_ends_at_its_next_work_unless_it_asks_something() {
    let setup = HookFixture::new("codex");
    let call = |tool: &str| {
        for name in ["PreToolUse", "PostToolUse"] {
            setup.run_hook(&hook_input(name, json!({"tool_name": tool})), &[]);
        }
    };
    for text in ["Half done.", "Which region?"] {
        let members =
            json!({"tool_name": "send_message_to_user_async", "tool_use_id": text, "tool_input": {"message": text}});
        setup.run_hook(&hook_input("PostToolUse", members), &[]);
    }
    let question = setup.published_events().pop().unwrap();
    assert_eq!(question["data"]["prompt"], "Which region?");
    call("Bash");

    let path = session_state_files(&setup, "json").remove(0);
    let mut state: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    state["questions"].as_array_mut().unwrap().iter_mut().for_each(|open| open["asked_ms"] = 0.into());
    fs::write(path, state.to_string()).unwrap();

    call("sleep");
    assert_eq!(open_question_ids(&setup).len(), 2);
    call("Bash");
    assert_eq!(json!(open_question_ids(&setup)), json!([question["id"]]));
}

#[test]
fn the_moved_question_of_a_subagent_does_not_hide_that_another_session_needs_input() {
    let setup = HookFixture::new("claude-code");
    setup.run_hook(&input_of_agent("UserPromptSubmit", ""), &[]);
    ask_as_agent(&setup, "helper", "--wait=1ms");
    setup.run_hook(&input_of_agent("Stop", ""), &[]);

    setup.run_hook(&notification("agent_needs_input"), &[]);
    assert_eq!(open_question_ids(&setup).len(), 2);
}

#[test]
fn the_next_prompt_ends_the_terminal_question_of_a_subagent_only_after_an_interrupt() {
    for (name, wait) in [("claude-code", "--wait=1ms"), ("codex", "--wait=0s"), ("qwen-code", "--wait=0s")] {
        let setup = HookFixture::new(name);
        let transcript = setup.home.0.join("transcript");
        let prompt = |id: &str| hook_input("UserPromptSubmit", json!({"prompt": "go", "prompt_id": id}));
        setup.run_hook(&prompt("first"), &[]);

        let mut request = input_of_agent("PermissionRequest", "helper");
        request["turn_id"] = "delegated".into();
        request["transcript_path"] = json!(transcript);
        setup.start_hook(&request, &[wait]).expect_no_decision("asks in its terminal");
        setup.run_hook(&input_of_agent("PreToolUse", ""), &[]);
        setup.run_hook(&prompt("first"), &[]);
        assert_eq!(open_question_ids(&setup).len(), 1, "{name}");

        let time = humantime::format_rfc3339_millis(SystemTime::now()).to_string();
        let content = json!([{"text": "[Request interrupted by user]"}]);
        let claude = json!({"type": "user", "timestamp": time, "message": {"content": content}});
        let codex = json!({"type": "event_msg", "payload": {"type": "turn_aborted", "turn_id": "delegated"}});
        fs::write(transcript, format!("{claude}\n{codex}\n")).unwrap();
        setup.run_hook(&prompt("second"), &[]);
        assert!(open_question_ids(&setup).is_empty(), "{name}");
    }
}

#[test]
#[ignore = "needs other programs"]
fn a_turn_of_codex_that_ends_with_an_unread_message_notifies_and_leaves_no_question() {
    let setup = HookFixture::new("codex");
    let mut ntfy = Ntfy::start(free_address());
    let flags = ["--format=ntfy", "--after=10m", "--capture=redacted"];
    let _notify = NotifyProcess::start(&setup.relay, &format!("http://{}/agents", ntfy.address), &flags);
    let stop = |summary: &str| {
        setup.run_hook(&hook_input("Stop", json!({"last_assistant_message": summary})), &["--capture=redacted"]);
    };

    stop("Done.");
    let call =
        json!({"tool_name": "send_message_to_user_async", "tool_use_id": "c", "tool_input": {"message": "Down."}});
    setup.run_hook(&hook_input("PostToolUse", call), &[]);
    stop("I am blocked.");

    assert!(ntfy.next_message()["message"].to_string().contains("I am blocked."));
    assert!(open_question_ids(&setup).is_empty());
}

#[test]
#[ignore = "needs Chromium"]
fn the_page_shows_a_subagent_as_waiting_after_the_main_turn_and_answers_it() {
    let setup = HookFixture::new("claude-code");
    let url = format!("http://{}/#token={TOKEN}", setup.relay.address());
    let mut page = Page::open(&Chromium::find_executable(), &setup.relay, &url);
    setup.run_hook(&input_of_agent("UserPromptSubmit", ""), &[]);
    page.wait_for_text("#sessions", "working");

    let (_, waiting) = ask_as_agent(&setup, "helper", WAITS[0]);
    setup.run_hook(&input_of_agent("Stop", ""), &[]);
    page.wait_for_text("#log", "run.finished");
    page.wait_for_text("#sessions", "waiting");

    page.click_element_with_text(".question button:enabled", "Allow");
    assert_eq!(waiting.unwrap().wait_for_json_output()["decision"]["behavior"], "allow");
}
