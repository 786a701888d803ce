//! Workers of a shared queue that exit, reconnect, freeze or lose their leases (protocol §5).

use std::collections::BTreeSet;
use std::slice::from_ref;

use serde_json::{Value, json};

use crate::harness::{
    Server, Stream, ack_event, at_least_once_subscription, nack_event, new_event, new_task_event,
    run_on_one_and_four_cores, task_with_retry_policy, with_json_member,
};
use crate::support::{Options, wait_until};
use crate::task_leases::{
    expect_no_task, expect_task_attempt, member_of_each_pending_record, open_worker_stream, prefetch_subscription,
    shared_subscription, start_with_subscription_and_stream,
};

/// Closes a stream, and waits until the relay has taken its tasks back.
#[track_caller]
fn close_and_await_lease_release(server: &Server, stream: Stream) {
    drop(stream);
    wait_until("no task is held", || member_of_each_pending_record(server, "next_retry_at").iter().all(Value::is_null));
}

#[test]
fn workers_that_do_one_task_and_exit_turn_no_other_into_a_dead_letter() {
    for filter in [shared_subscription(), prefetch_subscription(1)] {
        let server = Server::start_default();
        server.open_session_and_subscribe("s", filter);
        let tasks = [(); 10].map(|()| task_with_retry_policy(json!({"max_attempts": 1})));
        server.post_from_publisher_session(&tasks);
        for task in &tasks {
            let mut stream = Stream::open(&server, "s");
            expect_task_attempt(&mut stream, task, 1);
            // The worker exits without waiting for the ack's commit, because after 3 s it would get the next task.
            let done = server.fetch_stats_counter("acknowledged") + 1;
            std::thread::scope(|scope| {
                scope.spawn(|| server.post_expecting_accepted("s", &[ack_event(task)]));
                wait_until("the relay has the ack", || server.fetch_stats_counter("acknowledged") == done);
                close_and_await_lease_release(&server, stream);
            });
        }
        assert_eq!((server.fetch_stats_counter("acknowledged"), server.fetch_stats_counter("deadLettered")), (10, 0));
    }
}

#[test]
fn a_new_worker_fills_its_prefetch_with_single_attempt_tasks_also_after_a_restart() {
    let (mut server, mut worker) = start_with_subscription_and_stream(prefetch_subscription(8));
    let tasks = [(); 9].map(|()| task_with_retry_policy(json!({"max_attempts": 1, "ack_timeout_ms": 600_000})));
    server.post_from_publisher_session(&tasks);
    worker.expect_tasks(&tasks[..8]);
    expect_no_task(&server, &mut worker);
    server.crash_and_restart();
    Stream::open(&server, "s").expect_tasks(&tasks[..8]);
}

#[test]
fn a_crash_during_a_workers_second_task_uses_its_only_attempt() {
    let (server, mut worker) = start_with_subscription_and_stream(prefetch_subscription(1));
    let tasks = [(); 2].map(|()| task_with_retry_policy(json!({"max_attempts": 1})));
    server.post_from_publisher_session(&tasks);
    expect_task_attempt(&mut worker, &tasks[0], 1);
    server.post_expecting_accepted("s", &[ack_event(&tasks[0])]);
    expect_task_attempt(&mut worker, &tasks[1], 1);
    let mut other = Stream::open_for_existing_session(&server, "s");
    drop(worker);
    wait_until("the task becomes a dead letter", || server.fetch_stats_counter("deadLettered") == 1);
    expect_no_task(&server, &mut other);
}

#[test]
fn killed_workers_hold_back_no_new_task_of_any_queue() {
    for (limit, killed, max_attempts) in [(8, 1, 3), (8, 1, 2), (1, 20, 2)] {
        let server = Server::start_default();
        server.open_session_and_subscribe("s", with_task_submitted_type(prefetch_subscription(limit)));
        server.open_session_and_subscribe(
            "s",
            with_json_member(prefetch_subscription(limit), "types", "tool.call.requested"),
        );
        let mut workers: Vec<_> = (0..killed + 3).map(|_| Stream::open_at_log_end(&server, "s")).collect();
        let count = workers.len() * limit.div_ceil(3) as usize;
        server.post_from_publisher_session(
            &(0..count).map(|_| task_with_retry_policy(json!({"max_attempts": max_attempts}))).collect::<Vec<_>>(),
        );
        wait_until("all tasks run", || member_of_each_pending_record(&server, "attempts") == vec![1; count]);
        // Progress on two tasks shows that a worker can start a last attempt beside them.
        let report = |id| progress_event(&json!({"id": id}), json!({}));
        server.post_expecting_accepted(
            "s",
            &member_of_each_pending_record(&server, "event_id").into_iter().map(report).collect::<Vec<_>>(),
        );
        workers.truncate(3);
        wait_until("the streams end", || server.metric_sum("connections", "kind=\"sse\"") == 3);
        if limit == 1 {
            workers.extend((0..killed + 10).map(|_| Stream::open_for_existing_session(&server, "s")));
        }
        (0..5).for_each(|_| {
            server.post_from_publisher_session(&[new_task_event(), new_event("tool.call.requested", json!({}))])
        });
        server.open_session("s");
        assert_eq!(member_of_each_pending_record(&server, "attempts")[count..], [1; 10]);
        wait_until("the retries run too", || {
            !member_of_each_pending_record(&server, "next_retry_at").contains(&Value::Null)
        });
    }
}

#[test]
fn a_worker_that_restarts_with_the_same_name_gets_tasks_at_once() {
    for old_stream_stays_open in [false, true] {
        let server = Server::start(|options| _ = options.env("AEP_SESSION_RECONNECT_TIME", 600));
        server.open_session_and_subscribe(
            "s",
            with_json_member(with_json_member(prefetch_subscription(1), "queue", "tasks"), "ack_timeout_ms", 600_000),
        );
        let tasks = [task_with_retry_policy(json!({"max_attempts": 2})), new_task_event()];
        server.post_from_publisher_session(&tasks);
        let mut open = Vec::new();
        for (task, attempt) in [(0, 1), (0, 2), (1, 1)] {
            let mut pod = open_worker_stream(&server, "pod");
            expect_task_attempt(&mut pod, &tasks[task], attempt);
            expect_no_task(&server, &mut pod);
            open.extend(old_stream_stays_open.then_some(pod));
        }
    }
}

#[test]
fn a_worker_that_restarts_on_an_unnamed_queue_gets_its_task_only_after_the_ack_timeout() {
    let server = Server::start_default();
    server.open_session_and_subscribe("s", prefetch_subscription(2));
    let [long, short] = [600_000, 2000].map(|timeout| task_with_retry_policy(json!({"ack_timeout_ms": timeout})));
    let tasks = [long, short.clone()];
    let mut crashed = open_worker_stream(&server, "pod");
    server.post_from_publisher_session(&tasks);
    crashed.expect_tasks(&tasks);

    let mut restarted = open_worker_stream(&server, "pod");

    assert_eq!(restarted.skip_to_event_type("task.submitted")["id"], short["id"]);
    assert_eq!(member_of_each_pending_record(&server, "attempts")[0], 1);
}

#[test]
fn two_reconnects_without_resume_and_a_crash_use_one_attempt_on_an_unnamed_queue() {
    let server = Server::start(|options| _ = options.env("AEP_SESSION_RECONNECT_TIME", "0.1"));
    server.open_session_and_subscribe("s", with_task_submitted_type(prefetch_subscription(1)));
    let sent = task_with_retry_policy(json!({"ack_timeout_ms": 600_000}));
    server.post_from_publisher_session(from_ref(&sent));
    // The replaced streams stay open, so the short reconnect time applies only to the crash.
    let mut streams = vec![open_worker_stream(&server, "worker")];
    expect_task_attempt(&mut streams[0], &sent, 1);
    for _ in 0..2 {
        streams.push(open_worker_stream(&server, "worker"));
        server.post_expecting_accepted("s", &[progress_event(&sent, json!({"worker_id": "worker", "attempt": 1}))]);
    }
    assert_eq!(member_of_each_pending_record(&server, "attempts"), [1]);
    drop(streams);
    expect_task_attempt(&mut open_worker_stream(&server, "other"), &sent, 2);
}

#[test]
fn a_reconnect_without_resume_repeats_no_task_of_an_unnamed_queue_even_across_a_restart() {
    let configure = |options: &mut Options| _ = options.env("AEP_SESSION_RECONNECT_TIME", 600);
    let mut server = Server::start(configure);
    server.open_session_and_subscribe(
        "s",
        with_task_submitted_type(with_json_member(prefetch_subscription(4), "ack_timeout_ms", 600_000)),
    );
    let tasks = [(); 5].map(|()| new_task_event());
    let (running, waiting) = tasks.split_at(4);
    let report = |task| progress_event(task, json!({"worker_id": "worker", "attempt": 1}));
    server.post_from_publisher_session(running);
    open_worker_stream(&server, "worker").expect_tasks(running);
    expect_no_task(&server, &mut open_worker_stream(&server, "worker"));

    assert!(server.terminate().success());
    server.crash_and_restart_with(configure);
    expect_no_task(&server, &mut open_worker_stream(&server, "worker"));
    server.post_expecting_accepted("s", &running.iter().map(report).collect::<Vec<_>>());

    // After progress, the kept tasks fill the worker again.
    let mut worker = open_worker_stream(&server, "worker");
    server.post_expecting_accepted("s", &running.iter().map(report).collect::<Vec<_>>());
    server.post_from_publisher_session(waiting);
    expect_no_task(&server, &mut worker);
    server.post_expecting_accepted("s", &[ack_event(&running[0])]);
    expect_task_attempt(&mut worker, &waiting[0], 1);
    assert_eq!(member_of_each_pending_record(&server, "attempts"), [1; 4]);
}

#[test]
fn a_resuming_worker_gets_only_the_tasks_that_it_lacks_and_uses_no_attempt() {
    let server = Server::start_default();
    server.open_session_and_subscribe("s", with_json_member(prefetch_subscription(2), "ack_timeout_ms", 600_000));
    let tasks = [new_task_event(), new_task_event()];
    server.post_from_publisher_session(&tasks);
    let mut first = open_worker_stream(&server, "w");
    let held = expect_task_attempt(&mut first, &tasks[0], 1)["delivery"]["sequence"].to_string();
    let mut second = Stream::open_with(&server, &[("session_id", "s"), ("worker_id", "w"), ("resume", &held)], &[]);
    expect_task_attempt(&mut second, &tasks[1], 1);
    expect_no_task(&server, &mut second);
    for query in ["worker_id=w&resume=x", "worker_id=w&resume=1,,2"] {
        crate::harness::expect_error_response(
            &server.get(&format!("/aep/events?session_id=s&{query}")),
            400,
            "protocol_error",
        );
    }
}

#[test]
fn a_lone_worker_that_lets_a_task_time_out_gets_the_next() {
    for max_attempts in [1, 3] {
        let server = Server::start_default();
        server.open_session_and_subscribe("s", prefetch_subscription(1));
        let mut worker = open_worker_stream(&server, "lone");
        server.post_from_publisher_session(&[task_with_retry_policy(
            json!({"ack_timeout_ms": 10, "backoff_ms": 0, "max_attempts": max_attempts}),
        )]);
        worker.skip_to_event_type("event.dead_lettered");
        let next = task_with_retry_policy(json!({"max_attempts": max_attempts}));
        server.post_from_publisher_session(from_ref(&next));
        expect_task_attempt(&mut worker, &next, 1);
    }
}

#[test]
fn a_busy_second_queue_does_not_starve_a_task_on_its_last_attempt() {
    for limit in [1, 2] {
        let server = Server::start_default();
        server.open_session_and_subscribe("s", with_task_submitted_type(prefetch_subscription(limit)));
        server.open_session_and_subscribe(
            "s",
            with_json_member(prefetch_subscription(limit), "types", "tool.call.requested"),
        );
        let calls: Vec<_> = (0..limit + 6).map(|_| new_event("tool.call.requested", json!({}))).collect();
        let (earlier, later) = calls.split_at(limit as usize + 2);
        let mut busy = Stream::open(&server, "s");
        server.post_from_publisher_session(earlier);
        // After two answers, the worker is known not to exit after one task.
        (0..2).for_each(|_| {
            server.post_expecting_accepted("s", &[ack_event(&busy.skip_to_event_type("tool.call.requested"))])
        });
        let mut failing = Stream::open_for_existing_session(&server, "s");
        let suspect = task_with_retry_policy(json!({"max_attempts": 2}));
        server.post_from_publisher_session(from_ref(&suspect));
        expect_task_attempt(&mut failing, &suspect, 1);
        drop(failing);
        wait_until("the task is taken back", || {
            member_of_each_pending_record(&server, "next_retry_at").contains(&Value::Null)
        });
        server.post_from_publisher_session(later);
        server.post_expecting_accepted("s", &[ack_event(&earlier[2])]);
        expect_task_attempt(&mut busy, &suspect, 2);
        server.post_expecting_accepted("s", &[ack_event(&suspect)]);
        assert_eq!(busy.skip_to_event_type("tool.call.requested")["id"], later[0]["id"]);
    }
}

#[test]
fn a_crash_uses_an_attempt_of_every_held_task_and_all_are_resent_at_once() {
    let (server, mut stream) = start_with_subscription_and_stream(prefetch_subscription(300));
    let tasks: Vec<_> = (0..300).map(|_| new_task_event()).collect();
    server.post_from_publisher_session(&tasks);
    stream.expect_tasks(&tasks);
    close_and_await_lease_release(&server, stream);
    let mut stream = Stream::open(&server, "s");
    tasks.iter().for_each(|task| _ = expect_task_attempt(&mut stream, task, 2));
}

#[test]
fn a_poison_task_is_isolated_from_parallel_tasks() {
    let server = Server::start_default();
    server.open_session_and_subscribe("s", shared_subscription());
    let tasks: Vec<_> = (0..40).map(|_| new_task_event()).collect();
    server.post_from_publisher_session(&tasks);
    let poison = &tasks[30];
    let mut crashes = 0;
    while server.fetch_stats_counter("deadLettered") == 0 {
        // This worker finishes a task only if the poison does not arrive together with it.
        let mut stream = Stream::open(&server, "s");
        loop {
            let received = stream.skip_to_event_type("task.submitted");
            let records = server.get("/aep/api/pending").json()["records"].clone();
            let is_poisoned = |record: &Value| record["event_id"] == poison["id"] && !record["next_retry_at"].is_null();
            if records.as_array().unwrap().iter().any(is_poisoned) {
                break;
            }
            server.post_expecting_accepted("s", &[ack_event(&received)]);
        }
        close_and_await_lease_release(&server, stream);
        // A dead letter is counted after its commit, and this ack waits for a later one.
        server.post_expecting_accepted("s", &[ack_event(&new_task_event())]);
        crashes += 1;
    }
    assert!(crashes == 3, "{crashes} crashes");
    let letters = server.get("/aep/api/dlq").json();
    assert_eq!((&letters["deadLettered"], &letters["records"][0]["original_event_id"]), (&json!(1), &poison["id"]));
}

#[test]
fn a_named_worker_that_reconnects_in_time_keeps_its_lease() {
    run_on_one_and_four_cores(|cores| {
        let server =
            Server::start(|options| _ = options.env("AEP_CORES", cores).env("AEP_SESSION_RECONNECT_TIME", 600));
        server.open_session_and_subscribe("s", with_task_submitted_type(prefetch_subscription(1)));
        let mut holder = open_worker_stream(&server, "holder");
        let sent = task_with_retry_policy(json!({"max_attempts": 1}));
        server.post_from_publisher_session(from_ref(&sent));
        expect_task_attempt(&mut holder, &sent, 1);
        let mut other = open_worker_stream(&server, "other");
        for _ in 0..4 {
            drop(holder);
            wait_until("the stream ends", || server.metric_sum("connections", "kind=\"sse\"") == 1);
            expect_no_task(&server, &mut other);
            holder = open_worker_stream(&server, "holder");
            expect_no_task(&server, &mut holder);
        }
        server.post_expecting_accepted(
            "s",
            &[progress_event(&sent, json!({"worker_id": "holder", "attempt": 1})), ack_event(&sent)],
        );
        assert_eq!((server.fetch_stats_counter("pending"), server.fetch_stats_counter("deadLettered")), (0, 0));
    });
}

fn progress_event(of: &Value, payload: Value) -> Value {
    with_json_member(new_event("task.progress", payload), "causation_id", of["id"].clone())
}

fn with_task_submitted_type(filter: Value) -> Value {
    with_json_member(filter, "types", "task.submitted")
}

#[test]
fn a_frozen_worker_gets_no_more_tasks_until_it_posts_again() {
    for sign in ["heartbeat", "progress", "ack", "stream"] {
        let server = Server::start_default();
        server.open_session_and_subscribe("s", with_task_submitted_type(prefetch_subscription(1)));
        let mut healthy = open_worker_stream(&server, "healthy");
        let busy = new_task_event();
        server.post_from_publisher_session(from_ref(&busy));
        expect_task_attempt(&mut healthy, &busy, 1);
        let mut frozen = if sign == "ack" {
            Stream::open_for_existing_session(&server, "s")
        } else {
            open_worker_stream(&server, "frozen")
        };
        let tasks = [
            task_with_retry_policy(json!({"ack_timeout_ms": 10, "backoff_ms": 0, "max_attempts": 1})),
            new_task_event(),
        ];
        server.post_from_publisher_session(&tasks);
        expect_task_attempt(&mut frozen, &tasks[0], 1);
        wait_until("the lease runs out", || server.fetch_stats_counter("deadLettered") == 1);
        // Another worker's report on that task says nothing about this one, even if that worker has no stream.
        for other in ["healthy", "disconnected"] {
            server.post_and_read_result_json("s", progress_event(&tasks[0], json!({"worker_id": other})).to_string());
        }
        expect_no_task(&server, &mut frozen);
        assert_eq!(member_of_each_pending_record(&server, "attempts"), [1, 0]);
        match sign {
            "heartbeat" => {
                server.post_expecting_accepted("s", &[new_event("session.heartbeat", json!({"worker_id": "frozen"}))])
            }
            "progress" => _ = server.post_and_read_result_json("s", progress_event(&tasks[0], json!({})).to_string()),
            "ack" => server.post_expecting_accepted("s", &[ack_event(&tasks[0])]),
            _ => frozen = open_worker_stream(&server, "frozen"),
        }
        expect_task_attempt(&mut frozen, &tasks[1], 1);
    }
}

#[test]
fn a_frozen_worker_gets_no_task_on_its_last_attempt_even_if_it_is_the_only_worker() {
    let server = Server::start_default();
    server.open_session_and_subscribe("s", prefetch_subscription(3));
    let mut frozen = open_worker_stream(&server, "frozen");
    let tasks = [(); 3].map(|()| task_with_retry_policy(json!({"ack_timeout_ms": 300, "max_attempts": 2})));
    server.post_from_publisher_session(&tasks);
    frozen.expect_tasks(&tasks);
    wait_until("all leases run out", || {
        member_of_each_pending_record(&server, "next_retry_at") == [const { Value::Null }; 3]
    });
    expect_no_task(&server, &mut frozen);
    let mut healthy = open_worker_stream(&server, "healthy");
    for task in &tasks {
        expect_task_attempt(&mut healthy, task, 2);
        server.post_expecting_accepted("s", &[ack_event(task)]);
    }
}

#[test]
fn progress_on_an_expired_lease_extends_the_deadline_of_the_workers_next_task() {
    let server = Server::start_default();
    server.open_session_and_subscribe("s", with_task_submitted_type(prefetch_subscription(1)));
    let mut worker = open_worker_stream(&server, "slow");
    let [lost, waiting] =
        [10, 600_000].map(|ms| task_with_retry_policy(json!({"ack_timeout_ms": ms, "max_attempts": 1})));
    server.post_from_publisher_session(&[lost.clone(), waiting.clone()]);
    wait_until("the lease runs out", || server.fetch_stats_counter("deadLettered") == 1);
    let report = || {
        server.post_and_read_result_json(
            "s",
            progress_event(&lost, json!({"worker_id": "slow", "attempt": 1})).to_string(),
        )
    };
    report();
    worker.expect_tasks(&[lost.clone(), waiting]);
    let retry_at = || {
        let time = member_of_each_pending_record(&server, "next_retry_at").remove(0);
        time.as_str().unwrap()[.."2026-01-01T12:00:00".len()].to_owned()
    };
    // The listed time is rounded, so one change of its second proves nothing.
    let mut seconds = BTreeSet::new();
    wait_until("the waiting task's timeout moves", || {
        assert!(report()["lost_leases"].is_array());
        seconds.insert(retry_at());
        seconds.len() > 2
    });
}

#[test]
fn the_response_to_progress_on_a_lost_lease_reports_the_loss() {
    let server = Server::start_default();
    server.open_session_and_subscribe("s", with_task_submitted_type(prefetch_subscription(1)));
    let mut first = open_worker_stream(&server, "first");
    let sent = task_with_retry_policy(json!({"backoff_ms": 0}));
    server.post_from_publisher_session(from_ref(&sent));
    expect_task_attempt(&mut first, &sent, 1);
    let is_lost = |session, payload| {
        let outcome = server.post_and_read_result_json(session, progress_event(&sent, payload).to_string());
        assert_eq!(outcome["accepted"], 1, "{outcome}");
        outcome.get("lost_leases").inspect(|lost| assert_eq!(**lost, json!([{"event_index": 0}]))).is_some()
    };
    assert!(!is_lost("s", json!({})) && !is_lost("s", json!({"worker_id": "first", "attempt": 1})));

    let mut second = open_worker_stream(&server, "second");
    server.post_expecting_accepted("s", &[nack_event(&sent, true)]);
    expect_task_attempt(&mut second, &sent, 2);
    assert!(is_lost("s", json!({"attempt": 1})) && is_lost("s", json!({"worker_id": "first"})));
    assert!(!is_lost("s", json!({"worker_id": "second", "attempt": 2})));
    server.post_expecting_accepted("s", &[ack_event(&sent)]);
    assert!(is_lost("s", json!({})));
    assert!(!is_lost("publisher", json!({})), "a session without tracked subscriptions has no leases");

    server.open_session_and_subscribe("plain", with_task_submitted_type(at_least_once_subscription()));
    let mut stream = Stream::open(&server, "plain");
    let brief = task_with_retry_policy(json!({"ack_timeout_ms": 10, "max_attempts": 1}));
    server.post_from_publisher_session(from_ref(&brief));
    stream.skip_to_event_type("event.dead_lettered");
    assert!(
        server.post_and_read_result_json("plain", progress_event(&brief, json!({})).to_string())["lost_leases"]
            .is_array()
    );
}

#[test]
fn a_draining_worker_that_is_killed_uses_the_attempt_of_its_running_task() {
    let server = Server::start_default();
    server.open_session_and_subscribe("s", with_task_submitted_type(prefetch_subscription(2)));
    let mut leaving = open_worker_stream(&server, "leaving");
    let tasks = [new_task_event(), new_task_event()];
    server.post_from_publisher_session(&tasks);
    leaving.expect_tasks(&tasks);
    let drain = new_event("session.heartbeat", json!({"worker_id": "leaving", "draining": true}));
    server.post_expecting_accepted("s", &[drain, progress_event(&tasks[0], json!({}))]);
    close_and_await_lease_release(&server, leaving);
    let mut staying = open_worker_stream(&server, "staying");
    expect_task_attempt(&mut staying, &tasks[0], 2);
    expect_task_attempt(&mut staying, &tasks[1], 1);
}

#[test]
fn tasks_that_fail_twice_in_an_outage_are_not_reserved_for_the_one_unaffected_worker() {
    let (server, mut busy) =
        start_with_subscription_and_stream(with_json_member(prefetch_subscription(1), "ack_timeout_ms", 600_000));
    let long = new_task_event();
    server.post_from_publisher_session(from_ref(&long));
    expect_task_attempt(&mut busy, &long, 1);
    let _workers = ["a", "b", "c", "d"].map(|name| open_worker_stream(&server, name));
    let tasks = [(); 4].map(|()| task_with_retry_policy(json!({"backoff_ms": 0})));
    server.post_from_publisher_session(&tasks);
    for attempt in 1..=2 {
        wait_until("the four tasks run", || member_of_each_pending_record(&server, "attempts")[1..] == [attempt; 4]);
        server.post_expecting_accepted("s", &tasks.each_ref().map(|task| nack_event(task, true)));
    }
    wait_until("the last attempts run", || member_of_each_pending_record(&server, "attempts") == [1, 3, 3, 3, 3]);
}
