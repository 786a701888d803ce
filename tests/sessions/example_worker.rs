//! The unchanged example worker of the manual, with long tasks, poison tasks, full queues, cut streams, deploys and
//! relay restarts.

use std::slice::from_ref;

use serde_json::json;

use crate::client::{ack, event, nack, task_with_retry, tracked_subscription, with_member};
use crate::fleet::{EXAMPLES, Fleet, job, jobs};
use crate::support::wait_until;

const SHORT_TIMES: &[(&str, &str)] = &[("AEP_SESSION_IDLE_TIME", "2"), ("AEP_SESSION_RECONNECT_TIME", "0.2")];

#[test]
#[ignore = "needs Python"]
fn the_example_worker_acks_rejects_and_survives_a_restart() {
    let mut fleet = Fleet::start(SHORT_TIMES);
    fleet.spawn(&[&format!("{EXAMPLES}/worker.py")]);
    let job = |what: &str| event("task.submitted", json!({"do": what}));
    fleet.server.post_as_publisher(&[job("sweep"), task_with_retry(json!({"backoff_ms": 0}))]);
    wait_until("the task without a job fails", || fleet.server.stats_count("deadLettered") == 1);
    fleet.restart_relay();
    fleet.server.post_as_publisher(&[job("mop")]);
    wait_until("the worker returns", || fleet.server.stats_count("pending") == 0);
    let mut worker = fleet.workers.remove(0);
    worker.kill().unwrap();
    assert_eq!(worker.wait_with_output().unwrap().stdout, b"working on: sweep\nworking on: mop\n");
    assert_eq!((fleet.server.subscriptions().len(), fleet.server.stats_count("deadLettered")), (1, 1));
}

#[test]
#[ignore = "needs Python"]
fn a_long_task_runs_once_and_delays_no_other_although_producers_retry_and_share_ids() {
    let mut fleet = Fleet::start(SHORT_TIMES);
    fleet.add_worker();
    let mut tasks = jobs("long", 30);
    tasks.extend(["a", "b"].map(|name| with_member(with_member(job(name), "id", "1"), "source", name)));
    (0..3).for_each(|_| fleet.server.post_as_publisher(&tasks));
    wait_until("the long task starts", || fleet.task_runs().len() == 1);
    (0..2).for_each(|_| fleet.add_worker());
    wait_until("the late workers do the rest", || fleet.server.stats_count("pending") == 1);
    // This also takes longer than the idle time.
    fleet.await_renewals(&tasks[0]);
    fleet.finish_long_tasks();
    fleet.expect_each_task_ran_once(&tasks);
}

#[test]
#[ignore = "needs Python"]
fn a_poison_task_crashes_three_workers_and_is_the_only_dead_letter() {
    let mut fleet = Fleet::start(SHORT_TIMES);
    (0..2).for_each(|_| fleet.add_worker());
    let tasks = jobs("poison", 15);
    fleet.server.post_as_publisher(&tasks);
    wait_until("the queue is empty", || {
        fleet.workers.retain_mut(|worker| worker.try_wait().unwrap().is_none());
        (fleet.workers.len()..2).for_each(|_| fleet.add_worker());
        (fleet.server.stats_count("pending"), fleet.server.stats_count("deadLettered")) == (0, 1)
    });
    let (poison, others): (Vec<_>, Vec<_>) = fleet.task_runs().into_iter().partition(|(name, ..)| name == "poison");
    assert_eq!(poison.iter().map(|(_, attempt, _)| *attempt).collect::<Vec<_>>(), [1, 2, 3]);
    assert!(others.len() == 15 && others.iter().all(|(_, attempt, _)| *attempt == 1), "{others:?}");
    assert_eq!(fleet.server.get("/aep/api/dlq").json()["records"][0]["original_event_id"], tasks[0]["id"]);
}

#[test]
#[ignore = "needs Python"]
fn a_rolling_deploy_and_a_relay_restart_repeat_no_task() {
    let mut fleet = Fleet::start(SHORT_TIMES);
    (0..2).for_each(|_| fleet.add_worker());
    let mut tasks = vec![job("long1"), job("long2")];
    fleet.server.post_as_publisher(&tasks);
    wait_until("both workers are busy", || fleet.task_runs().len() == 2);
    let old = fleet.workers[0].id();
    fleet.signal(0, "TERM");
    fleet.add_worker();
    assert!(fleet.server.terminate().success());
    fleet.restart_relay();
    fleet.server.post_as_publisher(from_ref(&tasks[0]));
    tasks.extend(jobs("first", 10));
    fleet.server.post_as_publisher(&tasks[2..]);
    wait_until("the new worker does the short tasks", || fleet.server.stats_count("pending") == 2);
    tasks.push(job("long3"));
    tasks.extend(["last1", "last2", "last3"].map(job));
    fleet.server.post_as_publisher(&tasks[13..]);
    fleet.finish_long_tasks();
    wait_until("the old worker exits", || fleet.workers[0].try_wait().unwrap().is_some());
    assert!(fleet.workers[0].wait().unwrap().success());
    fleet.expect_each_task_ran_once(&tasks);
    assert_eq!(fleet.task_runs().iter().filter(|(.., process)| *process == old).count(), 1);
}

#[test]
#[ignore = "needs Python"]
fn a_result_that_a_full_queue_rejects_is_posted_again_before_the_ack() {
    let mut fleet = Fleet::start(&[("AEP_SESSION_MAX_PENDING", "2")]);
    fleet.add_worker();
    fleet.server.open_and_subscribe("results", with_member(tracked_subscription(), "types", "task.completed"));
    for number in 0..2 {
        fleet.server.post_as_publisher(&[job(&format!("result{number}"))]);
        wait_until("the task is done", || fleet.server.stats_count("acknowledged") == number + 1);
    }
    fleet.server.post_as_publisher(&[job("result2")]);
    wait_until("the result is rejected twice", || fleet.server.metric("session_queue_full", "") >= 2);
    assert_eq!(fleet.server.stats_count("acknowledged"), 2);
    let mut results = crate::client::Stream::open(&fleet.server, "results");
    for number in 0..3 {
        let result = results.skip_to("task.completed");
        assert_eq!(result["payload"]["of"], format!("result{number}"));
        fleet.server.post_expecting_accepted("results", &[ack(&result)]);
    }
    fleet.expect_each_task_ran_once(&["result0", "result1", "result2"].map(job));
}

#[test]
#[ignore = "needs Python"]
fn three_disconnects_of_all_workers_repeat_no_task() {
    let mut fleet = Fleet::start(&[]);
    (0..3).for_each(|_| fleet.add_worker());
    let tasks = ["long1", "long2", "long3"].map(|name| event("task.submitted", json!({"do": name})));
    fleet.server.post_as_publisher(&tasks);
    wait_until("all workers are busy", || fleet.task_runs().len() == 3);
    for _ in 0..3 {
        fleet.disconnect_workers();
        wait_until("the streams end", || fleet.open_stream_count() == 0);
        fleet.restore_connections();
        wait_until("the workers reconnect", || fleet.open_stream_count() == 3);
    }
    assert_eq!(fleet.server.metric("session_retries", ""), 0);
    fleet.finish_long_tasks();
    fleet.expect_each_task_ran_once(&tasks);
}

#[test]
#[ignore = "needs Python"]
fn a_worker_that_wakes_up_without_its_lease_abandons_the_task() {
    let mut fleet = Fleet::start(&[]);
    fleet.add_worker();
    fleet.server.post_as_publisher(&[job("checked")]);
    wait_until("the task starts", || fleet.task_runs().len() == 1);
    // Without another stream, the frozen worker would get the retry.
    fleet.add_worker();
    wait_until("the other worker connects", || fleet.open_stream_count() == 2);
    fleet.signal(0, "STOP");
    wait_until("the other worker takes over", || fleet.task_runs().len() == 2);
    fleet.signal(0, "CONT");
    fleet.server.post_as_publisher(&[job("short")]);
    wait_until("the first worker is free for another task", || fleet.task_runs().len() == 3);
    assert_eq!(fleet.task_runs()[2], ("short".to_owned(), 1, fleet.workers[0].id()));
    fleet.finish_long_tasks();
    wait_until("all tasks are done", || fleet.server.stats_count("pending") == 0);
    assert_eq!((fleet.task_runs().len(), fleet.server.stats_count("deadLettered")), (3, 0));
}

#[test]
#[ignore = "needs Python"]
fn a_worker_that_gets_the_retry_of_its_running_task_keeps_that_lease() {
    let mut fleet = Fleet::start(&[]);
    fleet.add_worker();
    let task = job("long");
    fleet.server.post_as_publisher(from_ref(&task));
    wait_until("the task starts", || fleet.task_runs().len() == 1);
    fleet.server.post_expecting_accepted("worker", &[nack(&task, true)]);
    wait_until("the retry is sent", || fleet.server.metric("session_retries", "") == 1);
    fleet.await_renewals(&task);
    fleet.finish_long_tasks();
    fleet.expect_each_task_ran_once(&[task]);
    assert_eq!(fleet.server.metric("session_retries", ""), 1);
}

#[test]
#[ignore = "needs Python"]
fn a_result_or_an_error_that_is_too_large_fails_its_task_and_frees_the_worker() {
    let mut fleet = Fleet::start(&[("AEP_MAX_BODY", "65536")]);
    fleet.add_worker();
    let failing = |name: &str| with_member(task_with_retry(json!({"max_attempts": 1})), "payload", json!({"do": name}));
    fleet.server.post_as_publisher(&[failing("oversized"), failing("huge"), failing("undecodable"), job("short")]);
    wait_until("all tasks end", || {
        (fleet.server.stats_count("acknowledged"), fleet.server.stats_count("deadLettered")) == (1, 3)
    });
    let letters = fleet.server.get("/aep/api/dlq").json();
    for (index, text) in ["too large", "too large", "UnicodeDecodeError"].into_iter().enumerate() {
        assert!(letters["records"][index]["last_error"]["message"].as_str().unwrap().contains(text), "{letters}");
    }
}

#[test]
#[ignore = "needs Python"]
fn a_worker_that_rejects_every_task_makes_no_dead_letter() {
    let mut fleet = Fleet::start(&[]);
    (0..4).for_each(|_| fleet.add_worker());
    fleet.server.post_as_publisher(&["long"; 4].map(job));
    wait_until("the healthy workers are busy", || fleet.task_runs().len() == 4);
    fleet.add_worker_variant("broken");
    let short = || with_member(task_with_retry(json!({"backoff_ms": 0})), "payload", json!({"do": "short"}));
    fleet.server.post_as_publisher(&[(); 96].map(|()| short()));
    wait_until("the broken worker has had every task", || {
        fleet.task_runs().iter().filter(|run| run.1 == 1).count() == 100
    });
    fleet.finish_long_tasks();
    wait_until("all tasks end", || fleet.server.stats_count("pending") == 0);
    assert_eq!((fleet.server.stats_count("acknowledged"), fleet.server.stats_count("deadLettered")), (100, 0));
}

#[test]
#[ignore = "needs Python"]
fn a_deploy_that_adds_a_type_to_the_filter_runs_every_task_once() {
    let mut fleet = Fleet::start(&[]);
    fleet.add_worker();
    let mut tasks = jobs("long", 5);
    fleet.server.post_as_publisher(&tasks);
    fleet.add_worker_variant("wider");
    wait_until("the filter changes", || fleet.server.subscriptions()[0]["filter"]["types"].is_array());
    // An old worker that reconnects restores its filter, and the new worker corrects that.
    let old_filter = with_member(fleet.server.subscriptions()[0]["filter"].clone(), "types", "task.submitted");
    fleet.server.open_and_subscribe("worker", old_filter);
    wait_until("the filter changes back", || fleet.server.subscriptions()[0]["filter"]["types"].is_array());
    tasks.extend([job("later"), with_member(job("call"), "type", "tool.call.requested")]);
    fleet.server.post_as_publisher(&tasks[6..]);
    fleet.finish_long_tasks();
    fleet.expect_each_task_ran_once(&tasks);
    assert_eq!(fleet.server.subscriptions().len(), 1);
}
