//! What a card says about the agent's terminal: why only that can answer, that it can answer too, and that it has.

use serde_json::{Value, json};

use super::{ANSWERS_ONLY, permission_data, question_asked_now, wait_for_element_count};
use crate::support::chromium::Chromium;
use crate::support::devtools::Page;
use crate::support::*;

const PRESENCE: &str = "x.aep-relay.attention.presence";
const STATUSES: &str = "Object.fromEntries([...document.querySelectorAll('#questions .question')]
    .map((card) => [card.querySelector('a').textContent, card.querySelector('.status').textContent]))";

fn question_event(session: &str, members: &Value) -> String {
    let mut data = permission_data("May I?");
    data.as_object_mut().unwrap().extend(members.as_object().unwrap().clone());
    question_asked_now(session, 0).id("q").data(&data.to_string()).build()
}

/// Returns a later event about the question that `ask` returns.
fn follow_up_event(session: &str, seq: u64, kind: &str, data: &Value) -> String {
    question_asked_now(session, seq).kind(kind).string_field("subject", "q").data(&data.to_string()).build()
}

#[test]
#[ignore = "needs Chromium"]
fn a_card_without_buttons_gives_the_reason_live_and_after_a_reload() {
    let program = Chromium::find_headless_shell();
    let relay = Relay::start_default();
    let mut page = Page::open(&program, &relay, &format!("http://{}/", relay.address()));
    page.wait_for_text("#link", "live");
    let explained = json!({"respond_via": ["oob"], "terminal_reason": "You <b>typed."});
    let unexplained = json!({"respond_via": ["oob"]});
    let answerable = json!({"respond_via": ["control"]});
    relay.publish(&[
        question_event("asked", &explained),
        question_event("timeout", &answerable),
        follow_up_event("timeout", 1, "attention.timeout", &explained),
        question_event("resolved", &answerable),
        follow_up_event("resolved", 1, "attention.resolved", &explained),
        question_event("kept", &explained),
        follow_up_event("kept", 1, "attention.timeout", &unexplained),
        question_event("old", &unexplained),
        question_event("old timeout", &answerable),
        follow_up_event("old timeout", 1, "attention.timeout", &unexplained),
    ]);
    let given = "Waiting in the terminal. You <b>typed.";
    let expected = json!({
        "asked": given, "timeout": given, "resolved": given, "kept": given,
        "old": "Waiting in the terminal. Answer in the agent's own interface.",
        "old timeout": "Waiting in the terminal. The time to answer here has run out.",
    });
    for source in ["live", "from the list"] {
        wait_for_element_count(&mut page, "#questions .terminal", 6);
        assert_eq!(page.evaluate_js(STATUSES), expected, "{source}");
        wait_for_element_count(&mut page, "#questions :is(dl, .choices)", 0);
        page.reload();
    }
}

#[test]
#[ignore = "needs Chromium"]
fn a_question_for_page_and_terminal_keeps_its_buttons_until_the_terminal_answers() {
    let program = Chromium::find_headless_shell();
    let relay = Relay::start(|options| _ = options.token("sesame"));
    let mut page = Page::open(&program, &relay, &format!("http://{}/#token=sesame", relay.address()));
    page.wait_for_text("#link", "live");
    let mut agent = Ws::connect_with_capabilities(&relay, "emitter", "coder", ANSWERS_ONLY);
    agent.send_text(question_event("both", &json!({"respond_via": ["control", "oob"]})));
    agent.send_text(question_event("page", &json!({"respond_via": ["control"]})));
    for (seq, at_desk, words) in [(1, true, "is at the desk"), (2, false, "has left the desk")] {
        agent.send_text(follow_up_event("both", seq, PRESENCE, &json!({ "at_desk": at_desk })));
        page.wait_for_text("#log .says", words);
        wait_for_element_count(&mut page, ".choices button:enabled", 4);
        assert_eq!(page.evaluate_js(STATUSES), json!({"both": "You can also answer in the terminal.", "page": ""}));
        page.wait_for_text("#sessions [data-session=both]", "1 question waiting");
    }
    agent.send_text(follow_up_event("both", 3, "attention.resolved", &json!({"resolution": "answered", "via": "oob"})));
    page.wait_for_text("#answered .status", "Answered in the terminal.");
    agent.send_text(follow_up_event(
        "page",
        1,
        "attention.resolved",
        &json!({"resolution": "dismissed", "via": "oob"}),
    ));
    page.wait_for_text("#answered .status", "no longer waits");
    assert_eq!(page.take_browser_errors(), Vec::<String>::new());
}

#[test]
#[ignore = "needs Chromium"]
fn presence_events_change_neither_a_terminal_wait_nor_the_session_state() {
    let program = Chromium::find_headless_shell();
    let relay = Relay::start_default();
    let mut page = Page::open(&program, &relay, &format!("http://{}/", relay.address()));
    page.wait_for_text("#link", "live");
    relay.publish(&[
        question_asked_now("idle", 0).kind("run.finished").build(),
        follow_up_event("idle", 1, PRESENCE, &json!({"at_desk": true})),
        question_event("s", &json!({})),
        follow_up_event("s", 1, "attention.timeout", &json!({"respond_via": ["oob"]})),
        follow_up_event("s", 2, PRESENCE, &json!({"at_desk": true})),
        question_asked_now("s", 3).id("w").data(r#"{"prompt":"Claude waits","respond_via":["oob"]}"#).build(),
    ]);
    page.wait_for_text("#log .says", "Claude waits");
    page.wait_for_text("#sessions [data-session=idle] .activity", "idle");
    page.wait_for_text("#questions .terminal", "May I?");
    assert_eq!(page.evaluate_js("document.querySelector('#waiting').textContent"), "1 waiting");

    relay.publish(&[question_asked_now("s", 4).kind("attention.answered").string_field("subject", "w").build()]);
    page.wait_for_text("#waiting", "none waiting");
    page.wait_for_text("#answered .status", "Answered.");
}
