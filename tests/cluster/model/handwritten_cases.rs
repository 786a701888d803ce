//! Single cases in which the stores must agree, at sizes or with clients that the seeded test does not have.

use serde_json::Value;

use super::operation::{ReplayStart, Subscription, Token, Transport, View};
use super::response_checks::received_events;
use super::store_deployment::{Deployment, Settings, Store};
use super::subscription_reader::{ReceivedItem, SubscriptionReader};
use crate::cursors::client::{CursorMessage, CursorStream, expected_replay};
use crate::support::{
    Http, Relay, Sse, Ws, event, event_without_seq, numbered_events, path_with_query, request_bytes, wait_until,
};
use crate::{large_events, replay_events_and_notices, resume_after_param};

/// Starts a relay on disk, and then one on NATS.
fn start_disk_and_nats_deployments(settings: &Settings) -> impl Iterator<Item = Deployment> {
    [Store::Disk, Store::Nats].into_iter().map(|store| Deployment::start(store, settings))
}

fn fetch_history(relay: &Relay, parameters: &[(&str, &str)]) -> Value {
    relay.get(&path_with_query("/history", parameters)).json()
}

#[cfg(feature = "client")]
fn run_client_command(relay: &Relay, arguments: &[&str]) -> Vec<String> {
    let output = crate::support::program::expect_success(&mut crate::tail_and_pub::client_command(relay, arguments));
    output.lines().map(str::to_owned).collect()
}

#[test]
#[ignore = "needs nats-server"]
fn a_session_that_left_memory_is_replayed_and_listed() {
    for deployment in start_disk_and_nats_deployments(&[("AEP_MAX_SESSIONS", 500)]) {
        let relay = &deployment.relay;
        let sent = numbered_events("s", 0..6);
        let cursor = fetch_history(relay, &[("limit", "0")])["cursor"].take();
        relay.publish(&sent);
        relay.publish(&Vec::from_iter((0..501).map(|number| event(&format!("other {number}"), 0).build())));

        #[cfg(feature = "client")]
        assert_eq!(run_client_command(relay, &["tail", "--session=s", "--no-follow"]), sent);
        let resume = Subscription { view: View::default(), start: ReplayStart::Cursor(0), transport: Transport::Sse };
        let items = SubscriptionReader::open(relay, &resume, cursor.as_str().unwrap(), false).read_until(|_| false);
        assert_eq!(items.iter().find(|item| matches!(item, ReceivedItem::Gap(_))), None);
        assert_eq!(received_events(&items).count(), 507);
        assert_eq!(fetch_history(relay, &[("limit", "1000")])["sessions"][501]["session"], "s");
        assert_eq!(replay_events_and_notices(relay, "all")[..6], sent);
    }
}

#[cfg(feature = "client")]
#[test]
#[ignore = "needs nats-server"]
fn pub_continues_the_numbering_of_an_expired_session() {
    for mut deployment in start_disk_and_nats_deployments(&[("AEP_MAX_SESSIONS", 1)]) {
        let publish = |relay: &Relay| run_client_command(relay, &["pub", "--type=run.started", "--session=s"]);
        (0..3).for_each(|_| _ = publish(&deployment.relay));
        deployment.advance_day_to_expire_events();
        deployment.advance_day_to_expire_events();
        wait_until("the session leaves memory", || deployment.relay.healthz_counter("sessions") == 0);
        assert_eq!(replay_events_and_notices(&deployment.relay, "all"), [""; 0]);
        if deployment.store == Store::Disk {
            deployment.restart(&[]);
        }
        let sent = publish(&deployment.relay);
        assert_eq!(replay_events_and_notices(&deployment.relay, &resume_after_param(&["s"], 2)), sent);
        assert_eq!(
            replay_events_and_notices(&deployment.relay, &resume_after_param(&["s"], 1)),
            ["replay-exhausted s 0:3", &sent[0]]
        );
    }
}

#[test]
#[ignore = "needs nats-server"]
fn a_consumer_is_notified_if_a_forgotten_session_restarts_its_numbering() {
    let mut deployment = Deployment::start(Store::Nats, &[]);
    deployment.relay.publish(&numbered_events("s", 0..3));
    deployment.advance_day_to_expire_events();
    deployment.advance_day_to_expire_events();
    deployment.restart(&[]);
    deployment.relay.publish(&numbered_events("s", 0..1));
    let answer = replay_events_and_notices(&deployment.relay, &resume_after_param(&["s"], 2));
    assert!(answer.first().is_some_and(|first| first.starts_with("replay-exhausted s ")), "{answer:?}");
}

#[test]
#[ignore = "needs nats-server"]
fn an_event_without_a_position_is_replayed_after_the_events_before_it_have_expired() {
    for mut deployment in start_disk_and_nats_deployments(&[("AEP_BUFFER", 1)]) {
        deployment.relay.publish(&numbered_events("s", 0..3));
        deployment.advance_day_to_expire_events();
        let sent = [event_without_seq("attention.routed", "s").build(), event("s", 3).build()];
        deployment.relay.publish(&sent);
        deployment.advance_day_to_expire_events();
        wait_until("the first events expire", || replay_events_and_notices(&deployment.relay, "all") == sent);
        assert_eq!(
            replay_events_and_notices(&deployment.relay, &resume_after_param(&["s"], 2)),
            sent,
            "{:?}",
            deployment.store
        );
    }
}

#[test]
#[ignore = "needs nats-server"]
fn a_late_event_in_memory_does_not_hide_stored_events_with_higher_positions() {
    for mut deployment in start_disk_and_nats_deployments(&[]) {
        let mut sent = numbered_events("s", 2..5);
        deployment.relay.publish(&sent);
        deployment.restart(&[("AEP_BUFFER", 1)]);
        sent.push(event_without_seq("attention.routed", "s").build());
        deployment.relay.publish(&[event("s", 1).build(), sent[3].clone()]);
        assert_eq!(
            replay_events_and_notices(&deployment.relay, &resume_after_param(&["s"], 2)),
            sent[1..],
            "{:?}",
            deployment.store
        );
    }
}

/// Memory holds only the end of a stream that has had [`publish_large_filler_events`].
const SMALL_MEMORY: &Settings = &[("AEP_BUFFER_BYTES", 1 << 20), ("AEP_MAX_BODY", 128 << 10), ("AEP_CORES", 1)];

fn publish_large_filler_events(relay: &Relay) {
    large_events("filler", 0..40, 100_000).chunks(1).for_each(|event| relay.publish(event));
}

/// Waits until a resume from `cursor` gets a gap, and checks that a resume of the session `s` alone gets one too.
#[track_caller]
fn expect_gap(relay: &Relay, cursor: &str) {
    let gaps = |filter| CursorStream::resume(relay, filter, cursor).read_replay().gaps;
    wait_until("the cursor gets a gap", || gaps("{}") == ["evicted"]);
    assert_eq!(gaps(r#"{"session":"s"}"#), ["evicted"]);
}

/// Only a read of the session could tell such an event from a publisher's retry.
#[test]
#[ignore = "needs nats-server"]
fn a_very_late_event_that_expires_unread_causes_a_gap_notice() {
    for later in [Vec::new(), numbered_events("s", 6..7), numbered_events("s", 100..101)] {
        let mut deployment = Deployment::start(Store::Nats, &[]);
        let mut sent = numbered_events("s", 0..100);
        let late = sent.remove(5);
        deployment.relay.publish(&sent);
        let cursor = CursorStream::open_at_now(&deployment.relay, "{}").cursor;
        deployment.relay.publish(&[late]);
        deployment.advance_day_to_expire_events();
        deployment.relay.publish(&later);
        deployment.advance_day_to_expire_events();
        wait_until("the session expires", || replay_events_and_notices(&deployment.relay, "all").len() <= later.len());
        expect_gap(&deployment.relay, &cursor);
    }
}

#[test]
#[ignore = "needs nats-server"]
fn expiry_causes_a_gap_notice_in_a_session_partly_reloaded_after_a_restart() {
    let mut deployment = Deployment::start(Store::Nats, SMALL_MEMORY);
    deployment.relay.publish(&numbered_events("s", 0..3));
    publish_large_filler_events(&deployment.relay);
    let cursor = CursorStream::open_at_now(&deployment.relay, "{}").cursor;
    deployment.relay.publish(&[event("s", 3).build(), event_without_seq("attention.routed", "s").build()]);
    deployment.restart(SMALL_MEMORY);
    // This list waits for the index, and reads nothing of `s`.
    fetch_history(&deployment.relay, &[("filter", r#"{"session":["filler","absent"]}"#)]);
    deployment.advance_day_to_expire_events();
    deployment.advance_day_to_expire_events();
    wait_until("the sessions expire", || deployment.relay.healthz_counter("sessions") == 0);
    expect_gap(&deployment.relay, &cursor);
}

#[test]
#[ignore = "needs nats-server"]
fn a_cache_does_not_reveal_the_position_of_a_session_that_another_agent_began() {
    for mut deployment in start_disk_and_nats_deployments(SMALL_MEMORY) {
        deployment.relay.publish(&[event("s", 0).agent("tester").build()]);
        publish_large_filler_events(&deployment.relay);
        deployment.restart(SMALL_MEMORY);
        deployment.relay.publish(&[event("s", 1).agent("coder").build(), event("s", 2).agent("tester").build()]);
        let last = |token: Token| {
            let target =
                path_with_query("/history", &[("session", "s"), ("limit", "0"), ("access_token", &token.secret())]);
            Http::send_on_new_connection(&deployment.relay, request_bytes("GET", &target, &[], b"")).1.json()["last"]
                .take()
        };
        assert_eq!(last(Token::Agent), Value::Null, "{:?}", deployment.store);
        assert_eq!(last(Token::Main)["seq"], 2);
    }
}

#[test]
#[ignore = "needs nats-server"]
fn a_live_replay_of_all_sessions_reads_only_memory_in_a_cluster() {
    let Deployment { relay, .. } = &Deployment::start(Store::Nats, &[("AEP_BUFFER", 2)]);
    let sent = numbered_events("s", 0..7);
    relay.publish(&sent[..6]);
    let mut consumer = Sse::subscribe(relay, &[("from", "all")]);
    consumer.expect_events(&sent[4..6]);
    relay.publish(&sent[6..]);
    consumer.expect_events(&sent[6..]);
    assert_eq!(relay.metric_sum("cluster_cold_reads", ""), 0);
    assert_eq!(replay_events_and_notices(relay, "all"), sent);
}

#[test]
#[ignore = "needs nats-server"]
fn consumers_that_resume_from_about_the_same_place_share_one_read_from_nats() {
    let Deployment { relay, .. } = &Deployment::start(Store::Nats, &[("AEP_BUFFER", 1)]);
    let sent = numbered_events("s", 0..30);
    let mut cursors = Vec::new();
    for event in sent.chunks(1) {
        cursors.push(CursorStream::open_at_now(relay, "{}").cursor);
        relay.publish(event);
    }
    for (first, cursor) in cursors[..20].iter().enumerate() {
        assert_eq!(CursorStream::resume(relay, "{}", cursor).read_replay(), expected_replay(&[], &sent[first..]));
    }
    assert_eq!(relay.metric_sum("cluster_cold_reads", ""), 1);
}

#[test]
#[ignore = "needs other programs"]
fn a_second_loss_during_a_replay_gets_its_own_gap() {
    let Deployment { relay, .. } =
        &Deployment::start(Store::Disk, &[("AEP_HISTORY_BYTES", 24 << 20), ("AEP_BUFFER", 2)]);
    let publish = |seqs| large_events("s", seqs, 40_000).chunks(10).for_each(|batch| relay.publish(batch));
    let cursor = fetch_history(relay, &[("limit", "0")])["cursor"].take();
    publish(0..700);
    let mut slow = CursorStream::resume(relay, "{}", cursor.as_str().unwrap());
    let mut notices = std::iter::from_fn(|| slow.next_message().filter(|message| *message != CursorMessage::Live))
        .filter(|message| matches!(message, CursorMessage::Notice(name, _) if name == "gap"));
    assert!(notices.next().is_some());
    publish(700..1000);
    assert!(notices.next().is_some());
}

#[test]
#[ignore = "needs nats-server"]
fn the_advertised_replay_buffer_is_the_number_of_events_that_a_session_keeps() {
    for deployment in Store::ALL.into_iter().map(|store| Deployment::start(store, &[("AEP_BUFFER", 16)])) {
        let relay = &deployment.relay;
        let capabilities = relay.get("/events").json()["capabilities"].take();
        let mut socket = Ws::connect(relay);
        socket.send_text(r#"{"type":"hello","versions":["0.1"]}"#);
        assert_eq!(socket.read_json()["capabilities"], capabilities);
        assert_eq!(capabilities["experimental"]["history"]["indexed"] == true, deployment.store == Store::Disk);

        relay.publish(&numbered_events("s", 0..100));
        let advertised = capabilities["replay"]["buffer"].as_u64().unwrap();
        assert_eq!(replay_events_and_notices(relay, "all").len() as u64, advertised.min(100), "{:?}", deployment.store);
    }
}

#[test]
#[ignore = "needs nats-server"]
fn a_history_read_stops_when_its_client_disconnects() {
    for deployment in
        start_disk_and_nats_deployments(&[("AEP_BUFFER", 1), ("AEP_CORES", 1), ("AEP_CLUSTER_COLD_BYTES", 3 << 20)])
    {
        let relay = &deployment.relay;
        (0..200).for_each(|number| relay.publish(&large_events(&number.to_string(), 0..50, 1000)));
        let metric = if deployment.store == Store::Disk { "history_pages" } else { "cluster_cold_reads" };
        // No index covers this filter and no event matches it, so a read scans everything and sends nothing.
        let filter = ("filter", r#"{"subject":"absent"}"#);
        let count_reads_of_scan = || {
            let first = relay.metric_sum(metric, "");
            assert_eq!(Sse::replay(relay, &[filter]), []);
            relay.metric_sum(metric, "") - first
        };
        let scan = count_reads_of_scan();
        let abandon = |path, parameter| {
            let first = relay.metric_sum(metric, "");
            let target = path_with_query(path, &[filter, parameter, ("access_token", relay.token().unwrap())]);
            let mut client = Http::connect(relay);
            client.send(request_bytes("GET", &target, &[], b""));
            wait_until("the read begins", || relay.metric_sum(metric, "") > first);
        };
        for (path, parameter) in
            [("/stream", ("live", "0")), ("/stream", ("cursor", "start")), ("/history", ("limit", "9"))]
        {
            abandon(path, parameter);
            // A read that went on would take turns with this scan, and about double the count.
            let reads = count_reads_of_scan();
            assert!(
                reads < scan * 3 / 2,
                "{:?} {path} {parameter:?}: {reads} reads, {scan} for one scan",
                deployment.store
            );
        }
    }
}
