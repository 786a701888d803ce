//! Commits whose outcome the relay does not know, and a database that restarts or loses commits.

use std::slice::from_ref;
use std::thread;

use super::link::{Link, Trap};
use super::{active, await_active, await_end, await_log, database, ids, stored};
use crate::client::{Stream, lines, task, tracked};
use crate::support::postgres::{Postgres, psql, url};
use crate::support::wait_until;

#[test]
fn a_connection_cut_at_commit_gives_202_and_one_delivery() {
    let Some(postgres) = Postgres::start() else { return };
    let link = Link::to(postgres.port);
    let server = active(&database(link.port), |_| {});
    let mut stream = Stream::first(&server, "s");
    server.subscribe("s", &mut stream, tracked());
    let mut sent = Vec::new();
    for (trap, line) in [(Trap::CutBefore, "commit was not applied"), (Trap::CutAfter, "commit was applied")] {
        let tasks = [task(), task()];
        link.arm(trap, &tasks[0]);
        for task in &tasks {
            server.accept("s", from_ref(task));
            assert!(!link.is_armed(), "{trap:?} did not happen");
            sent.push(task.clone());
            assert_eq!(stored(&postgres), ids(&sent), "{trap:?}");
        }
        stream.expect(&tasks);
        await_log(&server, line);
    }
    assert_eq!((server.stat("pending"), server.metric("lease_losses", "")), (4, 0));
}

#[test]
fn a_database_crash_within_the_lease_only_delays_the_202() {
    let Some(postgres) = Postgres::start() else { return };
    // With these settings, a crash loses recent commits unless the relay overrides the first one.
    postgres.admin("postgres", "ALTER SYSTEM SET synchronous_commit = off");
    postgres.admin("postgres", "ALTER SYSTEM SET wal_writer_delay = '10s'");
    postgres.control("restart -D primary");
    let server = active(&database(postgres.port), |_| {});
    let mut stream = Stream::first(&server, "s");
    server.subscribe("s", &mut stream, tracked());
    let tasks = [task(), task()];
    server.accept("s", &tasks[..1]);
    postgres.control("stop -m immediate -D primary");
    thread::scope(|scope| {
        let post = scope.spawn(|| server.accept("s", &tasks[1..]));
        wait_until("the relay has the request", || server.stat("pending") == 2);
        assert!(!post.is_finished());
        postgres.control(&format!("start -D primary -o -p{}", postgres.port));
    });
    stream.expect(&tasks);
    assert_eq!((stored(&postgres), server.metric("lease_losses", "")), (ids(&tasks), 0));
}

#[test]
fn a_relay_reloads_when_a_promoted_database_lacks_its_commits() {
    let Some(postgres) = Postgres::start() else { return };
    let replica = postgres.standby();
    let server = active(&url(&[postgres.port, replica], "secure?sslmode=require"), |_| {});
    let on_replica = |sql: &str| psql(&url(&[replica], "secure"), sql);
    let mut stream = Stream::first(&server, "s");
    server.subscribe("s", &mut stream, tracked());
    let [replicated, lost, next] = [task(), task(), task()];
    server.accept("s", from_ref(&replicated));
    let written = postgres.admin("secure", "SELECT pg_current_wal_lsn()");
    wait_until("the replica catches up", || {
        on_replica(&format!("SELECT pg_last_wal_replay_lsn() >= '{written}'")) == "t"
    });
    postgres.control("promote -D standby");
    server.accept("s", from_ref(&lost));
    postgres.control("stop -m immediate -D primary");

    // The next commit reveals the loss. It is this one, unless the relay has made one in the background.
    server.post_to("s", lines(from_ref(&next)));
    await_end(&mut stream);
    await_log(&server, "lost the lease");
    await_active(&server);
    server.submit(from_ref(&next));
    Stream::open(&server, "s").expect_tasks(&[replicated, next]);
    assert_eq!(server.stat("pending"), 2);
}
