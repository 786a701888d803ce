//! Reading does not depend on today's `max_payload`.

use crate::nats::{JETSTREAM, Nats, ServerSandbox};
use crate::support::{Http, Sse};
use crate::{events, large_events, replay_events_and_notices};

#[test]
#[ignore = "needs nats-server"]
fn records_from_before_max_payload_was_lowered_are_read() {
    let mut nats = Nats::start_with(ServerSandbox::new(), &format!("{JETSTREAM}\nmax_payload: 8MB"));
    let first = nats.start_ready_relay(&[]);
    let sent = [events("s", 0..1), large_events("s", 1..3, 3_300_000), events("s", 3..4)].concat();
    sent.chunks(1).for_each(|event| first.publish(event));
    drop(first);

    nats.restart_with(JETSTREAM);
    let relay = nats.start_ready_relay(&[("AEP_BUFFER", "1")]);
    assert!(replay_events_and_notices(&relay, "all") == sent);
    assert!(!relay.stderr().contains("timed out"), "{}", relay.stderr());
}

#[test]
#[ignore = "needs nats-server"]
fn a_high_max_payload_does_not_make_a_read_transfer_more() {
    let site = ServerSandbox::new();
    let monitor = site.address(18222);
    let nats = Nats::start_with(site, &format!("{JETSTREAM}\nmax_payload: 17MB\nhttp: \"{monitor}\""));
    let bytes_sent = || {
        let mut http = Http::connect_to(monitor);
        http.send("GET /connz HTTP/1.1\r\nHost: localhost\r\n\r\n");
        http.read_response().json()["connections"][0]["out_bytes"].as_u64().unwrap()
    };
    let relay = nats.start_ready_relay(&[("AEP_BUFFER", "1")]);
    large_events("s", 0..120, 200_000).chunks(1).for_each(|event| relay.publish(event));

    let before = bytes_sent();
    assert_eq!(Sse::replay(&relay, &[("from", r#"[{"session":"s","seq":-1}]"#)]).len(), 120);
    // Each of the 20 parts takes one pull of 3 MiB.
    let transferred = bytes_sent() - before;
    assert!(transferred < 21 * (3 << 20), "{transferred}");
}
