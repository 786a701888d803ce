//! Invalid frames: which get an error, which are ignored, and which close the connection (protocol §2).

use std::thread;

use serde_json::json;

use crate::harness::{Server, event_frame, expect_error, expect_no_pending_frames, reply_frame, with_json_member};
use crate::support::{frame_bytes, opcode, wait_until};

#[test]
fn a_frame_that_is_not_one_json_object_is_rejected_without_closing_the_socket() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let mut desktop = ann.connect_new_desktop();
    let mut phone = ann.connect_new_phone(&desktop.id);
    let deep = |levels: usize| {
        let inner = levels - 1;
        format!(r#"{{"type":"unknown","x":{}0{}}}"#, "[".repeat(inner), "]".repeat(inner))
    };
    let repeated = r#"{"type":"heartbeat","\u0074ype":"heartbeat"}"#;
    for frame in ["", "x", "7", "[]", "{", "{}{}", r#"{"a":1,"a":2}"#, repeated, &deep(129), &deep(100_000)] {
        for route in [&mut phone, &mut desktop] {
            route.send_text(frame);
            expect_error(route, "invalidFrame");
        }
    }
    phone.send_text(deep(128));
    expect_no_pending_frames(&mut phone, &mut desktop);
}

#[test]
fn frames_with_an_unknown_or_missing_type_are_ignored() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let mut desktop = ann.connect_new_desktop();
    let mut phone = ann.connect_new_phone(&desktop.id);
    for frame in ["{}", r#"{"type":"unknown"}"#, r#"{"type":7}"#, r#"{"type":null}"#, r#"{"TYPE":"heartbeat"}"#] {
        phone.send_text(frame);
        desktop.send_text(frame);
    }
    expect_no_pending_frames(&mut phone, &mut desktop);
}

#[test]
fn a_binary_message_is_closed_with_1003() {
    let server = Server::start_default();
    let mut desktop = server.create_account("ann").connect_new_desktop();
    desktop.send_frame(true, opcode::BINARY, b"{}");
    desktop.expect_close(1003);
}

#[test]
fn a_reply_arrives_however_it_is_fragmented() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let mut desktop = ann.connect_new_desktop();
    let mut phone = ann.connect_new_phone(&desktop.id);

    // Java's client, websocket-sharp, and an encoder that streams its output.
    for (fragment_bytes, result_bytes) in [(16 << 10, 17 << 20), (1016, 2 << 20), (1, 70_000)] {
        phone.send_call(1);
        let result = "x".repeat(result_bytes);
        let reply = with_json_member(reply_frame(&desktop.expect_call(), 0), "result", result.as_str()).to_string();

        desktop.send_frame(false, opcode::TEXT, b"");
        let fragments = reply.as_bytes().chunks(fragment_bytes);
        desktop.send(fragments.map(|part| frame_bytes(false, opcode::CONTINUATION, part)).collect::<Vec<_>>().concat());
        desktop.send_frame(true, opcode::CONTINUATION, b"");

        assert!(phone.read_json()["result"] == result, "fragments of {fragment_bytes} bytes");
    }
}

#[test]
fn a_message_above_a_configured_fragment_limit_is_refused_and_logged() {
    let server = Server::start(|options| {
        options.env("AEP_DEVICE_MAX_FRAGMENTS", 1024);
    });
    let mut desktop = server.create_account("ann").connect_new_desktop();
    let heartbeat = br#"{"type":"heartbeat"}"#;
    let fragments = |count: usize| {
        let mut bytes = frame_bytes(false, opcode::TEXT, heartbeat);
        (2..count).for_each(|_| bytes.extend(frame_bytes(false, opcode::CONTINUATION, b" ")));
        bytes.extend(frame_bytes(true, opcode::CONTINUATION, b" "));
        bytes
    };
    desktop.send(fragments(1024));
    assert_eq!(desktop.read_json(), json!({"type": "pong"}), "one text frame, however it came");
    desktop.send_if_open(fragments(1025));
    desktop.expect_close(1009);
    wait_until("the reason is logged", || server.stderr().contains("message has too many fragments"));
}

#[test]
fn an_oversized_message_closes_the_socket_with_1009() {
    const MOST: usize = 64 << 10;
    let server = Server::start(|options| {
        options.env("AEP_DEVICE_FRAME_BYTES", MOST);
    });
    let mut desktop = server.create_account("ann").connect_new_desktop();
    let heartbeat = r#"{"type":"heartbeat"}"#;
    let padded = |length: usize| format!("{heartbeat}{}", " ".repeat(length - heartbeat.len()));
    desktop.send_text(padded(MOST));
    assert_eq!(desktop.read_json(), json!({"type": "pong"}));
    desktop.send_if_open(frame_bytes(true, opcode::TEXT, padded(MOST + 1).as_bytes()));
    desktop.expect_close(1009);
}

#[test]
fn a_message_that_never_ends_is_closed_with_1008() {
    let server = Server::start(|options| {
        options.env("AEP_BODY_TIME", 0.1);
    });
    let mut desktop = server.create_account("ann").connect_new_desktop();
    let whole = frame_bytes(true, opcode::TEXT, &[b' '; 100]);
    desktop.send(&whole[..20]);
    desktop.expect_close(1008);
}

/// Checks only that other devices are served. `perf/` measures their latency.
#[test]
#[ignore = "slow"]
fn large_frames_stalled_phones_and_partial_frames_do_not_delay_other_devices() {
    let server = Server::start(|options| {
        options.env("AEP_DEVICE_BURST", 1_000_000);
    });
    let [ann, bob] = ["ann", "bob"].map(|name| server.create_account(name));
    let mut noisy = ann.connect_new_desktop();
    let mut deaf = ann.connect_new_phone(&noisy.id);
    deaf.watch_session("s");
    let authorization = noisy.expect_interest_update("s", true)["authorizationGeneration"].clone();
    let half = frame_bytes(true, opcode::TEXT, &[b' '; 100]);
    let half_sent: Vec<_> = (0..1000)
        .map(|_| {
            let mut ws = bob.open_websocket(&[("X-Client-Type", "desktop")]);
            ws.send(&half[..20]);
            ws
        })
        .collect();
    let mut desktop = bob.connect_new_desktop();
    let mut phone = bob.connect_new_phone(&desktop.id);
    thread::scope(|scope| {
        let large = scope.spawn(|| {
            for revision in 1..=2 {
                let payload = json!({"appSessionId": "s", "threadId": null, "authorizationGeneration": authorization,
                                     "settlementEpoch": 0, "revision": revision, "snapshot": "x".repeat((32 << 20) - (16 << 10))});
                noisy.send_text(event_frame("chat:timeline-updated", payload).to_string());
            }
            noisy.send_text(r#"{"type":"heartbeat"}"#);
            assert_eq!(noisy.read_json()["type"], "pong");
        });
        let mut rounds = 0;
        while !large.is_finished() || rounds < 100 {
            expect_no_pending_frames(&mut phone, &mut desktop);
            rounds += 1;
        }
    });
    assert_eq!(half_sent.len(), 1000);
    let newest = std::iter::repeat_with(|| deaf.read_json()).find(|update| update["payload"]["revision"] == 2);
    assert!(newest.is_some());
}
