//! The events that hooks become, and what they reveal.

use super::*;
use crate::support::require;

/// Returns an event's payload without the member that depends on the time, and without what the fixtures lack:
/// the command's position and the choices' descriptions.
pub(super) fn comparable_payload(event: &Value) -> Value {
    let mut data = event["data"].clone();
    assert_eq!(data.as_object_mut().unwrap().remove("expires_at").is_some(), event["type"] == "attention.requested");
    data.as_object_mut().unwrap().remove("command_range");
    let fields = data.get_mut("fields").and_then(Value::as_array_mut).into_iter().flatten();
    let choices = fields.filter_map(|field| field.get_mut("choices")?.as_array_mut()).flatten();
    choices.for_each(|choice| choice["label"] = choice["label"].as_str().unwrap().lines().next().into());
    data
}

#[test]
#[ignore = "needs Python and test data"]
fn codex_hooks_produce_the_events_in_the_fixtures() {
    let fixtures = require::test_data_text("agent-hooks/codex.json");
    let fixtures: Value = serde_json::from_str(&fixtures).unwrap();
    let cases: Vec<&Value> = fixtures["hooks"].as_object().unwrap().values().chain([&fixtures["fallback"]]).collect();
    assert_eq!(cases.len(), 11);
    let setup = HookFixture::new("codex");
    for case in cases {
        let input = &case["input"];
        let expected = &case["expected"];
        let before = setup.published_events().len();
        assert_eq!(setup.start_hook(input, &["--wait=1ms"]).wait_for_stdout_and_stderr()[0], "");
        let events = setup.published_events().split_off(before);
        let Some(event) = events.first() else {
            assert_eq!(*expected, Value::Null);
            continue;
        };
        assert_eq!((&event["type"], &event["subject"]), (&expected["type"], &expected["subject"]));
        assert_eq!(comparable_payload(event), expected["data"]);
        assert_eq!((&event["session"], &event["agent"]), (&input["session_id"], &"codex".into()));
        assert!(input["turn_id"].is_null() || event["run"] == input["turn_id"], "{event}");
        assert_eq!(event["capture"], if event["type"] == "attention.requested" { "redacted" } else { "metadata" });
    }
    setup.assert_events_match_schemas();
}

#[test]
#[ignore = "needs Python and test data"]
fn claude_code_hooks_produce_the_events_in_the_fixtures() {
    let fixtures = require::test_data_text("agent-hooks/claude-code.json");
    let fixtures: Value = serde_json::from_str(&fixtures).unwrap();
    let questions = &fixtures["ask_user_question"];
    let elicitation = &fixtures["elicitation"];
    let asks =
        hook_input("PermissionRequest", json!({"tool_name": "AskUserQuestion", "tool_input": questions["input"]}));
    // The order of a schema's properties is the order of the form, and `Value` would sort them.
    let text = require::test_data_text("agent-hooks/claude-code.json");
    let members = &text[text.rfind("\"message\"").unwrap()..text.rfind("\"expected_data\"").unwrap()];
    let elicits =
        format!(r#"{{"hook_event_name":"Elicitation","session_id":"s",{}"#, members.trim_end().trim_end_matches(','));
    let setup = HookFixture::new("claude-code");
    for (case, input) in [(questions, asks.to_string()), (elicitation, elicits)] {
        for (flags, expected) in [(&[][..], "expected_data"), (&["--capture=metadata"], "expected_data_metadata")] {
            let before = setup.published_events().len();
            HookProcess::start(setup.hook_command(flags).arg("--wait=1ms"), &input)
                .expect_no_decision("no answer arrived");
            assert_eq!(comparable_payload(&setup.published_events()[before]), case[expected]);
        }
    }
    setup.assert_events_match_schemas();
}

#[test]
#[ignore = "needs Python and unpublished test data"]
fn payloads_recorded_from_codex_become_linked_events() {
    let recorded = require::test_data_text("agent-hooks/codex-recorded.jsonl");
    let setup = HookFixture::new("codex");
    for line in recorded.lines() {
        assert_eq!(
            HookProcess::start(&mut setup.hook_command(&["--wait=1ms", "--capture=full"]), line)
                .wait_for_stdout_and_stderr()[0],
            ""
        );
    }
    let mut events = setup.published_events();
    events.sort_by_key(|event| (event["session"].to_string(), event["seq"].as_u64()));
    let types: Vec<&str> = events.iter().map(|event| event["type"].as_str().unwrap()).collect();
    let expected = "session.started run.started tool.requested attention.requested attention.timeout tool.completed \
                    run.finished session.ended session.compacted run.cancelled";
    assert_eq!(types.join(" "), expected);
    for (effect, cause) in [(4, 3), (5, 2), (6, 1)] {
        assert_eq!(events[effect]["cause"], events[cause]["id"]);
    }
    assert_eq!(events[2]["data"]["args"], json!({"command": "touch hello.txt"}));
    setup.assert_events_match_schemas();
}

#[test]
#[ignore = "needs Python and test data"]
fn claude_code_hooks_reveal_content_only_as_the_capture_level_allows() {
    let private = "PRIVATE password=hunter2";
    let tool = |name: &str, mut members: Value| {
        members["tool_name"] = "Bash".into();
        members["tool_use_id"] = "toolu_1".into();
        members["tool_input"] = json!({"command": private, "env": {"API_KEY": "hunter2"}});
        hook_input(name, members)
    };
    let prompt = hook_input("UserPromptSubmit", json!({"prompt": private, "a_future_field": [private]}));
    let inputs = [
        (hook_input("SessionStart", json!({"source": "startup", "cwd": private, "model": "m"})), "session.started"),
        (prompt.clone(), "run.started"),
        (tool("PreToolUse", json!({})), "tool.requested"),
        (tool("PostToolUse", json!({"tool_response": [{"text": private}], "duration_ms": 12})), "tool.completed"),
        (tool("PostToolUseFailure", json!({"error": private})), "tool.failed"),
        (tool("PermissionDenied", json!({"reason": private})), "tool.denied"),
        (hook_input("TaskCreated", json!({"task_id": "1", "task_subject": private})), "progress.task.planned"),
        (hook_input("TaskCompleted", json!({"task_id": "1", "task_subject": private})), "progress.task.completed"),
        (hook_input("StopFailure", json!({"error": "rate_limit", "error_details": private})), "run.failed"),
        (
            hook_input("Notification", json!({"notification_type": "idle_prompt", "message": private})),
            "progress.status",
        ),
        (hook_input("CwdChanged", json!({"new_cwd": private})), "x.claude-code.session.cwd_changed"),
        (prompt.clone(), "run.started"),
        (prompt.clone(), "run.cancelled run.started"),
        (hook_input("Stop", json!({"last_assistant_message": private})), "run.finished"),
        (hook_input("SessionEnd", json!({"reason": "clear"})), "session.ended"),
    ];
    for (flags, shown) in
        [(&[][..], [false, false]), (&["--capture=redacted"], [true, false]), (&["--capture=full"], [true, true])]
    {
        let setup = HookFixture::new("claude-code");
        inputs.iter().for_each(|(input, _)| setup.run_hook(input, flags));
        assert_eq!(setup.event_types().join(" "), inputs.each_ref().map(|(_, types)| *types).join(" "));
        let events = setup.published_events();
        assert!(events[1]["run"].is_string() && events[1]["run"] == events[8]["run"] && events[9]["run"].is_null());
        let all = Value::from(events).to_string();
        assert_eq!(["PRIVATE", "hunter2"].map(|word| all.contains(word)), shown, "{all}");
        let lowered = Sse::replay(&setup.relay, &[("from", "all"), ("capture", "metadata")]);
        assert!(lowered.iter().all(|message| !message.data().contains("PRIVATE")));
        setup.assert_events_match_schemas();
    }
}

#[test]
fn configured_secrets_and_the_home_directory_are_masked() {
    let setup = HookFixture::new("codex");
    let prompt = format!("use opensesame, {TOKEN} and {}/notes for ada@example.org", setup.home.0.display());
    let input = hook_input("UserPromptSubmit", json!({ "prompt": prompt })).to_string();
    let mut command = setup.hook_command(&["--capture=redacted", "--secret-env=DEPLOY", "--keep-pii"]);
    assert_eq!(HookProcess::start(command.env("DEPLOY", "opensesame"), &input).wait_for_stdout_and_stderr(), ["", ""]);
    let expected = "use [REDACTED:secret], [REDACTED:secret] and ~/notes for ada@example.org";
    assert_eq!(setup.published_events()[0]["data"]["prompt"], expected);
}

#[test]
#[ignore = "needs Python and test data"]
fn oversized_output_is_truncated_and_marked_but_keeps_its_digest() {
    let setup = HookFixture::new("claude-code");
    for response in [json!({"stdout": "é".repeat(1 << 20), "stderr": "kept"}), json!(vec!["line"; 50_000])] {
        let input = hook_input("PostToolUse", json!({"tool_name": "Bash", "tool_response": response}));
        setup.run_hook(&input, &["--capture=full"]);
        setup.run_hook(&input, &[]);
    }
    // Claude Code can cut output within a surrogate pair.
    let cut = r#"{"hook_event_name":"PostToolUse","session_id":"s","tool_name":"Bash","tool_response":"a\ud83d"}"#;
    assert_eq!(
        HookProcess::start(&mut setup.hook_command(&["--capture=full"]), cut).wait_for_stdout_and_stderr(),
        ["", ""]
    );
    let events = setup.published_events();
    for [full, metadata] in events.as_chunks().0 {
        assert!(full.to_string().len() < 64 << 10 && full["data"]["truncated"] == true);
        assert_eq!(full["data"]["result_digest"].as_str().unwrap(), metadata["data"]["result_digest"]);
    }
    let result = &events[0]["data"]["result"];
    assert!(result["stdout"].as_str().unwrap().ends_with("é… [truncated from 2097152 bytes]"));
    assert_eq!((&result["stderr"], events.len()), (&"kept".into(), 5));
    setup.assert_events_match_schemas();
}

#[test]
fn questions_and_run_ends_carry_the_masked_task_only_where_prompts_are_published() {
    let long = format!("Repair the\n login, password=hunter2 {}", "é".repeat(200));
    for flags in [&["--wait=0s"][..], &["--wait=0s", "--capture=redacted"]] {
        let setup = HookFixture::new("claude-code");
        let notice = "<task-notification>done</task-notification>";
        for (prompt, next) in [("hi", "Stop"), (&long, "Stop"), ("go on", "StopFailure"), (notice, "PermissionRequest")]
        {
            setup.run_hook(&hook_input("UserPromptSubmit", json!({"prompt": prompt})), flags);
            setup.start_hook(&hook_input(next, json!({})), flags).wait_for_stdout_and_stderr();
        }

        let events = setup.published_events();
        let members = [(1, "summary.task"), (3, "summary.task"), (5, "error.message.task"), (7, "prompt.task")];
        let tasks = members.map(|(index, name)| events[index]["data"][name].as_str());
        if flags.contains(&"--capture=redacted") {
            let task = tasks[1].unwrap();
            assert!(task.starts_with("Repair the login, password=[REDACTED:secret] é") && task.len() <= 200, "{task}");
            assert_eq!(tasks, ["hi", task, task, task].map(Some));
        } else {
            assert_eq!(tasks, [None; 4]);
        }

        let lowered = Sse::replay(&setup.relay, &[("from", "all"), ("capture", "metadata")]);
        assert!(lowered.iter().all(|message| !message.data().contains("Repair")));
    }
}
