//! Mistakes that a service can easily make. The engine must either tolerate or report each one.

use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::engine::tests::demo_service::Settings;
use crate::engine::tests::harness::{client_frame, start_demo_server, start_demo_server_with, wait_until};
use crate::ops::metrics::Format;
use crate::subprocess;

const TEXT: u8 = 0x81;

#[test]
fn resuming_a_connection_before_it_is_paused_cancels_the_pause() {
    let server = start_demo_server(1);
    let mut client = server.open_websocket();
    let messages = ["resume and park", "next", "resume and park, again", "park", "last"];
    client.send(messages.map(|message| client_frame(TEXT, message.as_bytes())).concat());
    for message in messages {
        assert_eq!(client.read_frame(), (TEXT, message.as_bytes().to_vec()));
    }
}

#[test]
fn output_bytes_kept_from_an_earlier_iteration_are_rejected_as_stale() {
    let server = start_demo_server(1);
    let mut client = server.open_websocket();
    client.send_frame(TEXT, b"keep");
    assert_eq!(client.read_frame(), (TEXT, b"keep".to_vec()));
    client.send_frame(TEXT, b"use what was kept");
    assert_eq!(client.read_frame(), (TEXT, b"Some(Stale)".to_vec()));
}

#[test]
fn push_before_the_stream_opens_returns_not_open() {
    let server = start_demo_server(1);
    let mut client = server.connect();
    client.send("GET /early HTTP/1.1\r\nHost: x\r\n\r\n");
    assert_eq!(client.read_response(), (200, b"NotOpen".to_vec()));
}

#[test]
fn core_runs_another_iteration_without_sleeping_after_a_backlog_overflow() {
    let mut settings = Settings::default();
    let server = start_demo_server_with(1, |limits, changed| {
        limits.delivery_bytes_max = 256 << 10;
        limits.backlog_bytes_max = 4 << 20;
        limits.write_queue_bytes_max = 1 << 30;
        settings = changed.clone();
    });
    // Use only one stalled consumer. A second one's backlog would wake the core regardless of the overflow.
    let _stalled = server.open_event_stream();
    let mut publisher = server.connect();
    let filler = "x".repeat(100_000);
    // Let the core sleep between events, so that only the overflow can keep it awake after the last one.
    let sleeps = || {
        server.metrics.exposition(Format::Text).contains(&format!("turn_seconds_count {}\n", server.iteration_count()))
    };
    while server.disconnect_count() == 0 {
        publisher.publish(&filler);
        wait_until("the core sleeps", sleeps);
    }
    let delay_ms = || settings.iteration_after_overflow.load(Ordering::Relaxed);
    wait_until("an iteration has followed", || delay_ms() > 0);
    // If the core had slept, its next timer would have woken it after 500 ms.
    assert!(delay_ms() < 250, "{} ms", delay_ms());
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "needs a debug build")]
fn unanswered_request_of_a_quiescent_service_panics_during_the_drain() {
    subprocess::expect_failure_in_child_process(
        "a quiescent service has an unanswered request",
        drain_with_unanswered_request,
    );
}

fn drain_with_unanswered_request() {
    let mut server = start_demo_server_with(2, |limits, _| limits.drain_time = Duration::from_secs(2));
    let request = "GET /forgotten HTTP/1.1\r\nHost: x\r\n\r\n";
    let mut client = server.connect();
    client.send(request);
    server.wait_until_metric(
        "the request has been read",
        |core| core.network_receive_bytes.value(),
        |bytes| bytes == request.len() as u64,
    );
    server.request_stop();
    server.wait_for_exit();
}
