//! Events that the relay accepts although they violate the schemas must not break the watch page or the admin page.

use serde_json::json;

use super::{question_asked_now, wait_for_element_count};
use crate::admin_page;
use crate::support::chromium::Chromium;
use crate::support::devtools::Page;
use crate::support::*;

/// A value of each JSON type. JavaScript throws when it converts the object or the array to a string.
const VALUES: &[&str] = &[
    "null",
    "true",
    "-1e999",
    r#""""#,
    r#""__proto__""#,
    r#""\ud800""#,
    r#"{"toString":0}"#,
    r#"[null,{"toString":0}]"#,
];
const SESSIONS: &[&str] = &["__proto__", "", " a:1:2", "a\ndata: {\n\n", "*", "<img src=x>\u{202e}\u{2028}"];
const TIMES: &[&str] = &["yesterday", "2026-01-01T00:00:00.123456", "+275760-09-13T00:00:00Z", "0"];
const TYPES: &[&str] = &[
    "run.started",
    "tool.requested",
    "tool.failed",
    "constructor.started",
    "__proto__.completed",
    "tool.constructor",
    "attention.answered",
    "attention.requested",
];
const PAYLOADS: &[&str] = &[
    "@",
    r#"{"kind":@,"prompt":@,"options":@,"fields":@,"respond_via":@,"answer":@,"status":@,"duration_ms":@,"call_id":@}"#,
    r#"{"args":{"command":@},"args_redacted":@,"context":{"a":@},"expires_at":@,"label":@,"cwd":@,"prompt":@}"#,
    r#"{"options":[@,{"id":"a","label":@}],"tool":{"name":@,"call_id":@},"fields":[{"id":@,"type":@},
        {"id":"n","type":"number","min":@},{"id":"s","type":"select","label":@,"choices":@}]}"#,
];

/// Returns every combination of type, payload and value for the first session, then one question for each session.
fn nonconforming_samples() -> Vec<String> {
    let mut events = Vec::new();
    for value in VALUES {
        for (kind, payload) in TYPES.iter().flat_map(|kind| PAYLOADS.iter().map(move |payload| (kind, payload))) {
            let seq = events.len();
            let mut odd = event(SESSIONS[0], seq as u64).kind(kind).string_field("time", TIMES[seq % TIMES.len()]);
            for attribute in ["run", "step", "subject", "cause", "traceparent", "Unknown_name", "__proto__"] {
                odd = odd.json_field(attribute, value);
            }
            events.push(odd.data(&payload.replace('@', value).replace('\n', "")).build());
        }
    }
    for (index, session) in SESSIONS.iter().enumerate() {
        let name = format!("{session}!");
        let question = question_asked_now(session, 1000).id(&name).agent(&name).json_field("epoch", "null");
        events.push(question.data(&json!({"prompt": format!("last of {index}")}).to_string()).build());
    }
    events
}

#[track_caller]
fn assert_page_has_no_rendering_errors(page: &mut Page) {
    let broken = r"document.body.innerText.match(/.*(NaN|undefined|Invalid|\[object|native code|\u202e).*/)?.[0] ?? ''";
    assert_eq!(page.evaluate_js(broken), "");
    assert_eq!(page.evaluate_js("document.images.length"), 0);
    assert_eq!(page.take_browser_errors(), Vec::<String>::new());
}

#[test]
#[ignore = "needs Chromium"]
fn nonconforming_events_break_neither_the_watch_page_nor_the_admin_page() {
    let program = Chromium::find_headless_shell();
    let (relay, admin) = admin_page::start_with_admin_listener(0);
    let events = nonconforming_samples();
    let expand_all = |page: &mut Page, list: &str, count: usize| {
        page.wait_until_true("all events", &format!("document.querySelectorAll('{list} details').length === {count}"));
        page.evaluate_js(&format!("document.querySelectorAll('{list} details').forEach((row) => row.open = true)"));
        page.wait_until_true("their JSON", &format!("document.querySelectorAll('{list} pre').length === {count}"));
    };

    let mut page = Page::open(&program, &relay, &format!("http://{admin}/"));
    page.wait_until_true("the token is asked for", "document.activeElement.id === 'token'");
    page.type_and_submit("operator");
    page.click_element_with_text("#follow", "Follow");
    wait_until("the page subscribes", || relay.healthz_counter("subscribers") == 1);
    relay.publish(&events);
    expand_all(&mut page, "#tail", events.len());
    page.wait_for_text("#sessions td", "<img src=x>⟨U+202E⟩");
    assert_page_has_no_rendering_errors(&mut page);

    page.navigate_to(&format!("http://{}/", relay.address()));
    page.wait_for_text("#events-title", "loaded");
    page.wait_until_true("the title", &format!("document.title === '({}) aep-relay'", SESSIONS.len()));
    page.wait_until_true(
        "all sessions",
        &format!("document.querySelectorAll('#sessions li').length === {}", SESSIONS.len()),
    );
    wait_for_element_count(&mut page, "#sessions[aria-busy=false]", 1);
    for index in 0..SESSIONS.len() {
        page.evaluate_js(&format!("document.querySelectorAll('#sessions button')[{index}].click()"));
        page.wait_for_text(".question pre", "last of");
        page.wait_for_text("#spans .label", "last of");
        assert_page_has_no_rendering_errors(&mut page);
    }
    page.navigate_to(&format!("http://{}/?again#session=__proto__", relay.address()));
    expand_all(&mut page, "#log", events.len() + 1 - SESSIONS.len());
    page.evaluate_js("document.querySelectorAll('#spans details').forEach((row) => row.open = true)");
    page.wait_for_text("#spans pre", "aep");
    assert_page_has_no_rendering_errors(&mut page);
}
