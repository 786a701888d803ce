//! The links that open the watch page on a phone: those of notifications, and the one that signs it in.
//!
//! A link to a question shows it first, or its outcome if it has closed. Browsers do not send the part after `#` to the
//! server.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use super::{ANSWERS_ONLY, permission_data, question_asked_now, wait_for_element_count};
use crate::support::chromium::Chromium;
use crate::support::devtools::Page;
use crate::support::proxy::Proxy;
use crate::support::*;

/// The bytes within which a link must offer an answer.
const BUDGET: usize = 1_000_000;
const ALLOW: &str = "#questions .question:first-child button:enabled";

/// Returns closed questions of `session` that take about `bytes` in all.
fn answered_question_events(session: &str, seqs: std::ops::Range<u64>, bytes: usize) -> Vec<String> {
    let data = permission_data(&"x".repeat(2 * bytes / seqs.clone().count())).to_string();
    let pair = |seq: u64| {
        let id = format!("{session}-{seq}");
        [
            event(session, seq).kind("attention.requested").id(&id).data(&data).build(),
            event(session, seq + 1).kind("attention.resolved").string_field("subject", &id).build(),
        ]
    };
    seqs.step_by(2).flat_map(pair).collect()
}

/// Publishes 200 old sessions, a huge one, and a long one. Returns their agent, which has three questions open.
///
/// Each of the three parts exceeds the budget by itself.
fn publish_large_history(relay: &Relay) -> Ws {
    let mut agent = Ws::connect_with_capabilities(relay, "emitter", "coder", ANSWERS_ONLY);
    let ask = |session: &str, seq, id: &str| {
        question_asked_now(session, seq).id(id).data(&permission_data(&format!("May I, {id}?")).to_string()).build()
    };
    let mut events: Vec<_> =
        (0..200).flat_map(|number| answered_question_events(&format!("pay-old-{number}"), 0..4, 6000)).collect();
    events.extend(answered_question_events("pay-long", 0..200, 1_200_000));
    events.push(ask("pay-long", 200, "buried"));
    events.extend(answered_question_events("pay-long", 201..401, 1_200_000));
    events.extend([ask("pay-a", 0, "a"), ask("pay-b", 0, "b")]);
    events.extend(answered_question_events("pay-huge", 0..8, 2_000_000));
    events.into_iter().for_each(|event| agent.send_text(event));
    agent.sync_with_ping();
    agent
}

/// Opens a browser whose pages never check their connection.
///
/// That check finds a stalled wire within seconds. The page then reconnects, and disables its buttons meanwhile.
fn open_page_without_liveness_checks(program: &Path, relay: &Relay) -> Page {
    let mut page = Page::open(program, relay, "about:blank");
    let source = "const wait = setTimeout;
        window.setTimeout = (action, ms) => (String(action).includes('#check()') ? 0 : wait(action, ms));";
    page.call_devtools_method("Page.addScriptToEvaluateOnNewDocument", json!({ "source": source }));
    page
}

/// Opens a link over a wire that stalls after `BUDGET` bytes.
fn open_link_through_stalling_proxy(page: &mut Page, relay: &Relay, link: &str) -> Proxy {
    let wire = Proxy::with_small_buffer(relay.address());
    wire.stall_after_bytes(BUDGET);
    page.navigate_to(&format!("http://{}/#{link}", wire.address));
    wire
}

/// Waits for `count` questions that can be answered, and allows the first while the wire is stalled. Returns its id.
#[track_caller]
fn allow_first_question(page: &mut Page, wire: &Proxy, agent: &mut Ws, count: usize) -> Value {
    wait_for_element_count(page, ".choices button:enabled", 2 * count);
    wire.stall_after_bytes(0);
    page.click_element_with_text(ALLOW, "Allow");
    let mut answer = agent.read_json();
    assert_eq!(answer["data"]["answer"]["option"], "allow");
    answer["subject"].take()
}

#[test]
#[ignore = "needs Chromium"]
fn a_question_link_shows_allow_after_at_most_a_megabyte_however_large_the_history() {
    let program = Chromium::find_headless_shell();
    let directory = scratch_directory("page-links");
    let config = directory.join("relay.toml");
    let token_file = directory.join("phone.token");
    fs::write(&token_file, "phone-token-0123456789").unwrap();
    let grants = "read = [{ filter = { session = 'pay-*' } }]\ncommand = [{ session = 'pay-*' }]";
    fs::write(&config, format!("[[auth.token]]\nname = 'phone'\nfile = '{}'\n{grants}", token_file.display())).unwrap();
    let mut browser = None;
    for (history, token) in [("off", "sesame"), ("on", "phone-token-0123456789")] {
        let relay = Relay::start(|options| {
            options.token("sesame").env("AEP_CONFIG", config.display());
            options.env("AEP_HISTORY", history).env("AEP_DATA_DIR", directory.display());
        });
        let mut agent = publish_large_history(&relay);
        let page = browser.get_or_insert_with(|| open_page_without_liveness_checks(&program, &relay));
        // The link of a summary names no question.
        let summary = open_link_through_stalling_proxy(page, &relay, &format!("token={token}"));
        allow_first_question(page, &summary, &mut agent, 3);
        let wire =
            open_link_through_stalling_proxy(page, &relay, &format!("token={token}&session=pay-long&question=buried"));
        assert_eq!(allow_first_question(page, &wire, &mut agent, 3), "buried");

        // The history arrives after the events that close one question and ask another.
        agent.send_text(event("pay-long", 401).kind("attention.resolved").string_field("subject", "buried").build());
        agent.send_text(
            question_asked_now("pay-long", 402).id("new").data(&permission_data("May I, new?").to_string()).build(),
        );
        agent.sync_with_ping();
        wire.stall_after_bytes(usize::MAX);
        wait_for_element_count(page, "#sessions[aria-busy=false]", 1);
        page.wait_for_text("#questions", "May I, new?");
        // The agent has not acknowledged the answer, so the closed question keeps its card.
        page.wait_for_text(".unsettled", "May I, buried?");
        wait_for_element_count(page, "#questions .question:not(.unsettled)", 3);
    }
}

#[test]
#[ignore = "needs Chromium"]
fn a_link_finds_a_question_buried_under_a_long_history_and_says_if_it_is_closed() {
    let program = Chromium::find_headless_shell();
    let relay = Relay::start(|options| _ = options.token("sesame").env("AEP_BUFFER", 10_000));
    let mut agent = Ws::connect_with_capabilities(&relay, "emitter", "coder", ANSWERS_ONLY);
    agent.send_text(question_asked_now("s", 0).id("first").data(&permission_data("May I?").to_string()).build());
    agent.sync_with_ping();
    relay.publish(&answered_question_events("s", 1..4001, 1_000_000));
    let mut page = open_page_without_liveness_checks(&program, &relay);
    let wire = open_link_through_stalling_proxy(&mut page, &relay, "token=sesame&session=s&question=first");
    assert_eq!(allow_first_question(&mut page, &wire, &mut agent, 1), "first");

    let _wire = open_link_through_stalling_proxy(&mut page, &relay, "token=sesame&session=s&question=s-1");
    page.wait_for_text("#missing", "The linked question has closed.");

    // The buttons do not wait for a frame, which a slow device delays while it loads the history.
    page.call_devtools_method(
        "Page.addScriptToEvaluateOnNewDocument",
        json!({"source": "window.requestAnimationFrame = () => 0"}),
    );
    let _wire = open_link_through_stalling_proxy(&mut page, &relay, "token=sesame&session=s&question=first");
    page.wait_for_text(ALLOW, "Allow");
}

#[test]
#[ignore = "needs Chromium"]
fn a_link_to_the_prompt_that_follows_a_timeout_shows_one_card() {
    let program = Chromium::find_headless_shell();
    let relay = Relay::start_default();
    relay.publish(&[
        question_asked_now("s", 0).id("asked").data(&permission_data("May I?").to_string()).build(),
        event("s", 1).kind("attention.timeout").agent("claude-code").string_field("subject", "asked").build(),
        question_asked_now("s", 2).id("prompt").data(r#"{"prompt":"Claude waits","respond_via":["oob"]}"#).build(),
    ]);
    let mut page = Page::open(&program, &relay, &format!("http://{}/#session=s&question=prompt", relay.address()));
    page.wait_for_text("#questions .terminal", "May I?");
    assert_eq!(page.evaluate_js("document.querySelector('#waiting').textContent"), "1 waiting");
}

#[test]
#[ignore = "needs Chromium"]
fn the_page_asks_for_the_roster_again_if_its_connection_ends_before_the_reply() {
    let program = Chromium::find_headless_shell();
    let relay = Relay::start(|options| _ = options.token("sesame"));
    let mut agent = Ws::connect_with_capabilities(&relay, "emitter", "coder", ANSWERS_ONLY);
    agent.send_text(question_asked_now("s", 0).id("q").data(&permission_data("May I?").to_string()).build());
    agent.sync_with_ping();
    let mut page = Page::open(&program, &relay, "about:blank");
    // The first request is lost with its connection. Long timers never fire, so no timeout can end the wait for it.
    // The timer for the next frame must fire, and it is long after a slow frame.
    let lossy = "const { send } = WebSocket.prototype, wait = setTimeout;
        const drawsFrame = (action) => String(action).includes('requestAnimationFrame');
        window.setTimeout = (action, ms) => (ms > 5000 && !drawsFrame(action) ? 0 : wait(action, ms));
        WebSocket.prototype.send = function (text) {
          if (window.isLost || JSON.parse(text).type !== 'roster') return send.call(this, text);
          window.isLost = true;
          this.close();
        };";
    page.call_devtools_method("Page.addScriptToEvaluateOnNewDocument", json!({ "source": lossy }));
    page.navigate_to(&format!("http://{}/#token=sesame&session=s&question=q", relay.address()));
    page.wait_for_text(ALLOW, "Allow");
    assert_eq!(page.evaluate_js("isLost"), true);
}

#[test]
#[ignore = "needs Chromium"]
fn a_link_requests_the_question_list_only_once_while_history_requests_fail() {
    let program = Chromium::find_headless_shell();
    let relay = Relay::start_default();
    let mut page = Page::open(&program, &relay, "about:blank");
    // The list of all questions takes as long as three attempts to read the history.
    let failing = "const load = fetch;
        let failures = 0, release;
        const released = new Promise((resolve) => (release = resolve));
        window.lists = 0;
        window.fetch = async (url, options) => {
          const { pathname, searchParams } = new URL(url, location);
          if (pathname === '/history' && searchParams.has('session')) {
            if (++failures === 3) release();
            return new Response('{}', { status: 503 });
          }
          if (pathname === '/questions' && !searchParams.has('session')) {
            lists++;
            await released;
          }
          return load(url, options);
        };";
    page.call_devtools_method("Page.addScriptToEvaluateOnNewDocument", json!({ "source": failing }));
    page.navigate_to(&format!("http://{}/#session=s&question=gone", relay.address()));
    page.wait_for_text("#link", "live");
    assert_eq!(page.evaluate_js("lists"), 1);
}

#[test]
#[ignore = "needs Chromium"]
fn a_link_with_remember_signs_later_tabs_in_only_if_the_relay_accepts_its_token() {
    let program = Chromium::find_executable();
    let relay = Relay::start(|options| _ = options.token("ses+ame"));
    let mut page = Page::open(&program, &relay, "about:blank");
    let mut open = |fragment: &str, state: &str| {
        page.open_tab(&format!("http://{}/#{fragment}", relay.address()));
        page.wait_for_text("#link", state);
        let history = page.call_devtools_method("Page.getNavigationHistory", json!({}));
        let urls: Vec<_> =
            history["entries"].as_array().unwrap().iter().map(|entry| entry["url"].to_string()).collect();
        assert!(!urls.concat().contains("token"), "{urls:?}");
        page.evaluate_js("Object.values(localStorage)")
    };
    assert_eq!(open("token=wrong&remember=1", "token required"), json!([]));
    assert_eq!(open("token=ses%2Bame", "live"), json!([]));
    assert_eq!(open("token=ses%2Bame&remember=1", "live"), json!(["ses+ame"]));
    // An outdated QR code does not sign the phone out.
    assert_eq!(open("token=wrong&remember=1", "token required"), json!(["ses+ame"]));
    open("session=s&question=q", "live");
}
