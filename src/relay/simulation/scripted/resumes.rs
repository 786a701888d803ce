//! The notices and cursors of a replay (protocol §3, §10).

use super::*;

#[test]
fn the_first_event_of_an_unknown_session_shows_whether_positions_were_skipped() {
    for (seq, expected) in [(3, "s0 s3 s20"), (5, "s0 s5 s20"), (6, "s0 s6 s20"), (7, "s0 replay-exhausted:x:s s7 s20")]
    {
        let mut scenario = Scenario::new(1);
        let client = scenario.connect_websocket();
        scenario.subscribe(client, "x", &json!({"from": [{"session": "s", "seq": 5}]}));
        assert_eq!(scenario.read(client), "subscribed:x replay-exhausted:x:s");

        scenario.publish([info("s", 0).without_position(), info("s", seq), info("s", 20)]);

        assert_eq!(scenario.read(client), expected);
    }
}

#[test]
fn a_session_that_begins_during_the_replay_is_checked_for_skipped_positions() {
    let mut scenario = Scenario::new(1);
    scenario.publish((1..=9).map(|seq| info("t", seq)));
    let client = scenario.connect_websocket();
    scenario.stall(client);
    scenario.subscribe(client, "x", &json!({"from": [{"session": "s", "seq": 5}, {"session": "t", "seq": 0}]}));

    scenario.publish([info("s", 7)]);

    let expected = "subscribed:x replay-exhausted:x:s t1 t2 t3 t4 t5 t6 t7 t8 t9 replay-exhausted:x:s s7";
    assert_eq!(scenario.read(client), expected);
}

#[test]
fn a_cursor_ahead_of_any_owner_is_unknown_even_if_the_filter_is_registered() {
    for core in [0, 1] {
        let mut original = Scenario::new(2);
        let sessions = [core, 1 - core].map(|core| original.session_on(core));
        let [ahead, other] = &sessions;
        original.publish([info(other, 1), info(ahead, 1), info(ahead, 2)]);
        let cursor = original.current_cursor();

        let mut restored = Scenario::new(2);
        restored.open(Sse, &json!({"cursor": "now"}));
        restored.publish([info(other, 1)]);
        let client = restored.open(Sse, &json!({"cursor": cursor}));

        assert_eq!(
            restored.read_transcript(client).without_cursors(),
            format!("open gap:unknown-cursor {other}1 live")
        );
    }
}

#[test]
fn a_replay_sends_a_cursor_with_each_sse_event_and_after_400_bytes_on_a_websocket() {
    // `UNCOVERED_BYTES_MAX` is 400 only in test builds.
    for (transport, expected) in [
        (Sse, "open cursor s1+cursor s2+cursor s3+cursor s4+cursor s5+cursor live"),
        (WebSocket, "subscribed:x cursor:x s1 s2 cursor:x s3 s4 cursor:x s5 live:x"),
    ] {
        let mut scenario = Scenario::new(1);
        let cursor = scenario.current_cursor();
        scenario.publish((1..=5).map(|seq| info("s", seq).sized(300)));

        let client = scenario.open(transport, &json!({"cursor": cursor}));

        assert_eq!(scenario.read(client), expected);
    }
}

#[test]
fn an_eviction_before_the_subscription_is_a_gap_only_for_a_resume() {
    let mut scenario = Scenario::with_limits(1, &Limits { buffer_events_max: 1, ..small_queues() });
    let cursor = scenario.current_cursor();
    scenario.publish([info("s", 1), info("s", 2)]);

    for (options, expected) in [
        (json!({"from": "all"}), "subscribed:x s2"),
        (json!({"cursor": "start"}), "subscribed:x s2 live:x"),
        (json!({"from": [{"session": "s", "seq": 0}]}), "subscribed:x replay-exhausted:x:s s2"),
        (json!({"cursor": cursor}), "subscribed:x gap:x:evicted s2 live:x"),
    ] {
        let client = scenario.open(WebSocket, &options);
        assert_eq!(scenario.read_transcript(client).without_cursors(), expected);
    }
}

#[test]
fn a_subscription_that_is_still_replaying_gets_no_shared_cursor() {
    let mut scenario = Scenario::new(1);
    scenario.publish((1..=6).map(|seq| info("s", seq)));
    let client = scenario.open_live(WebSocket, &json!({"filter": {"agent": "other"}}));
    scenario.stall(client);
    scenario.subscribe(client, "y", &json!({"cursor": "start"}));

    scenario.publish([info("s", 7)]);

    let words = scenario.read_transcript(client).words;
    assert_eq!(words.last().unwrap(), "live:y");
    assert!(!words.iter().any(|word| word == "cursor"), "{words:?}");
}
