//! HTTP requests and responses: ordering, rejections, timeouts and bodies.

use std::io::{Read, Write};
use std::time::{Duration, SystemTime};

use crate::engine::tests::harness::{start_demo_server, start_demo_server_with};
use crate::ops::metrics::{Endpoint, StatusClass};

#[test]
fn pipelined_requests_are_answered_in_order_on_one_connection() {
    let server = start_demo_server(1);
    let mut client = server.connect();
    let mut requests = Vec::new();
    for n in 0..200 {
        let body = n.to_string().repeat(n);
        write!(requests, "POST /echo HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n{body}", body.len()).unwrap();
        requests.extend(b"GET /later HTTP/1.1\r\nHost: x\r\n\r\n");
    }
    client.send(requests);
    for n in 0..200 {
        assert_eq!(client.read_response(), (200, n.to_string().repeat(n).into_bytes()));
        assert_eq!(client.read_response(), (200, b"later".to_vec()));
    }
    server.wait_until_metric("one connection", |core| core.accepted.value(), |n| n == 1);
}

#[test]
fn large_pipelined_uploads_are_all_answered_as_the_client_reads() {
    let server = start_demo_server(1);
    let mut client = server.connect();
    let body = vec![b'x'; 1 << 20];
    let mut writer = client.stream.try_clone().unwrap();
    let thread = std::thread::spawn(move || {
        for _ in 0..64 {
            write!(writer, "POST /echo HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n", 1 << 20).unwrap();
            writer.write_all(&body).unwrap();
        }
    });
    for _ in 0..64 {
        assert_eq!(client.read_response().1.len(), 1 << 20);
    }
    thread.join().unwrap();
}

#[test]
fn head_response_has_content_length_and_no_body() {
    let server = start_demo_server(1);
    let mut client = server.connect();
    client.send("HEAD /now HTTP/1.1\r\nHost: x\r\n\r\nGET /now HTTP/1.1\r\nHost: x\r\n\r\n");
    assert!(client.read_until_inclusive("\r\n\r\n").contains("Content-Length: 3\r\n"));
    assert_eq!(client.read_response(), (200, b"now".to_vec()));
}

#[test]
fn http_1_0_connection_is_closed_unless_it_requests_keep_alive() {
    let server = start_demo_server(1);
    let mut client = server.connect();
    client.send("GET /now HTTP/1.0\r\nConnection: keep-alive\r\n\r\n");
    assert!(client.read_until_inclusive("now").contains("Connection: keep-alive\r\n"));
    client.send("GET /now HTTP/1.0\r\n\r\n");
    assert!(client.read_until_inclusive("now").contains("Connection: close\r\n"));
    assert!(client.read_to_end().is_empty());
}

#[test]
fn invalid_request_gets_an_error_response_and_is_closed() {
    let server = start_demo_server_with(1, |limits, _| limits.head_bytes_max = 1000);
    let long = "x".repeat(2000);
    for (request, status) in [
        ("GET /now HTTP/1.1\r\n\r\n".to_owned(), 400),
        ("GET /now HTTP/1.1\nHost: x\r\n\r\n".to_owned(), 400),
        ("GET /now HTTP/2.0\r\nHost: x\r\n\r\n".to_owned(), 505),
        (format!("GET /{long} HTTP/1.1\r\nHost: x\r\n\r\n"), 414),
        (format!("GET /now HTTP/1.1\r\nHost: x\r\nX: {long}\r\n\r\n"), 431),
        ("GET /now HTTP/1.1\r\nHost: x\r\nExpect: tea\r\n\r\n".to_owned(), 417),
        ("POST /echo HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n".to_owned(), 400),
    ] {
        let mut client = server.connect();
        client.send(request + &"and more that is never looked at".repeat(1000));
        assert_eq!(client.read_response().0, status);
        assert!(client.read_to_end().is_empty());
    }
}

#[test]
fn client_that_keeps_sending_an_oversized_body_still_receives_413() {
    let server = start_demo_server_with(1, |_, settings| settings.body_bytes_max = 1000);
    let body = vec![b'x'; 24 << 20];
    for head in ["Content-Length: 25165824\r\n\r\n", "Transfer-Encoding: chunked\r\n\r\n1800000\r\n"] {
        let mut client = server.connect();
        client.send(format!("POST /echo HTTP/1.1\r\nHost: x\r\n{head}"));
        // The client sends its whole body before it reads.
        client.send(&body);
        let (status, text) = client.read_response();
        assert_eq!(status, 413);
        assert_eq!(text, b"BodyTooLarge(1000) true");
        client.shutdown_write();
        assert!(client.read_to_end().is_empty());
    }
}

#[test]
fn body_that_the_service_does_not_read_is_skipped() {
    let server = start_demo_server(1);
    let mut client = server.connect();
    client.send("GET /now HTTP/1.1\r\nHost: x\r\nContent-Length: 300000\r\n\r\n");
    client.send(vec![b'x'; 300_000]);
    client.send("GET /now HTTP/1.1\r\nHost: x\r\n\r\n");
    assert_eq!(client.read_response().0, 200);
    assert_eq!(client.read_response(), (200, b"now".to_vec()));
}

#[test]
fn status_100_is_sent_only_if_the_body_is_wanted_and_has_not_arrived() {
    let server = start_demo_server_with(1, |_, settings| settings.body_bytes_max = 1000);
    let expecting = |length: usize| {
        format!("POST /echo HTTP/1.1\r\nHost: x\r\nExpect: 100-continue\r\nContent-Length: {length}\r\n\r\n")
    };
    let mut client = server.connect();
    client.send(expecting(5));
    assert_eq!(client.read_until_inclusive("\r\n\r\n"), "HTTP/1.1 100 Continue\r\n\r\n");
    client.send("hello");
    assert_eq!(client.read_response(), (200, b"hello".to_vec()));

    let mut client = server.connect();
    client.send(expecting(1001));
    assert_eq!(client.read_response().0, 413);

    // The body arrives with the headers, so no `100 Continue` is needed.
    let mut client = server.connect();
    client.send(expecting(5) + "hello");
    assert_eq!(client.read_response(), (200, b"hello".to_vec()));
}

#[test]
fn truncated_body_is_not_published() {
    let server = start_demo_server(1);
    let mut consumer = server.open_event_stream();
    let mut client = server.connect();
    client.send("POST /publish HTTP/1.1\r\nHost: x\r\nContent-Length: 10\r\n\r\nhalf");
    client.shutdown_write();
    assert!(client.read_to_end().is_empty());
    server.publish("whole");
    assert_eq!(consumer.read_event().as_deref(), Some("whole"));
}

#[test]
fn half_closed_client_still_gets_its_responses() {
    let server = start_demo_server(1);
    let mut client = server.connect();
    client.send("GET /later HTTP/1.1\r\nHost: x\r\n\r\nPOST /echo HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\nhi");
    client.shutdown_write();
    assert_eq!(client.read_response(), (200, b"later".to_vec()));
    assert_eq!(client.read_response(), (200, b"hi".to_vec()));
    assert!(client.read_to_end().is_empty());
}

#[test]
fn slow_and_idle_clients_are_closed_at_their_timeouts() {
    let server = start_demo_server_with(1, |limits, _| {
        limits.head_time = Duration::from_millis(300);
        limits.body_time = Duration::from_millis(300);
        limits.keep_alive_time = Duration::from_millis(300);
    });
    let mut silent = server.connect();
    let mut half_head = server.connect();
    half_head.send("GET /now HT");
    let mut half_body = server.connect();
    half_body.send("POST /echo HTTP/1.1\r\nHost: x\r\nContent-Length: 100\r\n\r\nabc");
    let mut endless = server.connect();
    endless.send("POST /echo HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n1\r\n");
    let mut second_head = server.connect();
    second_head.send("GET /now HTTP/1.1\r\nHost: x\r\n\r\nGET /no");
    let mut idle = server.connect();
    idle.send("GET /now HTTP/1.1\r\nHost: x\r\n\r\n");

    assert!(silent.read_to_end().is_empty());
    for late in [&mut half_head, &mut half_body, &mut endless] {
        assert_eq!(late.read_response().0, 408);
        assert!(late.read_to_end().is_empty());
    }
    assert_eq!(second_head.read_response().0, 200);
    assert_eq!(second_head.read_response().0, 408);
    assert_eq!(idle.read_response().0, 200);
    assert!(idle.read_to_end().is_empty());
}

#[test]
fn client_over_the_connection_limit_gets_503_until_a_slot_is_free() {
    let server = start_demo_server_with(2, |limits, _| limits.connections_max = 3);
    let mut clients: Vec<_> = (0..3).map(|_| server.connect()).collect();
    for client in &mut clients {
        client.send("GET /now HTTP/1.1\r\nHost: x\r\n\r\n");
        assert_eq!(client.read_response().0, 200);
    }
    let mut refused = server.connect();
    refused.send("GET /now HTTP/1.1\r\nHost: x\r\n\r\n");
    assert_eq!(refused.read_response().0, 503);
    refused.shutdown_write();
    assert!(refused.read_to_end().is_empty());
    drop(clients.pop());
    server.wait_until_metric("one place free", |core| core.connections.value(http_connection_kind()), |n| n == 2);
    let mut client = server.connect();
    client.send("GET /now HTTP/1.1\r\nHost: x\r\n\r\n");
    assert_eq!(client.read_response().0, 200);
}

#[test]
fn uploads_that_exceed_the_receive_memory_budget_are_accepted_one_after_another() {
    let server = start_demo_server_with(2, |limits, _| limits.receiving_bytes_max = 100 << 10);
    let threads: Vec<_> = (0..8)
        .map(|n| {
            let mut client = server.connect();
            std::thread::spawn(move || {
                let body = vec![b'0' + n; 3 << 20];
                client.send(format!("POST /echo HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n", body.len()));
                client.send(&body);
                assert_eq!(client.read_response(), (200, body));
            })
        })
        .collect();
    for thread in threads {
        thread.join().unwrap();
    }
}

#[test]
fn connections_spread_over_the_cores() {
    let server = start_demo_server(4);
    let clients: Vec<_> = (0..120)
        .map(|_| {
            let mut client = server.connect();
            client.send("GET /now HTTP/1.1\r\nHost: x\r\n\r\n");
            assert_eq!(client.read_response().0, 200);
            client
        })
        .collect();
    let counts: Vec<u64> =
        (0..4).map(|core| server.metrics.core(core).connections.value(http_connection_kind())).collect();
    assert_eq!(counts.iter().sum::<u64>(), clients.len() as u64);
    assert!(counts.iter().all(|&count| count <= 45), "{counts:?}");
}

#[test]
fn abruptly_closed_connections_are_all_removed() {
    let server = start_demo_server(2);
    for _ in 0..50 {
        let mut client = server.connect();
        client.send("GET /now HTTP/1.1\r\nHost: x\r\n\r\nGET /no");
        client.stream.read_exact(&mut [0]).unwrap();
    }
    server.wait_until_metric("all gone", |core| core.connections.value(http_connection_kind()), |n| n == 0);
}

fn http_connection_kind() -> crate::ops::metrics::ConnectionKind {
    crate::ops::metrics::ConnectionKind::Http
}

#[test]
fn status_line_includes_the_reason_phrase() {
    let server = start_demo_server(1);
    let mut client = server.connect();
    for (path, line) in [("/created", "201 Created"), ("/conflict", "409 Conflict"), ("/gone", "410 Gone")] {
        client.send(format!("POST {path} HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\n\r\n"));
        let head = client.read_until_inclusive("\r\n\r\n");
        assert!(head.starts_with(&format!("HTTP/1.1 {line}\r\n")), "{head}");
    }
}

#[test]
fn service_sees_the_wall_clock_time_of_the_current_iteration() {
    let server = start_demo_server(1);
    let mut client = server.connect();
    let nanos = || SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_nanos();
    let mut last = 0;
    for _ in 0..20 {
        client.send("GET /now HTTP/1.1\r\nHost: x\r\n\r\n");
        assert_eq!(client.read_response().0, 200);
        // Any iteration in progress began before this time, so a stale clock would fail the check.
        let before = nanos();
        client.send("GET /time HTTP/1.1\r\nHost: x\r\n\r\n");
        let reported: u128 = String::from_utf8(client.read_response().1).unwrap().parse().unwrap();
        assert!((before..=nanos()).contains(&reported) && reported > last, "{reported} asked for at {before}");
        last = reported;
    }
}

#[test]
fn per_request_headers_and_metric_label_apply_to_every_kind_of_response() {
    let server = start_demo_server_with(1, |limits, settings| {
        settings.body_bytes_max = 1000;
        limits.body_time = Duration::from_millis(200);
    });
    let count = |status: u16| {
        let request = (Endpoint::Stream, StatusClass::from_status(status));
        server.metrics.sum(|core| core.requests.value(request))
    };
    let upgrade = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
                   Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";
    // The service responds immediately, later, after a body, with a stream or with an upgrade, or the engine rejects
    // the request.
    for (request, rest, status) in [
        ("GET /now", "\r\n", 200),
        ("GET /later", "\r\n", 200),
        ("POST /echo", "Content-Length: 2\r\n\r\nhi", 200),
        ("GET /stream", "\r\n", 200),
        ("GET /socket", upgrade, 101),
        ("POST /echo", "Content-Length: 1001\r\n\r\n", 413),
        ("POST /echo", "Content-Length: 2\r\n\r\nh", 408),
        ("POST /echo", "Transfer-Encoding: chunked\r\n\r\nzz\r\n", 400),
        ("GET /now", "Expect: tea\r\n\r\n", 417),
    ] {
        let before = count(status);
        let mut client = server.connect();
        client.send(format!("{request} HTTP/1.1\r\nHost: x\r\nOrigin: https://a.example\r\n{rest}"));
        let head = client.read_until_inclusive("\r\n\r\n");
        assert!(head.starts_with(&format!("HTTP/1.1 {status} ")), "{request}: {head}");
        assert_eq!(head.matches("For: https://a.example\r\n").count(), 1, "{request}: {head}");
        let own = head.find("Content-Type").unwrap_or(head.len());
        assert!(head.find("For: ").is_some_and(|at| at < own), "{request}: {head}");
        assert_eq!(count(status), before + 1, "{request} {status}");
    }
    let mut client = server.connect();
    client.send("GET /now HTTP/1.1\nHost: x\r\nOrigin: https://a.example\r\n\r\n");
    let head = client.read_until_inclusive("\r\n\r\n");
    assert!(head.starts_with("HTTP/1.1 400 ") && head.contains("\r\nFor: \r\n"), "no head, no origin: {head}");
}

#[test]
fn rejection_includes_the_connection_id_only_if_the_service_saw_the_request() {
    let server = start_demo_server_with(1, |_, settings| settings.body_bytes_max = 1000);
    for (request, is_dispatched) in [
        ("POST /echo HTTP/1.1\r\nHost: x\r\nContent-Length: 1001\r\n\r\n", true),
        ("POST /echo HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n", true),
        ("GET /now HTTP/1.1\r\nHost: x\r\nExpect: tea\r\n\r\n", false),
        ("GET /now HTTP/1.1\r\n\r\n", false),
        ("GET /now HTTP/2.0\r\nHost: x\r\n\r\n", false),
    ] {
        let mut client = server.connect();
        // An earlier request on the same connection must not affect the result.
        client.send("GET /now HTTP/1.1\r\nHost: x\r\n\r\n");
        assert_eq!(client.read_response().0, 200);
        client.send(request);
        let (_, text) = client.read_response();
        let text = String::from_utf8(text).unwrap();
        assert!(text.ends_with(&is_dispatched.to_string()), "{request}: {text}");
    }
}

#[test]
fn truncated_body_does_not_discard_an_earlier_pipelined_response() {
    let server = start_demo_server(1);
    for _ in 0..100 {
        let mut client = server.connect();
        client
            .send("GET /now HTTP/1.1\r\nHost: x\r\n\r\nPOST /echo HTTP/1.1\r\nHost: x\r\nContent-Length: 5\r\n\r\nhe");
        client.shutdown_write();
        assert_eq!(client.read_response(), (200, b"now".to_vec()));
        assert!(client.read_to_end().is_empty());
    }
}
