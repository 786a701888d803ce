//! The slow readers of a large event delay neither its fast readers nor another tenant, and cause no dead letters
//! (protocol §3).

use std::collections::HashSet;
use std::io::Read;
use std::slice::from_ref;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, SystemTime};

use serde_json::{Value, json};

use crate::harness::{
    EVENTS, Server, Stream, StreamMessage, ack_event, at_least_once_subscription, new_event, to_ndjson,
    with_json_member,
};
use crate::support::{Http, request_bytes};

const EVENT_BYTES: usize = 2_000_000;
/// A slow stream reads 150 kB per second, and so needs 13 seconds for the event.
const READ_BYTES: usize = 15_000;
const READ_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the number of streams on each core.
fn streams_by_core(server: &Server) -> Vec<usize> {
    let metrics = server.fetch_metrics_text();
    let samples = metrics.lines().filter(|line| line.starts_with("aep_relay_connections{") && line.contains("\"sse\""));
    samples.map(|line| line.rsplit(' ').next().unwrap().parse().unwrap()).collect()
}

/// Subscribes `count` sessions to `filter`, with at most `per_core_max` of their streams on one core.
fn open_slow_streams(server: &Server, filter: &Value, count: usize, per_core_max: usize) -> Vec<Http> {
    let mut streams = Vec::new();
    let mut misplaced = Vec::new();

    while streams.len() < count {
        let session = format!("slow-{}", streams.len() + misplaced.len());
        let before = streams_by_core(server);
        let mut stream = Http::connect_with_small_buffer(server);
        stream.send(request_bytes("GET", &format!("{EVENTS}?session_id={session}"), &[], b""));
        stream.read_until_inclusive(b"session.ready").unwrap();

        if streams_by_core(server).into_iter().zip(before).any(|(now, before)| now > before.max(per_core_max)) {
            misplaced.push(stream);
            continue;
        }

        server.post_expecting_accepted(&session, &[new_event("subscription.requested", filter.clone())]);
        stream.read_until_inclusive(b"subscription.created").unwrap();
        streams.push(stream);
    }
    streams
}

/// Runs `act` while `streams` are read slowly. It must finish before any of them nears the end of the large event.
fn finish_ahead_of_slow_streams(streams: &[Http], act: impl FnOnce()) {
    for bytes in read_slowly_during(streams, READ_BYTES, act) {
        assert!(bytes < EVENT_BYTES * 3 / 4, "others waited until a slow stream had read {bytes} bytes");
    }
}

/// Runs `act` while each stream reads `read_bytes` per interval. Returns each stream's total.
fn read_slowly_during(streams: &[Http], read_bytes: usize, act: impl FnOnce()) -> Vec<usize> {
    thread::scope(|scope| {
        let start_reading = |stream| {
            let (stop, stopped) = mpsc::channel();
            (stop, scope.spawn(move || read_slowly(stream, read_bytes, &stopped)))
        };
        let (stops, readers): (Vec<_>, Vec<_>) = streams.iter().map(start_reading).unzip();

        act();
        drop(stops);

        readers.into_iter().map(|reader| reader.join().unwrap()).collect()
    })
}

/// Reads until the sender of `stopped` is dropped. Returns the number of bytes.
fn read_slowly(stream: &Http, read_bytes: usize, stopped: &mpsc::Receiver<()>) -> usize {
    stream.stream().set_read_timeout(Some(READ_INTERVAL)).unwrap();

    let mut total = 0;
    while stopped.recv_timeout(READ_INTERVAL) == Err(RecvTimeoutError::Timeout) {
        let mut received = Vec::new();
        // The read times out while the session waits for its grant.
        _ = stream.stream().take(read_bytes as u64).read_to_end(&mut received);
        total += received.len();
    }
    total
}

fn task_of_size(bytes: usize) -> Value {
    new_event("task.submitted", json!("x".repeat(bytes)))
}

/// Opens the session `worker` of the tenant `blue`, with a work queue.
fn open_other_tenants_worker(server: &Server) -> Stream {
    let mut worker = Stream::open_with(server, &[("session_id", "worker"), ("tenant_id", "blue")], &[]);
    worker.expect_event("session.ready");
    server.subscribe("worker", &mut worker, with_json_member(at_least_once_subscription(), "prefetch", 1));
    worker
}

fn run_other_tenants_tasks(server: &Server, worker: &mut Stream) {
    // Only the request that opens a session must name its tenant.
    let parameters = [("session_id", "producer"), ("tenant_id", "blue")];

    for query in [&parameters[..], &parameters[..1]] {
        let task = task_of_size(40_000);
        let body = to_ndjson(&[new_event("session.opened", json!({})), task.clone()]);
        let response = server.post_with_parameters(query, body);
        assert_eq!(response.json()["accepted"], 2);

        worker.expect_tasks(from_ref(&task));
        server.post_expecting_accepted("worker", &[ack_event(&task)]);
    }
}

#[test]
#[ignore = "slow"]
fn ten_slow_streams_delay_neither_six_fast_ones_nor_another_tenant() {
    let server = Server::start(|options| _ = options.env("AEP_MEMORY", "768MiB").env("AEP_CORES", 4));
    let filter = json!({"types": "task.*"});
    let slow = open_slow_streams(&server, &filter, 10, 4);
    let mut worker = open_other_tenants_worker(&server);

    let mut fast = ["a", "b", "c", "d", "e", "f"].map(|session| {
        let mut stream = Stream::open_for_new_session(&server, session);
        server.subscribe(session, &mut stream, filter.clone());
        stream
    });

    let events = &[task_of_size(EVENT_BYTES)];
    finish_ahead_of_slow_streams(&slow, || {
        thread::scope(|scope| {
            for stream in &mut fast {
                scope.spawn(move || stream.expect_events(events));
            }
            server.post_from_publisher_session(events);
        });
        run_other_tenants_tasks(&server, &mut worker);
    });
}

/// Returns a relay with slow streams for `types`. Its write queues have memory for half of a large event's copies.
fn start_with_streams_that_need_grants(types: &str) -> (Server, Vec<Http>) {
    let server = Server::start(|options| {
        options.env("AEP_CORES", 1).env("AEP_MAX_BODY", "2MiB");
        options.env("AEP_BACKLOG_BYTES", "4MiB").env("AEP_DELIVERY_BYTES", "16MiB");
    });
    let slow = open_slow_streams(&server, &json!({"types": types}), 20, 20);
    (server, slow)
}

#[test]
#[ignore = "slow"]
fn another_tenants_tasks_pass_sessions_that_wait_for_grants() {
    let (server, slow) = start_with_streams_that_need_grants("task.*");
    let mut worker = open_other_tenants_worker(&server);

    finish_ahead_of_slow_streams(&slow, || {
        server.post_from_publisher_session(&[task_of_size(EVENT_BYTES)]);
        run_other_tenants_tasks(&server, &mut worker);
    });
}

#[test]
#[ignore = "slow"]
fn workers_with_one_source_post_progress_results_and_acks_while_one_result_waits() {
    let (server, slow) = start_with_streams_that_need_grants("context.*");
    let mut worker = Stream::open_for_new_session(&server, "worker");
    let queue = json!({"types": "task.submitted", "delivery_mode": "at_least_once", "prefetch": 2});
    server.subscribe("worker", &mut worker, queue);

    let tasks = [10, 10].map(task_of_size);
    server.post_from_publisher_session(&tasks);
    worker.expect_tasks(&tasks);

    finish_ahead_of_slow_streams(&slow, || {
        let result = new_event("context.updated", json!("x".repeat(EVENT_BYTES)));
        server.post_expecting_accepted("worker", &[result, ack_event(&tasks[0])]);

        let [progress, result] = ["task.progress", "task.completed"].map(|kind| {
            let event = new_event(kind, json!({"text": "x".repeat(600_000)}));
            with_json_member(event, "causation_id", tasks[1]["id"].clone())
        });
        server.post_expecting_accepted("worker", &[progress, result, ack_event(&tasks[1])]);
    });
    assert_eq!((server.fetch_stats_counter("acknowledged"), server.metric_sum("session_retries", "")), (2, 0));
}

/// Acknowledges the `context.*` events of the session `worker`, until `count` have arrived or become dead letters.
fn acknowledge_context_events(server: &Server, worker: &mut Stream, count: usize) {
    let mut finished = HashSet::new();
    let mut heartbeats = 0;
    while finished.len() < count {
        let StreamMessage::Event { data, .. } = worker.next_message().expect("an open stream") else {
            heartbeats += 1;
            assert!(heartbeats < 12, "only {} events arrived", finished.len());
            continue;
        };
        let event: Value = serde_json::from_str(&data).unwrap();
        let kind = event["type"].as_str().unwrap();

        if kind.starts_with("context.") {
            server.post_expecting_accepted("worker", &[ack_event(&event)]);
            finished.insert(event["id"].to_string());
        } else if kind == "event.dead_lettered" {
            finished.insert(event["payload"]["original_event_id"].to_string());
        }
    }
}

#[test]
#[ignore = "slow"]
fn expiring_events_that_rotate_through_types_reach_a_fast_worker_beside_slow_streams() {
    const COUNT: usize = 26;
    const LIFETIME: Duration = Duration::from_secs(13);
    const TYPES: [&str; 7] = [
        "context.updated",
        "context.invalidated",
        "context.retrieval.started",
        "context.retrieval.completed",
        "context.retrieval.failed",
        "context.snapshot.requested",
        "context.snapshot.ready",
    ];

    let server = Server::start(|options| _ = options.env("AEP_MEMORY", "768MiB").env("AEP_CORES", 2));
    let slow = open_slow_streams(&server, &json!({"types": "context.*"}), 24, 24);
    let mut worker = Stream::open_for_new_session(&server, "worker");
    server.subscribe("worker", &mut worker, with_json_member(at_least_once_subscription(), "types", "context.*"));

    let publish = || {
        for kind in TYPES.into_iter().cycle().take(COUNT) {
            let event = new_event(kind, json!("x".repeat(1_000_000)));
            let expires_at = humantime::format_rfc3339_millis(SystemTime::now() + LIFETIME).to_string();
            server.post_from_publisher_session(&[with_json_member(event, "expires_at", expires_at)]);
        }
    };

    // The slow streams read 400 kB per second.
    read_slowly_during(&slow, 40_000, || {
        thread::scope(|scope| {
            scope.spawn(publish);
            acknowledge_context_events(&server, &mut worker, COUNT);
        });
    });
    assert_eq!(server.fetch_stats_counter("deadLettered"), 0);
}
