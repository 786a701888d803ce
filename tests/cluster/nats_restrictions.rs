//! NATS as a provider runs it: with account limits, narrow permissions, leaf nodes and a late start.

use std::net::TcpListener;
use std::process::Command;

use crate::deployment::manual_code_block;
use crate::failures::expect_startup_failure;
use crate::nats::{
    JETSTREAM, Nats, NatsProxy, ServerSandbox, TOKEN, set_cluster_options, set_stream_config_value,
    start_clustered_relay,
};
use crate::restarts::{SMALL_BUFFERS, publish_session_and_evict_it};
use crate::support::program::expect_success;
use crate::support::{Options, Relay, Sse, Ws, command_event, event, opcode, require, wait_until};
use crate::{events, is_ready, large_events, replay_events_and_notices, resume_after_param};

/// Returns a server configuration with one account, which needs no login.
pub(crate) fn nats_account_config(jetstream: &str, limits: &str) -> String {
    format!(
        "accounts {{ A {{ jetstream: {jetstream}, limits {{ {limits} }}, users: [{{ user: u, password: p }}] }} }}\n\
         no_auth_user: u"
    )
}

#[test]
#[ignore = "needs nats-server"]
fn event_over_the_accounts_max_payload_gets_413_and_never_reaches_nats() {
    let config = format!("{JETSTREAM}\n{}", nats_account_config("enabled", "max_payload: 524288"));
    let nats = Nats::start_with(ServerSandbox::new(), &config);
    let relay = nats.start_relay();
    let refusal = relay.post_event(&large_events("s", 0..1, 600_000)[0]).expect_error(413, "payload-too-large");
    assert!(refusal["detail"].as_str().unwrap().contains("523264 bytes"), "{refusal}");
    let sent = large_events("s", 0..3, 500_000);
    relay.publish(&sent);
    assert!(replay_events_and_notices(&relay, "all") == sent && !relay.stderr().contains("disconnected"));
}

#[test]
#[ignore = "needs nats-server"]
fn max_payload_lowered_under_a_running_relay_fails_only_the_oversized_request() {
    // With one connection allowed, the relay cannot ask for the new limit and must find it by halving.
    for connections in [-1, 1] {
        let config = |bytes| {
            let limits = format!("max_payload: {bytes}, max_connections: {connections}");
            format!("{JETSTREAM}\n{}", nats_account_config("enabled", &limits))
        };
        let mut nats = Nats::start_with(ServerSandbox::new(), &config(1 << 20));
        let relay = start_clustered_relay(
            &nats.url(),
            &[("AEP_CLUSTER_PUBLISH_TIME", "60"), ("AEP_CLUSTER_ISOLATION_TIME", "0")],
        );
        let mut consumer = Sse::subscribe(&relay, &[]);
        let sent = large_events("s", 0..2, 400_000);
        nats.kill();
        std::thread::scope(|scope| {
            let post = scope.spawn(|| relay.post_event(&large_events("big", 0..1, 600_000)[0]));
            wait_until("the event is queued", || relay.metric_sum("cluster_queue_bytes", "") > 0);
            nats.site.write_nats_config(&config(1 << 19));
            nats.restart();
            post.join().unwrap().expect_error(413, "payload-too-large");
        });
        relay.publish(&sent);
        assert!(sent.iter().all(|_| consumer.next_event().contains(r#""session":"s""#)));
        assert!(replay_events_and_notices(&relay, "all") == sent && relay.metric_sum("cluster_gaps", "") == 0);
    }
}

#[test]
#[ignore = "needs nats-server"]
fn max_msg_size_lowered_under_running_relays_splits_batches_and_confirms_no_lost_event() {
    let nats = Nats::start();
    let link = NatsProxy::start(nats.address());
    let emitting =
        start_clustered_relay(&link.url(), &[("AEP_CLUSTER_PUBLISH_TIME", "60"), ("AEP_CLUSTER_ISOLATION_TIME", "0")]);
    let batching = nats.start_relay();
    let reading = nats.start_relay();
    let mut agent = Ws::connect_with_role(&emitting, "emitter", "e");
    // A relay polls the stream's limits, so it must accept the event before the limit is lowered.
    link.hold_traffic(true, false);
    agent.send_text(&large_events("big", 0..1, 30_000)[0]);
    agent.send_text(r#"{"type":"ping"}"#);
    wait_until("the event is queued", || emitting.metric_sum("cluster_queue_bytes", "") > 30_000);
    set_stream_config_value(&nats, "max_msg_size", 20_000);
    link.release_traffic();
    let sent = events("s", 0..1000);
    batching.publish(&sent);
    assert_eq!(agent.read_json()["type"], "closing");
    let mut agent = Ws::connect_with_role(&emitting, "emitter", "e");
    agent.send_text(&large_events("big", 0..1, 30_000)[0]);
    agent.expect_error("payload-too-large");
    for relay in [batching, emitting, reading, nats.start_relay()] {
        assert_eq!(replay_events_and_notices(&relay, "all"), sent);
        assert_eq!(relay.metric_sum("cluster_gaps", "") + relay.metric_sum("cluster_rejected", ""), 0);
    }
}

#[test]
#[ignore = "needs nats-server"]
fn no_pong_follows_an_event_that_nats_rejects_and_later_events_can_be_sent_again() {
    let nats = Nats::start();
    let link = NatsProxy::start(nats.address());
    let relay =
        start_clustered_relay(&link.url(), &[("AEP_CLUSTER_PUBLISH_TIME", "60"), ("AEP_CLUSTER_ISOLATION_TIME", "0")]);
    let mut agent = Ws::connect_with_role(&relay, "emitter", "e");
    link.hold_traffic(true, false);
    let later = events("s", 1..4);
    for event in large_events("s", 0..1, 30_000).iter().chain(&later) {
        agent.send_text(event);
        agent.send_text(r#"{"type":"ping"}"#);
    }
    // This ping is answered at once, which shows that the relay has read the events.
    agent.send_frame(true, opcode::PING, b"");
    assert_eq!(agent.next_frame().unwrap().opcode, opcode::PONG);
    agent.send_frame(true, opcode::CLOSE, &1000_u16.to_be_bytes());
    set_stream_config_value(&nats, "max_msg_size", 20_000);
    link.release_traffic();
    assert_eq!(agent.read_json()["type"], "closing");
    agent.expect_close(1001);
    let mut agent = Ws::connect_with_role(&relay, "emitter", "e");
    later.iter().for_each(|event| agent.send_text(event));
    agent.sync_with_ping();
    assert_eq!(replay_events_and_notices(&relay, "all"), later);
}

#[test]
#[ignore = "needs nats-server"]
fn stream_that_would_fill_its_account_is_refused_and_the_advised_size_keeps_working() {
    let (servers, _routes) = Nats::start_cluster_with(&nats_account_config("{ max_file: 24MB }", ""));
    let wait = ("AEP_CLUSTER_PUBLISH_TIME", "18");
    expect_startup_failure(&servers[0].url(), &[wait, ("AEP_CLUSTER_BYTES", "8MiB")], 1, "to at most 6291456");
    let relay = start_clustered_relay(&servers[0].url(), &[wait, ("AEP_CLUSTER_BYTES", "6291456")]);
    large_events("s", 0..20, 1_000_000).chunks(1).for_each(|event| relay.publish(event));
}

#[test]
#[ignore = "needs nats-server"]
fn existing_stream_with_one_replica_on_three_servers_is_reported() {
    let (servers, _routes) = Nats::start_cluster();
    let chosen =
        start_clustered_relay(&servers[0].url(), &[("AEP_CLUSTER_PUBLISH_TIME", "18"), ("AEP_CLUSTER_REPLICAS", "1")]);
    let unaware = servers[1].start_relay();
    wait_until("the relay warns", || unaware.stderr().contains("only one replica"));
    assert!(!chosen.stderr().contains("only one replica"));
}

#[test]
#[ignore = "needs nats-server"]
fn unset_settings_adopt_the_values_of_an_edited_stream() {
    let nats = Nats::start();
    let first = start_clustered_relay(&nats.url(), &[("AEP_CLUSTER_STORAGE", "memory")]);
    let sent = events("s", 0..1);
    first.publish(&sent);
    set_stream_config_value(&nats, "max_bytes", 32 << 20);
    set_stream_config_value(&nats, "max_age", 3_600_000_000_000);
    assert_eq!(
        replay_events_and_notices(&start_clustered_relay(&nats.url(), &[("AEP_CLUSTER_BYTES", "")]), "all"),
        sent
    );
    expect_startup_failure(&nats.url(), &[], 1, "unset the variable to follow the stream");
}

#[test]
#[ignore = "needs nats-server"]
fn account_limits_on_streams_and_pulls_are_reported_or_respected() {
    let jetstream = "jetstream { store_dir: store, limits { max_request_batch: 10 } }";
    let limits = nats_account_config("{ max_streams: 1, store_max_stream_bytes: 300MB }", "");
    let nats = Nats::start_with(ServerSandbox::new(), &format!("{jetstream}\n{limits}"));
    expect_startup_failure(&nats.url(), &[("AEP_CLUSTER_BYTES", "")], 1, "lower AEP_CLUSTER_BYTES");
    let first = nats.start_relay();
    let sent = events("s", 0..40);
    sent.chunks(1).for_each(|event| first.publish(event));
    let second = start_clustered_relay(&nats.url(), &[("AEP_BUFFER", "1")]);
    assert_eq!(replay_events_and_notices(&second, &resume_after_param(&["s"], 0)), sent[1..]);
    assert!(!(first.stderr() + &second.stderr()).contains("reading the NATS stream failed"));
    expect_startup_failure(&nats.url(), &[("AEP_CLUSTER_NAME", "other")], 1, "max_streams");
}

#[test]
#[ignore = "needs nats-server"]
fn relay_works_with_only_the_documented_nats_permissions() {
    // The relay logs each permission violation with its subject.
    let users =
        format!("authorization {{ users: [{{ user: relay, password: hunter2, {} }}] }}", manual_code_block("conf"));
    let nats = Nats::start_with(ServerSandbox::new(), &format!("{JETSTREAM}\n{users}"));
    let login = [("AEP_CLUSTER_USER", "relay"), ("AEP_CLUSTER_PASSWORD", "hunter2"), ("AEP_RELAY_ID", "a")];
    let link = NatsProxy::start(nats.address());
    let relay = start_clustered_relay(&link.url(), &[&login[..], &[("AEP_BUFFER", "1")]].concat());
    let sent = events("s", 0..5);
    link.disconnect_all();
    relay.publish(&sent);
    assert_eq!(replay_events_and_notices(&relay, &resume_after_param(&["s"], 0)), sent[1..]);
    expect_startup_failure(&nats.url(), &login, 1, "already has the id");

    publish_session_and_evict_it(&relay);
    let second = nats.start_ready_relay(&[&login[..2], &SMALL_BUFFERS, &[("AEP_LOG", "info")]].concat());
    wait_until("the index is copied", || second.stderr().contains("copied the index"));
    assert_eq!(second.request("DELETE", "/history?session=s", &[], b"").status, 200);
    assert!(!(relay.stderr() + &second.stderr()).contains("Violation"));
}

#[test]
#[ignore = "needs nats-server"]
fn relay_on_a_leaf_node_uses_the_hubs_domain() {
    let site = ServerSandbox::new();
    let port = site.address(17422);
    let config = format!("jetstream {{ store_dir: store, domain: hub }}\nleafnodes {{ listen: \"{port}\" }}");
    let hub = Nats::start_with(site, &config);
    let leaf =
        Nats::start_with(ServerSandbox::new(), &format!("leafnodes {{ remotes: [{{ url: \"nats://{port}\" }}] }}"));
    expect_startup_failure(&leaf.url(), &[], 1, "set AEP_CLUSTER_DOMAIN");
    let wrong = [("AEP_CLUSTER_DOMAIN", "other"), ("AEP_CLUSTER_PUBLISH_TIME", "1")];
    expect_startup_failure(&leaf.url(), &wrong, 1, "check AEP_CLUSTER_DOMAIN");
    let remote = start_clustered_relay(&leaf.url(), &[("AEP_CLUSTER_DOMAIN", "hub"), ("AEP_BUFFER", "1")]);
    // In base64, the newest event would exceed the `max_payload` of the link to the hub.
    let sent = [events("s", 0..4), large_events("s", 4..5, 800_000)].concat();
    remote.publish(&sent);
    assert_eq!(replay_events_and_notices(&hub.start_relay(), "all"), sent);
    assert!(replay_events_and_notices(&remote, &resume_after_param(&["s"], 0)) == sent[1..]);
    assert_eq!(remote.request("DELETE", "/history?session=s", &[], b"").json()["erased"], true);
}

#[test]
#[ignore = "needs nats-server"]
fn relay_started_before_nats_is_not_ready_until_nats_starts() {
    let mut nats = Nats::start();
    nats.kill();
    let [relay, mut stopped] = [(); 2].map(|()| start_clustered_relay(&nats.url(), &[("AEP_CLUSTER_WAIT", "on")]));
    let sent = events("s", 0..2);
    relay.post_event(&sent[0]).expect_error(503, "busy");
    relay.get("/stream").expect_error(503, "busy");
    wait_until("the cause is logged", || relay.stderr().contains("waiting for NATS"));
    assert!(!is_ready(&relay) && stopped.terminate().success());
    nats.restart();
    wait_until("the relay is ready", || is_ready(&relay));
    relay.publish(&sent);
    assert_eq!(replay_events_and_notices(&relay, "all"), sent);
}

#[test]
fn sigterm_ends_a_startup_that_waits_for_nats() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut options = Options::default();
    set_cluster_options(
        &mut options,
        &format!("nats://{}", silent.local_addr().unwrap()),
        &[("AEP_CLUSTER_PUBLISH_TIME", "60")],
    );
    let mut child = options.build_command().spawn().unwrap();
    let _connection = silent.accept().unwrap();
    expect_success(Command::new("sh").arg("-c").arg(format!("kill {}", child.id())));
    wait_until("the relay exits", || child.try_wait().unwrap().is_some());
    assert!(child.wait().unwrap().success());
}

#[test]
#[ignore = "needs nats-server"]
fn slow_startup_read_from_nats_logs_its_progress_and_no_outage() {
    let nats = Nats::start();
    let first = nats.start_relay();
    large_events("s", 0..100, 60_000).chunks(1).for_each(|event| first.publish(event));
    // The link passes at most 64 KiB in 40 ms, so the refill outlasts both timeouts.
    let link = NatsProxy::start(nats.address());
    link.set_delay_ms(40);
    let slow =
        start_clustered_relay(&link.url(), &[("AEP_CLUSTER_PUBLISH_TIME", "2"), ("AEP_CLUSTER_ISOLATION_TIME", "3")]);
    wait_until("progress is logged", || slow.stderr().contains("records_left"));
    wait_until("the refill ends", || slow.stderr().contains("up to date"));
    assert!(!slow.stderr().split("up to date").next().unwrap().contains("cannot write to NATS"));
}

#[test]
#[ignore = "needs nats-server"]
fn documented_commands_move_a_lone_relays_history_into_a_cluster() {
    // The commands omit past control commands, which must not be delivered again. They add the open questions whose
    // requests the old relay has evicted. Events keep their `epoch` and `seq`, so replays omit the duplicates of a
    // repeated copy. If an event is too large for NATS, `pub` stops and names its line.
    let nats = Nats::start();
    require::program_path("curl");
    require::program_path("jq");
    let old = Relay::start(|options| _ = options.token(TOKEN));
    let new = nats.start_relay();
    let mut agent = Ws::connect_with_role(&old, "emitter", "e");
    let secret = event("s", 1).json_field("capture", r#""full""#).data(r#"{"type":"control.cancel","n":1.50}"#).build();
    let sent = [event("s", 0).build(), secret];
    let cancel = command_event("control.cancel", "s").build();
    sent.iter().chain([&cancel]).for_each(|event| agent.send_text(event));
    agent.expect_messages(&[cancel]);
    agent.sync_with_ping();
    let manual = include_str!("../../docs/guide/cluster.md");
    let script = format!("curl {}", manual.split_once("```sh\ncurl ").unwrap().1.split_once("```").unwrap().0)
        .replace("old-relay:8787", &old.address().to_string())
        .replace("relay1:8787", &new.address().to_string())
        .replace("aep-relay", env!("CARGO_BIN_EXE_aep-relay"));
    expect_success(
        crate::support::tool::command_with_relay_env("sh", &old)
            .args(["-ec", &script])
            .env("AEP_TOKEN", TOKEN)
            .current_dir(&nats.site.directory),
    );
    let moved = Sse::replay(&new, &[("from", "all"), ("capture", "full")]);
    assert_eq!(moved.iter().map(|message| message.data()).collect::<Vec<_>>(), sent);
}
