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

/// Gives a fixture's choices our ids, which are neither a number nor a value. At `metadata`, the id is also the label.
fn with_prefixed_choice_ids(mut case: Value) -> Value {
    for expected in ["expected_data", "expected_data_metadata"] {
        let fields = case[expected]["fields"].as_array_mut().unwrap();
        let lists = fields.iter_mut().filter_map(|field| field.get_mut("choices")?.as_array_mut());
        for (choice, number) in lists.flat_map(|choices| choices.iter_mut().zip(1..)) {
            let id = Value::from(format!("option-{number}"));
            if choice["label"] == choice["id"] {
                choice["label"] = id.clone();
            }
            choice["id"] = id;
        }
    }
    case
}

#[test]
#[ignore = "needs Python"]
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
#[ignore = "needs Python"]
fn claude_code_hooks_produce_the_events_in_the_fixtures() {
    let fixtures = require::test_data_text("agent-hooks/claude-code.json");
    let fixtures: Value = serde_json::from_str(&fixtures).unwrap();
    let questions = &with_prefixed_choice_ids(fixtures["ask_user_question"].clone());
    let elicitation = &mut with_prefixed_choice_ids(fixtures["elicitation"].clone());
    // The specification's mapping loses that a number must be whole, and offers no way to decline.
    for expected in ["expected_data", "expected_data_metadata"] {
        elicitation[expected]["fields"][1]["integer"] = json!(true);
        elicitation[expected]["options"] = json!([{"id": "deny", "label": "Decline"}]);
    }
    let asks =
        hook_input("PermissionRequest", json!({"tool_name": "AskUserQuestion", "tool_input": questions["input"]}));
    // The order of a schema's properties is the order of the form, and `Value` would sort them.
    let text = require::test_data_text("agent-hooks/claude-code.json");
    let members = &text[text.rfind("\"message\"").unwrap()..text.rfind("\"expected_data\"").unwrap()];
    let elicits =
        format!(r#"{{"hook_event_name":"Elicitation","session_id":"s",{}"#, members.trim_end().trim_end_matches(','));
    let setup = HookFixture::new("claude-code");
    for (case, input) in [(questions, asks.to_string()), (&*elicitation, elicits)] {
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
#[ignore = "needs unpublished test data"]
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
#[ignore = "needs Python"]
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
    for (flags, shown) in [
        (&[][..], [false, false]),
        (&["--capture=redacted"], [true, false]),
        (&["--capture=redacted", "--tool-output"], [true, false]),
        (&["--capture=full"], [true, true]),
    ] {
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
fn the_values_of_variables_with_a_secrets_name_are_masked_at_redacted_but_paths_are_not() {
    let setup = HookFixture::new("codex");
    let text = "use madeup-value, short12, eu-central-1 and /etc/Made-Up/key.json";
    let masked = text.replace("madeup-value", "[REDACTED:secret]");
    let variables = [
        ("DEPLOY_API_TOKEN", "madeup-value"),
        ("DB_PASSWORD", "short12"),
        ("DEPLOY_REGION", "eu-central-1"),
        ("GOOGLE_APPLICATION_CREDENTIALS", "/etc/Made-Up/key.json"),
    ];
    let call = json!({"tool_name": "Bash", "tool_input": {"command": text}, "tool_response": text, "prompt": text});

    for (level, expected) in [("--capture=redacted", masked.as_str()), ("--capture=full", text)] {
        for hook in ["UserPromptSubmit", "PreToolUse", "PostToolUse", "PermissionRequest"] {
            let before = setup.published_events().len();
            let mut command = setup.hook_command(&[level, "--tool-output", "--wait=0"]);
            HookProcess::start(command.envs(variables), &hook_input(hook, call.clone()).to_string())
                .wait_for_stdout_and_stderr();

            let published = json!(setup.published_events()[before..]).to_string();
            assert!(published.contains(expected) && !published.contains("_digest"), "{published}");
            assert_eq!(published.contains("madeup-value"), expected == text, "{published}");
        }
    }
}

#[test]
fn a_variables_value_is_not_masked_if_it_is_a_word_of_its_name_or_of_the_directory() {
    let setup = HookFixture::new("claude-code");
    let project = setup.home.0.join("own-project");
    fs::create_dir(&project).unwrap();
    for (name, value, command, flags, is_masked) in [
        ("POSTGRES_PASSWORD", "postgres", "docker compose restart postgres", &[][..], false),
        ("RABBITMQ_PASSWORD", "rabbitmq", "docker compose restart rabbitmq", &[], false),
        ("SECRET_KEY", "development", "rails s -e development", &[], false),
        ("DB_PASSWORD", "bookshop", "git status", &[], false),
        ("DB_PASSWORD", "bookshop-api", "make bookshop-api", &[], false),
        ("DB_PASSWORD", "own-project", "make own-project", &[], false),
        ("DB_PASSWORD", "shop-api", "git status", &[], true),
        ("DB_PASSWORD", "bookshop", "git status", &["--secret-env=DB_PASSWORD"], true),
        ("POSTGRES_PASSWORD", "postgres", "POSTGRES_PASSWORD=postgres make", &[], true),
        ("AEP_TOKEN", TOKEN, "ls /srv/sesame-token", &[], true),
    ] {
        let mut input = permission_request_input(command);
        input["cwd"] = if value == TOKEN { "/srv/sesame-token" } else { "/srv/bookshop-api/src" }.into();
        let mut hook = setup.hook_command(&[flags, &["--wait=0"]].concat());
        HookProcess::start(hook.env(name, value).current_dir(&project), &input.to_string())
            .expect_no_decision("--wait is 0");

        let prompt = setup.published_events().pop().unwrap()["data"]["prompt"].to_string();
        assert_eq!(["[REDACTED", "Warning"].map(|mark| prompt.contains(mark)), [is_masked; 2], "{value}: {prompt}");
    }
}

#[test]
fn a_number_that_holds_a_known_secret_is_masked_and_other_numbers_stay_numbers() {
    let setup = HookFixture::new("claude-code");
    let call = json!({"tool_name": "unlock", "tool_input": {"code": 4711, "tries": 3}});
    for (level, hook, expected) in [
        ("--capture=redacted", "PreToolUse", r#"{"code":"[REDACTED:secret]","tries":3}"#),
        ("--capture=redacted", "PermissionRequest", r"code: [REDACTED:secret]\ntries: 3\nWarning"),
        ("--capture=full", "PreToolUse", r#"{"code":4711,"tries":3}"#),
    ] {
        let mut command = setup.hook_command(&[level, "--secret-env=PIN", "--wait=0"]);
        HookProcess::start(command.env("PIN", "4711"), &hook_input(hook, call.clone()).to_string())
            .wait_for_stdout_and_stderr();
        let data = setup.published_events().pop().unwrap()["data"].to_string();
        assert!(data.contains(expected), "{data}");
    }
}

#[test]
fn a_value_has_a_digest_only_if_masking_would_not_change_it() {
    let setup = HookFixture::new("claude-code");
    let padding = " ".repeat(64 << 10);
    let has_digests = |value: &Value, flags: &[&str]| {
        let call = json!({"tool_name": "Bash", "tool_input": value, "tool_response": value});
        [("PreToolUse", "args_digest"), ("PostToolUse", "result_digest")].map(|(hook, name)| {
            let mut command = setup.hook_command(flags);
            command.arg("--secret-env=PIN").env("PIN", "4711");
            HookProcess::start(&mut command, &hook_input(hook, call.clone()).to_string()).wait_for_stdout_and_stderr();
            setup.published_events().pop().unwrap()["data"][name].is_string()
        })
    };

    for level in ["--capture=metadata", "--capture=redacted", "--capture=full"] {
        assert_eq!(has_digests(&json!({"command": "mysql -u root"}), &[level]), [true; 2], "{level}");
        assert_eq!(has_digests(&json!({"command": "mysql -u root -p482913"}), &[level]), [false; 2], "{level}");
    }
    for (case, value, has_digest) in [
        ("a member's name", json!({"env": {"PASSWORD": 482_913}}), false),
        ("a flag in a list", json!({"command": ["login", "--password", "482913"]}), false),
        ("--secret-env", json!({"command": "unlock 4711"}), false),
        ("--secret-env as a number", json!({"code": [4711]}), false),
        ("--secret-env as a name", json!({"4711": true}), false),
        ("the token", json!({"command": format!("echo {TOKEN}")}), false),
        ("personal data", json!({"to": "ada@example.org"}), false),
        ("the home directory", json!({"file_path": setup.home.0.join("notes")}), false),
        ("a truncated secret", json!({"content": format!("{padding}PASSWORD=482913")}), false),
        ("a value that is too large to search", json!({"content": " ".repeat(512 << 10)}), false),
        ("truncated text", json!({"content": format!("{padding}ordinary text")}), true),
        ("a reference", json!({"command": "PASSWORD=$DB_PASSWORD make"}), true),
    ] {
        assert_eq!(has_digests(&value, &[]), [has_digest; 2], "{case}");
    }
    assert_eq!(has_digests(&json!({"to": "ada@example.org"}), &["--keep-pii"]), [true; 2]);
}

#[test]
#[ignore = "needs Python"]
fn oversized_output_is_truncated_and_marked_but_keeps_its_digest() {
    let setup = HookFixture::new("claude-code");
    for response in [json!({"stdout": "é".repeat(1 << 17), "stderr": "kept"}), json!(vec!["line"; 50_000])] {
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
    assert!(result["stdout"].as_str().unwrap().ends_with("é… [truncated from 262144 bytes]"));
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
