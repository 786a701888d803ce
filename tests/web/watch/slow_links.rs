//! `/client.js` and the watch page on links that are slow, or that go silent without a FIN or a reset.
//!
//! The delay between attempts doubles from 0.25 to 10 seconds, with jitter, unless a stopping relay asks for a
//! different delay. The client replaces a connection that is silent for about 11 seconds. A large event on a slow link
//! looks like silence, so if the next replay also times out, the client downloads the missed events from `GET /stream`.
//!
//! A request that stalls for 10 seconds is repeated with twice the timeout, until it succeeds, fails or is aborted.
//! Before each repeat, the client probes `/healthz` to make the browser close connections that a NAT has forgotten.

use std::path::Path;
use std::thread;

use serde_json::json;

use super::question_asked_now;
use crate::library::browser::{open_dashboard, run_script_with_relay_client};
use crate::support::chromium::Chromium;
use crate::support::devtools::Page;
use crate::support::proxy::{DistantLink, Proxy};
use crate::support::*;

/// Bytes per second of a 1 Mbit/s link.
const SLOW: u64 = 125_000;
const CONNECT: &str = "window.statuses = [];
    window.client = new RelayClient({ token: 'sesame' });
    client.connect({ onEvent: show, onGap: reloadEverything, onStatus: ({ state, reason }) => statuses.push(reason ?? state) });";
const IS_LIVE: &str = "document.querySelector('#link').dataset.state === 'live'";

/// The cases run at once, because each waits for a timeout.
#[test]
#[ignore = "needs Chromium"]
fn pages_drop_a_silent_connection_and_make_progress_on_a_slow_one() {
    let program = Chromium::find_headless_shell();
    thread::scope(|scope| {
        scope.spawn(|| the_client_receives_a_large_event_and_sends_commands_meanwhile(&program));
        scope.spawn(|| the_client_resumes_and_reads_history_after_silence(&program));
        scope.spawn(|| the_page_shows_a_question_ahead_of_a_backlog_and_after_silence(&program));
        scope.spawn(|| the_page_loads_a_session_after_a_nat_has_forgotten_every_connection(&program));
    });
}

fn relay_behind_proxy() -> (Relay, Proxy) {
    let relay = Relay::start(|options| {
        options.token("sesame");
    });
    let wire = Proxy::with_small_buffer(relay.address());
    (relay, wire)
}

fn connected_dashboard(program: &Path, relay: &Relay, wire: &Proxy) -> Page {
    let mut page = open_dashboard(program, relay, wire.address);
    run_script_with_relay_client(&mut page, CONNECT);
    page.wait_until_true("the client is live", "client.status.state === 'live'");
    page
}

/// The event takes 16 seconds, which is longer than a WebSocket may be silent.
fn the_client_receives_a_large_event_and_sends_commands_meanwhile(program: &Path) {
    let (relay, wire) = relay_behind_proxy();
    let mut page = connected_dashboard(program, &relay, &wire);
    wire.limit_bytes_per_second(SLOW);
    let large = event("s", 1).string_field("pad", &"é".repeat(1_000_000)).build();
    let mut agent =
        Ws::connect_with_capabilities(&relay, "emitter", "coder", r#"{"control":{"accepts":["control.pause"]}}"#);
    agent.send_text(event("s", 0).build());
    agent.sync_with_ping();
    // This command's acknowledgement follows the large event, so only the download brings it.
    page.evaluate_js("client.command({ type: 'control.pause', session: 's' }, { timeoutMs: 300000 }).then(({ state }) => (window.early = state)); 0");
    let command = agent.read_json();
    agent.send_text(large);
    agent.send_text(
        event("s", 2).kind("control.accepted").string_field("cause", command["id"].as_str().unwrap()).build(),
    );
    page.wait_until_true(
        "the download",
        "statuses.filter((one) => one === 'timeout').length === 2 && client.status.state === 'replaying'",
    );

    agent.send_text(event("other", 0).build());
    agent.sync_with_ping();
    page.evaluate_js(
        "window.outcome = client.command({ type: 'control.pause', session: 'other' }, { timeoutMs: 60000 }); 0",
    );
    let command = agent.read_json();
    agent.send_text(
        event("other", 1).kind("control.accepted").string_field("cause", command["id"].as_str().unwrap()).build(),
    );
    assert_eq!(
        page.evaluate_js("outcome.then(({ state }) => [state, shown.includes('s:1')])"),
        json!(["accepted", false])
    );

    page.wait_until_true("the client is live", "client.status.state === 'live'");
    let received = "[shown.filter((name) => /^s:[0-9]/.test(name)), shown.length - new Set(shown).size, gaps]";
    assert_eq!(page.evaluate_js(received), json!([["s:0", "s:1", "s:2"], 0, 0]));
    assert_eq!(page.evaluate_js("window.early ?? 'waiting'"), "accepted");
}

fn the_client_resumes_and_reads_history_after_silence(program: &Path) {
    let (relay, wire) = relay_behind_proxy();
    let mut page = connected_dashboard(program, &relay, &wire);
    // This client is idle throughout, on a link that works.
    let idle = format!("window.idle = []; new RelayClient({{ url: 'http://{}', token: 'sesame' }})", relay.address());
    run_script_with_relay_client(
        &mut page,
        &format!("{idle}.connect({{ onStatus: ({{ state }}) => idle.push(state) }})"),
    );
    wire.blackhole_connections();
    relay.publish(&[event("s", 0).build()]);
    // The browser sends this request on a connection that it has kept.
    page.evaluate_js("client.history('s').then(({ events }) => (window.read = events.length)); 0");
    page.wait_until_true(
        "the event and the history",
        "shown.length === 1 && window.read === 1 && client.status.state === 'live'",
    );
    let statuses = json!(["connecting", "replaying", "live", "behind", "timeout", "replaying", "live"]);
    assert_eq!(page.evaluate_js("[statuses, idle]"), json!([statuses, ["connecting", "replaying", "live"]]));
}

fn the_page_shows_a_question_ahead_of_a_backlog_and_after_silence(program: &Path) {
    let (relay, wire) = relay_behind_proxy();
    let ask = |session: &str| {
        let data = json!({"kind": "permission", "prompt": format!("May {session} push?")}).to_string();
        relay.publish(&[question_asked_now(session, 0).severity("critical").data(&data).build()]);
    };
    let mut page = Page::open(program, &relay, &format!("http://{}/#token=sesame", wire.address));
    page.wait_until_true("the page is live", IS_LIVE);
    wire.limit_bytes_per_second(SLOW);
    let noise = |seq: u64| {
        let data = json!({"message": format!("noise {seq}")}).to_string();
        event("noise", seq)
            .kind("progress.status")
            .severity("debug")
            .data(&data)
            .string_field("pad", &"x".repeat(20_000))
            .build()
    };
    relay.publish(&(1..=300).map(noise).collect::<Vec<_>>());
    ask("first");
    page.wait_for_text(".question", "May first push?");
    page.wait_for_text("#link", "events delayed");
    assert_eq!(page.evaluate_js("document.querySelector('#log').textContent.includes('noise 300')"), false);
    wire.limit_bytes_per_second(0);
    page.wait_until_true("the page is live", IS_LIVE);
    page.wait_until_true("each event once", "document.querySelectorAll('#log summary').length === 301");

    // The page shows "catching up" only for the few seconds until it reconnects.
    page.evaluate_js(
        "const label = document.querySelector('#link');
         window.labels = [];
         new MutationObserver(() => label.checkVisibility() && labels.push(label.textContent))
           .observe(label, { childList: true })",
    );
    wire.blackhole_connections();
    ask("second");
    page.wait_until_true("the page reports the delay", "labels.includes('catching up')");
    page.wait_for_text(".question", "May second push?");
}

fn the_page_loads_a_session_after_a_nat_has_forgotten_every_connection(program: &Path) {
    let relay = Relay::start(|options| _ = options.token("sesame"));
    relay.publish(&numbered_events("quiet", 0..3));
    let nat = DistantLink::to(relay.address(), 100);
    let mut page = Page::open(program, &relay, &format!("http://{}/#token=sesame", nat.address));
    page.wait_until_true("the page is live", IS_LIVE);
    page.wait_for_text("#sessions button", "quiet");

    // Fills the browser's connection pool, and then records whether each read of the whole session succeeds.
    page.evaluate_js(
        "const original = fetch;
         window.reads = [];
         window.fetch = (url, init) => {
           const response = original(url, init);
           if (/history.session=quiet&limit/.test(url)) response.then(() => reads.push(true), () => reads.push(false));
           return response;
         };
         Promise.all(Array.from({ length: 12 }, async () => (await fetch('healthz', { cache: 'no-store' })).text()))",
    );
    nat.blackhole_connections();
    page.click_element_with_text("#sessions button", "quiet");

    page.wait_until_true("a read succeeds", "reads.includes(true)");
    let stalls = page.evaluate_js("reads.indexOf(true)");
    assert!(stalls.as_u64().unwrap() <= 1, "{stalls} reads have stalled");
}
