//! The watch page with many sessions, long histories and recorded agents.

use std::fs;

use serde_json::{Value, json};

use super::{question_asked_now, wait_for_element_count};
use crate::support::chromium::Chromium;
use crate::support::devtools::Page;
use crate::support::proxy::Proxy;
use crate::support::*;

const PERMISSION: &str = r#"{"kind":"permission","prompt":"May I push?","options":[{"id":"allow","label":"Allow"}]}"#;

fn numbered_uuid(number: usize) -> String {
    format!("01a2af1a-297c-7d62-b404-{number:012x}")
}

/// Returns the name and the activity of each row in the session list.
fn session_rows(page: &mut Page) -> Value {
    page.evaluate_js(
        "[...document.querySelectorAll('#sessions li')]
           .map((row) => [...row.querySelectorAll('.name, .activity')].map((part) => part.textContent).join(': '))",
    )
}

/// The page lists 200 sessions at a time. With a filter, it lists only those with a matching event or an open question.
/// A filter never hides a question or a row of the timeline.
#[test]
#[ignore = "needs Chromium"]
fn every_session_and_open_question_is_listed_however_long_the_history() {
    let program = Chromium::find_headless_shell();
    let relay = Relay::start_default();
    // Each question is followed by 100 kB of tool output. The first belongs to the least recently active session.
    let output = json!({"tool": {"name": "Read"}, "result": "x".repeat(25_000)}).to_string();
    let waiting = [0, 100, 199];
    for number in 0..200 {
        let session = numbered_uuid(number);
        let label = json!({"label": format!("job {number}.")}).to_string();
        let mut events = vec![
            event(&session, 0).kind("session.started").data(&label).build(),
            question_asked_now(&session, 1).id("question").data(PERMISSION).build(),
        ];
        events.extend((2..6).map(|seq| event(&session, seq).kind("tool.completed").data(&output).build()));
        if !waiting.contains(&number) {
            events.push(event(&session, 6).kind("attention.resolved").string_field("subject", "question").build());
        }
        relay.publish(&events);
    }
    let mut page = Page::open(&program, &relay, &format!("http://{}/", relay.address()));
    page.wait_until_true("the title", "document.title === '(3) aep-relay'");
    wait_for_element_count(&mut page, "#sessions li", 200);
    wait_for_element_count(&mut page, "#sessions li.waiting:nth-child(-n + 3)", 3);
    page.click_element_with_text("#sessions .waiting button", "job 0.");
    page.wait_for_text(".question pre", "May I push?");
    page.fill_input("#find", "JOB 142.");
    wait_for_element_count(&mut page, "#sessions li", 1);

    // A filter hides neither an old question nor a new one, and the selected session's timeline stays complete.
    page.navigate_to(&format!("http://{}/?again#filter=type%3Derror.*&session={}", relay.address(), numbered_uuid(7)));
    page.wait_for_text("#link", "live");
    wait_for_element_count(&mut page, "#sessions li", 3);
    relay.publish(&[
        question_asked_now(&numbered_uuid(7), 7).data(PERMISSION).build(),
        event(&numbered_uuid(7), 8).kind("error.raised").build(),
    ]);
    wait_for_element_count(&mut page, "#sessions li.waiting", 4);
    page.wait_for_text("#spans .open .label", "May I push?");
    page.wait_for_text("#loaded", "1 of 9 loaded match");
    assert_eq!(page.take_browser_errors(), Vec::<String>::new());
}

#[test]
#[ignore = "needs Chromium"]
fn sessions_are_named_and_show_their_activity() {
    let program = Chromium::find_headless_shell();
    let relay = Relay::start_default();
    let mut page = Page::open(&program, &relay, &format!("http://{}/", relay.address()));
    let now = page.evaluate_js("new Date().toISOString()");
    let publish = |number, seq, kind, data: Value| {
        let event = event(&numbered_uuid(number), seq)
            .kind(kind)
            .string_field("time", now.as_str().unwrap())
            .string_field("run", "r");
        relay.publish(&[event.data(&data.to_string()).build()]);
    };
    publish(1, 0, "session.started", json!({"label": "Nightly audit", "cwd": "/srv/audit"}));
    publish(1, 1, "attention.requested", serde_json::from_str(PERMISSION).unwrap());
    publish(2, 0, "session.started", json!({"cwd": "/home/user/billing/"}));
    publish(2, 1, "run.started", json!({"prompt": "Fix the invoices"}));
    publish(2, 2, "tool.requested", json!({"tool": {"name": "Bash"}, "args": {"command": "cargo test"}}));
    publish(2, 3, "tool.requested", json!({"tool": {"name": "Read"}, "args_redacted": {"file_path": "src/tax.rs"}}));
    publish(2, 4, "tool.requested", json!({"tool": {"name": "shell"}, "args": {"command": ["ls", "-la"]}}));
    publish(3, 0, "run.started", json!({"prompt": "Write the\nrelease notes"}));
    publish(3, 1, "run.started", json!({"prompt": "Shorter, please"}));
    publish(3, 2, "run.finished", json!({}));
    relay.publish(&[event(&numbered_uuid(4), 0)
        .kind("session.ended")
        .string_field("time", "2021-01-01T00:00:00Z")
        .build()]);
    // An agent that has been silent for long is not working, even if its run never ended.
    relay.publish(&[event("abandoned", 0).string_field("time", "2020-01-01T00:00:00Z").build()]);
    let expected = json!([
        "Nightly audit: 1 question waiting",
        "billing: working",
        "Write the release notes: idle",
        "coder …00000004: ended",
        "abandoned: idle",
    ]);
    for _ in ["live", "from history"] {
        page.wait_for_text("#link", "live");
        wait_until("the sessions are listed", || session_rows(&mut page) == expected);
        page.click_element_with_text("#sessions button", "Fix the invoices");
        for call in ["Bash · cargo test", "Read · src/tax.rs", "shell · ls -la"] {
            page.wait_for_text("#log .says", call);
            page.wait_for_text("#spans .label", call);
        }
        page.click_element_with_text("#shut", "✕");
        page.reload();
    }
}

#[test]
#[ignore = "needs Chromium"]
fn checkouts_with_one_name_show_their_machine_and_branch() {
    let program = Chromium::find_headless_shell();
    let relay = Relay::start_default();
    for (number, machine, label) in [(1, "desk%207", "api (main)"), (2, "laptop", "api (fix)")] {
        let started = event(&format!("pay-{}", numbered_uuid(number)), 0).kind("session.started");
        let started = started.string_field("source", &format!("aep://{machine}/agent/coder"));
        relay.publish(&[started.data(&json!({ "label": label }).to_string()).build()]);
    }
    let mut page = Page::open(&program, &relay, &format!("http://{}/", relay.address()));
    page.wait_for_text("#sessions li", "coder · desk 7 · pay-…00000001");
    page.click_element_with_text("#sessions button", "api (fix)");
    page.wait_for_text("#line-title", "laptop");
}

/// The events of all sessions, and those of the selected one, may each have 64 million characters. Beyond that, the
/// oldest are removed. A list has at most 5,000 rows, and a search reaches older ones.
#[test]
#[ignore = "needs Chromium"]
fn old_events_load_on_demand_and_can_be_searched_opened_and_downloaded() {
    let program = Chromium::find_headless_shell();
    let relay = Relay::start_default();
    let call = |number: u64| {
        let tool = format!(r#""tool":{{"name":"Bash","call_id":"c{number}"}}"#);
        let args = format!(r#"{{{tool},"args":{{"command":"echo \"step-{number}.\" ]}}"}}}}"#);
        let result = format!(r#"{{{tool},"result":{{"inode":12345678901234567890,"size":1.0}}}}"#);
        let at = |seq| event("a/b", seq).string_field("time", "2025-06-15T12:00:00Z");
        [at(2 * number).kind("tool.requested").data(&args), at(2 * number + 1).kind("tool.completed").data(&result)]
    };
    let events: Vec<String> = (0..1100).flat_map(call).map(|event| event.build()).collect();
    relay.publish(&events);
    let mut page = Page::open(&program, &relay, &format!("http://{}/#session=a/b", relay.address()));
    page.wait_for_text("#loaded", "500 loaded");
    // A result's row names the command of its call.
    page.wait_for_text("#log details:first-child", "step-1099.");
    page.wait_for_text("#log time", "2025-06-1");
    page.click_element_with_text("#older", "Show older");
    wait_for_element_count(&mut page, "#log details", 1000);
    page.wait_for_text("#log details:last-child", "step-600.");

    page.fill_input("#search", "BASH \"step-3.\"");
    page.wait_for_text("#loaded", "0 of 1,000 loaded match");
    page.click_element_with_text("#all", "Load all");
    page.wait_for_text("#loaded", "1 of 2,200 loaded match");
    wait_for_element_count(&mut page, "#spans li", 1);
    page.wait_for_text("#spans time", "2025-06-1");
    page.click_element_with_text("#spans summary", "step-3.");
    page.wait_for_text("#spans pre", "tool.requested");
    page.wait_for_text("#spans pre", "12345678901234567890");
    page.screenshot_and_check_accessibility("watch-search");

    let directory = scratch_directory("download");
    page.call_browser_devtools_method(
        "Browser.setDownloadBehavior",
        json!({"behavior": "allow", "downloadPath": directory}),
    );
    page.click_element_with_text("#download", "Download");
    let file = directory.join("a_b.jsonl");
    wait_until("the file is saved", || fs::metadata(&file).is_ok_and(|file| file.len() > 0));
    assert!(fs::read_to_string(file).unwrap() == events.join("\n") + "\n", "the file differs from the events");
    assert_eq!(page.take_browser_errors(), Vec::<String>::new());
}

#[test]
#[ignore = "needs Chromium"]
fn a_new_question_raises_a_browser_notification_once_notifications_are_enabled() {
    let program = Chromium::find_executable();
    let relay = Relay::start_default();
    let ask = |session| relay.publish(&[question_asked_now(session, 0).id("q").data(PERMISSION).build()]);
    let mut page = Page::open(&program, &relay, &format!("http://{}/", relay.address()));
    page.call_browser_devtools_method("Browser.grantPermissions", json!({"permissions": ["notifications"]}));
    page.wait_for_text("#link", "live");
    page.evaluate_js(
        "window.raised = [];
         window.Notification = class extends Notification {
           constructor(...all) { super(...all); raised.push(this); }
           close() { this.isClosed = true; super.close(); }
         }; 0",
    );
    ask("before");
    page.wait_until_true("the title", "document.title === '(1) aep-relay'");
    page.click_element_with_text("#notify", "Notify me");
    page.wait_for_text("#notify[aria-pressed=true]", "Notify me");
    assert_eq!(page.evaluate_js("raised.pop().isClosed"), true, "the trial notification is closed at once");
    ask("after");
    page.wait_until_true("the title", "document.title === '(2) aep-relay'");
    let raised = page.evaluate_js("raised.map(({ title, body }) => [title, body])");
    assert_eq!(raised, json!([["coder asks: after", "May I push?"]]));
    page.evaluate_js("raised[0].dispatchEvent(new Event('click'))");
    page.wait_for_text("#line-title", "after");
    relay.publish(&[event("after", 1).kind("attention.timeout").string_field("subject", "q").build()]);
    page.wait_until_true("the notification is withdrawn", "raised[0].isClosed");
    page.reload();
    page.wait_for_text("#notify[aria-pressed=true]", "Notify me");
}

#[test]
#[ignore = "needs unpublished test data"]
fn the_recorded_trace_is_listed_and_each_tool_call_is_paired() {
    let program = Chromium::find_headless_shell();
    let trace = require::test_data_text("traces/metadata.jsonl");
    let relay = Relay::start_default();
    let lines: Vec<&str> = trace.lines().collect();
    lines.chunks(1000).for_each(|batch| relay.publish(batch));
    let events: Vec<Value> = lines.iter().map(|line| serde_json::from_str(line).unwrap()).collect();
    let session = events[0]["session"].as_str().unwrap();
    let count = |kind: &str| events.iter().filter(|event| event["session"] == session && event["type"] == kind).count();

    let mut page = Page::open(&program, &relay, &format!("http://{}/#session={session}", relay.address()));
    wait_for_element_count(&mut page, "#sessions li", events.iter().filter(|event| event["seq"] == 0).count());
    page.wait_for_text("#line-title", "tool arguments are not captured");
    wait_for_element_count(&mut page, "#spans li", count("tool.requested") + count("run.started"));
    wait_for_element_count(&mut page, "#spans li.done", count("tool.completed"));
    assert_eq!(page.take_browser_errors(), Vec::<String>::new());
}

#[test]
#[ignore = "needs Chromium"]
fn a_page_that_falls_behind_closes_the_question_and_reports_only_evicted_events() {
    let program = Chromium::find_headless_shell();
    for (buffer, evicts) in [(10_000, false), (10, true)] {
        let relay = Relay::start(|options| {
            options.env("AEP_MAX_BODY", "1MiB").env("AEP_BUFFER", buffer);
        });
        relay.publish(&Vec::from_iter((0..6).map(|number| event(&format!("old{number}"), 0).build())));
        relay.publish(&[question_asked_now("s", 0).id("q").data(PERMISSION).build()]);
        let wire = Proxy::with_small_buffer(relay.address());
        let mut page = Page::open(&program, &relay, &format!("http://{}/", wire.address));
        page.wait_until_true("the title", "document.title === '(1) aep-relay'");
        page.wait_until_true("the page is live", "document.querySelector('#link').dataset.state === 'live'");
        page.wait_for_text("#loaded", "5 loaded (partial)");
        wire.hold_traffic_during(|| {
            let padding = json!({"message": "x".repeat(20_000)}).to_string();
            let mut seqs = 0..5000;
            let replays = relay.metric_sum("replays", "");
            let mut publish_noise = || {
                let batch: Vec<_> =
                    seqs.by_ref().take(20).map(|seq| event("noise", seq).data(&padding).build()).collect();
                assert!(!batch.is_empty(), "the page's queue never filled");
                relay.publish(&batch);
            };
            // The relay counts a replay when a queue overflows.
            while relay.metric_sum("replays", "") == replays {
                publish_noise();
            }
            publish_noise();
            relay.publish(&[event("s", 1)
                .kind("attention.resolved")
                .string_field("subject", "q")
                .data(&padding)
                .build()]);
        });
        page.wait_until_true("the question closes", "document.title === 'aep-relay'");
        if evicts {
            page.wait_for_text("#log .note", "evicted before this page received them");
            page.wait_for_text("#log .note", "skips ahead");
            // The past events can still be loaded.
            page.wait_for_text("#loaded", "(partial)");
            page.click_element_with_text("#all", "Load all");
            page.wait_for_text("#log .of", "old0");
            page.wait_for_text("body", "Events from a gap may be missing");
        } else {
            assert_eq!(page.evaluate_js("document.querySelectorAll('#log .note').length"), 0);
        }
    }
}
