//! A relay starts on a stream that is larger than its buffers.

use std::os::unix::net::UnixDatagram;

use serde_json::json;

use crate::nats::{JETSTREAM, Nats, NatsProxy, ServerSandbox, session_subject, start_clustered_relay};
use crate::nats_restrictions::nats_account_config;
use crate::support::{DEADLINE, Relay, wait_until};
use crate::{
    admin_get, events, is_ready, large_events, replay_events_and_notices, resume_after_param, stop_gracefully,
};

pub(crate) const SMALL_BUFFERS: [(&str, &str); 3] =
    [("AEP_BUFFER_BYTES", "1MiB"), ("AEP_MAX_BODY", "128KiB"), ("AEP_CORES", "1")];

/// Publishes the session `old`, and then 12 MB of another. Returns the events of `old`.
pub(crate) fn publish_session_and_evict_it(relay: &Relay) -> Vec<String> {
    let old = events("old", 0..5);
    relay.publish(&old);
    large_events("filler", 0..200, 60_000).chunks(1).for_each(|event| relay.publish(event));
    old
}

fn nats_stream_state_value(nats: &Nats, member: &str) -> u64 {
    nats.request_json("$JS.API.STREAM.INFO.AEP_aep", "")["state"][member].as_u64().unwrap()
}

#[test]
#[ignore = "needs nats-server"]
fn a_killed_relay_lists_and_resumes_old_sessions_within_a_limit_of_three_nats_consumers() {
    let nats = Nats::start_with(
        ServerSandbox::new(),
        &format!("{JETSTREAM}\n{}", nats_account_config("{ max_consumers: 3 }", "")),
    );
    let mut killed = nats.start_relay();
    let old = publish_session_and_evict_it(&killed);
    killed.kill();
    let link = NatsProxy::start(nats.address());
    link.set_delay_ms(20);
    let restarted = start_clustered_relay(&link.url(), &SMALL_BUFFERS);
    wait_until("the relay is ready", || is_ready(&restarted));
    assert!(nats_stream_state_value(&nats, "consumer_count") <= 2, "one consumer should be free for loads");
    assert_eq!(
        replay_events_and_notices(&restarted, &resume_after_param(&["old"], 1)),
        [&["replay-exhausted old 0:2".to_owned()], &old[2..]].concat()
    );
    assert_eq!(restarted.get("/history").json()["sessions"][1]["events"], 5);
    assert!(restarted.metric_sum("events_in", "") < 100, "old events should only be indexed");
}

#[test]
#[ignore = "needs nats-server"]
fn a_relay_passes_startup_probes_while_indexing_and_joins_the_cluster_afterwards() {
    let nats = Nats::start();
    let other = nats.start_relay();
    publish_session_and_evict_it(&other);
    let path = nats.site.directory.join("notify");
    let systemd = UnixDatagram::bind(&path).unwrap();
    systemd.set_read_timeout(Some(DEADLINE)).unwrap();
    // The link passes at most 64 KiB in 200 ms, so indexing would take more than half a minute.
    let link = NatsProxy::start(nats.address());
    link.set_delay_ms(200);
    // With so little memory for old events, the relay cannot use a copy of the other's index.
    let starting = start_clustered_relay(
        &link.url(),
        &[&SMALL_BUFFERS[..], &[("AEP_CLUSTER_COLD_BYTES", "3MiB"), ("NOTIFY_SOCKET", path.to_str().unwrap())]]
            .concat(),
    );
    wait_until("systemd is notified", || {
        let mut message = [0; 512];
        let length = systemd.recv(&mut message).unwrap();
        String::from_utf8_lossy(&message[..length]).contains("READY=1")
    });
    wait_until("progress is logged", || starting.stderr().contains("indexing the NATS stream"));
    assert_eq!(admin_get(&starting, "/livez").status, 200);
    assert!(!is_ready(&starting));
    wait_until("indexing does not count as lag", || starting.metric_sum("cluster_lag_seconds", "") == 0);
    assert_eq!(other.metric_sum("cluster_members", ""), 1);
    link.set_delay_ms(0);
    wait_until("the relay has joined", || is_ready(&starting) && other.metric_sum("cluster_members", "") == 2);
}

#[test]
#[ignore = "needs nats-server"]
fn a_purged_session_leaves_the_others_listed() {
    let nats = Nats::start();
    let first = nats.start_relay();
    // One record of `s` is missing among the records that are only indexed, and one among those of the refill.
    first.publish(&events("s", 0..1));
    let old = publish_session_and_evict_it(&first);
    first.publish(&events("s", 1..2));
    first.publish(&events("new", 0..1));
    stop_gracefully(first);
    nats.request_json("$JS.API.STREAM.PURGE.AEP_aep", &json!({ "filter": session_subject("s") }).to_string());
    let restarted = start_clustered_relay(&nats.url(), &SMALL_BUFFERS);
    wait_until("the relay is ready", || is_ready(&restarted));
    let list = restarted.get("/history").json();
    let names = list["sessions"].as_array().unwrap().iter().map(|entry| &entry["session"]);
    assert_eq!(Vec::from_iter(names), ["new", "filler", "old"]);
    assert_eq!(restarted.get("/questions").json().get("incomplete"), None);
    // The relay cannot tell which sessions the missing records belonged to.
    assert_eq!(
        replay_events_and_notices(&restarted, &resume_after_param(&["old"], 1)),
        [&old[2..], &["replay-exhausted old 0:5".to_owned()]].concat()
    );
}

#[test]
#[ignore = "needs nats-server"]
fn events_that_expire_during_indexing_are_reported() {
    let nats = Nats::start();
    let first = nats.start_relay();
    publish_session_and_evict_it(&first);
    first.publish(&events("cut", 0..5));
    let end = nats_stream_state_value(&nats, "last_seq");
    large_events("later", 0..60, 60_000).chunks(1).for_each(|event| first.publish(event));
    first.publish(&events("cut", 5..6));
    stop_gracefully(first);
    let link = NatsProxy::start(nats.address());
    link.set_delay_ms(200);
    let starting = start_clustered_relay(&link.url(), &SMALL_BUFFERS);
    wait_until("progress is logged", || starting.stderr().contains("indexing the NATS stream"));
    nats.request_json("$JS.API.STREAM.PURGE.AEP_aep", &json!({ "seq": end + 1 }).to_string());
    link.set_delay_ms(0);
    wait_until("the relay is ready", || is_ready(&starting));
    assert_eq!(starting.get("/history?session=cut").json()["evicted"], true);
    assert_eq!(starting.metric_sum("cluster_gaps", ""), 0);
}
