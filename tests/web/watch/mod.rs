//! Tests the watch page in a browser.

#[cfg(feature = "client")]
mod cells;
#[cfg(feature = "client")]
mod command_outcomes;
#[cfg(feature = "client")]
mod conversations;
#[cfg(feature = "client")]
mod current_run;
mod deep_links;
#[cfg(feature = "client")]
mod demo;
mod inbox;
mod initial_load;
#[cfg(feature = "client")]
mod input_mistakes;
#[cfg(feature = "client")]
mod layout;
mod many_sessions;
#[cfg(feature = "cluster")]
#[allow(dead_code, reason = "the cluster suite uses the rest")]
#[path = "../../cluster/nats.rs"]
mod nats;
#[cfg(feature = "client")]
mod navigation;
mod nonconforming_events;
mod open_questions;
#[cfg(feature = "client")]
mod outages;
#[cfg(feature = "client")]
mod partial_results;
mod question_cards;
mod questions;
#[cfg(feature = "client")]
mod recorded_agent_states;
mod schema_members;
#[cfg(feature = "client")]
mod session_states;
#[cfg(feature = "client")]
mod session_summary;
#[cfg(feature = "client")]
mod sign_on;
#[cfg(feature = "client")]
mod sign_out;
mod silent_sessions;
mod slow_links;
mod stored_history;
#[cfg(feature = "client")]
mod tasks;
mod terminal_questions;

use std::time::SystemTime;

use serde_json::{Value, json};

use crate::support::chromium::Chromium;
use crate::support::devtools::Page;
use crate::support::*;

const CAPABILITIES: &str = r#"{"control":{"accepts":["control.pause","control.attention.respond"]}}"#;
const ANSWERS_ONLY: &str = r#"{"control":{"ack_window_ms":60000,"accepts":["control.attention.respond"]}}"#;
/// A JavaScript function that stops `performance.now` for the rest of the current task.
///
/// The client does not send a command whose timeout has passed, which a short timeout can do within one task.
pub const STOP_CLOCK: &str = "(() => {
    const now = performance.now();
    performance.now = () => now;
    setTimeout(() => delete performance.now);
})";

/// Returns a question that is asked now. The page does not count an old one as waiting.
fn question_asked_now(session: &str, seq: u64) -> EventBuilder {
    let now = humantime::format_rfc3339_millis(SystemTime::now()).to_string();
    event(session, seq).kind("attention.requested").string_field("time", &now)
}

/// Returns the data of a question with the options Allow and Deny.
fn permission_data(prompt: &str) -> Value {
    let options = json!([{"id": "allow", "label": "Allow"}, {"id": "deny", "label": "Deny"}]);
    json!({"kind": "permission", "prompt": prompt, "options": options})
}

/// Builds the events of a run in session `s1`, with timestamps 700 ms apart.
struct RunEvents {
    times: Value,
}

impl RunEvents {
    fn starting_at_page_time(page: &mut Page) -> Self {
        let times = "Array.from({ length: 20 }, (_, seq) => new Date(Date.now() + 700 * seq).toISOString())";
        Self { times: page.evaluate_js(times) }
    }

    fn build_event(&self, kind: &str, seq: u64, data: &str) -> EventBuilder {
        let time = self.times[seq as usize].as_str().unwrap();
        event("s1", seq).kind(kind).string_field("time", time).string_field("run", "r1").data(data)
    }
}

/// Waits until exactly `count` elements match the selector.
#[track_caller]
fn wait_for_element_count(page: &mut Page, selector: &str, count: usize) {
    let expression = format!("document.querySelectorAll({}).length === {count}", Value::from(selector));
    page.wait_until_true(&format!("{count} of {selector}"), &expression);
}

/// Returns the types of the listed events, newest first.
fn listed_events(page: &mut Page) -> Vec<String> {
    let types = "[...document.querySelectorAll('#log summary .type')].map((type) => type.textContent)";
    page.evaluate_js(types).as_array().unwrap().iter().map(|text| text.as_str().unwrap().to_owned()).collect()
}

/// Reads the agent's next command, acknowledges it and returns it.
#[track_caller]
fn accept_next_command(agent: &mut Ws, run: &RunEvents, seq: u64) -> Value {
    let command = agent.read_json();
    let cause = command["id"].as_str().expect("a command");
    agent.send_text(run.build_event("control.accepted", seq, "{}").string_field("cause", cause).build());
    command
}

/// The event list starts with the five most recently active sessions, and adds all new events.
#[test]
#[ignore = "needs Chromium"]
fn the_watch_page_shows_a_run_from_its_first_event_and_sends_a_command() {
    let program = Chromium::find_headless_shell();
    let mut relay = Relay::start(|options| {
        options.token("sesame");
    });
    let port = relay.address().port();
    let mut page = Page::open(&program, &relay, &format!("http://127.0.0.1:{port}/"));

    // The token field has the focus, so signing in needs only the keyboard.
    page.wait_until_true("the token is asked for", "document.activeElement.id === 'token'");
    page.screenshot_and_check_accessibility("watch-token");
    page.type_and_submit("open sesame");
    page.wait_for_text("#denied", "rejected this token");
    page.type_and_submit("sesame");

    // The example command that the page shows for an empty relay must work.
    page.wait_for_text("#first", "Nothing has been published yet");
    page.screenshot_and_check_accessibility("watch-empty");
    let run = RunEvents::starting_at_page_time(&mut page);
    let line = page.evaluate_js("document.querySelector('#hello').textContent");
    require::program_path("curl");
    let output = tool::command_with_relay_env("sh", &relay)
        .args(["-c", line.as_str().unwrap()])
        .env("AEP_TOKEN", "sesame")
        .output();
    assert_eq!(String::from_utf8(output.unwrap().stdout).unwrap(), r#"{"accepted":1}"#, "{line}");
    page.wait_for_text("#log .type", "run.started");
    page.wait_for_text("#sessions .name", "s1");

    // Follow one session.
    let tool = |name: &str, id: &str, more: &str| format!(r#"{{"tool":{{"name":"{name}","call_id":"{id}"}}{more}}}"#);
    relay.publish(&[
        run.build_event("tool.requested", 2, &tool("Read", "a", "")).build(),
        run.build_event("tool.completed", 3, &tool("Read", "a", r#","duration_ms":40"#)).build(),
        run.build_event("tool.requested", 4, &tool("Bash", "b", "")).build(),
        run.build_event("tool.failed", 5, &tool("Bash", "b", r#","error":{"message":"<b>exit 101</b>"}"#))
            .severity("error")
            .build(),
        run.build_event("tool.requested", 6, &tool("Edit", "c", "")).build(),
    ]);
    page.click_element_with_text("#sessions button", "s1");
    page.wait_for_text("#spans .done .label", "Read");
    page.wait_for_text("#spans .failed .label", "Bash: <b>exit 101</b>");
    page.wait_for_text("#spans .open .label", "Edit");
    page.click_element_with_text("#log summary", "exit 101");
    page.wait_for_text("#log pre", "\"call_id\": \"b\"");
    page.screenshot_and_check_accessibility("watch-session");
    page.click_element_with_text("#log summary", "exit 101");

    // Apply a filter. A reload keeps the filter, the session and the token.
    page.evaluate_js("document.querySelector('#query').focus()");
    page.type_and_submit("type=tool.* severity>=warning");
    page.wait_until_true("the filter", "document.querySelectorAll('#log summary').length === 1");
    assert_eq!(listed_events(&mut page), ["tool.failed"]);
    page.reload();
    page.wait_until_true("the filter", "document.querySelectorAll('#log summary').length === 1");
    page.wait_for_text("#spans .open .label", "Edit");
    page.evaluate_js("document.querySelector('#query').focus()");
    page.type_and_submit("severity>warning");
    page.wait_for_text("#wrong", "not a valid condition");
    page.type_and_submit("");
    page.wait_until_true("all events", "document.querySelectorAll('#log summary').length === 6");
    page.wait_for_text("#link", "live");

    // The list of all sessions loads after the page is live, and must be complete before the relay stops.
    page.click_element_with_text("#shut", "✕");
    wait_for_element_count(&mut page, "#log summary", 6);
    page.click_element_with_text("#sessions button", "s1");
    wait_for_element_count(&mut page, "#log summary", 6);
    assert_eq!(page.take_browser_errors(), Vec::<String>::new());

    // Restart the relay. One session loses some events, and another one begins.
    assert_eq!(relay.terminate().code(), Some(0));
    page.wait_for_text("#log .note", "Disconnected: the relay shut down");
    let relay = Relay::start(|options| {
        options.token("sesame").env("AEP_PORT", port);
    });
    relay.publish(&[
        run.build_event("progress.status", 9, r#"{"message":"goes on"}"#).build(),
        run.build_event("run.started", 1, "{}").string_field("session", "s2").build(),
    ]);
    page.wait_for_text("#log .note", "Reconnected after");
    page.wait_for_text("#log .note", "Gap: the relay has lost its history");
    page.wait_for_text("#log .says", "goes on");
    page.click_element_with_text("#shut", "✕");
    page.wait_for_text("#log .of", "s2");
    assert_eq!(listed_events(&mut page).len(), 8, "each event once");
    page.click_element_with_text("#sessions button", "s1");
    let refused = page.take_browser_errors();
    assert!(refused.iter().all(|text| text.contains("net::ERR_CONNECTION_REFUSED")), "{refused:?}");

    // Send a command to the session's agent, and check that its response is shown.
    let mut agent = Ws::connect_with_capabilities(&relay, "emitter", "coder", CAPABILITIES);
    let asks = r#"{"kind":"permission","prompt":"May I push?","options":[{"id":"yes","label":"Allow"},{"id":"no"}]}"#;
    agent.send_text(run.build_event("attention.requested", 10, asks).id("asks").severity("notice").build());
    page.wait_for_text(".question pre", "May I push?");
    page.click_element_with_text("#commands button", "Pause agent");
    assert_eq!(accept_next_command(&mut agent, &run, 11)["type"], "control.pause");
    page.wait_for_text("#told", "Pause agent: accepted by coder");
    page.screenshot_and_check_accessibility("watch-commands");
    page.click_element_with_text(".question button:enabled", "Allow");
    let answer = accept_next_command(&mut agent, &run, 12);
    assert_eq!((&answer["subject"], &answer["data"]["answer"]["option"]), (&"asks".into(), &"yes".into()));
    page.wait_for_text(".question .status", "Allow: accepted by coder");
    let offered = page.evaluate_js("document.querySelector('#commands').textContent.includes('Cancel')");
    assert_eq!(offered, false, "the agent takes no cancel");

    // With more events than it can show, the page keeps the newest.
    let many: Vec<String> =
        (1..=5000).map(|seq| event("many", seq).data(&format!(r#"{{"name":"{seq}"}}"#)).build()).collect();
    page.click_element_with_text("#shut", "✕");
    relay.publish(&many);
    page.wait_for_text("#log .says", "5000");
    assert_eq!(page.evaluate_js("document.querySelector('#log').childElementCount"), 500);
    assert_eq!(page.take_browser_errors(), Vec::<String>::new());
}

/// Opens 20 pages, or the number in the `OPEN_PAGES` environment variable.
#[test]
#[ignore = "needs Chromium"]
fn many_open_pages_cause_no_dropped_events() {
    let program = Chromium::find_executable();
    let pages = std::env::var("OPEN_PAGES").map_or(20, |pages| pages.parse().expect("a number of pages"));
    let relay = Relay::start_default();
    let port = relay.address().port();
    let mut page = Page::open(&program, &relay, &format!("http://127.0.0.1:{port}/"));
    page.wait_for_text("#link", "live");
    // All tabs share one origin, to which a browser opens at most six HTTP connections.
    for _ in 1..pages {
        page.open_tab(&format!("http://127.0.0.1:{port}/"));
        page.wait_for_text("#link", "live");
    }
    wait_until("each tab has one subscription", || relay.healthz_counter("subscribers") == pages);
    let mut client = Sse::open(&relay, "/stream");
    for first in (1..=3000).step_by(50) {
        let events: Vec<String> =
            (first..first + 50).map(|seq| event("s", seq).data(&format!(r#"{{"name":"{seq}"}}"#)).build()).collect();
        relay.publish(&events);
        client.expect_events(&events);
    }
    page.wait_for_text("#log .says", "3000");
    assert_eq!([relay.metric_sum("dropped", ""), relay.metric_sum("slow_consumers", "")], [0, 0]);
}
