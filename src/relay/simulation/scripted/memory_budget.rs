//! Which subscriptions `AEP_SUBSCRIPTION_BYTES` admits, and when their replays release memory.

use super::*;

/// Returns a resume of `count` sessions, named `p0` and so on.
fn resume_of(count: usize) -> Value {
    json!({"from": (0..count).map(|index| json!({"session": format!("p{index}"), "seq": 0})).collect::<Vec<_>>()})
}

fn relay_with_budget(subscription_bytes_max: usize) -> Scenario {
    Scenario::with_limits(1, &Limits { subscription_bytes_max, ..small_queues() })
}

#[test]
fn only_an_ordinary_resume_may_exceed_the_budget_by_a_sixteenth() {
    let mut unlimited = Scenario::new(1);
    let cursor = unlimited.current_cursor();
    unlimited.open(Sse, &json!({}));
    let needed = unlimited.subscription_bytes();

    for (options, budget, is_admitted) in [
        (json!({}), needed, true),
        (json!({}), needed - 1, false),
        (json!({"from": "all"}), needed, true),
        (json!({"from": "all"}), needed - 1, false),
        (resume_of(1), needed - needed / 20, true),
        (resume_of(1), needed - needed / 10, false),
        (json!({"cursor": cursor}), needed - needed / 20, true),
        (resume_of(100), 2 * needed, false),
        (resume_of(100), 100 * needed, true),
    ] {
        let mut scenario = relay_with_budget(budget);
        let client = scenario.open(Sse, &options);
        assert_eq!(scenario.read(client).starts_with("open"), is_admitted, "{options} with {budget} of {needed} bytes");
    }
}

#[test]
fn a_stream_releases_the_memory_of_its_resume_once_it_is_no_longer_needed() {
    let mut scenario = Scenario::new(1);
    let cursor = scenario.current_cursor();
    scenario.publish((1..=9).map(|seq| info("s", seq)));
    let mut bytes_when_stalled_and_live = |options: Value| {
        let client = scenario.machine.connect(0, stream_request(&options));
        scenario.stall(client);
        scenario.run();
        let stalled = scenario.subscription_bytes();
        scenario.read(client);
        let live = scenario.subscription_bytes();
        scenario.machine.disconnect(client);
        (stalled, live)
    };

    let (_, without_resume) = bytes_when_stalled_and_live(json!({}));

    for options in [json!({"from": "all"}), json!({"from": [{"session": "s", "seq": 0}]}), json!({"cursor": cursor})] {
        let (stalled, live) = bytes_when_stalled_and_live(options);
        assert!(stalled > without_resume);
        assert_eq!(live, without_resume);
    }
}

#[test]
fn pending_gap_checks_are_charged_on_sse_until_the_last_is_resolved() {
    let mut scenario = Scenario::new(1);
    let plain = scenario.open(Sse, &json!({}));
    let without_resume = scenario.subscription_bytes();
    scenario.machine.disconnect(plain);
    scenario.open(Sse, &resume_of(2));

    scenario.publish([info("p0", 1)]);
    assert!(scenario.subscription_bytes() > without_resume);

    scenario.publish([info("p1", 1)]);
    assert_eq!(scenario.subscription_bytes(), without_resume);
}

#[test]
fn a_websocket_is_charged_for_the_start_of_its_resume_as_long_as_the_subscription_lasts() {
    let bytes_when_live = |options: Value| {
        let mut scenario = Scenario::new(1);
        scenario.publish([info("p0", 0)]);
        scenario.open(WebSocket, &options);
        scenario.subscription_bytes()
    };
    let mut twin = Scenario::new(1);
    twin.publish([info("p0", 0)]);

    assert!(bytes_when_live(resume_of(1)) > bytes_when_live(json!({"from": []})));
    assert!(bytes_when_live(json!({"cursor": twin.current_cursor()})) > bytes_when_live(json!({"cursor": "now"})));
}

/// Sends `count` subscriptions with replays and then a ping, from a client that reads nothing.
fn stalled_replays(budget: usize, count: usize) -> (Scenario, SimConn) {
    let mut scenario = relay_with_budget(budget);
    scenario.publish((1..=6).map(|seq| info("s", seq)));
    let client = scenario.connect_websocket();
    scenario.socket(client).unbounded = true;
    scenario.stall(client);

    let subscribe = subscribe_message("x", &json!({"cursor": "start"}));
    scenario.socket(client).inbox.extend(vec![subscribe.into_bytes(); count]);
    scenario.send(client, r#"{"type":"ping"}"#);
    (scenario, client)
}

#[test]
fn a_websocket_is_paused_only_while_it_has_many_replays_and_memory_is_short() {
    for (budget, count, is_paused) in [(64 << 10, 40, true), (64 << 10, 8, false), (1 << 30, 40, false)] {
        let (mut scenario, client) = stalled_replays(budget, count);
        assert_eq!(scenario.socket(client).parked, is_paused, "{count} replays with {budget} bytes");

        let received = scenario.read(client);
        assert_eq!(received.matches("live:x").count(), count);
        assert!(received.contains("pong"));
    }
}

#[test]
fn a_shutdown_resumes_a_websocket_that_waits_for_its_replays() {
    let (mut scenario, client) = stalled_replays(64 << 10, 40);
    assert!(scenario.socket(client).parked);

    scenario.machine.begin_drain(0);

    assert!(!scenario.socket(client).parked);
    assert!(!scenario.machine.cores[0].protocol.fanout.pause_if_replay_memory_high(client.conn));
}

#[test]
fn the_positions_of_a_websocket_that_keeps_up_are_charged_and_do_not_grow() {
    for filters in [vec![json!({})], vec![json!({"session": "s"})], vec![json!({}), json!({})]] {
        let mut scenario = Scenario::new(1);
        let client = scenario.connect_websocket();
        filters.iter().for_each(|filter| scenario.subscribe(client, "x", &json!({"filter": filter})));
        let before = scenario.subscription_bytes();

        scenario.publish((1..=10).map(|seq| info("s", seq).sized(0)));
        let after_ten = scenario.subscription_bytes();
        scenario.publish((11..=40).map(|seq| info("s", seq).sized(0)));

        assert!(after_ten > before, "{filters:?}");
        assert_eq!(scenario.subscription_bytes(), after_ten, "{filters:?}");
    }
}

#[test]
fn a_cursor_replay_merges_fewer_sessions_if_memory_is_short() {
    let stalled_bytes_and_events = |budget| {
        let mut scenario = relay_with_budget(budget);
        let cursor = scenario.current_cursor();
        // A test build merges at most four sessions.
        scenario.publish((1..=4).flat_map(|seq| ["a", "b", "c", "d"].map(|session| info(session, seq))));

        let client = scenario.machine.connect(0, stream_request(&json!({"cursor": cursor})));
        scenario.stall(client);
        scenario.run();
        (scenario.subscription_bytes(), scenario.read_transcript(client).without_cursors())
    };

    let (needed, events) = stalled_bytes_and_events(1 << 30);
    assert_eq!(events, "open a1 b1 c1 d1 a2 b2 c2 d2 a3 b3 c3 d3 a4 b4 c4 d4 live");
    assert_eq!(stalled_bytes_and_events(needed), (needed, events.clone()));

    let (reduced, events_with_less_memory) = stalled_bytes_and_events(needed - 1);
    assert!(reduced < needed, "{reduced} of {needed} bytes");
    assert_eq!(events_with_less_memory, events);
}

#[test]
fn a_websocket_has_its_own_position_log_only_if_it_cannot_share_one() {
    let mut scenario = Scenario::new(1);
    let client = scenario.open_live(WebSocket, &json!({}));
    let has_own_log = |scenario: &Scenario| {
        scenario.relay().fanout.subscriptions().consumer(client.conn).unwrap().position_log().is_some()
    };
    assert!(!has_own_log(&scenario));

    scenario.subscribe(client, "y", &json!({}));

    assert!(has_own_log(&scenario));
}
