//! A filter's matches and a run's summary are complete, or say that they are not.

use std::time::{Duration, UNIX_EPOCH};

use serde_json::json;

use super::session_summary::open_on_phone;
use super::wait_for_element_count;
use crate::support::devtools::Page;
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
    page.wait_for_text("#link", "live");

    apply_filter(&mut page, "severity>=error severity<=critical type=tool.failed");
    wait_for_counts(&mut page, "100 loaded (partial)");
    // Sessions that are not listed yet move to the front, with events that the filter hides from the page.
    relay.publish(&Vec::from_iter((0..10).map(|number| event_at(&format!("s{number}"), 4, "tool.x", 300).build())));
    // An open row holds back only live events.
    page.click_element_with_text("#log summary", "");
    page.click_element_with_text("#all", "Load all");
    wait_for_counts(&mut page, "230 loaded");
    page.wait_for_text("#total", "230");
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
    wait_for_counts(&mut page, "300 loaded (partial)");
    page.wait_for_text("#extent", "Earlier events of over 100 sessions are not loaded yet.");
    page.click_element_with_text("#all", "Load all");
    wait_for_counts(&mut page, "690 loaded");

    apply_filter(&mut page, "");
    wait_for_counts(&mut page, "25 loaded (partial)");
    page.click_element_with_text("#older", "Show older");
    wait_for_counts(&mut page, "530 loaded (partial)");
    assert_eq!(page.take_browser_errors(), Vec::<String>::new());
}

#[test]
#[ignore = "needs Chromium"]
fn the_list_of_sessions_says_what_it_may_lack_until_the_filter_changes() {
    let relay = Relay::start(|options| _ = options.env("AEP_MAX_SESSIONS", 20_000).env("AEP_BUFFER", 10));
    let publish = |prefix: &str, sessions: usize, kind: &str| {
        let events =
            Vec::from_iter((0..sessions).map(|number| event(&format!("{prefix}{number}"), 0).kind(kind).build()));
        events.chunks(1000).for_each(|batch| relay.publish(batch));
    };
    publish("busy", 1100, "tool.denied");
    publish("quiet", 10_100, "tool.completed");
    relay.publish(&Vec::from_iter((0..50).map(|seq| event("evicted", seq).kind("tool.failed").build())));
    let list_all = |page: &mut Page, total: &str| {
        page.fill_input("#find", "coder");
        page.wait_until_true(total, &format!("document.querySelector('#total').textContent === '{total}'"));
        page.fill_input("#find", "");
    };

    let mut page = open_on_phone(&relay, "filter=type%3Dtool.completed");
    page.wait_for_text("#link", "live");
    list_all(&mut page, "10,000");
    page.wait_for_text("#coverage", "keeps only 10,000 sessions");

    apply_filter(&mut page, "type=tool.failed");
    wait_for_counts(&mut page, "10 loaded (partial)");
    page.wait_for_text("#extent", "evicted");
    wait_for_element_count(&mut page, "#sessions[aria-busy=false] + #coverage:empty, #all[hidden]", 2);

    // More sessions than fit into a page move whenever the page is about to read the front again.
    page.evaluate_js(
        "const load = fetch;
         let seq = 0;
         fetch = async (url, init) => {
           if (/limit=1000/.test(url) && !/before=/.test(url)) {
             const shared = { aep: '0.1', type: 'tool.x', time: new Date(), source: 'urn:x', agent: 'coder', seq: ++seq };
             const lines = Array.from({ length: 1100 }, (_, n) => JSON.stringify({ ...shared, id: `${seq}-${n}`, session: `busy${n}` }));
             await load('/events', { method: 'POST', headers: { 'content-type': 'application/x-ndjson' }, body: lines.join('\\n') });
           }
           return load(url, init);
         }; 0",
    );
    apply_filter(&mut page, "type=tool.denied");
    list_all(&mut page, "1,100");
    page.wait_for_text("#coverage", "too many were active");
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

    for (session, seconds) in [("hours", 118 * 60), ("days", 71 * 3600)] {
        let ends = [event_at(session, 0, "run.started", 0), event_at(session, 1, "run.finished", seconds)];
        relay.publish(&ends.map(|event| event.string_field("run", "r").build()));
    }

    let mut page = open_on_phone(&relay, "session=hours");
    page.wait_for_text("#spans .run .took", "1:58 h");
    page.click_element_with_text("[data-session=days]", "");
    page.wait_for_text("#spans .run .took", "2 d 23 h");

    page.click_element_with_text("[data-session=long]", "");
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

    // Of a run with large events, it loads about 2 MB. This one was in progress at the chosen time.
    let output = json!({"result": "x".repeat(20_000)}).to_string();
    let failures = (1..=300).map(|seq| event_at("large", seq, "tool.failed", 90).data(&output));
    for event in [event_at("large", 0, "run.started", 0)].into_iter().chain(failures) {
        relay.publish(&[event.string_field("run", "r").build()]);
    }
    page.navigate_to(&format!("http://{}/?again#session=large&until=2026-01-01T00:00:00Z", relay.address()));
    page.wait_for_text("#extent", "Older events are not loaded yet.");
    page.wait_for_text("#spans .run .took", "1:30 min");
    page.wait_for_text("#line-title", "at least");
    let loaded = page.evaluate_js("parseInt(document.querySelector('#loaded').textContent)");
    assert!((100..160).contains(&loaded.as_u64().unwrap()), "{loaded}");
    assert_eq!(page.take_browser_errors(), Vec::<String>::new());

    // The notice of a download does not hide a later failure.
    page.evaluate_js("fetch = () => Promise.reject(new TypeError('offline')); 0");
    page.click_element_with_text("#download", "Download");
    page.wait_for_text("#withheld", "The download failed");
    page.click_element_with_text("#all", "Load all");
    page.wait_for_text("#withheld", "Cannot load this session's events");
}
