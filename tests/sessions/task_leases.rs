//! A worker's lease on a task: progress, `prefetch`, failures, draining and changed options (protocol §5).

use std::collections::BTreeSet;
use std::slice::from_ref;

use serde_json::{Value, json};

use crate::harness::{
    Server, Stream, ack_event, at_least_once_subscription, expect_error_response, nack_event, new_event,
    new_task_event, run_on_one_and_four_cores, task_with_retry_policy, to_ndjson, with_json_member,
};
use crate::support::wait_until;

pub fn shared_subscription() -> Value {
    with_json_member(at_least_once_subscription(), "distribution", "shared")
}

pub fn prefetch_subscription(count: u32) -> Value {
    with_json_member(at_least_once_subscription(), "prefetch", count)
}

/// Returns a relay whose session `s` has this subscription, and the session's first stream.
pub fn start_with_subscription_and_stream(filter: Value) -> (Server, Stream) {
    let server = Server::start_default();
    let mut stream = Stream::open_for_new_session(&server, "s");
    server.subscribe("s", &mut stream, filter);
    (server, stream)
}

pub fn open_worker_stream(server: &Server, name: &str) -> Stream {
    let mut stream = Stream::open_with(server, &[("session_id", "s"), ("worker_id", name)], &[]);
    stream.skip_to_event_type("session.ready");
    stream
}

pub fn member_of_each_pending_record(server: &Server, member: &str) -> Vec<Value> {
    let pending = server.get("/aep/api/pending").json();
    pending["records"].as_array().unwrap().iter().map(|record| record[member].clone()).collect()
}

#[track_caller]
pub fn expect_task_attempt(stream: &mut Stream, task: &Value, attempt: u32) -> Value {
    let received = stream.skip_to_event_type("task.submitted");
    assert_eq!((&received["id"], &received["delivery"]["attempt"]), (&task["id"], &json!(attempt)));
    received
}

/// Checks that the stream is sent no task, by posting an event that must come first.
#[track_caller]
pub fn expect_no_task(server: &Server, stream: &mut Stream) {
    // The relay sends due tasks at the end of the iteration in which it answers a request.
    server.open_session("s");
    let mark = new_event("tool.call.started", json!({}));
    server.post_expecting_accepted("s", from_ref(&mark));
    loop {
        let crate::harness::StreamMessage::Event { data, .. } = stream.expect_message() else { continue };
        let received: Value = serde_json::from_str(&data).unwrap();
        assert_ne!(received["type"], "task.submitted", "{received}");
        if received["id"] == mark["id"] {
            return;
        }
    }
}

#[test]
fn progress_extends_the_deadlines_of_its_task_and_of_later_tasks() {
    let submitted = |filter| with_json_member(filter, "types", "task.submitted");
    for filter in [at_least_once_subscription(), shared_subscription(), prefetch_subscription(3)].map(submitted) {
        let (server, mut stream) = start_with_subscription_and_stream(filter);
        let tasks = [new_task_event(), with_json_member(new_task_event(), "task_id", "job-7"), new_task_event()];
        server.post_from_publisher_session(&tasks);
        stream.expect_tasks(&tasks);
        for (member, name) in [("causation_id", &tasks[1]["id"]), ("task_id", &json!("job-7"))] {
            let deadlines = || {
                member_of_each_pending_record(&server, "next_retry_at").iter().map(parse_unix_ms).collect::<Vec<_>>()
            };
            let before = deadlines();
            let mut moved = Vec::new();
            wait_until("the deadline moves", || {
                server.post_expecting_accepted(
                    "s",
                    &[with_json_member(new_event("task.progress", json!({})), member, name.clone())],
                );
                moved = deadlines().iter().zip(&before).map(|(after, before)| after.saturating_sub(*before)).collect();
                moved[1] >= 200
            });
            assert!(moved[0] < 100 && moved[2] >= 100, "{moved:?}");
        }
    }
}

#[test]
fn a_batch_of_progress_renews_leases_and_reaches_every_watching_session_in_order() {
    // Each report renews all held tasks, so with 100 of them the relay's work limit ends a batch early.
    for held in [1, 100] {
        run_on_one_and_four_cores(|cores| {
            let server = Server::start(|options| _ = options.env("AEP_CORES", cores));
            server.open_session_and_subscribe(
                "s",
                with_json_member(prefetch_subscription(held), "types", "task.submitted"),
            );
            let mut worker = open_worker_stream(&server, "worker");
            let tasks: Vec<Value> =
                (0..held).map(|_| task_with_retry_policy(json!({"ack_timeout_ms": 600_000}))).collect();
            server.post_from_publisher_session(&tasks);
            tasks.iter().for_each(|task| _ = expect_task_attempt(&mut worker, task, 1));

            // The rare topic first appears late in a batch, so that ending the batch early drops its watchers.
            let topic = |index: usize| if index % 50 == 40 { "rare" } else { "common" };
            let watch = |index: usize| {
                let name = format!("watcher-{index}");
                let topic = ["common", "rare"][index % 2];
                let mut stream = Stream::open_for_new_session(&server, &name);
                server.subscribe(&name, &mut stream, json!({"topic": topic}));
                (stream, topic)
            };
            let watchers: Vec<_> = (0..24).map(watch).collect();
            let is_lost = |index: &usize| index % 7 == 3;
            let report = |index: usize| {
                let payload = json!({"worker_id": if is_lost(&index) { "stranger" } else { "worker" }, "attempt": 1});
                let report =
                    with_json_member(new_event("task.progress", payload), "causation_id", tasks[0]["id"].clone());
                with_json_member(report, "topic", topic(index))
            };
            let reports: Vec<Value> = (0..150).map(report).collect();
            let deadline = || parse_unix_ms(&member_of_each_pending_record(&server, "next_retry_at")[0]);
            let before = deadline();
            std::thread::sleep(std::time::Duration::from_millis(200));

            let outcome = server.post_and_read_result_json("s", to_ndjson(&reports));
            let lost: Vec<_> = (0..150).filter(is_lost).map(|index| json!({"event_index": index})).collect();
            assert_eq!((&outcome["accepted"], &outcome["lost_leases"]), (&json!(150), &json!(lost)));
            assert!(deadline() >= before + 100);
            for (mut stream, topic) in watchers {
                for (sequence, report) in (3..).zip(reports.iter().filter(|report| report["topic"] == topic)) {
                    let received = stream.expect_event("task.progress");
                    assert_eq!((&received["id"], &received["delivery"]["sequence"]), (&report["id"], &json!(sequence)));
                }
            }
            let listed = server.list_subscriptions().into_iter().filter(|one| one["session_id"] != "s");
            let last: BTreeSet<_> = listed.map(|one| one["last_sequence"].as_u64()).collect();
            assert_eq!(last, BTreeSet::from([Some(2 + 3), Some(2 + 147)]));
        });
    }
}

fn parse_unix_ms(time: &Value) -> u128 {
    humantime::parse_rfc3339(time.as_str().unwrap()).unwrap().duration_since(std::time::UNIX_EPOCH).unwrap().as_millis()
}

#[test]
fn a_subscription_sets_the_ack_timeout_unless_the_event_has_its_own() {
    let (server, mut stream) =
        start_with_subscription_and_stream(with_json_member(at_least_once_subscription(), "ack_timeout_ms", 20));
    let tasks =
        [task_with_retry_policy(json!({"ack_timeout_ms": 30_000})), task_with_retry_policy(json!({"backoff_ms": 0}))];
    server.post_from_publisher_session(&tasks);
    assert_eq!(expect_task_attempt(&mut stream, &tasks[0], 1)["delivery"]["ack_timeout_ms"], 30_000);
    for attempt in 1..=3 {
        assert_eq!(expect_task_attempt(&mut stream, &tasks[1], attempt)["delivery"]["ack_timeout_ms"], 20);
    }
    assert_eq!(stream.skip_to_event_type("event.dead_lettered")["payload"]["original_event_id"], tasks[1]["id"]);
}

#[test]
fn a_worker_keeps_its_task_beyond_the_idle_time() {
    let server = Server::start(|options| _ = options.env("AEP_SESSION_IDLE_TIME", "1"));
    let held = task_with_retry_policy(json!({"ack_timeout_ms": 900_000}));
    server.open_session_and_subscribe("s", prefetch_subscription(1));
    server.post_from_publisher_session(from_ref(&held));
    let mut stream = Stream::open(&server, "s");
    expect_task_attempt(&mut stream, &held, 1);
    Stream::open_for_new_session(&server, "idle").skip_to_event_type("session.error");
    expect_no_task(&server, &mut stream);
    server.post_expecting_accepted("s", &[ack_event(&held)]);
}

#[test]
fn prefetch_limits_each_stream_and_a_late_worker_gets_tasks() {
    let (server, mut first) = start_with_subscription_and_stream(prefetch_subscription(2));
    let tasks = [(); 6].map(|()| new_task_event());
    server.post_from_publisher_session(&tasks);
    first.expect_tasks(&tasks[..2]);
    let mut second = Stream::open(&server, "s");
    second.expect_tasks(&tasks[2..4]);
    assert_eq!(member_of_each_pending_record(&server, "attempts"), [1, 1, 1, 1, 0, 0]);
    server.post_expecting_accepted("s", &[ack_event(&tasks[2])]);
    second.expect_tasks(&tasks[4..5]);
    expect_no_task(&server, &mut first);
}

#[test]
fn a_task_waiting_for_its_retry_frees_its_prefetch_slot() {
    for filter in [with_json_member(at_least_once_subscription(), "max_in_flight", 1), prefetch_subscription(1)] {
        let (server, mut stream) = start_with_subscription_and_stream(filter);
        let slow = |timeout| {
            task_with_retry_policy(json!({"ack_timeout_ms": timeout, "backoff_ms": 600_000, "max_backoff_ms": 600_000}))
        };
        let tasks = [slow(600_000), slow(10), new_task_event()];
        server.post_from_publisher_session(&tasks);
        stream.expect_tasks(&tasks[..1]);
        server.post_expecting_accepted("s", &[nack_event(&tasks[0], true)]);
        stream.expect_tasks(&tasks[1..]);
    }
}

#[test]
fn a_draining_worker_gets_no_new_task_and_its_returned_tasks_use_no_attempt() {
    run_on_one_and_four_cores(|cores| {
        let server = Server::start(|options| _ = options.env("AEP_CORES", cores));
        server.open_session_and_subscribe("s", prefetch_subscription(2));
        let mut leaving = open_worker_stream(&server, "leaving");
        // Two answers end its probation, so that it can hold two last attempts.
        server.post_from_publisher_session(&[new_task_event(), new_task_event()]);
        (0..2).for_each(|_| {
            server.post_expecting_accepted("s", &[ack_event(&leaving.skip_to_event_type("task.submitted"))])
        });
        let tasks = [(); 3].map(|()| task_with_retry_policy(json!({"max_attempts": 1})));
        server.post_from_publisher_session(&tasks);
        leaving.expect_tasks(&tasks[..2]);
        server.post_expecting_accepted(
            "s",
            &[new_event("session.heartbeat", json!({"worker_id": "leaving", "draining": true})), ack_event(&tasks[0])],
        );
        expect_no_task(&server, &mut leaving);
        let mut staying = open_worker_stream(&server, "staying");
        expect_task_attempt(&mut staying, &tasks[2], 1);
        server.post_expecting_accepted("s", &[ack_event(&tasks[2])]);
        drop(leaving);
        expect_task_attempt(&mut staying, &tasks[1], 1);
        expect_error_response(&server.get("/aep/events?session_id=s&worker_id="), 400, "protocol_error");
    });
}

#[test]
fn only_the_poison_task_becomes_a_dead_letter_without_prefetch() {
    let (server, mut stream) =
        start_with_subscription_and_stream(with_json_member(shared_subscription(), "max_in_flight", 16));
    let poison = new_task_event();
    let innocent = [(); 15].map(|()| task_with_retry_policy(json!({"max_attempts": 1})));
    server.post_from_publisher_session(&[from_ref(&poison), &innocent].concat());
    expect_task_attempt(&mut stream, &poison, 1);
    expect_no_task(&server, &mut stream);
    // A stream that attached before the relay noticed the failure would rightly get another task first.
    let crash_and_restart = |stream: Stream| {
        drop(stream);
        wait_until("no task is held", || {
            member_of_each_pending_record(&server, "next_retry_at").iter().all(Value::is_null)
        });
        Stream::open(&server, "s")
    };
    for attempt in 2..=3 {
        stream = crash_and_restart(stream);
        expect_task_attempt(&mut stream, &poison, attempt);
        expect_no_task(&server, &mut stream);
    }
    let mut stream = crash_and_restart(stream);
    for task in &innocent {
        expect_task_attempt(&mut stream, task, 1);
        server.post_expecting_accepted("s", &[ack_event(task)]);
    }
    let letters = server.get("/aep/api/dlq").json();
    assert_eq!((&letters["deadLettered"], &letters["records"][0]["original_event_id"]), (&json!(1), &poison["id"]));
    assert_eq!(letters["records"][0]["error"]["message"], "the worker disconnected without an answer");
    wait_until("it is logged", || server.stderr().contains("became a dead letter after 3 attempts"));
}

#[test]
fn a_nack_of_an_earlier_attempt_is_ignored() {
    let (server, mut stream) = start_with_subscription_and_stream(prefetch_subscription(1));
    let sent = task_with_retry_policy(json!({"backoff_ms": 0}));
    let nack_of = |attempt: u32, retryable| {
        let mut nack = nack_event(&sent, retryable);
        nack["payload"]["attempt"] = attempt.into();
        nack
    };
    server.post_from_publisher_session(from_ref(&sent));
    expect_task_attempt(&mut stream, &sent, 1);
    server.post_expecting_accepted("s", &[nack_of(1, true)]);
    expect_task_attempt(&mut stream, &sent, 2);
    server.post_expecting_accepted("s", &[nack_of(1, true), nack_of(1, false)]);
    expect_no_task(&server, &mut stream);
    server.post_expecting_accepted("s", &[nack_of(2, true)]);
    expect_task_attempt(&mut stream, &sent, 3);
}

#[test]
fn resubscribing_with_the_same_filter_and_mode_updates_the_options_also_across_a_restart() {
    let (mut server, mut stream) = start_with_subscription_and_stream(at_least_once_subscription());
    let tasks = [(); 6].map(|()| new_task_event());
    server.post_from_publisher_session(&tasks[..1]);
    stream.expect_tasks(&tasks[..1]);
    server.subscribe("s", &mut stream, with_json_member(shared_subscription(), "max_in_flight", 2));
    server.post_from_publisher_session(&tasks[1..]);
    stream.expect_tasks(&tasks[1..2]);
    server.open_session_and_subscribe("s", with_json_member(shared_subscription(), "max_in_flight", 4));
    stream.expect_tasks(&tasks[2..4]);
    let id = server.list_subscriptions()[0]["id"].clone();
    server.crash_and_restart();
    let subscriptions = server.list_subscriptions();
    assert!(subscriptions.len() == 1 && subscriptions[0]["id"] == id, "{subscriptions:?}");
    let mut stream = Stream::open(&server, "s");
    stream.expect_tasks(&tasks[..4]);
    expect_no_task(&server, &mut stream);
    server.open_session_and_subscribe("s", at_least_once_subscription());
    stream.expect_tasks(&tasks[4..]);
    assert_eq!(member_of_each_pending_record(&server, "attempts"), [1; 6]);
}

#[test]
fn invalid_options_are_rejected_and_change_nothing() {
    let (server, mut stream) = start_with_subscription_and_stream(prefetch_subscription(1));
    for (option, value) in [("prefetch", json!(0)), ("prefetch", json!("2")), ("ack_timeout_ms", json!(1.5))] {
        server.open_session_and_subscribe("s", with_json_member(at_least_once_subscription(), option, value));
        let rejected = stream.expect_event("subscription.rejected");
        assert!(rejected["payload"]["error"]["message"].as_str().unwrap().starts_with(option), "{rejected}");
    }
    assert_eq!(server.list_subscriptions()[0]["filter"], prefetch_subscription(1));
}

#[test]
fn a_relay_restart_uses_no_delivery_attempt_however_late_the_worker_reconnects() {
    for filter in [at_least_once_subscription(), shared_subscription()] {
        let (mut server, mut stream) = start_with_subscription_and_stream(filter);
        let sent = task_with_retry_policy(json!({"max_attempts": 1, "ack_timeout_ms": 600_000}));
        server.post_from_publisher_session(from_ref(&sent));
        expect_task_attempt(&mut stream, &sent, 1);
        assert!(server.terminate().success());
        server.crash_and_restart();
        assert_eq!(member_of_each_pending_record(&server, "next_retry_at"), [Value::Null], "no timeout runs");
        expect_task_attempt(&mut Stream::open(&server, "s"), &sent, 1);
    }
}

#[test]
fn a_named_worker_keeps_its_lease_across_a_restart_and_a_new_stream() {
    let mut server = Server::start_default();
    server.open_session_and_subscribe("s", prefetch_subscription(1));
    let tasks = [new_task_event(), new_task_event()];
    let mut holder = open_worker_stream(&server, "holder");
    server.post_from_publisher_session(&tasks[..1]);
    holder.expect_tasks(&tasks[..1]);
    assert!(server.terminate().success());
    server.crash_and_restart_with(|options| _ = options.env("AEP_SESSION_RECONNECT_TIME", "0.1"));
    let mut other = open_worker_stream(&server, "other");
    expect_no_task(&server, &mut other);
    let mut replaced = open_worker_stream(&server, "holder");
    let holder = open_worker_stream(&server, "holder");
    replaced.expect_end();
    expect_no_task(&server, &mut other);
    drop(holder);
    expect_task_attempt(&mut other, &tasks[0], 2);
}

#[test]
fn a_named_queue_keeps_its_id_backlog_and_dead_letters_when_its_filter_changes() {
    let mut server = Server::start(|options| _ = options.token("sesame"));
    let mut stream = Stream::open_for_new_session(&server, "s");
    let jobs = with_json_member(prefetch_subscription(1), "queue", "jobs");
    // Workers of an earlier version, which give no name, reconnect during the deploy.
    let ids = [prefetch_subscription(1), jobs.clone(), prefetch_subscription(1)]
        .map(|filter| server.subscribe("s", &mut stream, filter));
    for (member, value) in [("queue", json!(7)), ("queue", json!("")), ("delivery_mode", json!("replayable"))] {
        server.open_session_and_subscribe("s", with_json_member(jobs.clone(), member, value));
        assert!(
            stream.expect_event("subscription.rejected")["payload"]["error"]["message"]
                .as_str()
                .unwrap()
                .starts_with("queue")
        );
    }
    let tasks = [new_task_event(), new_task_event(), new_task_event()];
    server.post_from_publisher_session(&tasks);
    server.post_expecting_accepted("s", &[nack_event(&expect_task_attempt(&mut stream, &tasks[0], 1), false)]);
    server.open_session_and_subscribe("s", with_json_member(jobs, "types", "tool.call.requested"));
    let mut resumed = Stream::resume(&server, "s", "unknown");
    expect_task_attempt(&mut resumed, &tasks[2], 1);
    wait_until("the dead letter is stored", || server.fetch_stats_counter("deadLettered") == 1);
    for count in [3, 4] {
        server.post_from_publisher_session(&[new_task_event(), new_event("tool.call.requested", json!({}))]);
        assert_eq!(member_of_each_pending_record(&server, "subscription_id"), vec![&*ids[0]; count]);
        server.crash_and_restart_with(|options| _ = options.token("sesame"));
    }
    let letter = server.get("/aep/api/dlq").json()["records"][0]["id"].take();
    assert_eq!(
        server.request("POST", &format!("/aep/api/dlq/{}/redrive", letter.as_str().unwrap()), &[], b"").status,
        202
    );
}
