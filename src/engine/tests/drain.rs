//! Graceful shutdown: which clients are notified, which work is awaited, and the reported outcome.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::engine::Outcome;
use crate::engine::tests::demo_service::Settings;
use crate::engine::tests::harness::{Client, Server, start_demo_server, start_demo_server_with, wait_until};
use crate::limits::Limits;
use crate::ops::metrics::ConnectionKind;

#[test]
fn idle_engine_drains_at_once_and_releases_the_port() {
    for cores in [1, 2, 4] {
        let mut server = start_demo_server(cores);
        let address = server.address;
        server.request_stop();
        assert_eq!(server.wait_for_exit(), Outcome::Drained);
        assert!(TcpStream::connect(address).is_err());
    }
}

#[test]
fn drain_delivers_accepted_events_and_then_closes_every_client() {
    for cores in [1, 2, 4] {
        let mut server = start_demo_server(cores);
        let mut streams: Vec<_> = (0..20).map(|_| server.open_event_stream()).collect();
        let mut sockets: Vec<_> = (0..20).map(|_| server.open_websocket()).collect();
        let mut idle = server.connect();
        idle.send("GET /now HTTP/1.1\r\nHost: x\r\n\r\n");
        assert_eq!(idle.read_response().0, 200);
        for n in 0..50 {
            sockets[0].send_frame(0x81, format!("publish {n}").as_bytes());
        }
        assert_eq!(sockets[0].read_frame(), (0x81, b"0".to_vec()));
        server.request_stop();
        // Accepted events are delivered before the close frame.
        for (n, socket) in sockets.iter_mut().enumerate() {
            let mut next = usize::from(n == 0);
            let (code, _) = loop {
                let (first, payload) = socket.read_frame();
                if first == 0x88 {
                    break (u16::from_be_bytes([payload[0], payload[1]]), payload);
                }
                assert_eq!(payload, next.to_string().into_bytes());
                next += 1;
            };
            assert_eq!(code, 1001);
            socket.send_frame(0x88, b"\x03\xe9");
            assert!(socket.read_to_end().is_empty());
        }
        for stream in &mut streams {
            let mut last = None;
            while let Some(chunk) = stream.read_chunk() {
                last = Some(chunk);
            }
            assert_eq!(last.as_deref(), Some(": bye\n\n"));
            stream.shutdown_write();
            assert!(stream.read_to_end().is_empty());
        }
        assert!(idle.read_to_end().is_empty());
        drop(idle);
        assert_eq!(server.wait_for_exit(), Outcome::Drained);
    }
}

#[test]
fn drain_completes_an_upload_in_flight_and_rejects_a_new_request() {
    let mut server = start_demo_server_with(2, |limits, _| limits.drain_time = Duration::from_secs(200));
    let mut upload = server.connect();
    let head = "POST /echo HTTP/1.1\r\nHost: x\r\nExpect: 100-continue\r\nContent-Length: 5\r\n\r\n";
    upload.send(head);
    upload.read_until_inclusive("\r\n\r\n");
    upload.send("he");
    let mut late = server.connect();
    late.send("GET /now HT");
    server.wait_until_metric("all are there", |core| core.connections.value(ConnectionKind::Http), |n| n == 2);
    server.wait_until_metric(
        "their bytes too",
        |core| core.network_receive_bytes.value(),
        |n| n >= (head.len() + 2 + 11) as u64,
    );
    server.request_stop();
    wait_until("the port is closed", || TcpStream::connect(server.address).is_err());
    upload.send("llo");
    assert_eq!(upload.read_response(), (200, b"hello".to_vec()));
    late.send("TP/1.1\r\nHost: x\r\n\r\n");
    assert_eq!(late.read_response().0, 503);
    for client in [&mut upload, &mut late] {
        client.shutdown_write();
        assert!(client.read_to_end().is_empty());
    }
    assert_eq!(server.wait_for_exit(), Outcome::Drained);
}

/// Starts a server with one unprocessed event. Clearing `keeps_ingest` in the returned settings releases it.
fn start_with_pending_work(cores: usize, change: impl FnOnce(&mut Limits)) -> (Server, Settings) {
    let mut settings = Settings::default();
    let server = start_demo_server_with(cores, |limits, changed| {
        change(limits);
        settings = changed.clone();
    });
    settings.keeps_ingest.store(true, Ordering::Relaxed);
    server.publish("0 waits");
    (server, settings)
}

/// Sets how long a drain keeps the port open for work in progress.
fn set_work_timeout(limits: &mut Limits, milliseconds: u64) {
    limits.devices.on = true;
    limits.devices.drain_time = Duration::from_millis(milliseconds);
}

fn fetch_status(server: &Server, path: &str) -> u16 {
    let mut client = server.connect();
    client.send(format!("GET {path} HTTP/1.1\r\nHost: x\r\n\r\n"));
    let (status, _) = client.read_response();
    assert!(status == 200 || client.read_to_end().is_empty());
    status
}

#[test]
fn drain_with_pending_work_serves_only_the_requests_that_the_service_allows() {
    let (mut server, settings) = start_with_pending_work(1, |limits| set_work_timeout(limits, 200_000));
    let mut early = server.open_websocket();
    server.request_stop();
    wait_until("it drains", || fetch_status(&server, "/time") == 503);
    early.send_frame(0x81, b"thrown away");
    assert_eq!(fetch_status(&server, "/now"), 200);
    let mut late = open_websocket_during_drain(&server);
    late.send_frame(0x81, b"heard");
    assert_eq!(late.read_frame(), (0x81, b"heard".to_vec()));
    settings.keeps_ingest.store(false, Ordering::Relaxed);
    for socket in [&mut early, &mut late] {
        assert_eq!(socket.read_frame(), (0x81, b"0 waits".to_vec()));
        assert_eq!(socket.read_frame(), (0x88, b"\x03\xe9bye".to_vec()));
    }
    drop((early, late));
    assert_eq!(server.wait_for_exit(), Outcome::Drained);
}

fn open_websocket_during_drain(server: &Server) -> Client {
    let mut client = server.connect();
    client.send("GET /socket/later HTTP/1.1\r\nHost: x\r\n\r\n");
    assert!(client.read_until_inclusive("\r\n\r\n").starts_with("HTTP/1.1 101 "));
    client
}

#[test]
fn every_draining_core_serves_allowed_input_while_any_core_has_work() {
    for cores in [2, 4] {
        let (mut server, settings) = start_with_pending_work(cores, |limits| set_work_timeout(limits, 200_000));
        server.request_stop();
        wait_until("it drains", || fetch_status(&server, "/time") == 503);
        let mut sockets: Vec<_> = (0..20).map(|_| open_websocket_during_drain(&server)).collect();
        for socket in &mut sockets {
            assert_eq!(fetch_status(&server, "/now"), 200);
            socket.send_frame(0x81, b"heard");
            assert_eq!(socket.read_frame(), (0x81, b"heard".to_vec()));
        }
        settings.keeps_ingest.store(false, Ordering::Relaxed);
        assert_eq!(sockets[0].read_frame(), (0x81, b"0 waits".to_vec()));
        drop(sockets);
        assert_eq!(server.wait_for_exit(), Outcome::Drained);
    }
}

#[test]
fn drain_timeout_starts_after_the_timeout_for_pending_work() {
    let (mut server, settings) = start_with_pending_work(2, |limits| {
        set_work_timeout(limits, 300);
        limits.drain_time = Duration::from_secs(200);
    });
    server.request_stop();
    wait_until("the port is closed though work is left", || TcpStream::connect(server.address).is_err());
    settings.keeps_ingest.store(false, Ordering::Relaxed);
    assert_eq!(server.wait_for_exit(), Outcome::Drained);
    let (mut server, _kept) = start_with_pending_work(1, |limits| {
        set_work_timeout(limits, 50);
        limits.drain_time = Duration::from_millis(50);
    });
    server.request_stop();
    assert_eq!(server.wait_for_exit(), Outcome::TimedOut);
}

#[test]
fn drain_without_pending_work_does_not_wait_for_the_work_timeout() {
    for cores in [1, 2, 4] {
        let mut server = start_demo_server_with(cores, |limits, _| {
            set_work_timeout(limits, 200_000);
            limits.drain_time = Duration::from_secs(200);
        });
        let mut idle = server.connect();
        idle.send("GET /now HTTP/1.1\r\nHost: x\r\n\r\n");
        assert_eq!(idle.read_response().0, 200);
        server.request_stop();
        // If the drain waited for one of its timeouts, this read would time out first.
        assert!(idle.read_to_end().is_empty());
        drop(idle);
        assert_eq!(server.wait_for_exit(), Outcome::Drained);
    }
}

#[test]
fn drain_rejects_a_stalled_upload_early_and_delays_no_other_client() {
    let mut server = start_demo_server_with(1, |limits, _| limits.drain_time = Duration::from_secs(100));
    let mut reader = server.open_event_stream();
    let mut upload = server.connect();
    upload.send("POST /echo HTTP/1.1\r\nHost: x\r\nExpect: 100-continue\r\nContent-Length: 5\r\n\r\n");
    upload.read_until_inclusive("\r\n\r\n");
    upload.send("he");
    server.request_stop();
    // If the drain waited half its timeout for the upload, these reads would time out first.
    assert_eq!(upload.read_response().0, 503);
    drop(upload);
    assert_eq!(reader.read_chunk().as_deref(), Some(": bye\n\n"));
    drop(reader);
    assert_eq!(server.wait_for_exit(), Outcome::Drained);
}

#[test]
fn drain_waits_for_a_progressing_upload_up_to_half_its_timeout() {
    let mut server = start_demo_server_with(1, |limits, _| limits.drain_time = Duration::from_secs(10));
    let uploads = [1, 100_000].map(|seconds| {
        let mut upload = server.connect();
        let length = seconds * 10;
        upload.send(format!(
            "POST /echo HTTP/1.1\r\nHost: x\r\nExpect: 100-continue\r\nContent-Length: {length}\r\n\r\n"
        ));
        upload.read_until_inclusive("\r\n\r\n");
        (upload, length)
    });
    server.request_stop();
    // Send a byte every 100 ms. An upload counts as stalled after 200 ms without progress.
    let statuses = uploads.map(|(mut upload, length)| {
        std::thread::spawn(move || {
            for _ in 0..length {
                if upload.stream.write_all(b"x").is_err() || upload.has_response_within(Duration::from_millis(100)) {
                    break;
                }
            }
            upload.read_response().0
        })
    });
    assert_eq!(statuses.map(|status| status.join().unwrap()), [200, 503]);
    assert_eq!(server.wait_for_exit(), Outcome::Drained);
}

#[test]
fn drain_disconnects_unresponsive_peers_and_still_succeeds() {
    let mut server = start_demo_server(2);
    let _deaf_socket = server.open_websocket();
    let _deaf_stream = server.open_event_stream();
    let mut stalled = server.open_event_stream();
    let mut reader = server.open_event_stream();
    let mut publisher = server.connect();
    let filler = "x".repeat(1 << 20);
    for _ in 0..12 {
        publisher.publish(&filler);
        assert!(reader.read_event().is_some());
    }
    assert!(stalled.read_chunk().is_some());
    server.request_stop();
    assert_eq!(server.wait_for_exit(), Outcome::Drained);
}

#[test]
fn close_handshake_wait_does_not_count_against_the_drain_timeout() {
    let mut server = start_demo_server_with(1, |limits, _| limits.drain_time = Duration::from_millis(100));
    let _deaf = server.open_websocket();
    let mut slow = server.open_websocket();
    server.request_stop();
    assert_eq!(slow.read_frame().0, 0x88);
    slow.send_frame(0x88, b"\x03\xe9");
    assert!(slow.read_to_end().is_empty());
    assert_eq!(server.wait_for_exit(), Outcome::Drained);
}

#[test]
fn drain_waits_for_a_slow_reader_until_its_timeout() {
    let server = start_demo_server_with(1, |limits, _| limits.drain_time = Duration::from_secs(2));
    let slow = server.open_event_stream();
    assert_eq!(drain_with_slow_reader(server, slow), Outcome::TimedOut);
}

#[test]
fn drain_does_not_wait_for_a_slow_reader_exempt_from_backpressure() {
    let server = start_demo_server_with(1, |limits, settings| {
        limits.drain_time = Duration::from_secs(2);
        settings.rules.slows = false;
    });
    let slow = server.open_websocket();
    assert_eq!(drain_with_slow_reader(server, slow), Outcome::Drained);
}

/// Queues 15 MiB for `slow`, and shuts the server down while that client reads slowly.
fn drain_with_slow_reader(mut server: Server, mut slow: Client) -> Outcome {
    let mut reader = server.open_event_stream();
    let mut publisher = server.connect();
    let filler = "x".repeat(1 << 20);
    for _ in 0..15 {
        publisher.publish(&filler);
        assert!(reader.read_event().is_some());
    }
    drop(reader);
    server.request_stop();
    let trickle = std::thread::spawn(move || {
        let mut bytes = [0; 64 << 10];
        while slow.stream.read(&mut bytes).is_ok_and(|count| count > 0) {
            std::thread::park_timeout(Duration::from_millis(40));
        }
    });
    let outcome = server.wait_for_exit();
    trickle.join().unwrap();
    outcome
}
