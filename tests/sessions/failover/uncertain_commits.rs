//! Commits whose outcome the relay does not know, and a database that restarts or loses commits.

use std::slice::from_ref;
use std::thread;

use super::database_proxy::{CommitTrap, DatabaseProxy};
use super::{
    await_active, await_log, await_stream_end, database_url, event_ids, start_active_relay, stored_pending_ids,
};
use crate::harness::{Stream, at_least_once_subscription, new_task_event, to_ndjson};
use crate::support::postgres::{Postgres, app_role_url, run_psql};
use crate::support::wait_until;

#[test]
#[ignore = "needs PostgreSQL"]
fn a_connection_lost_at_commit_gives_202_and_one_delivery() {
    let postgres = Postgres::start();
    let link = DatabaseProxy::start(postgres.port);
    let server = start_active_relay(&database_url(link.port), |_| {});
    let mut stream = Stream::open_for_new_session(&server, "s");
    server.subscribe("s", &mut stream, at_least_once_subscription());
    let mut sent = Vec::new();
    for (trap, line) in
        [(CommitTrap::CutBefore, "commit was not applied"), (CommitTrap::CutAfter, "commit was applied")]
    {
        let tasks = [new_task_event(), new_task_event()];
        link.inject_fault_at_commit(trap, &tasks[0]);
        for task in &tasks {
            server.post_expecting_accepted("s", from_ref(task));
            assert!(!link.has_pending_fault(), "{trap:?} did not happen");
            sent.push(task.clone());
            assert_eq!(stored_pending_ids(&postgres), event_ids(&sent), "{trap:?}");
        }
        stream.expect_events(&tasks);
        await_log(&server, line);
    }
    assert_eq!((server.fetch_stats_counter("pending"), server.metric_sum("lease_losses", "")), (4, 0));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_database_crash_within_the_lease_only_delays_the_202() {
    let postgres = Postgres::start();
    // With these settings, a crash loses recent commits unless the relay overrides the first one.
    postgres.run_as_superuser("postgres", "ALTER SYSTEM SET synchronous_commit = off");
    postgres.run_as_superuser("postgres", "ALTER SYSTEM SET wal_writer_delay = '10s'");
    postgres.run_pg_ctl("restart -D primary");
    let server = start_active_relay(&database_url(postgres.port), |_| {});
    let mut stream = Stream::open_for_new_session(&server, "s");
    server.subscribe("s", &mut stream, at_least_once_subscription());
    let tasks = [new_task_event(), new_task_event()];
    server.post_expecting_accepted("s", &tasks[..1]);
    postgres.run_pg_ctl("stop -m immediate -D primary");
    thread::scope(|scope| {
        let post = scope.spawn(|| server.post_expecting_accepted("s", &tasks[1..]));
        wait_until("the relay has the request", || server.fetch_stats_counter("pending") == 2);
        assert!(!post.is_finished());
        postgres.run_pg_ctl(&format!("start -D primary -o -p{}", postgres.port));
    });
    stream.expect_events(&tasks);
    assert_eq!((stored_pending_ids(&postgres), server.metric_sum("lease_losses", "")), (event_ids(&tasks), 0));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_relay_reloads_its_store_when_a_promoted_replica_lacks_its_commits() {
    let postgres = Postgres::start();
    let replica = postgres.start_standby();
    let server = start_active_relay(&app_role_url(&[postgres.port, replica], "secure?sslmode=require"), |_| {});
    let on_replica = |sql: &str| run_psql(&app_role_url(&[replica], "secure"), sql);
    let mut stream = Stream::open_for_new_session(&server, "s");
    server.subscribe("s", &mut stream, at_least_once_subscription());
    let [replicated, lost, next] = [new_task_event(), new_task_event(), new_task_event()];
    server.post_expecting_accepted("s", from_ref(&replicated));
    let written = postgres.run_as_superuser("secure", "SELECT pg_current_wal_lsn()");
    wait_until("the replica catches up", || {
        on_replica(&format!("SELECT pg_last_wal_replay_lsn() >= '{written}'")) == "t"
    });
    postgres.run_pg_ctl("promote -D standby");
    server.post_expecting_accepted("s", from_ref(&lost));
    postgres.run_pg_ctl("stop -m immediate -D primary");

    // The next commit reveals the loss. It is this one, unless the relay has made one in the background.
    server.post_to_session("s", to_ndjson(from_ref(&next)));
    await_stream_end(&mut stream);
    await_log(&server, "lost the lease");
    await_active(&server);
    server.post_from_publisher_session(from_ref(&next));
    Stream::open(&server, "s").expect_tasks(&[replicated, next]);
    assert_eq!(server.fetch_stats_counter("pending"), 2);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_cancelled_wait_for_the_synchronous_replica_gives_no_202_until_a_replica_has_the_task() {
    let postgres = Postgres::start();
    let replica = postgres.start_standby();
    // The server reports the cancelled wait only as a warning, which this setting would hide.
    postgres.run_as_superuser("postgres", "ALTER ROLE app SET client_min_messages = error");
    postgres.run_as_superuser("postgres", "ALTER SYSTEM SET synchronous_standby_names = '*'");
    postgres.run_pg_ctl("reload -D primary");
    let watch = |query: &str| postgres.run_as_superuser("postgres", query);
    wait_until("the replica is synchronous", || watch("SELECT sync_state FROM pg_stat_replication") == "sync");
    let server = start_active_relay(&app_role_url(&[postgres.port, replica], "plain?sslmode=disable"), |_| {});
    server.open_session_and_subscribe("s", at_least_once_subscription());
    // A task's 202 follows the commit of all earlier changes, so the next commit is that of the second task.
    let tasks = [new_task_event(), new_task_event()];
    server.post_from_publisher_session(&tasks[..1]);
    postgres.run_pg_ctl("stop -D standby");

    let waiting = "FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND query = 'COMMIT'";
    let waiting_transaction = || watch(&format!("SELECT backend_xid {waiting}"));
    thread::scope(|scope| {
        let post = scope.spawn(|| server.post_expecting_accepted("publisher", &tasks[1..]));
        wait_until("the commit waits for the replica", || !waiting_transaction().is_empty());
        for stop in ["pg_cancel_backend", "pg_terminate_backend"] {
            let stopped = waiting_transaction();
            assert_eq!(watch(&format!("SELECT {stop}(pid) {waiting}")), "t");
            wait_until("the relay waits for the replica again", || {
                assert!(!post.is_finished(), "the relay responded after {stop}");
                ![String::new(), stopped.clone()].contains(&waiting_transaction())
            });
        }
        assert_eq!(stored_pending_ids(&postgres), event_ids(&tasks), "only the primary has the second task");
        postgres.run_pg_ctl("stop -m immediate -D primary");
        postgres.run_pg_ctl(&format!("start -D standby -o -p{replica}"));
        postgres.run_pg_ctl("promote -D standby");
    });
    let on_replica = run_psql(
        &database_url(replica),
        "SELECT convert_from(event_id, 'UTF8') FROM delivery_pending ORDER BY sequence",
    );
    assert_eq!(on_replica.lines().collect::<Vec<_>>(), event_ids(&tasks));
}
