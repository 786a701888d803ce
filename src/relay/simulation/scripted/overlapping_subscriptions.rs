//! A replay skips exactly the events that another subscription of its WebSocket has delivered (protocol §6.3).

use super::*;

/// Returns a relay with the events `s1 s2 s3 t1 t2`, of which `s3` has no position, and a cursor after `s2`.
fn relay_with_events() -> (Scenario, String) {
    let mut scenario = Scenario::new(1);
    scenario.publish([info("s", 1), info("s", 2)]);
    let cursor = scenario.current_cursor();
    scenario.publish([info("s", 3).without_position(), info("t", 1), info("t", 2)]);
    (scenario, cursor)
}

/// Subscribes to everything from the start, and returns the replayed events in sorted order.
fn replay_everything(scenario: &mut Scenario, client: SimConn, options: &Value) -> String {
    scenario.subscribe(client, "all", options);
    let mut words = scenario.read_transcript(client).words;
    words.retain(|word| word.len() == 2);
    words.sort();
    words.join(" ")
}

#[test]
fn a_replay_sends_what_the_earlier_subscriptions_did_not() {
    let (mut scenario, cursor) = relay_with_events();
    let after = |session: &str, seq: u64| json!({"from": [{"session": session, "seq": seq}]});
    let only = |session: &str| json!({"from": "all", "filter": {"session": session}});

    for (earlier, expected) in [
        (vec![json!({})], "s1 s2 s3 t1 t2"),
        (vec![json!({"cursor": "now"})], "s1 s2 s3 t1 t2"),
        (vec![json!({"from": "all"})], ""),
        (vec![json!({"cursor": "start"})], ""),
        (vec![json!({"cursor": cursor})], "s1 s2"),
        (vec![only("s")], "t1 t2"),
        (vec![only("s"), only("other")], "t1 t2"),
        (vec![only("s"), only("t")], ""),
        (vec![after("s", 2)], "s1 s2 t1 t2"),
        (vec![after("s", 3)], "s1 s2 s3 t1 t2"),
        (vec![after("s", 2), after("s", 1), after("t", 1)], "s1 t1"),
    ] {
        for start in [json!({"from": "all"}), json!({"cursor": "start"})] {
            let client = scenario.connect_websocket();
            earlier.iter().for_each(|options| scenario.subscribe(client, "x", options));
            scenario.read(client);

            assert_eq!(replay_everything(&mut scenario, client, &start), expected, "{start} after {earlier:?}");
            scenario.machine.disconnect(client);
        }
    }
}

#[test]
fn a_subscription_whose_cursor_was_rejected_has_delivered_everything() {
    let (_, cursor) = relay_with_events();
    let mut restored = Scenario::new(1);
    restored.publish([info("s", 1)]);

    let client = restored.open(WebSocket, &json!({"cursor": cursor}));

    assert_eq!(restored.read_transcript(client).without_cursors(), "subscribed:x gap:x:unknown-cursor s1 live:x");
    assert_eq!(replay_everything(&mut restored, client, &json!({"from": "all"})), "");
}

#[test]
fn a_subscription_with_an_eviction_gap_has_delivered_only_the_events_after_its_cursor() {
    let mut scenario = Scenario::with_limits(1, &Limits { buffer_events_max: 1, ..small_queues() });
    scenario.publish([info("t", 1)]);
    let cursor = scenario.current_cursor();
    scenario.publish([info("s", 1), info("s", 2)]);

    let client = scenario.open(WebSocket, &json!({"cursor": cursor}));

    assert_eq!(scenario.read_transcript(client).without_cursors(), "subscribed:x gap:x:evicted s2 live:x");
    assert_eq!(replay_everything(&mut scenario, client, &json!({"from": "all"})), "t1");
}

#[test]
fn after_a_drop_a_cursor_replay_repeats_the_events_of_subscriptions_without_a_cursor() {
    let [plain, cursor] = [json!({"from": "all"}), json!({"cursor": "start"})];
    for (earlier, later, expected) in [(&plain, &cursor, "s1"), (&plain, &plain, ""), (&cursor, &cursor, "")] {
        let mut scenario = Scenario::new(1);
        let client = scenario.open_pair(earlier, &json!({"filter": {"type": "agent.*"}}));
        scenario.stall(client);
        scenario.publish([info("s", 1), info("n", 1).without_session().sized(QUEUE_BYTES / 2)]);
        assert_eq!(scenario.read_transcript(client).without_cursors(), "s1 dropped:1");

        assert_eq!(replay_everything(&mut scenario, client, later), expected, "{later} after {earlier}");
    }
}

#[test]
fn a_catch_up_repeats_an_event_only_at_a_higher_ceiling() {
    for (other_ceiling, expected) in [("metadata", "s1 s2 s2"), ("full", "s1 s2")] {
        let mut scenario = Scenario::new(1);
        let behind = json!({"cursor": "now", "capture": "full"});
        let live = json!({"capture": other_ceiling, "filter": {"severity": "notice"}});
        let client = scenario.open_pair(&behind, &live);
        scenario.stall(client);

        scenario.publish([info("s", 0), info("s", 1).sized(QUEUE_BYTES / 2), notice("s", 2)]);

        let mut words = scenario.read_transcript(client).words;
        words.retain(|word| ["s1", "s2"].contains(&word.as_str()));
        words.sort();
        assert_eq!(words.join(" "), expected);
    }
}
