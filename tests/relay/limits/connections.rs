//! The limits of connections and file descriptors, and the timeouts that free them.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use super::expect_logged_once;
use crate::support::*;

/// A request that counts towards the connection limit, unlike a health check.
const DISCOVERY: &str = "GET /events HTTP/1.1\r\nHost: r\r\n\r\n";
const HEALTH: &str = "GET /healthz HTTP/1.1\r\nHost: r\r\n\r\n";

/// Returns whether a new connection is served.
fn is_new_connection_served(relay: &Relay) -> bool {
    let mut http = Http::connect(relay);
    // The relay may have refused and ended the connection before our request was written.
    http.send_if_open(DISCOVERY);
    http.read_response().status == 200
}

#[test]
fn connection_over_the_limit_gets_503_and_others_continue() {
    let relay = Relay::start(|options| {
        options.env("AEP_MAX_CONNECTIONS", 4);
    });
    // Streams, WebSockets and keep-alive connections all count towards the limit.
    let mut stream = Sse::open(&relay, "/stream");
    let mut ws = Ws::connect_consumer(&relay, "{}");
    let mut kept: Vec<Http> = (0..2).map(|_| Http::connect(&relay)).collect();
    for http in &mut kept {
        http.expect_still_serves_requests();
    }
    for _ in 0..10 {
        let mut refused = Http::connect(&relay);
        refused.send_if_open(DISCOVERY);
        let answer = refused.read_response();
        answer.expect_error(503, "busy");
        let seconds = answer.header("retry-after").expect("no Retry-After header");
        assert!(seconds.parse::<u32>().is_ok_and(|seconds| seconds > 0), "{seconds:?}");
        assert!(answer.closes_connection(), "{answer:?}");
        refused.expect_close_or_reset();
    }
    // The earlier connections are unaffected.
    let sent = [event("s", 1).build()];
    kept[0].send(request_bytes("POST", "/events", &[("Content-Type", "application/json")], sent[0].as_bytes()));
    kept[0].read_response().expect_status_and_body(202, r#"{"accepted":1}"#);
    stream.expect_events(&sent);
    ws.expect_messages(&sent);
    // Closing one connection makes room for another.
    drop(kept.pop());
    wait_until("a new connection is served", || is_new_connection_served(&relay));
}

#[test]
fn hundreds_of_connections_over_the_limit_all_get_503_without_a_reset() {
    let relay = Relay::start(|options| {
        options.env("AEP_MAX_CONNECTIONS", 4).env("AEP_CORES", 1);
    });
    let mut kept: Vec<Http> = (0..4).map(|_| Http::connect(&relay)).collect();
    for http in &mut kept {
        http.expect_still_serves_requests();
    }
    let post = request_bytes("POST", "/events", &[("Content-Type", "application/json")], &[b' '; 4000]);
    let mut crowd: Vec<Http> = (0..600)
        .map(|index| {
            let mut http = Http::connect(&relay);
            // A client that was already refused may fail to write, but can still read the response.
            let _ = if index % 2 == 0 { http.send_if_open(DISCOVERY) } else { http.send_if_open(&post) };
            http
        })
        .collect();
    for http in &mut crowd {
        let answer = http.read_response();
        answer.expect_error(503, "busy");
        assert!(answer.closes_connection(), "{answer:?}");
        http.expect_clean_close();
        let error = http.stream().take_error().unwrap();
        assert!(error.is_none(), "reset after the response: {error:?}");
    }
    for http in &mut kept {
        http.expect_still_serves_requests();
    }
}

#[test]
fn relay_recovers_after_running_out_of_file_descriptors() {
    let relay = Relay::start(|options| {
        options.descriptor_limit(64).env("AEP_MAX_CONNECTIONS", 10_000);
    });
    let mut stream = Sse::open(&relay, "/stream");
    let mut publisher = Http::connect(&relay);
    publisher.expect_still_serves_requests();
    let sockets_before = relay.descriptor_count("socket:");

    for round in 1..=3 {
        let mut crowd: Vec<Http> = (0..120).map(|_| Http::connect(&relay)).collect();
        for http in &mut crowd {
            http.send_if_open(DISCOVERY);
        }
        // Existing connections are unaffected.
        let sent = [event("s", round).build()];
        publisher.send(request_bytes("POST", "/events", &[("Content-Type", "application/json")], sent[0].as_bytes()));
        publisher.read_response().expect_status_and_body(202, r#"{"accepted":1}"#);
        stream.expect_events(&sent);
        // Every client gets a response, although no connection is closed to free a descriptor.
        let mut served = 0;
        for http in &mut crowd {
            let answer = http.read_response();
            assert!(matches!(answer.status, 200 | 503), "{answer:?}");
            served += usize::from(answer.status == 200);
        }
        assert!(served > 0, "all new connections were refused");
        drop(crowd);
        // One core can serve a connection while another still holds its part of the crowd.
        wait_until("every core has closed the crowd's connections", || {
            relay.descriptor_count("socket:") <= sockets_before
        });
        assert!(is_new_connection_served(&relay));
    }
    for _ in 0..20 {
        assert!(is_new_connection_served(&relay));
    }
}

#[test]
fn health_and_metrics_are_served_at_the_connection_limit() {
    for descriptors in [false, true] {
        let relay = Relay::start(|options| {
            options.env("AEP_CORES", 1).token("secret");
            if descriptors {
                options.descriptor_limit(40).env("AEP_MAX_CONNECTIONS", 10_000);
            } else {
                options.env("AEP_MAX_CONNECTIONS", 4);
            }
        });
        // These idle connections outnumber those that the relay reserves for health checks.
        let crowd: Vec<Http> = (0..400).map(|_| Http::connect(&relay)).collect();
        for _ in 0..20 {
            let (mut http, health) = Http::send_on_new_connection(&relay, HEALTH);
            health.expect_status_and_body(200, r#"{"ok":true}"#);
            assert!(health.closes_connection(), "{health:?}");
            http.expect_clean_close();
            let metrics = relay.get("/metrics");
            assert_eq!(metrics.status, 200);
            assert!(metrics.text().contains("aep_relay_connections"));
            assert_eq!(relay.request("HEAD", "/healthz", &[], b"").status, 200);
            let (_, unauthorized) = Http::send_on_new_connection(&relay, "GET /metrics HTTP/1.1\r\nHost: r\r\n\r\n");
            unauthorized.expect_status_and_body(401, r#"{"error":"unauthorized"}"#);
        }
        // Any other request gets 503, and so does a connection that sends nothing.
        Http::send_on_new_connection(&relay, DISCOVERY).1.expect_error(503, "busy");
        Http::connect(&relay).read_response().expect_error(503, "busy");
        drop(crowd);
        let message = if descriptors { "out of file descriptors" } else { "AEP_MAX_CONNECTIONS is reached" };
        expect_logged_once(&relay, message);
    }
}

/// A slow client: its first bytes, the byte that it then repeats (0 for none), and whether it must get a 408.
struct SlowClient {
    start: String,
    dribble: u8,
    gets_408: bool,
}

#[test]
fn slow_requests_time_out_while_other_clients_are_served() {
    const EACH: usize = 60;
    let relay = Relay::start(|options| {
        let times = ["AEP_HEAD_TIME", "AEP_BODY_TIME", "AEP_IDLE_TIME", "AEP_HELLO_TIME"];
        for time in times {
            options.env(time, 1);
        }
    });
    let post = "POST /events HTTP/1.1\r\nHost: r\r\nContent-Type: application/json\r\n";
    let half_upgrade = upgrade_request(&relay, &[]);
    let half_upgrade = String::from_utf8(half_upgrade[..half_upgrade.len() / 2].to_vec()).unwrap();
    let slow = |start: &str, dribble, gets_408| SlowClient { start: start.to_owned(), dribble, gets_408 };
    let kinds = [
        slow("GET /healthz HTTP/1.1\r\nX-Slow: ", b'a', true),
        slow(&format!("{post}Content-Length: 100000\r\n\r\n{{"), b' ', true),
        slow(&format!("{post}Transfer-Encoding: chunked\r\n\r\n100000\r\n{{"), b' ', true),
        slow(&half_upgrade, 0, true),
        slow("", 0, false),
    ];
    let mut crowd: Vec<(&SlowClient, TcpStream)> = Vec::new();
    for kind in &kinds {
        for _ in 0..EACH {
            let mut stream = TcpStream::connect(relay.address()).unwrap();
            stream.write_all(kind.start.as_bytes()).unwrap();
            stream.set_nonblocking(true).unwrap();
            crowd.push((kind, stream));
        }
    }
    let end = Instant::now() + DEADLINE;
    let mut healthy = Sse::open(&relay, "/stream");
    let mut seq = 0;
    while !crowd.is_empty() {
        assert!(Instant::now() < end, "{} slow peers are still there", crowd.len());
        seq += 1;
        let sent = [event("s", seq).build()];
        relay.publish(&sent);
        healthy.expect_events(&sent);
        crowd.retain_mut(|(kind, stream)| {
            if kind.dribble != 0 {
                let _ = stream.write(&[kind.dribble]);
            }
            match try_read_response(stream) {
                None => true,
                Some(text) if kind.gets_408 => {
                    assert!(text.starts_with("HTTP/1.1 408 "), "{:?} got {text:?}", kind.start);
                    assert!(text.contains(r#""error":"timeout""#), "{text:?}");
                    false
                }
                Some(text) => {
                    assert_eq!(text, "", "an idle connection is closed without a response");
                    false
                }
            }
        });
        std::thread::park_timeout(Duration::from_millis(20));
    }
    assert!(is_new_connection_served(&relay));
    // Only the healthy stream and the metrics request remain.
    wait_until("the slow connections are closed", || relay.metric_sum("connections", "") == 2);
}

/// Returns the received text, which is empty after a close, or `None` if nothing has arrived.
fn try_read_response(stream: &mut TcpStream) -> Option<String> {
    let mut bytes = [0; 4096];
    match retry_on_interrupt(|| stream.read(&mut bytes)) {
        Ok(count) => Some(String::from_utf8_lossy(&bytes[..count]).into_owned()),
        Err(error) if error.kind() == ErrorKind::WouldBlock => None,
        Err(error) => panic!("cannot read the response: {error}"),
    }
}
