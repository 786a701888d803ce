//! No peer holds a core: what is large is dealt with some at a time, and `turn_seconds` of `/metrics` tells (contract
//! §1).
//!
//! The tests count iterations, and one measurement checks their length:
//! `cargo test --release --test relay iteration_length_benchmark -- --ignored`.
//! The size of each slice is asserted in the unit tests of `relay::output_lines`,
//! `wire::json::scan`, `relay::event::incremental`, `relay::capture`, `relay::inflow` and `relay::owner`.

use std::thread;

use crate::support::*;

fn start_with_one_core() -> Relay {
    Relay::start(|options| {
        options.env("AEP_CORES", 1);
    })
}

/// Turns of a relay.
#[derive(Debug)]
struct IterationCounts {
    count: u64,
    /// Those that took more than half a second.
    long: u64,
}

/// The value of a sample, whose name may have labels.
fn metric_value(metrics: &str, name: &str) -> u64 {
    let line = metrics.lines().find_map(|line| line.strip_prefix(&format!("aep_relay_{name} ")));
    line.and_then(|value| value.parse().ok()).unwrap_or_else(|| panic!("{name} in\n{metrics}"))
}

fn iterations_so_far(relay: &Relay) -> IterationCounts {
    let metrics = relay.metrics();
    let count = metric_value(&metrics, "turn_seconds_count");
    IterationCounts { count, long: count - metric_value(&metrics, "turn_seconds_bucket{le=\"0.5\"}") }
}

/// What the turns are like while something happens.
fn measure_iterations(relay: &Relay, act: impl FnOnce()) -> IterationCounts {
    let before = iterations_so_far(relay);
    act();
    let after = iterations_so_far(relay);
    IterationCounts { count: after.count - before.count, long: after.long - before.long }
}

#[test]
fn metrics_report_iteration_duration() {
    let relay = start_with_one_core();
    let before = iterations_so_far(&relay);
    relay.publish(&[event("s", 1).build()]);
    let metrics = relay.metrics();
    assert!(metrics.contains("# TYPE aep_relay_turn_seconds histogram\n"), "{metrics}");
    let told = metric_value(&metrics, "turn_seconds_count");
    assert!(told > before.count);
    assert_eq!(told, metric_value(&metrics, "turn_seconds_bucket{le=\"+Inf\"}"));
    assert_eq!(told + 1, metric_value(&metrics, "turns_total"), "all but the turn that tells");
}

#[test]
#[ignore = "slow"]
fn blank_lines_do_not_block_a_core() {
    post_blank_lines();
}

fn post_blank_lines() -> IterationCounts {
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
                    http.send(request("POST", "/events", &[("Content-Type", "application/x-ndjson")], &body));
                    let refused = http.read_response();
                    refused.expect_error(400, "invalid-json");
                    assert_eq!(refused.json()["line"], 16 << 20, "every line is counted");
                });
            }
        });
    });
    // Each line is looked at twice, of a turn's budget of 256 KiB it costs 8 bytes.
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
    relay.post_lines(&body).expect_error(413, "too-many-events");
    body.truncate(body.len() - 3);
    relay.post_lines(&body).expect_error(400, "invalid-json");
    relay.post_lines(vec![b'\n'; 8 << 20]).expect(202, r#"{"accepted":0}"#);
    relay.post(vec![b' '; 8 << 20]).expect_error(400, "invalid-json");
}

/// An event of some 15 MiB, with what is left of it at `metadata`.
fn large_event_and_lowered_form(seq: u64, data: &str, left: &str) -> (String, String) {
    let event = event("s", seq).kind("tool.completed");
    (event.clone().capture("full").data(data).build(), event.capture("metadata").data(left).build())
}

#[test]
#[ignore = "slow"]
fn lowering_a_large_event_does_not_block_a_core() {
    post_large_events();
}

fn post_large_events() -> IterationCounts {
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
            lowered.expect(&[expected]);
            full.expect(&[event]);
        }
    })
}

/// Posts an event, and counts the iterations between its last byte and the response.
fn count_iterations_after_upload(relay: &Relay, event: &str) -> u64 {
    let post = request("POST", "/events", &[("Content-Type", "application/json")], event.as_bytes());
    let (most, last) = post.split_at(post.len() - 1);
    let expected = relay.metric("bytes_in", "") + most.len() as u64;
    let mut http = Http::connect(relay);
    http.send(most);
    wait_until("the relay has read the upload", || relay.metric("bytes_in", "") >= expected);
    let turns = measure_iterations(relay, || {
        http.send(last);
        http.read_response().expect(202, r#"{"accepted":1}"#);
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
    full.expect(&sent);
    lowered.expect(&[first, second_lowered, third]);
    // With line breaks it is one event all the same, of which only white space goes.
    let (fourth, _) = large_event_and_lowered_form(4, &format!("{{\"result\":[{}1]}}", "1,".repeat(1 << 20)), "");
    relay
        .post(fourth.replace(",\"data\"", ",\r\n  \"data\"").replace("[1,", "[ 1 ,\n"))
        .expect(202, r#"{"accepted":1}"#);
    full.expect(&[fourth]);
    relay
        .post(event("s", 5).data(&format!("{{\"a\":[{}}}", "1,".repeat(2 << 20))).build())
        .expect_error(400, "invalid-json");
}

#[test]
fn large_websocket_messages_stay_in_order() {
    let relay = Relay::start_default();
    let mut full = Sse::subscribe(&relay, &[]);
    let mut ws = Ws::connect_as(&relay, "emitter", "coder");
    let padding = |byte: &str| format!("{{\"x\":\"{}\"}}", byte.repeat(2 << 20));
    let sent = [
        event("s", 1).build(),
        event("s", 2).data(&padding("a")).build(),
        event("s", 3).build(),
        event("s", 4).data(&padding("b")).build(),
    ];
    for (index, event) in sent.iter().enumerate() {
        ws.send_text(event);
        // No event at all, a large one that breaks a rule, and a frame that is passed over.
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
    full.expect(&sent);
}

#[test]
#[ignore = "slow"]
fn replays_that_match_nothing_do_not_block_a_core() {
    replay_without_matches();
}

fn replay_without_matches() -> IterationCounts {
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
    // Ten times some 40 MB, of which a turn looks at half a MiB.
    assert!(turns.count > 600, "{turns:?}");
    turns
}

#[test]
#[ignore = "a measurement"]
fn iteration_length_benchmark() {
    for scenario in [post_blank_lines, post_large_events, replay_without_matches] {
        let turns = scenario();
        assert_eq!(turns.long, 0, "{turns:?}");
    }
}
