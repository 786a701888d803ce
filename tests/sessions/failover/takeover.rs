//! A standby takes over after SIGTERM, a crash, a pause or a partition.

use std::slice::from_ref;

use serde_json::{Value, json};

use super::database_proxy::{CommitTrap, DatabaseProxy};
use super::{
    EXPIRE_LEASES, await_active, await_log, await_stream_end, database_url, event_ids, is_active, start_active_relay,
    start_relay, stored_pending_ids,
};
use crate::client::{
    Server, Stream, ack, event, expect_error_response, nack, task, task_with_retry, to_ndjson, tracked_subscription,
    with_member,
};
use crate::leases::expect_attempt;
use crate::support::postgres::{Postgres, psql, url};
use crate::support::{Http, Sse, request, require, wait_until};

fn open_worker_stream(server: &Server, name: &str) -> Stream {
    Stream::open_with(server, &[("session_id", "queue"), ("worker_id", name)], &[])
}

/// Gives `first` tasks in every state, calls `stop` with one of its streams, and checks that a standby continues.
fn expect_takeover(postgres: &Postgres, url: &str, mut first: Server, stop: impl FnOnce(&mut Server, &mut Stream)) {
    let second = start_relay(url, |_| {});
    first.open_and_subscribe("queue", with_member(tracked_subscription(), "prefetch", 1));
    first.open_and_subscribe("unanswered", tracked_subscription());
    first.open_and_subscribe("audit", with_member(tracked_subscription(), "delivery_mode", "replayable"));
    let mut holder = open_worker_stream(&first, "holder");
    // A takeover that used an attempt would make these dead letters.
    let tasks = [(); 4].map(|()| task_with_retry(json!({"max_attempts": 1, "ack_timeout_ms": 600_000})));
    let [done, failed, held, waiting] = &tasks;
    first.post_as_publisher(&tasks);
    let mut streams = ["unanswered", "audit"].map(|session| Stream::open(&first, session));
    streams.iter_mut().for_each(|stream| stream.expect_tasks(&tasks));
    first.post_expecting_accepted("audit", &tasks.each_ref().map(ack));
    for (task, answer) in [(done, ack(done)), (failed, nack(failed, false))] {
        expect_attempt(&mut holder, task, 1);
        first.post_expecting_accepted("queue", &[answer]);
    }
    expect_attempt(&mut holder, held, 1);
    wait_until("the attempt is stored", || {
        postgres.run_as_superuser("plain", "SELECT count(*) FROM delivery_pending WHERE worker IS NOT NULL") == "1"
    });
    let subscriptions = first.subscriptions();
    assert!(!is_active(&second));

    stop(&mut first, &mut holder);
    await_active(&second);
    assert_eq!(second.subscriptions(), subscriptions);
    second.post_as_publisher(&[done, held, waiting].map(Clone::clone));
    assert_eq!(
        (second.stats_count("pending"), second.stats_count("deadLettered")),
        (6, 1),
        "a retried post is deduplicated"
    );
    Stream::resume(&second, "audit", done["id"].as_str().unwrap()).expect_tasks(&tasks[1..]);
    let mut unanswered = Stream::open(&second, "unanswered");
    tasks.iter().for_each(|task| _ = expect_attempt(&mut unanswered, task, 1));
    // The older task stays with the named worker.
    let mut other = open_worker_stream(&second, "other");
    expect_attempt(&mut other, waiting, 1);
    second.post_expecting_accepted("queue", &[ack(held), ack(waiting)]);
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
#[ignore = "needs PostgreSQL and pgbouncer"]
fn a_takeover_works_through_pgbouncer_and_leaves_no_session_state() {
    require::program("pgbouncer");
    let mut postgres = Postgres::start();
    let port = postgres.start_pgbouncer();
    let pooled = database_url(port);
    expect_takeover(&postgres, &pooled, start_active_relay(&pooled, |_| {}), |first, _| {
        let state = "SELECT (SELECT count(*) FROM pg_prepared_statements),
                            (SELECT count(*) FROM pg_settings WHERE source = 'session' AND name ~ 'timeout|commit'),
                            (SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid())";
        assert_eq!(psql(&pooled, state), "0|0|0");
        psql(&url(&[port], "pgbouncer"), "RECONNECT");
        assert!(first.terminate().success());
    });
}

/// Sends a `POST` without reading the response.
fn begin_post(server: &Server, session: &str, events: &[Value]) -> Http {
    let (name, bearer) = server.authorization().unwrap();
    let fields = [("Content-Type", "application/x-ndjson"), (name, &bearer)];
    let mut http = Http::connect(server);
    http.send(request("POST", &format!("/aep/events?session_id={session}"), &fields, to_ndjson(events).as_bytes()));
    http
}

/// The paused relay's own clock says that its lease is valid, so only the database can stop its commits.
#[test]
#[ignore = "needs PostgreSQL"]
fn a_paused_relay_cannot_commit_after_a_takeover() {
    let postgres = Postgres::start();
    let first = start_active_relay(&database_url(postgres.port), |_| {});
    let second = start_relay(&database_url(postgres.port), |_| {});
    let tasks = [task(), task()];
    first.open_and_subscribe("s", tracked_subscription());
    first.post_as_publisher(&tasks[..1]);
    let mut stream = Stream::open(&first, "s");
    stream.expect_tasks(&tasks[..1]);

    first.signal("STOP");
    postgres.run_as_superuser("plain", EXPIRE_LEASES);
    await_active(&second);
    second.post_as_publisher(&tasks[1..]);
    let mut late = begin_post(&first, "s", &[ack(&tasks[0]), task()]);
    first.signal("CONT");
    expect_error_response(&late.read_response(), 503, "internal_error");
    await_stream_end(&mut stream);
    wait_until("the loss is counted", || first.metric("lease_losses", "") == 1);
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
    first.open_and_subscribe("s", tracked_subscription());
    let [late, next] = [task(), task()];
    link.arm_trap(CommitTrap::Hold, &late);
    let mut post = begin_post(&first, "s", from_ref(&late));
    wait_until("the transaction is open", || !link.is_armed());

    postgres.run_as_superuser("plain", EXPIRE_LEASES);
    await_active(&second);
    link.release_traffic();
    expect_error_response(&post.read_response(), 503, "internal_error");
    second.post_as_publisher(from_ref(&next));
    assert_eq!(stored_pending_ids(&postgres), event_ids(&[next]));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_partitioned_relay_ends_its_streams_and_later_becomes_active_again() {
    let postgres = Postgres::start();
    let link = DatabaseProxy::start(postgres.port);
    let server = start_active_relay(&database_url(link.port), |options| _ = options.env("AEP_LEASE_TIME", 4));
    let tasks = [task(), task()];
    server.open_and_subscribe("s", tracked_subscription());
    server.post_as_publisher(&tasks[..1]);
    let mut stream = Stream::open(&server, "s");
    expect_attempt(&mut stream, &tasks[0], 1);

    link.hold_traffic(true, true);
    let mut post = begin_post(&server, "s", &tasks[1..]);
    expect_error_response(&post.read_response(), 503, "internal_error");
    await_stream_end(&mut stream);
    await_log(&server, "lost the lease");
    assert_eq!((is_active(&server), server.get("/healthz").status), (false, 200));

    link.release_traffic();
    await_active(&server);
    server.post_expecting_accepted("s", &[event("session.opened", json!({})), tasks[1].clone()]);
    assert_eq!(stored_pending_ids(&postgres), event_ids(&tasks));
    expect_attempt(&mut Stream::open(&server, "s"), &tasks[0], 1);
}
