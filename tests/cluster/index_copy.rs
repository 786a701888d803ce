//! A starting relay copies the index and the open questions from a running relay.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use serde_json::{Value, json};

use crate::cursors::client::{CursorStream, expected_replay};
use crate::nats::{Nats, NatsProxy, session_subject, start_clustered_relay};
use crate::restarts::{SMALL_BUFFERS, publish_session_and_evict_it};
use crate::support::{Relay, Ws, event, wait_until};
use crate::{events, is_ready, replay_events_and_notices};

const COPIED: &str = "copied the index";
const INDEXED: &str = "indexed the sessions";

fn with_small_buffers<'a>(settings: &[(&'a str, &'a str)]) -> Vec<(&'a str, &'a str)> {
    [&SMALL_BUFFERS[..], &[("AEP_LOG", "info")], settings].concat()
}

#[track_caller]
fn start_and_expect_log(nats: &Nats, settings: &[(&str, &str)], message: &str) -> Relay {
    let relay = nats.start_ready_relay(&with_small_buffers(settings));
    wait_until("the start is logged", || relay.stderr().contains("up to date"));
    assert!(relay.stderr().contains(message), "{}", relay.stderr());
    relay
}

#[track_caller]
pub(crate) fn start_from_copy(nats: &Nats, settings: &[(&str, &str)]) -> Relay {
    start_and_expect_log(nats, settings, COPIED)
}

fn question(session: &str) -> String {
    event(session, 0).kind("attention.requested").id(session).data(r#"{"prompt":"Deploy \"é\"?"}"#).build()
}

fn resolution(session: &str) -> String {
    event(session, 1).kind("attention.resolved").string_field("subject", session).build()
}

fn publish_sessions(relay: &Relay, count: usize) {
    relay.publish(&Vec::from_iter((0..count).flat_map(|name| events(&format!("s{name}"), 0..2))));
}

/// Returns the lists of sessions and questions, without the members that name the relay.
fn fetch_lists(relay: &Relay) -> Value {
    let [history, questions] = ["/history?limit=1000", "/questions"].map(|path| relay.get(path).json());
    json!([history["sessions"], history["incomplete"], questions["questions"], questions["incomplete"]])
}

#[test]
#[ignore = "needs nats-server"]
fn a_copy_of_a_copy_answers_like_the_first_relay_on_any_number_of_cores() {
    let nats = Nats::start();
    let mut relay = nats.start_ready_relay(&[]);
    let cursor = CursorStream::open_at_now(&relay, "{}").cursor;
    let closed = ["a", "b", "c", "d"];
    relay.publish(&["open", "closed-in-refill"].map(question));
    relay.publish(&closed.map(question));
    relay.publish(&closed.map(resolution));
    publish_sessions(&relay, 300);
    let old = publish_session_and_evict_it(&relay);
    relay.publish(&[resolution("closed-in-refill"), question("recent")]);
    let expected = fetch_lists(&relay);
    assert_eq!(expected[2].as_array().unwrap().len(), 2);

    for cores in ["3", "1", "2"] {
        relay = start_from_copy(&nats, &[("AEP_CORES", cores), ("AEP_BUFFER_BYTES", "2MiB")]);
        assert_eq!(fetch_lists(&relay), expected);
        let mut stream = CursorStream::resume(&relay, r#"{"session":"old"}"#, &cursor);
        assert_eq!(stream.read_replay(), expected_replay(&[], &old));
    }

    // A publisher's retry neither counts again nor reopens a question.
    relay.publish(&old);
    relay.publish(&closed.map(question));
    assert_eq!(fetch_lists(&relay), expected);
}

#[test]
#[ignore = "needs nats-server"]
fn relays_that_start_together_under_traffic_miss_no_event() {
    let nats = Nats::start();
    let first = nats.start_ready_relay(&[]);
    publish_sessions(&first, 300);
    publish_session_and_evict_it(&first);

    let relays = thread::scope(|scope| {
        let starts = [(); 6].map(|()| scope.spawn(|| nats.start_ready_relay(&SMALL_BUFFERS)));
        for seq in (2..2000).take_while(|_| starts.iter().any(|start| !start.is_finished())) {
            first.publish(&events(&format!("s{}", seq % 300), seq..seq + 1));
        }
        starts.map(|start| start.join().unwrap())
    });

    let expected = fetch_lists(&first);
    relays.iter().for_each(|relay| assert_eq!(fetch_lists(relay), expected));
}

#[test]
#[ignore = "needs nats-server"]
fn a_relay_reads_the_stream_if_its_peer_is_killed_during_the_copy() {
    let nats = Nats::start();
    let mut peer = nats.start_ready_relay(&[]);
    peer.publish(&[question("open")]);
    publish_sessions(&peer, 900);
    publish_session_and_evict_it(&peer);
    let mut expected = fetch_lists(&peer);
    // No relay will be left to vouch for the stream's end, so the questions may be incomplete.
    expected[3] = json!(true);

    // The copy has about eight pages, and the link stops in the second.
    let link = NatsProxy::start(nats.address());
    link.stall_after_bytes(200_000);
    let relay = thread::scope(|scope| {
        let start = scope.spawn(|| start_clustered_relay(&link.url(), &with_small_buffers(&[])));
        wait_until("the copy has begun", || link.is_byte_allowance_used_up());
        peer.kill();
        link.stall_after_bytes(usize::MAX);
        start.join().unwrap()
    });

    wait_until("the relay is ready", || is_ready(&relay) && relay.stderr().contains(INDEXED));
    assert!(relay.stderr().contains("timed out waiting for that relay"));
    assert_eq!(fetch_lists(&relay), expected);
}

#[test]
#[ignore = "needs nats-server"]
fn a_relay_with_more_memory_does_not_inherit_an_incomplete_index() {
    let nats = Nats::start();
    let small = [("AEP_CLUSTER_COLD_BYTES", "3MiB"), ("AEP_MAX_SESSIONS", "500")];
    let peer = nats.start_ready_relay(&small);
    publish_sessions(&peer, 1500);
    publish_session_and_evict_it(&peer);
    let expected = fetch_lists(&peer);
    assert_eq!(expected[1], true);

    let equal = start_from_copy(&nats, &small);
    assert_eq!(fetch_lists(&equal), expected);
    assert_eq!(replay_events_and_notices(&equal, r#"[{"session":"s0","seq":-1}]"#).len(), 2);

    let larger = start_and_expect_log(&nats, &[], INDEXED);
    assert_eq!(fetch_lists(&larger)[0].as_array().unwrap().len(), 1000);
}

#[test]
#[ignore = "needs nats-server"]
fn a_session_purged_with_the_nats_tools_does_not_survive_a_rolling_restart() {
    let nats = Nats::start();
    let peer = nats.start_ready_relay(&[]);
    peer.publish(&[question("secret")]);
    publish_session_and_evict_it(&peer);
    nats.request_json("$JS.API.STREAM.PURGE.AEP_aep", &json!({ "filter": session_subject("secret") }).to_string());

    let relay = start_and_expect_log(&nats, &[], INDEXED);
    assert!(!fetch_lists(&relay).to_string().contains("secret"));
}

#[test]
#[ignore = "needs nats-server"]
fn a_connected_agents_question_survives_a_full_stream_and_a_copy_into_a_smaller_table() {
    let nats = Nats::start();
    let stream = [("AEP_CLUSTER_BYTES", "4MiB")];
    let peer = nats.start_ready_relay(&stream);
    let mut agent = Ws::connect_with_role(&peer, "both", "coder");
    agent.send_text(question("waiting"));
    agent.sync_with_ping();
    peer.publish(&Vec::from_iter((0..200).map(|name| question(&format!("crashed{name}")))));
    publish_session_and_evict_it(&peer);

    let lists = fetch_lists(&start_from_copy(&nats, &stream));
    let oldest = lists[2].as_array().unwrap().last().unwrap();
    assert_eq!(json!([oldest["event"]["id"], oldest["answerable"], lists[3]]), json!(["waiting", true, true]));
}

/// Starts a proxy that makes NATS answer 503 to the requests for `operation` whose index is in `failing`.
fn fail_requests(nats: &Nats, operation: &str, failing: Range<usize>) -> NatsProxy {
    let start = format!("PUB $JS.API.{operation}");
    let requests = AtomicUsize::new(0);

    NatsProxy::editing_lines(nats.address(), move |line| {
        let fails = line.starts_with(&start) && failing.contains(&requests.fetch_add(1, Ordering::SeqCst));
        if fails { line.replace("$JS", "unserved") } else { line.to_owned() }
    })
}

#[test]
#[ignore = "needs nats-server"]
fn a_passing_error_at_any_step_of_a_start_keeps_a_question_that_only_the_copy_has() {
    let nats = Nats::start();
    let stream = [("AEP_CLUSTER_BYTES", "4MiB")];
    let peer = nats.start_ready_relay(&stream);
    peer.publish(&[question("open")]);
    publish_session_and_evict_it(&peer);

    let faults = [
        // The refill, and before it the check of the copy's last record and the read of the erasures.
        // A reader fails after five refused pulls.
        ("CONSUMER.MSG.NEXT", 1..6),
        ("CONSUMER.CREATE", 2..3),
        ("CONSUMER.MSG.NEXT", 0..20),
        ("CONSUMER.CREATE", 0..4),
        // The first request after the stream was opened.
        ("STREAM.INFO", 1..4),
    ];
    for (operation, failing) in faults {
        let link = fail_requests(&nats, operation, failing.clone());
        let mut relay = start_clustered_relay(&link.url(), &with_small_buffers(&stream));
        wait_until("the relay is ready", || is_ready(&relay));

        assert_eq!(fetch_lists(&relay)[2][0]["event"]["id"], "open", "{operation} {failing:?}");
        assert!(relay.terminate().success());
        assert!(relay.stderr().contains("will be retried"), "{operation} {failing:?}");
        assert_eq!(relay.stderr().matches(COPIED).count(), 1);
    }
}

#[test]
#[ignore = "needs nats-server"]
fn a_copy_is_dropped_if_the_stream_is_replaced_during_an_error() {
    let nats = Nats::start();
    let mut peer = nats.start_ready_relay(&[]);
    peer.publish(&[question("deleted")]);
    publish_session_and_evict_it(&peer);

    let is_failing = Arc::new(AtomicBool::new(true));
    let fails = Arc::clone(&is_failing);
    let pulls = AtomicUsize::new(0);
    let link = NatsProxy::editing_lines(nats.address(), move |line| {
        let follows_copy = line.contains("CONSUMER.MSG.NEXT") && pulls.fetch_add(1, Ordering::SeqCst) > 0;
        if follows_copy && fails.load(Ordering::SeqCst) { line.replace("$JS", "unserved") } else { line.to_owned() }
    });
    let relay = start_clustered_relay(&link.url(), &with_small_buffers(&[]));
    wait_until("the refill fails", || relay.stderr().contains(COPIED) && relay.stderr().contains("will be retried"));

    peer.kill();
    // NATS 2.9 damages a stream that is created while its predecessor is being deleted.
    link.hold_traffic_during(|| drop(nats.request_json("$JS.API.STREAM.DELETE.AEP_aep", "")));
    is_failing.store(false, Ordering::SeqCst);

    wait_until("the relay is ready", || is_ready(&relay));
    assert!(!fetch_lists(&relay).to_string().contains("deleted"));
}

#[test]
#[ignore = "needs nats-server"]
fn a_relay_without_a_copy_becomes_ready_if_its_first_write_is_removed_before_its_first_read() {
    for operation in ["DELETE", "PURGE"] {
        let nats = Nats::start();
        let is_failing = Arc::new(AtomicBool::new(true));
        let fails = Arc::clone(&is_failing);
        let link = NatsProxy::editing_lines(nats.address(), move |line| {
            let is_pull = line.contains("CONSUMER.MSG.NEXT");
            if is_pull && fails.load(Ordering::SeqCst) { line.replace("$JS", "unserved") } else { line.to_owned() }
        });
        let request = |operation: &str| nats.request_json(&format!("$JS.API.STREAM.{operation}.AEP_aep"), "");

        let relay = start_clustered_relay(&link.url(), &[("AEP_CLUSTER_WAIT", "on")]);
        wait_until("the first read fails", || relay.stderr().contains("refused a pull"));
        wait_until("the first write is stored", || request("INFO")["state"]["messages"] != 0);

        link.hold_traffic_during(|| drop(request(operation)));
        is_failing.store(false, Ordering::SeqCst);

        wait_until("the relay is ready", || is_ready(&relay));
    }
}
