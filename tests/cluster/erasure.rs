//! `DELETE /history` in a running cluster.

use std::ops::Range;
use std::thread;

use serde_json::json;

use crate::cursors::client::{CursorStream, expected_replay};
use crate::deployment::manual_code_block;
use crate::lost_records::{delete_record, publish_record, start_nats_allowing_deletes};
use crate::nats::{JETSTREAM, Nats, NatsProxy, ServerSandbox, session_subject, start_clustered_relay};
use crate::restarts::{SMALL_BUFFERS, publish_session_and_evict_it};
use crate::support::{Relay, Response, Sse, Ws, command_event, event, wait_until};
use crate::{events, is_ready, replay_events_and_notices, resume_after_param, stop_gracefully};

/// Keeps a relay's clients connected however long a test cuts it off.
pub(crate) const LONG_TIMEOUTS: [(&str, &str); 2] =
    [("AEP_CLUSTER_PUBLISH_TIME", "120"), ("AEP_CLUSTER_ISOLATION_TIME", "0")];

fn request_erasure(relay: &Relay) -> Response {
    relay.request("DELETE", "/history?session=secret", &[], b"")
}

#[track_caller]
pub(crate) fn erase(relay: &Relay) {
    request_erasure(relay).expect_status_and_body(200, r#"{"session":"secret","erased":true}"#);
}

/// Publishes questions of `secret` between events of `kept`, each in its own record. Returns the events of `kept`.
pub(crate) fn publish_interleaved(relay: &Relay, seqs: Range<u64>) -> Vec<String> {
    let kept = events("kept", seqs.clone());
    for (seq, other) in seqs.zip(&kept) {
        relay.publish(&[other]);
        relay.publish(&[event("secret", seq).kind("attention.requested").data(r#"{"prompt":"hunter2"}"#).build()]);
    }
    kept
}

pub(crate) fn count_secret_records(nats: &Nats) -> u64 {
    let subject = session_subject("secret");
    let info = nats.request_json("$JS.API.STREAM.INFO.AEP_aep", &json!({ "subjects_filter": subject }).to_string());
    info["state"]["subjects"][&subject].as_u64().unwrap_or(0)
}

/// Checks that a relay has nothing of `secret`, has all of `kept` after `cursor`, and has reported no loss.
#[track_caller]
fn expect_only_kept(relay: &Relay, cursor: &str, kept: &[String]) {
    for path in ["/history", "/history?session=secret", "/questions"] {
        let response = relay.get(path);
        assert_eq!(response.status, 200);
        assert!(!response.text().contains("hunter2") && !response.text().contains("incomplete"), "{path}");
    }

    for filter in ["{}", r#"{"session":["kept","secret"]}"#] {
        let mut replay = CursorStream::resume(relay, filter, cursor).read_replay();
        replay.events.retain(|event| !event.contains("\"filler\"") && !event.contains("\"old\""));
        assert_eq!(replay, expected_replay(&[], kept), "{filter}");
    }

    assert_eq!(replay_events_and_notices(relay, &resume_after_param(&["kept"], 0)), kept[1..]);
    assert_eq!(relay.metric_sum("cluster_gaps", "") + relay.metric_sum("cluster_rejected", ""), 0);
}

#[test]
#[ignore = "needs nats-server"]
fn every_relay_forgets_an_erased_session_and_other_consumers_notice_nothing() {
    let nats = Nats::start();
    let link = NatsProxy::start(nats.address());
    let relays = [
        nats.start_ready_relay(&[("AEP_CORES", "5")]),
        nats.start_ready_relay(&[("AEP_BUFFER", "1")]),
        start_clustered_relay(&link.url(), &LONG_TIMEOUTS),
    ];
    let cursor = CursorStream::open_at_now(&relays[0], "{}").cursor;
    let mut consumers = relays.each_ref().map(|relay| Sse::subscribe(relay, &[("filter", r#"{"session":"kept"}"#)]));
    let mut kept = publish_interleaved(&relays[0], 0..5);
    for relay in &relays {
        assert!(relay.get("/history?session=secret").text().contains("hunter2"));
        assert!(relay.get("/questions").text().contains("hunter2"));
    }

    link.simulate_outage(|| {
        kept.extend(publish_interleaved(&relays[0], 5..75));
        erase(&relays[1]);
    });
    assert_eq!(count_secret_records(&nats), 0);

    kept.extend(events("kept", 75..76));
    relays[0].publish(&kept[75..]);
    consumers.iter_mut().for_each(|consumer| consumer.expect_events(&kept));
    relays.iter().for_each(|relay| expect_only_kept(relay, &cursor, &kept));
    assert_eq!(request_erasure(&relays[2]).json()["erased"], false);
}

#[test]
#[ignore = "needs nats-server"]
fn a_relay_that_refills_copies_or_indexes_after_an_erasure_reports_no_loss() {
    let nats = Nats::start();
    let first = nats.start_ready_relay(&[]);
    let cursor = CursorStream::open_at_now(&first, "{}").cursor;
    let mut kept = publish_interleaved(&first, 0..5);
    publish_session_and_evict_it(&first);
    kept.extend(publish_interleaved(&first, 5..10));
    erase(&first);

    for relay in [nats.start_ready_relay(&[]), crate::index_copy::start_from_copy(&nats, &[])] {
        expect_only_kept(&relay, &cursor, &kept);
        stop_gracefully(relay);
    }
    stop_gracefully(first);
    expect_only_kept(&nats.start_ready_relay(&SMALL_BUFFERS), &cursor, &kept);
}

#[test]
#[ignore = "needs nats-server"]
fn an_agent_keeps_its_claim_and_begins_its_erased_session_again() {
    let nats = Nats::start();
    let link = NatsProxy::start(nats.address());
    let home = nats.start_ready_relay(&[("AEP_BUFFER", "1")]);
    let cut_off = start_clustered_relay(&link.url(), &LONG_TIMEOUTS);
    let mut gone = Ws::connect_with_role(&home, "both", "gone");
    gone.send_text(event("secret", 0).build());
    gone.sync_with_ping();
    assert_eq!(replay_events_and_notices(&cut_off, "all").len(), 1);

    let mut agent = Ws::connect_with_role(&home, "both", "coder");
    let later = events("secret", 3..6);
    link.simulate_outage(|| {
        gone.send_text(event("secret", 1).kind("session.ended").build());
        gone.sync_with_ping();
        agent.send_text(event("secret", 2).build());
        agent.sync_with_ping();
        erase(&home);
    });
    later.chunks(1).for_each(|event| home.publish(event));

    for relay in [&home, &cut_off] {
        assert_eq!(replay_events_and_notices(relay, "all"), later);
        assert_eq!(relay.metric_sum("cluster_gaps", ""), 0);
    }
    let command = command_event("control.cancel", "secret").build();
    let mut user = Ws::connect_with_role(&cut_off, "consumer", "user");
    user.send_text(&command);
    agent.expect_messages(&[&command]);
}

#[test]
#[ignore = "needs nats-server"]
fn a_record_that_is_lost_among_erased_ones_is_still_reported() {
    let nats = start_nats_allowing_deletes();
    let link = NatsProxy::start(nats.address());
    let first = nats.start_ready_relay(&[]);
    let cut_off = start_clustered_relay(&link.url(), &LONG_TIMEOUTS);
    let cursor = CursorStream::open_at_now(&cut_off, "{}").cursor;

    link.simulate_outage(|| {
        first.publish(&events("secret", 0..1));
        let lost = publish_record(&nats, &first, &events("s", 0..1));
        first.publish(&events("secret", 1..2));
        erase(&first);
        delete_record(&nats, &lost);
    });

    wait_until("the loss is counted", || cut_off.metric_sum("cluster_gaps", "") > 0 && is_ready(&cut_off));
    for relay in [&cut_off, &nats.start_ready_relay(&[])] {
        assert_eq!(CursorStream::resume(relay, "{}", &cursor).read_replay().gaps, ["evicted"]);
    }
}

#[test]
#[ignore = "needs nats-server"]
fn an_interrupted_erasure_hides_the_session_until_a_second_one_purges_it() {
    let nats = Nats::start();
    let relay = nats.start_ready_relay(&[("AEP_BUFFER", "1")]);
    let cursor = CursorStream::open_at_now(&relay, "{}").cursor;
    let kept = publish_interleaved(&relay, 0..3);

    nats.request_json("aep.aep.log.e", "aep-cluster 1 ff 0 1\n!{\"forget\":{\"session\":\"secret\"}}");
    expect_only_kept(&relay, &cursor, &kept);
    expect_only_kept(&nats.start_ready_relay(&[]), &cursor, &kept);

    erase(&relay);
    assert_eq!(count_secret_records(&nats), 0);
}

#[test]
#[ignore = "needs nats-server"]
fn erasing_a_prefix_of_its_name_completes_an_interrupted_erasure() {
    let nats = Nats::start();
    let relay = nats.start_ready_relay(&[]);
    publish_interleaved(&relay, 0..3);
    nats.request_json("aep.aep.log.e", "aep-cluster 1 ff 0 1\n!{\"forget\":{\"session\":\"secret\"}}");

    let other = nats.start_ready_relay(&[]);
    for (name, is_purged) in [("other/", false), ("sec", true)] {
        assert_eq!(other.request("DELETE", &format!("/history?session={name}"), &[], b"").status, 200);
        assert_eq!(count_secret_records(&nats) == 0, is_purged, "{name}");
    }
}

#[track_caller]
pub(crate) fn expect_refusal(relay: &Relay, cause: &str) {
    let refusal = request_erasure(relay).expect_error(501, "unsupported").to_string();
    assert!(refusal.contains(cause), "{refusal}");
    assert_eq!(relay.get("/history?session=secret").json()["events"].as_array().unwrap().len(), 3);
    assert!(relay.get("/questions").text().contains("hunter2"));
}

#[test]
#[ignore = "needs nats-server"]
fn an_erasure_changes_nothing_if_the_user_or_the_stream_may_not_purge() {
    let permissions = manual_code_block("conf").replace("STREAM.PURGE", "STREAM.MSG.GET");
    let users = format!("authorization {{ users: [{{ user: u, password: p, {permissions} }}] }}\nno_auth_user: u");
    let restricted = Nats::start_with(ServerSandbox::new(), &format!("{JETSTREAM}\n{users}"));

    let denying = Nats::start();
    let config =
        json!({ "name": "AEP_aep", "subjects": ["aep.aep.log.>"], "max_bytes": 256 << 20, "deny_purge": true });
    denying.request_json("$JS.API.STREAM.CREATE.AEP_aep", &config.to_string());

    for (nats, cause) in [(restricted, "$JS.API.STREAM.PURGE.AEP_aep"), (denying, "deny_purge")] {
        let relay = nats.start_ready_relay(&[("AEP_BUFFER", "1")]);
        publish_interleaved(&relay, 0..3);
        expect_refusal(&relay, cause);
    }
}

#[test]
#[ignore = "needs nats-server"]
fn an_erasure_during_an_outage_gets_503() {
    let mut nats = Nats::start();
    let relay = nats.start_ready_relay(&[("AEP_CLUSTER_PUBLISH_TIME", "2")]);
    nats.kill();
    request_erasure(&relay).expect_error(503, "busy");

    let never_connected = start_clustered_relay(&nats.url(), &[("AEP_CLUSTER_WAIT", "on")]);
    request_erasure(&never_connected).expect_error(503, "busy");
}

#[test]
#[ignore = "needs nats-server"]
fn consecutive_erasures_cause_no_gap_on_a_distant_relay_that_starts_and_replays() {
    let nats = Nats::start();
    let first = nats.start_ready_relay(&[]);
    let cursor = CursorStream::open_at_now(&first, "{}").cursor;
    let kept = events("kept", 0..6);
    first.publish(&kept[..3]);
    (0..25).for_each(|name| first.publish(&events(&name.to_string(), 0..1)));
    first.publish(&kept[3..]);

    let link = NatsProxy::start(nats.address());
    link.set_delay_ms(10);
    let distant = thread::scope(|scope| {
        let start = scope.spawn(|| start_clustered_relay(&link.url(), &[LONG_TIMEOUTS[0], ("AEP_BUFFER", "1")]));
        for name in 0..25 {
            assert_eq!(first.request("DELETE", &format!("/history?session={name}"), &[], b"").status, 200);
            // This spreads the erasures over the steps of the start.
            thread::sleep(std::time::Duration::from_millis(20));
        }
        start.join().unwrap()
    });

    wait_until("the relay is ready", || is_ready(&distant));
    expect_only_kept(&distant, &cursor, &kept);
}

#[test]
#[ignore = "needs nats-server"]
fn an_erasure_keeps_the_other_sessions_that_were_loaded_from_nats() {
    let nats = Nats::start();
    let relay = nats.start_ready_relay(&[("AEP_BUFFER", "1")]);
    let cursor = CursorStream::open_at_now(&relay, "{}").cursor;
    let kept = publish_interleaved(&relay, 0..5);
    assert_eq!(CursorStream::resume(&relay, "{}", &cursor).read_replay().events.len(), 10);
    let reads = relay.metric_sum("cluster_cold_reads", "");

    erase(&relay);
    assert_eq!(CursorStream::resume(&relay, "{}", &cursor).read_replay(), expected_replay(&[], &kept));
    assert_eq!(relay.metric_sum("cluster_cold_reads", ""), reads);
}

#[test]
#[ignore = "needs nats-server"]
fn an_erasure_that_frees_a_full_stream_ends_no_other_question() {
    let nats = Nats::start();
    let stream = [("AEP_CLUSTER_BYTES", "4MiB")];
    let relays = [(); 2].map(|()| nats.start_ready_relay(&stream));
    relays[0].publish(&["kept", "secret"].map(|session| event(session, 0).kind("attention.requested").build()));
    // Alternating keeps both relays up to date, so that the size limit overtakes neither.
    for (event, relay) in crate::large_events("filler", 0..12, 400_000).iter().zip(relays.iter().cycle()) {
        relay.publish(&[event]);
    }

    assert_eq!(relays[0].request("DELETE", "/history?session=filler", &[], b"").status, 200);
    for relay in &relays {
        wait_until("the requests leave memory", || relay.get("/history").json()["sessions"] == json!([]));
    }
    erase(&relays[1]);

    for relay in relays {
        let questions = relay.get("/questions").json()["questions"].take();
        assert_eq!(json!([questions[0]["event"]["session"], questions[1]]), json!(["kept", null]));
    }
    assert_eq!(nats.start_ready_relay(&stream).get("/questions").json()["incomplete"], true);
}
