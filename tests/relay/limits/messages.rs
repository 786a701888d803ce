//! The limits of the hello, of WebSocket messages and of concurrent uploads.

use std::io::ErrorKind;

use crate::support::*;

/// Returns a hello that is exactly `bytes` long.
fn hello_with_size(bytes: usize) -> String {
    let hello = |padding: usize| {
        format!(
            r#"{{"type":"hello","versions":["0.1"],"role":"consumer","capabilities":{{"x":"{}"}}}}"#,
            "a".repeat(padding)
        )
    };
    hello(bytes - hello(0).len())
}

#[test]
fn a_hello_is_bounded_in_size() {
    for limit in [300, 64 << 10] {
        let relay = Relay::start(|options| {
            options.env("AEP_HELLO_BYTES", limit);
        });
        for size in [limit - 1, limit] {
            let mut ws = Ws::connect(&relay);
            ws.send_text(hello_with_size(size));
            assert_eq!(ws.read_json()["type"], "hello", "{size} bytes");
        }
        for size in [limit + 1, 2 * limit] {
            let mut ws = Ws::connect(&relay);
            ws.send_text(hello_with_size(size));
            ws.expect_error("invalid-hello");
            ws.expect_close(1008);
        }
        // The limit does not apply to later messages.
        let mut ws = Ws::connect_with_role(&relay, "emitter", "coder");
        ws.send_text(event("s", 1).data(&format!(r#"{{"text":"{}"}}"#, "a".repeat(2 * limit))).build());
        ws.sync_with_ping();
    }
}

#[test]
fn late_hello_times_out() {
    let relay = Relay::start(|options| {
        options.env("AEP_HELLO_TIME", 1);
    });
    let mut in_time = Ws::connect_with_role(&relay, "consumer", "watcher");
    // Neither pings nor an incomplete hello extend the timeout.
    let mut silent = Ws::connect(&relay);
    let mut half = Ws::connect(&relay);
    let hello = hello_with_size(200);
    half.send_frame(false, opcode::TEXT, &hello.as_bytes()[..100]);
    let mut pinging = Ws::connect(&relay);
    pinging.stream().set_nonblocking(true).unwrap();
    wait_until("the pinging client gets an error", || {
        pinging.send_if_open(frame_bytes(true, opcode::PING, b""));
        let mut seen = [0; 512];
        match pinging.stream().peek(&mut seen) {
            // Pongs are two bytes each; the error is a text frame.
            Ok(count) => count == 0 || seen[..count].contains(&0x81),
            Err(error) => error.kind() != ErrorKind::WouldBlock,
        }
    });
    for ws in [&mut silent, &mut half] {
        ws.expect_error("hello-required");
        ws.expect_close(1008);
    }
    in_time.sync_with_ping();
}

#[test]
fn a_message_may_be_as_large_as_the_limit_and_no_larger() {
    let relay = Relay::start(|options| {
        options.env("AEP_MAX_BODY", 1000);
    });
    let of_size = |bytes: usize| {
        let event = event("s", 1);
        let padded = |padding: usize| event.clone().data(&format!(r#"{{"text":"{}"}}"#, "a".repeat(padding))).build();
        padded(bytes - padded(0).len())
    };
    let mut watcher = Ws::connect_consumer(&relay, "{}");
    let mut emitter = Ws::connect_with_role(&relay, "emitter", "coder");
    for size in [999, 1000] {
        let sent = of_size(size);
        emitter.send_text(&sent);
        watcher.expect_messages(&[&sent]);
        // A fragmented message has the same limit.
        let sent = of_size(size);
        emitter.send_frame(false, opcode::TEXT, &sent.as_bytes()[..500]);
        emitter.send_frame(true, opcode::CONTINUATION, &sent.as_bytes()[500..]);
        watcher.expect_messages(&[&sent]);
    }
    emitter.send_text(of_size(1001));
    emitter.expect_close(1009);
    let mut emitter = Ws::connect_with_role(&relay, "emitter", "coder");
    emitter.send_frame(false, opcode::TEXT, &of_size(1001).as_bytes()[..600]);
    emitter.send_frame(false, opcode::CONTINUATION, &[b'a'; 401]);
    emitter.expect_close(1009);
    watcher.sync_with_ping();
}

#[test]
fn uploads_are_accepted_in_turn_when_receive_memory_is_used_up() {
    const MIB: usize = 1 << 20;
    let relay = Relay::start(|options| {
        options.env("AEP_MAX_BODY", MIB).env("AEP_RECEIVE_BYTES", 2 * MIB).env("AEP_BUFFER", 5);
    });
    let body = |seq: u64| event("s", seq).data(&format!(r#"{{"text":"{}"}}"#, "a".repeat(MIB - 1000))).build();
    relay.post_event(body(0)).expect_status_and_body(202, r#"{"accepted":1}"#);
    let before = relay.resident_kib();
    // Each client first sends a quarter of its 1 MiB body.
    let bodies: Vec<String> = (1..=64).map(body).collect();
    let mut uploads: Vec<(Http, String)> = Vec::new();
    std::thread::scope(|scope| {
        let started: Vec<_> = bodies
            .iter()
            .map(|body| {
                let relay = &relay;
                scope.spawn(move || {
                    let mut http = Http::connect(relay);
                    let request =
                        request_bytes("POST", "/events", &[("Content-Type", "application/json")], body.as_bytes());
                    let (head, _) = request.split_at(request.len() - body.len());
                    http.send(head);
                    http.send(&body.as_bytes()[..MIB / 4]);
                    http
                })
            })
            .collect();
        for (thread, body) in started.into_iter().zip(&bodies) {
            uploads.push((thread.join().expect("the first quarter is sent"), body.clone()));
        }
        // The first quarters alone total 16 MiB, but every upload must still complete.
        for (http, body) in uploads {
            scope.spawn(move || {
                let mut http = http;
                http.send(&body.as_bytes()[MIB / 4..]);
                http.read_response().expect_status_and_body(202, r#"{"accepted":1}"#);
            });
        }
    });
    let grown = relay.resident_kib().saturating_sub(before);
    assert!(grown < 32 << 10, "{grown} KiB for five events kept and uploads of 2 MiB at a time");
}
