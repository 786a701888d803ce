//! What a consumer loses when its write queue is full, and how it is told (protocol §9, §10).

use super::*;

/// Returns `count` events that may be dropped and cannot be replayed.
fn sessionless(count: u64) -> impl Iterator<Item = TestEvent> {
    (1..=count).map(|number| info("n", number).without_session())
}

#[test]
fn dropping_continues_until_the_queue_has_drained() {
    for transport in [Sse, WebSocket] {
        let mut scenario = Scenario::new(1);
        let client = scenario.open_live(transport, &json!({}));
        scenario.stall(client);
        scenario.publish((1..=5).map(|seq| info("s", seq)));

        // The queue now has capacity for two events.
        scenario.socket(client).window = 2000;
        scenario.run();
        scenario.publish([info("s", 6)]);
        assert_eq!(scenario.read(client), "s1 s2 s3 s4 dropped:2");

        scenario.publish([info("s", 7)]);
        assert_eq!(scenario.read(client), "s7");
    }
}

#[test]
fn a_severe_event_uses_the_reserve_and_follows_the_dropped_notice() {
    for transport in [Sse, WebSocket] {
        let mut scenario = Scenario::new(1);
        let client = scenario.open_live(transport, &json!({}));
        scenario.stall(client);

        scenario.publish((1..=5).map(|seq| info("s", seq)));
        scenario.publish([notice("s", 6), info("s", 7), notice("s", 8)]);

        assert_eq!(scenario.read(client), "s1 s2 s3 s4 dropped:1 s6 dropped:1 s8");
    }
}

#[test]
fn the_first_severe_event_that_does_not_fit_disconnects_once() {
    for (transport, expected) in [(Sse, "s1"), (WebSocket, "s1 closing:slow-consumer:x=s1")] {
        let mut scenario = Scenario::new(1);
        let client = scenario.open_live(transport, &json!({}));
        scenario.publish([notice("s", 1)]);
        scenario.stall(client);

        scenario.publish((2..=9).map(|seq| notice("s", seq)));
        assert!(!scenario.socket(client).is_closing());

        scenario.publish([notice("s", 10)]);
        assert!(scenario.socket(client).is_closing());
        scenario.machine.report_queue_overflow(client);
        assert_eq!(scenario.relay().metrics.slow_consumers.value(), 1);
        assert_eq!(scenario.read(client), expected);
    }
}

#[test]
fn a_reply_that_does_not_fit_disconnects() {
    for (queued_bytes, expected) in [(QUEUE_BYTES - 100, "s1 pong"), (QUEUE_BYTES, "closing:slow-consumer")] {
        let mut scenario = Scenario::new(1);
        let client = scenario.open_live(WebSocket, &json!({}));
        scenario.stall(client);
        scenario.publish([notice("s", 1).sized(queued_bytes)]);

        scenario.send(client, r#"{"type":"ping"}"#);

        assert_eq!(scenario.read(client), expected);
    }
}

#[test]
fn a_new_subscriptions_replay_follows_the_dropped_notice() {
    for (mut options, expected) in [
        (json!({"from": "all"}), "n1 n2 n3 n4 subscribed:y dropped:1 s1"),
        (json!({"cursor": "now"}), "n1 n2 n3 n4 subscribed:y dropped:1 cursor:y live:y"),
    ] {
        let mut scenario = Scenario::new(1);
        scenario.publish([info("s", 1)]);
        let client = scenario.open_live(WebSocket, &json!({}));
        scenario.stall(client);
        scenario.publish(sessionless(5));

        options["filter"] = json!({"session": "s"});
        scenario.subscribe(client, "y", &options);

        assert_eq!(scenario.read(client), expected);
    }
}

#[test]
fn a_cursor_does_not_overtake_the_dropped_notice() {
    for (transport, expected) in [
        (Sse, "n1+cursor n2+cursor n3+cursor n4+cursor dropped:2 cursor"),
        (WebSocket, "n1 cursor n2 cursor n3 cursor n4 cursor dropped:2 cursor"),
    ] {
        let mut scenario = Scenario::new(1);
        let client = scenario.open_live(transport, &json!({"cursor": "now"}));
        scenario.stall(client);

        scenario.publish(sessionless(6));

        assert_eq!(scenario.read(client), expected);
    }
}

#[test]
fn a_cursor_that_does_not_fit_is_sent_after_the_drain() {
    let mut scenario = Scenario::new(1);
    let now = json!({"cursor": "now"});
    let clients = [scenario.open_live(WebSocket, &now), scenario.open_pair(&now, &now)];
    clients.into_iter().for_each(|client| scenario.stall(client));

    scenario.publish([info("s", 1).sized(QUEUE_BYTES)]);

    assert_eq!(clients.map(|client| scenario.read(client)), ["s1 cursor", "s1 cursor"]);
    assert_eq!(scenario.relay().metrics.deliveries.value(), 2, "cursors should not count as deliveries");
}

#[test]
fn a_cursor_consumer_leaves_the_reserve_unused_and_catches_up() {
    let now = json!({"cursor": "now"});
    let mut scenario = Scenario::new(1);
    let stream = scenario.open_live(Sse, &now);
    let socket = scenario.open_live(WebSocket, &now);
    let pair = scenario.open_pair(&now, &now);
    let clients = [stream, socket, pair];
    clients.into_iter().for_each(|client| scenario.stall(client));

    scenario.publish((1..=10).map(|seq| notice("s", seq)));

    for client in clients {
        assert!(scenario.socket(client).queued <= QUEUE_BYTES / 2);
        assert_eq!(scenario.read_transcript(client).without_cursors(), "s1 s2 s3 s4 s5 s6 s7 s8 s9 s10");
    }
    assert_eq!(scenario.relay().metrics.deliveries.value(), 30);
    assert_eq!(scenario.relay().metrics.replays.value(), 4);
}

#[test]
fn a_severe_event_without_a_session_reaches_a_stream_that_is_behind_but_carries_no_cursor() {
    let mut scenario = Scenario::new(1);
    let client = scenario.open_live(Sse, &json!({"cursor": "now"}));
    scenario.stall(client);

    scenario.publish((1..=4).map(|seq| info("s", seq)));
    scenario.publish([notice("n", 1).without_session(), info("s", 5), notice("n", 2).without_session()]);

    assert_eq!(scenario.read(client), "s1+cursor s2+cursor s3+cursor s4+cursor n1+cursor n2 s5+cursor cursor");
}

#[test]
fn the_shared_cursor_waits_for_a_subscription_that_is_behind() {
    let mut scenario = Scenario::new(1);
    let [x, y] = ["s", "t"].map(|session| json!({"cursor": "now", "filter": {"session": session}}));
    let client = scenario.open_pair(&x, &y);
    scenario.stall(client);

    scenario.publish([info("s", 1), info("s", 2).sized(QUEUE_BYTES / 2), info("t", 1)]);

    assert_eq!(scenario.read(client), "s1 cursor t1 s2 cursor:x cursor");
}

#[test]
fn a_cursor_subscription_replays_what_a_subscription_beside_it_dropped() {
    let mut scenario = Scenario::new(1);
    let client = scenario.open_pair(&json!({}), &json!({"cursor": "now"}));
    scenario.stall(client);

    scenario.publish((1..=6).map(|seq| info("s", seq)));

    assert_eq!(scenario.read_transcript(client).without_cursors(), "s1 s2 s3 s4 dropped:2 s5 s6");
}

#[test]
fn a_subscription_without_a_cursor_keeps_its_limits_beside_one_with_a_cursor() {
    let mut scenario = Scenario::new(1);
    let client = scenario.open_pair(&json!({}), &json!({"cursor": "now"}));
    scenario.stall(client);

    scenario.publish((1..=8).map(|seq| notice("s", seq)));
    assert!(!scenario.socket(client).is_closing());

    scenario.publish([notice("s", 9)]);
    assert_eq!(scenario.read(client), "closing:slow-consumer");
}

#[test]
fn a_later_event_of_the_same_batch_does_not_overtake_one_that_did_not_fit() {
    let mut scenario = Scenario::new(1);
    let client = scenario.open_live(Sse, &json!({"cursor": "now"}));
    scenario.stall(client);
    scenario.publish((1..=4).map(|seq| info("s", seq).sized(850)));

    let batch = [info("s", 5), info("s", 6).sized(0)].map(|event| event.to_json()).join("\n");
    scenario.machine.connect(0, publish_request(batch.into()));
    scenario.run();

    assert_eq!(scenario.read_transcript(client).without_cursors(), "s1 s2 s3 s4 s5 s6");
}
