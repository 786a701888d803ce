//! The slow readers of a large event delay neither its fast readers nor another tenant (protocol §3).

use std::io::Read;
use std::slice::from_ref;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use serde_json::{Value, json};

use crate::harness::{
    EVENTS, Server, Stream, ack_event, at_least_once_subscription, new_event, to_ndjson, with_json_member,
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
    thread::scope(|scope| {
        let start_reading = |stream| {
            let (stop, stopped) = mpsc::channel();
            (stop, scope.spawn(move || read_slowly(stream, &stopped)))
        };
        let (stops, readers): (Vec<_>, Vec<_>) = streams.iter().map(start_reading).unzip();

        act();
        drop(stops);

        for reader in readers {
            let bytes = reader.join().unwrap();
            assert!(bytes < EVENT_BYTES * 3 / 4, "others waited until a slow stream had read {bytes} bytes");
        }
    });
}

/// Reads until the sender of `stopped` is dropped. Returns the number of bytes.
fn read_slowly(stream: &Http, stopped: &mpsc::Receiver<()>) -> usize {
    stream.stream().set_read_timeout(Some(READ_INTERVAL)).unwrap();

    let mut received = Vec::new();
    while stopped.recv_timeout(READ_INTERVAL) == Err(RecvTimeoutError::Timeout) {
        // The read times out while the session waits for its turn.
        _ = stream.stream().take(READ_BYTES as u64).read_to_end(&mut received);
    }
    received.len()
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

#[test]
#[ignore = "slow"]
fn another_tenants_tasks_pass_sessions_that_must_take_turns() {
    // The write queues have memory for half of the copies.
    let server = Server::start(|options| {
        options.env("AEP_CORES", 1).env("AEP_MAX_BODY", "2MiB");
        options.env("AEP_BACKLOG_BYTES", "4MiB").env("AEP_DELIVERY_BYTES", "16MiB");
    });
    let slow = open_slow_streams(&server, &json!({"types": "task.*"}), 20, 20);
    let mut worker = open_other_tenants_worker(&server);

    finish_ahead_of_slow_streams(&slow, || {
        server.post_from_publisher_session(&[task_of_size(EVENT_BYTES)]);
        run_other_tenants_tasks(&server, &mut worker);
    });
}
