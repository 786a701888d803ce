//! A publisher's later events do not overtake those that NATS has failed to store.

use crate::nats::{Nats, NatsProxy, TOKEN, set_stream_config_value, start_clustered_relay};
use crate::support::{Http, Relay, Ws, request_bytes, wait_until};
use crate::{events, is_ready, large_events, replay_events_and_notices};

/// Starts a relay, and then holds its writes to NATS.
fn start_cut_off_relay(nats: &Nats, publish_seconds: &str) -> (Relay, NatsProxy) {
    let (relay, link) = start_linked_relay(nats, publish_seconds);
    link.hold_traffic(true, false);
    (relay, link)
}

fn start_linked_relay(nats: &Nats, publish_seconds: &str) -> (Relay, NatsProxy) {
    let link = NatsProxy::start(nats.address());
    let settings = [("AEP_CLUSTER_PUBLISH_TIME", publish_seconds), ("AEP_CLUSTER_ISOLATION_TIME", "0")];
    let relay = start_clustered_relay(&link.url(), &settings);
    wait_until("the relay is ready", || is_ready(&relay));
    (relay, link)
}

fn pipeline_posts(relay: &Relay, events: &[String]) -> Http {
    let bearer = format!("Bearer {TOKEN}");
    let headers = [("Authorization", &*bearer), ("Content-Type", "application/json")];
    let posts = events.iter().flat_map(|event| request_bytes("POST", "/events", &headers, event.as_bytes()));

    let mut http = Http::connect(relay);
    http.send(Vec::from_iter(posts));
    http
}

#[track_caller]
fn expect_refusal_and_close(mut http: Http, status: u16, code: &str) {
    let response = http.read_response();
    response.expect_error(status, code);
    assert!(response.closes_connection());
    http.expect_close_or_reset();
}

#[test]
#[ignore = "needs nats-server"]
fn a_503_drops_the_posts_that_are_pipelined_after_it() {
    let nats = Nats::start();
    let (relay, link) = start_cut_off_relay(&nats, "2");
    let waiting = events("waiting", 0..2);

    expect_refusal_and_close(pipeline_posts(&relay, &waiting), 503, "busy");
    expect_refusal_and_close(pipeline_posts(&relay, &events("refused-at-once", 0..2)), 503, "busy");

    link.release_traffic();
    wait_until("the relay recovers", || is_ready(&relay));
    relay.publish(&waiting[..1]);
    assert_eq!(replay_events_and_notices(&relay, "all"), waiting[..1]);
}

#[test]
#[ignore = "needs nats-server"]
fn a_413_for_a_lowered_limit_drops_the_posts_that_are_pipelined_after_it() {
    let nats = Nats::start();
    let (relay, link) = start_cut_off_relay(&nats, "60");
    let http = pipeline_posts(&relay, &[large_events("s", 0..1, 30_000), events("s", 1..2)].concat());
    wait_until("the event is queued", || relay.metric_sum("cluster_queue_bytes", "") > 30_000);

    set_stream_config_value(&nats, "max_msg_size", 20_000);
    link.release_traffic();

    expect_refusal_and_close(http, 413, "payload-too-large");
    assert!(replay_events_and_notices(&relay, "all").is_empty());
}

#[test]
#[ignore = "needs nats-server"]
fn websocket_events_from_before_during_and_after_an_outage_arrive_in_order() {
    let nats = Nats::start();
    let (relay, link) = start_linked_relay(&nats, "2");
    let other = nats.start_ready_relay(&[]);
    let mut consumer = Ws::connect_consumer(&other, "{}");
    let mut agent = Ws::connect_with_role(&relay, "emitter", "e");
    let sent = events("s", 0..3);

    link.simulate_outage(|| {
        agent.send_text(&sent[0]);
        wait_until("the relay refuses requests", || relay.get("/history").status == 503);
        agent.send_text(&sent[1]);
    });
    agent.send_text(&sent[2]);

    consumer.expect_messages(&sent);
}
