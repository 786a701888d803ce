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
    for mode in ["on", "off"] {
        let relay = Relay::start(|options| {
            options.env("AEP_IO_URING", mode).env("AEP_CORES", 1);
            if tls {
                options.tls(Certificate::shared_for_all_tests());
            }
        });
        let mut stalled = Sse::open_with_small_buffer(&relay, &[]);
        let mut leaving: Vec<Sse> = (0..10).map(|_| Sse::open(&relay, "/stream")).collect();
        let mut reader = Ws::connect_consumer(&relay, "{}");
        let data = format!(r#"{{"text":"{}"}}"#, "x".repeat(20_000));
        let events: Vec<String> = (1..=40).map(|seq| event("s", seq).severity("notice").data(&data).build()).collect();
        for event in &events {
            if let Some(consumer) = leaving.pop() {
                socket2::SockRef::from(consumer.stream()).set_linger(Some(Duration::ZERO)).unwrap();
            }
            relay.publish(&[event]);
            reader.expect_messages(&[event]);
        }
        wait_until("the stalled consumer's socket is full", || relay.metric_sum("lagging", "") > 0);
        stalled.expect_events(&events);
        assert_eq!(relay.healthz_counter("subscribers"), 2, "io_uring {mode}, TLS {tls}");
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
