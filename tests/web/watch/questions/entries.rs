//! The agent receives exactly what the user has entered.

use serde_json::{Value, json};

use super::{ACCEPTS_ALL, Agent, open_session_page, permission_data, wait_for_enabled_button_count};
use crate::support::devtools::Page;

/// Presses "Send answer", and returns the message of the control that keeps the form from being sent.
#[track_caller]
pub(super) fn refusal(page: &mut Page) -> Value {
    page.click_element_with_text(".main:enabled", "Send answer");
    page.evaluate_js("document.activeElement.validationMessage")
}

/// Asks a question, lets the user `act`, and returns the answer. The question then closes.
#[track_caller]
fn answer_to(agent: &mut Agent, page: &mut Page, data: Value, act: impl FnOnce(&mut Page)) -> Value {
    let id = format!("q{}", agent.seq);
    agent.emit_event("attention.requested", ("id", &id), data);
    page.wait_until_true("the buttons", "document.querySelector('.choices button:enabled')");
    act(page);

    let mut command = agent.receive_command();
    let has_text = command["data"].to_string().contains("typed");
    assert_eq!(command["capture"], if has_text { "full" } else { "metadata" }, "{command}");
    agent.acknowledge_command(&command);
    agent.emit_event("attention.answered", ("subject", &id), command["data"].clone());
    page.wait_until_true("the card collapses", "!document.querySelector('.question:not(.closed)')");
    command["data"]["answer"].take()
}

#[test]
#[ignore = "needs Chromium"]
fn every_entry_is_sent_unchanged_with_any_button() {
    let (relay, mut page) = open_session_page();
    let mut agent = Agent::connect(&relay, ACCEPTS_ALL, 0);
    let options = json!([{"id": "go", "label": "Go\nDeploys to every region"}, {"id": "stop", "label": "Stop"}]);
    let text = " typed\n\ton two lines 🚀 ";

    for (kind, selector) in [("input", ".field textarea"), ("review", ".reply")] {
        page.resize(390, 844);
        let data = json!({"kind": kind, "prompt": "Deploy?", "options": options});
        let answer = answer_to(&mut agent, &mut page, data, |page| {
            let width = page.evaluate_js(&format!("document.querySelector('{selector}').offsetWidth"));
            assert!(width.as_u64().unwrap() > 300, "{kind}: {width}");
            page.fill_input(selector, text);
            if kind == "review" {
                page.screenshot_and_check_accessibility("watch-reply");
            }
            page.click_element_with_text(".choices button", "Stop");
        });
        assert_eq!(answer, json!({"option": "stop", "text": text}));
    }

    // An option needs no required field, but it is not sent without an entry that is invalid.
    page.resize(390, 844);
    let fields = json!([
        {"id": "note", "type": "string", "label": "Note"},
        {"id": "count", "type": "number", "label": "Count"},
        {"id": "name", "type": "string", "label": "Name", "required": true},
    ]);
    let form = json!({"kind": "form", "prompt": "Deploy?", "fields": fields, "options": options});
    let answer = answer_to(&mut agent, &mut page, form.clone(), |page| {
        let has_hint = "document.querySelector('.entries-hint').checkVisibility({ visibilityProperty: true })";
        assert_eq!(page.evaluate_js(has_hint), false);
        page.fill_input(".field textarea", text);
        assert_eq!(page.evaluate_js(has_hint), true);
        page.screenshot_and_check_accessibility("watch-form-options");
        page.fill_input(".field input", "1,5");
        page.click_element_with_text(".choices button", "Stop");
        assert_eq!(
            page.evaluate_js("document.activeElement.validationMessage"),
            "Enter a number, such as 1500 or 2.5. Or clear this field to answer without it."
        );
        assert_eq!(refusal(page), "Enter a number, such as 1500 or 2.5.");
        page.fill_input(".field input", "+.5");
        page.click_element_with_text(".choices button", "Stop");
    });
    assert_eq!(answer, json!({"option": "stop", "values": {"note": text, "count": 0.5}}));
    let answer = answer_to(&mut agent, &mut page, form, |page| {
        page.fill_input(".field input", " ");
        page.click_element_with_text(".choices button", "Stop");
    });
    assert_eq!(answer, json!({"option": "stop"}));

    // An input method types full-width digits, and confirms them with Enter.
    let fields = json!([
        {"id": "count", "type": "number", "label": "Count"},
        {"id": "branch", "type": "select", "other": true, "choices": [{"id": "typed", "label": "Typed"}]},
    ]);
    let answer = answer_to(&mut agent, &mut page, json!({"kind": "form", "fields": fields}), |page| {
        page.fill_input(".field input", "10²");
        assert_eq!(refusal(page), "Enter a number, such as 1500 or 2.5.");
        for (selector, entry) in [(".field input", "－１２．５"), (".other", "typed")] {
            page.fill_input(selector, entry);
            for mark in ["isComposing: true", "keyCode: 229"] {
                let is_ignored = page.evaluate_js(&format!(
                    "document.activeElement.dispatchEvent(
                       new KeyboardEvent('keydown', {{ key: 'Enter', bubbles: true, cancelable: true, {mark} }})
                     ) && document.activeElement.matches('{selector}')"
                ));
                assert_eq!(is_ignored, true, "{selector}, {mark}");
            }
        }
        // The text differs from the label of the choice with this id only in case.
        page.click_element_with_text(".main", "Send answer");
    });
    assert_eq!(answer, json!({"values": {"count": -12.5, "branch": "typed"}}));

    // Enter moves on, and text that the agent would take for a choice is not sent.
    let choices = json!([{"id": "1", "label": "5"}, {"id": "2", "label": "10"}, {"id": "3", "label": "50"}]);
    let fields = json!([
        {"id": "replicas", "type": "select", "label": "Replicas", "other": true, "choices": choices},
        {"id": "count", "type": "number", "label": "Count"},
        {"id": "note", "type": "string", "label": "Note"},
    ]);
    let answer = answer_to(&mut agent, &mut page, json!({"kind": "form", "fields": fields}), |page| {
        page.fill_input(".other", "3");
        assert_eq!(refusal(page), "The agent would take this text for the choice “50”. Add a word to it.");
        for entry in ["3, typed", "7", "last"] {
            page.type_and_submit(entry);
        }
        page.click_element_with_text(".main", "Send answer");
    });
    assert_eq!(answer, json!({"values": {"replicas": "3, typed", "count": 7, "note": "last\n"}}));

    // Both entries cannot be sent under one id.
    let twins = json!([{"id": "a", "type": "string", "label": "From"}, {"id": "a", "type": "string", "label": "To"}]);
    agent.emit_event("attention.requested", ("id", "twins"), json!({"kind": "form", "fields": twins}));
    page.wait_for_text(".question .status", "Two fields of this form have the same id");
    wait_for_enabled_button_count(&mut page, 0);

    // The numbers that the user approves keep their digits too.
    let id = 1_234_567_890_123_456_789_u64;
    agent.emit_event("tool.requested", ("id", "call"), json!({"args": {"user": id, "others": [id]}}));
    agent.emit_event("attention.requested", ("cause", "call"), permission_data("Delete?"));
    page.wait_for_text(".question dl", &format!("others[{id}]user{id}"));
    assert_eq!(page.take_browser_errors(), Vec::<String>::new());
}
