//! Qwen Code and Gemini CLI: their mapping fixtures, recorded payloads and settings.

use super::event_mapping::comparable_payload;
use super::*;
use crate::support::require;

/// Checks each case of an agent's fixtures in a session of its own. `corrections` replace the expected events.
fn assert_hooks_match_fixtures(agent: &'static str, count: usize, corrections: &Value) {
    let fixtures = require::test_data_text(&format!("agent-hooks/{agent}.json"));
    let mut fixtures: Value = serde_json::from_str(&fixtures).unwrap();
    fixtures["hooks"]["fallback"] = fixtures["fallback"].take();
    let cases = fixtures["hooks"].as_object().unwrap();
    assert_eq!(cases.len(), count);
    let setup = HookFixture::new(agent);
    for (name, case) in cases {
        let mut input = case["input"].clone();
        let expected = corrections.get(name).unwrap_or(&case["expected"]);
        input["session_id"] = name.as_str().into();
        assert_eq!(setup.start_hook(&input, &["--wait=1ms"]).wait_for_stdout_and_stderr()[0], "");
        let Some(event) = setup.published_events().into_iter().find(|event| event["session"] == *name) else {
            assert_eq!(*expected, Value::Null, "{name}");
            continue;
        };
        assert_eq!((&event["type"], &event["subject"]), (&expected["type"], &expected["subject"]), "{name}");
        let data = if corrections.get(name).is_some() { event["data"].clone() } else { comparable_payload(&event) };
        assert_eq!((&data, &event["agent"]), (&expected["data"], &agent.into()), "{name}");
    }
    setup.assert_events_match_schemas();
}

#[test]
#[ignore = "needs Python"]
fn qwen_code_hooks_produce_the_events_in_the_fixtures() {
    assert_hooks_match_fixtures("qwen-code", 20, &json!({}));
}

#[test]
#[ignore = "needs Python"]
fn gemini_cli_hooks_produce_the_fixture_events_except_where_the_recording_differs() {
    let prompt = "write_file wants to modify src/app.ts";
    let corrections = json!({
        // It precedes every model call, with nothing compressed.
        "PreCompress": null,
        // The agent is blocked, not working.
        "Notification": {
            "type": "attention.requested",
            "data": {"kind": "permission", "prompt": prompt, "respond_via": ["oob"], "terminal_reason": ONLY_IN_TERMINAL},
        },
    });
    assert_hooks_match_fixtures("gemini-cli", 13, &corrections);
    let setup = HookFixture::new("gemini-cli");
    setup.run_hook(&hook_input("PreCompress", json!({"trigger": "manual"})), &[]);
    assert_eq!(setup.event_types(), ["session.compacted"]);
}

/// Replays an agent's recording, and returns the events of each session in turn.
fn replay_recording(agent: &'static str) -> Vec<Value> {
    let setup = HookFixture::new(agent);
    for line in require::test_data_text(&format!("agent-hooks/{agent}-recorded.jsonl")).lines() {
        assert_eq!(
            HookProcess::start(&mut setup.hook_command(&["--wait=1ms", "--capture=redacted"]), line)
                .wait_for_stdout_and_stderr()[0],
            ""
        );
    }
    setup.assert_events_match_schemas();
    let mut events = setup.published_events();
    events.sort_by_key(|event| (event["session"].to_string(), event["seq"].as_u64()));
    events
}

fn event_types(events: &[Value]) -> String {
    events.iter().map(|event| event["type"].as_str().unwrap()).collect::<Vec<_>>().join(" ")
}

#[test]
#[ignore = "needs unpublished test data"]
fn payloads_recorded_from_qwen_code_make_one_run_per_prompt() {
    let events = replay_recording("qwen-code");
    let asks = "run.started attention.requested attention.timeout";
    let end = "run.finished progress.status";
    let runs = format!("{asks} tool.requested tool.completed {end}");
    let unfinished = "run.started tool.requested progress.status run.cancelled";
    assert_eq!(event_types(&events), format!("session.started {runs} {asks} {end} {runs} {unfinished} session.ended"));
    // After an approval in the terminal, the call's hooks have no `prompt_id`.
    assert!(events[13..19].iter().all(|event| event["run"].as_str().unwrap().ends_with("#2")));
    assert_eq!((&events[17]["cause"], &events[18]["cause"]), (&events[16]["id"], &events[13]["id"]));
}

#[test]
#[ignore = "needs unpublished test data"]
fn recorded_gemini_cli_payloads_get_cause_links_although_they_have_no_call_ids() {
    let events = replay_recording("gemini-cli");
    let expected = "session.started run.started tool.requested tool.completed run.finished session.ended \
                    session.started run.started tool.requested attention.requested attention.resolved tool.completed \
                    run.finished run.started tool.requested run.finished session.ended";
    assert_eq!(event_types(&events), expected);
    for (effect, cause) in [(3, 2), (4, 1), (9, 8), (10, 9), (11, 8), (15, 13)] {
        assert_eq!(events[effect]["cause"], events[cause]["id"]);
    }
    let question = json!({
        "kind": "permission", "prompt": "Confirm Shell Command — touch b.txt", "prompt.task": "RUN: touch b.txt",
        "respond_via": ["oob"],
        "command_range": [24, 35], "terminal_reason": ONLY_IN_TERMINAL,
    });
    assert_eq!((&events[9]["subject"], &events[9]["data"]), (&"run_shell_command".into(), &question));
}

#[test]
fn a_question_of_qwen_code_names_only_a_call_that_its_own_agent_has_announced() {
    // Version 0.24 has not announced the call yet, but a subagent may be running the same command.
    for (announcer, is_own_call) in [("", true), ("helper", false)] {
        let setup = HookFixture::new("qwen-code");
        let mut request = permission_request_input("ls");
        request["prompt_id"] = "turn".into();
        let mut call = request.clone();
        call["hook_event_name"] = "PreToolUse".into();
        call["agent_id"] = announcer.into();
        setup.run_hook(&call, &[]);

        let (waiting, question) = setup.ask_question(&request, &[]);
        setup.answer_expecting_accepted(&question, &json!({"option": "deny"}));
        waiting.wait_for_json_output();

        assert_eq!(question["cause"] == setup.published_events()[0]["id"], is_own_call);
        assert_eq!(setup.event_types().last().unwrap() == "tool.denied", is_own_call);
    }
}

#[test]
fn qwen_code_offers_no_answer_for_a_subscription_or_a_video() {
    let setup = HookFixture::new("qwen-code");
    for tool in ["subscribe_mcp_event", "video_gen"] {
        let (waiting, question) = setup.ask_question(&hook_input("PermissionRequest", json!({"tool_name": tool})), &[]);
        assert_eq!(question["data"]["respond_via"], json!(["oob"]), "{tool}");
        waiting.expect_no_decision("terminal");
    }
}

#[test]
fn qwen_code_and_gemini_cli_reveal_no_content_at_metadata_and_no_secret_at_redacted() {
    let private = "PRIVATE password=hunter2";
    let error = json!({"error": {"type": private, "message": private}});
    let details = json!({"title": private, "command": private});
    for (agent, input) in [
        ("gemini-cli", hook_input("AfterTool", json!({"tool_name": "t", "tool_response": error}))),
        ("gemini-cli", hook_input("AfterAgent", json!({"prompt_response": private}))),
        ("gemini-cli", hook_input("Notification", json!({"notification_type": "ToolPermission", "details": details}))),
        ("qwen-code", hook_input("TodoCreated", json!({"todo_id": "1", "todo_content": private}))),
        ("qwen-code", hook_input("StopFailure", json!({"error": "unknown", "error_details": private}))),
    ] {
        let setup = HookFixture::new(agent);
        for level in ["--capture=metadata", "--capture=redacted"] {
            setup.run_hook(&input, &[level, "--tool-output"]);
        }
        let events: Vec<String> = setup.published_events().iter().map(Value::to_string).collect();
        let metadata = &events[0];
        let redacted = events.last().unwrap();
        assert!(
            !metadata.contains("PRIVATE") && redacted.contains("PRIVATE") && !redacted.contains("hunter2"),
            "{events:?}"
        );
    }
}

#[test]
fn install_writes_each_agents_settings_file_with_timeouts_in_that_agents_unit() {
    let home = TempHome::new();
    let install = |agent: &str, wait: &str, file: &str| {
        let mut install = home.aep_relay_command(&["hook", "install", agent, wait, "--no-check"]);
        assert!(install.output().unwrap().status.success());
        serde_json::from_slice::<Value>(&fs::read(home.0.join(file)).unwrap()).unwrap()["hooks"].take()
    };
    for (wait, timeout) in [("--wait=55s", 61), ("--timeout=10m", 1_260_000)] {
        let hooks = install("qwen-code", wait, ".qwen/settings.json");
        assert_eq!(hooks["PermissionRequest"][0]["hooks"][0]["timeout"], timeout);
    }
    let hooks = install("gemini-cli", "--wait=55s", ".gemini/settings.json");
    assert!(hooks["BeforeTool"].is_array() && hooks["PreToolUse"].is_null(), "{hooks}");
    for (agent, file) in [("qwen-code", ".qwen/settings.json"), ("gemini-cli", ".gemini/settings.json")] {
        assert!(home.aep_relay_command(&["hook", "uninstall", agent]).output().unwrap().status.success());
        assert_eq!(fs::read_to_string(home.0.join(file)).unwrap(), "{}\n");
    }
}
