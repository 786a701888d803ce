//! Anonymous clients get at most half of the memory for input and for backlogs, and give way when all of it is used.

use serde_json::json;

use crate::fixture::*;
use crate::support::operator_view::{admin_list, await_log_line};
use crate::support::*;

const KIB: u64 = 1 << 10;
/// The limit on input, or on backlogs.
const LIMIT: u64 = 4096 * KIB;
const ANONYMOUS: &str = "[auth.anonymous]\nread = [{ filter = { session = 'public/*' } }]\n";

fn start_relay(settings: &[(&str, u64)]) -> AuthRelay {
    AuthRelay::start_with(AuthFiles::new(), &format!("{HS256}{ANONYMOUS}"), |options| {
        options.token("main").env("AEP_ADMIN", 0).env("AEP_MAX_BODY", "1MiB").env("AEP_BODY_TIME", 600);
        settings.iter().for_each(|(name, value)| _ = options.env(name, value));
    })
}

/// Starts a relay that copies almost all unsent bytes into backlogs, and never finds a write queue full.
fn start_relay_with_small_backlogs() -> AuthRelay {
    start_relay(&[
        ("AEP_MAX_BODY", 128 * KIB),
        ("AEP_BACKLOG_BYTES", LIMIT),
        ("AEP_DELIVERY_BYTES", 256 * KIB),
        ("AEP_QUEUE_BYTES", LIMIT),
    ])
}

fn reader_token(subject: &str, prefix: &str) -> String {
    signed_token(json!({"sub": subject, "aep": {"read": [{"filter": {"session": prefix}}]}}))
}

/// Opens a stream that the caller does not read yet. An empty token is not sent.
fn open_stalled_stream(server: &AuthRelay, token: &str, session: &str) -> Sse {
    let filter = json!({"session": session}).to_string();
    server.open_stream(token, &[("filter", &filter)])
}

/// Publishes 64 KiB at a time until `is_done`. Returns the events.
fn publish_until(server: &AuthRelay, session: &str, mut is_done: impl FnMut() -> bool) -> Vec<String> {
    let data = json!({"text": "x".repeat(16 << 10)}).to_string();
    let mut events = Vec::new();
    while !is_done() {
        let next = events.len() as u64;
        assert!(next < 1_000, "the backlogs hold {} bytes", backlog_bytes(server));
        let batch: Vec<_> =
            (next..next + 4).map(|seq| event(session, seq).capture("metadata").data(&data).build()).collect();
        server.relay.publish(&batch);
        events.extend(batch);
    }
    events
}

fn backlog_bytes(server: &AuthRelay) -> u64 {
    server.relay.metric_sum("backlog_bytes", "")
}

fn disconnected_principals(server: &AuthRelay) -> Vec<String> {
    let entries = admin_list(&server.relay, "slow", "q=slow-consumer");
    entries.iter().map(|entry| entry["principal"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn anonymous_backlogs_are_limited_to_half() {
    let server = start_relay_with_small_backlogs();
    let viewers: Vec<_> = (0..8).map(|_| open_stalled_stream(&server, "", "public/a")).collect();

    publish_until(&server, "public/a", || {
        // The backlogs may pass their limit by an eighth, plus one copy of the delivery blocks on each core.
        assert!(backlog_bytes(&server) < LIMIT / 2 + LIMIT / 16 + 768 * KIB);
        disconnected_principals(&server).len() >= viewers.len() / 2
    });
    await_log_line(&server.relay, &["anonymous clients hold half of AEP_BACKLOG_BYTES"]);

    drop(viewers);
    wait_until("the backlogs are freed", || backlog_bytes(&server) == 0);
}

#[test]
fn viewers_are_disconnected_before_a_tenant_with_the_largest_backlog() {
    let everything = signed_token(json!({"sub": "tenant", "aep": {"read": true}}));
    let cases = [
        (reader_token("tenant", "tenant/*"), String::new(), "anonymous"),
        (everything, reader_token("viewer", "public/*"), "jwt:viewer"),
    ];
    for (tenant_token, viewer_token, viewer) in cases {
        let server = start_relay_with_small_backlogs();
        let mut tenant = open_stalled_stream(&server, &tenant_token, "tenant/a");
        let events = publish_until(&server, "tenant/a", || backlog_bytes(&server) > LIMIT / 2 + LIMIT / 32);

        let _viewers: Vec<_> = (0..8).map(|_| open_stalled_stream(&server, &viewer_token, "public/a")).collect();
        publish_until(&server, "public/a", || disconnected_principals(&server).len() >= 4);

        let disconnected = disconnected_principals(&server);
        assert!(disconnected.iter().all(|principal| principal == viewer), "{disconnected:?}");
        tenant.expect_events(&events);
    }
}

#[test]
fn backlog_of_a_viewer_does_not_make_publishers_wait_for_a_reader_that_is_slightly_behind() {
    let server = start_relay_with_small_backlogs();
    let _viewer = open_stalled_stream(&server, &reader_token("viewer", "public/*"), "public/a");
    publish_until(&server, "public/a", || backlog_bytes(&server) > LIMIT / 2);

    let before = backlog_bytes(&server);
    let _reader = open_stalled_stream(&server, "main", "tenant/a");
    publish_until(&server, "tenant/a", || backlog_bytes(&server) > before + 320 * KIB);
    assert_eq!(server.relay.metric_sum("congested_turns", ""), 0);
}

/// Sends all but the last byte of a large subscription. Returns the WebSocket, and the last byte.
fn begin_large_message(server: &AuthRelay, token: &str, bytes: u64) -> (Ws, u8) {
    let mut ws = server.open_websocket(token, "viewer");
    let text =
        format!(r#"{{"type":"subscribe","id":"s","filter":{{"session":"public/a"}}{}}}"#, " ".repeat(bytes as usize));
    let mut frame = frame_bytes(true, opcode::TEXT, text.as_bytes());
    let last = frame.pop().unwrap();

    let before = server.relay.metric_sum("network_receive_bytes", "");
    ws.send(&frame);
    wait_until("the message is read", || server.relay.metric_sum("network_receive_bytes", "") >= before + bytes);
    (ws, last)
}

fn finish_large_message((mut ws, last): (Ws, u8)) {
    ws.send([last]);
    assert_eq!(ws.read_json()["type"], "subscribed");
}

#[test]
fn anonymous_input_is_limited_to_half() {
    let server = start_relay(&[("AEP_RECEIVE_BYTES", LIMIT)]);
    let within_half = [(); 2].map(|()| begin_large_message(&server, "", 900 * KIB));
    begin_large_message(&server, "", 900 * KIB).0.expect_close(1013);
    assert!(server.relay.metric_sum("receiving_bytes", "") <= LIMIT / 2);

    // The other half is free for tokens, and small messages need no share.
    finish_large_message(begin_large_message(&server, &reader_token("tenant", "public/*"), 900 * KIB));
    finish_large_message(begin_large_message(&server, "", KIB));

    within_half.into_iter().for_each(finish_large_message);
    wait_until("the input is freed", || server.relay.metric_sum("receiving_bytes", "") == 0);
    finish_large_message(begin_large_message(&server, "", 900 * KIB));
}

#[test]
fn idle_anonymous_client_gives_up_its_input_when_tokens_fill_the_budget() {
    let server = start_relay(&[("AEP_RECEIVE_BYTES", LIMIT)]);
    let (mut anonymous, _) = begin_large_message(&server, "", 900 * KIB);

    let token = reader_token("tenant", "public/*");
    let uploads = [(); 4].map(|()| begin_large_message(&server, &token, 900 * KIB));
    anonymous.expect_close(1013);
    uploads.into_iter().for_each(finish_large_message);
}

/// A complete message of at least 1 MiB waits until the relay has parsed it in steps.
#[test]
fn waiting_anonymous_input_is_freed_whether_or_not_its_client_stays() {
    const WAITING: u64 = 1200 * KIB;
    let server = start_relay(&[("AEP_MAX_BODY", LIMIT / 2), ("AEP_RECEIVE_BYTES", LIMIT)]);
    let await_freed = || wait_until("the input is freed", || server.relay.metric_sum("receiving_bytes", "") == 0);

    // Two messages exceed the half, so each fits only if the previous one no longer counts.
    for _ in 0..3 {
        let (mut leaving, last) = begin_large_message(&server, "", WAITING);
        leaving.send([last]);
        drop(leaving);
        await_freed();

        finish_large_message(begin_large_message(&server, "", WAITING));
        await_freed();
    }
}

#[test]
fn the_memory_budget_has_the_read_rates_of_addresses_only_with_anonymous_clients() {
    let budget = |config: &str| {
        let server = AuthRelay::start_with(AuthFiles::new(), config, |options| {
            options.token("main").env("AEP_MEMORY", "256MiB").env("AEP_LOG", "debug");
        });
        await_log_line(&server.relay, &["replay buffers", "the process itself"]);
        server.relay.stderr()
    };

    let with_anonymous = budget(&format!("{HS256}{ANONYMOUS}"));
    assert!(with_anonymous.contains("read rates of addresses 1 MiB"), "{with_anonymous}");
    assert!(with_anonymous.contains("at most 256 MiB"), "{with_anonymous}");
    assert!(!budget(HS256).contains("read rates of addresses"));
}
