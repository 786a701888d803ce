//! Dashboards in Chromium: the three lines with `EventSource`, and the module at `/client.js`.

mod bundled;

use std::path::Path;

use serde_json::{Value, json};

use crate::support::chromium::Chromium;
use crate::support::devtools::Page;
use crate::support::proxy::Proxy;
use crate::support::*;
use crate::watch::STOP_CLOCK;

/// Records the events that a dashboard shows, and its gap notices.
const RECORDER: &str = "window.shown = []; window.gaps = 0;
    window.show = (event) => shown.push(`${event.session}:${event.seq}`);
    window.reloadEverything = () => gaps++;";

/// Opens an empty document of the origin, with the recorder.
pub fn open_dashboard(program: &Path, relay: &Relay, origin: impl std::fmt::Display) -> Page {
    let mut page = Page::open(program, relay, &format!("http://{origin}/healthz"));
    page.wait_until_true("the document", "location.pathname === '/healthz' && document.readyState === 'complete'");
    page.evaluate_js(&format!("{RECORDER} 0"));
    page
}

/// Runs `script` with `RelayClient` in scope, and returns its result.
#[track_caller]
pub fn run_script_with_relay_client(page: &mut Page, script: &str) -> Value {
    page.evaluate_js(&format!("import('/client.js').then(async ({{ RelayClient }}) => {{ {script} }})"))
}

/// Publishes one event to each of three old sessions, and begins a new session. Returns their names for the recorder.
fn publish_to_old_and_new_sessions(relay: &Relay, round: u64) -> Vec<String> {
    let sessions = ["a".to_owned(), "b".to_owned(), "c".to_owned(), format!("new-{round}")];
    relay.publish(&sessions.each_ref().map(|session| event(session, round).build()));
    sessions.iter().map(|session| format!("{session}:{round}")).collect()
}

/// Checks that a dashboard loses nothing across a cut and a snapshot restart, and hears of a gap after a crash.
/// `start` runs the dashboard, and returns once its stream is open.
fn check_survives_disconnect_and_restart(name: &str, start: impl FnOnce(&mut Page)) {
    let program = Chromium::find_headless_shell();
    let snapshot = scratch_directory(name).join("snapshot");
    let start_relay = |port: u16, cores: u32| {
        Relay::start(|options| {
            options.env("AEP_PORT", port).env("AEP_CORES", cores).env("AEP_SNAPSHOT", snapshot.display());
        })
    };
    let mut relay = start_relay(0, 2);
    let port = relay.address().port();
    let wire = Proxy::with_small_buffer(relay.address());
    publish_to_old_and_new_sessions(&relay, 0);
    let mut page = open_dashboard(&program, &relay, wire.address);
    start(&mut page);
    let expect = |page: &mut Page, expected: &[String], gaps: u64| {
        page.wait_until_true("every event", &format!("{}.every((name) => shown.includes(name))", json!(expected)));
        assert_eq!(page.evaluate_js("new Set(shown).size"), expected.len(), "no event from before the stream");
        assert_eq!(page.evaluate_js("gaps"), gaps);
    };

    let mut expected = publish_to_old_and_new_sessions(&relay, 1);
    expect(&mut page, &expected, 0);
    wire.simulate_outage(|| expected.extend(publish_to_old_and_new_sessions(&relay, 2)));
    expect(&mut page, &expected, 0);
    expected.extend(publish_to_old_and_new_sessions(&relay, 3));
    expect(&mut page, &expected, 0);
    assert_eq!(page.evaluate_js("shown.length"), expected.len(), "a cut repeats nothing");

    wire.simulate_outage(|| {
        expected.extend(publish_to_old_and_new_sessions(&relay, 4));
        assert_eq!(relay.terminate().code(), Some(0));
        relay = start_relay(port, 1);
        expected.extend(publish_to_old_and_new_sessions(&relay, 5));
    });
    // After a restart events may repeat, including those from before the stream began.
    let all_shown = |expected: &[String]| format!("{}.every((name) => shown.includes(name))", json!(expected));
    page.wait_until_true("every event", &all_shown(&expected));
    let live = publish_to_old_and_new_sessions(&relay, 6);
    page.wait_until_true("live events", &all_shown(&live));
    assert_eq!(page.evaluate_js("gaps"), 0);

    wire.simulate_outage(|| {
        publish_to_old_and_new_sessions(&relay, 7);
        relay.kill();
        relay = start_relay(port, 2);
    });
    page.wait_until_true("the gap", "gaps > 0");
    page.wait_until_true("events after the gap", &all_shown(&publish_to_old_and_new_sessions(&relay, 8)));
}

#[test]
#[ignore = "needs Chromium"]
fn an_event_source_dashboard_loses_no_event_across_a_restart_and_reports_a_crash_gap() {
    check_survives_disconnect_and_restart("event-source", |page| {
        page.evaluate_js(
            r#"
            const stream = new EventSource("/stream?cursor=now");
            stream.onmessage = (message) => show(JSON.parse(message.data));
            stream.addEventListener("gap", reloadEverything);
            "#,
        );
        page.wait_until_true("the stream opens", "stream.readyState === EventSource.OPEN");
    });
}

#[test]
#[ignore = "needs Chromium"]
fn the_client_loses_no_event_across_a_restart_and_reports_a_gap_after_a_crash() {
    check_survives_disconnect_and_restart("client", |page| {
        run_script_with_relay_client(
            page,
            "(window.client = new RelayClient()).connect({ onEvent: show, onGap: reloadEverything })",
        );
        page.wait_until_true("the client is live", "client.status.state === 'live'");
    });
}

#[test]
#[ignore = "needs Chromium"]
fn the_client_delivers_a_backlog_once_over_a_link_that_keeps_breaking() {
    let program = Chromium::find_headless_shell();
    let relay = Relay::start_default();
    let events: Vec<String> = (0..2000)
        .map(|number| event(&format!("s{}", number % 4), number / 4).string_field("pad", &"x".repeat(350)).build())
        .collect();
    relay.publish(&events);
    let wire = Proxy::with_small_buffer(relay.address()).closing_after_bytes(100_000);
    let mut page = open_dashboard(&program, &relay, relay.address());
    let script = format!(
        "window.client = new RelayClient({{ url: 'http://{}' }});
         client.connect({{ cursor: 'start', onEvent: show, onGap: reloadEverything }});",
        wire.address
    );
    run_script_with_relay_client(&mut page, &script);
    page.wait_until_true("the client is live", "client.status.state === 'live'");
    assert_eq!(page.evaluate_js("[shown.length, new Set(shown).size, gaps]"), json!([2000, 2000, 0]));
    assert!(relay.metric_sum("replays", "") >= 10, "the replay was cut");
}

/// While the `token` function throws, the client opens no connection and makes no request for data.
#[test]
#[ignore = "needs Chromium"]
fn the_client_asks_for_a_token_until_one_works_and_stops_on_a_bad_filter() {
    let program = Chromium::find_headless_shell();
    let relay = Relay::start(|options| {
        options.token("sesame");
    });
    let mut page = open_dashboard(&program, &relay, relay.address());
    relay.publish(&[event("s", 0).build()]);
    run_script_with_relay_client(
        &mut page,
        "const tokens = [() => Promise.reject(new Error('no login')), () => 'expired'];
         window.statuses = [];
         window.client = new RelayClient({ token: () => tokens.shift()?.() ?? 'sesame' });
         client.connect({ cursor: 'start', onEvent: show, onStatus: ({ state, reason }) => statuses.push(reason ?? state) });",
    );
    page.wait_until_true("the client is live", "client.status.state === 'live'");
    let statuses = json!(["connecting", "Error: no login", "cannot-connect", "replaying", "live"]);
    assert_eq!(page.evaluate_js("[statuses, shown]"), json!([statuses, ["s:0"]]));

    page.evaluate_js("client.connect({ filter: { session: 'a*' } })");
    page.wait_until_true("the refusal", "client.status.state === 'failed' && client.status.reason.includes('session')");
    wait_until("the client has disconnected", || relay.healthz_counter("connections") == 0);
    let refusal = "return new RelayClient().sessions().catch(({ status, code }) => [status, code])";
    assert_eq!(run_script_with_relay_client(&mut page, refusal), json!([401, "unauthorized"]));
}

#[test]
#[ignore = "needs Chromium"]
fn the_client_reports_each_outcome_of_a_command_whatever_its_filter() {
    let program = Chromium::find_headless_shell();
    let relay = Relay::start(|options| {
        options.token("sesame");
    });
    let mut agent =
        Ws::connect_with_capabilities(&relay, "emitter", "coder", r#"{"control":{"accepts":["control.pause"]}}"#);
    agent.send_text(event("s", 0).build());
    agent.sync_with_ping();
    let mut page = open_dashboard(&program, &relay, relay.address());
    let send = |page: &mut Page, session: &str, timeout: u64| {
        page.evaluate_js(&format!(
            "{STOP_CLOCK}();
             window.outcome = client.command({{ type: 'control.pause', session: '{session}' }}, {{ timeoutMs: {timeout} }})
               .then(({{ state, reason }}) => [state, reason ?? null]); 0"
        ));
    };
    run_script_with_relay_client(&mut page, "window.client = new RelayClient({ token: 'sesame' })");
    send(&mut page, "s", 60_000);
    assert_eq!(page.evaluate_js("outcome"), json!(["undelivered", "not-connected"]));

    let mut seq = 0;
    for subscription in ["{}", "{ filter: { type: 'tool.*' } }"] {
        page.evaluate_js(&format!("client.connect({subscription})"));
        for (ack, data, outcome) in [
            ("control.accepted", "{}", json!(["accepted", null])),
            ("control.rejected", r#"{"reason":"busy"}"#, json!(["rejected", "busy"])),
        ] {
            send(&mut page, "s", 60_000);
            let command = agent.read_json();
            schemas::assert_events_valid(&[command.to_string()]);
            seq += 1;
            agent.send_text(
                event("s", seq).kind(ack).string_field("cause", command["id"].as_str().unwrap()).data(data).build(),
            );
            assert_eq!(page.evaluate_js("outcome"), outcome);
        }
        send(&mut page, "nobody", 60_000);
        assert_eq!(page.evaluate_js("outcome"), json!(["undelivered", "no-route"]));
    }
    assert_eq!(page.evaluate_js("client.roster().then(({ entries }) => entries[0].agent)"), "coder");
    page.evaluate_js("client.connect()");
    page.wait_until_true("the client is live", "client.status.state === 'live'");
    send(&mut page, "s", 100);
    assert_eq!(page.evaluate_js("outcome"), json!(["unconfirmed", null]));
    assert_eq!(agent.read_json()["type"], "control.pause");
}

/// An acknowledgement can overtake earlier events on a filtered stream that is behind.
#[test]
#[ignore = "needs Chromium"]
fn the_client_delivers_an_acknowledgement_once_while_it_catches_up() {
    let program = Chromium::find_headless_shell();
    let relay = Relay::start(|options| {
        options.token("sesame").env("AEP_MAX_BODY", "256KiB");
    });
    let mut agent =
        Ws::connect_with_capabilities(&relay, "emitter", "coder", r#"{"control":{"accepts":["control.pause"]}}"#);
    agent.send_text(event("s", 0).build());
    agent.sync_with_ping();
    let wire = Proxy::with_small_buffer(relay.address());
    let mut page = open_dashboard(&program, &relay, wire.address);
    run_script_with_relay_client(
        &mut page,
        "window.client = new RelayClient({ token: 'sesame' });
         client.connect({ filter: { session: 's' }, onEvent: (event) => shown.push(event.type) });
         window.outcome = client.command({ type: 'control.pause', session: 's' }, { timeoutMs: 120000 });",
    );
    let command = agent.read_json();
    wire.hold_traffic_during(|| {
        // The backlog exceeds the socket buffers, so the command has ended before the catch-up reaches its answer.
        for seq in 1..=80 {
            agent.send_text(event("s", seq).string_field("pad", &"x".repeat(200_000)).build());
        }
        let ack = event("s", 81).kind("control.accepted").severity("warning").data("{}");
        agent.send_text(ack.string_field("cause", command["id"].as_str().unwrap()).build());
        agent.send_text(event("s", 82).kind("session.ended").build());
        agent.sync_with_ping();
    });
    page.wait_until_true("the last event", "shown.includes('session.ended')");
    assert_eq!(page.evaluate_js("outcome.then(({ state }) => state)"), "accepted");
    assert_eq!(page.evaluate_js("shown.filter((type) => type === 'control.accepted').length"), 1);
}

#[test]
#[ignore = "needs Chromium"]
fn subscriptions_of_one_client_resume_and_close_independently() {
    let program = Chromium::find_headless_shell();
    let relay = Relay::start_default();
    let wire = Proxy::with_small_buffer(relay.address());
    relay.publish(&[event("a", 0).build(), event("b", 0).build()]);
    let mut page = open_dashboard(&program, &relay, wire.address);
    run_script_with_relay_client(
        &mut page,
        "window.client = new RelayClient();
         window.seen = [[], [], []];
         const into = (index) => (event) => seen[index].push(event.session + event.seq);
         window.first = client.subscribe({ cursor: 'start', filter: { session: 'a' }, onEvent: into(0) });
         window.second = client.subscribe({ filter: { session: ['a', 'b'] }, onEvent: into(1) });
         client.connect({ filter: { session: 'b' }, onEvent: into(2) });",
    );
    page.wait_until_true("all are live", "[first, second, client].every(({ status }) => status.state === 'live')");
    let expect = |page: &mut Page, seen: Value| {
        page.wait_until_true("the events", &format!("JSON.stringify(seen) === {}", json!(seen.to_string())));
    };
    wire.simulate_outage(|| relay.publish(&[event("a", 1).build()]));
    expect(&mut page, json!([["a0", "a1"], ["a1"], []]));

    page.wait_until_true(
        "all are live again",
        "[first, second, client].every(({ status }) => status.state === 'live')",
    );
    page.evaluate_js("first.close()");
    wait_until("one connection has closed", || relay.healthz_counter("connections") == 2);
    relay.publish(&[event("a", 2).build()]);
    expect(&mut page, json!([["a0", "a1"], ["a1", "a2"], []]));
    relay.publish(&[event("b", 1).build()]);
    expect(&mut page, json!([["a0", "a1"], ["a1", "a2", "b1"], ["b1"]]));
    assert_eq!(page.evaluate_js("client.close(); second.status.state"), "closed");
    wait_until("all connections have closed", || relay.healthz_counter("connections") == 0);
}

#[test]
#[ignore = "needs Chromium"]
fn commands_keep_their_order_and_outlive_the_subscription_that_sent_them() {
    let program = Chromium::find_headless_shell();
    let relay = Relay::start(|options| _ = options.token("sesame"));
    let mut agent =
        Ws::connect_with_capabilities(&relay, "emitter", "coder", r#"{"control":{"accepts":["control.pause"]}}"#);
    agent.send_text(event("s", 0).build());
    agent.sync_with_ping();
    let mut page = open_dashboard(&program, &relay, relay.address());
    run_script_with_relay_client(
        &mut page,
        "window.client = new RelayClient({ token: 'sesame' });
         window.subscription = client.subscribe();",
    );
    assert_eq!(page.evaluate_js("client.roster().then(({ entries }) => entries[0].agent)"), "coder");
    page.evaluate_js(
        "const pause = (id) => client.command({ type: 'control.pause', session: 's', id }, { timeoutMs: 60000 });
         window.outcomes = Promise.all(['c1', 'c2', 'c3'].map(pause));
         subscription.close();",
    );
    for seq in 1..=3 {
        let id = format!("c{seq}");
        assert_eq!(agent.read_json()["id"], id);
        agent.send_text(event("s", seq).kind("control.accepted").string_field("cause", &id).data("{}").build());
    }
    assert_eq!(page.evaluate_js("outcomes.then((all) => all.map(({ state }) => state))"), json!(vec!["accepted"; 3]));
    wait_until("only the agent is connected", || relay.healthz_counter("connections") == 1);
}

#[test]
#[ignore = "needs Chromium"]
fn a_status_handler_can_use_its_subscription_and_its_errors_do_not_affect_others() {
    let program = Chromium::find_headless_shell();
    let relay = Relay::start_default();
    let mut page = open_dashboard(&program, &relay, relay.address());
    run_script_with_relay_client(
        &mut page,
        "window.client = new RelayClient();
         window.states = [];
         addEventListener('error', (error) => error.preventDefault());
         client.subscribe({ onStatus: () => { throw new Error('a broken component'); } });
         const own = client.subscribe({ onStatus: ({ state }) => own.cursor && states.push(state) });",
    );
    page.wait_until_true("the subscription is live", "states.includes('live')");
    page.evaluate_js("client.close()");
    assert_eq!(page.evaluate_js("[states[0], states.at(-1)]"), json!(["connecting", "closed"]));
    wait_until("all connections have closed", || relay.healthz_counter("connections") == 0);
}

#[test]
#[ignore = "needs Chromium"]
fn a_stalled_check_of_the_default_url_is_abandoned_and_does_not_fail_the_client() {
    let program = Chromium::find_headless_shell();
    let relay = Relay::start(|options| _ = options.token("sesame"));
    let mut page = open_dashboard(&program, &relay, relay.address());
    // The wrong token makes the client check its URL. The first request of that check gets no response.
    run_script_with_relay_client(
        &mut page,
        "const realFetch = fetch;
         window.fetch = (_, { signal }) => {
             window.fetch = realFetch;
             return new Promise((_, reject) => signal?.addEventListener('abort', () => reject((window.abandoned = true))));
         };
         window.client = new RelayClient({ token: 'wrong' });
         client.connect();",
    );
    page.wait_until_true("the request is abandoned", "window.abandoned");
    assert_eq!(page.evaluate_js("client.status.state"), "reconnecting");
}
