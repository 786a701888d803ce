//! The unchanged example worker of the manual, with long tasks, poison tasks, full queues, cut streams, deploys and
//! relay restarts.
//!
//! The worker acknowledges a task only after the relay has accepted its results. Its `post` retries while the result's
//! queue is full, and fails the attempt if the relay can never accept the result, such as one that is too large.

use std::slice::from_ref;

use serde_json::json;

use crate::harness::{
    ack_event, at_least_once_subscription, nack_event, new_event, task_with_retry_policy, with_json_member,
};
use crate::support::wait_until;
use crate::worker_fleet::{EXAMPLES, Fleet, named_task, named_task_and_short_tasks};

const SHORT_TIMES: &[(&str, &str)] = &[("AEP_SESSION_IDLE_TIME", "2"), ("AEP_SESSION_RECONNECT_TIME", "0.2")];

#[test]
#[ignore = "needs Python"]
fn the_example_worker_acks_rejects_and_survives_a_restart() {
    let mut fleet = Fleet::start(SHORT_TIMES);
    fleet.spawn_python_worker(&[&format!("{EXAMPLES}/worker.py")]);
    let job = |what: &str| new_event("task.submitted", json!({"do": what}));
    fleet.server.post_from_publisher_session(&[job("sweep"), task_with_retry_policy(json!({"backoff_ms": 0}))]);
    wait_until("the task without a job fails", || fleet.server.fetch_stats_counter("deadLettered") == 1);
    fleet.restart_relay();
    fleet.server.post_from_publisher_session(&[job("mop")]);
    wait_until("the worker returns", || fleet.server.fetch_stats_counter("pending") == 0);
    let mut worker = fleet.workers.remove(0);
    worker.kill().unwrap();
    assert_eq!(worker.wait_with_output().unwrap().stdout, b"working on: sweep\nworking on: mop\n");
    assert_eq!((fleet.server.list_subscriptions().len(), fleet.server.fetch_stats_counter("deadLettered")), (1, 1));
}

#[test]
#[ignore = "needs Python"]
fn a_long_task_runs_once_and_delays_no_other_although_producers_retry_and_share_ids() {
    let mut fleet = Fleet::start(SHORT_TIMES);
    fleet.add_worker();
    let mut tasks = named_task_and_short_tasks("long", 30);
    tasks
        .extend(["a", "b"].map(|name| with_json_member(with_json_member(named_task(name), "id", "1"), "source", name)));
    (0..3).for_each(|_| fleet.server.post_from_publisher_session(&tasks));
    wait_until("the long task starts", || fleet.recorded_task_runs().len() == 1);
    (0..2).for_each(|_| fleet.add_worker());
    wait_until("the late workers do the rest", || fleet.server.fetch_stats_counter("pending") == 1);
    // This also takes longer than the idle time.
    fleet.await_lease_renewals(&tasks[0]);
    fleet.finish_long_tasks();
    fleet.expect_each_task_ran_once(&tasks);
}

#[test]
#[ignore = "needs Python"]
fn a_poison_task_crashes_three_workers_and_is_the_only_dead_letter() {
    let mut fleet = Fleet::start(SHORT_TIMES);
    (0..2).for_each(|_| fleet.add_worker());
    let tasks = named_task_and_short_tasks("poison", 15);
    fleet.server.post_from_publisher_session(&tasks);
    wait_until("the queue is empty", || {
        fleet.workers.retain_mut(|worker| worker.try_wait().unwrap().is_none());
        (fleet.workers.len()..2).for_each(|_| fleet.add_worker());
        (fleet.server.fetch_stats_counter("pending"), fleet.server.fetch_stats_counter("deadLettered")) == (0, 1)
    });
    let (poison, others): (Vec<_>, Vec<_>) =
        fleet.recorded_task_runs().into_iter().partition(|(name, ..)| name == "poison");
    assert_eq!(poison.iter().map(|(_, attempt, _)| *attempt).collect::<Vec<_>>(), [1, 2, 3]);
    assert!(others.len() == 15 && others.iter().all(|(_, attempt, _)| *attempt == 1), "{others:?}");
    assert_eq!(fleet.server.get("/aep/api/dlq").json()["records"][0]["original_event_id"], tasks[0]["id"]);
}

#[test]
#[ignore = "needs Python"]
fn a_rolling_deploy_and_a_relay_restart_repeat_no_task() {
    let mut fleet = Fleet::start(SHORT_TIMES);
    (0..2).for_each(|_| fleet.add_worker());
    let mut tasks = vec![named_task("long1"), named_task("long2")];
    fleet.server.post_from_publisher_session(&tasks);
    wait_until("both workers are busy", || fleet.recorded_task_runs().len() == 2);
    let old = fleet.workers[0].id();
    fleet.signal_worker(0, "TERM");
    fleet.add_worker();
    assert!(fleet.server.terminate().success());
    fleet.restart_relay();
    fleet.server.post_from_publisher_session(from_ref(&tasks[0]));
    tasks.extend(named_task_and_short_tasks("first", 10));
    fleet.server.post_from_publisher_session(&tasks[2..]);
    wait_until("the new worker does the short tasks", || fleet.server.fetch_stats_counter("pending") == 2);
    tasks.push(named_task("long3"));
    tasks.extend(["last1", "last2", "last3"].map(named_task));
    fleet.server.post_from_publisher_session(&tasks[13..]);
    fleet.finish_long_tasks();
    wait_until("the old worker exits", || fleet.workers[0].try_wait().unwrap().is_some());
    assert!(fleet.workers[0].wait().unwrap().success());
    fleet.expect_each_task_ran_once(&tasks);
    assert_eq!(fleet.recorded_task_runs().iter().filter(|(.., process)| *process == old).count(), 1);
}

#[test]
#[ignore = "needs Python"]
fn a_result_that_a_full_queue_rejects_is_posted_again_before_the_ack() {
    let mut fleet = Fleet::start(&[("AEP_SESSION_MAX_PENDING", "2")]);
    fleet.add_worker();
    fleet.server.open_session_and_subscribe(
        "results",
        with_json_member(at_least_once_subscription(), "types", "task.completed"),
    );
    for number in 0..2 {
        fleet.server.post_from_publisher_session(&[named_task(&format!("result{number}"))]);
        wait_until("the task is done", || fleet.server.fetch_stats_counter("acknowledged") == number + 1);
    }
    fleet.server.post_from_publisher_session(&[named_task("result2")]);
    wait_until("the result is rejected twice", || fleet.server.metric_sum("session_queue_full", "") >= 2);
    assert_eq!(fleet.server.fetch_stats_counter("acknowledged"), 2);
    let mut results = crate::harness::Stream::open(&fleet.server, "results");
    for number in 0..3 {
        let result = results.skip_to_event_type("task.completed");
        assert_eq!(result["payload"]["of"], format!("result{number}"));
        fleet.server.post_expecting_accepted("results", &[ack_event(&result)]);
    }
    fleet.expect_each_task_ran_once(&["result0", "result1", "result2"].map(named_task));
}

#[test]
#[ignore = "needs Python"]
fn three_disconnects_of_all_workers_repeat_no_task() {
    let mut fleet = Fleet::start(&[]);
    (0..3).for_each(|_| fleet.add_worker());
    let tasks = ["long1", "long2", "long3"].map(|name| new_event("task.submitted", json!({"do": name})));
    fleet.server.post_from_publisher_session(&tasks);
    wait_until("all workers are busy", || fleet.recorded_task_runs().len() == 3);
    for _ in 0..3 {
        fleet.disconnect_workers();
        wait_until("the streams end", || fleet.open_stream_count() == 0);
        fleet.restore_connections();
        wait_until("the workers reconnect", || fleet.open_stream_count() == 3);
    }
    assert_eq!(fleet.server.metric_sum("session_retries", ""), 0);
    fleet.finish_long_tasks();
    fleet.expect_each_task_ran_once(&tasks);
}

#[test]
#[ignore = "needs Python"]
fn a_worker_that_wakes_up_without_its_lease_abandons_the_task() {
    let mut fleet = Fleet::start(&[]);
    fleet.add_worker();
    fleet.server.post_from_publisher_session(&[named_task("checked")]);
    wait_until("the task starts", || fleet.recorded_task_runs().len() == 1);
    // Without another stream, the frozen worker would get the retry.
    fleet.add_worker();
    wait_until("the other worker connects", || fleet.open_stream_count() == 2);
    fleet.signal_worker(0, "STOP");
    wait_until("the other worker takes over", || fleet.recorded_task_runs().len() == 2);
    fleet.signal_worker(0, "CONT");
    fleet.server.post_from_publisher_session(&[named_task("short")]);
    wait_until("the first worker is free for another task", || fleet.recorded_task_runs().len() == 3);
    assert_eq!(fleet.recorded_task_runs()[2], ("short".to_owned(), 1, fleet.workers[0].id()));
    fleet.finish_long_tasks();
    wait_until("all tasks are done", || fleet.server.fetch_stats_counter("pending") == 0);
    assert_eq!((fleet.recorded_task_runs().len(), fleet.server.fetch_stats_counter("deadLettered")), (3, 0));
}

#[test]
#[ignore = "needs Python"]
fn a_worker_that_gets_the_retry_of_its_running_task_keeps_that_lease() {
    let mut fleet = Fleet::start(&[]);
    fleet.add_worker();
    let task = named_task("long");
    fleet.server.post_from_publisher_session(from_ref(&task));
    wait_until("the task starts", || fleet.recorded_task_runs().len() == 1);
    fleet.server.post_expecting_accepted("worker", &[nack_event(&task, true)]);
    wait_until("the retry is sent", || fleet.server.metric_sum("session_retries", "") == 1);
    fleet.await_lease_renewals(&task);
    fleet.finish_long_tasks();
    fleet.expect_each_task_ran_once(&[task]);
    assert_eq!(fleet.server.metric_sum("session_retries", ""), 1);
}

#[test]
#[ignore = "needs Python"]
fn a_result_or_an_error_that_is_too_large_fails_its_task_and_frees_the_worker() {
    let mut fleet = Fleet::start(&[("AEP_MAX_BODY", "65536")]);
    fleet.add_worker();
    let failing = |name: &str| {
        with_json_member(task_with_retry_policy(json!({"max_attempts": 1})), "payload", json!({"do": name}))
    };
    fleet.server.post_from_publisher_session(&[
        failing("oversized"),
        failing("huge"),
        failing("undecodable"),
        named_task("short"),
    ]);
    wait_until("all tasks end", || {
        (fleet.server.fetch_stats_counter("acknowledged"), fleet.server.fetch_stats_counter("deadLettered")) == (1, 3)
    });
    let letters = fleet.server.get("/aep/api/dlq").json();
    for (index, text) in ["too large", "too large", "UnicodeDecodeError"].into_iter().enumerate() {
        assert!(letters["records"][index]["last_error"]["message"].as_str().unwrap().contains(text), "{letters}");
    }
}

#[test]
#[ignore = "needs Python"]
fn failures_are_printed_and_double_the_pause_until_a_task_succeeds() {
    let mut fleet = Fleet::start(&[]);
    fleet.add_worker_variant("hasty");
    let names = [&["failing"; 8][..], &["short", "failing"]].concat();
    let task =
        |name| with_json_member(task_with_retry_policy(json!({"max_attempts": 1})), "payload", json!({"do": name}));
    for name in names {
        fleet.server.post_from_publisher_session(&[task(name)]);
        wait_until("the task ends", || fleet.server.fetch_stats_counter("pending") == 0);
    }

    fleet.signal_worker(0, "TERM");
    let output = String::from_utf8(fleet.workers.remove(0).wait_with_output().unwrap().stdout).unwrap();
    let pauses: Vec<_> = output.lines().filter_map(|line| line.split_once("pausing ")?.1.strip_suffix(" s")).collect();
    assert_eq!(pauses, ["0.5", "1.0", "2.0", "4.0", "8.0", "16.0", "30.0", "30.0", "0.5"], "{output}");
    assert_eq!(output.matches("\nOSError: the dependency is down\n").count(), 9, "{output}");
}

/// Linux delivers a signal to the thread whose id it was sent to. The main thread's wait is then not interrupted, as
/// when the signal arrives just before that wait begins.
#[cfg(target_os = "linux")]
#[test]
#[ignore = "needs Python"]
fn an_idle_worker_stops_on_a_sigterm_that_does_not_interrupt_its_main_thread() {
    let mut fleet = Fleet::start(&[]);
    fleet.add_worker();
    let main = fleet.workers[0].id().to_string();
    let threads = std::fs::read_dir(format!("/proc/{main}/task")).unwrap();
    let other = threads.map(|thread| thread.unwrap().file_name()).find(|id| *id != *main).unwrap();

    crate::support::program::send_signal(other.to_str().unwrap().parse().unwrap(), "TERM");
    wait_until("the worker exits", || fleet.workers[0].try_wait().unwrap().is_some());
    assert!(fleet.workers[0].wait().unwrap().success());
}

#[test]
#[ignore = "needs Python"]
fn a_pausing_worker_keeps_its_lease_takes_no_task_and_stops_on_sigterm() {
    let mut fleet = Fleet::start(&[]);
    fleet.add_worker_variant("patient");
    let failing = with_json_member(named_task("long"), "payload", json!({"do": "failing"}));
    fleet.server.post_from_publisher_session(&[failing.clone(), named_task("short")]);

    fleet.await_lease_renewals(&failing);
    assert_eq!((fleet.recorded_task_runs().len(), fleet.server.metric_sum("session_retries", "")), (1, 0));

    fleet.signal_worker(0, "TERM");
    wait_until("the worker exits", || fleet.workers[0].try_wait().unwrap().is_some());
    assert_eq!((fleet.recorded_task_runs().len(), fleet.server.fetch_stats_counter("pending")), (1, 2));
}

#[test]
#[ignore = "needs Python"]
fn a_worker_that_rejects_every_task_makes_no_dead_letter() {
    let mut fleet = Fleet::start(&[]);
    (0..4).for_each(|_| fleet.add_worker());
    fleet.server.post_from_publisher_session(&["long"; 4].map(named_task));
    wait_until("the healthy workers are busy", || fleet.recorded_task_runs().len() == 4);
    fleet.add_worker_variant("broken");
    let short =
        || with_json_member(task_with_retry_policy(json!({"backoff_ms": 0})), "payload", json!({"do": "short"}));
    fleet.server.post_from_publisher_session(&[(); 96].map(|()| short()));
    wait_until("the broken worker has had every task", || {
        fleet.recorded_task_runs().iter().filter(|run| run.1 == 1).count() == 100
    });
    fleet.finish_long_tasks();
    wait_until("all tasks end", || fleet.server.fetch_stats_counter("pending") == 0);
    assert_eq!(
        (fleet.server.fetch_stats_counter("acknowledged"), fleet.server.fetch_stats_counter("deadLettered")),
        (100, 0)
    );
}

#[test]
#[ignore = "needs Python"]
fn a_deploy_that_adds_a_type_to_the_filter_runs_every_task_once() {
    let mut fleet = Fleet::start(&[]);
    fleet.add_worker();
    let mut tasks = named_task_and_short_tasks("long", 5);
    fleet.server.post_from_publisher_session(&tasks);
    fleet.add_worker_variant("wider");
    wait_until("the filter changes", || fleet.server.list_subscriptions()[0]["filter"]["types"].is_array());
    // An old worker that reconnects restores its filter, and the new worker corrects that.
    let old_filter =
        with_json_member(fleet.server.list_subscriptions()[0]["filter"].clone(), "types", "task.submitted");
    fleet.server.open_session_and_subscribe("worker", old_filter);
    wait_until("the filter changes back", || fleet.server.list_subscriptions()[0]["filter"]["types"].is_array());
    tasks.extend([named_task("later"), with_json_member(named_task("call"), "type", "tool.call.requested")]);
    fleet.server.post_from_publisher_session(&tasks[6..]);
    fleet.finish_long_tasks();
    fleet.expect_each_task_ran_once(&tasks);
    assert_eq!(fleet.server.list_subscriptions().len(), 1);
}
