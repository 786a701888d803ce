//! Failures are visible, name their cause, and heal.

use std::io::Write;
use std::time::Duration;

use crate::nats::{JETSTREAM, Nats, NatsProxy, ServerSandbox, set_cluster_options, start_clustered_relay};
use crate::support::{Options, Sse, Ws, command_event, event, frame_bytes, opcode, upgrade_request, wait_until};
use crate::{events, is_ready, large_events, replay_events_and_notices, resume_after_param};

/// Starts a relay that must exit with `status` and mention `cause`.
#[track_caller]
pub fn expect_startup_failure(url: &str, settings: &[(&str, &str)], status: i32, cause: &str) {
    let mut options = Options::default();
    set_cluster_options(options.run_shell_before_start("set -- 20 \"$0\"; exec timeout \"$@\""), url, settings);
    let output = options.build_command().output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(status) && stderr.contains(cause) && !stderr.contains("hunter"), "{output:?}");
}

#[test]
#[ignore = "needs nats-server"]
fn startup_errors_name_their_cause() {
    let mut plain = Nats::start_with(ServerSandbox::new(), "");
    expect_startup_failure(&plain.url(), &[], 1, "JetStream is disabled");
    plain.kill();
    expect_startup_failure(&plain.url(), &[("AEP_CLUSTER_PUBLISH_TIME", "1")], 1, "check AEP_CLUSTER_URL");
    expect_startup_failure(&format!("nats://me:hunter2@{}", plain.address()), &[], 2, "AEP_CLUSTER_PASSWORD");
    expect_startup_failure(&plain.url(), &[("AEP_SNAPSHOT", "snapshot")], 2, "unset AEP_SNAPSHOT");
    let small = Nats::start_with(
        ServerSandbox::new(),
        "jetstream { store_dir: store, max_file_store: 64MB }\nmax_payload: 2MB",
    );
    expect_startup_failure(&small.url(), &[], 1, "too little storage");
    expect_startup_failure(&small.url(), &[("AEP_CLUSTER_BYTES", "4MiB")], 1, "must be at least 8388608");
    let _first = start_clustered_relay(&small.url(), &[("AEP_CLUSTER_BYTES", "8MiB")]);
    expect_startup_failure(
        &small.url(),
        &[],
        1,
        "has max_bytes (AEP_CLUSTER_BYTES) set to 8388608, but this relay needs 268435456",
    );
}

#[test]
#[ignore = "needs nats-server"]
fn event_over_max_payload_is_refused_and_larger_batches_are_split() {
    let nats = Nats::start_with(ServerSandbox::new(), &format!("{JETSTREAM}\nmax_payload: 65536"));
    let relay = nats.start_relay();
    let sized = |builder: crate::support::EventBuilder, bytes: usize| {
        let empty = builder.clone().data(r#"{"a":""}"#).build().len();
        builder.data(&format!(r#"{{"a":"{}"}}"#, "x".repeat(bytes - empty))).build()
    };
    let over = sized(event("s", 1), 64_513);
    let refusal =
        relay.post_ndjson(format!("{}\n{over}", event("s", 0).build())).expect_error(413, "payload-too-large");
    assert!(refusal["line"] == 2 && refusal["detail"].as_str().unwrap().contains("max_payload"), "{refusal}");
    let mut agent = Ws::connect_with_role(&relay, "emitter", "e");
    agent.send_text(&over);
    agent.expect_error("payload-too-large");
    assert_eq!(relay.metric_sum("rejected", "payload-too-large"), 2);
    assert_eq!(relay.metric_sum("rejected", "invalid-event"), 0);
    let batch = events("s", 0..1000);
    relay.publish(&batch);
    let largest = [sized(event("s", 1000), 64_512), sized(command_event("control.cancel", "s"), 64_512)];
    largest.iter().for_each(|event| agent.send_text(event));
    agent.expect_messages(&largest[1..]);
    agent.sync_with_ping();
    assert!(replay_events_and_notices(&relay, "all") == [&batch[..], &largest].concat());
}

#[test]
#[ignore = "needs nats-server"]
fn isolated_relay_refuses_clients_and_recovers() {
    let nats = Nats::start();
    let link = NatsProxy::start(nats.address());
    let cut_off =
        start_clustered_relay(&link.url(), &[("AEP_CLUSTER_PUBLISH_TIME", "2"), ("AEP_CLUSTER_ISOLATION_TIME", "3")]);
    let other = nats.start_relay();
    let sent = events("s", 0..3);
    let mut stream = Sse::subscribe(&cut_off, &[]);
    let mut socket = Ws::connect_consumer(&cut_off, "{}");
    other.publish(&sent[..1]);
    stream.expect_events(&sent[..1]);
    socket.expect_messages(&sent[..1]);
    assert!(is_ready(&cut_off));

    link.hold_traffic(true, true);
    for response in [
        cut_off.post_event(&sent[1]),
        cut_off.get("/stream"),
        Ws::expect_upgrade_rejected(&cut_off, upgrade_request(&cut_off, &[])),
    ] {
        response.expect_error(503, "busy");
        assert_eq!(response.header("retry-after"), Some("1"));
    }
    assert!(!is_ready(&cut_off) && cut_off.metric_sum("cluster_lag_seconds", "") >= 2);
    other.publish(&sent[1..]);
    let closing = socket.read_json();
    assert!(closing["type"] == "closing" && closing.to_string().contains(r#""seq":0"#), "{closing}");
    assert!(stream.read_chunk().unwrap().starts_with(b"retry: ") && stream.read_chunk().is_none());

    link.release_traffic();
    wait_until("the relay recovers", || is_ready(&cut_off));
    assert_eq!(replay_events_and_notices(&cut_off, &resume_after_param(&["s"], 0)), sent[1..]);
}

#[test]
#[ignore = "needs nats-server"]
fn stalled_nats_applies_backpressure_and_loses_nothing() {
    let nats = Nats::start();
    let relay = start_clustered_relay(
        &nats.url(),
        &[("AEP_CLUSTER_PUBLISH_BYTES", "1MiB"), ("AEP_CLUSTER_ISOLATION_TIME", "0")],
    );
    let emitter = Ws::connect_with_role(&relay, "emitter", "e").into_http();
    emitter.stream().set_write_timeout(Some(Duration::from_millis(500))).unwrap();
    nats.signal("STOP");
    let frames =
        (0..2000).map(|seq| frame_bytes(true, opcode::TEXT, large_events("s", seq..seq + 1, 30_000)[0].as_bytes()));
    let written = frames.take_while(|frame| emitter.stream().write_all(frame).is_ok()).count() as u64;
    let queued = relay.metric_sum("cluster_queue_bytes", "");
    assert!(written < 2000 && (1..2 << 20).contains(&queued), "{written} events written, {queued} bytes queued");
    nats.signal("CONT");
    wait_until("every event is stored", || relay.metric_sum("events_in", "") == written);
}

#[test]
#[ignore = "needs nats-server"]
fn garbage_is_counted_and_skipped_but_a_newer_format_stops_the_relay() {
    let nats = Nats::start();
    let relay = start_clustered_relay(&nats.url(), &[("AEP_CLUSTER_PUBLISH_TIME", "2")]);
    let sent = events("s", 0..2);
    let unrouted = command_event("control.cancel", "s").build();
    let mixed =
        format!("aep-cluster 1 ff 1 1\n{{\n!{{\"what\":1}}\n!{}\n{unrouted}\n{}\n", "[".repeat(100_000), sent[0]);
    for garbage in ["", "hello", "aep-cluster 7"] {
        nats.request_json("aep.aep.log.x", garbage);
    }
    nats.request_json(&crate::nats::session_subject("s"), &mixed);
    relay.publish(&sent[1..]);
    assert_eq!((replay_events_and_notices(&relay, "all"), relay.metric_sum("cluster_rejected", "")), (sent, 7));
    nats.request_json("aep.aep.log.c", "aep-cluster 2 ff 2\n");
    wait_until("the relay gives up", || !is_ready(&relay) && relay.stderr().contains("must be upgraded"));
}

#[test]
#[ignore = "needs nats-server"]
fn record_stored_again_by_a_retry_is_applied_once() {
    let nats = Nats::start();
    let relay = nats.start_relay();
    let sent = events("s", 0..5);
    let mut consumer = Sse::subscribe(&relay, &[]);
    for (number, floor) in [(2, 1), (1, 1), (2, 1), (3, 3), (1, 1), (3, 3), (4, 4)] {
        nats.request_json("aep.aep.log.x", &format!("aep-cluster 1 ff {number} {floor}\n{}\n", sent[number]));
    }
    consumer.expect_events(&[&sent[2], &sent[1], &sent[3], &sent[4]]);
}

#[test]
#[ignore = "needs nats-server"]
fn records_discarded_before_a_relay_read_them_are_announced_as_a_gap() {
    let nats = Nats::start();
    let bytes = [("AEP_CLUSTER_BYTES", "4MiB")];
    let home = start_clustered_relay(&nats.url(), &bytes);
    let behind = start_clustered_relay(&nats.url(), &bytes);
    let mut consumer = Ws::connect_consumer(&behind, r#"{"session":"s"}"#);
    let sent = events("s", 0..3);
    home.publish(&sent[..1]);
    consumer.expect_messages(&sent[..1]);
    behind.signal("STOP");
    // The first filler exceeds what the paused relay has pulled. The second pushes the event out of the stream.
    let filler = large_events("filler", 0..6, 900_000);
    for batch in [&filler, &sent[1..2], &filler, &sent[2..]] {
        batch.chunks(1).for_each(|event| home.publish(event));
    }
    behind.signal("CONT");
    assert_eq!(consumer.read_json()["type"], "closing");
    wait_until("the relay recovers", || is_ready(&behind));
    assert_eq!(
        replay_events_and_notices(&behind, &resume_after_param(&["s"], 0)),
        ["replay-exhausted s 0:2", &sent[2]]
    );
    assert!(behind.metric_sum("cluster_gaps", "") > 0);
}

#[test]
#[ignore = "needs nats-server"]
fn deleted_stream_is_recreated_and_reported() {
    // A running relay creates a deleted stream again at once, so operators must stop all relays to restore a NATS
    // backup.
    let nats = Nats::start();
    let relay = nats.start_relay();
    let sent = events("s", 0..11);
    sent[..10].chunks(1).for_each(|event| relay.publish(event));
    nats.request_json("$JS.API.STREAM.DELETE.AEP_aep", "");
    wait_until("the relay starts over", || relay.metric_sum("cluster_gaps", "") == 1 && is_ready(&relay));
    relay.publish(&sent[10..]);
    assert_eq!(
        replay_events_and_notices(&relay, &resume_after_param(&["s"], 0)),
        ["replay-exhausted s 0:10", &sent[10]]
    );
}

#[test]
#[ignore = "needs nats-server"]
fn full_nats_store_rejects_publishers_until_space_is_freed() {
    let nats = Nats::start_with(ServerSandbox::new(), "jetstream { store_dir: store, max_file_store: 5MB }");
    let relay = start_clustered_relay(&nats.url(), &[("AEP_CLUSTER_BYTES", "4MiB"), ("AEP_CLUSTER_PUBLISH_TIME", "2")]);
    let sent = events("s", 0..3);
    relay.publish(&sent[..1]);
    nats.request_json("$JS.API.STREAM.CREATE.other", r#"{"name":"other"}"#);
    let filler = "x".repeat(1_000_000);
    (0..6).for_each(|_| drop(nats.request_json("other", &filler)));
    relay.post_event(&sent[1]).expect_error(503, "busy");
    wait_until("the cause is logged", || !is_ready(&relay) && relay.stderr().contains("insufficient resources"));
    nats.request_json("$JS.API.STREAM.DELETE.other", "");
    wait_until("the relay recovers", || is_ready(&relay));
    relay.publish(&sent[1..]);
    assert_eq!(replay_events_and_notices(&relay, "all"), sent);
}
