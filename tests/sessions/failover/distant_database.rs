//! A session database behind a long link or a NAT.

use std::{fs, thread};

use serde_json::json;

use super::dlq_and_copy_commands::{run_cli, run_copy_sessions};
use super::{database_url, event_ids, list_all_records, start_active_relay, stored_pending_ids};
use crate::harness::{Server, Stream, at_least_once_subscription, nack_event, new_event, new_task_event};
use crate::support::postgres::Postgres;
use crate::support::proxy::{DistantLink, Proxy};
use crate::support::wait_until;

const TASKS: usize = 400;

/// Returns the seconds until the next keepalive probe of each idle connection to `port`.
fn keepalive_timers(port: u16) -> Vec<u64> {
    let remote = format!("0100007F:{port:04X}");
    let table = fs::read_to_string("/proc/net/tcp").unwrap();
    let rows = table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());

    let timers = rows.filter(|row| row[2] == remote && row[3] == "01").filter_map(|row| row[5].strip_prefix("02:"));
    timers.map(|ticks| u64::from_str_radix(ticks, 16).unwrap() / 100).collect()
}

#[test]
#[ignore = "needs PostgreSQL"]
fn keepalives_start_within_a_minute_unless_the_url_sets_another_time() {
    let postgres = Postgres::start();

    for (store, parameter, seconds) in [("usual", "", 0..=60), ("custom", "&keepalives_idle=900", 600..=900)] {
        let url = database_url(postgres.port) + parameter;
        let _relay = start_active_relay(&url, |options| _ = options.env("AEP_STORE_NAME", store));

        wait_until("both connections have the keepalive timer", || {
            keepalive_timers(postgres.port).into_iter().filter(|timer| seconds.contains(timer)).count() >= 2
        });
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_silently_dropped_commit_connection_is_replaced_without_losing_the_lease() {
    let postgres = Postgres::start();
    let nat = Proxy::forward_to(("127.0.0.1", postgres.port));
    let server = start_active_relay(&database_url(nat.address.port()), |options| _ = options.env("AEP_LEASE_TIME", 12));
    server.open_session_and_subscribe("s", at_least_once_subscription());
    let tasks = [new_task_event(), new_task_event()];
    server.post_from_publisher_session(&tasks[..1]);

    nat.blackhole_connections();
    server.post_expecting_accepted("publisher", &tasks[1..]);

    assert_eq!(stored_pending_ids(&postgres), event_ids(&tasks));
    assert_eq!(server.metric_sum("lease_losses", ""), 0);
}

#[track_caller]
fn expect_no_round_trip_per_task<T>(link: &DistantLink, job: &str, run: impl FnOnce() -> T) -> T {
    let before = link.round_trips();
    let result = run();

    let round_trips = link.round_trips() - before;
    assert!(round_trips < TASKS / 2, "{job} took {round_trips} round trips for {TASKS} tasks");
    result
}

#[test]
#[ignore = "needs PostgreSQL"]
fn copying_loading_and_listing_a_store_pay_no_round_trip_per_task() {
    let postgres = Postgres::start();
    let link = DistantLink::to(([127, 0, 0, 1], postgres.port).into(), 30);
    let url = database_url(link.address.port());

    let mut source = Server::start_default();
    let tasks: Vec<_> = (0..TASKS).map(|_| new_task_event()).collect();
    source.open_session_and_subscribe("s", at_least_once_subscription());
    source.post_from_publisher_session(&tasks);
    source.kill();

    expect_no_round_trip_per_task(&link, "copy-sessions", || run_copy_sessions(&url, &source, "default").unwrap());
    let mut server = expect_no_round_trip_per_task(&link, "the takeover", || start_active_relay(&url, |_| {}));
    assert_eq!(expect_no_round_trip_per_task(&link, "pending", || list_all_records(&server, "pending")).len(), TASKS);

    let nacks: Vec<_> = tasks.iter().map(|task| nack_event(task, false)).collect();
    server.post_expecting_accepted("s", &nacks);
    wait_until("all tasks are dead letters", || server.metric_sum("dead_letters", "") == TASKS as u64);

    assert_eq!(expect_no_round_trip_per_task(&link, "dlq", || list_all_records(&server, "dlq")).len(), TASKS);
    let listed = expect_no_round_trip_per_task(&link, "dlq list", || run_cli(&url, &["dlq", "list", "--json"]));
    assert_eq!(listed.unwrap().lines().count(), TASKS);

    assert!(server.terminate().success());
    let dropped =
        expect_no_round_trip_per_task(&link, "dlq drop", || run_cli(&url, &["dlq", "drop", "--session", "s"]));
    assert_eq!(dropped.unwrap(), format!("{TASKS} of {TASKS} dead letters dropped\n"));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn sessions_that_resume_together_share_round_trips_and_get_their_large_tasks() {
    const SESSIONS: usize = 120;
    const WITH_LARGE_TASK: usize = 6;

    let postgres = Postgres::start();
    let mut first = start_active_relay(&database_url(postgres.port), |_| {});
    let tasks = [new_event("task.submitted", json!("x".repeat(70_000))), new_task_event()];
    for (sessions, task) in [0..WITH_LARGE_TASK, WITH_LARGE_TASK..SESSIONS].into_iter().zip(tasks.chunks(1)) {
        for number in sessions {
            first.open_session_and_subscribe(&format!("s{number}"), at_least_once_subscription());
        }
        first.post_from_publisher_session(task);
    }
    assert!(first.terminate().success());

    let link = DistantLink::to(([127, 0, 0, 1], postgres.port).into(), 30);
    let server = start_active_relay(&database_url(link.address.port()), |options| _ = options.env("AEP_CORES", 1));
    let resume = &|number: usize| {
        let mut stream = Stream::open(&server, &format!("s{number}"));
        for task in &tasks[usize::from(number >= WITH_LARGE_TASK)..] {
            assert!(stream.skip_to_event_type("task.submitted")["payload"] == task["payload"]);
        }
    };

    let before = link.round_trips();
    thread::scope(|scope| {
        link.hold_traffic(true, true);
        for number in 0..SESSIONS {
            scope.spawn(move || resume(number));
        }
        wait_until("all consumers are connected", || server.metric_sum("connections", "") >= SESSIONS as u64);
        link.release_traffic();
    });

    let round_trips = link.round_trips() - before;
    assert!(round_trips < SESSIONS, "{round_trips} round trips for {SESSIONS} sessions");
}
