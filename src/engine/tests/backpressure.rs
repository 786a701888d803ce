//! Backpressure, its isolation between groups, and the rules for sending inter-core messages.

use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::engine::Outcome;
use crate::engine::tests::demo_service::Settings;
use crate::engine::tests::harness::{Client, Server, start_demo_server, start_demo_server_with, wait_until};
use crate::limits::Limits;
use crate::subprocess;

/// Starts a server, and also returns the settings that its services share with the test.
fn start_with_shared_settings(cores: usize, configure: impl FnOnce(&mut Limits, &mut Settings)) -> (Server, Settings) {
    let mut settings = Settings::default();
    let server = start_demo_server_with(cores, |limits, changed| {
        configure(limits, changed);
        settings = changed.clone();
    });
    (server, settings)
}

fn fetch_admission_levels(server: &Server) -> String {
    let mut client = server.connect();
    client.send("GET /admits HTTP/1.1\r\nHost: x\r\n\r\n");
    String::from_utf8(client.read_response().1).unwrap()
}

/// Publishes an event, and waits until the cores have delivered nearly all events so far. A core that the scheduler
/// holds up would otherwise cause backpressure of its own, which a test could mistake for a reader's.
fn publish_and_await_delivery(publisher: &mut Client, event: &str, settings: &Settings, deliveries_due: usize) {
    publisher.publish(event);
    wait_until("the cores keep up", || settings.delivered.load(Ordering::Relaxed) + 2 >= deliveries_due);
}

#[test]
fn a_slow_reader_of_one_group_changes_nothing_for_publishers_of_another() {
    for cores in [1, 2] {
        let (server, settings) = start_with_shared_settings(cores, |limits, _| {
            limits.write_queue_bytes_max = 1 << 30;
            limits.backlog_bytes_max = 32 << 20;
            limits.delivery_bytes_max = 256 << 10;
        });
        let mut reader = server.connect();
        reader.send("GET /stream?1 HTTP/1.1\r\nHost: x\r\n\r\n");
        reader.read_until_inclusive(": open\n\n\r\n");
        let filler = "1".repeat(100_000);
        let mut publisher = server.connect();
        let mut read_event = || assert_eq!(reader.read_event().map(|event| event.len()), Some(100_000));
        let mut published = 0;
        let mut read = 0;
        let checked_admits = || {
            let seen = fetch_admission_levels(&server);
            assert!(seen.starts_with("[Everything, "), "{cores} cores: {seen}");
            assert_eq!(server.disconnect_count(), 0);
            seen
        };
        wait_until("its own publishers wait", || {
            while server.metrics.sum(|core| core.backlog_bytes.value()) <= 24 << 20 {
                published += 1;
                publish_and_await_delivery(&mut publisher, &filler, &settings, published * cores);
                checked_admits();
            }
            // Only a client that has read recently slows publishers down.
            read_event();
            read += 1;
            checked_admits() == "[Everything, Nothing]"
        });
        assert_eq!(server.disconnect_count(), 0);
        (read..published).for_each(|_| read_event());
        wait_until("no publisher waits any more", || fetch_admission_levels(&server) == "[Everything, Everything]");
    }
}

#[test]
fn slow_reader_exempt_from_backpressure_is_disconnected_and_no_publisher_waits() {
    let (server, settings) = start_with_shared_settings(2, |limits, settings| {
        limits.write_queue_bytes_max = 32 << 20;
        // Low enough that an ordinary reader would slow publishers down before it is disconnected.
        limits.backlog_bytes_max = 48 << 20;
        limits.delivery_bytes_max = 256 << 10;
        settings.rules.slows = false;
    });
    let mut reader = server.open_websocket();
    let filler = "0".repeat(100_000);
    let mut publisher = server.connect();
    let mut published = 0;
    while server.disconnect_count() == 0 {
        published += 1;
        publish_and_await_delivery(&mut publisher, &filler, &settings, published * 2);
        // The reader makes progress, but more slowly than the publisher.
        assert_eq!(reader.read_exactly(1000).len(), 1000);
        if server.metrics.sum(|core| core.backlog_bytes.value()) > 1 << 20 {
            assert_eq!(fetch_admission_levels(&server), "[Everything, Everything]");
        }
    }
}

#[test]
fn paused_publisher_resumes_without_polling_when_ingest_capacity_is_freed() {
    // One event of this size is enough to cause backpressure in the ingest queue.
    let filler = "0".repeat(Limits::default().stage_bytes());
    for cores in [1, 2, 4] {
        let (server, settings) = start_with_shared_settings(cores, |_, _| {});
        let mut reader = server.open_event_stream();
        settings.keeps_ingest.store(true, Ordering::Relaxed);
        server.publish(&filler);
        let mut waiting = server.connect();
        waiting.post("/publish/paced", "0 waits");
        for n in 0..10 {
            server.publish(&format!("1 {n}"));
            assert_eq!(reader.read_event(), Some(format!("1 {n}")), "another group's does not wait: {cores} cores");
        }
        let before = server.iteration_count();
        assert!(!waiting.has_response_within(Duration::from_millis(200)), "the ingest queue is full");
        // Allow a few iterations for closing the previous publisher's connection.
        assert!(
            server.iteration_count() - before <= 4,
            "{} iterations of {cores} cores",
            server.iteration_count() - before
        );
        server.release_held_ingest_mail();
        assert_eq!(waiting.read_response().0, 202);
        for event in [filler.as_str(), "0 waits"] {
            assert_eq!(reader.read_event().as_deref(), Some(event), "{cores} cores");
        }
    }
}

#[test]
fn publisher_paused_by_a_stalled_consumer_resumes_without_polling() {
    const EVENT_BYTES: usize = 1 << 20;
    for cores in [1, 2] {
        // With this queue size, backpressure admits about two of these events per second.
        let server = start_demo_server_with(cores, |limits, _| limits.write_queue_bytes_max = 8 << 20);
        let _stalled = server.open_event_stream();
        let mut publisher = server.connect();
        let event = "0".repeat(EVENT_BYTES);
        loop {
            publisher.post("/publish/paced", &event);
            let before = server.iteration_count();
            let waits = !publisher.has_response_within(Duration::from_millis(100));
            let iterations = server.iteration_count() - before;
            assert_eq!(publisher.read_response().0, 202);
            if waits {
                // Receiving the body takes several iterations.
                assert!(iterations < 50, "{iterations} iterations of {cores} cores");
                break;
            }
        }
        assert_eq!(server.disconnect_count(), 0);
    }
}

#[test]
fn drain_waits_for_unprocessed_mail() {
    for cores in [1, 2, 4] {
        let (mut server, settings) = start_with_shared_settings(cores, |_, _| {});
        let mut reader = server.open_event_stream();
        let mut idle = server.connect();
        settings.keeps_ingest.store(true, Ordering::Relaxed);
        server.publish("0 waits");
        server.request_stop();
        // Idle connections close early in a drain, so this shows that the drain has begun.
        assert!(idle.read_to_end().is_empty());
        // A draining core polls, so it notices the change without being woken.
        settings.keeps_ingest.store(false, Ordering::Relaxed);
        assert_eq!(reader.read_event().as_deref(), Some("0 waits"));
        assert_eq!(reader.read_chunk().as_deref(), Some(": bye\n\n"));
        drop(reader);
        assert_eq!(server.wait_for_exit(), Outcome::Drained, "{cores} cores");
    }
}

#[test]
fn mail_sent_without_a_capacity_check_panics() {
    subprocess::expect_failure_in_child_process("client input was sent without a check for capacity", || {
        start_server_and_request_path("/unasked", false)
    });
}

#[test]
fn sending_ingest_mail_after_its_end_marker_panics() {
    subprocess::expect_failure_in_child_process("only replies may be sent after the end of a lane", || {
        start_server_and_request_path("/late/ingest", true)
    });
}

#[test]
fn sending_fanout_mail_after_its_end_marker_panics() {
    subprocess::expect_failure_in_child_process("only replies may be sent after the end of a lane", || {
        start_server_and_request_path("/late/fanout", true)
    });
}

fn start_server_and_request_path(path: &str, then_stop: bool) {
    let mut server = start_demo_server(1);
    let mut client = server.connect();
    client.send(format!("GET {path} HTTP/1.1\r\nHost: x\r\n\r\n"));
    assert_eq!(client.read_response().0, 200);
    if then_stop {
        server.request_stop();
        let _outcome = server.wait_for_exit();
    }
}
