//! A principal above its rate limit does not keep the large WebSocket messages of other principals unread.

use std::io::Write;

use serde_json::json;

use crate::fixture::*;
use crate::support::*;

const AGENTS: usize = 150;
const EVENT_BYTES: usize = 200_000;
const MEMORY: &str = "memory = '128MiB'";

/// Starts a relay on which every principal may publish one event, except that `token:two` has `other_limit`.
fn start_relay(memory: &str, other_limit: &str) -> AuthRelay {
    let tokens = ["one", "two"].map(|name| named_token_config(name, "publish = true")).concat();
    let settings = "body-time = 600\nprincipal-byte-rate = 1";
    let config = format!("{memory}\n{settings}\n{HS256}{tokens}[[auth.limit]]\nprincipal = 'token:two'\n{other_limit}");
    AuthRelay::start_with(AuthFiles::new(), &config, |options| _ = options.token("main").env("AEP_LOG", "info"))
}

fn event_of_size(session: &str, bytes: usize) -> String {
    event(session, 1).data(&json!({"text": "x".repeat(bytes)}).to_string()).build()
}

/// Opens a WebSocket, and sends as much of `messages` as the socket takes at once.
fn send_from_new_agent(server: &AuthRelay, token: &str, messages: &[&str]) -> Ws {
    let agent = server.open_websocket(token, "flooder");
    let frames: Vec<_> = messages.iter().map(|text| frame_bytes(true, opcode::TEXT, text.as_bytes())).collect();

    agent.stream().set_nonblocking(true).unwrap();
    assert!(agent.stream().write(&frames.concat()).unwrap() > 0);
    agent
}

/// Fills the memory for waiting input with the events of `token:one`.
fn flood(server: &AuthRelay) -> Vec<Ws> {
    let message = event_of_size("flood", EVENT_BYTES);
    (0..AGENTS).map(|_| send_from_new_agent(server, "secret-one", &[&message])).collect()
}

fn expect_confirmation(agent: &mut Ws, bytes: usize) {
    agent.send_text(event_of_size("other", bytes));
    agent.send_text(r#"{"type":"ping"}"#);
    assert_eq!(agent.read_json()["type"], "pong");
}

fn expect_most_of_the_flood_unread(server: &AuthRelay) {
    let read = server.relay.metric_sum("network_receive_bytes", "") as usize;
    assert!(read < AGENTS * EVENT_BYTES * 3 / 4, "{read} bytes were read");
}

#[test]
#[ignore = "slow"]
fn large_events_of_other_tokens_pass_150_throttled_websockets() {
    let server = start_relay(MEMORY, "byte-rate = '100MiB'");
    let _agents = flood(&server);

    for token in ["secret-two", "main"] {
        let mut other = server.open_websocket(token, "other");
        expect_confirmation(&mut other, 40_000);
        expect_confirmation(&mut other, EVENT_BYTES);
    }
    expect_most_of_the_flood_unread(&server);
}

#[test]
#[ignore = "slow"]
fn briefly_throttled_token_continues_while_another_stays_throttled() {
    let server = start_relay(MEMORY, "byte-rate = '100MiB'\nrate = 1");
    let _agents = flood(&server);

    let mut other = server.open_websocket("secret-two", "other");
    for _ in 0..3 {
        expect_confirmation(&mut other, 40_000);
    }
}

#[test]
#[ignore = "slow"]
fn many_throttled_principals_together_stay_within_the_memory_limit() {
    let server = start_relay("receive-bytes = '1MiB'\nmax-body = '256KiB'", "rate = 1");
    let large = event_of_size("flood", EVENT_BYTES);
    let small = event_of_size("flood", 0);

    let send = |number| {
        let token = signed_token(json!({"sub": format!("user-{number}"), "aep": {"publish": true}}));
        send_from_new_agent(&server, &token, &[&small, &large])
    };
    let _agents: Vec<Ws> = (0..AGENTS).map(send).collect();

    wait_until("the small events are accepted", || server.relay.metric_sum("events_in", "") == AGENTS as u64);
    expect_most_of_the_flood_unread(&server);
}
