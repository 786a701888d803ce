//! A standby takes over after SIGTERM, a crash, a pause or a partition.

use std::slice::from_ref;

use serde_json::{Value, json};

use super::database_proxy::{CommitTrap, DatabaseProxy};
use super::{
    EXPIRE_LEASES, await_active, await_log, await_stream_end, database_url, event_ids, is_active, start_active_relay,
    start_relay, stored_pending_ids,
};
use crate::harness::{
    Server, Stream, ack_event, at_least_once_subscription, expect_error_response, nack_event, new_event,
    new_task_event, task_with_retry_policy, to_ndjson, with_json_member,
};
use crate::large_fanout::{limit_memory, post_tasks_beyond_the_queue_limit, resume_and_close_sessions};
use crate::support::postgres::{Postgres, app_role_url, run_psql};
use crate::support::{Http, Sse, request_bytes, require, wait_until};
use crate::task_leases::expect_task_attempt;

fn open_worker_stream(server: &Server, name: &str) -> Stream {
    Stream::open_with(server, &[("session_id", "queue"), ("worker_id", name)], &[])
}

/// Gives `first` tasks in every state, calls `stop` with one of its streams, and checks that a standby continues.
fn expect_takeover(postgres: &Postgres, url: &str, mut first: Server, stop: impl FnOnce(&mut Server, &mut Stream)) {
    let second = start_relay(url, |_| {});
    first.open_session_and_subscribe("queue", with_json_member(at_least_once_subscription(), "prefetch", 1));
    first.open_session_and_subscribe("unanswered", at_least_once_subscription());
    first.open_session_and_subscribe(
        "audit",
        with_json_member(at_least_once_subscription(), "delivery_mode", "replayable"),
    );
    let mut holder = open_worker_stream(&first, "holder");
    // A takeover that used an attempt would make these dead letters.
    let tasks = [(); 4].map(|()| task_with_retry_policy(json!({"max_attempts": 1, "ack_timeout_ms": 600_000})));
    let [done, failed, held, waiting] = &tasks;
    first.post_from_publisher_session(&tasks);
    let mut streams = ["unanswered", "audit"].map(|session| Stream::open(&first, session));
    streams.iter_mut().for_each(|stream| stream.expect_tasks(&tasks));
    first.post_expecting_accepted("audit", &tasks.each_ref().map(ack_event));
    for (task, answer) in [(done, ack_event(done)), (failed, nack_event(failed, false))] {
        expect_task_attempt(&mut holder, task, 1);
        first.post_expecting_accepted("queue", &[answer]);
    }
    expect_task_attempt(&mut holder, held, 1);
    wait_until("the attempt is stored", || {
        postgres.run_as_superuser("plain", "SELECT count(*) FROM delivery_pending WHERE worker IS NOT NULL") == "1"
    });
    let subscriptions = first.list_subscriptions();
    assert!(!is_active(&second));

    stop(&mut first, &mut holder);
    await_active(&second);
    assert_eq!(second.list_subscriptions(), subscriptions);
    second.post_from_publisher_session(&[done, held, waiting].map(Clone::clone));
    assert_eq!(
        (second.fetch_stats_counter("pending"), second.fetch_stats_counter("deadLettered")),
        (6, 1),
        "a retried post is deduplicated"
    );
    Stream::resume(&second, "audit", done["id"].as_str().unwrap()).expect_tasks(&tasks[1..]);
    let mut unanswered = Stream::open(&second, "unanswered");
    tasks.iter().for_each(|task| _ = expect_task_attempt(&mut unanswered, task, 1));
    // The older task stays with the named worker.
    let mut other = open_worker_stream(&second, "other");
    expect_task_attempt(&mut other, waiting, 1);
    second.post_expecting_accepted("queue", &[ack_event(held), ack_event(waiting)]);
    assert_eq!(stored_pending_ids(postgres), event_ids(&tasks));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn sigterm_hands_over_without_waiting_for_the_lease() {
    let postgres = Postgres::start();
    let url = database_url(postgres.port);
    expect_takeover(&postgres, &url, start_active_relay(&url, |_| {}), |first, stream| {
        assert!(first.terminate().success());
        await_stream_end(stream);
        await_log(first, "released the lease");
    });
}

#[test]
#[ignore = "needs PostgreSQL"]
fn sigterm_hands_over_while_a_gradual_drain_continues() {
    let postgres = Postgres::start();
    let url = database_url(postgres.port);
    let first = start_active_relay(&url, |options| _ = options.env("AEP_DRAIN_SPREAD", 600));
    let _consumers = [(); 4].map(|()| Sse::open(&first, "/stream"));
    expect_takeover(&postgres, &url, first, |first, stream| {
        first.signal("TERM");
        await_stream_end(stream);
        await_log(first, "released the lease");
        assert!(first.is_running());
    });
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_standby_takes_over_after_a_crash_when_the_lease_ends() {
    let postgres = Postgres::start();
    let url = database_url(postgres.port);
    expect_takeover(&postgres, &url, start_active_relay(&url, |_| {}), |first, _| {
        first.kill();
        let restarted = start_relay(&url, |_| {});
        await_log(&restarted, "is a standby");
        assert!(!is_active(&restarted), "the dead relay's lease has not ended");
        drop(restarted);
        postgres.run_as_superuser("plain", EXPIRE_LEASES);
    });
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_takeover_works_through_pgbouncer_and_leaves_no_session_state() {
    require::program_path("pgbouncer");
    let mut postgres = Postgres::start();
    let port = postgres.start_pgbouncer();
    let pooled = database_url(port);
    expect_takeover(&postgres, &pooled, start_active_relay(&pooled, |_| {}), |first, _| {
        let state = "SELECT (SELECT count(*) FROM pg_prepared_statements),
                            (SELECT count(*) FROM pg_settings WHERE source = 'session' AND name ~ 'timeout|commit'),
                            (SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid())";
        assert_eq!(run_psql(&pooled, state), "0|0|0");
        run_psql(&app_role_url(&[port], "pgbouncer"), "RECONNECT");
        assert!(first.terminate().success());
    });
}

/// Sends a `POST` without reading the response.
fn post_without_reading_response(server: &Server, session: &str, events: &[Value]) -> Http {
    let (name, bearer) = server.authorization_header().unwrap();
    let fields = [("Content-Type", "application/x-ndjson"), (name, &bearer)];
    let mut http = Http::connect(server);
    http.send(request_bytes(
        "POST",
        &format!("/aep/events?session_id={session}"),
        &fields,
        to_ndjson(events).as_bytes(),
    ));
    http
}

/// The paused relay's own clock says that its lease is valid, so only the database can stop its commits.
#[test]
#[ignore = "needs PostgreSQL"]
fn a_paused_relay_cannot_commit_after_a_takeover() {
    let postgres = Postgres::start();
    let first = start_active_relay(&database_url(postgres.port), |_| {});
    let second = start_relay(&database_url(postgres.port), |_| {});
    let tasks = [new_task_event(), new_task_event()];
    first.open_session_and_subscribe("s", at_least_once_subscription());
    first.post_from_publisher_session(&tasks[..1]);
    let mut stream = Stream::open(&first, "s");
    stream.expect_tasks(&tasks[..1]);

    first.signal("STOP");
    postgres.run_as_superuser("plain", EXPIRE_LEASES);
    await_active(&second);
    second.post_from_publisher_session(&tasks[1..]);
    let mut late = post_without_reading_response(&first, "s", &[ack_event(&tasks[0]), new_task_event()]);
    first.signal("CONT");
    expect_error_response(&late.read_response(), 503, "internal_error");
    await_stream_end(&mut stream);
    wait_until("the loss is counted", || first.metric_sum("lease_losses", "") == 1);
    assert!(!is_active(&first) && is_active(&second));
    assert_eq!(stored_pending_ids(&postgres), event_ids(&tasks));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_commit_that_arrives_after_a_takeover_is_not_applied() {
    let postgres = Postgres::start();
    let link = DatabaseProxy::start(postgres.port);
    let first = start_active_relay(&database_url(link.port), |_| {});
    let second = start_relay(&database_url(postgres.port), |_| {});
    first.open_session_and_subscribe("s", at_least_once_subscription());
    let [late, next] = [new_task_event(), new_task_event()];
    link.inject_fault_at_commit(CommitTrap::Hold, &late);
    let mut post = post_without_reading_response(&first, "s", from_ref(&late));
    wait_until("the transaction is open", || !link.has_pending_fault());

    postgres.run_as_superuser("plain", EXPIRE_LEASES);
    await_active(&second);
    link.release_traffic();
    expect_error_response(&post.read_response(), 503, "internal_error");
    second.post_from_publisher_session(from_ref(&next));
    assert_eq!(stored_pending_ids(&postgres), event_ids(&[next]));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_partitioned_relay_ends_its_streams_and_later_becomes_active_again() {
    let postgres = Postgres::start();
    let link = DatabaseProxy::start(postgres.port);
    let server = start_active_relay(&database_url(link.port), |options| _ = options.env("AEP_LEASE_TIME", 4));
    let tasks = [new_task_event(), new_task_event()];
    server.open_session_and_subscribe("s", at_least_once_subscription());
    server.post_from_publisher_session(&tasks[..1]);
    let mut stream = Stream::open(&server, "s");
    expect_task_attempt(&mut stream, &tasks[0], 1);

    link.hold_traffic(true, true);
    let mut post = post_without_reading_response(&server, "s", &tasks[1..]);
    expect_error_response(&post.read_response(), 503, "internal_error");
    await_stream_end(&mut stream);
    await_log(&server, "lost the lease");
    assert_eq!((is_active(&server), server.get("/healthz").status), (false, 200));

    link.release_traffic();
    await_active(&server);
    server.post_expecting_accepted("s", &[new_event("session.opened", json!({})), tasks[1].clone()]);
    assert_eq!(stored_pending_ids(&postgres), event_ids(&tasks));
    expect_task_attempt(&mut Stream::open(&server, "s"), &tasks[0], 1);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn task_whose_rows_exceed_the_queue_limit_is_accepted_and_survives_a_takeover() {
    let postgres = Postgres::start();
    let url = database_url(postgres.port);
    let mut first = start_active_relay(&url, |options| _ = options.env("AEP_CORES", 1));
    let tasks = post_tasks_beyond_the_queue_limit(&first);

    first.kill();
    postgres.run_as_superuser("plain", EXPIRE_LEASES);
    let second = start_active_relay(&url, limit_memory);
    resume_and_close_sessions(&second, &tasks);
}
