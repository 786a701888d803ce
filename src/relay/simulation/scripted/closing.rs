//! The last messages of a consumer that the relay closes (protocol §6.6, §10).

use super::*;
use crate::limits::CLOSING_NAME_BYTES_MAX;
use crate::protocol::Protocol;
use crate::protocol::principal::TokenLapse;

impl Scenario {
    fn shut_down(&mut self) {
        (0..self.machine.cores.len()).for_each(|core| self.machine.begin_drain(core));
        self.machine.run_until_shut_down(&mut self.random, |_, _, _| {});
    }

    fn expire_token(&mut self, client: SimConn) {
        let core = &mut self.machine.cores[0];
        core.protocol.on_token_lapse(&mut core.out, client.conn, TokenLapse::Expired);
    }

    /// Opens an SSE stream and a WebSocket without a cursor, and then both with one. All have read the event `s1`.
    fn open_each_kind(&mut self) -> [SimConn; 4] {
        let [plain, cursor] = [json!({}), json!({"cursor": "now"})];
        let kinds = [(Sse, &plain), (WebSocket, &plain), (Sse, &cursor), (WebSocket, &cursor)];
        let clients = kinds.map(|(transport, options)| self.open(transport, options));
        self.publish([info("s", 1)]);
        clients.into_iter().for_each(|client| _ = self.read(client));
        clients
    }
}

#[test]
fn a_lapsed_token_ends_each_kind_of_consumer_in_its_own_format() {
    let mut scenario = Scenario::new(1);
    let clients = scenario.open_each_kind();

    clients.into_iter().for_each(|client| scenario.expire_token(client));

    assert_eq!(
        clients.map(|client| scenario.read(client)),
        ["token-expired", "closing:token-expired:x=s1", "closing:token-expired", "closing:token-expired:x=s1"]
    );
    assert!(clients.into_iter().all(|client| scenario.socket(client).is_closing()));
}

#[test]
fn a_shutdown_suggests_a_reconnect_delay_to_cursor_consumers_or_if_it_is_gradual() {
    for (drain_spread, retry) in [(Duration::ZERO, ""), (Duration::from_secs(1), "+retry")] {
        let mut scenario = Scenario::with_limits(1, &Limits { drain_spread, ..small_queues() });
        let clients = scenario.open_each_kind();

        scenario.shut_down();

        let expected = [
            &format!("shutting-down{retry}"),
            &format!("closing:shutting-down:x=s1{retry}"),
            "cursor closing:shutting-down+retry",
            "cursor closing:shutting-down:x=s1+retry",
        ];
        assert_eq!(clients.map(|client| scenario.read(client)), expected);
    }
}

#[test]
fn the_last_cursor_of_a_shutdown_covers_events_that_did_not_match() {
    let mut scenario = Scenario::new(2);
    let client = scenario.open_live(Sse, &json!({"cursor": "now", "filter": {"agent": "other"}}));
    scenario.publish([info(&scenario.session_on(1), 1)]);

    scenario.shut_down();
    let cursor = scenario.read_transcript(client).last_cursor.unwrap();

    let mut twin = Scenario::new(2);
    twin.publish([info(&twin.session_on(1), 1)]);
    let resumed = twin.open(Sse, &json!({"cursor": cursor}));
    assert_eq!(twin.read(resumed), "open cursor live");
}

#[test]
fn a_closing_frame_omits_a_session_whose_name_is_too_long() {
    for (name_bytes, positions) in [(CLOSING_NAME_BYTES_MAX, ":x=s1"), (CLOSING_NAME_BYTES_MAX + 1, ":truncated")] {
        let session = "s".repeat(name_bytes);
        for filter in [json!({}), json!({"session": session})] {
            let mut scenario = Scenario::new(1);
            let client = scenario.open_live(WebSocket, &json!({"filter": filter}));
            scenario.publish([info(&session, 1)]);

            scenario.shut_down();

            assert_eq!(scenario.read(client), format!("s1 closing:shutting-down{positions}"));
        }
    }
}

#[test]
fn a_closing_frame_lists_the_most_recent_sessions_and_says_if_it_omits_others() {
    let names = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l"];
    for count in 2..=names.len() {
        let mut scenario = Scenario::with_limits(1, &Limits { closing_sessions_max: 2, ..small_queues() });
        let early = scenario.open_live(WebSocket, &json!({}));
        names[..count - 2].iter().for_each(|session| scenario.publish([info(session, 1)]));
        let late = scenario.open_live(WebSocket, &json!({}));
        let [older, newer] = [names[count - 2], names[count - 1]];
        // Enough events follow for the log to be compacted.
        (1..=9).for_each(|seq| scenario.publish([info(older, seq), info(newer, seq)]));

        scenario.shut_down();

        let complete = format!("closing:shutting-down:x={newer}9:x={older}9");
        let truncated = if count > 2 { ":truncated" } else { "" };
        assert_eq!(scenario.read(early).rsplit(' ').next().unwrap(), format!("{complete}{truncated}"));
        assert_eq!(scenario.read(late).rsplit(' ').next().unwrap(), complete);
    }
}

#[test]
fn a_closing_frame_has_the_last_position_sent_across_changes_of_subscriptions() {
    const UNSUBSCRIBE: &str = r#"{"type":"unsubscribe","id":"y"}"#;
    let other = json!({"filter": {"agent": "other"}});

    // Each step publishes one event. The client stalls before the step `stall_at`.
    for stall_at in 2..=6 {
        let mut scenario = Scenario::new(1);
        let client = scenario.open_live(WebSocket, &json!({}));
        for step in 1..=6 {
            if step == stall_at {
                scenario.stall(client);
            }
            scenario.publish([notice("s", step)]);
            if step % 2 == 1 { scenario.subscribe(client, "y", &other) } else { scenario.send(client, UNSUBSCRIBE) }
        }

        scenario.machine.report_queue_overflow(client);

        let received = scenario.read(client);
        assert!(received.ends_with(&format!("closing:slow-consumer:x=s{}", stall_at - 1)), "{received}");
    }
}

#[test]
fn a_stream_with_live_0_gets_no_live_event_and_ends_in_its_own_format() {
    for (options, end) in [
        (json!({"live": 0, "from": "all"}), "replay-complete"),
        (json!({"live": 0, "cursor": "start"}), "closing:replay-complete"),
    ] {
        let mut scenario = Scenario::new(2);
        let [first, second] = [0, 1].map(|core| scenario.session_on(core));
        scenario.publish((1..=6).flat_map(|seq| [info(&first, seq), info(&second, seq)]));
        let client = scenario.machine.connect(0, stream_request(&options));

        for seq in 7..=12 {
            scenario.socket(client).window = 1500;
            scenario.publish([notice(&first, seq), notice(&second, seq), notice("n", seq).without_session()]);
        }

        let received = scenario.read_transcript(client).without_cursors();
        assert!(received.ends_with(end), "{received}");

        // The events with `seq` 7 may arrive before the subscription is registered.
        let has_event = |session: &str, seq| received.split(' ').any(|word| word == format!("{session}{seq}"));
        for session in [&first, &second] {
            assert!((1..=6).all(|seq| has_event(session, seq)), "{received}");
        }
        for session in [&first, &second, "n"] {
            assert!(!(8..=12).any(|seq| has_event(session, seq)), "{received}");
        }
    }
}

#[test]
fn a_queued_reply_does_not_hide_the_positions_that_were_sent_before_it() {
    let mut scenario = Scenario::new(1);
    let client = scenario.open_live(WebSocket, &json!({}));
    scenario.publish([info("s", 1)]);
    scenario.stall(client);
    scenario.send(client, r#"{"type":"ping"}"#);
    scenario.subscribe(client, "y", &json!({}));

    scenario.machine.report_queue_overflow(client);

    assert_eq!(scenario.read(client), "s1 closing:slow-consumer:x=s1");
}
