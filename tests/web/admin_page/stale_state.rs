//! The admin page says what is stale, partial or unknown.

use serde_json::json;

use crate::admin_page::start_with_admin_listener;
use crate::support::chromium::Chromium;
use crate::support::devtools::Page;
use crate::support::scripted_proxy::{ScriptedProxy, respond};
use crate::support::*;

/// Opens the page at a phone's size, and signs in.
#[track_caller]
fn open_on_phone(relay: &Relay, url: &str) -> Page {
    let mut page = Page::open(&Chromium::find_executable(), relay, url);
    page.resize(390, 844);
    page.wait_until_true("the token is asked for", "document.activeElement.id === 'token'");
    page.type_and_submit("operator");
    page.wait_for_text("#about", "serving");
    page
}

/// Waits until an element has this text, and checks that it is inside the window and not covered.
#[track_caller]
fn expect_on_screen(page: &mut Page, selector: &str, text: &str) {
    page.wait_for_text(selector, text);
    let is_on_screen = page.evaluate_js(&format!(
        "{{ const element = document.querySelector('{selector}'), box = element.getBoundingClientRect();
           [box.top + 3, box.bottom - 3].every((y) => document.elementFromPoint(box.x + box.width / 2, y) === element) }}"
    ));
    assert_eq!(is_on_screen, true, "{selector} with {text:?}");
}

#[test]
#[ignore = "needs Chromium"]
fn the_page_notices_a_frozen_relay_and_a_dead_one_behind_an_open_proxy() {
    let (frozen, admin) = start_with_admin_listener(0);
    let (mut dead, behind_proxy) = start_with_admin_listener(0);
    let proxy = proxy::Proxy::forward_to(behind_proxy);
    let urls = [proxy.address, admin].map(|address| format!("http://{address}/"));
    let mut pages = [open_on_phone(&dead, &urls[0]), open_on_phone(&frozen, &urls[1])];
    for page in &mut pages {
        // The limit is read from the page's timers, so that a busy machine cannot fail the test.
        page.evaluate_js(
            "{ const set = setTimeout; window.delays = []; window.setTimeout = (run, ms) => (delays.push(ms), set(run, ms)); }
             scrollTo(0, document.body.scrollHeight)",
        );
        page.wait_until_true("a timer watches the stream", "delays.length");
        assert_eq!(page.evaluate_js("Math.max(...delays) < 15000"), true);
    }

    proxy.hold_traffic(true, true);
    dead.kill();
    frozen.signal("STOP");
    pages[1].click_element_with_text("#ready", "Mark as not ready");
    for page in &mut pages {
        expect_on_screen(page, "#alarm", "The figures below are out of date");
        page.wait_for_text("#link", "reconnecting");
        page.wait_for_text("#about", "state unknown");
    }
    let [_, page] = &mut pages;
    expect_on_screen(page, "#result", "did not confirm the action");
    page.screenshot_and_check_accessibility("admin-frozen");

    // Requests that were in flight do not keep the lists from refreshing again.
    frozen.signal("CONT");
    frozen.publish(&[event("thawed", 1).build()]);
    page.wait_for_text("#link", "live");
    page.wait_for_text("#sessions td", "thawed");
}

#[test]
#[ignore = "needs Chromium"]
fn lists_and_actions_show_their_true_state_on_a_phone() {
    let (relay, admin) = start_with_admin_listener(0);
    let _streams: Vec<_> =
        (0..103).map(|_| Sse::open(&relay, "/stream?live=1&filter=%7B%22session%22:%22x%22%7D")).collect();
    let proxy = ScriptedProxy::start(move |request| request.forward_to(admin));
    let mut page = open_on_phone(&relay, &proxy.url("/"));
    let wait_for_rows = |page: &mut Page, count: u32| {
        let has_count = format!("document.querySelectorAll('#connections button').length === {count}");
        page.wait_until_true(&format!("{count} connections"), &has_count);
    };

    // The second page refreshes, also after a touch, which leaves `:hover` on its button.
    page.click_element_with_text("#more", "Next page");
    wait_for_rows(&mut page, 3);
    let point = page.evaluate_js(
        "{ const button = document.querySelector('#connections button'); button.scrollIntoView({ block: 'center' });
           const box = button.getBoundingClientRect(); ({ x: box.x + box.width / 2, y: box.y + box.height / 2 }) }",
    );
    page.call_devtools_method("Emulation.setTouchEmulationEnabled", json!({"enabled": true}));
    for (kind, points) in [("touchStart", json!([point])), ("touchEnd", json!([]))] {
        page.call_devtools_method("Input.dispatchTouchEvent", json!({"type": kind, "touchPoints": points}));
    }
    expect_on_screen(&mut page, "#result", "Disconnected 127.0.0.1");
    wait_for_rows(&mut page, 2);
    page.screenshot_and_check_accessibility("admin-disconnected");
    page.resize(390, 844);
    page.click_element_with_text("#dismiss", "Dismiss");
    assert_eq!(page.evaluate_js("document.querySelector('#outcome').offsetHeight"), 0);

    // A list that is cut short says so, and an unready relay is not "serving".
    page.evaluate_js("{ const sort = document.querySelector('#sort'); sort.value = 'out'; sort.onchange(); }");
    relay.publish(&(0..51).map(|number| event(&format!("s{number}"), 1).build()).collect::<Vec<_>>());
    page.click_element_with_text("#ready", "Mark as not ready");
    page.wait_for_text("section:has(#connections) .partial", "Only the first 100 are listed.");
    page.wait_for_text("section:has(#sessions) .partial", "Only the first 50 are listed.");
    page.wait_for_text("#about", "· not ready ·");
    expect_on_screen(&mut page, "#alarm", "The relay is not ready");
    assert_eq!(page.take_browser_errors(), Vec::<String>::new());

    // These are the relay's responses if a core hangs, or if something else keeps it from being ready.
    proxy.set_script(move |request| match request.target.as_str() {
        "/ready" => respond(200, "", r#"{"ready":false}"#),
        target if target.ends_with("/disconnect") => respond(202, "", r#"{"disconnected":0,"unanswered":[1]}"#),
        target if target.starts_with("/slow") => respond(200, "", r#"{"slow":[],"unanswered":[1]}"#),
        target if target.starts_with("/principals") => respond(503, "", r#"{"error":"busy","detail":"it is busy"}"#),
        _ => request.forward_to(admin),
    });
    page.click_element_with_text("#ready", "Mark as ready");
    expect_on_screen(&mut page, "#result", "/readyz still returns 503");
    page.click_element_with_text("#connections button", "Disconnect");
    expect_on_screen(&mut page, "#result", "the disconnect is not confirmed");
    page.wait_for_text("section:has(#cuts) .partial", "Core 1 did not answer");
    expect_on_screen(&mut page, "#alarm", "The lists below are out of date: it is busy.");
    page.screenshot_and_check_accessibility("admin-partial");

    check_follow_after_a_frozen_tab_and_silence(&mut page, &relay);
}

fn check_follow_after_a_frozen_tab_and_silence(page: &mut Page, relay: &Relay) {
    // Long timers fire only in `expire`, all at once, as they do when a frozen tab resumes.
    page.evaluate_js(
        "{ const set = setTimeout, clear = clearTimeout, timers = new Map(); let last = 0;
           window.setTimeout = (run, ms) => (ms >= 3000 ? (timers.set(--last, run), last) : set(run, ms));
           window.clearTimeout = (id) => timers.delete(id) || clear(id);
           window.expire = () => { const due = [...timers.values()]; timers.clear(); due.forEach((run) => run()); };
           document.querySelector('#follow').click(); }",
    );
    let mut seq = 0;
    let mut expect_event = |page: &mut Page, session: &str| {
        // The stream has only the events that are published after it has opened.
        wait_until("Follow shows an event", || {
            seq += 1;
            relay.publish(&[event(session, seq).build()]);
            page.evaluate_js(&format!("document.querySelector('#tail').textContent.includes('{session}')")) == true
        });
    };
    expect_event(page, "before-freeze");
    page.evaluate_js("expire()");
    expect_event(page, "after-timers");

    // Chromium does not continue the streams of a tab that it has frozen.
    page.evaluate_js(
        "{ const link = document.querySelector('#link'); window.links = [];
           new MutationObserver(() => links.push(link.textContent)).observe(link, { childList: true, subtree: true }); }",
    );
    for state in ["frozen", "active"] {
        page.call_devtools_method("Page.setWebLifecycleState", json!({"state": state}));
    }
    page.call_devtools_method("Emulation.setFocusEmulationEnabled", json!({"enabled": true}));
    page.wait_for_text("#told", "when this tab was frozen are missing");
    expect_event(page, "after-freeze");
    assert_eq!(page.evaluate_js("links.includes('reconnecting')"), false);

    page.evaluate_js("expire(); expire()");
    page.wait_for_text("#told", "Cannot follow events: the relay did not answer in time");
    page.wait_for_text("#follow", "Follow");
}
