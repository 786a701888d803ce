//! Tracked subscriptions outlive their session's timeouts (contract §2, §4).

use serde_json::json;

use crate::client::{
    Server, Stream, ack, event, expect_error_response, task, to_ndjson, tracked_subscription, with_member,
};
use crate::support::wait_until;

/// Starts a relay whose sessions time out quickly.
fn start_with_short_timeouts(settings: &[(&str, &str)]) -> Server {
    Server::start(|options| {
        options.token("sesame").env("AEP_SESSION_GRACE_TIME", "0.2");
        settings.iter().for_each(|(name, value)| _ = options.env(name, value));
    })
}

#[test]
fn a_worker_gets_the_tasks_posted_while_it_was_away_even_across_a_crash() {
    let mut server = start_with_short_timeouts(&[]);
    server.open_and_subscribe("worker", tracked_subscription());
    server.open_and_subscribe("worker", json!({"types": "tool.*"}));
    let sent = [task(), task(), task()];
    server.post_as_publisher(&sent[..1]);
    server.await_dormant(1);
    server.post_as_publisher(&sent[1..2]);
    let before = server.subscriptions();
    assert!(before.len() == 1 && before[0]["dormant_since"].is_string(), "{before:?}");
    server.crash_and_restart();
    assert_eq!(server.subscriptions(), before);
    expect_error_response(&server.post_to_session("worker", task().to_string()), 410, "session_closed");
    server.post_as_publisher(&sent[2..]);
    let mut stream = Stream::open(&server, "worker");
    stream.expect_tasks(&sent);
    server.post_expecting_accepted("worker", &sent.each_ref().map(ack));
    assert_eq!((server.stats_count("pending"), server.stats_count("deadLettered")), (0, 0));
    server.await_dormant(0);
}

#[test]
fn an_idle_worker_keeps_its_subscription() {
    let server = start_with_short_timeouts(&[("AEP_SESSION_IDLE_TIME", "0.5")]);
    server.open_and_subscribe("worker", tracked_subscription());
    let mut stream = Stream::open(&server, "worker");
    let error = stream.skip_to("session.error");
    stream.expect_end();
    let sent = [task()];
    server.post_as_publisher(&sent);
    let mut stream = Stream::resume(&server, "worker", error["id"].as_str().unwrap());
    stream.expect_events(&sent);
    stream.expect_event("session.ready");
}

#[test]
fn replayable_history_outlives_the_grace_time() {
    let server = start_with_short_timeouts(&[("AEP_BUFFER", "2")]);
    let mut stream = Stream::open_first(&server, "s");
    server.subscribe("s", &mut stream, with_member(tracked_subscription(), "delivery_mode", "replayable"));
    let sent = [task(), task(), task()];
    server.post_as_publisher(&sent);
    server.post_expecting_accepted("s", &sent.each_ref().map(ack));
    drop(stream);
    server.await_dormant(1);
    let mut stream = Stream::resume(&server, "s", sent[0]["id"].as_str().unwrap());
    stream.expect_events(&sent[1..]);
    stream.expect_event("session.ready");
}

#[test]
fn session_opened_reopens_a_timed_out_session_but_not_a_closed_one() {
    let server = start_with_short_timeouts(&[]);
    server.open_session("publisher");
    server.open_and_subscribe("worker", tracked_subscription());
    wait_until("both time out", || server.health_count("open_sessions") == 0);
    assert!(
        expect_error_response(&server.post_to_session("publisher", task().to_string()), 410, "session_closed")
            .contains("session.opened")
    );
    server.post_as_publisher(&[task()]);
    let opened = event("session.opened", json!({}));
    server.post_expecting_accepted("worker", &[opened.clone(), event("session.closed", json!({}))]);
    assert_eq!((server.subscriptions().len(), server.stats_count("deadLettered")), (0, 1));
    expect_error_response(&server.post_to_session("worker", opened.to_string()), 410, "session_closed");
}

#[test]
fn expiry_is_logged_and_turns_pending_deliveries_into_dead_letters() {
    let server = start_with_short_timeouts(&[("AEP_SUBSCRIPTION_EXPIRY", "0.5")]);
    let mut watcher = Stream::open_first(&server, "watcher");
    server.subscribe("watcher", &mut watcher, json!({"types": ["subscription.expired", "event.dead_lettered"]}));
    let mut stream = Stream::open_first(&server, "worker");
    let id = server.subscribe("worker", &mut stream, tracked_subscription());
    server.post_as_publisher(&[task()]);
    drop(stream);
    assert_eq!(watcher.expect_event("subscription.expired")["payload"]["subscription_id"], id);
    assert_eq!(watcher.expect_event("event.dead_lettered")["payload"]["error"]["message"], "subscription expired");
    wait_until("it is logged", || server.stderr().contains(&format!("subscription {id} of session")));
    assert_eq!(server.metric("session_subscriptions_expired", ""), 1);
    assert!(server.subscriptions().iter().all(|one| one["id"] != id));
}

#[test]
fn dormant_subscriptions_have_their_own_limit_and_block_no_session() {
    let server = start_with_short_timeouts(&[
        ("AEP_SESSION_MAX_OPEN", "1"),
        ("AEP_SESSION_MAX_DORMANT", "2"),
        ("AEP_CORES", "1"),
    ]);
    for session in ["a", "b", "c"] {
        server.open_and_subscribe(session, tracked_subscription());
        wait_until("it times out", || server.health_count("open_sessions") == 0);
    }
    assert_eq!(server.subscriptions().iter().map(|one| one["session_id"].clone()).collect::<Vec<_>>(), ["b", "c"]);
    wait_until("it is logged", || server.stderr().contains("than AEP_SESSION_MAX_DORMANT"));
}

#[test]
fn tenants_with_the_same_session_name_keep_separate_backlogs() {
    let mut server = start_with_short_timeouts(&[]);
    let tenants = [("a", task()), ("b", task())];
    for (count, (tenant, task)) in (1..).zip(&tenants) {
        let body = to_ndjson(&[
            event("session.opened", json!({})),
            event("subscription.requested", tracked_subscription()),
            task.clone(),
        ]);
        assert_eq!(
            server.post_with_parameters(&[("session_id", "s"), ("tenant_id", tenant)], body).json()["accepted"],
            3
        );
        server.await_dormant(count);
    }
    assert!(server.terminate().success());
    server.crash_and_restart_with(|options| _ = options.env("AEP_SESSION_GRACE_TIME", "0.2"));
    expect_error_response(&server.get("/aep/events?session_id=s"), 400, "protocol_error");
    for (tenant, task) in tenants {
        Stream::open_with(&server, &[("session_id", "s"), ("tenant_id", tenant)], &[]).expect_tasks(&[task]);
        server.await_dormant(2);
    }
}

#[test]
fn an_administrator_deletes_a_dormant_subscription() {
    let mut server = start_with_short_timeouts(&[]);
    server.open_and_subscribe("worker", tracked_subscription());
    server.await_dormant(1);
    server.post_as_publisher(&[task()]);
    let target = format!("/aep/api/subscriptions/{}", server.subscriptions()[0]["id"].as_str().unwrap());
    expect_error_response(&server.request("DELETE", "/aep/api/subscriptions/sub_", &[], b""), 404, "session_error");
    assert_eq!(server.request("DELETE", &target, &[], b"").status, 204);
    server.crash_and_restart();
    assert_eq!((server.subscriptions().len(), server.stats_count("deadLettered")), (0, 1));
}

#[test]
fn a_dormant_backlog_leaves_memory_for_open_sessions() {
    let server =
        start_with_short_timeouts(&[("AEP_CORES", "1"), ("AEP_MAX_BODY", "32768"), ("AEP_SESSION_BYTES", "131072")]);
    server.open_and_subscribe("absent", tracked_subscription());
    server.await_dormant(1);
    let batch = || to_ndjson(&[&[event("session.opened", json!({}))], &[(); 100].map(|()| task())[..]].concat());
    let rejected: u64 =
        (0..6).map(|_| server.post_for_outcome("publisher", batch())["rejected"].as_u64().unwrap()).sum();
    let pending = server.stats_count("pending");
    assert!((401..448).contains(&pending), "{pending}");
    assert_eq!(
        (pending + rejected, server.stats_count("deadLettered")),
        (600, 0),
        "the producer is told of the excess"
    );
    server.open_and_subscribe("local", with_member(tracked_subscription(), "types", "tool.*"));
    server.post_as_publisher(&[event("tool.call.started", json!({}))]);
    assert_eq!(server.subscriptions()[1]["pending"], 1);
}
