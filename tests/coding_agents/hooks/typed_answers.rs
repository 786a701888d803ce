//! The agent receives the choice that the user made or the text that the user typed, and never one for the other.

use super::*;

fn multiple_choice(labels: &[&str], is_multiple: bool) -> Value {
    let options: Vec<Value> = labels.iter().map(|label| json!({ "label": label })).collect();
    let questions = json!([{"question": "Which?", "options": options, "multiSelect": is_multiple}]);
    hook_input("PermissionRequest", json!({"tool_name": "AskUserQuestion", "tool_input": {"questions": questions}}))
}

fn elicitation(properties: &Value) -> Value {
    hook_input("Elicitation", json!({"message": "Deploy?", "requested_schema": {"properties": properties}}))
}

/// Answers a new question, and returns the hook's output.
#[track_caller]
fn output_for_answer(setup: &HookFixture, input: &Value, answer: &Value, flags: &[&str]) -> Value {
    let (waiting, question) = setup.ask_question(input, flags);
    setup.answer_expecting_accepted(&question, answer);
    waiting.wait_for_json_output()
}

#[test]
fn claude_code_receives_typed_text_unchanged_and_a_choice_as_its_label() {
    let setup = HookFixture::new("claude-code");
    let labels = ["5", "10", "50", "Mb", "MB", "option-1"];
    for (is_multiple, answer, received) in [
        (false, json!({"values": {"1": "3"}}), "3"),
        (false, json!({"values": {"1": "5"}}), "5"),
        (false, json!({"values": {"1": " \"é\"\n2 "}}), " \"é\"\n2 "),
        (false, json!({"values": {"1": "option-3"}}), "50"),
        (false, json!({"values": {"1": "option-7"}}), "option-7"),
        (true, json!({"values": {"1": ["option-1", "option-3", "2"]}}), "5, 50, 2"),
        (true, json!({"text": "3"}), "3"),
        (false, json!({"text": "3"}), "3"),
        (false, json!({"text": "5"}), "5"),
        (false, json!({"text": "MB"}), "MB"),
        (false, json!({"text": "mb"}), "mb"),
        (false, json!({"text": "option-1"}), "option-1"),
        (false, json!({"option": "option-1"}), "5"),
        (false, json!({"option": "MB"}), "MB"),
    ] {
        let output = output_for_answer(&setup, &multiple_choice(&labels, is_multiple), &answer, &[]);
        assert_eq!(output["decision"]["updatedInput"]["answers"]["Which?"], received, "{answer}");
    }

    // At this level, the ids stand in for the labels, and typed text is not published.
    for answer in [json!({"text": "3"}), json!({"values": {"1": "3"}})] {
        let output = output_for_answer(&setup, &multiple_choice(&labels, false), &answer, &["--capture=metadata"]);
        assert_eq!(output["decision"]["updatedInput"]["answers"]["Which?"], "3");
        let answered = setup.published_events().into_iter().rfind(|event| event["type"] == "attention.answered");
        assert_eq!(answered.unwrap()["data"]["answer"], json!({"values": {}}));
    }
}

#[test]
fn an_answer_that_could_mean_two_things_is_rejected_and_the_question_stays_open() {
    let setup = HookFixture::new("claude-code");
    let (waiting, question) = setup.ask_question(&multiple_choice(&["Ada", "Ada"], false), &[]);
    for (answer, reason) in [
        (json!({"text": "option-2"}), "the id of a choice"),
        (json!({"text": "Ada"}), "several choices"),
        (json!({"option": "2"}), "not one of the choices"),
        (json!({"option": "allow"}), "not one of the choices"),
        (json!({"option": "option-1", "text": "but ask first"}), "with values"),
        (json!({"option": "deny", "values": {"1": "option-1"}}), "only the option;"),
        (json!({"option": "cancel", "values": {"1": "option-1"}}), "only the values;"),
        (json!({"text": "but ask first", "values": {"1": "option-1"}}), "only the values;"),
        (json!({"values": {"1": "option-1", "2": "but ask first"}}), "not a field"),
    ] {
        expect_rejected(&setup, &question, &answer, reason);
    }

    setup.answer_expecting_accepted(&question, &json!({"option": "deny", "text": "Neither"}));
    assert_eq!(waiting.wait_for_json_output()["decision"], json!({"behavior": "deny", "message": "Neither"}));
}

#[track_caller]
fn expect_rejected(setup: &HookFixture, question: &Value, answer: &Value, reason: &str) {
    let reply = setup.send_answer_and_read_reply(question, answer);
    assert!(reply["type"] == "control.rejected" && reply.to_string().contains(reason), "{answer} {reply}");
}

#[test]
fn a_permission_rejects_an_entry_that_the_agent_would_not_receive() {
    for agent in ["claude-code", "codex", "qwen-code"] {
        let setup = HookFixture::new(agent);
        let (waiting, question) = setup.ask_question(&permission_request_input("rm x"), &[]);
        for answer in [
            json!({"option": "allow", "text": "only in tmp"}),
            json!({"option": "allow", "txet": "only in tmp"}),
            json!({"option": "allow", "values": {"path": "/tmp"}}),
            json!({"option": false, "text": "allow"}),
            json!({"option": "deny", "text": ["no"]}),
        ] {
            expect_rejected(&setup, &question, &answer, "would receive only");
        }

        setup.answer_expecting_accepted(&question, &json!({"option": "allow", "text": " ", "values": null}));
        assert_eq!(waiting.wait_for_json_output()["decision"]["behavior"], "allow");
    }

    let setup = HookFixture::new("claude-code");
    for answer in [json!({"option": "allow", "text": "Allow"}), json!({"option": "allow", "values": {}})] {
        let output = output_for_answer(&setup, &permission_request_input("rm x"), &answer, &[]);
        assert_eq!(output["decision"]["behavior"], "allow", "{answer}");
    }
}

#[test]
fn a_denial_for_codexs_daemon_takes_no_text_while_the_main_agent_has_no_turn() {
    let setup = HookFixture::new("codex");
    let mut request = permission_request_input("ls");
    request["agent_id"] = "helper".into();
    let (_waiting, question) = setup.ask_question(&request, &[]);
    // The reply shows that the listener has saved the question.
    expect_rejected(&setup, &question, &json!({}), "answer with");

    let path = super::session_end::session_state_files(&setup, "json").remove(0);
    let mut state: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    state["questions"][0]["is_shared"] = true.into();
    let edited = path.with_extension("edited");
    fs::write(&edited, state.to_string()).unwrap();
    fs::rename(edited, path).unwrap();

    let answer = json!({"text": "Use the mirror"});
    expect_rejected(&setup, &question, &answer, "no text can reach");
    setup.run_hook(&hook_input("UserPromptSubmit", json!({"turn_id": "main"})), &[]);
    setup.answer_expecting_accepted(&question, &answer);
}

#[test]
fn an_mcp_form_rejects_a_misspelt_field_a_value_beyond_a_limit_and_a_reason() {
    let setup = HookFixture::new("claude-code");
    let input = elicitation(&json!({"count": {"type": "integer"}, "code": {"type": "string", "maxLength": 2.0}}));
    let (waiting, question) = setup.ask_question(&input, &[]);
    for (answer, reason) in [
        (json!({"values": {"Code": "eu"}}), "not a field"),
        (json!({"values": {"code": "abc"}}), "field code"),
        (json!({"option": "deny", "text": "Not today"}), "no text can reach"),
    ] {
        expect_rejected(&setup, &question, &answer, reason);
    }

    // A JSON library would round these numbers and merge these members.
    let mut ws = Ws::connect_consumer(&setup.relay, r#"{"type":["control.accepted","control.rejected"]}"#);
    for (id, values, outcome) in [
        ("fraction", r#"{"count":9007199254740993.5}"#, "control.rejected"),
        ("exponent", r#"{"count":1e-400}"#, "control.rejected"),
        ("repeated", r#"{"count":1,"count":2}"#, "control.rejected"),
        ("short-exponent", r#"{"count":1.25e1}"#, "control.rejected"),
        ("whole", r#"{"count":1.20E+1,"code":"eu"}"#, "control.accepted"),
    ] {
        let respond = command_event("control.attention.respond", question["session"].as_str().unwrap()).id(id);
        let data = format!(r#"{{"answer":{{"values":{values}}}}}"#);
        ws.send_text(respond.string_field("subject", question["id"].as_str().unwrap()).data(&data).build());
        let reply = std::iter::repeat_with(|| ws.read_json()).find(|reply| reply["cause"] == id).unwrap();
        assert_eq!(reply["type"], outcome, "{values}");
    }
    assert_eq!(waiting.wait_for_json_output()["content"], json!({"count": 12.0, "code": "eu"}));
}

#[test]
fn text_names_the_choice_of_an_mcp_server_by_its_label_before_its_value() {
    let setup = HookFixture::new("claude-code");
    let input = elicitation(&json!({"size": {"enum": ["1", "2", "3"], "enumNames": ["2", "4", "Many"]}}));
    for (answer, received) in [
        (json!({"text": "2"}), "1"),
        (json!({"option": "2"}), "2"),
        (json!({"text": "3"}), "3"),
        (json!({"text": " many "}), "3"),
    ] {
        assert_eq!(output_for_answer(&setup, &input, &answer, &[])["content"]["size"], received, "{answer}");
    }
}

#[test]
fn an_mcp_form_publishes_ids_and_masked_labels_and_the_server_gets_the_true_names_and_values() {
    let properties = json!({
        "ada@example.org password": {"type": "string"},
        "key": {
            "oneOf": [{"const": "opensesame", "description": "Old"}, {"const": TOKEN}, {"const": "PRIVATE"}],
            "default": "opensesame",
        },
        "to": {"type": "array", "items": {"anyOf": [{"const": "opensesame", "title": "Ada"}, {"const": "PRIVATE"}]}},
    });
    for (level, labels) in [
        ("--capture=metadata", ["option-1", "option-2", "option-3"]),
        ("--capture=redacted", ["[REDACTED:secret] (1)\nOld", "[REDACTED:secret] (2)", "PRIVATE"]),
        ("--capture=full", ["opensesame\nOld", "[REDACTED:secret]", "PRIVATE"]),
    ] {
        let setup = HookFixture::new("claude-code");
        let mut questions = Sse::subscribe(&setup.relay, &[("filter", r#"{"type":"attention.requested"}"#)]);
        let mut command = setup.hook_command(&[level, "--secret-env=DEPLOY"]);
        let waiting = HookProcess::start(command.env("DEPLOY", "opensesame"), &elicitation(&properties).to_string());
        let question = questions.next_message().json();
        let choices = labels.iter().zip(1..).map(|(label, id)| json!({"id": format!("option-{id}"), "label": label}));
        assert_eq!(question["data"]["fields"][1]["choices"], choices.collect::<Value>(), "{level}");

        // A right guess of a masked value is rejected like a wrong one.
        expect_rejected(&setup, &question, &json!({"values": {"key": "opensesame"}}), "invalid");
        let values = json!({"field-1-secret": "hunter2", "key": "option-2", "to": ["option-1", "PRIVATE"]});
        setup.answer_expecting_accepted(&question, &json!({ "values": values }));
        let content = json!({"ada@example.org password": "hunter2", "key": TOKEN, "to": ["opensesame", "PRIVATE"]});
        assert_eq!(waiting.wait_for_json_output()["content"], content);

        let events = setup.published_events();
        let answered = events.iter().find(|event| event["type"] == "attention.answered").unwrap();
        assert_eq!(answered["data"]["answer"]["values"]["to"], json!(["option-1", "option-2"]));
        let lowered = Sse::replay(&setup.relay, &[("from", "all"), ("capture", "metadata")]);
        let lowered = Value::from_iter(lowered.iter().map(Message::json).filter(|event| event["seq"].is_u64()));
        let (published, lowered) = (Value::from(events).to_string(), lowered.to_string());
        assert!(!published.contains(TOKEN) && !lowered.contains("PRIVATE"), "{published}");
        for secret in ["opensesame", "ada@", "hunter2"] {
            assert_eq!(published.contains(secret), level == "--capture=full", "{secret} in {published}");
            assert!(!lowered.contains(secret), "{secret} in {lowered}");
        }
    }
}

#[test]
fn an_empty_value_and_a_value_that_looks_like_an_id_name_their_own_choice() {
    let setup = HookFixture::new("claude-code");
    let input = elicitation(&json!({"suffix": {"enum": ["option-2", "-rc", ""]}}));
    for (given, received) in [("option-3", ""), ("", ""), ("option-2", "option-2"), ("option-2_", "-rc")] {
        let output = output_for_answer(&setup, &input, &json!({"values": {"suffix": given}}), &[]);
        assert_eq!(output["content"], json!({ "suffix": received }), "{given}");
    }
}

#[test]
fn an_mcp_request_without_fields_takes_accept_or_deny_unless_it_is_no_form() {
    let setup = HookFixture::new("claude-code");
    let request = |schema: Value| hook_input("Elicitation", json!({"message": "Sure?", "requested_schema": schema}));
    let accepted = json!({"hookEventName": "Elicitation", "action": "accept", "content": {}});
    let declined = json!({"hookEventName": "Elicitation", "action": "decline"});
    for (schema, answer, output) in [
        (json!({"type": "object", "properties": {}}), json!({"option": "accept"}), &accepted),
        (json!({"type": "object", "properties": {}}), json!({"option": "deny"}), &declined),
        (json!({"type": "object"}), json!({"values": {}}), &accepted),
    ] {
        let (waiting, question) = setup.ask_question(&request(schema), &[]);
        expect_rejected(&setup, &question, &json!({"option": "allow"}), "accept or deny");
        expect_rejected(&setup, &question, &json!({"option": "accept", "text": "but wait"}), "would receive only");
        setup.answer_expecting_accepted(&question, &answer);
        assert_eq!(waiting.wait_for_json_output(), *output);
    }

    let mut opens_url = elicitation(&json!({}));
    opens_url["mode"] = "url".into();
    for input in [opens_url, request(Value::Null), request(json!({"type": "object", "oneOf": []}))] {
        setup.start_hook(&input, &[]).expect_no_decision("cannot be shown as a form");
    }
}
