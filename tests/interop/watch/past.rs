//! The watch page with a history on disk, and at a time in the past.

use serde_json::json;

use super::wait_for_count;
use crate::chromium::Chromium;
use crate::devtools::Page;
use crate::support::*;

#[test]
fn the_page_reaches_stored_sessions_after_a_restart_and_starts_at_a_given_time() {
    let Some(program) = Chromium::find() else { return };
    let directory = scratch_directory("page-history");
    let start = || {
        Relay::start(|options| {
            options.env("AEP_HISTORY", "on").env("AEP_DATA_DIR", directory.display());
            options.env("AEP_MAX_SESSIONS", 2).env("AEP_BUFFER", 5);
        })
    };
    let mut relay = start();
    for day in 1..=4 {
        let at = |seq: u64| event(&format!("s{day}"), seq).text("time", &format!("2025-06-0{day}T12:{seq:02}:00Z"));
        let data = |name: &str, text: String| json!({ name: text }).to_string();
        let mut events = vec![at(0).kind("session.started").data(&data("label", format!("day {day}"))).build()];
        events.push(at(1).kind("attention.requested").id("q").data(&data("prompt", format!("May I, {day}?"))).build());
        events.extend((day > 1).then(|| at(2).kind("attention.resolved").text("subject", "q").build()));
        events.extend((3..20).map(|seq| at(seq).data(&data("prompt", format!("step {day}.{seq}"))).build()));
        relay.publish(&events);
    }
    relay.term();
    let relay = start();

    let url = format!("http://{}/#until=2025-06-02T12:10:00Z&session=s2", relay.address());
    let mut page = Page::open(&program, &relay, &url);
    page.wait_for("#loaded", "11 loaded");
    page.wait_for("#log details:first-child", "step 2.10");
    page.wait_for("#sessions li:first-child", "day 2");
    wait_for_count(&mut page, "#sessions li", 2);
    page.wait_for("#questions", "May I, 1?");
    page.press("#now", "Back to now");
    page.wait_for("#loaded", "20 loaded");
    wait_for_count(&mut page, "#sessions li", 4);

    page.wait_for("#sessions li", "day 3");

    // The question is not the latest event of its session, and no event of that session matches the filter.
    page.visit(&format!("http://{}/?again#filter=session%3Ds4", relay.address()));
    page.wait_for("#questions", "May I, 1?");
    relay.publish(&[event("s1", 20).kind("attention.resolved").text("subject", "q").build()]);
    wait_for_count(&mut page, "#questions .question", 0);
    assert_eq!(page.complaints(), Vec::<String>::new());
}
