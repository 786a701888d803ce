//! Answering an agent's questions and sending commands from the watch page.
//!
//! The user can answer again if the agent rejects an answer, or does not acknowledge it within 10 seconds or its
//! `ack_window_ms` (at most 60 seconds). A repeated unacknowledged answer keeps its command id, so the agent can
//! recognize it.

mod entries;
#[cfg(feature = "client")]
mod invisible_characters;
#[cfg(feature = "client")]
mod mcp_forms;
mod outcomes;

use serde_json::{Value, json};

use super::{STOP_CLOCK, permission_data, question_asked_now, wait_for_element_count};
use crate::support::chromium::Chromium;
use crate::support::devtools::Page;
use crate::support::*;

const ACCEPTS_ALL: &str = r#"{"control":{"ack_window_ms":60000,
    "accepts":["control.pause","control.resume","control.cancel","control.attention.respond"]}}"#;
/// The centre of every button of every question.
const BUTTONS: &str =
    "[...document.querySelectorAll('.choices button')].map((button) => button.getBoundingClientRect())
    .map(({ x, y, width, height }) => [x + width / 2, y + height / 2])";

/// The agent of the session `s1`.
struct Agent {
    ws: Ws,
    seq: u64,
    received: Vec<String>,
}

impl Agent {
    fn connect(relay: &Relay, capabilities: &str, seq: u64) -> Self {
        let mut agent = Self {
            ws: Ws::connect_with_capabilities(relay, "emitter", "coder", capabilities),
            seq,
            received: Vec::new(),
        };
        agent.emit_event("progress.status", ("subject", "connected"), json!({}));
        agent
    }

    /// Emits an event. Fails if the page has sent a command that the test did not expect.
    #[track_caller]
    fn emit_event(&mut self, kind: &str, (attribute, value): (&str, &str), data: Value) {
        self.seq += 1;
        self.ws
            .send_text(event("s1", self.seq).kind(kind).string_field(attribute, value).data(&data.to_string()).build());
        self.ws.sync_with_ping();
    }

    #[track_caller]
    fn receive_command(&mut self) -> Value {
        let command = self.ws.read_json();
        self.received.push(command.to_string());
        command
    }

    #[track_caller]
    fn acknowledge_command(&mut self, command: &Value) {
        self.emit_event("control.accepted", ("cause", command["id"].as_str().unwrap()), json!({}));
    }
}

/// Starts a relay with a token, and opens the session `s1` in a browser.
fn open_session_page() -> (Relay, Page) {
    let program = Chromium::find_headless_shell();
    let relay = Relay::start(|options| {
        options.token("sesame");
    });
    let mut page = Page::open(&program, &relay, &format!("http://{}/#token=sesame&session=s1", relay.address()));
    page.wait_for_text("#link", "live");
    (relay, page)
}

#[track_caller]
fn wait_for_enabled_button_count(page: &mut Page, count: usize) {
    wait_for_element_count(page, ".choices button:enabled", count);
}

/// Arrows in the margin mark wrapped lines. Buttons ignore clicks for 0.8 seconds after they appear or move.
#[test]
#[ignore = "needs Chromium"]
fn prompts_are_shown_whole_and_a_repeated_click_answers_no_other_question() {
    let (relay, mut page) = open_session_page();
    let mut agent = Agent::connect(&relay, ACCEPTS_ALL, 0);
    relay.publish(&[event("newer", 1).string_field("time", "2026-04-01T12:00:00Z").build()]);
    for width in [1280, 390] {
        page.resize(width, 1200);
        let first = format!("first-{width}");
        let second = format!("second-{width}");
        let long = "x".repeat(400);
        agent.emit_event("attention.requested", ("id", &first), permission_data("echo hi\nrm -rf build"));
        let hidden = format!("<b>a\u{202e}b\u{200b}\r\t\u{a0}\u{e0041}  {long}!\n\n\n\nend");
        agent.emit_event("attention.requested", ("id", &second), permission_data(&hidden));
        wait_for_enabled_button_count(&mut page, 4);
        assert_eq!(
            page.evaluate_js("[...document.querySelectorAll('.question pre')].map((prompt) => prompt.textContent)"),
            json!([
                "echo hi\nrm -rf build",
                format!("<b>a⟨U+202E⟩b⟨U+200B⟩⟨U+000D⟩\t⟨U+00A0⟩⟨U+E0041⟩  {long}!\n\n\n↵\nend")
            ])
        );
        page.wait_for_text("#sessions li:first-child", "2 questions waiting");

        // The user clicks the same spot before and after each step of the agent's reaction.
        wait_for_element_count(&mut page, ".moving", 0);
        let buttons = page.evaluate_js(BUTTONS);
        page.click_at(&buttons[0]);
        assert_eq!(page.evaluate_js("document.querySelectorAll('.choices button:disabled').length"), 2);
        page.click_at(&buttons[0]);
        let command = agent.receive_command();
        assert_eq!((&command["subject"], &command["data"]), (&json!(first), &json!({"answer": {"option": "allow"}})));
        agent.acknowledge_command(&command);
        page.wait_for_text(".question .status", "Allow: accepted by coder");
        assert_eq!(page.evaluate_js(BUTTONS), buttons);
        // What a click on each button would hit at the moment when the answered card collapses.
        page.evaluate_js(&format!(
            "new MutationObserver((_, observer) => {{
               window.hit = {BUTTONS}.map(([x, y]) => document.elementFromPoint(x, y).localName);
               observer.disconnect();
             }}).observe(document.querySelector('#answered'), {{ childList: true }})"
        ));
        agent.emit_event("attention.answered", ("subject", &first), command["data"].clone());
        agent.emit_event("attention.resolved", ("subject", &first), json!({"resolution": "answered"}));
        // Neither a redelivered request nor the end of an unrelated run changes which questions are open.
        agent.emit_event("attention.requested", ("id", &first), permission_data("again"));
        agent.emit_event("run.finished", ("run", &first), json!({}));
        page.wait_for_text("#spans .run", &first);
        page.wait_for_text(".question .status", "Answered: Allow.");
        page.wait_for_text("#sessions li:first-child", "1 question waiting");
        assert_eq!(page.evaluate_js("document.title"), "(1) aep-relay");
        assert_eq!(page.evaluate_js("hit"), json!(["div", "div"]));

        agent.emit_event("attention.timeout", ("subject", &second), json!({}));
        page.wait_for_text(".question .status", "timed out");
        page.wait_for_text("#sessions li:first-child", "newer");
        assert_eq!(page.evaluate_js("document.title"), "aep-relay");
        page.click_element_with_text("#tidy", "Hide answered");
        wait_for_element_count(&mut page, ".question", 0);
    }

    // When the last card of a scrolled list closes, the cards above it slide under the pointer.
    page.resize(1280, 800);
    for id in ["a", "b", "c", "d", "e"] {
        agent.emit_event("attention.requested", ("id", id), permission_data(id));
    }
    wait_for_enabled_button_count(&mut page, 10);
    page.evaluate_js("document.querySelector('#questions .question:last-child button').focus()");
    wait_for_element_count(&mut page, ".moving", 0);
    page.evaluate_js(
        "new MutationObserver((_, observer) => {
           window.guarded = document.querySelectorAll('#questions .moving').length;
           observer.disconnect();
         }).observe(document.querySelector('#answered'), { childList: true })",
    );
    agent.emit_event("attention.resolved", ("subject", "e"), json!({}));
    wait_for_element_count(&mut page, "#questions .question", 4);
    wait_for_enabled_button_count(&mut page, 8);
    assert_eq!(page.evaluate_js("guarded"), 4);
    assert_eq!(page.evaluate_js("document.activeElement.matches('#questions .question:last-child')"), true);
    schemas::assert_events_valid(&agent.received);
    assert_eq!(page.take_browser_errors(), Vec::<String>::new());
}

#[test]
#[ignore = "needs Chromium"]
fn forms_text_answers_and_commands_match_the_schemas() {
    let (relay, mut page) = open_session_page();
    let mut agent = Agent::connect(&relay, ACCEPTS_ALL, 0);
    let choices = |a: &str, b: &str| json!([{"id": "1", "label": a}, {"id": "2", "label": b}]);
    let fields = json!([
        {"id": "name", "type": "string", "label": "Name", "required": true},
        {"id": "count", "type": "number", "label": "Replicas", "min": 0, "max": 5},
        {"id": "staged", "type": "boolean", "label": "Stage first?", "required": true},
        {"id": "regions", "type": "select", "label": "Regions", "multi": true, "choices": choices("east", "west")},
        {"id": "db", "type": "select", "label": "Database", "other": true, "choices": choices("SQLite", "Redis")},
        {"id": "note", "type": "string", "label": "Note"},
    ]);
    agent.emit_event(
        "attention.requested",
        ("id", "form"),
        json!({"kind": "form", "prompt": "Deploy\nit?", "fields": fields}),
    );
    wait_for_enabled_button_count(&mut page, 1);
    page.fill_input(".question textarea", "billing");
    // Nothing is sent while a required field is empty or a number is out of range.
    page.click_element_with_text(".question button", "Send answer");
    page.fill_input(".question .field input", "6");
    for label in ["No", "east", "west", "SQLite"] {
        page.click_element_with_text(".question .choices label", label);
    }
    page.click_element_with_text(".question button", "Send answer");
    page.fill_input(".question .field input", "0");
    page.fill_input(".question .other", "MariaDB");
    page.screenshot_and_check_accessibility("watch-form");
    page.click_element_with_text(".question button", "Send answer");
    let rejected = agent.receive_command();
    let values = json!({"name": "billing", "count": 0, "staged": false, "regions": ["1", "2"], "db": "MariaDB"});
    assert_eq!(rejected["data"], json!({"answer": {"values": values}}));

    // A rejected form keeps its values and can be corrected.
    let reason = json!({"reason": "invalid", "detail": "unknown database"});
    agent.emit_event("control.rejected", ("cause", rejected["id"].as_str().unwrap()), reason);
    page.wait_for_text(".question .status", "unknown database");
    page.click_element_with_text(".question .choices label", "Redis");
    page.click_element_with_text(".question button", "Send answer");
    let corrected = agent.receive_command();
    assert_eq!(corrected["data"]["answer"]["values"]["db"], "2");
    agent.acknowledge_command(&corrected);

    agent.emit_event("attention.requested", ("id", "input"), json!({"kind": "input", "prompt": "Which branch?"}));
    wait_for_enabled_button_count(&mut page, 1);
    page.fill_input(".field textarea:enabled", "secret\nbranch");
    page.click_element_with_text(".question button:enabled", "Send answer");
    assert_eq!(agent.receive_command()["data"], json!({"answer": {"text": "secret\nbranch"}}));

    // A request with options takes text too, alone or as the reason for an option.
    for (id, kind, answer) in [
        ("text", "review", json!({"text": "no secrets"})),
        ("both", "permission", json!({"option": "deny", "text": "no secrets"})),
    ] {
        let mut data = permission_data("May I?");
        data["kind"] = json!(kind);
        agent.emit_event("attention.requested", ("id", id), data);
        wait_for_enabled_button_count(&mut page, 2);
        page.fill_input(".question .reply:enabled", "no secrets");
        if id == "text" {
            page.type_and_submit("no secrets")
        } else {
            page.click_element_with_text(".question button:enabled", "Deny")
        }
        assert_eq!(agent.receive_command()["data"]["answer"], answer);
    }
    let mut observer = Sse::open(&relay, "/stream?live=0&capture=metadata");
    let seen = format!("{:?}", std::iter::from_fn(|| observer.next_message_or_end()).collect::<Vec<_>>());
    assert!(seen.contains("staged") && !seen.contains("billing") && !seen.contains("secret"), "{seen}");

    for (label, kind) in [("Pause agent", "control.pause"), ("Resume agent", "control.resume")] {
        page.click_element_with_text("#commands button", label);
        assert_eq!(agent.receive_command()["type"], kind);
    }
    for (scope, run) in [("session", Value::Null), ("run", json!("r1"))] {
        page.click_element_with_text("#commands button", &format!("Cancel {scope}"));
        page.click_element_with_text("#commands button", "Really cancel?");
        let command = agent.receive_command();
        assert_eq!((&command["data"], &command["run"]), (&json!({"scope": scope}), &run));
        agent.emit_event("run.started", ("run", "r1"), json!({}));
    }
    schemas::assert_events_valid(&agent.received);
    assert_eq!(page.take_browser_errors(), Vec::<String>::new());
}

#[test]
#[ignore = "needs Chromium"]
fn a_question_that_cannot_be_answered_says_why() {
    let (relay, mut page) = open_session_page();
    let ask = |seq, data: Value| question_asked_now("s1", seq).data(&data.to_string()).build();
    let expect = |page: &mut Page, reason: &str| {
        page.wait_for_text(".question .status", reason);
        wait_for_enabled_button_count(page, 0);
    };
    relay.publish(&[
        ask(1, permission_data("May I?")),
        ask(2, json!({"kind": "auth", "prompt": "Sign in", "respond_via": ["oob"]})),
        ask(3, permission_data(&"x".repeat(1_000_001))),
    ]);
    for reason in ["No agent is connected", "the agent's own interface", "too large to show in full"] {
        expect(&mut page, reason);
    }
    let deaf = Agent::connect(&relay, r#"{"control":{"accepts":[]}}"#, 10);
    expect(&mut page, "coder does not accept control.attention.respond");
    let mut agent = Agent::connect(&relay, &ACCEPTS_ALL.replace("60000", "100"), 20);
    expect(&mut page, "Several agents serve this session");
    deaf.ws.close();

    // An answer that is not acknowledged can be repeated, with the same id.
    page.evaluate_js(&format!("addEventListener('click', {STOP_CLOCK}, true)"));
    page.click_element_with_text(".question button:enabled", "Deny");
    page.wait_for_text(".question .status", "Deny: not confirmed");
    page.click_element_with_text(".question button:enabled", "Deny");
    assert_eq!(agent.receive_command()["id"], agent.receive_command()["id"]);

    page.click_and_wait_for_reload("#logout");
    page.wait_for_text("#login", "requires a token");
    assert_eq!(
        page.evaluate_js("Object.keys({ ...sessionStorage, ...localStorage })"),
        json!(["aep-relay sign-out /"])
    );

    let without_token = Relay::start_default();
    without_token.publish(&[ask(1, permission_data("May I?"))]);
    page.navigate_to(&format!("http://{}/#token=stale&session=s1", without_token.address()));
    expect(&mut page, "the relay has no token");
}

/// A `label`'s later lines are shown as a description.
#[test]
#[ignore = "needs Chromium"]
fn the_card_shows_every_part_of_the_question_and_its_tool_call() {
    let (relay, mut page) = open_session_page();
    let args = json!({"tool": {"name": "Write"}, "args": {"file_path": "deploy.sh", "content": "set -e\nrm -rf /srv"}});
    let data = json!({
        "kind": "permission", "prompt": "May I write?", "expires_at": "2099-06-15T12:00:00Z",
        "context": {"cwd": "/srv/app", "sandbox": {"network": true}},
        "options": [{"id": "always", "label": "Allow", "description": "and never ask again"}, {"label": "no id"}],
        "fields": [{"id": "n", "type": "number", "label": "Copies", "max": 5, "unit": "per region"}],
        "risk": "high\u{202e}",
    });
    // The tool call is older than the page of events that the session opens with.
    let mut events = vec![event("s2", 0).kind("tool.requested").id("call").data(&args.to_string()).build()];
    events.extend((1..=600).map(|seq| event("s2", seq).kind("progress.status").build()));
    let question = event("s2", 601).kind("attention.requested").string_field("cause", "call").capture("metadata");
    events.push(question.data(&data.to_string()).build());
    relay.publish(&events);
    page.click_element_with_text("#sessions button", "1 question waiting");
    for part in [
        "May I write?",
        "/srv/app",
        "networktrue",
        "and never ask again",
        "no id",
        "at most 5",
        "per region",
        "high⟨U+202E⟩",
        "deploy.sh",
        "set -e\nrm -rf /srv",
        "only metadata",
    ] {
        page.wait_for_text(".question", part);
    }
    page.wait_for_text(".question .left[title*='expires 2099-06-1']", "waiting");
    // The accessibility check is slow on hundreds of rows.
    page.fill_input("#search", "write?");
    page.wait_for_text("#loaded", "1 of 500");
    page.screenshot_and_check_accessibility("watch-details");
}

#[test]
#[ignore = "needs Chromium"]
fn a_question_expires_at_its_deadline_or_when_its_agent_restarts() {
    let (relay, mut page) = open_session_page();
    let mut agent = Agent::connect(&relay, ACCEPTS_ALL, 0);
    let mut data = permission_data("with a deadline");
    data["expires_at"] = page.evaluate_js("new Date(Date.now() + 3_600_000).toISOString()");
    agent.emit_event("attention.requested", ("id", "first"), data);
    agent.emit_event("attention.requested", ("id", "second"), permission_data("without one"));
    wait_for_enabled_button_count(&mut page, 4);

    // No event says that the deadline has passed.
    page.evaluate_js("{ const now = Date.now; Date.now = () => now() + 3_600_000 } 0");
    page.wait_for_text("#answered .status", "This question has expired.");
    page.wait_for_text("#spans .expired .label", "with a deadline");
    wait_for_enabled_button_count(&mut page, 2);

    relay.publish(&[event("s1", 0).epoch(1).kind("progress.status").build()]);
    for _ in ["live", "from history"] {
        page.wait_for_text(".question .status", "expired, because its agent restarted");
        page.wait_for_text("#spans .expired .label", "without one");
        wait_for_enabled_button_count(&mut page, 0);
        assert_eq!(page.evaluate_js("document.title"), "aep-relay");
        page.reload();
    }
}

#[test]
#[ignore = "needs Chromium"]
fn a_restart_explains_a_question_that_the_list_has_already_dropped() {
    let (relay, mut page) = open_session_page();
    let mut agent = Agent::connect(&relay, ACCEPTS_ALL, 0);
    agent.emit_event("attention.requested", ("id", "first"), permission_data("before the restart"));
    wait_for_enabled_button_count(&mut page, 2);
    // The page trusts a live request for a while, so the question must come from the list.
    page.reload();
    wait_for_enabled_button_count(&mut page, 2);

    // An empty list imitates one that overtakes the new epoch's event. Any outcome makes the page read it.
    page.evaluate_js(
        "{ const realFetch = window.fetch;
           window.fetch = async (url, options) => {
             const response = await realFetch(url, options);
             if (!String(url).includes('/questions')) return response;
             return Response.json({ ...await response.json(), questions: [] });
           } } 0",
    );
    agent.emit_event("attention.resolved", ("subject", "another"), json!({}));
    wait_for_enabled_button_count(&mut page, 0);

    relay.publish(&[event("s1", 0).epoch(1).kind("progress.status").build()]);

    page.wait_for_text(".question .status", "expired, because its agent restarted");
}
