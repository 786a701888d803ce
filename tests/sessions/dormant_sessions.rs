//! Tracked subscriptions outlive their session's timeouts (protocol §2, §4).

use serde_json::json;

use crate::harness::{
    Server, Stream, ack_event, at_least_once_subscription, expect_error_response, new_event, new_task_event, to_ndjson,
    with_json_member,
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
    server.open_session_and_subscribe("worker", at_least_once_subscription());
    server.open_session_and_subscribe("worker", json!({"types": "tool.*"}));
    let sent = [new_task_event(), new_task_event(), new_task_event()];
    server.post_from_publisher_session(&sent[..1]);
    server.await_dormant_subscription_count(1);
    server.post_from_publisher_session(&sent[1..2]);
    let before = server.list_subscriptions();
    assert!(before.len() == 1 && before[0]["dormant_since"].is_string(), "{before:?}");
    server.crash_and_restart();
    assert_eq!(server.list_subscriptions(), before);
    expect_error_response(&server.post_to_session("worker", new_task_event().to_string()), 410, "session_closed");
    server.post_from_publisher_session(&sent[2..]);
    let mut stream = Stream::open(&server, "worker");
    stream.expect_tasks(&sent);
    server.post_expecting_accepted("worker", &sent.each_ref().map(ack_event));
    assert_eq!((server.fetch_stats_counter("pending"), server.fetch_stats_counter("deadLettered")), (0, 0));
    server.await_dormant_subscription_count(0);
}

#[test]
fn an_idle_worker_keeps_its_subscription() {
    let server = start_with_short_timeouts(&[("AEP_SESSION_IDLE_TIME", "0.5"), ("AEP_SESSION_GRACE_TIME", "600")]);
    server.open_session_and_subscribe("worker", at_least_once_subscription());
    let mut stream = Stream::open(&server, "worker");
    let created = stream.skip_to_event_type("subscription.created");
    drop(stream);
    server.await_dormant_subscription_count(1);
    let sent = [new_task_event()];
    server.post_from_publisher_session(&sent);
    let mut stream = Stream::resume(&server, "worker", created["id"].as_str().unwrap());
    stream.expect_events(&sent);
    stream.expect_event("session.ready");
}

#[test]
fn replayable_events_can_be_resumed_after_the_session_times_out() {
    let server = start_with_short_timeouts(&[("AEP_BUFFER", "2")]);
    let mut stream = Stream::open_for_new_session(&server, "s");
    server.subscribe("s", &mut stream, with_json_member(at_least_once_subscription(), "delivery_mode", "replayable"));
    let sent = [new_task_event(), new_task_event(), new_task_event()];
    server.post_from_publisher_session(&sent);
    server.post_expecting_accepted("s", &sent.each_ref().map(ack_event));
    drop(stream);
    server.await_dormant_subscription_count(1);
    let mut stream = Stream::resume(&server, "s", sent[0]["id"].as_str().unwrap());
    stream.expect_events(&sent[1..]);
    stream.expect_event("session.ready");
}

#[test]
fn session_opened_reopens_a_timed_out_session_but_not_a_closed_one() {
    let server = start_with_short_timeouts(&[]);
    server.open_session("publisher");
    server.open_session_and_subscribe("worker", at_least_once_subscription());
    wait_until("both time out", || server.healthz_counter("open_sessions") == 0);
    assert!(
        expect_error_response(
            &server.post_to_session("publisher", new_task_event().to_string()),
            410,
            "session_closed"
        )
        .contains("session.opened")
    );
    server.post_from_publisher_session(&[new_task_event()]);
    let opened = new_event("session.opened", json!({}));
    server.post_expecting_accepted("worker", &[opened.clone(), new_event("session.closed", json!({}))]);
    assert_eq!((server.list_subscriptions().len(), server.fetch_stats_counter("deadLettered")), (0, 1));
    expect_error_response(&server.post_to_session("worker", opened.to_string()), 410, "session_closed");
}

#[test]
fn expiry_is_logged_and_turns_pending_deliveries_into_dead_letters() {
    let server = start_with_short_timeouts(&[("AEP_SUBSCRIPTION_EXPIRY", "0.5")]);
    let mut watcher = Stream::open_for_new_session(&server, "watcher");
    server.subscribe("watcher", &mut watcher, json!({"types": ["subscription.expired", "event.dead_lettered"]}));
    let mut stream = Stream::open_for_new_session(&server, "worker");
    let id = server.subscribe("worker", &mut stream, at_least_once_subscription());
    server.post_from_publisher_session(&[new_task_event()]);
    drop(stream);
    assert_eq!(watcher.expect_event("subscription.expired")["payload"]["subscription_id"], id);
    assert_eq!(watcher.expect_event("event.dead_lettered")["payload"]["error"]["message"], "subscription expired");
    wait_until("it is logged", || server.stderr().contains(&format!("subscription {id} of session")));
    assert_eq!(server.metric_sum("session_subscriptions_expired", ""), 1);
    assert!(server.list_subscriptions().iter().all(|one| one["id"] != id));
}

#[test]
fn dormant_subscriptions_have_their_own_limit_and_block_no_session() {
    let server = start_with_short_timeouts(&[
        ("AEP_SESSION_MAX_OPEN", "1"),
        ("AEP_SESSION_MAX_DORMANT", "2"),
        ("AEP_CORES", "1"),
    ]);
    for session in ["a", "b", "c"] {
        server.open_session_and_subscribe(session, at_least_once_subscription());
        wait_until("it times out", || server.healthz_counter("open_sessions") == 0);
    }
    assert_eq!(server.list_subscriptions().iter().map(|one| one["session_id"].clone()).collect::<Vec<_>>(), ["b", "c"]);
    wait_until("it is logged", || server.stderr().contains("than AEP_SESSION_MAX_DORMANT"));
}

#[test]
fn tenants_with_the_same_session_name_keep_separate_backlogs() {
    let mut server = start_with_short_timeouts(&[]);
    let tenants = [("a", new_task_event()), ("b", new_task_event())];
    for (count, (tenant, task)) in (1..).zip(&tenants) {
        let body = to_ndjson(&[
            new_event("session.opened", json!({})),
            new_event("subscription.requested", at_least_once_subscription()),
            task.clone(),
        ]);
        assert_eq!(
            server.post_with_parameters(&[("session_id", "s"), ("tenant_id", tenant)], body).json()["accepted"],
            3
        );
        server.await_dormant_subscription_count(count);
    }
    assert!(server.terminate().success());
    server.crash_and_restart_with(|options| _ = options.env("AEP_SESSION_GRACE_TIME", "0.2"));
    expect_error_response(&server.get("/aep/events?session_id=s"), 400, "protocol_error");
    for (tenant, task) in tenants {
        Stream::open_with(&server, &[("session_id", "s"), ("tenant_id", tenant)], &[]).expect_tasks(&[task]);
        server.await_dormant_subscription_count(2);
    }
}

#[test]
fn an_administrator_deletes_a_dormant_subscription() {
    let mut server = start_with_short_timeouts(&[]);
    server.open_session_and_subscribe("worker", at_least_once_subscription());
    server.await_dormant_subscription_count(1);
    server.post_from_publisher_session(&[new_task_event()]);
    let target = format!("/aep/api/subscriptions/{}", server.list_subscriptions()[0]["id"].as_str().unwrap());
    expect_error_response(&server.request("DELETE", "/aep/api/subscriptions/sub_", &[], b""), 404, "session_error");
    assert_eq!(server.request("DELETE", &target, &[], b"").status, 204);
    server.crash_and_restart();
    assert_eq!((server.list_subscriptions().len(), server.fetch_stats_counter("deadLettered")), (0, 1));
}

#[test]
fn a_dormant_subscriptions_backlog_is_capped_to_leave_memory_for_open_sessions() {
    let server =
        start_with_short_timeouts(&[("AEP_CORES", "1"), ("AEP_MAX_BODY", "32768"), ("AEP_SESSION_BYTES", "131072")]);
    server.open_session_and_subscribe("absent", at_least_once_subscription());
    server.await_dormant_subscription_count(1);
    let batch =
        || to_ndjson(&[&[new_event("session.opened", json!({}))], &[(); 100].map(|()| new_task_event())[..]].concat());
    let rejected: u64 =
        (0..6).map(|_| server.post_and_read_result_json("publisher", batch())["rejected"].as_u64().unwrap()).sum();
    let pending = server.fetch_stats_counter("pending");
    assert!((401..448).contains(&pending), "{pending}");
    assert_eq!(
        (pending + rejected, server.fetch_stats_counter("deadLettered")),
        (600, 0),
        "the producer is told of the excess"
    );
    server.open_session_and_subscribe("local", with_json_member(at_least_once_subscription(), "types", "tool.*"));
    server.post_from_publisher_session(&[new_event("tool.call.started", json!({}))]);
    assert_eq!(server.list_subscriptions()[1]["pending"], 1);
}
