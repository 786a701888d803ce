//! What a card says about the agent's terminal: why only that can answer, that it can answer too, and that it has.

use serde_json::{Value, json};

use super::{ANSWERS_ONLY, permission, question, wait_for_count};
use crate::chromium::Chromium;
use crate::devtools::Page;
use crate::support::*;

const PRESENCE: &str = "x.aep-relay.attention.presence";
const STATUSES: &str = "Object.fromEntries([...document.querySelectorAll('#questions .question')]
    .map((card) => [card.querySelector('a').textContent, card.querySelector('.status').textContent]))";

fn ask(session: &str, members: &Value) -> String {
    let mut data = permission("May I?");
    data.as_object_mut().unwrap().extend(members.as_object().unwrap().clone());
    question(session, 0).id("q").data(&data.to_string()).build()
}

/// Returns a later event about the question that `ask` returns.
fn follow(session: &str, seq: u64, kind: &str, data: &Value) -> String {
    question(session, seq).kind(kind).text("subject", "q").data(&data.to_string()).build()
}

#[test]
#[ignore = "needs Chromium"]
fn a_card_without_buttons_gives_the_reason_live_and_after_a_reload() {
    let program = Chromium::find();
    let relay = Relay::plain();
    let mut page = Page::open(&program, &relay, &format!("http://{}/", relay.address()));
    page.wait_for("#link", "live");
    let explained = json!({"respond_via": ["oob"], "terminal_reason": "You <b>typed."});
    let unexplained = json!({"respond_via": ["oob"]});
    let answerable = json!({"respond_via": ["control"]});
    relay.publish(&[
        ask("asked", &explained),
        ask("timeout", &answerable),
        follow("timeout", 1, "attention.timeout", &explained),
        ask("resolved", &answerable),
        follow("resolved", 1, "attention.resolved", &explained),
        ask("kept", &explained),
        follow("kept", 1, "attention.timeout", &unexplained),
        ask("old", &unexplained),
        ask("old timeout", &answerable),
        follow("old timeout", 1, "attention.timeout", &unexplained),
    ]);
    let given = "Waiting in the terminal. You <b>typed.";
    let expected = json!({
        "asked": given, "timeout": given, "resolved": given, "kept": given,
        "old": "Waiting in the terminal. Answer in the agent's own interface.",
        "old timeout": "Waiting in the terminal. The time to answer here has run out.",
    });
    for source in ["live", "from the list"] {
        wait_for_count(&mut page, "#questions .terminal", 6);
        assert_eq!(page.evaluate(STATUSES), expected, "{source}");
        wait_for_count(&mut page, "#questions :is(dl, .choices)", 0);
        page.reload();
    }
}

#[test]
#[ignore = "needs Chromium"]
fn a_question_for_both_places_keeps_its_buttons_until_the_terminal_answers() {
    let program = Chromium::find();
    let relay = Relay::start(|options| _ = options.token("sesame"));
    let mut page = Page::open(&program, &relay, &format!("http://{}/#token=sesame", relay.address()));
    page.wait_for("#link", "live");
    let mut agent = Ws::hello_with(&relay, "emitter", "coder", ANSWERS_ONLY);
    agent.text(ask("both", &json!({"respond_via": ["control", "oob"]})));
    agent.text(ask("page", &json!({"respond_via": ["control"]})));
    for (seq, at_desk, words) in [(1, true, "is at the desk"), (2, false, "has left the desk")] {
        agent.text(follow("both", seq, PRESENCE, &json!({ "at_desk": at_desk })));
        page.wait_for("#log .says", words);
        wait_for_count(&mut page, ".choices button:enabled", 4);
        assert_eq!(page.evaluate(STATUSES), json!({"both": "You can also answer in the terminal.", "page": ""}));
        page.wait_for("#sessions [data-session=both]", "1 question waiting");
    }
    agent.text(follow("both", 3, "attention.resolved", &json!({"resolution": "answered", "via": "oob"})));
    page.wait_for("#answered .status", "Answered in the terminal.");
    agent.text(follow("page", 1, "attention.resolved", &json!({"resolution": "dismissed", "via": "oob"})));
    page.wait_for("#answered .status", "no longer waits");
    assert_eq!(page.complaints(), Vec::<String>::new());
}

#[test]
#[ignore = "needs Chromium"]
fn presence_neither_ends_nor_doubles_a_wait_in_the_terminal_and_wakes_no_session() {
    let program = Chromium::find();
    let relay = Relay::plain();
    let mut page = Page::open(&program, &relay, &format!("http://{}/", relay.address()));
    page.wait_for("#link", "live");
    relay.publish(&[
        question("idle", 0).kind("run.finished").build(),
        follow("idle", 1, PRESENCE, &json!({"at_desk": true})),
        ask("s", &json!({})),
        follow("s", 1, "attention.timeout", &json!({"respond_via": ["oob"]})),
        follow("s", 2, PRESENCE, &json!({"at_desk": true})),
        question("s", 3).data(r#"{"prompt":"Claude waits","respond_via":["oob"]}"#).build(),
    ]);
    page.wait_for("#log .says", "Claude waits");
    page.wait_for("#sessions [data-session=idle] .activity", "idle");
    page.wait_for("#questions .terminal", "May I?");
    assert_eq!(page.evaluate("document.querySelector('#waiting').textContent"), "1 waiting");
}
