//! Checks that changing the wall clock neither shortens nor extends any timeout.
//!
//! The relay runs under `libfaketime`, which changes the wall clock but not the monotonic clock, as a time daemon
//! would. After each jump, the test waits for a log line with the new time, so it fails if the library was not loaded.
//! The relay has one core, so a response after a jump proves that all its timers have been checked since.

use std::thread;
use std::time::{Duration, SystemTime};

use serde_json::{Value, json};

use crate::support::fake_clock::FakeClock;
use crate::support::*;

/// The clock's successive offsets from real time, in seconds: a jump of one hour forward, and then two hours back.
const STEPS: [i64; 2] = [3600, -3600];
/// Half of the smallest jump, so that a timestamp matches at most one offset.
const TOLERANCE: Duration = Duration::from_secs(1800);

impl FakeClock {
    /// Starts a single-core relay that uses this clock.
    #[track_caller]
    fn start_relay(&self, configure: impl FnOnce(&mut Options)) -> Relay {
        let relay = Relay::start(|options| {
            configure(
                self.apply_to_relay_options(options).env("AEP_CORES", 1).env("AEP_LOG", "aep_relay::engine=debug"),
            );
        });
        wait_for_clock_offset(&relay, 0);
        relay
    }

    /// Sets the clock, and waits until the relay has seen it.
    #[track_caller]
    fn jump_to_offset(&self, relay: &Relay, offset: i64) {
        self.set_offset_seconds(offset);
        wait_for_clock_offset(relay, offset);
    }
}

/// Sends requests until a "connection closed" log line has a timestamp `offset` seconds from real time.
#[track_caller]
fn wait_for_clock_offset(relay: &Relay, offset: i64) {
    wait_until("the log shows the time that was set", || {
        assert_eq!(relay.get("/healthz").status, 200);
        let log = relay.stderr();
        let stamp = log.lines().rev().find(|line| line.contains("connection closed"));
        stamp.and_then(|line| line.split(' ').next()).is_some_and(|stamp| is_now_with_offset(stamp, offset))
    });
}

/// Returns whether an RFC 3339 timestamp is about `offset` seconds from real time.
fn is_now_with_offset(stamp: &str, offset: i64) -> bool {
    let Ok(shown) = humantime::parse_rfc3339(stamp) else { return false };
    let distance = Duration::from_secs(offset.unsigned_abs());
    let real = SystemTime::now();
    let expected = if offset < 0 { real - distance } else { real + distance };
    let error = shown.duration_since(expected).unwrap_or_else(|earlier| earlier.duration());
    error < TOLERANCE
}

#[test]
#[ignore = "needs other programs"]
fn clock_jumps_cause_no_early_timeouts_and_keep_events_in_order() {
    let clock = FakeClock::new();
    let mut relay = clock.start_relay(|options| {
        options.token("sesame").env("AEP_HEARTBEAT", 1);
        for name in ["AEP_HEAD_TIME", "AEP_BODY_TIME", "AEP_IDLE_TIME", "AEP_HELLO_TIME"] {
            options.env(name, 600);
        }
    });

    // The agent claims the session by publishing. Receiving its own event confirms the claim.
    let capabilities = r#"{"control":{"accepts":["control.cancel"]}}"#;
    let mut agent = Ws::connect_with_capabilities(&relay, "both", "coder", capabilities);
    agent.subscribe("own", r#""filter":{"type":"run.started"}"#);
    let first = event("s", 1).build();
    agent.send_text(&first);
    agent.expect_messages(&[&first]);

    let mut stream = Sse::subscribe(&relay, &[("filter", r#"{"type":"run.started"}"#)]);
    let mut watcher = Ws::connect_with_role(&relay, "consumer", "watcher");
    watcher.subscribe("all", "");
    let mut idle = Http::connect(&relay);
    idle.expect_still_serves_requests();
    let mut head = Http::connect(&relay);
    head.send("GET /healthz HTTP/1.1\r\n");
    let last = event("s", 100).build();
    let mut body = Http::begin_upload(&relay, last.len());
    body.send(&last[..10]);
    let mut unready = Ws::connect(&relay);

    let mut missed = Vec::new();
    let mut seq = 1;
    for offset in STEPS {
        clock.jump_to_offset(&relay, offset);
        for _ in 0..3 {
            seq += 1;
            let sent = event("s", seq).build();
            relay.publish(&[&sent]);
            stream.expect_events(&[&sent]);
            watcher.expect_messages(&[&sent]);
            agent.expect_messages(&[&sent]);
            missed.push(sent);
        }
        for _ in 0..2 {
            assert_eq!(
                stream.next_message_or_end(),
                Some(Message::Comment("ping".to_owned())),
                "a heartbeat in silence"
            );
        }
        // A command and its acknowledgement make a round trip.
        let command = command_event("control.cancel", "s").build();
        watcher.send_text(&command);
        agent.expect_messages(&[&command]);
        watcher.expect_messages(&[&command]);
        let cause: Value = serde_json::from_str::<Value>(&command).unwrap()["id"].clone();
        let reply = event_without_seq("attention.routed", "s").json_field("cause", &cause.to_string()).build();
        agent.send_text(&reply);
        watcher.expect_messages(&[&reply]);
        for ws in [&mut agent, &mut watcher] {
            ws.sync_with_ping();
        }
        head.send(format!("X-Step: {offset}\r\n"));
    }

    // The connections that waited through all the jumps still work.
    idle.expect_still_serves_requests();
    head.send("Host: r\r\n\r\n");
    assert_eq!(head.read_response().status, 200);
    body.send(&last[10..]);
    body.read_response().expect_status_and_body(202, r#"{"accepted":1}"#);
    stream.expect_events(&[&last]);
    watcher.expect_messages(&[&last]);
    agent.expect_messages(&[&last]);
    unready.send_text(r#"{"type":"hello","versions":["0.1"],"role":"consumer"}"#);
    assert_eq!(unready.read_json()["type"], "hello");

    // A resume from before the jumps has no gaps or duplicates.
    missed.push(last);
    let from = json!([{"session": "s", "epoch": 0, "seq": 1}]).to_string();
    let filter = r#"{"type":"run.started"}"#;
    let resumed = Sse::replay(&relay, &[("from", &from), ("filter", filter)]);
    assert_eq!(resumed.iter().map(Message::data).collect::<Vec<_>>(), missed);

    // The clock is now an hour behind, which must not delay the drain.
    relay.signal("TERM");
    assert_eq!(stream.next_comment(), "shutting-down");
    stream.remaining_messages();
    assert_eq!(watcher.read_json()["type"], "closing");
    watcher.expect_close(1001);
    drop((agent, unready));
    assert_eq!(relay.wait_for_exit().code(), Some(0));
}

#[test]
#[ignore = "needs other programs"]
fn timeouts_still_fire_after_a_clock_jump() {
    let clock = FakeClock::new();
    let relay = clock.start_relay(|options| {
        options.token("sesame");
        for name in ["AEP_HEAD_TIME", "AEP_BODY_TIME", "AEP_IDLE_TIME", "AEP_HELLO_TIME"] {
            options.env(name, 2);
        }
    });
    for offset in STEPS {
        let mut idle = Http::connect(&relay);
        idle.expect_still_serves_requests();
        let mut body = Http::begin_upload(&relay, 100);
        let mut unready = Ws::connect(&relay);
        let mut head = Http::connect(&relay);
        head.send("GET /healthz HTTP/1.1\r\n");
        clock.jump_to_offset(&relay, offset);
        head.read_response().expect_error(408, "timeout");
        body.read_response().expect_error(408, "timeout");
        idle.expect_clean_close();
        unready.expect_error("hello-required");
        unready.expect_close(1008);
    }
}

/// The bursts far exceed the small write queues, so delivery depends on backpressure.
#[test]
#[ignore = "needs other programs"]
fn backpressure_keeps_working_across_clock_jumps() {
    const EVENTS: u64 = 1500;
    let clock = FakeClock::new();
    let relay = clock.start_relay(|options| {
        options.env("AEP_MAX_BODY", 4 << 10);
    });
    let mut flock = ConsumerPool::new();
    flock.add_streams(&relay, 10, &[]);
    flock.add_websockets(&relay, 10, "{}");
    let text = "x".repeat(850);
    let sent: Vec<String> =
        (1..=EVENTS).map(|seq| event("s", seq).data(&json!({ "text": text }).to_string()).build()).collect();
    thread::scope(|scope| {
        scope.spawn(|| {
            for (part, offset) in sent.chunks(sent.len() / 3).zip([0].into_iter().chain(STEPS)) {
                clock.jump_to_offset(&relay, offset);
                part.chunks(3).for_each(|batch| relay.publish(batch));
            }
        });
        let mut next = vec![0; flock.len()];
        flock.read_until_goal(flock.len() * sent.len(), |member, piece| {
            assert_ne!(piece, ChunkOrFrame::End, "consumer {member} was cut");
            for event in piece.events() {
                assert_eq!(Some(event), sent.get(next[member]).map(String::as_bytes), "consumer {member}, in order");
                next[member] += 1;
            }
            piece.events().count()
        });
    });
    assert_eq!(relay.metric_sum("slow_consumers", ""), 0);
}

/// Ack timeouts must use the monotonic clock.
#[test]
#[ignore = "needs other programs"]
fn deliveries_are_dead_lettered_on_time_despite_clock_jumps() {
    let clock = FakeClock::new();
    let relay = clock.start_relay(|options| {
        options.env("AEP_SESSIONS", "on").env("AEP_DATA_DIR", scratch_path("clock-data").display());
    });
    let _stream = Sse::open(&relay, "/aep/events");
    let post = |id: &str, kind: &str, payload: Value, ack_timeout_ms: u64| {
        let event = json!({
            "aep_version": "0.1", "id": id, "type": kind, "source": "test", "created_at": "2026-01-01T00:00:00Z",
            "payload": payload, "delivery": {"retry": {"max_attempts": 1, "ack_timeout_ms": ack_timeout_ms}},
        });
        let fields = [("Content-Type", "application/json")];
        let response = relay.request("POST", "/aep/events", &fields, event.to_string().as_bytes());
        assert_eq!(response.status, 202, "{}", response.text());
    };
    post("wants", "subscription.requested", json!({"types": "task.*", "delivery_mode": "at_least_once"}), 0);
    post("patient", "task.submitted", json!({}), 1_000_000);
    for (offset, given_up) in STEPS.into_iter().zip(1_u64..) {
        clock.jump_to_offset(&relay, offset);
        post(&format!("hasty-{given_up}"), "task.submitted", json!({}), 10);
        wait_until("the hasty one is given up", || relay.get("/aep/api/stats").json()["deadLettered"] == given_up);
        let pending = relay.get("/aep/api/pending").json();
        assert_eq!((&pending["pending"], &pending["records"][0]["event_id"]), (&json!(1), &json!("patient")));
    }
}
