//! What the watch page shows and keeps while the relay is unreachable, frozen or restarted.

use std::fs;

use serde_json::json;

use super::session_summary::{assert_on_first_screen, open_on_phone};
use super::wait_for_element_count;
use crate::support::devtools::Page;
use crate::support::proxy::Proxy;
use crate::support::*;

/// Opens the page on a phone, through a proxy, with the events unfolded.
fn open_through(wire: &Proxy, relay: &Relay, link: &str) -> Page {
    let mut page = open_on_phone(relay, "");
    page.navigate_to(&format!("http://{}/#{link}", wire.address));
    page.wait_for_text("#link", "live");
    wait_for_element_count(&mut page, "#sessions[aria-busy=false]", 1);
    page.click_element_with_text("#fold", "Filter and events");
    page
}

/// Publishes one event of this type in each of the first `count` sessions.
fn publish_in_sessions(relay: &Relay, count: usize, seq: u64, kind: &str) {
    relay.publish(&Vec::from_iter((0..count).map(|number| event(&format!("s{number}."), seq).kind(kind).build())));
}

#[track_caller]
fn wait_for_listed_type(page: &mut Page, kind: &str, count: usize) {
    let types = "[...document.querySelectorAll('#log .type')]";
    page.wait_until_true(kind, &format!("{types}.filter((one) => one.textContent === '{kind}').length === {count}"));
}

#[test]
#[ignore = "needs Chromium"]
fn listing_older_sessions_during_an_outage_or_after_a_restart_loses_no_event() {
    let directory = scratch_directory("page-outage");
    let start = |port: u16| {
        Relay::start(|options| {
            options.env("AEP_HISTORY", "on").env("AEP_DATA_DIR", directory.display()).env("AEP_PORT", port);
        })
    };
    let mut relay = start(0);
    publish_in_sessions(&relay, 700, 0, "session.started");
    let wire = Proxy::forward_to(relay.address());
    let mut page = open_through(&wire, &relay, "");

    // The outage lasts until the page has failed twice.
    page.evaluate_js(
        "const load = fetch;
         window.failures = 0;
         fetch = (url, init) => load(url, init).catch((error) => {
           if (/before=|limit=0/.test(url)) failures++;
           throw error;
         }); 0",
    );
    wire.simulate_outage(|| {
        publish_in_sessions(&relay, 82, 1, "tool.completed");
        page.click_element_with_text("#more", "Show more");
        page.wait_for_text("#coverage", "this list is incomplete");
        page.wait_until_true("the page has tried again", "failures > 1");
    });
    page.wait_for_text("#log .note", "Missed events appear above, except for agent.* events");
    wait_for_listed_type(&mut page, "tool.completed", 82);
    wait_for_element_count(&mut page, "#sessions li", 400);
    wait_for_element_count(&mut page, "#sessions[aria-busy=false] + #coverage:empty", 1);

    // A restart also ends the validity of the list's `before`.
    wire.simulate_outage(|| {
        relay.terminate();
        relay = start(relay.address().port());
        publish_in_sessions(&relay, 82, 2, "tool.failed");
        page.fill_input("#find", "s100.");
        page.wait_for_text("#coverage", "this list is incomplete");
        assert_eq!(page.evaluate_js("document.querySelector('#sessions').dataset.empty"), "No match so far.");
        page.screenshot_and_check_accessibility("watch-search-outage");
    });
    wait_for_listed_type(&mut page, "tool.failed", 82);
    page.wait_for_text("#sessions .name", "s100.");
    wait_for_element_count(&mut page, "#sessions[aria-busy=false] + #coverage:empty", 1);
    assert_eq!(page.evaluate_js("document.querySelector('#log').textContent.includes('Gap')"), false);

    // A new filter starts a new list, which does not continue from the disconnect.
    wire.simulate_outage(|| {
        page.wait_for_text("#link", "reconnecting");
        page.fill_input("#query", "");
        page.type_and_submit("session=s1.");
    });
    page.wait_for_text("#log .note", "Reconnected after");
    wait_for_element_count(&mut page, "#log summary", 3);
    assert_eq!(page.evaluate_js("document.querySelector('#log').textContent.includes('Missed events')"), false);

    page.type_and_submit("type=agent.*");
    page.wait_for_text("#extent", "does not store agent.* events");
}

#[test]
#[ignore = "needs Chromium"]
fn the_page_reports_a_frozen_relay_and_then_catches_up() {
    let relay = Relay::start_default();
    let mut page = open_on_phone(&relay, "");
    page.wait_for_text("#link", "live");

    relay.signal("STOP");
    page.wait_for_text("#link[data-state=away]", "not responding");
    relay.signal("CONT");

    publish_in_sessions(&relay, 3, 0, "tool.completed");
    wait_for_listed_type(&mut page, "tool.completed", 3);
    page.wait_for_text("#link", "live");
}

#[test]
#[ignore = "needs Chromium"]
fn a_download_reports_its_own_outcome_and_never_saves_an_empty_file() {
    let mut relay = Relay::start_default();
    let port = relay.address().port();
    let events = numbered_events("s", 0..9);
    relay.publish(&events[..3]);
    let wire = Proxy::forward_to(relay.address());
    let mut page = open_through(&wire, &relay, "session=s");
    let directory = scratch_directory("page-downloads");
    let behavior = json!({"behavior": "allow", "downloadPath": directory});
    page.call_browser_devtools_method("Browser.setDownloadBehavior", behavior);

    let download = |page: &mut Page| page.click_element_with_text("#download:enabled", "Download");
    let expect_file = |expected: &[String]| {
        let file = directory.join("s.jsonl");
        wait_until("the file is saved", || fs::metadata(&file).is_ok_and(|file| file.len() > 0));
        assert_eq!(fs::read_to_string(&file).unwrap(), expected.join("\n") + "\n");
        assert_eq!(fs::read_dir(&directory).unwrap().count(), 1);
        fs::remove_file(file).unwrap();
    };

    page.wait_for_text("#loaded", "3 loaded");
    wire.simulate_outage(|| {
        download(&mut page);
        page.wait_for_text("#withheld", "The download failed");
    });
    download(&mut page);
    expect_file(&events[..3]);
    page.wait_until_true("the failure is gone", "!document.body.innerText.includes('download failed')");

    relay.terminate();
    let relay = Relay::start(|options| _ = options.env("AEP_PORT", port).env("AEP_BUFFER", 4));
    page.wait_for_text("#log .note", "lost its history");
    download(&mut page);
    page.wait_for_text("#withheld", "Nothing was downloaded");
    assert_on_first_screen(&mut page, "#withheld");
    page.screenshot_and_check_accessibility("watch-download-lost");

    relay.publish(&events[3..5]);
    download(&mut page);
    page.wait_for_text("#withheld", "lacks 3 events that the relay no longer has");
    expect_file(&events[3..5]);

    relay.publish(&events[5..]);
    download(&mut page);
    page.wait_for_text("#withheld", "which the relay has evicted");
    expect_file(&events[5..]);
}

#[test]
#[ignore = "needs Chromium"]
fn a_filtered_list_is_partial_after_the_relay_has_lost_its_cursor() {
    let start = |name: &str, port: u16| {
        let directory = scratch_directory(name);
        Relay::start(|options| {
            options.env("AEP_HISTORY", "on").env("AEP_DATA_DIR", directory.display()).env("AEP_PORT", port);
        })
    };
    let mut relay = start("page-first-history", 0);
    publish_in_sessions(&relay, 3, 0, "tool.completed");
    let wire = Proxy::forward_to(relay.address());
    let mut page = open_through(&wire, &relay, "filter=type%3Dtool.completed");
    page.resize(1280, 800);
    wait_for_listed_type(&mut page, "tool.completed", 3);

    wire.simulate_outage(|| {
        relay.terminate();
        relay = start("page-second-history", relay.address().port());
        publish_in_sessions(&relay, 3, 1, "tool.completed");
    });
    page.wait_for_text("#log .note", "skips ahead");
    page.wait_for_text("#loaded", "(partial)");
    page.wait_for_text("body", "Events from a gap may be missing");

    page.fill_input("#search", "no such text");
    page.wait_for_text("#loaded", "0 of");
    page.wait_for_text("#log .note", "skips ahead");
}
