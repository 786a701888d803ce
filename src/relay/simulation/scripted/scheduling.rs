//! What a subscription or a replay must wait for, and what it must not.

use std::hash::Hasher;

use super::*;

#[test]
fn a_stream_waits_for_another_owner_only_if_its_published_status_is_not_enough() {
    let opens_without_core_1 = |earlier: &Value, options: &Value| {
        let mut scenario = Scenario::new(2);
        scenario.open(Sse, earlier);
        scenario.held_core = Some(1);
        let client = scenario.open(Sse, options);
        scenario.read(client).starts_with("open")
    };
    let [local, remote] = [0, 1].map(|core| json!({"session": Scenario::new(2).session_on(core)}));
    let [plain, now] = [json!({}), json!({"cursor": "now"})];
    let remote_now = json!({"cursor": "now", "filter": remote});
    let local_now = json!({"cursor": "now", "filter": local});

    for (earlier, options, expected, reason) in [
        (&plain, &plain, true, "the filter is registered"),
        (&now, &now, true, "the filter is registered"),
        (&plain, &json!({"filter": {"agent": "a"}}), false, "the filter is new"),
        (&plain, &json!({"filter": local}), true, "the owner is not watched"),
        (&now, &local_now, true, "the owner is not watched"),
        (&plain, &local_now, false, "the core's first cursor needs every entry"),
        (&remote_now, &remote_now, false, "the owner must raise the cursor's only entry"),
    ] {
        assert_eq!(opens_without_core_1(earlier, options), expected, "{options}: {reason}");
    }
}

#[test]
fn a_cursor_subscription_sends_no_message_to_an_owner_that_it_does_not_watch() {
    for core in [0, 1] {
        let mut scenario = Scenario::new(2);
        scenario.open(Sse, &json!({"cursor": "now"}));
        let traffic_of_core_1 = |scenario: &Scenario| scenario.machine.cores[1].out.trace.finish();
        let before = traffic_of_core_1(&scenario);

        scenario.open(Sse, &json!({"cursor": "now", "filter": {"session": scenario.session_on(core)}}));

        assert_eq!(traffic_of_core_1(&scenario) != before, core == 1);
    }
}

#[test]
fn a_resume_waits_only_for_the_owners_whose_events_it_missed() {
    for (core, opens) in [(0, true), (1, false)] {
        let mut scenario = Scenario::new(2);
        scenario.open(Sse, &json!({"cursor": "now"}));
        let cursor = scenario.current_cursor();
        let session = scenario.session_on(core);
        scenario.publish([info(&session, 1)]);

        scenario.held_core = Some(1);
        let client = scenario.open(Sse, &json!({"cursor": cursor}));

        let expected = if opens { format!("open {session}1 live") } else { String::new() };
        assert_eq!(scenario.read_transcript(client).without_cursors(), expected);
    }
}

#[test]
fn a_replay_waits_while_the_cores_limit_of_pages_is_in_flight_unless_it_may_read_nats() {
    let [plain, cursor] = [json!({"from": "all"}), json!({"cursor": "start"})];
    for (cluster, in_flight, start, waits) in
        [(false, 1, &plain, false), (false, 2, &plain, true), (true, 2, &plain, false), (true, 2, &cursor, true)]
    {
        let mut scenario = Scenario::with_limits(2, &Limits { cluster, ..small_queues() });
        let [local, remote] = [0, 1].map(|core| scenario.session_on(core));
        scenario.publish((1..=9).map(|seq| info(&remote, seq)).chain([info(&local, 1)]));

        let blockers: Vec<SimConn> = (0..in_flight).map(|_| scenario.connect_websocket()).collect();
        for &blocker in &blockers {
            scenario.stall(blocker);
            scenario.subscribe(blocker, "x", &json!({"cursor": "start", "filter": {"session": remote}}));
        }
        scenario.held_core = Some(1);
        blockers.into_iter().for_each(|blocker| _ = scenario.read(blocker));

        let mut options = start.clone();
        options["filter"] = json!({"session": local});
        let client = scenario.open(Sse, &options);
        let event = format!("{local}1");
        assert_eq!(!scenario.read(client).contains(&event), waits, "{start}, cluster {cluster}");

        scenario.held_core = None;
        assert_eq!(scenario.read(client).contains(&event), waits);
    }
}

#[test]
fn only_a_cursor_replay_waits_for_a_long_queue_before_its_first_page() {
    for (start, queued_bytes, waits) in [
        (json!({"cursor": "start"}), 3000, false),
        (json!({"cursor": "start"}), 5000, true),
        (json!({"from": "all"}), 5000, false),
    ] {
        let mut scenario = Scenario::new(1);
        scenario.publish([info("s", 1)]);
        let client = scenario.open_live(WebSocket, &json!({}));
        scenario.stall(client);
        scenario.publish([info("n", 1).without_session().sized(queued_bytes)]);

        scenario.subscribe(client, "y", &start);

        assert_eq!(scenario.socket(client).queued < queued_bytes + 900, waits, "{start}, {queued_bytes} bytes");
        assert!(scenario.read(client).contains("s1"));
    }
}

#[test]
fn a_session_that_outpaces_the_client_holds_back_no_other_owner_or_subscription() {
    for is_same_subscription in [true, false] {
        let mut scenario = Scenario::new(2);
        let [busy, quiet] = [0, 1].map(|core| scenario.session_on(core));
        let [x, y] = [&busy, &quiet].map(|session| json!({"cursor": "now", "filter": {"session": session}}));
        let client = if is_same_subscription {
            scenario.open_live(WebSocket, &json!({"cursor": "now"}))
        } else {
            scenario.open_pair(&x, &y)
        };
        scenario.stall(client);
        scenario.publish((1..=10).map(|seq| info(&busy, seq)).chain([info(&quiet, 1)]));

        for seq in 11..=50 {
            scenario.socket(client).window = 700;
            scenario.publish([info(&busy, seq)]);
        }

        let words = scenario.read_transcript(client).words;
        let place = |id: String| words.iter().position(|word| *word == id).unwrap();
        assert!(place(format!("{quiet}1")) < place(format!("{busy}30")), "{words:?}");
    }
}

#[test]
fn a_large_event_takes_many_iterations_only_if_a_consumer_needs_it_lowered() {
    let rounds_until_delivery = |other: Value| {
        let mut scenario = Scenario::new(1);
        let client = scenario.open_live(Sse, &json!({"capture": "full"}));
        scenario.open(Sse, &other);
        let data: serde_json::Map<_, _> = (0..1000).map(|key| (format!("k{key}"), json!(key))).collect();
        let event = info("s", 1).with("type", "tool.completed").with("capture", "full").with("data", data);

        scenario.machine.connect(0, publish_request(event.to_json().into()));
        (0..1000).position(|_| {
            scenario.run_round();
            !scenario.socket(client).received.is_empty()
        })
    };
    let not_matching = json!({"session": "s", "severity": "error"});

    let unlowered = rounds_until_delivery(json!({"capture": "full"})).unwrap();

    assert_eq!(rounds_until_delivery(json!({"capture": "metadata", "filter": not_matching})), Some(unlowered));
    assert!(rounds_until_delivery(json!({"capture": "metadata"})).unwrap() > unlowered + 5);
}
