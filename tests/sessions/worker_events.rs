//! Streams with `worker_events=own`, which skip the reports of other workers (protocol §5).

use std::slice::from_ref;

use serde_json::{Value, json};

use crate::harness::{
    Server, Stream, StreamMessage, ack_event, expect_error_response, new_event, run_on_one_and_four_cores,
    task_with_retry_policy, with_json_member,
};
use crate::support::wait_until;
use crate::task_leases::{open_worker_stream, prefetch_subscription};

/// The number of events that the log keeps in the tests of eviction.
const SHORT_LOG: usize = 8;

/// Starts a relay whose session `s` has a shared queue, and has had a stream.
fn start_with_queue(settings: &[(&str, usize)]) -> Server {
    let server = Server::start(|options| settings.iter().for_each(|(name, value)| _ = options.env(name, value)));
    let mut first = open_worker_stream(&server, "first");
    server.subscribe("s", &mut first, with_json_member(prefetch_subscription(1), "types", "task.submitted"));
    let drain = new_event("session.heartbeat", json!({"worker_id": "first", "draining": true}));
    server.post_expecting_accepted("s", &[drain]);
    server
}

fn open_with(server: &Server, worker: &str, more: &[(&str, &str)], fields: &[(&str, &str)]) -> Stream {
    let parameters = [&[("session_id", "s"), ("worker_id", worker), ("worker_events", "own")], more].concat();
    Stream::open_with(server, &parameters, fields)
}

fn open(server: &Server, worker: &str) -> Stream {
    let mut stream = open_with(server, worker, &[], &[]);
    stream.skip_to_event_type("session.ready");
    stream
}

fn reconnect(server: &Server, worker: &str, last_event_id: &str) -> Stream {
    open_with(server, worker, &[], &[("Last-Event-ID", last_event_id)])
}

fn report(kind: &str, worker: &str) -> Value {
    new_event(kind, json!({"worker_id": worker}))
}

fn progress(worker: &str) -> Value {
    report("task.progress", worker)
}

fn large_report(worker: &str) -> Value {
    new_event("task.output", json!({"worker_id": worker, "text": "x".repeat(60_000)}))
}

fn task() -> Value {
    task_with_retry_policy(json!({"ack_timeout_ms": 600_000}))
}

fn cancellation() -> Value {
    report("task.cancel.requested", "b")
}

/// Replaces the whole of a short log with the reports of worker `b`.
fn fill_log_with_reports(server: &Server) {
    server.post_expecting_accepted("s", &[(); 2 * SHORT_LOG].map(|()| progress("b")));
}

/// Checks that the streams have no further message, by posting an event that must come next.
#[track_caller]
fn expect_nothing_more(server: &Server, streams: &mut [&mut Stream]) {
    let mark = [new_event("context.updated", json!({}))];
    server.post_expecting_accepted("s", &mark);
    for stream in streams {
        stream.expect_events(&mark);
    }
}

#[track_caller]
fn expect_notice_of_loss(stream: &mut Stream) {
    let message = stream.expect_message();
    assert!(matches!(&message, StreamMessage::Comment(text) if text.starts_with("replay-exhausted")), "{message:?}");
}

/// Returns the events that a fleet receives for each task, if every worker runs one with a report and a result.
fn deliveries_per_task(workers: usize) -> usize {
    let server = start_with_queue(&[]);
    let names: Vec<String> = (0..workers).map(|number| format!("w{number}")).collect();
    let mut streams: Vec<Stream> = names.iter().map(|name| open(&server, name)).collect();
    server.post_from_publisher_session(&names.iter().map(|_| task()).collect::<Vec<_>>());

    let tasks: Vec<Value> = streams.iter_mut().map(|stream| stream.skip_to_event_type("task.submitted")).collect();
    for (name, task) in names.iter().zip(&tasks) {
        let renewal = with_json_member(progress(name), "causation_id", task["id"].clone());
        server.post_expecting_accepted("s", &[renewal, report("task.completed", name), ack_event(task)]);
    }

    server.post_expecting_accepted("s", &[cancellation()]);
    let mut deliveries = tasks.len();
    for stream in &mut streams {
        while stream.next_event_in_log_order()["type"] != "task.cancel.requested" {
            deliveries += 1;
        }
    }
    deliveries.div_ceil(workers)
}

#[test]
fn a_task_causes_the_same_deliveries_in_a_fleet_of_ten_times_the_size() {
    assert_eq!([30, 300].map(deliveries_per_task), [3, 3]);
}

#[test]
fn a_worker_skips_only_the_reports_of_others_and_other_streams_skip_nothing() {
    run_on_one_and_four_cores(|cores| {
        let server = start_with_queue(&[("AEP_CORES", cores as usize)]);
        let mut worker = open(&server, "a");
        let start = worker.last_event_id.clone();
        let mut plain = open_worker_stream(&server, "plain");
        // With two watchers, consecutive events are delivered as a batch.
        let mut watchers = ["x", "y"].map(|session| {
            let mut stream = Stream::open_for_new_session(&server, session);
            server.subscribe(
                session,
                &mut stream,
                json!({"source": "agent:tester", "types": ["task.*", "tool.*", "context.*"]}),
            );
            stream
        });

        let kinds = ["accepted", "started", "progress", "output", "blocked", "completed", "failed"];
        let skipped = kinds.map(|kind| report(&format!("task.{kind}"), "b"));
        let kept = [
            cancellation(),
            progress("a"),
            report("task.cancelled", "b"),
            new_event("task.progress", json!({})),
            new_event("task.progress", json!({"worker_id": 7})),
            report("tool.call.completed", "a"),
            report("context.updated", "b"),
        ];
        let all: Vec<Value> = kept.iter().zip(&skipped).flat_map(<[&Value; 2]>::from).cloned().collect();
        server.post_expecting_accepted("s", &all);

        worker.expect_events(&kept);
        plain.expect_events(&all);
        watchers.iter_mut().for_each(|watcher| watcher.expect_events(&all));
        expect_nothing_more(&server, &mut [&mut worker, &mut plain]);

        reconnect(&server, "a", &start).expect_events(&kept);
        Stream::resume(&server, "s", all[0]["id"].as_str().unwrap()).expect_events(&all[1..]);
    });
}

#[test]
fn a_report_that_the_session_subscribes_to_reaches_every_worker() {
    let server = start_with_queue(&[]);
    let mut worker = open(&server, "a");
    server.subscribe("s", &mut worker, json!({"types": "task.completed"}));
    server.subscribe("s", &mut worker, json!({"types": "task.failed", "delivery_mode": "at_least_once"}));
    let start = worker.last_event_id.clone();

    let results = ["task.completed", "task.failed"].map(|kind| report(kind, "b"));
    let from_elsewhere = [report("task.completed", "b")];
    server.post_expecting_accepted("s", &results);
    server.post_from_publisher_session(&from_elsewhere);
    worker.expect_events(&results);
    worker.expect_events(&from_elsewhere);

    server.post_expecting_accepted("s", &[ack_event(&results[1])]);
    reconnect(&server, "a", &start).expect_events(&[&results[..], &from_elsewhere].concat());
}

#[test]
fn reports_that_wait_for_the_commit_of_a_tracked_event_keep_their_order_and_audience() {
    let server = start_with_queue(&[]);
    let mut worker = open(&server, "a");
    server.subscribe("s", &mut worker, json!({"types": "task.cancel.requested", "delivery_mode": "at_least_once"}));

    let events = [cancellation(), progress("a"), progress("b")];
    server.post_expecting_accepted("s", &events);
    worker.expect_events(&events[..2]);
    expect_nothing_more(&server, &mut [&mut worker]);
}

#[test]
fn a_reconnect_after_the_eviction_of_skipped_events_reports_no_loss() {
    // The worker's last event is one for all streams, its own report, or the start of its stream.
    for last in [Some(cancellation()), Some(progress("a")), None] {
        let server = start_with_queue(&[("AEP_BUFFER", SHORT_LOG)]);
        let mut busy = open(&server, "b");
        server.post_from_publisher_session(&[task()]);
        busy.skip_to_event_type("task.submitted");
        let mut worker = open(&server, "a");
        let drain = new_event("session.heartbeat", json!({"worker_id": "a", "draining": true}));
        server.post_expecting_accepted("s", &[drain]);
        if let Some(last) = &last {
            server.post_expecting_accepted("s", from_ref(last));
            worker.expect_events(from_ref(last));
        }

        fill_log_with_reports(&server);
        let queued = task();
        server.post_from_publisher_session(from_ref(&queued));
        fill_log_with_reports(&server);
        let missed = [cancellation(), progress("a")];
        server.post_expecting_accepted("s", &missed);

        let mut worker = reconnect(&server, "a", &worker.last_event_id);
        worker.expect_events(&missed);
        assert_eq!(worker.expect_out_of_order_event("task.submitted")["id"], queued["id"]);
    }
}

#[test]
fn a_reconnect_after_the_eviction_of_an_event_for_all_workers_reports_the_loss() {
    for last in [cancellation(), progress("a")] {
        let server = start_with_queue(&[("AEP_BUFFER", SHORT_LOG)]);
        let mut worker = open(&server, "a");
        server.post_expecting_accepted("s", from_ref(&last));
        worker.expect_events(from_ref(&last));

        server.post_expecting_accepted("s", &[progress("b"), cancellation()]);
        fill_log_with_reports(&server);
        let mut worker = reconnect(&server, "a", &worker.last_event_id);
        expect_notice_of_loss(&mut worker);
        expect_nothing_more(&server, &mut [&mut worker]);
    }
}

#[test]
fn an_unknown_id_and_a_stream_without_the_option_still_get_the_notice_of_loss() {
    let server = start_with_queue(&[("AEP_BUFFER", SHORT_LOG)]);
    let _worker = open(&server, "a");
    let last = cancellation();
    server.post_expecting_accepted("s", from_ref(&last));
    fill_log_with_reports(&server);

    expect_notice_of_loss(&mut Stream::resume(&server, "s", last["id"].as_str().unwrap()));
    for unknown in ["unknown", "0000000000000000.3"] {
        expect_notice_of_loss(&mut reconnect(&server, "a", unknown));
    }
}

#[test]
fn resume_keeps_a_held_task_and_resends_a_lost_one() {
    let server = start_with_queue(&[("AEP_BUFFER", SHORT_LOG)]);
    let mut worker = open(&server, "a");
    let before_task = worker.last_event_id.clone();
    server.post_from_publisher_session(&[task()]);
    let held = worker.expect_event("task.submitted");
    fill_log_with_reports(&server);

    let sequence = held["delivery"]["sequence"].to_string();
    let mut holding = open_with(&server, "a", &[("resume", &sequence)], &[("Last-Event-ID", &worker.last_event_id)]);
    let own = [progress("a")];
    server.post_expecting_accepted("s", &own);
    holding.expect_events(&own);

    let mut empty_handed = open_with(&server, "a", &[("resume", "")], &[("Last-Event-ID", &before_task)]);
    empty_handed.expect_events(&own);
    empty_handed.expect_redelivery(&held, 1);
}

#[test]
fn a_crash_of_the_relay_reports_the_loss_and_keeps_the_task() {
    let mut server = start_with_queue(&[]);
    let mut worker = open(&server, "a");
    server.post_from_publisher_session(&[task()]);
    let held = worker.expect_event("task.submitted");
    server.post_expecting_accepted("s", &[cancellation(), progress("b")]);
    let position = worker.last_event_id.clone();

    server.crash_and_restart();
    let mut worker = open_with(&server, "a", &[("resume", "")], &[("Last-Event-ID", &position)]);
    expect_notice_of_loss(&mut worker);
    worker.expect_tasks(&[held]);

    server.post_expecting_accepted("s", &[progress("b")]);
    expect_nothing_more(&server, &mut [&mut worker]);
}

#[test]
fn a_cursor_resumes_a_replayable_log_after_a_restart() {
    let mut server = start_with_queue(&[]);
    let mut worker = open(&server, "a");
    server.subscribe("s", &mut worker, json!({"types": "task.cancel.requested", "delivery_mode": "replayable"}));
    server.post_expecting_accepted("s", &[progress("a")]);
    worker.expect_event("task.progress");
    let position = worker.last_event_id.clone();

    let missed = [new_event("context.updated", json!({}))];
    server.post_expecting_accepted("s", &missed);
    server.crash_and_restart();
    reconnect(&server, "a", &position).expect_events(&missed);
}

#[test]
fn a_report_that_a_replay_has_made_pending_is_not_skipped() {
    let server = start_with_queue(&[]);
    let mut worker = open(&server, "a");
    let start = worker.last_event_id.clone();
    let replayed = progress("b");
    server.post_expecting_accepted("s", from_ref(&replayed));
    let replay = json!({"types": "task.progress", "delivery_mode": "at_least_once", "from_cursor": start});
    server.subscribe("s", &mut worker, replay);
    worker.skip_to_event_type("event.replayed");

    let mut worker = reconnect(&server, "a", &start);
    assert_eq!(worker.next_event_in_log_order()["id"], replayed["id"]);
}

#[test]
fn a_worker_with_the_option_costs_another_stream_no_event_of_a_burst() {
    let server = start_with_queue(&[("AEP_BUFFER", SHORT_LOG)]);
    let _worker = open(&server, "a");
    let mut plain = open_worker_stream(&server, "plain");

    // The burst exceeds the window of flow control, but not the write queue.
    let burst = [(); 10].map(|()| large_report("b"));
    let burst = [&burst[..], &[(); 2 * SHORT_LOG].map(|()| cancellation())].concat();
    server.post_expecting_accepted("s", &burst);
    plain.expect_events(&burst);
}

#[test]
fn a_worker_that_never_reads_its_own_reports_is_disconnected() {
    let server = start_with_queue(&[("AEP_MAX_BODY", 1 << 16)]);
    let _worker = open(&server, "a");

    (0..600).for_each(|_| server.post_expecting_accepted("s", &[large_report("a")]));
    wait_until("the worker is disconnected", || server.metric_sum("endings", "slow-consumer") == 1);
}

#[test]
fn a_held_report_that_has_left_the_log_is_still_skipped() {
    let server = start_with_queue(&[("AEP_BUFFER", SHORT_LOG)]);
    let mut worker = open(&server, "a");
    server.subscribe("s", &mut worker, json!({"types": "task.cancel.requested", "delivery_mode": "at_least_once"}));

    let events = [&[cancellation()][..], &[(); 3 * SHORT_LOG].map(|()| progress("b"))].concat();
    server.post_expecting_accepted("s", &events);
    worker.expect_events(&events[..1]);
    expect_nothing_more(&server, &mut [&mut worker]);
}

#[test]
fn a_shared_task_that_an_untracked_subscription_matches_too_is_no_loss_to_other_workers() {
    let server = start_with_queue(&[("AEP_BUFFER", SHORT_LOG)]);
    let mut busy = open(&server, "b");
    server.subscribe("s", &mut busy, json!({"types": "task.submitted"}));
    server.post_from_publisher_session(&[task()]);
    busy.skip_to_event_type("task.submitted");
    let worker = open(&server, "a");
    let drain = new_event("session.heartbeat", json!({"worker_id": "a", "draining": true}));
    server.post_expecting_accepted("s", &[drain]);

    let queued = task();
    server.post_from_publisher_session(from_ref(&queued));
    fill_log_with_reports(&server);

    let mut worker = reconnect(&server, "a", &worker.last_event_id);
    assert_eq!(worker.expect_out_of_order_event("task.submitted")["id"], queued["id"]);
    expect_nothing_more(&server, &mut [&mut worker]);
}

#[test]
fn busy_workers_that_read_late_get_their_own_large_reports_in_order() {
    let server = start_with_queue(&[("AEP_MAX_BODY", 1 << 16)]);
    let mut workers = ["a", "b"].map(|name| (name, open(&server, name)));
    server.post_from_publisher_session(&[task(), task()]);
    workers.iter_mut().for_each(|(_, stream)| drop(stream.expect_event("task.submitted")));

    let reports: Vec<Value> = ["a", "b"].into_iter().cycle().take(300).map(large_report).collect();
    reports.chunks(1).for_each(|one| server.post_expecting_accepted("s", one));

    for (name, stream) in &mut workers {
        let own: Vec<Value> = reports.iter().filter(|one| one["payload"]["worker_id"] == *name).cloned().collect();
        stream.expect_events(&own);
    }
}

#[test]
fn an_unknown_value_or_a_missing_worker_id_gets_400() {
    let server = Server::start_default();
    for query in [
        "worker_id=a&worker_events=all",
        "worker_id=a&worker_events=",
        "worker_id=a&worker_events=%zz",
        "worker_events=own",
    ] {
        let message = expect_error_response(&server.get(&format!("/aep/events?{query}")), 400, "protocol_error");
        assert!(message.starts_with("worker_events: "), "{query}: {message}");
    }
}
