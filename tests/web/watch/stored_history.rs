//! The watch page with a history on disk, and at a time in the past.

use std::fs;

use serde_json::json;

use super::{question_asked_now, wait_for_element_count};
use crate::support::chromium::Chromium;
use crate::support::devtools::Page;
use crate::support::*;

fn history_request_count(page: &mut Page) -> u64 {
    let count = "performance.getEntriesByType('resource').filter(({ name }) => name.includes('/history')).length";
    page.evaluate_js(count).as_u64().unwrap()
}

#[test]
#[ignore = "needs Chromium"]
fn the_page_reaches_stored_sessions_after_a_restart_and_starts_at_a_given_time() {
    let program = Chromium::find_headless_shell();
    let directory = scratch_directory("page-history");
    let start = || {
        Relay::start(|options| {
            options.env("AEP_HISTORY", "on").env("AEP_DATA_DIR", directory.display());
            options.env("AEP_MAX_SESSIONS", 2).env("AEP_BUFFER", 5);
        })
    };
    let mut relay = start();
    for day in 1..=4 {
        let at =
            |seq: u64| event(&format!("s{day}"), seq).string_field("time", &format!("2025-06-0{day}T12:{seq:02}:00Z"));
        let data = |name: &str, text: String| json!({ name: text }).to_string();
        let mut events = vec![at(0).kind("session.started").data(&data("label", format!("day {day}"))).build()];
        let asked = json!({"prompt": format!("May I, {day}?"), "expires_at": "2099-01-01T00:00:00Z"});
        events.push(at(1).kind("attention.requested").id("q").data(&asked.to_string()).build());
        events.extend((day > 1).then(|| at(2).kind("attention.resolved").string_field("subject", "q").build()));
        events.extend((3..20).map(|seq| at(seq).data(&data("prompt", format!("step {day}.{seq}"))).build()));
        relay.publish(&events);
    }
    relay.terminate();
    let relay = start();

    let url = format!("http://{}/#until=2025-06-02T12:10:00Z&session=s2", relay.address());
    let mut page = Page::open(&program, &relay, &url);
    page.wait_for_text("#loaded", "11 loaded");
    page.wait_for_text("#log details:first-child", "step 2.10");
    page.wait_for_text("#sessions li:first-child", "day 2");
    wait_for_element_count(&mut page, "#sessions li", 2);
    page.wait_for_text("#questions", "May I, 1?");
    page.click_element_with_text("#now", "Back to now");
    page.wait_for_text("#loaded", "20 loaded");
    wait_for_element_count(&mut page, "#sessions li", 4);

    page.wait_for_text("#sessions li", "day 3");

    // The question is not the latest event of its session, and no event of that session matches the filter.
    page.navigate_to(&format!("http://{}/?again#filter=session%3Ds4", relay.address()));
    page.wait_for_text("#questions", "May I, 1?");
    relay.publish(&[event("s1", 20).kind("attention.resolved").string_field("subject", "q").build()]);
    wait_for_element_count(&mut page, "#questions .question", 0);
    assert_eq!(page.take_browser_errors(), Vec::<String>::new());
}

#[test]
#[ignore = "needs Chromium"]
fn the_page_finds_open_questions_among_many_stored_sessions_with_few_requests() {
    let program = Chromium::find_headless_shell();
    let directory = scratch_directory("page-many");
    let relay = Relay::start(|options| {
        options.env("AEP_HISTORY", "on").env("AEP_DATA_DIR", directory.display()).env("AEP_CORES", 1);
    });
    // A session asks a question and then continues with other work.
    let session = |name: &str, is_open: bool, last: &str| {
        let started =
            event(name, 0).kind("session.started").data(&json!({"label": format!("{name} label")}).to_string());
        let asked = question_asked_now(name, 1).id(&format!("q-{name}"));
        let asked = asked.data(&json!({"prompt": format!("May {name}?")}).to_string());
        let next = if is_open { "progress.status" } else { "attention.resolved" };
        let next = event(name, 2).kind(next).string_field("subject", &format!("q-{name}"));
        [started, asked, next, event(name, 3).kind(last)].map(|event| event.build())
    };
    // These four are not on the first page of sessions.
    relay.publish(&[session("unlisted", true, "tool.completed"), session("dormant", false, "tool.completed")].concat());
    relay.publish(&[session("ancient", false, "session.ended"), session("early", true, "tool.completed")].concat());
    // The answer to a later question leaves the first one open.
    let later = question_asked_now("unlisted", 4).id("later").build();
    relay.publish(&[later, event("unlisted", 5).kind("attention.resolved").string_field("subject", "later").build()]);
    for number in 0..700 {
        if number == 400 {
            // The end of another run leaves the question open.
            relay.publish(&[event("early", 4).kind("run.finished").string_field("run", "other").build()]);
        }
        relay.publish(&session(&format!("s{number}"), number == 0, "tool.completed"));
    }

    let mut page = Page::open(&program, &relay, &format!("http://{}/", relay.address()));
    page.wait_for_text("#questions", "May s0?");
    page.wait_for_text("#questions", "May early?");
    page.wait_for_text("#questions", "May unlisted?");
    wait_for_element_count(&mut page, "#sessions[aria-busy=false]", 1);
    wait_for_element_count(&mut page, "#questions .question", 3);
    let requests = history_request_count(&mut page);
    assert!((1..60).contains(&requests), "{requests} requests");
    relay.publish(&[question_asked_now("dormant", 4).build()]);
    page.wait_for_text("#sessions .name", "dormant label");
    page.fill_input("#find", "ancient label");
    page.wait_for_text("#sessions .name", "ancient label");
    assert_eq!(page.take_browser_errors(), Vec::<String>::new());
}

#[test]
#[ignore = "needs Chromium"]
fn the_page_warns_of_a_damaged_event_that_it_meets_while_loading_or_downloading() {
    let program = Chromium::find_headless_shell();
    let directory = scratch_directory("page-damage");
    let start =
        || Relay::start(|options| _ = options.env("AEP_HISTORY", "on").env("AEP_DATA_DIR", directory.display()));
    let mut relay = start();
    for (session, count) in [("short", 3), ("long", 600)] {
        let mut events = numbered_events(session, 0..count);
        events[1] = event(session, 1).string_field("subject", "soon-to-be-damaged").build();
        relay.publish(&events);
    }
    relay.terminate();
    damage_file(&directory.join("history.db"), "soon-to-be-damaged", b'm');
    let relay = start();

    let mut page = Page::open(&program, &relay, &format!("http://{}/#session=short", relay.address()));
    page.wait_for_text("#loaded", "2 loaded");
    page.wait_for_text("#extent", "damaged");

    page.click_element_with_text("#shut", "✕");
    page.wait_for_text("#extent", "damaged");

    // The newest page of this session is intact.
    page.navigate_to(&format!("http://{}/?again#session=long", relay.address()));
    page.wait_for_text("#loaded", "500 loaded");
    assert_eq!(page.evaluate_js("document.querySelector('#extent').textContent.includes('damaged')"), false);
    page.call_browser_devtools_method("Browser.setDownloadBehavior", json!({"behavior": "deny"}));
    page.click_element_with_text("#download", "Download");
    page.wait_for_text("#extent", "damaged");
}

#[test]
#[ignore = "needs Chromium"]
fn the_page_lists_older_sessions_on_demand() {
    let program = Chromium::find_headless_shell();
    let directory = scratch_directory("page-older");
    let relay = Relay::start(|options| _ = options.env("AEP_HISTORY", "on").env("AEP_DATA_DIR", directory.display()));
    relay.publish(&Vec::from_iter(
        (0..500).map(|number| event(&format!("s{number}"), 0).kind("tool.completed").build()),
    ));
    let mut page = Page::open(&program, &relay, &format!("http://{}/", relay.address()));
    page.wait_for_text("#total", "200+");
    page.click_element_with_text("#more", "Show more");
    wait_for_element_count(&mut page, "#sessions li", 400);
    page.click_element_with_text("#more", "Show more");
    wait_for_element_count(&mut page, "#sessions li", 500);
    wait_for_element_count(&mut page, "#more[hidden]", 1);
    assert_eq!(page.take_browser_errors(), Vec::<String>::new());
}

#[test]
#[ignore = "needs Chromium"]
fn the_page_names_many_waiting_sessions_with_few_requests() {
    let program = Chromium::find_headless_shell();
    let directory = scratch_directory("page-covered");
    let relay = Relay::start(|options| _ = options.env("AEP_HISTORY", "on").env("AEP_DATA_DIR", directory.display()));
    for (numbers, last) in [(0..100, "attention.requested"), (100..700, "session.ended")] {
        relay.publish(&Vec::from_iter(numbers.flat_map(|number| {
            let name = format!("s{number}");
            let started =
                event(&name, 1).kind("session.started").data(&json!({"label": format!("job {number}")}).to_string());
            [started.build(), question_asked_now(&name, 2).kind(last).build()]
        })));
    }
    let mut page = Page::open(&program, &relay, &format!("http://{}/", relay.address()));
    page.wait_until_true("100 questions", "document.title.includes(100)");
    let names = "[...document.querySelectorAll('#questions h3 a')].filter((link) => link.text.startsWith('job'))";
    page.wait_until_true("their names", &format!("{names}.length === 100"));
    wait_for_element_count(&mut page, "#sessions[aria-busy=false]", 1);
    let requests = history_request_count(&mut page);
    assert!((1..60).contains(&requests), "{requests} requests");
    assert_eq!(page.take_browser_errors(), Vec::<String>::new());
}

#[test]
#[ignore = "needs Chromium"]
fn the_page_warns_only_if_the_list_of_sessions_is_incomplete() {
    let relay = Relay::start_default();
    relay.publish(&numbered_events("s", 0..2));
    let mut page = Page::open(&Chromium::find_headless_shell(), &relay, &format!("http://{}/", relay.address()));
    page.wait_for_text("#loaded", "2 loaded");
    wait_for_element_count(&mut page, "#coverage:empty", 1);

    // This stands in for a cluster with a full index.
    let source = "const realFetch = window.fetch;
        window.fetch = async (url, options) => {
            const response = await realFetch(url, options);
            if (!String(url).includes('history')) return response;
            return Response.json({ ...(await response.json()), incomplete: true });
        }";
    page.call_devtools_method("Page.addScriptToEvaluateOnNewDocument", json!({ "source": source }));
    page.navigate_to(&format!("http://{}/?again", relay.address()));
    page.wait_for_text("#coverage", "index is full");
}

#[test]
#[ignore = "needs Chromium"]
fn a_hard_reboot_is_named_with_its_date_until_the_user_dismisses_it() {
    let start = |directory: &std::path::Path, port: u16| {
        Relay::start(|options| {
            options.env("AEP_HISTORY", "on").env("AEP_DATA_DIR", directory.display()).env("AEP_PORT", port);
        })
    };
    let mut directory = scratch_directory("before-reboot");
    let mut relay = start(&directory, 0);
    // To the relay, a copy of its files after a kill looks like a hard reboot.
    let mut reboot = |relay: &mut Relay| {
        relay.publish(&[event("s", 0).id(&directory.display().to_string()).build()]);
        relay.kill();
        let copy = scratch_directory("after-reboot");
        for name in ["history.db", "history.db-wal"] {
            fs::copy(directory.join(name), copy.join(name)).unwrap();
        }
        *relay = start(&copy, relay.address().port());
        directory = copy;
    };

    reboot(&mut relay);
    let mut page = Page::open(&Chromium::find_headless_shell(), &relay, &format!("http://{}/", relay.address()));
    page.wait_for_text("#link", "incomplete");
    page.wait_for_text("#missing", "hard reboot");
    let lost_at = relay.get("/questions").json()["lost_at"].take();
    let date = page.evaluate_js(&format!("new Date({lost_at}).toLocaleString('sv').slice(0, -3)"));
    page.wait_for_text("#missing", date.as_str().unwrap());
    page.screenshot_and_check_accessibility("watch-hard-reboot");

    let expect_no_notice = |page: &mut Page| {
        page.wait_for_text("#link", "live");
        wait_for_element_count(page, "#inbox[hidden]", 1);
    };
    page.click_element_with_text("#dismiss-loss", "Dismiss");
    expect_no_notice(&mut page);
    page.reload();
    expect_no_notice(&mut page);

    reboot(&mut relay);
    page.wait_for_text("#missing", "hard reboot");
    page.click_element_with_text("#dismiss-loss", "Dismiss");
    expect_no_notice(&mut page);

    // A session may have 200 questions.
    relay.publish(&Vec::from_iter((0..201).map(|seq| question_asked_now("many", seq).build())));
    page.reload();
    page.wait_for_text("#missing", "has reached a limit");
    page.wait_for_text("#link", "incomplete");
    wait_for_element_count(&mut page, "#dismiss-loss[hidden]", 1);
}
