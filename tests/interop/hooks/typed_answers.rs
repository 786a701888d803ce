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
    let (waiting, question) = setup.ask_question(&multiple_choice(&["ada@example.org", "bob@example.org"], false), &[]);
    for (answer, reason) in [
        (json!({"text": "option-2"}), "the id of a choice"),
        (json!({"text": "[REDACTED:pii]"}), "several choices"),
        (json!({"option": "2"}), "not one of the choices"),
        (json!({"option": "allow"}), "not one of the choices"),
        (json!({"option": "option-1", "text": "but ask first"}), "with values"),
    ] {
        let reply = setup.send_answer_and_read_reply(&question, &answer);
        assert!(reply["type"] == "control.rejected" && reply.to_string().contains(reason), "{answer} {reply}");
    }

    setup.answer_expecting_accepted(&question, &json!({"option": "deny", "values": {"1": "option-1"}}));
    assert_eq!(waiting.wait_for_json_output()["decision"]["behavior"], "deny");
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
