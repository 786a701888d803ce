//! Tests each limit that a peer can reach: below it, at it and above it (protocol §1, §4, §6). The limits of request
//! heads, bodies and batches are tested in `http` and `http_framing`.

mod claims;
mod connections;
mod messages;
mod subscriptions;

use crate::support::*;

/// Waits for a log message, and asserts that it appears once.
fn expect_logged_once(relay: &Relay, message: &str) {
    wait_until(message, || relay.stderr().contains(message));
    assert_eq!(relay.stderr().matches(message).count(), 1, "{}", relay.stderr());
}

#[test]
fn evicting_active_sessions_is_counted_and_logged_once() {
    let relay = Relay::start(|options| {
        options.env("AEP_CORES", 4).env("AEP_MAX_SESSIONS", 3);
    });
    let publish = |numbers: std::ops::Range<u32>| {
        numbers.for_each(|number| relay.publish(&[event(&format!("s{number}"), 0).build()]));
    };
    publish(0..3);
    assert_eq!(relay.metric_sum("active_sessions_evicted", ""), 0);
    publish(3..10);
    wait_until("each eviction is counted", || relay.metric_sum("active_sessions_evicted", "") == 7);
    expect_logged_once(&relay, "AEP_MAX_SESSIONS is reached");
}
