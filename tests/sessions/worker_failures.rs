//! Workers of a shared queue that exit, reconnect, freeze or lose their leases (contract §5).

use std::collections::BTreeSet;
use std::slice::from_ref;

use serde_json::{Value, json};

use crate::client::{Server, Stream, ack, event, nack, on_cores, task, task_with, tracked, with};
use crate::leases::{expect_attempt, expect_no_task, named, pending, prefetch, queue, shared};
use crate::support::{Options, wait_until};

/// Closes a stream, and waits until the relay has taken its tasks back.
#[track_caller]
fn exit(server: &Server, stream: Stream) {
    drop(stream);
    wait_until("no task is held", || pending(server, "next_retry_at").iter().all(Value::is_null));
}

#[test]
fn workers_that_do_one_task_and_exit_turn_no_other_into_a_dead_letter() {
    for filter in [shared(), prefetch(1)] {
        let server = Server::plain();
        server.enrol("s", filter);
        let tasks = [(); 10].map(|()| task_with(json!({"max_attempts": 1})));
        server.submit(&tasks);
        for task in &tasks {
            let mut stream = Stream::open(&server, "s");
            expect_attempt(&mut stream, task, 1);
            // The worker exits without waiting for the ack's commit, because after 3 s it would get the next task.
            let done = server.stat("acknowledged") + 1;
            std::thread::scope(|scope| {
                scope.spawn(|| server.accept("s", &[ack(task)]));
                wait_until("the relay has the ack", || server.stat("acknowledged") == done);
                exit(&server, stream);
            });
        }
        assert_eq!((server.stat("acknowledged"), server.stat("deadLettered")), (10, 0));
    }
}

#[test]
fn a_new_worker_fills_its_prefetch_with_single_attempt_tasks_also_after_a_restart() {
    let (mut server, mut worker) = queue(prefetch(8));
    let tasks = [(); 9].map(|()| task_with(json!({"max_attempts": 1, "ack_timeout_ms": 600_000})));
    server.submit(&tasks);
    worker.expect_tasks(&tasks[..8]);
    expect_no_task(&server, &mut worker);
    server.crash();
    Stream::open(&server, "s").expect_tasks(&tasks[..8]);
}

#[test]
fn a_crash_during_a_workers_second_task_uses_its_only_attempt() {
    let (server, mut worker) = queue(prefetch(1));
    let tasks = [(); 2].map(|()| task_with(json!({"max_attempts": 1})));
    server.submit(&tasks);
    expect_attempt(&mut worker, &tasks[0], 1);
    server.accept("s", &[ack(&tasks[0])]);
    expect_attempt(&mut worker, &tasks[1], 1);
    let mut other = Stream::join(&server, "s");
    drop(worker);
    wait_until("the task becomes a dead letter", || server.stat("deadLettered") == 1);
    expect_no_task(&server, &mut other);
}

#[test]
fn killed_workers_hold_back_no_new_task_of_any_queue() {
    for (limit, killed, max_attempts) in [(8, 1, 3), (8, 1, 2), (1, 20, 2)] {
        let server = Server::plain();
        server.enrol("s", submitted(prefetch(limit)));
        server.enrol("s", with(prefetch(limit), "types", "tool.call.requested"));
        let mut workers: Vec<_> = (0..killed + 3).map(|_| Stream::join_or_first(&server, "s")).collect();
        let count = workers.len() * limit.div_ceil(3) as usize;
        server.submit(&(0..count).map(|_| task_with(json!({"max_attempts": max_attempts}))).collect::<Vec<_>>());
        wait_until("all tasks run", || pending(&server, "attempts") == vec![1; count]);
        // Progress on two tasks shows that a worker can start a last attempt beside them.
        let report = |id| progress(&json!({"id": id}), json!({}));
        server.accept("s", &pending(&server, "event_id").into_iter().map(report).collect::<Vec<_>>());
        workers.truncate(3);
        wait_until("the streams end", || server.metric("connections", "kind=\"sse\"") == 3);
        if limit == 1 {
            workers.extend((0..killed + 10).map(|_| Stream::join(&server, "s")));
        }
        (0..5).for_each(|_| server.submit(&[task(), event("tool.call.requested", json!({}))]));
        server.open("s");
        assert_eq!(pending(&server, "attempts")[count..], [1; 10]);
        wait_until("the retries run too", || !pending(&server, "next_retry_at").contains(&Value::Null));
    }
}

#[test]
fn a_worker_that_restarts_under_its_name_goes_on_at_once() {
    for old_stream_stays_open in [false, true] {
        let server = Server::start(|options| _ = options.env("AEP_SESSION_RECONNECT_TIME", 600));
        server.enrol("s", with(with(prefetch(1), "queue", "tasks"), "ack_timeout_ms", 600_000));
        let tasks = [task_with(json!({"max_attempts": 2})), task()];
        server.submit(&tasks);
        let mut open = Vec::new();
        for (task, attempt) in [(0, 1), (0, 2), (1, 1)] {
            let mut pod = named(&server, "pod");
            expect_attempt(&mut pod, &tasks[task], attempt);
            expect_no_task(&server, &mut pod);
            open.extend(old_stream_stays_open.then_some(pod));
        }
    }
}

#[test]
fn two_reconnects_without_resume_and_a_crash_use_one_attempt_on_an_unnamed_queue() {
    let server = Server::start(|options| _ = options.env("AEP_SESSION_RECONNECT_TIME", "0.1"));
    server.enrol("s", submitted(prefetch(1)));
    let sent = task_with(json!({"ack_timeout_ms": 600_000}));
    server.submit(from_ref(&sent));
    // The replaced streams stay open, so the short reconnect time applies only to the crash.
    let mut streams = vec![named(&server, "worker")];
    expect_attempt(&mut streams[0], &sent, 1);
    for _ in 0..2 {
        streams.push(named(&server, "worker"));
        server.accept("s", &[progress(&sent, json!({"worker_id": "worker", "attempt": 1}))]);
    }
    assert_eq!(pending(&server, "attempts"), [1]);
    drop(streams);
    expect_attempt(&mut named(&server, "other"), &sent, 2);
}

#[test]
fn a_reconnect_without_resume_repeats_no_task_of_an_unnamed_queue_even_across_a_restart() {
    let configure = |options: &mut Options| _ = options.env("AEP_SESSION_RECONNECT_TIME", 600);
    let mut server = Server::start(configure);
    server.enrol("s", submitted(with(prefetch(4), "ack_timeout_ms", 600_000)));
    let tasks = [(); 5].map(|()| task());
    let (running, waiting) = tasks.split_at(4);
    let report = |task| progress(task, json!({"worker_id": "worker", "attempt": 1}));
    server.submit(running);
    named(&server, "worker").expect_tasks(running);
    expect_no_task(&server, &mut named(&server, "worker"));

    assert!(server.term().success());
    server.crash_into(configure);
    expect_no_task(&server, &mut named(&server, "worker"));
    server.accept("s", &running.iter().map(report).collect::<Vec<_>>());

    // After progress, the kept tasks fill the worker again.
    let mut worker = named(&server, "worker");
    server.accept("s", &running.iter().map(report).collect::<Vec<_>>());
    server.submit(waiting);
    expect_no_task(&server, &mut worker);
    server.accept("s", &[ack(&running[0])]);
    expect_attempt(&mut worker, &waiting[0], 1);
    assert_eq!(pending(&server, "attempts"), [1; 4]);
}

#[test]
fn a_resuming_worker_gets_only_the_tasks_that_it_lacks_and_uses_no_attempt() {
    let server = Server::plain();
    server.enrol("s", with(prefetch(2), "ack_timeout_ms", 600_000));
    let tasks = [task(), task()];
    server.submit(&tasks);
    let mut first = named(&server, "w");
    let held = expect_attempt(&mut first, &tasks[0], 1)["delivery"]["sequence"].to_string();
    let mut second = Stream::with(&server, &[("session_id", "s"), ("worker_id", "w"), ("resume", &held)], &[]);
    expect_attempt(&mut second, &tasks[1], 1);
    expect_no_task(&server, &mut second);
    for query in ["worker_id=w&resume=x", "worker_id=w&resume=1,,2"] {
        crate::client::refused(&server.get(&format!("/aep/events?session_id=s&{query}")), 400, "protocol_error");
    }
}

#[test]
fn a_lone_worker_that_lets_a_task_time_out_gets_the_next() {
    for max_attempts in [1, 3] {
        let server = Server::plain();
        server.enrol("s", prefetch(1));
        let mut worker = named(&server, "lone");
        server.submit(&[task_with(json!({"ack_timeout_ms": 10, "backoff_ms": 0, "max_attempts": max_attempts}))]);
        worker.skip_to("event.dead_lettered");
        let next = task_with(json!({"max_attempts": max_attempts}));
        server.submit(from_ref(&next));
        expect_attempt(&mut worker, &next, 1);
    }
}

#[test]
fn a_busy_second_queue_does_not_starve_a_last_attempt() {
    for limit in [1, 2] {
        let server = Server::plain();
        server.enrol("s", submitted(prefetch(limit)));
        server.enrol("s", with(prefetch(limit), "types", "tool.call.requested"));
        let calls: Vec<_> = (0..limit + 6).map(|_| event("tool.call.requested", json!({}))).collect();
        let (earlier, later) = calls.split_at(limit as usize + 2);
        let mut busy = Stream::open(&server, "s");
        server.submit(earlier);
        // After two answers, the worker is known not to exit after one task.
        (0..2).for_each(|_| server.accept("s", &[ack(&busy.skip_to("tool.call.requested"))]));
        let mut failing = Stream::join(&server, "s");
        let suspect = task_with(json!({"max_attempts": 2}));
        server.submit(from_ref(&suspect));
        expect_attempt(&mut failing, &suspect, 1);
        drop(failing);
        wait_until("the task is taken back", || pending(&server, "next_retry_at").contains(&Value::Null));
        server.submit(later);
        server.accept("s", &[ack(&earlier[2])]);
        expect_attempt(&mut busy, &suspect, 2);
        server.accept("s", &[ack(&suspect)]);
        assert_eq!(busy.skip_to("tool.call.requested")["id"], later[0]["id"]);
    }
}

#[test]
fn a_crash_uses_an_attempt_of_every_held_task_and_all_are_resent_at_once() {
    let (server, mut stream) = queue(prefetch(300));
    let tasks: Vec<_> = (0..300).map(|_| task()).collect();
    server.submit(&tasks);
    stream.expect_tasks(&tasks);
    exit(&server, stream);
    let mut stream = Stream::open(&server, "s");
    tasks.iter().for_each(|task| _ = expect_attempt(&mut stream, task, 2));
}

#[test]
fn a_poison_task_among_parallel_ones_is_found() {
    let server = Server::plain();
    server.enrol("s", shared());
    let tasks: Vec<_> = (0..40).map(|_| task()).collect();
    server.submit(&tasks);
    let poison = &tasks[30];
    let mut crashes = 0;
    while server.stat("deadLettered") == 0 {
        // This worker finishes a task only if the poison does not arrive together with it.
        let mut stream = Stream::open(&server, "s");
        loop {
            let received = stream.skip_to("task.submitted");
            let records = server.get("/aep/api/pending").json()["records"].clone();
            let is_poisoned = |record: &Value| record["event_id"] == poison["id"] && !record["next_retry_at"].is_null();
            if records.as_array().unwrap().iter().any(is_poisoned) {
                break;
            }
            server.accept("s", &[ack(&received)]);
        }
        exit(&server, stream);
        // A dead letter is counted after its commit, and this ack waits for a later one.
        server.accept("s", &[ack(&task())]);
        crashes += 1;
    }
    assert!(crashes == 3, "{crashes} crashes");
    let letters = server.get("/aep/api/dlq").json();
    assert_eq!((&letters["deadLettered"], &letters["records"][0]["original_event_id"]), (&json!(1), &poison["id"]));
}

#[test]
fn a_named_worker_that_reconnects_in_time_keeps_its_lease() {
    on_cores(|cores| {
        let server =
            Server::start(|options| _ = options.env("AEP_CORES", cores).env("AEP_SESSION_RECONNECT_TIME", 600));
        server.enrol("s", submitted(prefetch(1)));
        let mut holder = named(&server, "holder");
        let sent = task_with(json!({"max_attempts": 1}));
        server.submit(from_ref(&sent));
        expect_attempt(&mut holder, &sent, 1);
        let mut other = named(&server, "other");
        for _ in 0..4 {
            drop(holder);
            wait_until("the stream ends", || server.metric("connections", "kind=\"sse\"") == 1);
            expect_no_task(&server, &mut other);
            holder = named(&server, "holder");
            expect_no_task(&server, &mut holder);
        }
        server.accept("s", &[progress(&sent, json!({"worker_id": "holder", "attempt": 1})), ack(&sent)]);
        assert_eq!((server.stat("pending"), server.stat("deadLettered")), (0, 0));
    });
}

fn progress(of: &Value, payload: Value) -> Value {
    with(event("task.progress", payload), "causation_id", of["id"].clone())
}

fn submitted(filter: Value) -> Value {
    with(filter, "types", "task.submitted")
}

#[test]
fn a_frozen_worker_gets_nothing_more_until_it_shows_life() {
    for sign in ["heartbeat", "progress", "ack", "stream"] {
        let server = Server::plain();
        server.enrol("s", submitted(prefetch(1)));
        let mut healthy = named(&server, "healthy");
        let busy = task();
        server.submit(from_ref(&busy));
        expect_attempt(&mut healthy, &busy, 1);
        let mut frozen = if sign == "ack" { Stream::join(&server, "s") } else { named(&server, "frozen") };
        let tasks = [task_with(json!({"ack_timeout_ms": 10, "backoff_ms": 0, "max_attempts": 1})), task()];
        server.submit(&tasks);
        expect_attempt(&mut frozen, &tasks[0], 1);
        wait_until("the lease runs out", || server.stat("deadLettered") == 1);
        // Another worker's report on that task says nothing about this one, even if that worker has no stream.
        for other in ["healthy", "disconnected"] {
            server.outcome("s", progress(&tasks[0], json!({"worker_id": other})).to_string());
        }
        expect_no_task(&server, &mut frozen);
        assert_eq!(pending(&server, "attempts"), [1, 0]);
        match sign {
            "heartbeat" => server.accept("s", &[event("session.heartbeat", json!({"worker_id": "frozen"}))]),
            "progress" => _ = server.outcome("s", progress(&tasks[0], json!({})).to_string()),
            "ack" => server.accept("s", &[ack(&tasks[0])]),
            _ => frozen = named(&server, "frozen"),
        }
        expect_attempt(&mut frozen, &tasks[1], 1);
    }
}

#[test]
fn a_frozen_worker_gets_no_last_attempts_even_if_it_is_alone() {
    let server = Server::plain();
    server.enrol("s", prefetch(3));
    let mut frozen = named(&server, "frozen");
    let tasks = [(); 3].map(|()| task_with(json!({"ack_timeout_ms": 300, "max_attempts": 2})));
    server.submit(&tasks);
    frozen.expect_tasks(&tasks);
    wait_until("all leases run out", || pending(&server, "next_retry_at") == [const { Value::Null }; 3]);
    expect_no_task(&server, &mut frozen);
    let mut healthy = named(&server, "healthy");
    for task in &tasks {
        expect_attempt(&mut healthy, task, 2);
        server.accept("s", &[ack(task)]);
    }
}

#[test]
fn progress_on_a_lost_lease_renews_the_task_that_waits_behind_it() {
    let server = Server::plain();
    server.enrol("s", submitted(prefetch(1)));
    let mut worker = named(&server, "slow");
    let [lost, waiting] = [10, 600_000].map(|ms| task_with(json!({"ack_timeout_ms": ms, "max_attempts": 1})));
    server.submit(&[lost.clone(), waiting.clone()]);
    wait_until("the lease runs out", || server.stat("deadLettered") == 1);
    let report = || server.outcome("s", progress(&lost, json!({"worker_id": "slow", "attempt": 1})).to_string());
    report();
    worker.expect_tasks(&[lost.clone(), waiting]);
    let retry_at = || {
        let time = pending(&server, "next_retry_at").remove(0);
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
fn progress_on_a_lost_lease_is_reported() {
    let server = Server::plain();
    server.enrol("s", submitted(prefetch(1)));
    let mut first = named(&server, "first");
    let sent = task_with(json!({"backoff_ms": 0}));
    server.submit(from_ref(&sent));
    expect_attempt(&mut first, &sent, 1);
    let is_lost = |session, payload| {
        let outcome = server.outcome(session, progress(&sent, payload).to_string());
        assert_eq!(outcome["accepted"], 1, "{outcome}");
        outcome.get("lost_leases").inspect(|lost| assert_eq!(**lost, json!([{"event_index": 0}]))).is_some()
    };
    assert!(!is_lost("s", json!({})) && !is_lost("s", json!({"worker_id": "first", "attempt": 1})));

    let mut second = named(&server, "second");
    server.accept("s", &[nack(&sent, true)]);
    expect_attempt(&mut second, &sent, 2);
    assert!(is_lost("s", json!({"attempt": 1})) && is_lost("s", json!({"worker_id": "first"})));
    assert!(!is_lost("s", json!({"worker_id": "second", "attempt": 2})));
    server.accept("s", &[ack(&sent)]);
    assert!(is_lost("s", json!({})));
    assert!(!is_lost("publisher", json!({})), "a session without tracked subscriptions has no leases");

    server.enrol("plain", submitted(tracked()));
    let mut stream = Stream::open(&server, "plain");
    let brief = task_with(json!({"ack_timeout_ms": 10, "max_attempts": 1}));
    server.submit(from_ref(&brief));
    stream.skip_to("event.dead_lettered");
    assert!(server.outcome("plain", progress(&brief, json!({})).to_string())["lost_leases"].is_array());
}

#[test]
fn a_draining_worker_that_is_killed_uses_the_attempt_of_its_running_task() {
    let server = Server::plain();
    server.enrol("s", submitted(prefetch(2)));
    let mut leaving = named(&server, "leaving");
    let tasks = [task(), task()];
    server.submit(&tasks);
    leaving.expect_tasks(&tasks);
    let drain = event("session.heartbeat", json!({"worker_id": "leaving", "draining": true}));
    server.accept("s", &[drain, progress(&tasks[0], json!({}))]);
    exit(&server, leaving);
    let mut staying = named(&server, "staying");
    expect_attempt(&mut staying, &tasks[0], 2);
    expect_attempt(&mut staying, &tasks[1], 1);
}

#[test]
fn tasks_that_fail_twice_in_an_outage_do_not_wait_for_the_only_worker_that_missed_it() {
    let (server, mut busy) = queue(with(prefetch(1), "ack_timeout_ms", 600_000));
    let long = task();
    server.submit(from_ref(&long));
    expect_attempt(&mut busy, &long, 1);
    let _workers = ["a", "b", "c", "d"].map(|name| named(&server, name));
    let tasks = [(); 4].map(|()| task_with(json!({"backoff_ms": 0})));
    server.submit(&tasks);
    for attempt in 1..=2 {
        wait_until("the four tasks run", || pending(&server, "attempts")[1..] == [attempt; 4]);
        server.accept("s", &tasks.each_ref().map(|task| nack(task, true)));
    }
    wait_until("the last attempts run", || pending(&server, "attempts") == [1, 3, 3, 3, 3]);
}
