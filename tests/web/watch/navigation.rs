//! Moving between the list and a session with Back, Forward and the keyboard.
//!
//! After a session is selected, the browser's Back button returns to the list. The keyboard's focus moves to the
//! session, and back to its row.

use serde_json::json;

use super::session_summary::{CANCELS, open_on_phone, run_event};
use super::{permission_data, question_asked_now};
use crate::support::devtools::Page;
use crate::support::*;

#[track_caller]
fn wait_for_focus(page: &mut Page, selector: &str) {
    page.wait_until_true(selector, &format!("document.activeElement.matches({})", json!(selector)));
}

#[track_caller]
fn go_back_to_list(page: &mut Page) {
    page.evaluate_js("history.back()");
    page.wait_until_true("the list", "document.querySelector('#line').hidden && !location.hash");
}

fn press_key(page: &mut Page, key: &str, code: u8) {
    for kind in ["keyDown", "keyUp"] {
        let event = json!({"type": kind, "key": key, "windowsVirtualKeyCode": code, "text": char::from(code)});
        page.call_devtools_method("Input.dispatchKeyEvent", event);
    }
}

#[test]
#[ignore = "needs Chromium"]
fn back_returns_to_the_list_and_no_history_entry_has_the_token() {
    let relay = Relay::start(|options| _ = options.token("sesame"));
    let question = question_asked_now("beta", 0).id("q").data(&permission_data("May I?").to_string());
    relay.publish(&[event("alpha", 0).build(), question.build()]);
    let mut page = open_on_phone(&relay, "token=sesame");
    page.evaluate_js("window.isSameDocument = true");

    page.click_element_with_text("#sessions button", "beta");
    page.click_element_with_text("#sessions button", "alpha");
    go_back_to_list(&mut page);
    wait_for_focus(&mut page, "[data-session=alpha]");
    page.evaluate_js("history.forward()");
    page.wait_for_text("#line-title", "alpha");
    assert_eq!(page.evaluate_js("window.isSameDocument"), true);

    page.reload();
    page.wait_for_text("#line-title", "alpha");
    go_back_to_list(&mut page);

    // A pasted link differs only after the #.
    page.navigate_to(&format!("http://{}/#token=sesame&session=beta&question=q", relay.address()));
    wait_for_focus(&mut page, ".question");
    page.click_element_with_text("#shut", "✕");
    page.evaluate_js("history.back()");
    page.wait_for_text("#line-title", "beta");
    assert_eq!(page.evaluate_js("location.hash"), "#session=beta&question=q");

    page.click_element_with_text("#sessions button", "alpha");
    go_back_to_list(&mut page);

    let history = page.call_devtools_method("Page.getNavigationHistory", json!({}));
    for entry in history["entries"].as_array().unwrap() {
        assert!(!entry["url"].to_string().contains("sesame"), "{entry}");
    }
}

#[test]
#[ignore = "needs Chromium"]
fn selecting_a_session_moves_the_focus_to_it_and_new_events_do_not() {
    let relay = Relay::start(|options| _ = options.token("sesame"));
    relay.publish(&Vec::from_iter((0..35).map(|number| event(&format!("other{number}"), 0).build())));
    let mut agent = Ws::connect_with_capabilities(&relay, "emitter", "codex", CANCELS);
    agent.send_text(run_event(0, "run.started", "a", &json!({"prompt": "Fix the typo"})));
    agent.sync_with_ping();
    let mut page = open_on_phone(&relay, "token=sesame");
    page.wait_for_text("[data-session=s]", "Fix the typo");
    page.evaluate_js("document.querySelector('[data-session=s]').focus()");

    for (width, tabs) in [(390, 2), (1280, 3)] {
        page.resize(width, 800);
        press_key(&mut page, "Enter", b'\r');
        wait_for_focus(&mut page, "#line-title");

        page.wait_for_text("#commands button", "Cancel run");
        for _ in 0..tabs {
            press_key(&mut page, "Tab", b'\t');
        }
        wait_for_focus(&mut page, "#commands button");

        page.click_element_with_text("#shut", "✕");
        wait_for_focus(&mut page, "[data-session=s]");
    }

    press_key(&mut page, "Enter", b'\r');
    page.fill_input("#find", "codex");
    agent.send_text(run_event(1, "run.started", "b", &json!({"prompt": "/goal Move all users"})));
    agent.send_text(run_event(2, "attention.requested", "b", &permission_data("drop table")));
    page.wait_for_text("#task", "Move all users");
    page.wait_for_text(".question", "drop table");
    assert_eq!(page.evaluate_js("document.activeElement.id"), "find");
}
