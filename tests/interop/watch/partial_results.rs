//! A filter's matches and a run's summary are complete, or say that they are not.

use std::time::{Duration, UNIX_EPOCH};

use serde_json::json;

use super::session_summary::open_on_phone;
use super::wait_for_element_count;
use crate::devtools::Page;
use crate::support::*;

/// Returns an event whose time is `seconds` after a fixed time in the past.
fn event_at(session: &str, seq: u64, kind: &str, seconds: u64) -> EventBuilder {
    let time = humantime::format_rfc3339(UNIX_EPOCH + Duration::from_secs(1_750_000_000 + seconds));
    event(session, seq).kind(kind).string_field("time", &time.to_string())
}

fn apply_filter(page: &mut Page, filter: &str) {
    page.evaluate_js("document.querySelector('#query').focus()");
    page.type_and_submit(filter);
}

#[track_caller]
fn wait_for_counts(page: &mut Page, counts: &str) {
    page.wait_until_true(counts, &format!("document.querySelector('#loaded').textContent === '{counts}'"));
}

#[test]
#[ignore = "needs Chromium"]
fn a_filter_finds_its_matches_in_all_sessions_and_drops_no_condition() {
    let relay = Relay::start_default();
    // The order of the failures' times differs from the order in which their sessions are listed.
    relay.publish(&Vec::from_iter((0..230).flat_map(|number| {
        let session = format!("s{number}");
        let second = number * 7 % 230;
        let failure = event_at(&session, 0, "tool.failed", second).severity("error");
        let calls = (1..4).map(|seq| event_at(&session, seq, "tool.completed", 300).build());
        Vec::from_iter([failure.string_field("subject", &second.to_string()).build()].into_iter().chain(calls))
    })));

    let mut page = open_on_phone(&relay, "filter=severity>%3Derror+severity%3Dinfo");
    page.wait_for_text("#wrong", "“severity>=error” and “severity=info” cannot be combined");
    page.wait_for_text("#link", "not watching");

    apply_filter(&mut page, "severity>=error severity<=critical type=tool.failed");
    wait_for_counts(&mut page, "230 loaded");
    let seconds = "[...document.querySelectorAll('#log .says')].map((one) => +one.textContent)";
    assert_eq!(page.evaluate_js(seconds), json!(Vec::from_iter((0..230).rev())));
    wait_for_element_count(&mut page, "#extent:empty, #all[hidden]", 2);

    for (filter, error) in [
        ("severity=info severity>=error", "“severity=info” and"),
        ("severity>=error severity>=info", "“severity>=info” cannot"),
        ("type=tool.failed agent=coder type=tool.completed", "write alternatives as type=a,b"),
        (r#"{"type":"tool.failed","type":"tool.completed"}"#, "repeats a key"),
    ] {
        apply_filter(&mut page, filter);
        page.wait_for_text("#wrong", error);
    }

    // There are more matches than the page loads unasked.
    apply_filter(&mut page, r#"{"type":"tool.completed"}"#);
    wait_for_counts(&mut page, "510 loaded (partial)");
    page.wait_for_text("#extent", "Earlier events of over 30 sessions are not loaded yet.");
    page.click_element_with_text("#all", "Load all");
    wait_for_counts(&mut page, "690 loaded");

    apply_filter(&mut page, "");
    wait_for_counts(&mut page, "20 loaded (partial)");
    page.click_element_with_text("#older", "Show older");
    wait_for_counts(&mut page, "520 loaded (partial)");
    assert_eq!(page.take_browser_errors(), Vec::<String>::new());
}

/// Publishes a run that takes 90 seconds. One in a hundred of its calls fails, beginning with the first.
fn publish_run(relay: &Relay, session: &str, calls: u64) {
    let mut events = vec![event_at(session, 0, "run.started", 0).data(r#"{"prompt":"Migrate the tables"}"#)];
    for call in 0..calls {
        let data = json!({"tool": {"name": "Bash", "call_id": call}}).to_string();
        let end = if call.is_multiple_of(100) { "tool.failed" } else { "tool.completed" };
        events.push(event_at(session, 2 * call + 1, "tool.requested", 1).data(&data));
        events.push(event_at(session, 2 * call + 2, end, 2).data(&data));
    }
    events.push(event_at(session, 2 * calls + 1, "run.finished", 90));

    let events = Vec::from_iter(events.into_iter().map(|event| event.string_field("run", "r").build()));
    events.chunks(1000).for_each(|batch| relay.publish(batch));
}

#[test]
#[ignore = "needs Chromium"]
fn a_long_run_shows_its_duration_and_its_failures_or_says_what_is_unknown() {
    let relay = Relay::start(|options| _ = options.env("AEP_BUFFER", 5500));
    for (session, calls) in [("long", 600), ("longer", 2700), ("evicted", 2800)] {
        publish_run(&relay, session, calls);
    }

    let mut page = open_on_phone(&relay, "session=long");
    page.wait_for_text("#line-title", " · 6 failed");
    page.wait_for_text("#spans .run .took", "1:30 min");

    // The page loads 5,000 events unasked.
    page.click_element_with_text("[data-session=longer]", "");
    wait_for_counts(&mut page, "5,000 loaded (partial)");
    page.wait_for_text("#line-title", "at least 25 failed");
    page.wait_for_text("#spans .run .took", "1:30 min");
    page.wait_for_text("#spans .none", "Earlier events are not shown");
    page.click_element_with_text("#fold", "Filter and events");
    page.click_element_with_text("#all", "Load all");
    page.wait_for_text("#line-title", " · 27 failed");

    page.click_element_with_text("[data-session=evicted]", "");
    page.wait_for_text("#spans .run .took", "no start");
    page.click_element_with_text("#all", "Load all");
    wait_for_counts(&mut page, "5,500 loaded (partial)");
    page.wait_for_text("#line-title", "at least 27 failed");
    assert_eq!(page.take_browser_errors(), Vec::<String>::new());
}
