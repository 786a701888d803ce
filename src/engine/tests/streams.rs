//! Event streams: fan-out over cores, heartbeats, readers that stop reading.

use std::time::Duration;

use crate::engine::tests::harness::{Client, start_demo_server, start_demo_server_with};
use crate::ops::metrics::{ConnectionKind, Ending};

#[test]
fn every_reader_gets_every_event_in_order() {
    for cores in [1, 2, 4] {
        let server = start_demo_server(cores);
        let mut readers: Vec<Client> = (0..100).map(|_| server.open_event_stream()).collect();
        let mut publisher = server.connect();
        for n in 0..200 {
            publisher.publish(&format!("event {n}"));
        }
        for reader in &mut readers {
            for n in 0..200 {
                assert_eq!(reader.read_event(), Some(format!("event {n}")), "{cores} cores");
            }
        }
    }
}

#[test]
fn http_1_0_stream_is_unchunked_and_ends_with_the_connection() {
    let mut server = start_demo_server(1);
    let mut client = server.connect();
    client.send("GET /stream HTTP/1.0\r\n\r\n");
    let head = client.read_until_inclusive(": open\n\n");
    assert!(!head.contains("Transfer-Encoding"), "{head}");
    server.publish("one");
    assert_eq!(client.read_until_inclusive("\n\n"), "data: one\n\n");
    server.request_stop();
    assert_eq!(client.read_to_end(), b": bye\n\n");
    drop(client);
    server.wait_for_exit();
}

#[test]
fn idle_stream_gets_heartbeats() {
    let server = start_demo_server_with(1, |limits, settings| {
        settings.heartbeat_interval = Duration::from_millis(100);
        // Request timeouts must not apply to an open stream.
        limits.head_time = Duration::from_millis(150);
        limits.keep_alive_time = Duration::from_millis(150);
        limits.body_time = Duration::from_millis(150);
    });
    let mut reader = server.open_event_stream();
    for _ in 0..6 {
        assert_eq!(reader.read_chunk().as_deref(), Some(": ping\n\n"));
    }
    server.publish("still there");
    assert_eq!(reader.read_event().as_deref(), Some("still there"));
}

#[test]
fn heartbeat_interval_of_an_open_stream_can_be_changed() {
    let server = start_demo_server_with(1, |_, settings| settings.heartbeat_interval = Duration::from_secs(3600));
    let mut reader = server.open_event_stream();
    let mut client = server.connect();
    client.send("GET /heartbeat HTTP/1.1\r\nHost: x\r\n\r\n");
    assert_eq!(client.read_response().0, 200);
    for _ in 0..4 {
        assert_eq!(reader.read_chunk().as_deref(), Some(": ping\n\n"));
    }
}

#[test]
fn half_closed_reader_is_still_served_and_closed_reader_is_removed() {
    let server = start_demo_server(2);
    let mut one = server.open_event_stream();
    let two = server.open_event_stream();
    let streams = |n: u64| {
        server.wait_until_metric(
            "streams",
            |core| core.connections.value(ConnectionKind::EventStream),
            move |v| v == n,
        );
    };
    streams(2);
    drop(two);
    streams(1);
    one.shutdown_write();
    assert_eq!(one.read_chunk().as_deref(), Some(": ping\n\n"), "asked whether it still reads");
    server.publish("it does");
    assert_eq!(one.read_event().as_deref(), Some("it does"));
    drop(one);
    // The client has already sent its FIN, so the engine detects the close only when it next writes.
    server.publish("it did");
    streams(0);
}

/// Returns the content of each HTTP chunk. Panics if one is malformed, or the terminating chunk is missing.
fn parse_chunks(mut bytes: &[u8]) -> Vec<&[u8]> {
    let mut chunks = Vec::new();
    loop {
        let line = memchr::memmem::find(bytes, b"\r\n").expect("a size line");
        let size = usize::from_str_radix(std::str::from_utf8(&bytes[..line]).unwrap(), 16).unwrap();
        let content = &bytes[line + 2..line + 2 + size];
        assert_eq!(&bytes[line + 2 + size..line + 4 + size], b"\r\n");
        bytes = &bytes[line + 4 + size..];
        if size == 0 {
            assert!(bytes.is_empty(), "nothing comes behind the last chunk");
            return chunks;
        }
        chunks.push(content);
    }
}

#[test]
fn stalled_reader_is_disconnected_between_messages_and_delays_no_other() {
    let server = start_demo_server_with(2, |limits, _| {
        limits.write_queue_bytes_max = 2 << 20;
        limits.delivery_bytes_max = 1 << 20;
    });
    let mut stalled = server.open_event_stream();
    let mut reader = server.open_event_stream();
    let mut publisher = server.connect();
    let filler = "x".repeat(50_000);
    let mut sent = 0;
    while server.disconnect_count() == 0 {
        publisher.publish(&format!("{sent} {filler}"));
        assert_eq!(reader.read_event(), Some(format!("{sent} {filler}")));
        sent += 1;
    }
    server.wait_until_metric("it is given up", |core| core.endings.value(Ending::SlowConsumer), |n| n == 1);
    server.wait_until_metric("blocks are free again", |core| core.delivery_block_bytes.value(), |n| n <= 1 << 20);
    // The reader resumes. The messages that were sent before the disconnect must be intact.
    let mut bytes = Vec::new();
    let _reset_or_end = std::io::Read::read_to_end(&mut stalled.stream, &mut bytes);
    let whole = bytes.len();
    assert!(whole > 0);
    let mut seen = 0;
    let mut rest = bytes.as_slice();
    while let Some(line) = memchr::memmem::find(rest, b"\r\n") {
        let size = usize::from_str_radix(std::str::from_utf8(&rest[..line]).unwrap(), 16).unwrap();
        let Some((chunk, after)) = rest[line + 2..].split_at_checked(size + 2) else { break };
        if size == 0 {
            // The socket had room for the rest of the last message, and for the end of the stream.
            assert!(after.is_empty(), "nothing comes behind the last chunk");
            break;
        }
        let text = String::from_utf8_lossy(chunk);
        assert!(text == format!("data: {seen} {filler}\n\n\r\n"), "message {seen} begins with {text:.40}");
        seen += 1;
        rest = after;
    }
    assert!(seen > 0 && seen < sent);
}

#[test]
fn slow_reader_that_resumes_in_time_gets_the_complete_stream() {
    const EVENTS: usize = 18;
    let server = start_demo_server_with(1, |limits, _| {
        limits.write_queue_bytes_max = 1 << 20;
        limits.delivery_bytes_max = 512 << 10;
    });
    let mut slow = server.open_event_stream();
    let mut publisher = server.connect();
    let filler = "x".repeat(50_000);
    let mut other = server.open_event_stream();
    // The total exceeds the delivery blocks but fits in the write queue, so the result does not depend on timing.
    for n in 0..EVENTS {
        publisher.publish(&format!("{n} {filler}"));
        assert_eq!(other.read_event(), Some(format!("{n} {filler}")));
    }
    let reader = std::thread::spawn(move || slow.read_to_end());
    drop(server);
    let bytes = reader.join().unwrap();
    let chunks = parse_chunks(&bytes);
    assert_eq!(chunks.len(), EVENTS + 1);
    for (n, chunk) in chunks.iter().take(EVENTS).enumerate() {
        assert!(chunk.starts_with(format!("data: {n} ").as_bytes()));
    }
    assert_eq!(chunks.last(), Some(&b": bye\n\n".as_slice()));
}

#[test]
fn backlogs_over_the_budget_disconnect_a_stalled_consumer_but_not_a_reading_one() {
    let server = start_demo_server_with(2, |limits, _| {
        limits.delivery_bytes_max = 256 << 10;
        limits.backlog_bytes_max = 4 << 20;
        limits.write_queue_bytes_max = 1 << 30;
    });
    let _stalled: Vec<Client> = (0..4).map(|_| server.open_event_stream()).collect();
    let mut reader = server.open_event_stream();
    let mut publisher = server.connect();
    let filler = "x".repeat(100_000);
    let mut sent = 0;
    while server.disconnect_count() == 0 {
        publisher.publish(&format!("{sent} {filler}"));
        assert_eq!(reader.read_event(), Some(format!("{sent} {filler}")));
        sent += 1;
    }
    publisher.publish("last");
    assert_eq!(reader.read_event().as_deref(), Some("last"));
}
