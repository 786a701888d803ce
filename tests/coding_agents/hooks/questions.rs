//! Questions: answers, timeouts, several at once, and hooks or relays that go away.

use super::*;

#[test]
#[ignore = "needs Python"]
fn only_an_explicit_allow_answer_grants_permission() {
    let setup = HookFixture::new("codex");
    let denied = json!({"behavior": "deny", "message": "The user denied this request."});
    for (answer, decision, recorded) in [
        (json!({"option": "allow"}), json!({"behavior": "allow"}), json!({"option": "allow"})),
        (json!({"text": " Allow "}), json!({"behavior": "allow"}), json!({"option": "allow"})),
        (json!({"option": "deny", "text": ""}), denied, json!({"option": "deny"})),
        (
            json!({"text": "yes, with token=abc"}),
            json!({"behavior": "deny", "message": "yes, with token=abc"}),
            json!({"option": "deny", "text": "yes, with token=[REDACTED:secret]"}),
        ),
    ] {
        let (hook, question) = setup.ask_question(&permission_request_input("ls"), &[]);
        for invalid in [json!({}), json!({"option": "always"}), json!({"option": true})] {
            assert_eq!(setup.send_answer_and_read_reply(&question, &invalid)["data"]["reason"], "invalid");
        }
        let other = json!({"session": "s", "id": "another question"});
        assert_eq!(setup.send_answer_and_read_reply(&other, &json!({"option": "allow"}))["type"], "control.rejected");
        setup.answer_expecting_accepted(&question, &answer);
        assert_eq!(hook.wait_for_json_output(), json!({"hookEventName": "PermissionRequest", "decision": decision}));
        let events = setup.published_events();
        let [.., answered, resolved] = events.as_slice() else { panic!("{events:?}") };
        assert_eq!((&answered["data"]["answer"], &answered["subject"]), (&recorded, &question["id"]));
        assert_eq!((&resolved["data"]["resolution"], &resolved["subject"]), (&"answered".into(), &question["id"]));
    }
    setup.assert_events_match_schemas();
}

#[test]
fn several_open_questions_are_answered_in_any_order_with_a_publish_only_token() {
    let home = TempHome::new();
    fs::write(home.0.join("agent.token"), "agent-secret").unwrap();
    let grant = format!("[[auth.token]]\nname = 'agent'\nfile = '{}/agent.token'\n", home.0.display());
    fs::write(home.0.join("relay.toml"), grant + "publish = [{ agent = 'codex' }]\n").unwrap();
    let setup = HookFixture::with_options("codex", |options| {
        options.token(TOKEN).env("AEP_CONFIG", home.0.join("relay.toml").display());
    });
    let token = format!("--token-file={}/agent.token", home.0.display());
    let asked: Vec<_> = (0..4)
        .map(|number| setup.ask_question(&permission_request_input(&format!("make {number}")), &[&token]))
        .collect();
    // The first hook started the listener, which must outlive it.
    for number in [0, 3, 1, 2] {
        setup.answer_expecting_accepted(&asked[number].1, &json!({"text": format!("not {number}")}));
    }
    for (number, (hook, _)) in asked.into_iter().enumerate() {
        assert_eq!(hook.wait_for_json_output()["decision"]["message"], format!("not {number}"));
    }
    assert!(setup.published_events().iter().zip(0..).all(|(event, seq)| event["seq"] == seq));
    wait_until("the listener has disconnected", || setup.relay.healthz_counter("connections") == 0);
}

#[test]
fn a_question_above_the_relays_size_limit_leaves_the_other_questions_open() {
    let setup = HookFixture::with_options("codex", |options| {
        options.token(TOKEN).env("AEP_MAX_BODY", 4096);
    });
    let (waiting, question) = setup.ask_question(&permission_request_input("ls"), &[]);

    setup.start_hook(&permission_request_input(&"x ".repeat(4000)), &[]).expect_no_decision("AEP_MAX_BODY");

    let allow = json!({"option": "allow"});
    wait_until("the listener has reconnected", || {
        setup.send_answer_and_read_reply(&question, &allow)["type"] == "control.accepted"
    });
    assert_eq!(waiting.wait_for_json_output()["decision"]["behavior"], "allow");
}

#[test]
fn a_text_that_is_cut_inside_an_emoji_is_unescaped_and_masked() {
    let setup = HookFixture::new("claude-code");
    let text = "echo \"a\"\ntoken=abc CUT";
    let asked = json!({"tool_name": "AskUserQuestion", "tool_input": {"questions": [{"question": text}]}});
    for input in [
        hook_input("UserPromptSubmit", json!({"prompt": text})),
        hook_input("PreToolUse", json!({"tool_name": "Bash", "tool_input": {"command": text}})),
        permission_request_input(text),
        hook_input("PermissionRequest", asked),
    ] {
        let before = setup.published_events().len();
        let input = input.to_string().replace("CUT", r"\ud83d");
        HookProcess::start(&mut setup.hook_command(&["--capture=redacted", "--wait=1ms"]), &input)
            .wait_for_stdout_and_stderr();
        let published = json!(setup.published_events()[before..]).to_string();
        let expected = json!("echo \"a\"\ntoken=[REDACTED:secret] \u{fffd}").to_string();
        assert!(published.contains(expected.trim_matches('"')), "{input}\n{published}");
    }
}

#[test]
#[ignore = "needs Python"]
fn the_prompt_shows_every_tool_argument_or_the_question_is_left_to_the_terminal() {
    let setup = HookFixture::new("claude-code");
    let arguments =
        json!({"file_path": "/etc/hosts", "content": "a\nb", "mode": {"force": true}, "x": "token=1;reboot"});
    let write = hook_input("PermissionRequest", json!({"tool_name": "Write", "tool_input": arguments, "cwd": "/srv"}));
    let (waiting, question) = setup.ask_question(&write, &["--wait=1ms"]);
    let expected = "Permission requested: Write — /etc/hosts\ncontent: a\nb\nmode: {force: true}\n\
                    x: token=[REDACTED:secret]\nWorking directory: /srv\nWarning: a masked part";
    assert!(question["data"]["prompt"].as_str().unwrap().starts_with(expected), "{question}");
    waiting.expect_no_decision("no answer arrived in time");
    assert_eq!(setup.event_types(), ["attention.requested", "attention.timeout"]);

    let (waiting, question) = setup.ask_question(&write, &["--wait=1ms", "--capture=metadata"]);
    assert_eq!(question["data"]["prompt"], "claude-code requests permission: Write");
    waiting.expect_no_decision("no answer arrived in time");

    let (waiting, question) = setup.ask_question(&permission_request_input(&"x ".repeat(200_000)), &["--capture=full"]);
    waiting.expect_no_decision("too large to show");
    assert_eq!((&question["data"]["respond_via"], &question["data"]["options"]), (&json!(["oob"]), &Value::Null));
    // The notification is about the same request, and the tool's result shows that it was settled.
    setup.run_hook(&hook_input("Notification", json!({"notification_type": "permission_prompt"})), &[]);
    setup.run_hook(&hook_input("PostToolUse", json!({"tool_name": "Bash"})), &[]);
    assert_eq!(setup.event_types()[4..], ["attention.requested", "attention.resolved", "tool.completed"]);
    setup.assert_events_match_schemas();
}

#[test]
#[ignore = "needs Python"]
fn form_answers_are_validated_and_translated_for_claude_code() {
    let setup = HookFixture::new("claude-code");
    let options = json!([{"label": "Red"}, {"label": "Blue"}]);
    let questions = json!([
        {"question": "Which?", "header": "Colour", "options": options},
        {"question": "Which others?", "multiSelect": true, "options": options},
    ]);
    let input = hook_input(
        "PermissionRequest",
        json!({"tool_name": "AskUserQuestion", "tool_input": {"questions": questions}}),
    );
    let (waiting, question) = setup.ask_question(&input, &["--capture=metadata"]);
    for invalid in [
        json!({"values": {"1": "option-1"}}),
        json!({"values": {"1": 1, "2": ["option-1"]}}),
        json!({"option": "allow"}),
    ] {
        assert_eq!(setup.send_answer_and_read_reply(&question, &invalid)["type"], "control.rejected");
    }
    setup.answer_expecting_accepted(
        &question,
        &json!({"values": {"1": "Green", "2": ["option-2", "option-1", "Teal"]}}),
    );
    let updated = json!({"questions": questions, "answers": {"Which?": "Green", "Which others?": "Blue, Red, Teal"}});
    assert_eq!(waiting.wait_for_json_output()["decision"], json!({"behavior": "allow", "updatedInput": updated}));
    let answered = setup.published_events().into_iter().find(|event| event["type"] == "attention.answered").unwrap();
    assert_eq!(
        answered["data"]["answer"],
        json!({"values": {"2": ["option-2", "option-1"]}}),
        "typed text is above metadata"
    );

    let properties = json!({"size": {"type": "integer", "maximum": 5}, "zone": {"type": "string", "enum": ["eu"]}});
    let schema = json!({"type": "object", "properties": properties, "required": ["zone"]});
    let input = hook_input(
        "Elicitation",
        json!({"mcp_server_name": "deploy", "message": "Where?", "requested_schema": schema}),
    );
    let (waiting, question) = setup.ask_question(&input, &[]);
    for invalid in [json!({"zone": "us"}), json!({"zone": "eu", "size": 6}), json!({"zone": "eu", "unknown": 1})] {
        assert_eq!(
            setup.send_answer_and_read_reply(&question, &json!({ "values": invalid }))["type"],
            "control.rejected"
        );
    }
    setup.answer_expecting_accepted(&question, &json!({"values": {"zone": "eu", "size": 5}}));
    let content = json!({"zone": "eu", "size": 5});
    assert_eq!(
        waiting.wait_for_json_output(),
        json!({"hookEventName": "Elicitation", "action": "accept", "content": content})
    );

    let (waiting, _) = setup.ask_question(&input, &[]);
    setup.run_hook(&hook_input("ElicitationResult", json!({"mcp_server_name": "deploy", "action": "decline"})), &[]);
    waiting.expect_no_decision("answered there");
    setup.assert_events_match_schemas();
}

#[test]
fn a_question_is_dismissed_when_its_hook_is_killed_or_the_agent_moves_on() {
    let setup = HookFixture::new("claude-code");
    let [(mut killed, first), (settled, _), (ended, _)] =
        ["a", "b", "c"].map(|name| setup.ask_question(&permission_request_input(name), &[]));
    killed.0.kill().unwrap();
    killed.0.wait().unwrap();
    wait_until("the killed hook's question is closed", || setup.published_events().len() == 4);
    assert_eq!(setup.send_answer_and_read_reply(&first, &json!({"option": "allow"}))["type"], "control.rejected");
    setup.run_hook(&hook_input("PostToolUse", json!({"tool_name": "Bash", "tool_input": {"command": "b"}})), &[]);
    settled.expect_no_decision("no longer waits");
    setup.run_hook(&hook_input("SessionEnd", json!({})), &[]);
    ended.expect_no_decision("no longer waits");
    let expected =
        "attention.resolved control.rejected attention.resolved tool.completed attention.resolved session.ended";
    assert_eq!(setup.event_types()[3..].join(" "), expected);
}

#[test]
fn a_question_stays_answerable_when_the_relay_crashes_and_restarts() {
    let mut setup = HookFixture::new("codex");
    let (waiting, question) = setup.ask_question(&permission_request_input("ls"), &[]);
    // The listener must have had the relay's confirmation, which a rejected answer proves.
    assert_eq!(setup.send_answer_and_read_reply(&question, &json!({}))["type"], "control.rejected");
    wait_until("the relay has confirmed the rejection", || setup.backlog_path().is_none());
    setup.relay.kill();
    setup.restart_relay(|_| {});
    wait_until("the question is published again", || setup.published_events() == [question.clone()]);
    setup.answer_expecting_accepted(&question, &json!({"option": "allow"}));
    assert_eq!(waiting.wait_for_json_output()["decision"]["behavior"], "allow");
}

#[test]
fn a_relay_without_a_token_does_not_keep_the_agent_waiting() {
    let setup = HookFixture::with_options("codex", |_| {});
    let (waiting, question) = setup.ask_question(&permission_request_input("ls"), &[]);
    waiting.expect_no_decision("the relay has no token");
    assert_eq!(question["data"]["respond_via"], json!(["oob"]));
}

#[test]
#[ignore = "needs Python"]
fn a_request_hides_its_secrets_and_shows_its_programs_and_targets() {
    let setup = HookFixture::new("codex");
    let key = "-----BEGIN PRIVATE KEY-----\nTm90QVJlYWxLZXlOb3RBUmVhbEtleQ\nWnk4dA==\n-----END PRIVATE KEY-----";
    let command = |command: Value| json!({ "command": command });
    for (arguments, shown, warns) in [
        (command(json!(format!("PRIVATE_KEY=\"{key}\" ./deploy.sh"))), " — PRIVATE_KEY=\"#\" ./deploy.sh", false),
        (command(json!("SECRET_KEY=hunter2;reboot --password hunter2")), " — SECRET_KEY=#;reboot --password #", false),
        (command(json!("GITHUB_TOKEN= ./wipe-releases.sh --all")), " — GITHUB_TOKEN= ./wipe-releases.sh --all", false),
        (command(json!("scp .env deploy@files.example.net:/in")), " — scp .env deploy@files.example.net:/in", false),
        (command(json!("TOKEN=hunter2; $TOKEN")), " — TOKEN=#; $TOKEN", true),
        (command(json!(["sh", "-c", "token=hunter2|reboot"])), r##" — ["sh", "-c", "token=#|reboot"]"##, false),
        (command(json!(["login", "--token", "hunter2", "prod"])), r##" — ["login", "--token", "#", "prod"]"##, false),
        (command(json!("*** Begin Patch\n+password: hunter2 too")), " — *** Begin Patch\n+password: #", true),
        (
            json!({"env": [{"name": "DB_PASS", "value": "hunter2"}]}),
            "\nenv: [{name: \"DB_PASS\", value: \"#\"}]",
            false,
        ),
        (json!({"auth": {"host": "db", "code": "hunter2"}}), "\nauth: #", true),
    ] {
        let members = json!({"tool_name": "Bash", "tool_input": arguments});
        setup.run_hook(&hook_input("PreToolUse", members.clone()), &["--capture=redacted"]);
        let (waiting, question) = setup.ask_question(&hook_input("PermissionRequest", members), &["--wait=1ms"]);
        waiting.expect_no_decision("no answer arrived");
        let prompt = question["data"]["prompt"].as_str().unwrap();
        let (request, warning) = prompt.split_once("\nWarning: ").unwrap_or((prompt, ""));
        assert_eq!(warning.is_empty(), !shown.contains('#'), "{prompt}");
        let expected = format!("Permission requested: Bash{}", shown.replace('#', "[REDACTED:secret]"));
        assert_eq!((request, warning.starts_with("a masked part")), (expected.as_str(), warns));
    }
    let all = Value::from(setup.published_events()).to_string();
    assert!(!all.contains("hunter2") && !all.contains("Tm90QVJl"), "{all}");
    setup.assert_events_match_schemas();
}

#[test]
#[ignore = "needs Python"]
fn a_denial_ends_the_call_that_the_question_was_about() {
    let setup = HookFixture::new("codex");
    for (id, command) in [("first", "make"), ("second", "make clean")] {
        let call = json!({"tool_name": "Bash", "tool_use_id": id, "tool_input": {"command": command}});
        setup.run_hook(&hook_input("PreToolUse", call), &[]);
    }
    let mut request = permission_request_input("make");
    request["tool_input"]["description"] = "Build?".into();
    let (waiting, question) = setup.ask_question(&request, &[]);
    setup.answer_expecting_accepted(&question, &json!({"option": "deny"}));
    assert_eq!(waiting.wait_for_json_output()["decision"]["behavior"], "deny");
    let events = setup.published_events();
    let requested = &events[0];
    let denied = events.last().unwrap();
    assert_eq!((&question["cause"], &denied["cause"]), (&requested["id"], &requested["id"]));
    assert_eq!((&denied["type"], &denied["data"]["tool"]), (&"tool.denied".into(), &requested["data"]["tool"]));
    setup.assert_events_match_schemas();
}

#[test]
#[ignore = "slow"]
fn a_question_can_be_answered_after_its_link_has_gone_silent() {
    let setup = HookFixture::new("codex");
    let wire = crate::support::proxy::Proxy::with_small_buffer(setup.relay.address());
    let (hook, question) =
        setup.ask_question(&permission_request_input("ls"), &[&format!("--url=http://{}", wire.address)]);
    let claims = || {
        let listed = setup.relay.get("/connections").json();
        listed["connections"].as_array().unwrap().iter().filter(|one| one["sessions"][0] == "s").count()
    };
    // The listener reads commands only after the relay has confirmed the question.
    assert_eq!(setup.send_answer_and_read_reply(&question, &json!({}))["type"], "control.rejected");
    wire.blackhole_connections();
    wait_until("a new connection claims the session", || claims() == 2);
    let mut page = Ws::connect_with_role(&setup.relay, "consumer", "page");
    wait_until("the old connection has lost its claim", || {
        crate::support::command_routing::fetch_roster(&mut page).len() == 1
    });
    setup.answer_expecting_accepted(&question, &json!({"option": "allow"}));
    assert_eq!(hook.wait_for_json_output()["decision"]["behavior"], "allow");
}

#[test]
#[ignore = "slow"]
fn a_question_stays_open_while_the_network_is_down() {
    assert_question_answerable_after_outage(&[]);
}

#[test]
#[ignore = "slow"]
fn a_question_stays_open_if_another_is_asked_while_the_network_is_down() {
    assert_question_answerable_after_outage(&[permission_request_input("pwd")]);
}

#[test]
#[ignore = "slow"]
fn a_question_stays_open_if_events_and_another_question_queue_up_during_an_outage() {
    let call = hook_input("PreToolUse", json!({"tool_name": "Bash", "tool_input": {"command": "pwd"}}));
    assert_question_answerable_after_outage(&[call, permission_request_input("pwd")]);
}

/// Runs a hook for each of `inputs` during the outage.
fn assert_question_answerable_after_outage(inputs: &[Value]) {
    let setup = HookFixture::new("codex");
    let wire = crate::support::proxy::Proxy::with_small_buffer(setup.relay.address());
    // The listener takes this hook's timeout, which must expire during the outage.
    let (hook, question) = setup
        .ask_question(&permission_request_input("ls"), &[&format!("--url=http://{}", wire.address), "--timeout=5s"]);
    assert_eq!(setup.send_answer_and_read_reply(&question, &json!({}))["type"], "control.rejected");
    let listeners = || setup.relay.get("/connections").json()["connections"].as_array().unwrap().clone();
    let claimant = || listeners().into_iter().find(|one| one["sessions"][0] == "s");
    let first = claimant().unwrap();
    // The listener notices the silence, and its first attempt to reconnect times out too.
    wire.hold_traffic_during(|| {
        let start = |input| {
            let hook = setup.start_hook(input, &[&format!("--url=http://{}", wire.address)]);
            std::thread::sleep(std::time::Duration::from_secs(1));
            hook
        };
        let _hooks: Vec<_> = inputs.iter().map(start).collect();
        std::thread::sleep(std::time::Duration::from_secs(22 - inputs.len() as u64));
    });
    wait_until("only a new connection claims the session", || claimant().is_some_and(|one| one != first));
    setup.answer_expecting_accepted(&question, &json!({"option": "allow"}));
    assert_eq!(hook.wait_for_json_output()["decision"]["behavior"], "allow");
}
