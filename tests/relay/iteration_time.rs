//! No peer can stall a core: large inputs are processed in slices, and the `turn_seconds` metric shows how long each
//! event-loop iteration takes (protocol §1).
//!
//! The tests count iterations, and one measurement checks their length:
//! `cargo test --release --test relay iteration_length_benchmark -- --ignored`.
//! The size of each slice is asserted in the unit tests of `wire::ndjson`, `wire::json::scan`,
//! `relay::event::parser::incremental`, `relay::capture`, `protocol::inbound_queue` and `relay::owner`.

use std::thread;

use crate::support::*;

fn start_with_one_core() -> Relay {
    Relay::start(|options| {
        options.env("AEP_CORES", 1);
    })
}

/// Counts of a relay's event loop iterations.
#[derive(Debug)]
struct IterationCounts {
    count: u64,
    /// The number of iterations that took more than half a second.
    long: u64,
}

/// Returns the value of a sample. `name` may include labels.
fn metric_value(metrics: &str, name: &str) -> u64 {
    let line = metrics.lines().find_map(|line| line.strip_prefix(&format!("aep_relay_{name} ")));
    line.and_then(|value| value.parse().ok()).unwrap_or_else(|| panic!("{name} in\n{metrics}"))
}

fn current_iteration_counts(relay: &Relay) -> IterationCounts {
    let metrics = relay.fetch_metrics_text();
    let count = metric_value(&metrics, "turn_seconds_count");
    IterationCounts { count, long: count - metric_value(&metrics, "turn_seconds_bucket{le=\"0.5\"}") }
}

/// Counts the iterations that run during `act`.
fn measure_iterations(relay: &Relay, act: impl FnOnce()) -> IterationCounts {
    let before = current_iteration_counts(relay);
    act();
    let after = current_iteration_counts(relay);
    IterationCounts { count: after.count - before.count, long: after.long - before.long }
}

#[test]
fn metrics_report_iteration_duration() {
    let relay = start_with_one_core();
    let before = current_iteration_counts(&relay);
    relay.publish(&[event("s", 1).build()]);
    let metrics = relay.fetch_metrics_text();
    assert!(metrics.contains("# TYPE aep_relay_turn_seconds histogram\n"), "{metrics}");
    let told = metric_value(&metrics, "turn_seconds_count");
    assert!(told > before.count);
    assert_eq!(told, metric_value(&metrics, "turn_seconds_bucket{le=\"+Inf\"}"));
    assert_eq!(told + 1, metric_value(&metrics, "turns_total"), "all but the turn that tells");
}

#[test]
#[ignore = "slow"]
fn blank_lines_do_not_block_a_core() {
    measure_blank_line_upload();
}

fn measure_blank_line_upload() -> IterationCounts {
    let relay = start_with_one_core();
    let mut body = vec![b'\n'; (16 << 20) - 1];
    body.push(b'x');
    let turns = measure_iterations(&relay, || {
        thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    let mut http = Http::connect(&relay);
                    // An unoptimised relay can need most of a minute of CPU time for the four bodies.
                    http.stream().set_read_timeout(Some(12 * DEADLINE)).unwrap();
                    http.send(request_bytes("POST", "/events", &[("Content-Type", "application/x-ndjson")], &body));
                    let refused = http.read_response();
                    refused.expect_error(400, "invalid-json");
                    assert_eq!(refused.json()["line"], 16 << 20, "every line is counted");
                });
            }
        });
    });
    // Each line is scanned twice, and each scan costs 8 bytes of an iteration's 256 KiB budget.
    assert!(turns.count > 2 * 64 * 8, "{turns:?}");
    turns
}

#[test]
#[ignore = "slow"]
fn too_many_events_error_takes_precedence_over_an_invalid_event() {
    let relay = start_with_one_core();
    let mut body = b"not json\n".to_vec();
    body.resize(8 << 20, b'\n');
    body.extend_from_slice("{}\n".repeat(10_000).as_bytes());
    relay.post_ndjson(&body).expect_error(413, "too-many-events");
    body.truncate(body.len() - 3);
    relay.post_ndjson(&body).expect_error(400, "invalid-json");
    relay.post_ndjson(vec![b'\n'; 8 << 20]).expect_status_and_body(202, r#"{"accepted":0}"#);
    relay.post_event(vec![b' '; 8 << 20]).expect_error(400, "invalid-json");
}

/// Returns an event with the payload `data`, and its expected form at `metadata` with the payload `left`.
fn large_event_and_lowered_form(seq: u64, data: &str, left: &str) -> (String, String) {
    let event = event("s", seq).kind("tool.completed");
    (event.clone().capture("full").data(data).build(), event.capture("metadata").data(left).build())
}

#[test]
#[ignore = "slow"]
fn lowering_the_capture_level_of_a_large_event_does_not_block_a_core() {
    measure_large_event_uploads();
}

fn measure_large_event_uploads() -> IterationCounts {
    let relay = start_with_one_core();
    let mut full = Sse::subscribe(&relay, &[]);
    let mut lowered = Sse::subscribe(&relay, &[("capture", "metadata")]);
    let members: String = (0..820_000).map(|n| format!(",\"k{n}\":{n}")).collect();
    let brackets = "[],".repeat(5 << 20);
    let shapes = [
        (format!("{{\"result\":\"{}\"}}", "x".repeat(15 << 20)), "{}".to_owned()),
        (format!("{{\"result\":1{members}}}"), format!("{{{}}}", &members[1..])),
        (format!("{{\"result\":[{brackets}1],\"other\":1}}"), "{\"other\":1}".to_owned()),
    ];
    measure_iterations(&relay, || {
        for (seq, (data, left)) in (1..).zip(&shapes) {
            let (event, expected) = large_event_and_lowered_form(seq, data, left);
            let count = count_iterations_after_upload(&relay, &event);
            assert!(count > 25, "event {seq} was processed in only {count} iterations");
            lowered.expect_events(&[expected]);
            full.expect_events(&[event]);
        }
    })
}

/// Posts an event, and counts the iterations between its last byte and the response.
fn count_iterations_after_upload(relay: &Relay, event: &str) -> u64 {
    let post = request_bytes("POST", "/events", &[("Content-Type", "application/json")], event.as_bytes());
    let (most, last) = post.split_at(post.len() - 1);
    let expected = relay.metric_sum("network_receive_bytes", "") + most.len() as u64;
    let mut http = Http::connect(relay);
    http.send(most);
    wait_until("the relay has read the upload", || relay.metric_sum("network_receive_bytes", "") >= expected);
    let turns = measure_iterations(relay, || {
        http.send(last);
        http.read_response().expect_status_and_body(202, r#"{"accepted":1}"#);
    });
    turns.count
}

#[test]
fn large_event_stays_in_order_among_small_ones() {
    let relay = Relay::start_default();
    let mut full = Sse::subscribe(&relay, &[]);
    let mut lowered = Ws::connect_consumer(&relay, r#"{"session":"s"},"capture":"metadata""#);
    let (second, second_lowered) =
        large_event_and_lowered_form(2, &format!("{{\"a\":1,\n\"result\":\"{}\"}}", "x".repeat(3 << 20)), "{\"a\":1}");
    let second = second.replace('\n', " ");
    let first = event("s", 1).build();
    let third = event("s", 3).build();
    let sent = [first.clone(), second, third.clone()];
    relay.publish(&sent);
    full.expect_events(&sent);
    lowered.expect_messages(&[first, second_lowered, third]);
    // A JSON body with line breaks is still one event. Only its whitespace is removed.
    let (fourth, _) = large_event_and_lowered_form(4, &format!("{{\"result\":[{}1]}}", "1,".repeat(1 << 20)), "");
    relay
        .post_event(fourth.replace(",\"data\"", ",\r\n  \"data\"").replace("[1,", "[ 1 ,\n"))
        .expect_status_and_body(202, r#"{"accepted":1}"#);
    full.expect_events(&[fourth]);
    relay
        .post_event(event("s", 5).data(&format!("{{\"a\":[{}}}", "1,".repeat(2 << 20))).build())
        .expect_error(400, "invalid-json");
}

#[test]
fn large_websocket_messages_stay_in_order() {
    let relay = Relay::start_default();
    let mut full = Sse::subscribe(&relay, &[]);
    let mut ws = Ws::connect_with_role(&relay, "emitter", "coder");
    let padding = |byte: &str| format!("{{\"x\":\"{}\"}}", byte.repeat(2 << 20));
    let sent = [
        event("s", 1).build(),
        event("s", 2).data(&padding("a")).build(),
        event("s", 3).build(),
        event("s", 4).data(&padding("b")).build(),
    ];
    for (index, event) in sent.iter().enumerate() {
        ws.send_text(event);
        // Insert three large messages: invalid JSON, an unknown frame that is ignored, and an invalid event.
        if index == 1 {
            ws.send_text(format!("{{\"aep\":{}", padding("c")));
            ws.send_text(event.replace("\"run.started\"", "\"run\"").replace("\"seq\":2", "\"seq\":-2"));
            ws.send_text(event.replace("\"seq\":2", "\"seq\":-2"));
        }
    }
    ws.send_text(r#"{"type":"ping","t":7}"#);
    assert_eq!(ws.read_json()["code"], "invalid-json");
    assert_eq!(ws.read_json()["code"], "invalid-event");
    assert_eq!(ws.read_json(), serde_json::json!({"type": "pong", "t": 7}));
    full.expect_events(&sent);
}

#[test]
#[ignore = "slow"]
fn replays_that_match_nothing_do_not_block_a_core() {
    measure_replay_without_matches();
}

fn measure_replay_without_matches() -> IterationCounts {
    let relay = start_with_one_core();
    let padding = format!("{{\"x\":\"{}\"}}", "y".repeat(150));
    for session in 0..12 {
        let events: Vec<String> =
            (0..10_000).map(|seq| event(&format!("s{session}"), seq).data(&padding).build()).collect();
        relay.publish(&events);
    }
    let turns = measure_iterations(&relay, || {
        thread::scope(|scope| {
            for _ in 0..10 {
                scope.spawn(|| {
                    let parameters = [("from", "all"), ("live", "0"), ("filter", r#"{"run":"nothing"}"#)];
                    assert_eq!(Sse::replay(&relay, &parameters), []);
                });
            }
        });
    });
    // Ten replays scan about 40 MB each, at 512 KiB per iteration.
    assert!(turns.count > 600, "{turns:?}");
    turns
}

#[test]
#[ignore = "a measurement"]
fn iteration_length_benchmark() {
    for scenario in [measure_blank_line_upload, measure_large_event_uploads, measure_replay_without_matches] {
        let turns = scenario();
        assert_eq!(turns.long, 0, "{turns:?}");
    }
}
