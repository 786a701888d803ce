//! Timeouts and memory limits for incoming bodies and WebSocket messages. A stalled upload must not block other clients
//! (protocol §1, §4, §6).

use std::io::{ErrorKind, Read};
use std::time::{Duration, Instant};

use crate::support::*;

const MIB: usize = 1 << 20;
/// The number of bytes that a 1 MiB upload sends before it stalls.
const HELD: usize = 1_000_000;
/// The number of bytes that a connection may buffer without waiting for receive memory.
const FREE: usize = 16 << 10;

/// Leaves memory for one body of 1 MiB.
fn limit_receive_memory(options: &mut Options, body_time: u32) -> &mut Options {
    options.env("AEP_MAX_BODY", MIB).env("AEP_RECEIVE_BYTES", MIB).env("AEP_BODY_TIME", body_time)
}

fn start_with_small_receive_budget(body_time: u32) -> Relay {
    Relay::start(|options| _ = limit_receive_memory(options, body_time))
}

/// Builds an event that is exactly `bytes` long.
fn event_with_size(bytes: usize, session: &str) -> String {
    let event = event(session, 1);
    let padded = |padding: usize| event.clone().data(&format!(r#"{{"text":"{}"}}"#, "a".repeat(padding))).build();
    padded(bytes - padded(0).len())
}

/// Builds the headers of a POST whose `Content-Length` is `bytes`.
fn post_request_head(bytes: usize) -> String {
    format!("POST /events HTTP/1.1\r\nHost: r\r\nContent-Type: application/json\r\nContent-Length: {bytes}\r\n\r\n")
}

/// Exhausts a 1 MiB receive budget with stalled uploads, each smaller than [`FREE`].
fn fill_receive_budget(relay: &Relay) -> Vec<Http> {
    const EACH: usize = 16_000;
    let before = relay.metric_sum("network_receive_bytes", "");
    let crowd: Vec<Http> = (0..80)
        .map(|_| {
            let mut http = Http::connect(relay);
            http.send(post_request_head(MIB));
            http.send([b' '; EACH]);
            http
        })
        .collect();
    wait_until_relay_has_read(relay, before, crowd.len() * EACH);
    crowd
}

/// Waits until the `network_receive_bytes` metric is at least `before + bytes`.
fn wait_until_relay_has_read(relay: &Relay, before: u64, bytes: usize) {
    wait_until("the relay has read that", || relay.metric_sum("network_receive_bytes", "") >= before + bytes as u64);
}

/// Posts only the first `bytes` bytes of `body`, and waits until the relay has read them.
fn start_partial_post(relay: &Relay, body: &str, bytes: usize) -> Http {
    let before = relay.metric_sum("network_receive_bytes", "");
    let mut http = Http::connect(relay);
    http.send(post_request_head(body.len()));
    http.send(&body.as_bytes()[..bytes]);
    wait_until_relay_has_read(relay, before, bytes);
    http
}

/// Sends only the first `bytes` bytes of a WebSocket message, and waits until the relay has read them.
fn start_partial_message(relay: &Relay, message: &str, bytes: usize) -> Ws {
    let mut ws = Ws::connect_with_role(relay, "both", "holder");
    let before = relay.metric_sum("network_receive_bytes", "");
    let frame = frame_bytes(true, opcode::TEXT, message.as_bytes());
    ws.send(&frame[..frame.len() - (message.len() - bytes)]);
    wait_until_relay_has_read(relay, before, bytes);
    ws
}

// ── stalled uploads ──

#[test]
fn the_408_for_a_body_that_never_ends_names_the_pub_command() {
    let relay = start_with_small_receive_budget(1);
    let line = event("s", 1).build() + "\n";
    let head = "POST /events HTTP/1.1\r\nHost: r\r\nContent-Type: application/x-ndjson\r\nTransfer-Encoding: chunked";

    let (_, response) = Http::send_on_new_connection(&relay, format!("{head}\r\n\r\n{:x}\r\n{line}\r\n", line.len()));

    response.expect_error(408, "timeout");
    assert!(response.text().contains("aep-relay pub"), "{response:?}");
    assert_eq!(relay.metric_sum("events_in", ""), 0);
}

/// Otherwise one stalled upload could block every WebSocket and every POST.
#[test]
fn small_requests_and_messages_never_wait_for_receive_memory() {
    for websocket in [false, true] {
        let relay =
            Relay::start(|options| _ = limit_receive_memory(options, 1).override_timeout_ms("UPLOAD_QUOTA", 5000));
        let mut stream = Sse::open(&relay, "/stream");
        let mut early = Ws::connect_consumer(&relay, "{}");
        let blanks = " ".repeat(MIB);
        let mut post = None;
        let mut message = None;
        if websocket {
            message = Some(start_partial_message(&relay, &blanks, HELD));
        } else {
            post = Some(start_partial_post(&relay, &blanks, HELD));
        }
        // Use up the rest of the receive budget.
        let other = start_partial_post(&relay, &blanks, HELD);
        early.sync_with_ping();
        let mut late = Ws::connect_consumer(&relay, "{}");
        for index in 0..20 {
            let name = format!("s{index}");
            let sent = [event_with_size(300, &name), event_with_size(FREE / 2, &format!("{name}x"))];
            relay.publish(&sent[..1]);
            early.send_text(&sent[1]);
            for ws in [&mut early, &mut late] {
                ws.expect_messages(&sent);
                ws.sync_with_ping();
            }
            stream.expect_events(&sent);
        }
        // A stalled upload times out, however much it has already sent.
        if let Some(http) = &mut post {
            let answer = http.read_response();
            answer.expect_error(408, "timeout");
            assert!(answer.closes_connection());
        }
        if let Some(ws) = &mut message {
            ws.expect_close(1008);
        }
        drop(other);
        relay.post_event(event_with_size(MIB, "s")).expect_status_and_body(202, r#"{"accepted":1}"#);
    }
}

#[test]
fn partial_websocket_message_is_subject_to_the_body_timeout() {
    let relay = Relay::start(|options| {
        options.env("AEP_BODY_TIME", 1);
    });
    let frame = frame_bytes(false, opcode::TEXT, &[b' '; 100]);
    let begun: [&[u8]; 5] = [b"\x81", b"\x81\xFE\x01", &frame[..50], &frame, b"\x89\x85\0\0\0\0p"];
    let mut late: Vec<Ws> = begun
        .iter()
        .map(|bytes| {
            let mut ws = Ws::connect_with_role(&relay, "both", "late");
            ws.send(bytes);
            ws
        })
        .collect();
    let mut idle = Ws::connect_with_role(&relay, "both", "idle");
    // Pings between fragments are answered, but do not count as progress of the message.
    let mut pinging = Ws::connect_with_role(&relay, "both", "pinging");
    pinging.send(&frame);
    let end = Instant::now() + DEADLINE;
    loop {
        assert!(Instant::now() < end, "a message that does not come is ended");
        if !pinging.send_if_open(frame_bytes(true, opcode::PING, b"p")) {
            break;
        }
        let answer = pinging.expect_frame();
        if answer.opcode == opcode::CLOSE {
            assert_eq!(answer.payload[..2], 1008_u16.to_be_bytes());
            break;
        }
        assert_eq!(answer.opcode, opcode::PONG);
        std::thread::park_timeout(Duration::from_millis(20));
    }
    for ws in &mut late {
        ws.expect_close(1008);
    }
    idle.sync_with_ping();
}

/// The upload stays well above the minimum rate, but outlasts both the body timeout and the rate's window.
#[test]
#[ignore = "slow"]
fn slow_but_steady_upload_is_accepted() {
    const PIECES: usize = 65;
    let relay = Relay::start(|options| {
        options.env("AEP_BODY_TIME", 1).env("AEP_MAX_BODY", MIB);
    });
    let body = event_with_size(PIECES * 2048, "s");
    let message = event_with_size(PIECES * 2048, "t");
    let mut watcher = Ws::connect_consumer(&relay, "{}");
    let mut http = Http::connect(&relay);
    http.send(post_request_head(body.len()));
    let mut ws = Ws::connect_with_role(&relay, "both", "slow");
    for (index, piece) in body.as_bytes().chunks(2048).enumerate() {
        std::thread::park_timeout(Duration::from_millis(200));
        http.send(piece);
        let at = index * 2048;
        let code = if index == 0 { opcode::TEXT } else { opcode::CONTINUATION };
        ws.send_frame(index + 1 == PIECES, code, &message.as_bytes()[at..at + 2048]);
    }
    http.read_response().expect_status_and_body(202, r#"{"accepted":1}"#);
    let came = std::collections::HashSet::from([watcher.read_text(), watcher.read_text()]);
    assert_eq!(came, std::collections::HashSet::from([body, message]));
    ws.sync_with_ping();
}

// ── waiting for receive memory ──

/// A client must not hang without a response while others hold the memory.
#[test]
#[ignore = "slow"]
fn upload_waiting_for_memory_gets_an_error_at_its_own_timeout() {
    const EACH: usize = 10;
    let relay = start_with_small_receive_budget(1);
    let large = event_with_size(MIB, "s");
    let holders = fill_receive_budget(&relay);
    // One upload at a time gets memory and stalls for a second. Meanwhile the others reach their timeouts.
    let mut posts = Vec::new();
    let mut messages = Vec::new();
    for _ in 0..EACH {
        let mut http = Http::connect(&relay);
        http.send(post_request_head(large.len()));
        http.send(&large.as_bytes()[..FREE * 4]);
        posts.push(http);
        let mut ws = Ws::connect_with_role(&relay, "both", "waiting");
        ws.send(&frame_bytes(true, opcode::TEXT, large.as_bytes())[..FREE * 4]);
        messages.push(ws);
    }
    let mut refused = 0;
    for http in &mut posts {
        let answer = http.read_response();
        if answer.status == 503 {
            answer.expect_error(503, "busy");
            assert!(answer.header("retry-after").is_some() && answer.closes_connection(), "{answer:?}");
            refused += 1;
        } else {
            answer.expect_error(408, "timeout");
        }
    }
    assert!(refused >= EACH / 2, "{refused} of {EACH} have waited in vain");
    wait_until("the log says so", || relay.stderr().contains("AEP_RECEIVE_BYTES is reached"));
    let mut refused = 0;
    for ws in &mut messages {
        let frame = ws.expect_frame();
        assert_eq!(frame.opcode, opcode::CLOSE, "{frame:?}");
        let code = u16::from_be_bytes([frame.payload[0], frame.payload[1]]);
        assert!(matches!(code, 1008 | 1013), "{code}");
        refused += usize::from(code == 1013);
    }
    assert!(refused >= EACH / 2, "{refused} of {EACH} have waited in vain");
    // Closing the connections frees their memory.
    drop((posts, messages, holders));
    relay.post_event(&large).expect_status_and_body(202, r#"{"accepted":1}"#);
}

#[test]
fn stalled_upload_with_memory_priority_yields_to_a_waiting_upload() {
    for websocket in [false, true] {
        let relay = start_with_small_receive_budget(60);
        let mut watcher = Ws::connect_consumer(&relay, "{}");
        let large: Vec<String> = (0..6).map(|index| event_with_size(MIB, &format!("s{index}"))).collect();
        let _held = fill_receive_budget(&relay);
        let half = |index: usize| start_partial_post(&relay, &large[index], HELD / 2);
        let finish = |mut http: Http, index: usize| {
            http.send(&large[index].as_bytes()[HELD / 2..]);
            http.read_response().expect_status_and_body(202, r#"{"accepted":1}"#);
        };
        let mut came = |index: usize| assert!(watcher.read_text() == large[index], "{index} is not next");
        // With no other upload waiting, a paused upload can simply continue.
        finish(half(0), 0);
        came(0);
        // A stalled upload yields to a waiting one, and can finish afterwards.
        let first = half(1);
        if websocket {
            let mut ws = start_partial_message(&relay, &large[2], HELD);
            let frame = frame_bytes(true, opcode::TEXT, large[2].as_bytes());
            ws.send(&frame[frame.len() - (MIB - HELD)..]);
            ws.sync_with_ping();
        } else {
            relay.post_event(&large[2]).expect_status_and_body(202, r#"{"accepted":1}"#);
        }
        came(2);
        finish(first, 1);
        came(1);
        // With two uploads stalled, one of them is rejected to make room for a third.
        let mut stalled = [half(3), half(4)];
        relay.post_event(&large[5]).expect_status_and_body(202, r#"{"accepted":1}"#);
        came(5);
        for http in &stalled {
            http.stream().set_nonblocking(true).unwrap();
        }
        let told = stalled.iter_mut().filter(|http| match http.stream().read(&mut [0; 12]) {
            Ok(count) => count > 0,
            Err(error) => error.kind() != ErrorKind::WouldBlock,
        });
        assert_eq!(told.count(), 1, "of two that have borrowed");
    }
}

#[test]
#[ignore = "slow"]
fn maximum_size_bodies_are_accepted_in_turn_when_only_one_fits() {
    for cores in [1, 2, 4] {
        let relay = Relay::start(|options| {
            options.env("AEP_MAX_BODY", MIB).env("AEP_RECEIVE_BYTES", MIB).env("AEP_CORES", cores);
        });
        std::thread::scope(|scope| {
            for index in 0..8 {
                let relay = &relay;
                scope.spawn(move || {
                    for round in 0..4 {
                        let body = event_with_size(MIB, &format!("s{index}.{round}"));
                        relay.post_event(body).expect_status_and_body(202, r#"{"accepted":1}"#);
                    }
                    let mut ws = Ws::connect_with_role(relay, "emitter", "large");
                    for round in 0..4 {
                        ws.send_text(event_with_size(MIB, &format!("t{index}.{round}")));
                    }
                    ws.sync_with_ping();
                });
            }
        });
        assert_eq!(relay.healthz_counter("sessions"), 64);
    }
}

// ── early rejection ──

/// Otherwise a connection could hold a maximum-size message in memory before it has identified itself.
#[test]
fn hello_is_rejected_once_it_exceeds_its_size_limit() {
    let relay = Relay::start_default();
    let before = relay.resident_kib();
    let piece = vec![b' '; 32 << 10];
    let mut large: Vec<Ws> = (0..10).map(|_| Ws::connect(&relay)).collect();
    for ws in &mut large {
        ws.send_frame(false, opcode::TEXT, b"{");
        for _ in 0..3 {
            ws.send_frame(false, opcode::CONTINUATION, &piece);
        }
        let error = ws.expect_error("invalid-hello");
        assert!(error["detail"].as_str().unwrap().contains("AEP_HELLO_BYTES"), "{error}");
        let close = ws.expect_frame();
        assert_eq!((close.opcode, &close.payload[..2]), (opcode::CLOSE, &1008_u16.to_be_bytes()[..]));
        // Further fragments are discarded.
        for _ in 0..100 {
            ws.send_if_open(frame_bytes(false, opcode::CONTINUATION, &piece));
        }
    }
    let grown = relay.resident_kib().saturating_sub(before);
    assert!(grown < 8 << 10, "{grown} KiB");
    drop(large);
    // An excessive length in the frame header is enough for the rejection.
    let mut ws = Ws::connect(&relay);
    ws.send(b"\x81\xFF\0\0\0\0\0\x01\0\x01");
    ws.expect_error("invalid-hello");
    ws.expect_close(1008);
}

#[test]
fn binary_or_oversize_message_is_rejected_from_its_frame_header() {
    let relay = Relay::start_default();
    for (bytes, code) in [
        (&b"\x82"[..], 1003),
        (b"\x02", 1003),
        (b"\x81\xFF\0\0\0\0\x01\0\0\x01", 1009),
        (b"\x01\xFF\0\0\0\x01\0\0\0\0", 1009),
    ] {
        let mut ws = Ws::connect_with_role(&relay, "both", "coder");
        ws.send(bytes);
        ws.expect_close(code);
    }
    let mut ws = Ws::connect(&relay);
    ws.send(b"\x82");
    ws.expect_close(1003);
}
