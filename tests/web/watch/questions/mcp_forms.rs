//! An MCP server's form, from Claude Code's hook to the page and back.

use std::io::Write;
use std::process::{Child, Stdio};

use serde_json::{Value, json};

use super::entries::refusal;
use super::{open_session_page, wait_for_enabled_button_count};
use crate::support::temp_home::{PATIENT, TempHome};
use crate::support::*;

const ID: u64 = 1_234_567_890_123_456_789;

fn form_schema() -> Value {
    let tags = json!({"type": "string", "enum": ["red", "green", "blue"]});
    json!({"type": "object", "description": "This cannot be undone.", "required": ["a_id"], "properties": {
        "a_id": {"type": "integer", "title": "Account", "description": "WARNING: it is erased", "maximum": ID},
        "b_code": {"type": "string", "minLength": 2, "maxLength": 3, "pattern": "^.+$", "default": "eu"},
        "c_day": {"type": "string", "format": "date"},
        "d_mail": {"type": "string", "format": "email"},
        "e_site": {"type": "string", "format": "uri"},
        "f_time": {"type": "string", "format": "date-time"},
        "g_tags": {"type": "array", "items": tags, "minItems": 2, "maxItems": 2},
    }})
}

fn start_elicitation(home: &TempHome, relay: &Relay, schema: &Value) -> Child {
    let url = format!("--url=http://{}", relay.address());
    let mut command =
        home.aep_relay_command(&["hook", "claude-code", &url, PATIENT, "--wait=2m", "--capture=redacted"]);
    let mut hook = command.env("AEP_TOKEN", "sesame").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let input = json!({
        "hook_event_name": "Elicitation", "session_id": "s1", "mcp_server_name": "accounts", "message": "Erase which?",
        "requested_schema": schema,
    });
    hook.stdin.take().unwrap().write_all(input.to_string().as_bytes()).unwrap();
    hook
}

fn hook_output(hook: Child) -> Value {
    serde_json::from_slice::<Value>(&hook.wait_with_output().unwrap().stdout).unwrap()["hookSpecificOutput"].take()
}

#[test]
#[ignore = "needs Chromium"]
fn a_form_shows_its_descriptions_enforces_its_constraints_and_keeps_every_digit() {
    let home = TempHome::new();
    let (relay, mut page) = open_session_page();
    let hook = start_elicitation(&home, &relay, &form_schema());

    page.resize(390, 844);
    let limit = format!("required, a whole number, at most {ID}");
    for source in ["live", "the relay's list"] {
        for part in ["This cannot be undone.", "WARNING: it is erased", &limit, "pattern: ^.+$"] {
            page.wait_for_text(".question", part);
        }
        wait_for_enabled_button_count(&mut page, 2);
        if source == "live" {
            page.reload();
        }
    }
    assert_eq!(page.evaluate_js("document.querySelector('.question dl')"), Value::Null);

    // The hook checks the answers of other clients.
    let question = relay.get("/questions").json()["questions"][0]["event"]["id"].take();
    for values in [
        json!({"a_id": 2.5}),
        json!({"a_id": ID + 1}),
        json!({"a_id": 1, "b_code": "long"}),
        json!({"a_id": 1, "g_tags": ["red", "green", "blue"]}),
    ] {
        let mut other = Ws::connect_with_capabilities(&relay, "consumer", "other", "{}");
        other.send_text(r#"{"type":"subscribe","id":"s","filter":{"type":["control.accepted","control.rejected"]}}"#);
        let answer =
            command_event("control.attention.respond", "s1").string_field("subject", question.as_str().unwrap());
        other.send_text(answer.data(&json!({"answer": {"values": values}}).to_string()).build());
        let reply = std::iter::repeat_with(|| other.read_json()).find(|reply| reply["cause"].is_string()).unwrap();
        assert_eq!(reply["type"], "control.rejected", "{values}");
    }

    assert_eq!(refusal(&mut page), "Fill in this field.");
    let [id, above] = [ID, ID + 1].map(|number| number.to_string());
    for (field, invalid, message, valid) in [
        (1, "2.5", "Enter a whole number", "1"),
        (1, &above, "Enter at most 1234567890123456789.", &id),
        (2, "long", "at most 3 characters. This text has 4.", "abc"),
        (2, "🚀", "Enter at least 2 characters", "🚀🚀🚀"),
        (3, "2030-02-30", "Enter a date", "2030-02-28"),
        (4, "ann", "Enter an email address", "ann@example.com"),
        (5, "example.com", "Enter a URI", "https://example.com"),
        (6, "2030-02-28T10:00", "Enter a time", "2030-02-28T10:00:00+01:00"),
    ] {
        let selector = format!(".field:nth-child({field}) :is(input, textarea)");
        page.fill_input(&selector, invalid);
        let refused = refusal(&mut page);
        assert!(refused.as_str().unwrap().contains(message), "{invalid}: {refused}");
        page.fill_input(&selector, valid);
    }
    for labels in [&["red"][..], &["green", "blue"]] {
        labels.iter().for_each(|label| page.click_element_with_text(".choices label", label));
        assert_eq!(refusal(&mut page), "Select 2 choices.");
    }
    page.click_element_with_text(".choices label", "green");
    page.evaluate_js("scrollTo(0, 0)");
    page.screenshot_and_check_accessibility("watch-mcp-form");

    // An older browser cannot write a long number.
    page.evaluate_js("window.rawJSON = JSON.rawJSON; delete JSON.rawJSON");
    assert!(refusal(&mut page).as_str().unwrap().starts_with("This browser would round this number."));
    page.evaluate_js("JSON.rawJSON = rawJSON; 0");

    page.click_element_with_text(".main", "Send answer");
    page.wait_for_text(".question .status", "Answered. ✓ The agent has your answer.");
    let content = json!({
        "a_id": ID, "b_code": "🚀🚀🚀", "c_day": "2030-02-28", "d_mail": "ann@example.com",
        "e_site": "https://example.com", "f_time": "2030-02-28T10:00:00+01:00", "g_tags": ["red", "blue"],
    });
    assert_eq!(hook_output(hook)["content"], content);
}

#[test]
#[ignore = "needs Chromium"]
fn a_request_takes_an_empty_choice_single_lines_a_refusal_or_a_confirmation() {
    let home = TempHome::new();
    let (relay, mut page) = open_session_page();
    let form = json!({"type": "object", "properties": {
        "a_code": {"type": "string", "pattern": "^[a-z]+$"},
        "b_mail": {"type": "string", "format": "email"},
        "c_suffix": {"type": "string", "enum": ["-rc", ""]},
    }});
    let confirmation = json!({"type": "object", "properties": {}});
    let filled = json!({"a_code": "eu", "b_mail": "ann@example.com", "c_suffix": ""});

    for (schema, button, action, content) in [
        (&form, "Send answer", "accept", filled),
        (&form, "Decline", "decline", Value::Null),
        (&confirmation, "Accept", "accept", json!({})),
        (&confirmation, "Decline", "decline", Value::Null),
    ] {
        let hook = start_elicitation(&home, &relay, schema);
        wait_for_enabled_button_count(&mut page, 2);
        if *schema == form {
            // Enter moves on. An entry that is not valid does not prevent a refusal.
            page.fill_input(".field textarea", "e");
            page.type_and_submit("eu");
            page.type_and_submit(if button == "Decline" { "ann" } else { "ann@example.com" });
            page.click_element_with_text(".choices label", "(empty)");
        } else {
            assert_eq!(page.evaluate_js("document.querySelector('.question textarea')"), Value::Null);
            page.screenshot_and_check_accessibility("watch-mcp-confirmation");
        }

        page.click_element_with_text(".choices button", button);
        let output = hook_output(hook);
        assert_eq!((&output["action"], &output["content"]), (&json!(action), &content), "{button}");
        page.wait_until_true("the card collapses", "!document.querySelector('.question:not(.closed)')");
    }
    assert_eq!(page.take_browser_errors(), Vec::<String>::new());
}
