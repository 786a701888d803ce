//! The rate limit per connection (protocol §6). These tests lower it to a burst of 20 frames, and one frame per second.

use serde_json::{Value, json};

use crate::harness::{
    Account, DeviceConnection, Server, call_frame, expect_no_pending_frames, new_device_id, with_json_member,
};
use crate::support::{frame_bytes, opcode};

const BURST: u64 = 20;
const TRACE: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

fn rate_limited_server() -> Server {
    Server::start(|options| {
        options.env("AEP_DEVICE_BURST", BURST).env("AEP_DEVICE_RATE", 1);
    })
}

/// Connects a phone whose desktop does not exist, so that the relay itself answers each call within the rate limit.
fn phone_without_desktop(ann: &Account<'_>) -> DeviceConnection {
    ann.connect_new_phone(&new_device_id())
}

fn send_frames_in_one_write(route: &mut DeviceConnection, frames: impl Iterator<Item = String>) {
    route.send(frames.flat_map(|frame| frame_bytes(true, opcode::TEXT, frame.as_bytes())).collect::<Vec<u8>>());
}

#[test]
fn rate_limited_calls_get_errors_until_the_error_budget_is_spent() {
    let server = rate_limited_server();
    let mut phone = phone_without_desktop(&server.create_account("ann"));
    send_frames_in_one_write(
        &mut phone,
        (0..500).map(|id| with_json_member(call_frame(id), "traceparent", TRACE).to_string()),
    );
    // The counts are approximate: the registration used one token, and the bucket may have gained one since.
    let mut received: Vec<(u64, i64)> = Vec::new();
    let mut answered = |response: &Value| {
        let error = &response["error"];
        assert_eq!(error["retryable"], true, "{response}");
        received.push((response["id"].as_u64().unwrap(), error["code"].as_i64().unwrap()));
    };
    (1..2 * BURST).for_each(|_| answered(&phone.read_json()));
    // Wait until the bucket lets a heartbeat through. A pong without a preceding reply shows that it was dropped.
    'passes: loop {
        phone.send_text(r#"{"type":"heartbeat"}"#);
        phone.send_frame(true, opcode::PING, b"");
        loop {
            let frame = phone.expect_frame();
            match frame.opcode {
                opcode::PONG => break,
                _ if frame.payload == br#"{"type":"pong"}"# => break 'passes,
                _ => answered(&serde_json::from_slice(&frame.payload).unwrap()),
            }
        }
    }
    received.sort_unstable();
    let (passed, dropped): (Vec<_>, Vec<_>) = received.iter().partition(|(_, code)| *code == -32010);
    assert!(dropped.iter().all(|(_, code)| *code == -32028), "{received:?}");
    assert!((BURST - 1..=BURST + 2).contains(&(passed.len() as u64)), "{received:?}");
    assert!((BURST..=BURST + 2).contains(&(dropped.len() as u64)), "{received:?}");
    assert!(received.iter().map(|(id, _)| *id).eq(0..received.len() as u64), "the first ones: {received:?}");
}

#[test]
fn only_dropped_calls_with_an_id_and_a_valid_traceparent_get_an_error() {
    let server = rate_limited_server();
    let mut phone = phone_without_desktop(&server.create_account("ann"));
    let heartbeat = || json!({"type": "heartbeat"}).to_string();
    let dropped = [
        "no object".to_owned(),
        json!({"type": "event", "eventType": "device-status", "traceparent": TRACE}).to_string(),
        call_frame("no traceparent").to_string(),
        with_json_member(call_frame("no valid one"), "traceparent", &TRACE[1..]).to_string(),
        with_json_member(
            call_frame("all zero"),
            "traceparent",
            "00-00000000000000000000000000000000-00f067aa0ba902b7-01",
        )
        .to_string(),
        with_json_member(call_frame(Value::Null), "traceparent", TRACE).to_string(),
        with_json_member(call_frame("told"), "traceparent", TRACE).to_string(),
    ];
    send_frames_in_one_write(&mut phone, (0..BURST + 2).map(|_| heartbeat()).chain(dropped));
    let response = std::iter::repeat_with(|| phone.read_json()).find(|response| response["type"] != "pong").unwrap();
    assert_eq!((&response["id"], &response["error"]["code"]), (&json!("told"), &json!(-32028)), "{response}");
}

#[test]
fn a_rate_limited_connection_does_not_affect_the_accounts_other_connections() {
    let server = rate_limited_server();
    let ann = server.create_account("ann");
    let mut desktop = ann.connect_new_desktop();
    let [mut loud, mut other] = [ann.connect_new_phone(&desktop.id), ann.connect_new_phone(&desktop.id)];
    send_frames_in_one_write(&mut loud, (0..10_000).map(|_| json!({"type": "unknown"}).to_string()));
    expect_no_pending_frames(&mut other, &mut desktop);
}
