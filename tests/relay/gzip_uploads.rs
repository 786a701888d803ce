//! Request bodies with `Content-Encoding: gzip`, on both ingest endpoints.

use std::io::Write;

use crate::support::*;

const FIELDS: [(&str, &str); 2] = [("content-type", "application/x-ndjson"), ("content-encoding", "GZIP")];

fn gzip_compress(text: &str) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
    encoder.write_all(text.as_bytes()).unwrap();
    encoder.finish().unwrap()
}

#[test]
fn gzip_members_are_inflated_and_the_next_pipelined_request_is_served() {
    let relay = Relay::start_default();
    let mut stream = Sse::open(&relay, "/stream");
    let events: Vec<_> = (0..4000).map(|seq| event("s", seq).build()).collect();
    let body = [gzip_compress(&(events[..10].join("\n") + "\n")), gzip_compress(&events[10..].join("\n"))].concat();
    let requests =
        [request_bytes("POST", "/events", &FIELDS, &body), request_bytes("GET", "/healthz", &[], b"")].concat();
    let (mut http, response) = Http::send_on_new_connection(&relay, requests);
    response.expect_status_and_body(202, r#"{"accepted":4000}"#);
    assert_eq!(http.read_response().status, 200);
    stream.expect_events(&events);
}

#[test]
fn gzip_body_may_arrive_in_one_byte_chunks() {
    let relay = Relay::start_default();
    let mut http = Http::connect(&relay);
    http.send("POST /events HTTP/1.1\r\nhost: x\r\ncontent-type: application/json\r\n");
    http.send("content-encoding: gzip\r\ntransfer-encoding: chunked\r\n\r\n");
    for byte in gzip_compress(&event("s", 0).build()) {
        http.send_bytewise(&[b'1', b'\r', b'\n', byte, b'\r', b'\n']);
    }
    http.send("0\r\n\r\n");
    http.read_response().expect_status_and_body(202, r#"{"accepted":1}"#);
}

#[test]
fn max_body_applies_to_the_inflated_size_while_uploads_share_a_small_budget() {
    const MAX: usize = 1 << 20;
    let relay = Relay::start(|options| {
        options.env("AEP_MAX_BODY", MAX).env("AEP_RECEIVE_BYTES", 2 * MAX);
    });
    let event = event("s", 0).build();
    let padded = |length: usize| gzip_compress(&format!("{event}\n{}", " ".repeat(length - event.len() - 1)));
    let largest = request_bytes("POST", "/events", &FIELDS, &padded(MAX));
    let mut uploads: Vec<_> = (0..12).map(|_| Http::connect(&relay)).collect();
    uploads.iter_mut().for_each(|http| http.send(&largest));
    uploads.iter_mut().for_each(|http| http.read_response().expect_status_and_body(202, r#"{"accepted":1}"#));
    relay.request("POST", "/events", &FIELDS, &padded(MAX + 1)).expect_error(413, "payload-too-large");
}

#[test]
fn damaged_gzip_is_refused_and_nothing_is_ingested() {
    let relay = Relay::start_default();
    let whole = gzip_compress(&event("s", 0).build());
    let mut wrong_checksum = whole.clone();
    wrong_checksum[whole.len() - 6] ^= 1;
    let truncated = (1..whole.len()).map(|length| whole[..length].to_vec());
    for body in truncated.chain([wrong_checksum, [&whole[..], b"x"].concat()]) {
        let refusal = relay.request("POST", "/events", &FIELDS, &body).expect_error(400, "bad-request");
        assert!(refusal["detail"].as_str().unwrap().contains("gzip"));
    }
    assert_eq!(relay.healthz_counter("sessions"), 0);
}

#[test]
fn session_transport_accepts_gzip() {
    let directory = crate::support::scratch_path("gzip").display().to_string();
    let relay = Relay::start(|options| {
        options.env("AEP_SESSIONS", "on").env("AEP_DATA_DIR", &directory);
    });
    let task = r#"{"aep_version":"0.1","id":"t","type":"task.submitted","source":"agent:a","created_at":"2026-01-01T12:00:00Z","payload":{}}"#;
    assert_eq!(relay.request("POST", "/aep/events", &FIELDS, &gzip_compress(task)).json()["accepted"], 1);
    drop(relay);
    std::fs::remove_dir_all(directory).unwrap();
}
