//! Graceful shutdown, crashes, and the next startup (protocol §1, §6.6).

use std::collections::HashSet;
use std::io::Read;
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use crate::support::*;
use serde_json::{Value, json};

fn notice_severity_events(session: &str, seqs: std::ops::RangeInclusive<u64>) -> Vec<String> {
    seqs.map(|seq| event(session, seq).severity("notice").build()).collect()
}

/// Waits until the relay refuses connections, which shows that it has handled the signal.
#[track_caller]
fn wait_until_listener_closes(relay: &Relay) {
    let address = relay.address();
    wait_until("the relay stops listening", || TcpStream::connect(address).is_err());
}

/// Expects the shutdown notice, and then a clean end of the stream.
#[track_caller]
fn expect_stream_ends(stream: &mut Sse) {
    assert_eq!(stream.next_comment(), "shutting-down");
    assert_eq!(stream.next_message_or_end(), None, "a clean end of the body");
    stream.expect_clean_close();
}

/// Expects a shutdown's `closing` frame with the positions `delivered`, and then close code 1001.
#[track_caller]
fn expect_socket_ends(ws: &mut Ws, delivered: &Value) {
    let closing = ws.read_json();
    assert_eq!(closing, json!({"type": "closing", "reason": "shutting-down", "delivered": delivered}));
    ws.expect_close(1001);
}

#[track_caller]
fn start_on_port(port: u16, configure: impl FnOnce(&mut Options)) -> Relay {
    Relay::start(|options| {
        options.env("AEP_PORT", port);
        configure(options);
    })
}

// ── shutdown notices ──

#[test]
fn shutdown_notifies_every_client_and_exits_cleanly() {
    for signal in ["TERM", "INT"] {
        let mut relay = Relay::start_default();
        let mut stream = Sse::open(&relay, "/stream");
        let (mut old_stream, _) = Sse::open_with_request(&relay, b"GET /stream HTTP/1.0\r\n\r\n");
        let mut ws = Ws::connect_consumer(&relay, "{}");
        ws.subscribe("quiet", r#""filter":{"agent":"nobody"}"#);
        let mut emitter = Ws::connect_with_role(&relay, "emitter", "coder");
        let mut idle = Http::connect(&relay);
        idle.expect_still_serves_requests();
        let mut mute = Http::connect(&relay);
        let mut greeted_not = Ws::connect(&relay);
        let sent = notice_severity_events("s", 1..=3);
        relay.publish(&sent);
        stream.expect_events(&sent);

        relay.signal(signal);
        expect_stream_ends(&mut stream);
        old_stream.expect_events(&sent);
        expect_stream_ends(&mut old_stream);
        ws.expect_messages(&sent);
        expect_socket_ends(&mut ws, &json!([{"sub": "s", "session": "s", "epoch": 0, "seq": 3}]));
        expect_socket_ends(&mut emitter, &json!([]));
        // A client that has not sent its hello gets only the close code, without a `closing` frame.
        greeted_not.expect_close(1001);
        idle.expect_clean_close();
        mute.expect_clean_close();
        assert_eq!(relay.wait_for_exit().code(), Some(0), "after SIG{signal}: {}", relay.stderr());
        assert_eq!(relay.stdout(), "", "the boot line is all that goes to standard output");
    }
}

/// A request on a keep-alive connection can race with the shutdown. Its client must learn why it was not served.
#[test]
fn request_arriving_on_an_idle_connection_during_drain_gets_an_error_response() {
    let mut relay = Relay::start(|options| {
        options.env("AEP_DRAIN_TIME", 100);
    });
    let mut kept = Http::connect(&relay);
    kept.expect_still_serves_requests();
    let mut idle = Http::connect(&relay);
    idle.expect_still_serves_requests();
    relay.signal("TERM");
    wait_until("nobody is let in any more", || std::net::TcpStream::connect(relay.address()).is_err());
    let event = event("s", 1).build();
    kept.send(request_bytes("POST", "/events", &[("Content-Type", "application/json")], event.as_bytes()));
    let refused = kept.read_response();
    refused.expect_error(503, "draining");
    assert!(refused.closes_connection(), "{refused:?}");
    kept.expect_clean_close();
    idle.expect_clean_close();
    assert_eq!(relay.wait_for_exit().code(), Some(0));
}

/// Guards against a drain that covers HTTP connections but forgets upgraded ones.
#[test]
fn queued_events_are_sent_before_the_closing_frame() {
    let mut relay = Relay::start(|options| {
        options.token("sesame");
    });
    let accepts = r#"{"control":{"accepts":["control.cancel"]}}"#;
    let mut sockets: Vec<Ws> = (0..20)
        .map(|index| {
            let mut ws = Ws::connect_with_capabilities(&relay, "both", &format!("worker-{index}"), accepts);
            ws.subscribe("s", r#""filter":{"session":"shared"}"#);
            ws
        })
        .collect();
    let mut sender = Ws::connect_with_role(&relay, "consumer", "controller");
    // Leave a command routed but unacknowledged.
    sockets[0].send_text(event("own", 1).build());
    sockets[0].sync_with_ping();
    let command = command_event("control.cancel", "own").build();
    sender.send_text(&command);
    sender.sync_with_ping();
    let sent = notice_severity_events("shared", 1..=100);
    relay.publish(&sent);

    relay.signal("TERM");
    sockets[0].expect_messages(&[&command]);
    for ws in &mut sockets {
        ws.expect_messages(&sent);
        expect_socket_ends(ws, &json!([{"sub": "s", "session": "shared", "epoch": 0, "seq": 100}]));
    }
    expect_socket_ends(&mut sender, &json!([]));
    assert_eq!(relay.wait_for_exit().code(), Some(0));
}

#[test]
fn consumer_in_a_replay_is_notified_of_shutdown() {
    let mut relay = Relay::start_default();
    let filler = "x".repeat(4000);
    let sent: Vec<String> =
        (1..=5000).map(|seq| event("s", seq).data(&format!(r#"{{"t":"{filler}"}}"#)).build()).collect();
    sent.chunks(1000).for_each(|batch| relay.publish(batch));
    let mut stream = Sse::open_with_small_buffer(&relay, &[("from", "all")]);
    let mut ws = Ws::connect_with_small_buffer(&relay, "consumer", "watcher", "{}");
    ws.subscribe("r", r#""from":"all""#);
    stream.expect_events(&sent[..10]);
    ws.expect_messages(&sent[..10]);

    relay.signal("TERM");
    thread::scope(|scope| {
        scope.spawn(|| {
            let mut seen = 10;
            for message in stream.remaining_messages() {
                match message {
                    Message::Event { data, .. } => {
                        assert_eq!(data, sent[seen]);
                        seen += 1;
                    }
                    Message::Comment(text) => assert!(text == "shutting-down" || text == "ping", "{text}"),
                }
            }
            stream.expect_clean_close();
        });
        let mut seen = 10;
        let closing = loop {
            let message = ws.read_text();
            if sent.get(seen) != Some(&message) {
                break serde_json::from_str::<Value>(&message).unwrap();
            }
            seen += 1;
        };
        let delivered = json!([{"sub": "r", "session": "s", "epoch": 0, "seq": seen}]);
        assert_eq!(closing, json!({"type": "closing", "reason": "shutting-down", "delivered": delivered}));
        ws.expect_close(1001);
    });
    assert_eq!(relay.wait_for_exit().code(), Some(0));
}

#[test]
fn stalled_peers_do_not_delay_the_drain() {
    let mut relay = Relay::start_default();
    // None of these clients reads. The first two get more events than their socket buffers hold.
    let stalled_stream = Sse::open_with_small_buffer(&relay, &[]);
    let mut stalled_socket = Ws::connect_with_small_buffer(&relay, "consumer", "watcher", "{}");
    stalled_socket.subscribe("s", "");
    let silent = Ws::connect_consumer(&relay, r#"{"agent":"nobody"}"#);
    let half_upload = {
        let mut http = Http::connect(&relay);
        http.send("POST /events HTTP/1.1\r\nHost: r\r\nContent-Type: application/json\r\nContent-Length: 10\r\n\r\n{");
        http
    };
    let half_head = {
        let mut http = Http::connect(&relay);
        http.send("GET /healthz HTT");
        http
    };
    let filler = "x".repeat(100_000);
    let event = |seq| event("s", seq).severity("notice").data(&format!(r#"{{"t":"{filler}"}}"#)).build();
    let batch: Vec<String> = (1..=100).map(event).collect();
    relay.publish(&batch);
    assert_eq!(relay.terminate().code(), Some(0), "{}", relay.stderr());
    drop((stalled_stream, stalled_socket, silent, half_upload, half_head));
}

// ── requests in flight ──

#[test]
fn a_request_in_flight_is_answered_during_the_drain() {
    let mut relay = Relay::start(|options| {
        options.env("AEP_DRAIN_TIME", 500);
    });
    let mut stream = Sse::open(&relay, "/stream");
    let sent = notice_severity_events("s", 1..=1);
    let body = sent[0].as_bytes();
    let bytes = request_bytes("POST", "/events", &[("Content-Type", "application/json")], body);
    let mut http = Http::connect(&relay);
    let at = bytes.len() - body.len() / 2;
    http.send(&bytes[..at]);
    // A round trip on other connections gives the relay time to start reading the body.
    relay.publish(&notice_severity_events("s", 0..=0));
    assert_eq!(stream.next_message().json()["seq"], 0);

    relay.signal("TERM");
    wait_until_listener_closes(&relay);
    http.send(&bytes[at..]);
    let answer = http.read_response();
    answer.expect_status_and_body(202, r#"{"accepted":1}"#);
    http.expect_clean_close();
    // The request's event reaches subscribers before the shutdown notice.
    stream.expect_events(&sent);
    expect_stream_ends(&mut stream);
    assert_eq!(relay.wait_for_exit().code(), Some(0));
}

#[test]
fn accepted_events_are_delivered_before_exit() {
    let mut relay = Relay::start(|options| {
        options.env("AEP_CORES", 4);
    });
    let mut streams: Vec<Sse> = (0..8).map(|_| Sse::open(&relay, "/stream")).collect();
    let over = AtomicBool::new(false);
    thread::scope(|scope| {
        let publishers: Vec<_> = (0..4)
            .map(|publisher| {
                let mut http = Http::connect(&relay);
                let over = &over;
                scope.spawn(move || {
                    let mut accepted = Vec::new();
                    for seq in 1.. {
                        let id = format!("p{publisher}-{seq}");
                        let event = event(&format!("s{publisher}-{}", seq % 5), seq).id(&id).severity("notice").build();
                        let bytes =
                            request_bytes("POST", "/events", &[("Content-Type", "application/json")], event.as_bytes());
                        if over.load(Ordering::Relaxed) || !http.send_if_open(bytes) || !is_readable(&http) {
                            return accepted;
                        }
                        match http.read_response().status {
                            202 => accepted.push(id),
                            503 => return accepted,
                            status => panic!("status {status}"),
                        }
                    }
                    accepted
                })
            })
            .collect();
        // Shut down while the publishers are running.
        for _ in 0..200 {
            streams[0].next_event();
        }
        relay.signal("TERM");
        wait_until_listener_closes(&relay);
        over.store(true, Ordering::Relaxed);
        let accepted: HashSet<String> = publishers.into_iter().flat_map(|thread| thread.join().unwrap()).collect();
        assert!(accepted.len() >= 200);
        for (index, stream) in streams.iter_mut().enumerate().skip(1) {
            let messages = stream.remaining_messages();
            assert_eq!(messages.last(), Some(&Message::Comment("shutting-down".to_owned())));
            let seen: HashSet<String> = messages
                .iter()
                .filter(|message| matches!(message, Message::Event { .. }))
                .map(|message| message.json()["id"].as_str().unwrap().to_owned())
                .collect();
            let missed: Vec<&String> = accepted.difference(&seen).collect();
            assert!(missed.is_empty(), "stream {index} missed {missed:?}");
        }
    });
    assert_eq!(relay.wait_for_exit().code(), Some(0));
}

/// Blocks until input arrives. Returns true for data, and false for EOF or an error.
fn is_readable(http: &Http) -> bool {
    http.stream().peek(&mut [0]).is_ok_and(|count| count > 0)
}

// ── drain timeouts and signals ──

#[test]
fn a_drain_that_takes_too_long_exits_1() {
    let mut relay = Relay::start(|options| {
        options.env("AEP_DRAIN_TIME", 2);
    });
    let stream = Sse::open(&relay, "/stream");
    socket2::SockRef::from(stream.stream()).set_recv_buffer_size(64 << 10).unwrap();
    let filler = "x".repeat(100_000);
    let event = |seq| event("s", seq).severity("notice").data(&format!(r#"{{"t":"{filler}"}}"#)).build();
    relay.publish(&(1..=150).map(event).collect::<Vec<String>>());
    relay.signal("TERM");
    // The client keeps reading, but too slowly to finish within the drain timeout.
    let reader = thread::spawn(move || {
        let mut bytes = [0; 32 << 10];
        while stream.stream().read(&mut bytes).is_ok_and(|count| count > 0) {
            thread::park_timeout(Duration::from_millis(40));
        }
        drop(stream);
    });
    assert_eq!(relay.wait_for_exit().code(), Some(1));
    reader.join().unwrap();
}

/// A peer that ignores the close frame is disconnected after one second. That counts as a completed close, even if the
/// drain timeout is shorter.
#[test]
fn unanswered_close_does_not_fail_a_drain_with_a_short_timeout() {
    for time in [1.0, 0.2] {
        let mut relay = Relay::start(|options| {
            options.env("AEP_DRAIN_TIME", time);
        });
        let silent = Ws::connect_consumer(&relay, "{}");
        assert_eq!(relay.terminate().code(), Some(0), "{time}: {}", relay.stderr());
        drop(silent);
    }
}

/// A stalled request is rejected early in the drain.
#[test]
fn partial_request_does_not_delay_other_clients_shutdown_notices() {
    let mut relay = Relay::start(|options| {
        // If the drain waited for half of this, the clients' reads would time out first.
        options.env("AEP_DRAIN_TIME", 100);
    });
    let mut ws = Ws::connect_consumer(&relay, "{}");
    let mut half = Http::connect(&relay);
    half.send("POST /events HTTP/1.1\r\nHost: r\r\nContent-Type: application/json\r\nContent-Length: 10\r\n\r\n{");
    let sent = notice_severity_events("s", 1..=1);
    relay.publish(&sent);
    ws.expect_messages(&sent);
    relay.signal("TERM");
    half.read_response().expect_error(503, "draining");
    drop(half);
    expect_socket_ends(&mut ws, &json!([{"sub": "s", "session": "s", "epoch": 0, "seq": 1}]));
    assert_eq!(relay.wait_for_exit().code(), Some(0));
}

#[test]
fn a_second_signal_ends_the_drain_at_once() {
    let mut relay = Relay::start(|options| {
        options.env("AEP_DRAIN_TIME", 600).env("AEP_BODY_TIME", 600);
    });
    let mut http = Http::connect(&relay);
    http.send("POST /events HTTP/1.1\r\nHost: r\r\nContent-Type: application/json\r\nContent-Length: 10\r\n\r\n{");
    relay.publish(&notice_severity_events("s", 1..=1));
    relay.signal("TERM");
    wait_until_listener_closes(&relay);
    assert!(relay.is_running(), "the upload is waited for");
    assert_eq!(relay.repeat_sigterm_until_exit().code(), Some(1));
}

#[test]
fn sighup_stays_ignored_if_it_was_ignored_at_startup() {
    let mut relay = Relay::start(|options| {
        options.ignore_sighup();
    });
    relay.signal("HUP");
    relay.publish(&notice_severity_events("s", 1..=1));
    assert_eq!(relay.terminate().code(), Some(0), "the first signal that counts: {}", relay.stderr());
}

// ── the next startup ──

#[test]
fn consumer_resumes_from_its_closing_frame_after_a_restart() {
    let mut relay = Relay::start_default();
    let port = relay.address().port();
    let mut ws = Ws::connect_consumer(&relay, "{}");
    relay.publish(&notice_severity_events("on", 1..=5));
    relay.publish(&notice_severity_events("gone", 1..=5));
    for _ in 0..10 {
        ws.read_text();
    }
    relay.signal("TERM");
    let closing = ws.read_json();
    ws.expect_close(1001);
    assert_eq!(relay.wait_for_exit().code(), Some(0));
    let mut from: Vec<Value> = closing["delivered"].as_array().expect("positions").clone();
    from.sort_by_key(|position| position["session"].to_string());
    let position = |session: &str| json!({"sub": "s", "session": session, "epoch": 0, "seq": 5});
    assert_eq!(from, [position("gone"), position("on")]);

    // The port is reusable immediately. The new relay has no state, so both sessions get a notice at once. Then `on`
    // continues without another, and `gone` skips three events.
    let relay = start_on_port(port, |_| {});
    let mut stream = Sse::subscribe(&relay, &[("from", &Value::from(from).to_string())]);
    let mut notices = [stream.next_comment(), stream.next_comment()];
    notices.sort();
    assert_eq!(notices, ["replay-exhausted gone 0:6", "replay-exhausted on 0:6"]);
    let sent = [notice_severity_events("on", 6..=6), notice_severity_events("gone", 9..=9)].concat();
    relay.publish(&sent[..1]);
    relay.publish(&sent[1..]);
    let mut messages = [stream.next_message(), stream.next_message(), stream.next_message()];
    let announced = Message::Comment("replay-exhausted gone 0:9".to_owned());
    let at = messages.iter().position(|message| *message == announced).expect("the gap is announced");
    // The other session's event may arrive between the gap notice and the event after the gap.
    let is_next = |message: &Message| matches!(message, Message::Event { id: Some(id), .. } if id == "gone:0:9");
    let next = messages.iter().position(is_next).expect("what is behind the gap");
    assert!(at < next, "{messages:?}");
    messages.sort_by_key(|message| matches!(message, Message::Comment(_)));
    let mut data: Vec<&str> = messages[..2].iter().map(Message::data).collect();
    data.sort_unstable();
    let mut expected: Vec<&str> = sent.iter().map(String::as_str).collect();
    expected.sort_unstable();
    assert_eq!(data, expected);
}

#[test]
fn a_killed_relay_can_be_started_again() {
    let mut relay = Relay::start_default();
    let port = relay.address().port();
    let streams: Vec<Sse> = (0..20).map(|_| Sse::open(&relay, "/stream")).collect();
    relay.publish(&notice_severity_events("s", 1..=3));
    relay.kill();
    for stream in streams {
        let mut rest = Vec::new();
        // The connection may or may not be reset, but the body must not end cleanly.
        let _ = stream.stream().read_to_end(&mut rest);
        assert!(!rest.ends_with(b"0\r\n\r\n"));
    }
    let relay = start_on_port(port, |_| {});
    assert_eq!(relay.healthz_counter("sessions"), 0);
    let mut stream = Sse::subscribe(&relay, &[("from", r#"[{"session":"s","seq":3}]"#)]);
    assert_eq!(stream.next_comment(), "replay-exhausted s 0:4");
    let sent = notice_severity_events("s", 4..=4);
    relay.publish(&sent);
    stream.expect_events(&sent);
}

/// If a second relay could share the port, it would silently take half of the clients.
#[test]
fn a_port_in_use_stops_the_start() {
    for cores in [1, 4] {
        let mut relay = Relay::start(|options| {
            options.env("AEP_CORES", cores);
        });
        let mut options = Options::default();
        options.env("AEP_PORT", relay.address().port()).env("AEP_CORES", cores);
        let output = options.build_command().output().expect("the relay's binary starts");
        assert_eq!(output.status.code(), Some(1));
        assert_eq!(String::from_utf8_lossy(&output.stdout), "", "no boot line");
        let line = String::from_utf8_lossy(&output.stderr);
        assert!(line.contains(&relay.address().to_string()), "the line names the address: {line:?}");
        for _ in 0..10 {
            Http::connect(&relay).expect_still_serves_requests();
        }
        assert!(relay.is_running());
    }
}
