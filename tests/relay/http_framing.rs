//! HTTP/1.1 framing: message boundaries, malformed requests and timeouts (protocol §4).
//!
//! Lenient parsing enables request smuggling. An ambiguous request must therefore get a 400 and close the connection,
//! and no request after it may be answered.
//!
//! Lines must end with CR LF, and at most one empty line may precede a request. A repeated `Content-Length` gets 400,
//! even with equal values, and so does a request line without a version. Paths are not normalized, so `/%65vents` is
//! unknown.

use std::io::{ErrorKind, Read, Write};
use std::time::{Duration, Instant};

use crate::support::*;

const POST_HEAD: &str = "POST /events HTTP/1.1\r\nHost: r\r\nContent-Type: application/json\r\n";
const HEALTH: &str = "GET /healthz HTTP/1.1\r\nHost: r\r\n\r\n";

/// Sends `bytes` followed by a valid request. Expects a 400, and then the end of the connection.
#[track_caller]
fn expect_rejected_as_malformed(relay: &Relay, bytes: &str) {
    let mut http = Http::connect(relay);
    http.send(format!("{bytes}{HEALTH}"));
    let response = http.read_response();
    assert_eq!(response.status, 400, "400 expected for {bytes:?}: {response:?}");
    response.expect_error(400, "bad-request");
    http.expect_close_or_reset();
}

#[test]
fn request_head_lines_must_end_in_cr_lf() {
    let relay = Relay::start_default();
    for bytes in [
        "GET /x\nHost: a\r\nContent-Length: 5\r\n\r\nhello",
        "GET /healthz HTTP/1.1\nHost: a\r\n\r\n",
        "GET /healthz HTTP/1.1\r\nHost: a\n\r\n",
        "GET /healthz HTTP/1.1\r\nHost: a\nX-A: b\n\n",
        "GET /healthz HTTP/1.1\nHost: a\nX-A: b\n\n",
        "GET /healthz HTTP/1.1\r\nHost: a\r\n\n",
        "GET /healthz HTTP/1.1\rHost: a\r\n\r\n",
        "GET /healthz HTTP/1.1\r\nHost: a\rX-A: b\r\n\r\n",
    ] {
        expect_rejected_as_malformed(&relay, bytes);
    }
}

#[test]
fn lone_cr_or_folded_header_is_rejected() {
    let relay = Relay::start_default();
    for bytes in [
        "POST /events HTTP/1.1\r\nHost: r\r\nX-Abc: \rxTransfer-Encoding: chunked\r\n\r\n1\r\nA\r\n0\r\n\r\n",
        "POST /events HTTP/1.1\r\nHost: r\r\nTransfer-Encoding:\r\n chunked\r\n\r\n0\r\n\r\n",
        "POST /events HTTP/1.1\r\n Content-Length: 5\r\nHost: r\r\n\r\nhello",
        "GET /healthz HTTP/1.1\r\nHost: r\r\nX-A: b\r\n\tfolded\r\n\r\n",
        "GET /healthz HTTP/1.1\r\nHost: r\r\nX-A: b\0c\r\n\r\n",
    ] {
        expect_rejected_as_malformed(&relay, bytes);
    }
}

#[test]
fn malformed_lines_are_refused() {
    let relay = Relay::start_default();
    for bytes in [
        "GET /healthz HTTP/1.1\r\nHost : r\r\n\r\n",
        "GET /healthz HTTP/1.1\r\nHost: r\r\nNo colon here\r\n\r\n",
        "GET /healthz HTTP/1.1\r\nHost: r\r\n: no name\r\n\r\n",
        "GET /healthz HTTP/1.1\r\nHost: r\r\nX(Y): z\r\n\r\n",
        "GET  /healthz HTTP/1.1\r\nHost: r\r\n\r\n",
        "GET /healthz  HTTP/1.1\r\nHost: r\r\n\r\n",
        "GET /healthz\r\nHost: r\r\n\r\n",
        "GET HTTP/1.1\r\nHost: r\r\n\r\n",
        "G@T /healthz HTTP/1.1\r\nHost: r\r\n\r\n",
        "GET /healthz http/1.1\r\nHost: r\r\n\r\n",
        "GET /healthz HTTP/1.1 \r\nHost: r\r\n\r\n",
        "GET /healthz HTTP/1.1\r\n\r\n",
        "GET /healthz HTTP/1.1\r\nHost: r\r\nHost: r\r\n\r\n",
        "GET /healthz HTTP/1.1\r\nHost: r\r\nhost: other\r\n\r\n",
        "\u{16}\u{3}\u{1}\u{2}\u{0}\u{1}\u{0}\u{1}\u{fc}\u{3}\u{3}\r\n\r\n",
    ] {
        expect_rejected_as_malformed(&relay, bytes);
    }
}

#[test]
fn any_host_header_value_is_accepted() {
    let relay = Relay::start_default();
    for host in ["", "relay.internal:99999", "a b", "[::1", "*"] {
        let (mut http, response) =
            Http::send_on_new_connection(&relay, format!("GET /healthz HTTP/1.1\r\nHost: {host}\r\n\r\n"));
        assert_eq!(response.status, 200, "{host:?}");
        http.expect_still_serves_requests();
    }
}

#[test]
fn ambiguous_body_length_is_rejected() {
    let relay = Relay::start_default();
    for fields in [
        "Content-Length: 5\r\nTransfer-Encoding: chunked\r\n",
        "Transfer-Encoding: chunked\r\nContent-Length: 5\r\n",
        "Content-Length: 5\r\nContent-Length: 6\r\n",
        "Content-Length: 5, 6\r\n",
        "Content-Length: +5\r\n",
        "Content-Length: -5\r\n",
        "Content-Length: 0x5\r\n",
        "Content-Length: 5 5\r\n",
        "Content-Length: five\r\n",
        "Content-Length: 5.0\r\n",
        "Content-Length: \r\n",
        "Content-Length: 99999999999999999999999999\r\n",
        "Content-Length: 18446744073709551621\r\n",
        "Transfer-Encoding: gzip\r\n",
        "Transfer-Encoding: identity\r\n",
        "Transfer-Encoding: gzip, chunked\r\n",
        "Transfer-Encoding: chunked, gzip\r\n",
        "Transfer-Encoding: chunked, chunked\r\n",
        "Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n",
        "Transfer-Encoding: chunked\r\nTransfer-Encoding: identity\r\n",
        "Transfer-Encoding: xchunked\r\n",
        "Transfer-Encoding: chunkedx\r\n",
        "Transfer-Encoding: \"chunked\"\r\n",
        "Transfer-Encoding: \u{b}chunked\r\n",
        "Transfer-Encoding : chunked\r\n",
        "Transfer-Encoding: \r\n",
    ] {
        expect_rejected_as_malformed(&relay, &format!("{POST_HEAD}{fields}\r\n0\r\n\r\n"));
    }
    expect_rejected_as_malformed(&relay, "POST /events HTTP/1.0\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n");
}

#[test]
fn broken_chunks_are_refused() {
    let relay = Relay::start_default();
    for body in [
        "g\r\nhello\r\n0\r\n\r\n",
        "\r\nhello\r\n0\r\n\r\n",
        "-5\r\nhello\r\n0\r\n\r\n",
        "+5\r\nhello\r\n0\r\n\r\n",
        " 5\r\nhello\r\n0\r\n\r\n",
        "0x5\r\nhello\r\n0\r\n\r\n",
        "5 5\r\nhello\r\n0\r\n\r\n",
        "5\nhello\r\n0\r\n\r\n",
        "5\rhello\r\n0\r\n\r\n",
        "5\r\nhello0\r\n\r\n",
        "5\r\nhello\n0\r\n\r\n",
        "5\r\nhelloo\r\n0\r\n\r\n",
        "4\r\nhello\r\n0\r\n\r\n",
        "10000000000000005\r\nhello\r\n0\r\n\r\n",
        "5;a=\nb\r\nhello\r\n0\r\n\r\n",
        "0\r\n\n",
        "0\n\n",
    ] {
        expect_rejected_as_malformed(&relay, &format!("{POST_HEAD}Transfer-Encoding: chunked\r\n\r\n{body}"));
    }
}

#[test]
fn well_formed_chunks_make_one_body() {
    let relay = Relay::start_default();
    let body = event("s", 1).build();
    let (first, second) = body.split_at(1);
    let length = second.len();
    for bytes in [
        format!("1\r\n{first}\r\n{length:x}\r\n{second}\r\n0\r\n\r\n"),
        format!("0001\r\n{first}\r\n{length:X}\r\n{second}\r\n000\r\n\r\n"),
        format!("1;name=value\r\n{first}\r\n{length:x};q=\"a b\"\r\n{second}\r\n0;last\r\n\r\n"),
        format!("1\r\n{first}\r\n{length:x}\r\n{second}\r\n0\r\nX-Trailer: dropped\r\nContent-Length: 5\r\n\r\n"),
    ] {
        for coding in ["chunked", "Chunked", "  chunked  "] {
            let head = format!("{POST_HEAD}Transfer-Encoding: {coding}\r\n\r\n");
            let (mut http, response) = Http::send_on_new_connection(&relay, format!("{head}{bytes}"));
            response.expect_status_and_body(202, r#"{"accepted":1}"#);
            http.expect_still_serves_requests();
        }
    }
}

#[test]
fn chunk_extensions_and_trailers_are_limited_in_size() {
    let relay = Relay::start_default();
    let before = relay.resident_kib();
    let head = format!("{POST_HEAD}Transfer-Encoding: chunked\r\n\r\n");
    for endless in [
        format!("1;{}", "a".repeat(8 << 20)),
        "0".repeat(8 << 20),
        format!("0\r\n{}", "X-Trailer: a\r\n".repeat(600_000)),
        format!("0\r\nX-Trailer: {}", "a".repeat(8 << 20)),
    ] {
        let mut http = Http::connect(&relay);
        http.send_if_open(format!("{head}{endless}"));
        http.read_response().expect_error(400, "bad-request");
    }
    let mut http = Http::connect(&relay);
    http.send_if_open("\r\n".repeat(100_000));
    http.read_response().expect_error(400, "bad-request");
    let grown = relay.resident_kib().saturating_sub(before);
    assert!(grown < 8 * 1024, "{grown} KiB kept of 32 MiB of framing");
}

#[test]
fn unexpected_body_does_not_corrupt_the_next_request() {
    let relay = Relay::start_default();
    let chunked = "Transfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n";
    for body in ["Content-Length: 5\r\n\r\nhello", chunked] {
        for line in ["GET /healthz", "GET /events", "OPTIONS /events", "POST /nowhere", "GET /socket", "DELETE /events"]
        {
            let mut http = Http::connect(&relay);
            http.send(format!("{line} HTTP/1.1\r\nHost: r\r\n{body}"));
            if http.read_response().status < 400 {
                http.expect_still_serves_requests()
            } else {
                http.expect_clean_close()
            }
        }
    }
}

#[test]
fn other_versions_of_http_are_refused() {
    let relay = Relay::start_default();
    for version in ["HTTP/2.0", "HTTP/3.0", "HTTP/0.9"] {
        let mut http = Http::connect(&relay);
        http.send(format!("GET /healthz {version}\r\nHost: r\r\n\r\n{HEALTH}"));
        let response = http.read_response();
        assert_eq!(response.status, 505, "{version}: {response:?}");
        assert!(response.json()["error"].is_string());
        http.expect_close_or_reset();
    }
}

#[test]
fn http_1_0_is_answered_and_closed() {
    let relay = Relay::start_default();
    let (mut http, response) = Http::send_on_new_connection(&relay, "GET /healthz HTTP/1.0\r\n\r\n");
    assert_eq!(response.status, 200);
    assert!(response.header("content-length").is_some());
    http.expect_clean_close();
    let body = event("s", 1).build();
    let head =
        format!("POST /events HTTP/1.0\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n", body.len());
    let (mut http, response) = Http::send_on_new_connection(&relay, format!("{head}{body}"));
    response.expect_status_and_body(202, r#"{"accepted":1}"#);
    http.expect_clean_close();
}

#[test]
fn connection_close_is_obeyed() {
    let relay = Relay::start_default();
    for value in ["close", "Close", "keep-alive, close"] {
        let mut http = Http::connect(&relay);
        http.send(format!("GET /healthz HTTP/1.1\r\nHost: r\r\nConnection: {value}\r\n\r\n"));
        let response = http.read_response();
        assert!(response.status == 200 && response.closes_connection(), "{response:?}");
        http.expect_clean_close();
    }
}

#[test]
fn refusal_closes_the_connection_only_if_the_body_was_not_read() {
    let relay = Relay::start(|options| {
        options.token("sesame").env("AEP_MAX_BATCH", 1);
    });
    let token = ("Authorization", "Bearer sesame");
    let json = ("Content-Type", "application/json");
    let ndjson = ("Content-Type", "application/x-ndjson");
    let command = command_event("control.cancel", "s").build();
    let mut http = Http::connect(&relay);
    for (status, bytes) in [
        (404, request_bytes("POST", "/nowhere", &[token, json], b"{}")),
        (405, request_bytes("PUT", "/events", &[token, json], b"{}")),
        (401, request_bytes("POST", "/events", &[json], b"{}")),
        (426, request_bytes("POST", "/events", &[token, json, ("AEP-Version", "2.0")], b"{}")),
        (415, request_bytes("POST", "/events", &[token], b"{}")),
    ] {
        let (mut http, response) = Http::send_on_new_connection(&relay, bytes);
        assert_eq!((response.status, response.closes_connection()), (status, true));
        http.expect_clean_close();
    }
    for (status, bytes) in [
        (413, request_bytes("POST", "/events", &[token, ndjson], b"{}\n{}")),
        (400, request_bytes("POST", "/events", &[token, json], b"")),
        (400, request_bytes("POST", "/events", &[token, json], b"{")),
        (400, request_bytes("POST", "/events", &[token, json], b"{}")),
        (403, request_bytes("POST", "/events", &[token, json], command.as_bytes())),
        (400, request_bytes("GET", "/stream?filter=%5B", &[token], b"")),
        (426, request_bytes("GET", "/socket", &[token], b"")),
        (200, request_bytes("GET", "/events", &[token], b"")),
        (200, request_bytes("GET", "/events", &[token], b"a body nobody asked for")),
    ] {
        http.send(&bytes);
        let response = http.read_response();
        assert_eq!(response.status, status, "{}: {response:?}", String::from_utf8_lossy(&bytes));
        assert!(!response.closes_connection(), "{status} closes: {}", String::from_utf8_lossy(&bytes));
        http.expect_still_serves_requests();
    }
}

#[test]
fn pipelined_requests_are_answered_in_order_however_they_are_split() {
    let relay = Relay::start_default();
    let body = event("s", 1).build();
    let post = request_bytes("POST", "/events", &[("Content-Type", "application/json")], body.as_bytes());
    let chunked = format!("{POST_HEAD}Transfer-Encoding: chunked\r\n\r\n{:x}\r\n{body}\r\n0\r\n\r\n", body.len());
    let mut bytes = Vec::new();
    bytes.extend(&post);
    bytes.extend(request_bytes("GET", "/nowhere", &[], b""));
    bytes.extend(request_bytes("POST", "/events", &[("Content-Type", "application/json")], b"{"));
    bytes.extend(chunked.as_bytes());
    bytes.extend(request_bytes("HEAD", "/events", &[], b""));
    bytes.extend(request_bytes("OPTIONS", "/events", &[], b""));
    bytes.extend(&post);
    let check = |http: &mut Http| {
        for status in [202, 404, 400, 202] {
            assert_eq!(http.read_response().status, status);
        }
        assert_eq!(http.read_response_to_head_request().status, 200);
        assert_eq!(http.read_response().status, 204);
        assert_eq!(http.read_response().status, 202);
    };
    let mut http = Http::connect(&relay);
    for at in 0..bytes.len() {
        http.send_in_two_writes(&bytes, at);
        check(&mut http);
    }
    http.send_bytewise(&bytes);
    check(&mut http);
    http.expect_still_serves_requests();
}

/// Some old clients send an extra CRLF after a body (RFC 9112 §2.2).
#[test]
fn one_empty_line_before_a_request_is_ignored() {
    let relay = Relay::start_default();
    let body = event("s", 1).build();
    let post = request_bytes("POST", "/events", &[("Content-Type", "application/json")], body.as_bytes());
    let bytes = [b"\r\n", &post[..], b"\r\n", HEALTH.as_bytes(), b"\r\n", HEALTH.as_bytes()].concat();
    let check = |http: &mut Http| {
        for status in [202, 200, 200] {
            assert_eq!(http.read_response().status, status);
        }
    };
    // The empty line precedes a connection's first request, a pipelined request, and a request after an idle period.
    for at in 0..bytes.len() {
        let mut http = Http::connect(&relay);
        http.send_in_two_writes(&bytes, at);
        check(&mut http);
        http.send(&bytes);
        check(&mut http);
    }
    let mut http = Http::connect(&relay);
    http.send_bytewise(&bytes);
    check(&mut http);
    for more in ["\r\n\r\n", "\n", "\r\r\n", "\r\n\n"] {
        expect_rejected_as_malformed(&relay, &format!("{more}{HEALTH}"));
    }
}

#[test]
fn every_request_of_a_long_pipeline_is_answered() {
    let relay = Relay::start_default();
    let mut http = Http::connect(&relay);
    let writer = http.stream().try_clone().unwrap();
    let sender = std::thread::spawn(move || {
        let batch = HEALTH.repeat(100);
        (0..50).for_each(|_| (&writer).write_all(batch.as_bytes()).unwrap());
    });
    for _ in 0..5000 {
        assert_eq!(http.read_response().status, 200);
    }
    sender.join().unwrap();
    http.expect_still_serves_requests();
}

#[test]
fn half_closed_client_still_gets_its_response() {
    let relay = Relay::start_default();
    let body = event("s", 1).build();
    let mut http = Http::connect(&relay);
    http.send(request_bytes("POST", "/events", &[("Content-Type", "application/json")], body.as_bytes()));
    http.shutdown_write();
    http.read_response().expect_status_and_body(202, r#"{"accepted":1}"#);
    http.expect_clean_close();

    let mut http = Http::connect(&relay);
    for _ in 0..20 {
        http.send(request_bytes("POST", "/events", &[("Content-Type", "application/json")], body.as_bytes()));
        http.send(HEALTH);
    }
    http.shutdown_write();
    for _ in 0..20 {
        http.read_response().expect_status_and_body(202, r#"{"accepted":1}"#);
        assert_eq!(http.read_response().status, 200);
    }
    http.expect_clean_close();
}

#[test]
fn truncated_body_ingests_nothing() {
    let relay = Relay::start_default();
    let ndjson = "POST /events HTTP/1.1\r\nHost: r\r\nContent-Type: application/x-ndjson\r\n";
    let first = event("cut", 1).build();
    for (head, body) in [
        (format!("{ndjson}Content-Length: 5000\r\n\r\n"), format!("{first}\n")),
        (format!("{ndjson}Transfer-Encoding: chunked\r\n\r\n"), format!("{:x}\r\n{first}\n\r\n", first.len() + 1)),
        (format!("{ndjson}Transfer-Encoding: chunked\r\n\r\n"), format!("{:x}\r\n{first}\n\r\n0\r\n", first.len() + 1)),
    ] {
        let mut http = Http::connect(&relay);
        http.send(format!("{head}{body}"));
        http.shutdown_write();
        // The relay may respond with 400 or just close the connection.
        assert!(!String::from_utf8_lossy(&http.read_to_end()).contains(" 202 "));
    }
    assert_eq!(relay.healthz_counter("sessions"), 0);
}

// ── Expect ──

#[test]
fn expect_100_continue_gets_an_interim_response() {
    let relay = Relay::start_default();
    let body = event("s", 1).build();
    for expect in ["100-continue", "100-Continue"] {
        let mut http = Http::connect(&relay);
        http.send(format!("{POST_HEAD}Expect: {expect}\r\nContent-Length: {}\r\n\r\n", body.len()));
        let interim = http.read_response();
        assert_eq!((interim.status, interim.fields.len()), (100, 0), "{interim:?}");
        http.send(&body);
        http.read_response().expect_status_and_body(202, r#"{"accepted":1}"#);
        http.expect_still_serves_requests();
    }
    let mut http = Http::connect(&relay);
    http.send(format!("{POST_HEAD}Expect: 100-continue\r\nTransfer-Encoding: chunked\r\n\r\n"));
    assert_eq!(http.read_response().status, 100);
    http.send(format!("{:x}\r\n{body}\r\n0\r\n\r\n", body.len()));
    http.read_response().expect_status_and_body(202, r#"{"accepted":1}"#);
    http.expect_still_serves_requests();
}

#[test]
fn body_sent_without_waiting_for_100_continue_is_ingested_once() {
    let relay = Relay::start_default();
    let body = event("s", 1).build();
    let mut http = Http::connect(&relay);
    http.send(format!("{POST_HEAD}Expect: 100-continue\r\nContent-Length: {}\r\n\r\n{body}", body.len()));
    let mut response = http.read_response();
    if response.status == 100 {
        response = http.read_response();
    }
    response.expect_status_and_body(202, r#"{"accepted":1}"#);
    http.expect_still_serves_requests();
    assert_eq!(Sse::replay(&relay, &[]).len(), 1);
}

#[test]
fn a_refused_request_with_expect_100_continue_gets_its_error_before_the_body_is_sent() {
    let relay = Relay::start(|options| {
        options.token("sesame").env("AEP_MAX_BODY", 1000);
    });
    let token = "Authorization: Bearer sesame\r\n";
    for (status, head) in [
        (413, format!("{POST_HEAD}{token}Expect: 100-continue\r\nContent-Length: 1001\r\n\r\n")),
        (401, format!("{POST_HEAD}Expect: 100-continue\r\nContent-Length: 20\r\n\r\n")),
        (426, format!("{POST_HEAD}{token}AEP-Version: 3\r\nExpect: 100-continue\r\nContent-Length: 20\r\n\r\n")),
        (415, format!("POST /events HTTP/1.1\r\nHost: r\r\n{token}Expect: 100-continue\r\nContent-Length: 20\r\n\r\n")),
        (404, format!("POST /x HTTP/1.1\r\nHost: r\r\n{token}Expect: 100-continue\r\nContent-Length: 20\r\n\r\n")),
        (417, format!("{POST_HEAD}{token}Expect: tea\r\nContent-Length: 20\r\n\r\n")),
        (417, format!("{POST_HEAD}{token}Expect: 100-continue, tea\r\nContent-Length: 20\r\n\r\n")),
    ] {
        let (_, response) = Http::send_on_new_connection(&relay, &head);
        assert_eq!(response.status, status, "{head}");
        assert!(response.json()["error"].is_string() || status == 426);
        if status == 417 {
            response.expect_error(417, "expectation-failed");
        }
    }
}

// ── limits ──

#[test]
fn client_with_an_oversize_upload_can_read_the_error_response() {
    let relay = Relay::start(|options| {
        options.env("AEP_MAX_BODY", 1000);
    });
    let upload = vec![b'x'; 8 << 20];
    let mut chunked = format!("{POST_HEAD}Transfer-Encoding: chunked\r\n\r\n{:x}\r\n", upload.len()).into_bytes();
    chunked.extend(&upload);
    chunked.extend(b"\r\n0\r\n\r\n");
    let mut sized = format!("{POST_HEAD}Content-Length: {}\r\n\r\n", upload.len()).into_bytes();
    sized.extend(&upload);
    for bytes in [sized, chunked] {
        // The client writes the whole upload before it reads. A reset would make the write or the read fail.
        let mut http = Http::connect(&relay);
        http.send(bytes);
        http.read_response().expect_error(413, "payload-too-large");
    }
    // The relay responds without waiting for the body.
    let mut http = Http::connect(&relay);
    http.send(format!("{POST_HEAD}Content-Length: 100000000000\r\n\r\nx"));
    http.read_response().expect_error(413, "payload-too-large");
}

#[test]
fn request_heads_are_limited_in_size() {
    let relay = Relay::start_default();
    let limit = 64 * 1024;
    let fixed = "GET /healthz HTTP/1.1\r\nHost: r\r\nX-Pad: \r\n\r\n".len();
    let padded =
        |length: usize| format!("GET /healthz HTTP/1.1\r\nHost: r\r\nX-Pad: {}\r\n\r\n", "x".repeat(length - fixed));
    let (mut http, response) = Http::send_on_new_connection(&relay, padded(limit));
    assert_eq!(response.status, 200, "a head at the limit");
    http.expect_still_serves_requests();
    Http::send_on_new_connection(&relay, padded(limit + 1)).1.expect_error(431, "head-too-large");
    Http::send_on_new_connection(&relay, padded(4 * limit)).1.expect_error(431, "head-too-large");
    let lines = "GET /healthz HTTP/1.1\r\nHost: r\r\n".to_owned() + &"X-A: b\r\n".repeat(20_000);
    Http::send_on_new_connection(&relay, lines).1.expect_error(431, "head-too-large");
    let fields = |count: usize| format!("GET /healthz HTTP/1.1\r\nHost: r\r\n{}\r\n", "X-A: b\r\n".repeat(count - 1));
    assert_eq!(Http::send_on_new_connection(&relay, fields(100)).1.status, 200);
    let refused = Http::send_on_new_connection(&relay, fields(101)).1.expect_error(431, "head-too-large");
    assert_eq!(refused["detail"], "the request has more than 100 header fields", "not the bytes are at fault");
    let target = "x".repeat(2 * limit);
    Http::send_on_new_connection(&relay, format!("GET /{target}")).1.expect_error(414, "uri-too-long");
    let (mut http, response) =
        Http::send_on_new_connection(&relay, format!("GET /{target} HTTP/1.1\r\nHost: r\r\n\r\n"));
    response.expect_error(414, "uri-too-long");
    assert!(response.closes_connection());
    http.expect_close_or_reset();
}

#[test]
fn megabyte_request_target_is_rejected_without_being_buffered() {
    let relay = Relay::start_default();
    let before = relay.resident_kib();
    for _ in 0..8 {
        let mut http = Http::connect(&relay);
        http.send_if_open(format!("GET /stream?filter={} HTTP/1.1\r\nHost: r\r\n\r\n", "x".repeat(1 << 20)));
        http.read_response().expect_error(414, "uri-too-long");
    }
    let grown = relay.resident_kib().saturating_sub(before);
    assert!(grown < 8 * 1024, "{grown} KiB more after 8 MiB of refused targets");
}

/// Sends `start`, and then cycles through `bytes` at one byte per 20 ms until a response arrives. Returns the response.
#[track_caller]
fn send_slowly(relay: &Relay, start: &str, bytes: &str) -> Response {
    let mut http = Http::connect(relay);
    http.send(start);
    let mut socket = http.stream().try_clone().unwrap();
    socket.set_read_timeout(Some(Duration::from_millis(20))).unwrap();
    let end = Instant::now() + DEADLINE;
    for byte in bytes.bytes().cycle() {
        assert!(Instant::now() < end, "a request that dribbles in is never refused: {start:?}");
        if socket.write_all(&[byte]).is_err() {
            break;
        }
        // `peek` leaves the response in the socket, to be read below.
        match retry_on_interrupt(|| socket.peek(&mut [0])) {
            Ok(_) => break,
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {}
            Err(error) => panic!("the connection broke: {error}"),
        }
    }
    socket.set_read_timeout(Some(DEADLINE)).unwrap();
    let response = http.read_response();
    http.expect_close_or_reset();
    response
}

#[test]
fn slowly_sent_request_head_times_out() {
    let relay = Relay::start(|options| {
        options.env("AEP_HEAD_TIME", 1);
    });
    send_slowly(&relay, "GET /healthz HTTP/1.1\r\nHost: r\r\nX-A: ", "x").expect_error(408, "timeout");
    send_slowly(&relay, "G", "E").expect_error(408, "timeout");
    send_slowly(&relay, &format!("GET /socket HTTP/1.1\r\nHost: r\r\nSec-WebSocket-Key: {KEY}"), "=")
        .expect_error(408, "timeout");
    // The timeout also applies to a connection's second request, counted from that request's first byte.
    let (mut http, _) = Http::send_on_new_connection(&relay, HEALTH);
    http.send("GET /healthz HT");
    http.read_response().expect_error(408, "timeout");
    http.expect_clean_close();
}

#[test]
fn head_timeout_does_not_start_before_the_first_byte() {
    let relay = Relay::start(|options| {
        options.env("AEP_HEAD_TIME", 1);
    });
    let mut fresh = Http::connect(&relay);
    // Let the header timeout elapse twice on other connections.
    for _ in 0..2 {
        Http::send_on_new_connection(&relay, "G").1.expect_error(408, "timeout");
    }
    fresh.send("GET /healthz HT");
    Http::connect(&relay).expect_still_serves_requests();
    fresh.send("TP/1.1\r\nHost: r\r\n\r\n");
    assert_eq!(fresh.read_response().status, 200);
}

#[test]
fn slowly_sent_body_times_out() {
    let relay = Relay::start(|options| {
        options.env("AEP_BODY_TIME", 1);
    });
    send_slowly(&relay, &format!("{POST_HEAD}Content-Length: 100000\r\n\r\n"), " ").expect_error(408, "timeout");
    send_slowly(&relay, &format!("{POST_HEAD}Transfer-Encoding: chunked\r\n\r\n"), "1\r\n \r\n")
        .expect_error(408, "timeout");
    let (_, response) = Http::send_on_new_connection(&relay, format!("{POST_HEAD}Content-Length: 10\r\n\r\n"));
    response.expect_error(408, "timeout");
}

#[test]
fn an_idle_connection_is_closed_silently() {
    let relay = Relay::start(|options| {
        options.env("AEP_IDLE_TIME", 1).env("AEP_HEAD_TIME", 1);
    });
    let (mut http, response) = Http::send_on_new_connection(&relay, HEALTH);
    assert_eq!(response.status, 200);
    http.expect_clean_close();
    // An empty line does not start a request, so it causes no 408.
    let (mut http, response) = Http::send_on_new_connection(&relay, format!("{HEALTH}\r\n"));
    assert_eq!(response.status, 200);
    http.expect_clean_close();
    let mut silent = Http::connect(&relay);
    let mut answer = Vec::new();
    silent.stream().read_to_end(&mut answer).expect("a clean end");
    assert_eq!(answer, b"", "nothing was asked, nothing is said");
    silent.expect_clean_close();
}
