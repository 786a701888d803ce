//! Replay and resume: positions, gap notices, eviction, and the switch from replay to live events (protocol §3).

use std::collections::VecDeque;
use std::thread;

use crate::support::*;

fn position_json(session: &str, epoch: u64, seq: u64) -> String {
    serde_json::json!({"session": session, "epoch": epoch, "seq": seq}).to_string()
}

/// Builds a `from` value with one position.
fn from_query_value(session: &str, epoch: u64, seq: u64) -> String {
    format!("[{}]", position_json(session, epoch, seq))
}

/// Labels each event with its SSE id, or its type if it has no id. A comment's label is `#` and its text.
fn message_labels(messages: &[Message]) -> Vec<String> {
    let word = |message: &Message| match message {
        Message::Event { id: Some(id), .. } => id.clone(),
        Message::Event { kind, .. } => kind.clone(),
        Message::Comment(text) => format!("#{text}"),
    };
    messages.iter().map(word).collect()
}

/// Resumes from a position, and returns the [`message_labels`] of the replay.
#[track_caller]
fn resume_and_label_messages(relay: &Relay, session: &str, epoch: u64, seq: u64) -> Vec<String> {
    message_labels(&Sse::replay(relay, &[("from", &from_query_value(session, epoch, seq))]))
}

fn publish_seq_range(relay: &Relay, session: &str, range: std::ops::RangeInclusive<u64>) {
    relay.publish(&numbered_events(session, range));
}

/// Starts a relay that retains at most `sessions` sessions, with `events` events each.
fn start_with_limits(events: usize, sessions: usize) -> Relay {
    Relay::start(|options| {
        options.env("AEP_BUFFER", events).env("AEP_MAX_SESSIONS", sessions);
    })
}

// ── positions ──

#[test]
fn resume_delivers_only_events_after_its_position() {
    let relay = Relay::start_default();
    publish_seq_range(&relay, "s", 1..=4);
    publish_seq_range(&relay, "other", 1..=4);
    assert_eq!(resume_and_label_messages(&relay, "s", 0, 2), ["s:0:3", "s:0:4"]);
    assert_eq!(resume_and_label_messages(&relay, "s", 0, 4), [""; 0]);
    assert_eq!(resume_and_label_messages(&relay, "s", 0, 9), ["#replay-exhausted s 0:1"], "a position ahead of all");
    assert_eq!(resume_and_label_messages(&relay, "s", 7, 0), ["#replay-exhausted s 0:1"]);
}

#[test]
fn positions_order_by_epoch_first() {
    let relay = Relay::start_default();
    for (epoch, seq) in [(1, 0), (0, 5), (2, 3), (0, 1), (1, 9), (0, 6)] {
        relay.publish(&[event("s", seq).epoch(epoch).build()]);
    }
    assert_eq!(
        message_labels(&Sse::replay(&relay, &[("from", "all")])),
        ["s:0:1", "s:0:5", "s:0:6", "s:1:0", "s:1:9", "s:2:3"]
    );
    assert_eq!(resume_and_label_messages(&relay, "s", 0, 5), ["s:0:6", "s:1:0", "s:1:9", "s:2:3"]);
    assert_eq!(resume_and_label_messages(&relay, "s", 0, 100), ["#replay-exhausted s 0:1", "s:1:0", "s:1:9", "s:2:3"]);
    assert_eq!(resume_and_label_messages(&relay, "s", 1, 9), ["s:2:3"]);
}

#[test]
fn live_events_are_ordered_by_arrival_and_replays_by_position() {
    let relay = Relay::start_default();
    let mut stream = Sse::open(&relay, "/stream");
    let sent: Vec<String> = [5, 1, 9, 3].map(|seq| event("s", seq).build()).to_vec();
    relay.publish(&sent);
    stream.expect_events(&sent);
    assert_eq!(message_labels(&Sse::replay(&relay, &[])), ["s:0:1", "s:0:3", "s:0:5", "s:0:9"]);
}

#[test]
fn equal_positions_stay_in_order_of_arrival() {
    let relay = Relay::start_default();
    let sent: Vec<String> = [2, 1, 2, 1, 2].map(|seq| event("s", seq).build()).to_vec();
    relay.publish(&sent);
    let replayed: Vec<String> = Sse::replay(&relay, &[]).iter().map(|m| m.data().to_owned()).collect();
    assert_eq!(replayed, [1, 3, 0, 2, 4].map(|index: usize| sent[index].clone()));
}

#[test]
fn event_without_seq_sorts_after_the_highest_retained_position() {
    let relay = Relay::start_default();
    let routed = |n: u32| event_without_seq("attention.routed", "s").id(&format!("r{n}")).build();
    relay.publish(&[routed(0)]);
    relay.publish(&[event("s", 1).build(), event("s", 5).build(), routed(1), routed(2)]);
    relay.publish(&[event("s", 3).build(), event("s", 5).build(), event("s", 9).build(), routed(3)]);
    let ids = |parameters: &[(&str, &str)]| -> Vec<String> {
        let seqs = |m: &Message| match &m.json()["seq"] {
            serde_json::Value::Null => m.json()["id"].as_str().unwrap().to_owned(),
            seq => seq.to_string(),
        };
        Sse::replay(&relay, parameters).iter().map(seqs).collect()
    };
    assert_eq!(ids(&[("from", "all")]), ["r0", "1", "3", "5", "r1", "r2", "5", "9", "r3"]);
    assert_eq!(ids(&[("from", &from_query_value("s", 0, 9))]), ["r3"], "placed at the asked position");
    assert_eq!(ids(&[("from", &from_query_value("s", 0, 5))]), ["r1", "r2", "9", "r3"]);
    assert_eq!(ids(&[("from", &from_query_value("s", 0, 4))]), ["5", "r1", "r2", "5", "9", "r3"]);
    assert_eq!(ids(&[("from", &from_query_value("s", 0, 1))]), ["3", "5", "r1", "r2", "5", "9", "r3"]);
}

#[test]
fn event_without_seq_creates_a_session_and_counts_towards_its_buffer() {
    let relay = start_with_limits(3, 10);
    relay.publish(&[event_without_seq("attention.routed", "s").build()]);
    assert_eq!(relay.healthz_counter("sessions"), 1);
    relay.publish(&[event("s", 1).build(), event_without_seq("attention.routed", "s").build(), event("s", 2).build()]);
    assert_eq!(message_labels(&Sse::replay(&relay, &[])), ["s:0:1", "attention.routed", "s:0:2"]);
}

// ── gap notices ──

#[test]
fn resume_from_an_evicted_position_reports_the_earliest_position() {
    let relay = start_with_limits(3, 10);
    publish_seq_range(&relay, "s", 1..=5);
    let rest = ["s:0:3", "s:0:4", "s:0:5"];
    let announced = ["#replay-exhausted s 0:3", "s:0:3", "s:0:4", "s:0:5"];
    assert_eq!(resume_and_label_messages(&relay, "s", 0, 0), announced);
    assert_eq!(resume_and_label_messages(&relay, "s", 0, 1), announced);
    assert_eq!(resume_and_label_messages(&relay, "s", 0, 2), rest, "nothing above this position is gone");
    assert_eq!(resume_and_label_messages(&relay, "s", 0, 3), rest[1..]);
    assert_eq!(message_labels(&Sse::replay(&relay, &[("from", "all")])), rest, "all never announces");
    assert_eq!(message_labels(&Sse::replay(&relay, &[])), rest, "nor does a replay without a position");
}

#[test]
fn long_disconnect_gets_a_single_gap_notice() {
    let relay = start_with_limits(100, 10);
    publish_seq_range(&relay, "s", 1..=10);
    publish_seq_range(&relay, "s", 11..=510);
    let messages = resume_and_label_messages(&relay, "s", 0, 10);
    assert_eq!((messages.len(), messages[0].as_str()), (101, "#replay-exhausted s 0:411"));
    assert_eq!((messages[1].as_str(), messages[100].as_str()), ("s:0:411", "s:0:510"));
}

#[test]
fn resume_before_the_first_event_gets_a_gap_notice_unless_no_position_is_skipped() {
    let relay = Relay::start_default();
    publish_seq_range(&relay, "s", 5..=6);
    assert_eq!(resume_and_label_messages(&relay, "s", 0, 3), ["#replay-exhausted s 0:5", "s:0:5", "s:0:6"]);
    assert_eq!(resume_and_label_messages(&relay, "s", 0, 4), ["s:0:5", "s:0:6"]);
    relay.publish(&[event("e", 0).epoch(1).build()]);
    assert_eq!(
        resume_and_label_messages(&relay, "e", 0, 9),
        ["#replay-exhausted e 1:0", "e:1:0"],
        "another epoch is never adjacent"
    );
    relay.publish(&[event("z", 0).build()]);
    assert_eq!(resume_and_label_messages(&relay, "z", 0, 0), [""; 0]);
}

#[test]
fn skipped_seq_numbers_cause_a_gap_notice_only_for_a_resume_from_one_of_them() {
    let relay = Relay::start_default();
    relay.publish(&[event("s", 1).build(), event("s", 7).build(), event("s", 0).epoch(3).build()]);
    assert_eq!(resume_and_label_messages(&relay, "s", 0, 1), ["s:0:7", "s:3:0"]);
    assert_eq!(resume_and_label_messages(&relay, "s", 0, 4), ["#replay-exhausted s 0:1", "s:0:7", "s:3:0"]);
    assert_eq!(resume_and_label_messages(&relay, "s", 0, 7), ["s:3:0"]);
    assert_eq!(resume_and_label_messages(&relay, "s", 2, 0), ["#replay-exhausted s 0:1", "s:3:0"]);
}

#[test]
fn late_event_with_the_lowest_position_is_evicted_first() {
    let relay = start_with_limits(2, 10);
    publish_seq_range(&relay, "s", 3..=4);
    relay.publish(&[event("s", 1).build()]);
    assert_eq!(resume_and_label_messages(&relay, "s", 0, 2), ["s:0:3", "s:0:4"]);
    assert_eq!(resume_and_label_messages(&relay, "s", 0, 0), ["#replay-exhausted s 0:3", "s:0:3", "s:0:4"]);
    relay.publish(&[event("s", 1).build()]);
    assert_eq!(message_labels(&Sse::replay(&relay, &[])), ["s:0:3", "s:0:4"]);
}

#[test]
fn gap_notice_does_not_depend_on_the_filter() {
    let relay = start_with_limits(3, 10);
    publish_seq_range(&relay, "s", 1..=4);
    relay.publish(&[event("s", 5).kind("tool.failed").build()]);
    let replayed =
        Sse::replay(&relay, &[("from", &from_query_value("s", 0, 1)), ("filter", r#"{"type":"tool.failed"}"#)]);
    assert_eq!(message_labels(&replayed), ["#replay-exhausted s 0:3", "s:0:5"]);
    let replayed =
        Sse::replay(&relay, &[("from", &from_query_value("s", 0, 1)), ("filter", r#"{"type":"never.seen"}"#)]);
    assert!(message_labels(&replayed).len() <= 1, "{replayed:?}");
}

#[test]
fn a_gap_notices_earliest_position_ignores_events_without_seq() {
    let relay = start_with_limits(2, 10);
    publish_seq_range(&relay, "s", 1..=3);
    relay.publish(&[event_without_seq("attention.routed", "s").build()]);
    assert_eq!(resume_and_label_messages(&relay, "s", 0, 1), ["#replay-exhausted s 0:3", "s:0:3", "attention.routed"]);
    relay.publish(&[event_without_seq("attention.routed", "s").build()]);
    assert_eq!(
        resume_and_label_messages(&relay, "s", 0, 1),
        ["#replay-exhausted s 0:4", "attention.routed", "attention.routed"],
        "with none held it is the one right after the highest ever admitted"
    );
}

#[test]
fn idle_session_resumes_without_a_gap_notice() {
    let relay = Relay::start_default();
    publish_seq_range(&relay, "s", 1..=1);
    publish_seq_range(&relay, "other", 1..=500);
    assert_eq!(resume_and_label_messages(&relay, "s", 0, 1), [""; 0]);
    publish_seq_range(&relay, "s", 2..=2);
    assert_eq!(resume_and_label_messages(&relay, "s", 0, 1), ["s:0:2"]);
}

#[test]
fn gap_notice_names_any_session_without_breaking_the_stream() {
    let relay = start_with_limits(1, 50);
    for session in ["with space", "größe 日本 😀", "a:b", "quo\"te", "\u{2028}"] {
        publish_seq_range(&relay, session, 1..=3);
        assert_eq!(
            resume_and_label_messages(&relay, session, 0, 1)[0],
            format!("#replay-exhausted {session} 0:3"),
            "{session:?}"
        );
    }
    for session in ["a\nb", "a\r\n\r\ndata: x", "\0", "tab\t", "\u{7f}", "\u{1b}[0m\"\\"] {
        publish_seq_range(&relay, session, 1..=3);
        let announced = &resume_and_label_messages(&relay, session, 0, 1)[0];
        let name = announced.strip_prefix("#replay-exhausted ").and_then(|rest| rest.strip_suffix(" 0:3"));
        let name = name.unwrap_or_else(|| panic!("{announced}"));
        assert!(!name.contains(char::is_control), "{name:?}");
        assert_eq!(serde_json::from_str::<String>(name).expect("a JSON string"), session);
    }
}

#[test]
fn resume_from_the_maximum_position_replays_nothing() {
    const LAST: u64 = 9_223_372_036_854_775_807;
    let relay = start_with_limits(1, 1);
    for seq in [LAST - 1, LAST] {
        relay.publish(&[event("s", seq).epoch(LAST).build()]);
    }
    let last = format!("s:{LAST}:{LAST}");
    assert_eq!(resume_and_label_messages(&relay, "s", LAST, LAST - 1), std::slice::from_ref(&last));
    assert_eq!(resume_and_label_messages(&relay, "s", LAST, LAST), [""; 0]);
    assert_eq!(resume_and_label_messages(&relay, "s", 0, 0), [format!("#replay-exhausted s {LAST}:{LAST}"), last]);
    publish_seq_range(&relay, "other", 1..=1);
    assert_eq!(resume_and_label_messages(&relay, "s", LAST, LAST), [""; 0]);
    let announced = resume_and_label_messages(&relay, "s", LAST, LAST - 1);
    assert!(announced.len() == 1 && announced[0].starts_with("#replay-exhausted s "), "{announced:?}");
}

// ── session eviction ──

#[test]
fn least_recently_written_session_is_evicted() {
    let relay = start_with_limits(10, 3);
    for session in ["a", "b", "c"] {
        publish_seq_range(&relay, session, 1..=2);
    }
    publish_seq_range(&relay, "a", 3..=3);
    assert_eq!(relay.healthz_counter("sessions"), 3);
    publish_seq_range(&relay, "d", 1..=1);
    assert_eq!(relay.healthz_counter("sessions"), 3);
    assert_eq!(
        resume_and_label_messages(&relay, "b", 0, 0),
        ["#replay-exhausted b 0:3"],
        "the one right after the highest"
    );
    assert_eq!(resume_and_label_messages(&relay, "b", 0, 1), ["#replay-exhausted b 0:3"]);
    assert_eq!(resume_and_label_messages(&relay, "b", 0, 2), [""; 0], "nothing above this was evicted");
    assert_eq!(resume_and_label_messages(&relay, "a", 0, 0), ["a:0:1", "a:0:2", "a:0:3"]);
    assert_eq!(resume_and_label_messages(&relay, "c", 0, 1), ["c:0:2"]);
}

#[test]
fn sessions_that_publish_in_turn_keep_all_events_by_default() {
    let relay = Relay::start_default();
    for seq in 0..4 {
        relay.publish(&(0..501).map(|number| event(&format!("s{number}"), seq).build()).collect::<Vec<_>>());
    }
    let positions: Vec<_> = (0..501).map(|number| position_json(&format!("s{number}"), 0, 0)).collect();

    assert_eq!(Sse::replay(&relay, &[("from", "all")]).len(), 2004);
    assert_eq!(Sse::replay(&relay, &[("from", &format!("[{}]", positions.join(",")))]).len(), 1503);
}

#[test]
fn ten_thousand_sessions_stay_within_a_small_budget_and_closing_lists_500() {
    let mut relay = Relay::start(|options| _ = options.env("AEP_MEMORY", "64MiB").env("AEP_CORES", 1));
    let mut consumer = Ws::connect_consumer(&relay, "{}");
    for batch in 0..101 {
        let sent: Vec<_> = (0..100).map(|number| event(&format!("s{batch}-{number}"), 0).build()).collect();
        relay.publish(&sent);
        consumer.expect_messages(&sent);
    }
    assert!((501..=10_000).contains(&relay.healthz_counter("sessions")));
    assert!(relay.metric_sum("replay_bytes", "") <= relay.metric_sum("limit", "buffer-bytes"));

    relay.signal("TERM");

    let closing = consumer.read_json();
    assert_eq!((closing["delivered"].as_array().unwrap().len(), closing["truncated"].as_bool()), (500, Some(true)));
    drop(consumer);
    assert!(relay.wait_for_exit().success());
}

#[test]
fn neither_a_read_nor_a_duplicate_event_postpones_a_sessions_eviction() {
    let relay = start_with_limits(10, 2);
    let first = event("a", 1).build();
    relay.publish(&[&first]);
    publish_seq_range(&relay, "b", 1..=1);
    relay.publish(&[&first]);
    assert_eq!(resume_and_label_messages(&relay, "a", 0, 0), ["a:0:1"]);
    relay.publish(&[agent_event("agent.presence").build()]);
    publish_seq_range(&relay, "c", 1..=1);
    assert_eq!(resume_and_label_messages(&relay, "a", 0, 0), ["#replay-exhausted a 0:2"]);
    assert_eq!(resume_and_label_messages(&relay, "b", 0, 0), ["b:0:1"]);
}

#[test]
fn the_session_cap_is_exact_across_cores() {
    let relay = Relay::start(|options| {
        options.env("AEP_CORES", 4).env("AEP_MAX_SESSIONS", 20);
    });
    for n in 0..100 {
        publish_seq_range(&relay, &format!("s{n}"), 1..=1);
        assert_eq!(relay.healthz_counter("sessions"), 20.min(n + 1));
    }
    // If one batch exceeds the limit, its later sessions evict its earlier ones.
    let batch: Vec<String> = (0..60).map(|n| event(&format!("t{n}"), 1).build()).collect();
    relay.publish(&batch);
    assert_eq!(relay.healthz_counter("sessions"), 20);
    let mut kept: Vec<String> = message_labels(&Sse::replay(&relay, &[]));
    kept.sort();
    let mut expected: Vec<String> = (40..60).map(|n| format!("t{n}:0:1")).collect();
    expected.sort();
    assert_eq!(kept, expected);
}

/// Sends pairs of events: first to the least recently written session, and then to a new session above the limit. The
/// session just written must keep its events, and the next oldest must be evicted.
fn assert_just_written_session_is_not_evicted(cores: usize, mut send: impl FnMut(&Relay, [String; 2])) {
    let relay = Relay::start(|options| {
        options.env("AEP_CORES", cores).env("AEP_MAX_SESSIONS", 8);
    });
    // Sessions from the least to the most recently written, with the highest `seq` each has.
    let mut sessions: VecDeque<(String, u64)> = (0..8).map(|n| (format!("s{n}"), 1)).collect();
    for (session, _) in &sessions {
        publish_seq_range(&relay, session, 1..=1);
    }
    for round in 8..80 {
        let (oldest, highest) = sessions.pop_front().unwrap();
        let (next, next_highest) = sessions.pop_front().unwrap();
        let new = format!("s{round}");
        send(&relay, [event(&oldest, highest + 1).build(), event(&new, 1).build()]);
        let kept: Vec<String> = (1..=highest + 1).map(|seq| format!("{oldest}:0:{seq}")).collect();
        assert_eq!(
            resume_and_label_messages(&relay, &oldest, 0, 0),
            kept,
            "{cores} cores, round {round}: written before {new} came"
        );
        let evicted = format!("#replay-exhausted {next} 0:{}", next_highest + 1);
        assert_eq!(
            resume_and_label_messages(&relay, &next, 0, 0),
            [evicted],
            "{cores} cores, round {round}: the least recently written"
        );
        sessions.extend([(oldest, highest + 1), (new, 1)]);
    }
}

#[test]
fn session_written_earlier_in_a_batch_is_not_evicted_by_a_later_new_one() {
    for cores in [1, 2, 4] {
        assert_just_written_session_is_not_evicted(cores, |relay, events| relay.publish(&events));
    }
}

#[test]
fn session_written_earlier_on_a_websocket_is_not_evicted_by_a_later_new_one() {
    for cores in [1, 2, 4] {
        let mut socket = None;
        assert_just_written_session_is_not_evicted(cores, |relay, events| {
            let socket = socket.get_or_insert_with(|| Ws::connect_with_role(relay, "emitter", "coder"));
            events.iter().for_each(|event| socket.send_text(event));
            socket.sync_with_ping();
        });
    }
}

#[test]
fn session_limit_is_enforced_after_a_batch_whose_client_disconnected() {
    for cores in [1, 4] {
        let relay = Relay::start(|options| {
            options.env("AEP_CORES", cores).env("AEP_MAX_SESSIONS", 4);
        });
        for round in 0..10 {
            let batch: Vec<String> = (0..300).map(|n| event(&format!("s{round}-{n}"), 1).build()).collect();
            let mut http = Http::connect(&relay);
            let fields = [("Content-Type", "application/x-ndjson")];
            http.send(request_bytes("POST", "/events", &fields, batch.join("\n").as_bytes()));
            drop(http);
        }
        // The limit must hold whether or not a batch was fully received before its client disconnected.
        relay.publish(&(0..5).map(|n| event(&format!("last{n}"), 1).build()).collect::<Vec<_>>());
        wait_until("the cap is kept", || {
            relay.healthz_counter("sessions") == 4 && relay.metric_sum("sessions", "") == 4
        });
    }
}

#[test]
fn recreated_session_still_reports_the_gap_from_its_eviction() {
    let relay = start_with_limits(10, 1);
    publish_seq_range(&relay, "a", 1..=4);
    publish_seq_range(&relay, "b", 1..=1);
    publish_seq_range(&relay, "a", 5..=6);
    assert_eq!(resume_and_label_messages(&relay, "a", 0, 4), ["a:0:5", "a:0:6"]);
    assert_eq!(resume_and_label_messages(&relay, "a", 0, 3), ["#replay-exhausted a 0:5", "a:0:5", "a:0:6"]);
}

#[test]
fn resume_of_an_unknown_session_gets_a_notice_and_another_if_its_first_event_skips_positions() {
    let relay = Relay::start_default();
    let positions = format!(
        "[{},{},{},{}]",
        position_json("adjacent", 0, 5),
        position_json("gap", 0, 5),
        position_json("epoch", 0, 5),
        position_json("below", 0, 5)
    );
    let mut stream = Sse::subscribe(&relay, &[("from", &positions)]);
    let mut notices = [(); 4].map(|()| stream.next_comment());
    notices.sort();
    assert_eq!(notices, ["adjacent", "below", "epoch", "gap"].map(|name| format!("replay-exhausted {name} 0:6")));
    for (session, epoch, seq, announced) in [
        ("adjacent", 0, 6, false),
        ("gap", 0, 9, true),
        ("epoch", 1, 6, true),
        ("gap", 0, 20, false),
        ("adjacent", 0, 30, false),
    ] {
        let sent = event(session, seq).epoch(epoch).build();
        relay.publish(&[&sent]);
        if announced {
            assert_eq!(stream.next_comment(), format!("replay-exhausted {session} {epoch}:{seq}"));
        }
        stream.expect_events(&[&sent]);
    }
}

#[test]
fn after_a_start_that_restores_no_events_only_a_resume_by_position_gets_a_notice() {
    for store in ["memory", "snapshot", "deleted history"] {
        let directory = scratch_directory("restores-nothing");
        let start = || {
            Relay::start(|options| match store {
                "snapshot" => _ = options.env("AEP_SNAPSHOT", directory.join("snapshot").display()),
                "memory" => _ = options.env("AEP_HISTORY", "off"),
                _ => _ = options.env("AEP_HISTORY", "on").env("AEP_DATA_DIR", directory.join("data").display()),
            })
        };
        let mut relay = start();
        publish_seq_range(&relay, "s", 0..=5);
        relay.kill();
        let _missing = std::fs::remove_dir_all(directory.join("data"));

        // A further restart that restores the store does not undo the loss.
        for _ in 0..2 {
            let mut relay = start();
            assert_eq!(resume_and_label_messages(&relay, "s", 0, 3), ["#replay-exhausted s 0:4"], "{store}");
            for from in [r#"[{"session":"s"}]"#, r#"[{"session":"s","epoch":1,"seq":-1}]"#, "all"] {
                assert_eq!(Sse::replay(&relay, &[("from", from)]), [], "{store}: {from}");
            }
            assert_eq!(relay.get("/history?session=s").json()["evicted"], false, "{store}");
            assert!(relay.terminate().success());
        }
    }
}

// ── position syntax ──

#[test]
fn the_from_parameter_accepts_positions_in_every_documented_form() {
    let relay = Relay::start_default();
    for session in ["a", "b"] {
        publish_seq_range(&relay, session, 1..=3);
        relay.publish(&[event(session, 1).epoch(1).build()]);
    }
    for (from, expected) in [
        (r#"[{"session":"a","seq":2}]"#, &["a:0:3", "a:1:1"][..]),
        (r#"[{"session":"a","epoch":1,"seq":0}]"#, &["a:1:1"]),
        (r#"[{"seq":2,"note":null,"session":"a","epoch":0,"time":[1.5]}]"#, &["a:0:3", "a:1:1"]),
        (r#"[{"session":"a","seq":3},{"session":"a","seq":2}]"#, &["a:0:3", "a:1:1"]),
        (r#"[{"session":"a","seq":2},{"session":"a","epoch":1,"seq":1}]"#, &["a:0:3", "a:1:1"]),
        (r#" [ {"session" : "\u0061" , "seq" : 2} ] "#, &["a:0:3", "a:1:1"]),
        (r#"[{"session":"a","epoch":9223372036854775807,"seq":9223372036854775807}]"#, &["#replay-exhausted a 0:1"]),
    ] {
        assert_eq!(message_labels(&Sse::replay(&relay, &[("from", from)])), expected, "{from}");
    }
    let both = format!("[{},{}]", position_json("a", 0, 3), position_json("b", 1, 0));
    let mut outlines = message_labels(&Sse::replay(&relay, &[("from", &both)]));
    outlines.sort();
    assert_eq!(outlines, ["a:1:1", "b:1:1"]);
}

#[test]
fn an_empty_list_of_positions_replays_nothing() {
    let relay = Relay::start_default();
    publish_seq_range(&relay, "s", 1..=3);
    let mut stream = Sse::subscribe(&relay, &[("from", "[]")]);
    let mut plain = Sse::open(&relay, "/stream");
    let sent = event("s", 4).build();
    relay.publish(&[&sent]);
    stream.expect_events(&[&sent]);
    plain.expect_events(&[&sent]);
}

#[test]
fn from_all_replays_every_session_and_then_goes_live() {
    let relay = start_with_limits(50, 100);
    for n in 0..40 {
        publish_seq_range(&relay, &format!("s{n}"), 1..=60);
    }
    let mut stream = Sse::subscribe(&relay, &[("from", "all")]);
    let mut next = [11; 40];
    for _ in 0..40 * 50 {
        let event = stream.next_message().json();
        let session: usize = event["session"].as_str().unwrap()[1..].parse().unwrap();
        assert_eq!(event["seq"], next[session], "each session ascends");
        next[session] += 1;
    }
    assert_eq!(next, [61; 40]);
    let sent = event("s0", 61).build();
    relay.publish(&[&sent]);
    stream.expect_events(&[&sent]);
}

/// Resumes with `Last-Event-ID`, and returns the [`message_labels`] of the replay.
fn resume_by_last_event_id(relay: &Relay, target: &str, id: &[u8]) -> Vec<String> {
    let head = format!("GET {target} HTTP/1.1\r\nHost: r\r\nLast-Event-ID: ");
    let (mut stream, _) = Sse::open_with_request(relay, &[head.as_bytes(), id, b"\r\n\r\n"].concat());
    message_labels(&stream.remaining_messages())
}

#[test]
fn last_event_id_is_parsed_from_the_right_so_session_names_may_contain_colons() {
    let relay = start_with_limits(3, 50);
    for session in ["s", "a:b:c", "größe 日本", ":", "x:0:1"] {
        publish_seq_range(&relay, session, 1..=3);
        let id = format!("{session}:0:2");
        let expected = [format!("{session}:0:3"), "#replay-complete".to_owned()];
        assert_eq!(resume_by_last_event_id(&relay, "/stream?live=0", id.as_bytes()), expected, "{session:?}");
    }
    publish_seq_range(&relay, "s", 4..=5);
    assert_eq!(
        resume_by_last_event_id(&relay, "/stream?live=0", b"s:0:1"),
        ["#replay-exhausted s 0:3", "s:0:3", "s:0:4", "s:0:5", "#replay-complete"]
    );
    assert_eq!(resume_by_last_event_id(&relay, "/stream?live=0&from=", b"s:0:4"), ["s:0:5", "#replay-complete"]);
    let target = path_with_query("/stream", &[("live", "0"), ("from", &from_query_value("s", 0, 3))]);
    assert_eq!(
        resume_by_last_event_id(&relay, &target, b"s:0:4"),
        ["s:0:4", "s:0:5", "#replay-complete"],
        "`from` counts first"
    );
}

#[test]
fn a_malformed_last_event_id_is_ignored_with_a_comment() {
    let relay = Relay::start_default();
    publish_seq_range(&relay, "s", 1..=2);
    for id in [
        &b""[..],
        b"s",
        b"s:1",
        b"s:0:",
        b"s::1",
        b"s:0:x",
        b"s:-1:1",
        b"s:0:-1",
        b"s:0:1.0",
        b"s:0:9223372036854775808",
        b"s:0:+1",
        b"s:0: 1",
        b"s:0:0x1",
        "s:0:1".repeat(8000).replace(':', ".").as_bytes(),
        format!("s:0:{}", "1".repeat(40_000)).as_bytes(),
    ] {
        // Without any position `live=0` replays everything.
        let seen = resume_by_last_event_id(&relay, "/stream?live=0", id);
        let expected = ["#last-event-id-ignored expected SESSION:EPOCH:SEQ", "s:0:1", "s:0:2", "#replay-complete"];
        // An empty header is no id.
        assert_eq!(seen, expected[usize::from(id.is_empty())..], "{:?}", String::from_utf8_lossy(id));
    }
    // With a control character, the relay may reject the request or ignore the id. It must not truncate the id.
    for id in [&b"s\x01:0:1"[..], b"s\x7f:0:1"] {
        let head = b"GET /stream?live=0 HTTP/1.1\r\nHost: r\r\nLast-Event-ID: ";
        let (_, response) = Http::send_on_new_connection(&relay, [head, id, b"\r\n\r\n"].concat());
        assert!(response.status == 400 || response.text().contains("id: s:0:1\n"), "{response:?}");
    }
}

#[test]
fn reconnect_with_last_event_id_continues_with_live_events() {
    let relay = Relay::start_default();
    let mut stream = Sse::open(&relay, "/stream");
    publish_seq_range(&relay, "s", 1..=2);
    let mut last = String::new();
    for _ in 0..2 {
        match stream.next_message() {
            Message::Event { id: Some(id), .. } => last = id,
            other => panic!("{other:?}"),
        }
    }
    drop(stream);
    let missed: Vec<String> = (3..=5).map(|seq| event("s", seq).build()).collect();
    relay.publish(&missed);
    let mut stream = Sse::open_with(&relay, "/stream", &[("Last-Event-ID", &last)]);
    stream.expect_events(&missed);
    let sent = event("s", 6).build();
    relay.publish(&[&sent]);
    stream.expect_events(&[&sent]);
}

// ── from replay to live ──

#[test]
fn nothing_is_lost_or_doubled_between_replay_and_live() {
    const EVENTS: u64 = 4000;
    let relay = Relay::start_default();
    publish_seq_range(&relay, "s", 1..=1000);
    thread::scope(|scope| {
        scope.spawn(|| {
            for first in (1001..=EVENTS).step_by(20) {
                publish_seq_range(&relay, "s", first..=first + 19);
            }
        });
        for reader in 0..12 {
            let relay = &relay;
            scope.spawn(move || {
                let mut ws = None;
                let mut sse = None;
                if reader % 2 == 0 {
                    sse = Some(Sse::subscribe(relay, &[("from", &from_query_value("s", 0, 0))]));
                } else {
                    let mut socket = Ws::connect_with_role(relay, "consumer", "reader");
                    socket.subscribe("a", &format!(r#""from":{}"#, from_query_value("s", 0, 0)));
                    ws = Some(socket);
                }
                for seq in 1..=EVENTS {
                    let text = match (&mut sse, &mut ws) {
                        (Some(stream), _) => stream.next_event(),
                        (_, Some(socket)) => socket.read_text(),
                        _ => unreachable!(),
                    };
                    let event: serde_json::Value = serde_json::from_str(&text).unwrap();
                    assert_eq!(event["seq"], seq, "reader {reader}");
                }
            });
        }
    });
}

#[test]
fn a_replay_larger_than_the_sockets_buffers_arrives_whole() {
    let relay = Relay::start_default();
    let padding = format!(r#"{{"p":"{}"}}"#, "x".repeat(10_000));
    let sent: Vec<String> = (1..=2000).map(|seq| event("s", seq).data(&padding).build()).collect();
    for batch in sent.chunks(500) {
        relay.publish(batch);
    }
    let mut stream = Sse::subscribe(&relay, &[("from", "all")]);
    let live = event("s", 2001).build();
    relay.publish(&[&live]);
    for (index, text) in sent.iter().enumerate() {
        assert!(stream.next_event() == *text, "event {index}");
    }
    stream.expect_events(&[&live]);
}

#[test]
#[ignore = "slow"]
fn replay_overtaken_by_eviction_gets_another_gap_notice() {
    let relay = start_with_limits(400, 10);
    let padding = format!(r#"{{"p":"{}"}}"#, "x".repeat(100_000));
    let placed = |seq| event("s", seq).data(&padding).build();
    let publish = |range: std::ops::Range<u64>| range.for_each(|seq| relay.publish(&[placed(seq)]));
    publish(1..401);
    // The consumer stalls in a 40 MB replay, and most of those events are evicted meanwhile.
    let mut stream = Sse::subscribe(&relay, &[("from", &from_query_value("s", 0, 0))]);
    publish(401..1201);
    let mut expected = 1;
    let mut announcements = 0;
    while expected <= 1200 {
        match stream.next_message() {
            Message::Event { id, .. } => {
                assert_eq!(id, Some(format!("s:0:{expected}")));
                expected += 1;
            }
            Message::Comment(text) => {
                let earliest =
                    text.strip_prefix("replay-exhausted s 0:").expect("an announcement").parse::<u64>().unwrap();
                assert!(earliest > expected, "{text} while {expected} was due");
                expected = earliest;
                announcements += 1;
            }
        }
    }
    assert!(announcements >= 1, "the sockets cannot have held forty megabytes");
}
