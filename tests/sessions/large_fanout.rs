//! Large events for many sessions, whose copies together exceed the memory for write queues (protocol §3).

use std::slice::from_ref;

use serde_json::{Value, json};

use crate::harness::{
    Server, Stream, ack_event, at_least_once_subscription, nack_event, new_event, new_task_event,
    run_on_one_and_four_cores, with_json_member,
};
use crate::support::{Options, wait_until};

const SESSIONS: usize = 48;
const EVENT_BYTES: usize = 600_000;

/// Lets the write queues and the logs hold only a part of one event's copies.
pub fn limit_memory(options: &mut Options) {
    options.env("AEP_MAX_BODY", "2MiB").env("AEP_SESSION_BYTES", "16MiB");
    options.env("AEP_DELIVERY_BYTES", "3MiB").env("AEP_BACKLOG_BYTES", "8MiB");
}

fn task_of_size(bytes: usize) -> Value {
    let task = new_event("task.submitted", json!("x".repeat(bytes)));
    with_json_member(
        task,
        "delivery",
        json!({"retry": {"max_attempts": 2, "backoff_ms": 0, "ack_timeout_ms": 600_000}}),
    )
}

fn session_name(index: usize) -> String {
    format!("session-{index}")
}

fn subscribe_all(server: &Server, filter: &Value) -> Vec<Stream> {
    let subscribe = |index| {
        let mut stream = Stream::open_for_new_session(server, &session_name(index));
        server.subscribe(&session_name(index), &mut stream, filter.clone());
        stream
    };
    (0..SESSIONS).map(subscribe).collect()
}

/// Runs `act`, while a thread for each stream runs `read` with the session's name.
fn read_all_during(streams: &mut [Stream], read: impl Fn(&str, &mut Stream) + Sync, act: impl FnOnce()) {
    std::thread::scope(|scope| {
        for (index, stream) in streams.iter_mut().enumerate() {
            let read = &read;
            scope.spawn(move || read(&session_name(index), stream));
        }
        act();
    });
}

fn expect_delivery_in_order(filter: &Value, events: &[Value]) {
    run_on_one_and_four_cores(|cores| {
        let server = Server::start(|options| limit_memory(options.env("AEP_CORES", cores)));
        let mut streams = subscribe_all(&server, filter);

        read_all_during(
            &mut streams,
            |_, stream| stream.expect_events(events),
            || server.post_from_publisher_session(events),
        );
    });
}

#[test]
#[ignore = "slow"]
fn large_and_small_events_reach_every_reading_stream_in_order() {
    let events = [EVENT_BYTES, 10, 28_000, 28_000, EVENT_BYTES, 10].map(task_of_size);
    expect_delivery_in_order(&json!({"types": "task.*"}), &events);
}

#[test]
fn large_tracked_event_reaches_every_reading_stream() {
    expect_delivery_in_order(&at_least_once_subscription(), &[task_of_size(EVENT_BYTES)]);
}

#[test]
fn task_of_a_work_queue_does_not_overtake_a_large_event() {
    let server = Server::start(limit_memory);
    let mut streams = subscribe_all(&server, &json!({"types": "context.*"}));
    for (index, stream) in streams.iter_mut().enumerate() {
        server.subscribe(&session_name(index), stream, with_json_member(at_least_once_subscription(), "prefetch", 1));
    }

    let events = [new_event("context.updated", json!("x".repeat(EVENT_BYTES))), new_task_event()];
    read_all_during(
        &mut streams,
        |_, stream| {
            stream.expect_events(&events[..1]);
            stream.expect_tasks(&events[1..]);
        },
        || server.post_from_publisher_session(&events),
    );
}

#[test]
fn closed_session_gets_its_waiting_event_before_its_stream_ends() {
    let server = Server::start(limit_memory);
    let mut streams = subscribe_all(&server, &json!({"types": "task.*"}));
    let events = [task_of_size(EVENT_BYTES), new_event("session.closed", json!({}))];

    let read = |_: &str, stream: &mut Stream| {
        stream.expect_events(&events);
        stream.expect_end();
    };
    read_all_during(&mut streams, read, || {
        server.post_from_publisher_session(&events[..1]);
        (0..SESSIONS).rev().for_each(|index| server.post_expecting_accepted(&session_name(index), &events[1..]));
    });
}

#[test]
#[ignore = "slow"]
fn stalled_streams_do_not_keep_a_large_event_from_a_reading_one() {
    // The backlogs can hold every copy, but the output window cannot.
    let server = Server::start(|options| {
        options.env("AEP_BACKLOG_BYTES", "32MiB").env("AEP_DELIVERY_BYTES", "3MiB").env("AEP_MAX_BODY", "2MiB");
    });
    let mut streams = subscribe_all(&server, &json!({"types": "task.*"}));

    let event = task_of_size(EVENT_BYTES);
    server.post_from_publisher_session(from_ref(&event));
    streams[SESSIONS - 1].expect_events(from_ref(&event));
}

/// Returns a relay with streams that never read, so that a large `context.updated` fills the output window for seconds.
fn start_with_stalled_streams() -> (Server, Vec<Stream>) {
    let server = Server::start(|options| limit_memory(options.env("AEP_CORES", 1).env("AEP_BUFFER", 10)));
    let stalled = subscribe_all(&server, &json!({"types": "context.*"}));
    server.open_session("publisher");
    (server, stalled)
}

fn large_update() -> Value {
    new_event("context.updated", json!("x".repeat(EVENT_BYTES)))
}

#[test]
#[ignore = "slow"]
fn worker_gets_the_events_that_left_its_log_while_it_waited_for_a_grant() {
    let (server, _stalled) = start_with_stalled_streams();
    let mut stream = Stream::open_for_new_session(&server, "last");
    server.subscribe("last", &mut stream, json!({"types": ["context.*", "tool.*"]}));
    server.subscribe("last", &mut stream, at_least_once_subscription());

    let task = task_of_size(10);
    server.post_expecting_accepted("publisher", from_ref(&task));
    stream.expect_events(&[task]);

    let mut events = vec![large_update()];
    events.extend((0..50).map(|_| new_event("tool.call.started", json!({}))));
    server.post_expecting_accepted("publisher", &events);

    stream.expect_events(&events);
}

#[test]
#[ignore = "slow"]
fn large_task_is_retried_and_becomes_a_dead_letter_in_every_session() {
    for filter in [at_least_once_subscription(), with_json_member(at_least_once_subscription(), "prefetch", 1)] {
        let server = Server::start(limit_memory);
        let mut streams = subscribe_all(&server, &filter);
        let task = task_of_size(EVENT_BYTES / 2);

        let reject_twice = |session: &str, stream: &mut Stream| {
            for attempt in 1..=2 {
                assert_eq!(stream.skip_to_event_type("task.submitted")["delivery"]["attempt"], attempt);
                server.post_expecting_accepted(session, &[nack_event(&task, true)]);
            }
            assert_eq!(stream.skip_to_event_type("event.dead_lettered")["payload"]["original_event_id"], task["id"]);
        };
        read_all_during(&mut streams, reject_twice, || server.post_from_publisher_session(from_ref(&task)));
        wait_until("all dead letters are stored", || server.fetch_stats_counter("deadLettered") == SESSIONS as u64);
    }
}

/// Posts a task whose rows on one core exceed the store's queue limit, and a small one behind it. Returns both.
pub fn post_tasks_beyond_the_queue_limit(server: &Server) -> [Value; 2] {
    for index in 0..2 * SESSIONS {
        server.open_session_and_subscribe(&session_name(index), at_least_once_subscription());
    }

    let tasks = [800_000, 10].map(task_of_size);
    server.post_from_publisher_session(&tasks);
    tasks
}

/// Resumes some of those sessions together and closes as many others, whose tasks become dead letters.
pub fn resume_and_close_sessions(server: &Server, tasks: &[Value; 2]) {
    const RESUMED: usize = 8;
    std::thread::scope(|scope| {
        for index in 0..RESUMED {
            scope.spawn(move || {
                let mut stream = Stream::open(server, &session_name(index));
                for task in tasks {
                    assert!(stream.skip_to_event_type("task.submitted")["payload"] == task["payload"]);
                }
                server.post_expecting_accepted(&session_name(index), &tasks.each_ref().map(ack_event));
                server.post_expecting_accepted(
                    &session_name(SESSIONS + index),
                    &[new_event("session.closed", json!({}))],
                );
            });
        }
    });

    assert_eq!(server.fetch_stats_counter("pending"), 4 * (SESSIONS - RESUMED) as u64);
    assert_eq!(server.fetch_stats_counter("deadLettered"), 2 * RESUMED as u64);
}

#[test]
#[ignore = "slow"]
fn task_whose_rows_exceed_the_queue_limit_is_accepted_and_survives_a_crash() {
    let mut server = Server::start(|options| _ = options.env("AEP_CORES", 1));
    let tasks = post_tasks_beyond_the_queue_limit(&server);

    server.crash_and_restart_with(limit_memory);
    resume_and_close_sessions(&server, &tasks);
}
