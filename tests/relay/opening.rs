//! A publish on a new connection does not overtake a stream request that was sent before it.

use crate::support::*;

fn post_request_bytes(event: &str) -> Vec<u8> {
    request_bytes("POST", "/events", &[("Content-Type", "application/json")], event.as_bytes())
}

fn session_filter(round: u32) -> String {
    format!(r#"{{"session":"s{round}"}}"#)
}

/// Requests a stream and publishes without waiting for a response. `sent` runs once both requests are written.
fn expect_stream_gets_racing_event(relay: &Relay, session: &str, filter: &str, sent: impl FnOnce()) -> Sse {
    let events = [0, 1].map(|seq| event(session, seq).build());
    let mut consumer = Http::connect(relay);
    consumer.send(request_bytes("GET", &path_with_query("/stream", &[("filter", filter)]), &[], b""));
    let mut publisher = Http::connect(relay);
    publisher.send(post_request_bytes(&events[0]));
    sent();
    assert_eq!(publisher.read_response().status, 202);
    let (mut stream, _) = Sse::from_pending_response(consumer);
    relay.publish(&events[1..]);
    stream.expect_events(&events);
    stream
}

#[test]
fn a_stream_gets_the_event_that_is_published_right_after_its_request() {
    for cores in [1, 2, 8] {
        let relay = Relay::start(|options| {
            options.env("AEP_CORES", cores);
        });
        // Open streams unbalance the cores, so that some connections are passed from one core to another.
        let _open: Vec<_> = (0..200)
            .map(|round| expect_stream_gets_racing_event(&relay, &format!("s{round}"), &session_filter(round), || {}))
            .collect();
    }
}

#[test]
fn stream_opens_before_a_later_publish_when_both_are_queued_in_the_kernel() {
    for cores in [1, 4] {
        let relay = Relay::start(|options| {
            options.env("AEP_CORES", cores);
        });
        // Further streams without a filter move to this one's core.
        let _dashboard = Sse::open(&relay, "/stream");
        for round in 0..40 {
            let filter = if round < 20 { session_filter(round) } else { "{}".to_owned() };
            relay.signal("STOP");
            expect_stream_gets_racing_event(&relay, &format!("s{round}"), &filter, || relay.signal("CONT"));
        }
    }
}

#[test]
fn a_publisher_that_closes_at_once_is_served_beside_silent_connections() {
    let relay = Relay::start_default();
    let mut stream = Sse::open(&relay, "/stream");
    let _silent: Vec<_> = (0..20).map(|_| Http::connect(&relay)).collect();
    for seq in 0..50 {
        let event = event("s", seq).build();
        Http::connect(&relay).send(post_request_bytes(&event));
        stream.expect_events(&[event]);
    }
}
