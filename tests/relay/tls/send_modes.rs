//! The four ways in which bytes reach a socket: with `send` or io_uring, with or without TLS.

use std::time::Duration;

use crate::support::seccomp::{EPERM, KILL, forbid_system_call};
use crate::support::*;

#[test]
fn short_writes_and_resets_lose_nothing_for_other_consumers() {
    assert_short_writes_lose_nothing(false);
}

#[test]
#[ignore = "needs other programs"]
fn short_writes_and_resets_lose_nothing_for_other_consumers_over_tls() {
    assert_short_writes_lose_nothing(true);
}

fn assert_short_writes_lose_nothing(tls: bool) {
    // Only the small events fit into an io_uring submission, and only while three consumers wait.
    for (mode, text_bytes) in [("on", 4_000), ("on", 20_000), ("off", 4_000), ("off", 20_000)] {
        let relay = Relay::start(|options| {
            options.env("AEP_IO_URING", mode).env("AEP_CORES", 1);
            if tls {
                options.tls(Certificate::shared_for_all_tests());
            }
        });
        let mut stalled = Sse::open_with_small_buffer(&relay, &[]);
        let mut leaving: Vec<Sse> = (0..10).map(|_| Sse::open(&relay, "/stream")).collect();
        let mut readers: Vec<Ws> = (0..2).map(|_| Ws::connect_consumer(&relay, "{}")).collect();
        let data = format!(r#"{{"text":"{}"}}"#, "x".repeat(text_bytes));
        let events: Vec<String> = (1..=800_000 / text_bytes as u64)
            .map(|seq| event("s", seq).severity("notice").data(&data).build())
            .collect();
        for event in &events {
            if let Some(consumer) = leaving.pop() {
                socket2::SockRef::from(consumer.stream()).set_linger(Some(Duration::ZERO)).unwrap();
            }
            relay.publish(&[event]);
            readers.iter_mut().for_each(|reader| reader.expect_messages(&[event]));
        }
        wait_until("the stalled consumer's socket is full", || relay.metric_sum("lagging", "") > 0);
        stalled.expect_events(&events);
        assert_eq!(relay.healthz_counter("subscribers"), 3, "io_uring {mode}, TLS {tls}, {text_bytes} bytes");
    }
}

/// Returns how many sends a relay with one core has submitted to io_uring.
fn ring_sends(relay: &Relay) -> u64 {
    let descriptors = std::fs::read_dir(format!("/proc/{}/fdinfo", relay.pid())).unwrap();
    let mut texts = descriptors.filter_map(|entry| std::fs::read_to_string(entry.ok()?.path()).ok());
    let sends = texts.find_map(|text| text.lines().find_map(|line| line.strip_prefix("SqTail:")?.trim().parse().ok()));
    sends.expect("this test needs a system that allows io_uring")
}

#[test]
#[ignore = "needs a kernel feature"]
fn a_flush_uses_io_uring_only_from_three_connections() {
    let relay = Relay::start(|options| _ = options.env("AEP_IO_URING", "on").env("AEP_CORES", 1));
    let mut publisher = Ws::connect_consumer(&relay, r#"{"session":"other"}"#);
    let mut consumers = Vec::new();
    for (seq, expected_sends) in [(1, 0), (2, 0), (3, 3)] {
        consumers.push(Ws::connect_consumer(&relay, "{}"));
        let event = event("s", seq).build();
        publisher.send_text(&event);
        consumers.iter_mut().for_each(|consumer| consumer.expect_messages(&[&event]));
        // The kernel does not describe a ring while the relay is submitting to it.
        relay.fetch_healthz();
        assert_eq!(ring_sends(&relay), expected_sends, "{seq} consumers");
    }
}

#[test]
#[ignore = "needs Python"]
fn relay_falls_back_to_send_when_seccomp_forbids_io_uring() {
    const IO_URING_SETUP: u32 = 425;
    for (mode, action, reason) in [("auto", KILL, "a seccomp filter"), ("on", EPERM, "AEP_IO_URING is on, but")] {
        let relay = Relay::start(|options| {
            forbid_system_call(options.env("AEP_IO_URING", mode), IO_URING_SETUP, action);
        });
        wait_until("the choice is logged", || relay.stderr().contains(&format!("socket writes use send(): {reason}")));
        let mut consumer = Sse::open(&relay, "/stream");
        let events = [event("s", 1).build()];
        relay.publish(&events);
        consumer.expect_events(&events);
    }
}
