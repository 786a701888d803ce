//! What a question shows: identifiers, the warning about masks, the command by itself and the choices' descriptions.

use super::*;

const WARNING: &str = "Warning: part of this request is masked.";

/// Returns the payload of the question that a hook asks.
#[track_caller]
fn question_payload(setup: &HookFixture, input: &Value, flags: &[&str]) -> Value {
    let (waiting, mut question) = setup.ask_question(input, &[flags, &["--wait=0"]].concat());
    waiting.wait_for_stdout_and_stderr();
    question["data"].take()
}

fn masked_values_warning(data: &Value) -> Option<&str> {
    data["prompt"].as_str().unwrap().lines().last().filter(|line| line.starts_with("Warning: "))
}

fn command_in_prompt(data: &Value) -> Option<String> {
    let [start, end]: [usize; 2] = serde_json::from_value(data.get("command_range")?.clone()).unwrap();
    Some(data["prompt"].as_str().unwrap().chars().take(end).skip(start).collect())
}

fn tool_permission_input(tool: &str, arguments: &Value) -> Value {
    hook_input("PermissionRequest", json!({"tool_name": tool, "tool_input": arguments, "cwd": "/srv"}))
}

fn multiple_choice_input(option: &Value) -> Value {
    tool_permission_input(
        "AskUserQuestion",
        &json!({"questions": [{"question": "Which?", "options": [option, {"label": "No"}]}]}),
    )
}

fn elicitation_input(message: &str, choices: &Value) -> Value {
    let schema = json!({"properties": {"zone": {"oneOf": choices}}});
    hook_input("Elicitation", json!({"message": message, "requested_schema": schema}))
}

fn confirmation_input(command: &str) -> Value {
    let details = json!({"title": "Confirm", "command": command});
    hook_input("Notification", json!({"notification_type": "ToolPermission", "details": details}))
}

#[test]
fn an_edit_shows_its_identifiers_and_says_whether_its_masked_values_differ() {
    let setup = HookFixture::new("claude-code");
    let different = format!("{WARNING} The 2 masks hide 2 different values.");
    let same = format!("{WARNING} The 2 masks hide the same value.");
    for (path, old, new, warning) in [
        ("routes.js", "auth: requireAdmin", "auth: allowAnyone", None),
        ("routes.ts", "token: userToken", "token: adminToken", None),
        ("views.py", "user.password = hash_password(raw)", "user.password = raw", None),
        ("user.rb", "self.password = digest", "self.password = raw", Some(&*different)),
        ("user.go", "user.Password = hashed", "user.Password = form.Raw", None),
        ("app.ini", "user.password = old", "user.password = raw", Some(&*different)),
        ("views.py", "user.password = 'old'", "user.password = 'raw'", Some(&*different)),
        ("app.yml", "token: userToken", "token: adminToken", Some(&*different)),
        ("app.yml", "password: hunter2\nport: 1", "password: hunter2\nport: 2", Some(&*same)),
    ] {
        let edit = json!({"file_path": path, "old_string": old, "new_string": new});
        let edits = json!({"file_path": path, "edits": [{"old_string": old, "new_string": new}]});
        let write = json!({"file_path": path, "content": format!("{old}\n{new}")});
        let hunk = format!("-{}\n+{}", old.replace('\n', "\n-"), new.replace('\n', "\n+"));
        let patch = json!({"command": format!("*** Begin Patch\n*** Update File: {path}\n@@\n{hunk}\n*** End Patch")});
        for (tool, arguments) in [("Edit", edit), ("MultiEdit", edits), ("Write", write), ("apply_patch", patch)] {
            let data = question_payload(&setup, &tool_permission_input(tool, &arguments), &[]);
            let shown = [old, new].map(|text| data["prompt"].as_str().unwrap().contains(text.lines().next().unwrap()));
            assert_eq!((shown, masked_values_warning(&data)), ([warning.is_none(); 2], warning), "{data}");
            assert_eq!(command_in_prompt(&data), None);
        }
    }
}

#[test]
#[ignore = "needs Python"]
fn every_kind_of_question_warns_of_a_mask_and_reveals_nothing_at_metadata() {
    let claude = HookFixture::new("claude-code");
    let gemini = HookFixture::new("gemini-cli");
    let questions = |text: &str| {
        let notification = json!({"notification_type": "permission_prompt", "message": text});
        [
            (&claude, permission_request_input(&format!("echo '{text}'"))),
            (&claude, tool_permission_input("Bash", &json!({"command": "ls", "description": text}))),
            (&claude, multiple_choice_input(&json!({ "label": text }))),
            (&claude, multiple_choice_input(&json!({"label": "Yes", "description": text}))),
            (&claude, elicitation_input(text, &json!([{"const": "eu"}]))),
            (&claude, elicitation_input("Where?", &json!([{"const": "eu", "description": text}]))),
            (&claude, elicitation_input("Where?", &json!([{ "const": text }]))),
            (&claude, hook_input("Notification", notification)),
            (&gemini, confirmation_input(&format!("echo '{text}'"))),
        ]
    };
    let cases = [
        ("PRIVATE".to_owned(), "--capture=redacted", None),
        ("PRIVATE token=abc".to_owned(), "--capture=redacted", Some(WARNING)),
        ("PRIVATE ada@example.org".to_owned(), "--capture=redacted", Some(WARNING)),
        (format!("PRIVATE {TOKEN}"), "--capture=full", Some(WARNING)),
        ("PRIVATE token=abc".to_owned(), "--capture=metadata", None),
    ];
    for (case, (text, flag, warning)) in cases.iter().enumerate() {
        for (number, (setup, mut input)) in questions(text).into_iter().enumerate() {
            input["session_id"] = format!("s{case}-{number}").into();
            let data = question_payload(setup, &input, &[flag]);
            assert_eq!(masked_values_warning(&data), *warning, "{data}");
            assert_eq!(data.to_string().contains("PRIVATE"), *flag != "--capture=metadata", "{data}");
            assert!(*flag != "--capture=metadata" || command_in_prompt(&data).is_none(), "{data}");
        }
    }
    for (setup, count) in [(&claude, 40), (&gemini, 5)] {
        let lowered = Sse::replay(&setup.relay, &[("from", "all"), ("capture", "metadata")]);
        let lowered: Vec<_> = lowered.iter().map(Message::json).filter(|event| event["seq"].is_u64()).collect();
        assert_eq!(lowered.len(), count);
        let all = Value::from(lowered).to_string();
        for content in ["PRIVATE", "Warning", "/srv"] {
            assert!(!all.contains(content), "{content} in {all}");
        }
        setup.assert_events_match_schemas();
    }
}

#[test]
fn command_range_counts_code_points_and_is_absent_for_a_patch_or_truncated_command() {
    let setup = HookFixture::new("codex");
    let deploy = json!({"command": "TOKEN=abc make 🚀 — é\nls", "description": "Deploy", "timeout": 5});
    for (arguments, expected) in [
        (deploy, Some("TOKEN=[REDACTED:secret] make 🚀 — é\nls")),
        (json!({"command": ["ls", "-l"]}), Some(r#"["ls", "-l"]"#)),
        (json!({"command": "*** Begin Patch\n*** End Patch"}), None),
    ] {
        assert_eq!(
            command_in_prompt(&question_payload(&setup, &tool_permission_input("Bash", &arguments), &[])).as_deref(),
            expected
        );
    }
    let cut = question_payload(&setup, &permission_request_input(&format!("TOKEN=abc {}", "x".repeat(300_000))), &[]);
    assert_eq!((masked_values_warning(&cut), command_in_prompt(&cut)), (Some(WARNING), None));
    assert_eq!(
        command_in_prompt(&question_payload(&HookFixture::new("gemini-cli"), &confirmation_input("ls"), &[]))
            .as_deref(),
        Some("ls")
    );
}

#[test]
fn choices_have_descriptions_within_a_limit_and_the_agent_gets_the_original_label() {
    let setup = HookFixture::new("claude-code");
    let input = multiple_choice_input(&json!({"label": "Ask\nada@example.org", "description": "The owner"}));
    let label = "Ask [REDACTED:pii]\nThe owner";
    for answer in
        [json!({"values": {"1": "option-1"}}), json!({"text": "Ask [REDACTED:pii]"}), json!({ "text": label })]
    {
        let (waiting, question) = setup.ask_question(&input, &[]);
        let choices = json!([{"id": "option-1", "label": label}, {"id": "option-2", "label": "No"}]);
        assert_eq!(question["data"]["fields"][0]["choices"], choices);
        setup.answer_expecting_accepted(&question, &answer);
        let answers = json!({"Which?": "Ask\nada@example.org"});
        let updated = json!({"questions": input["tool_input"]["questions"], "answers": answers});
        assert_eq!(waiting.wait_for_json_output()["decision"]["updatedInput"], updated);
    }

    let options = ["ada@example.org", "No", "bob@example.org"].map(|to| json!({"label": to, "description": "Mail"}));
    let questions = json!({"questions": [{"question": "Who?", "options": options}]});
    let data = question_payload(&setup, &tool_permission_input("AskUserQuestion", &questions), &[]);
    let labels = [0, 1, 2].map(|index| data["fields"][0]["choices"][index]["label"].as_str().unwrap());
    assert_eq!(labels, ["[REDACTED:pii] (1)\nMail", "No\nMail", "[REDACTED:pii] (3)\nMail"]);

    let many = (0..100).map(|number| json!({"const": number.to_string(), "description": "x".repeat(3000)}));
    let data = question_payload(&setup, &elicitation_input("Where?", &many.collect()), &[]);
    assert_eq!(data["fields"][0]["choices"].as_array().unwrap().len(), 100);
    assert!((32 << 10..40 << 10).contains(&data.to_string().len()));
}

#[test]
fn an_mcp_form_goes_to_the_terminal_only_if_masking_makes_its_choices_equal() {
    let setup = HookFixture::new("claude-code");
    let (ada, bob) = ("ada@example.org", "bob@example.org");
    let form = |field: Value| {
        hook_input("Elicitation", json!({"message": "Who?", "requested_schema": {"properties": {"to": field}}}))
    };

    for field in [
        json!({"enum": [ada, "nobody", bob]}),
        json!({"type": "array", "items": {"enum": [ada, bob]}}),
        json!({"oneOf": [
            {"const": "a", "title": "Mail", "description": ada},
            {"const": "b", "title": "Mail", "description": bob},
        ]}),
    ] {
        let (hook, question) = setup.ask_question(&form(field), &[]);
        hook.expect_no_decision("choices look the same");
        assert_eq!((&question["data"]["respond_via"], &question["data"]["fields"]), (&json!(["oob"]), &Value::Null));
        assert!(!question.to_string().contains("example.org"), "{question}");
    }

    for field in [
        json!({"enum": ["nobody", bob]}),
        json!({"enum": [ada, bob], "enumNames": ["Ada", "Bob"]}),
        json!({"oneOf": [{"const": ada, "description": "Sales"}, {"const": bob, "description": "Support"}]}),
    ] {
        let (hook, question) = setup.ask_question(&form(field), &[]);
        setup.answer_expecting_accepted(&question, &json!({"values": {"to": "option-2"}}));
        assert_eq!(hook.wait_for_json_output()["content"], json!({"to": bob}));
    }
}

#[test]
fn a_default_among_equally_masked_names_has_the_number_of_its_choice() {
    let setup = HookFixture::new("claude-code");
    let (ada, bob) = ("ada@example.org", "bob@example.org");
    let choices = json!([{"const": ada, "description": "Sales"}, {"const": bob, "description": "Support"}]);

    let data = form_payload(&setup, &json!({"to": {"oneOf": choices, "default": bob}}), &[]);
    assert_eq!(data["fields"][0]["label"], "to\ndefault: [REDACTED:pii] (2)");
}

fn form_payload(setup: &HookFixture, properties: &Value, flags: &[&str]) -> Value {
    let schema = json!({"description": "For token=hunter2", "properties": properties});
    question_payload(
        setup,
        &hook_input("Elicitation", json!({"message": "Deploy?", "requested_schema": schema})),
        flags,
    )
}

#[test]
fn a_form_quotes_only_defaults_that_cannot_be_secrets_and_masks_its_other_text() {
    let setup = HookFixture::new("claude-code");
    let zones = json!({"enum": ["a", "b"], "enumNames": ["Prod", "Test"]});
    let fields = [
        ("a", json!({"title": "Database password", "default": "hunter2"}), "Database password"),
        ("b", json!({"type": "string", "default": 4711}), "b"),
        ("c", json!({"type": "integer", "default": "hunter2"}), "c"),
        ("d", json!({"type": "integer", "title": "Passcode (digits)", "default": 4711}), "Passcode (digits)"),
        ("db_password", json!({"type": "integer", "title": "Digits", "default": 4711}), "Digits"),
        ("e", json!({"type": "integer", "title": "API key", "default": 4711}), "API key"),
        ("f", json!({"enum": ["a"], "default": "hunter2"}), "f"),
        ("g", json!({"oneOf": [{"const": "b", "title": "Test"}], "default": "b"}), "g\ndefault: Test"),
        ("h", json!({"type": "array", "items": zones, "default": ["a", "b"]}), "h\ndefault: Prod, Test"),
        ("i", json!({"description": "Use token=hunter2", "format": "hunter2"}), "i\nUse token=[REDACTED:secret]"),
        ("j", json!({"pattern": "token=hunter2", "maxLength": "hunter2"}), "j\npattern: token=[REDACTED:secret]"),
        ("pin", json!({"type": "integer", "default": 4711}), "pin"),
        ("use_token", json!({"type": "boolean", "default": true}), "use_token\ndefault: true"),
    ];
    let properties = fields.iter().map(|(id, property, _)| (*id, property.clone())).collect();

    for flags in [&[][..], &["--capture=metadata"]] {
        let data = form_payload(&setup, &properties, flags);
        assert!(!data.to_string().contains("hunter2"), "{data}");
        for (index, (id, _, label)) in fields.iter().enumerate() {
            assert_eq!(data["fields"][index]["label"], *if flags.is_empty() { label } else { id });
        }
    }
}

#[test]
fn a_form_above_the_size_limit_goes_to_the_terminal_without_its_fields() {
    let setup = HookFixture::new("claude-code");
    for (count, kind) in [(8, "form"), (9, "input")] {
        let properties = (0..count).map(|id| (id.to_string(), json!({"description": "word ".repeat(6000)})));
        let data = form_payload(&setup, &properties.collect(), &["--capture=full"]);
        let is_too_large = data["terminal_reason"] == "The request is too large to show in full.";
        assert_eq!((&data["kind"], is_too_large), (&json!(kind), data["fields"].is_null()));
    }
}
