//! Tests a real browser's `EventSource`, `WebSocket` and `fetch` against the relay. A small test server serves the page
//! and collects its reports.

use std::collections::VecDeque;
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;
use std::time::Duration;

use serde_json::{Value, json};

use crate::support::chromium::Chromium;
use crate::support::http::percent_encode;
use crate::support::proxy::Proxy;
use crate::support::*;

/// Allows for a slow browser start, and for reconnect delays of several seconds.
const REPORT_DEADLINE: Duration = Duration::from_secs(90);

/// Serves the test page and collects its reports.
struct PageServer {
    address: SocketAddr,
    reports: Receiver<Value>,
    /// Reports that arrived while the test was waiting for another source.
    pending: VecDeque<Value>,
}

impl PageServer {
    fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().unwrap();
        let (sender, reports) = mpsc::channel();
        thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let sender = sender.clone();
                thread::spawn(move || answer_page_request(stream, &sender));
            }
        });
        Self { address, reports, pending: VecDeque::new() }
    }

    fn origin(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Returns the next report whose source is `from`.
    #[track_caller]
    fn next_report_from_page(&mut self, from: &str) -> Value {
        loop {
            if let Some(at) = self.pending.iter().position(|report| report["from"] == from) {
                let mut report = self.pending.remove(at).unwrap();
                report.as_object_mut().unwrap().remove("from");
                return report;
            }
            match self.reports.recv_timeout(REPORT_DEADLINE) {
                Ok(report) => self.pending.push_back(report),
                Err(_) => panic!("the page reported nothing more from its {from}; else: {:?}", self.pending),
            }
        }
    }

    #[track_caller]
    fn expect_events(&mut self, session: &str, events: &[String], first: u64) {
        for (seq, event) in (first..).zip(events) {
            let id = format!("{session}:0:{seq}");
            assert_eq!(self.next_report_from_page("stream"), json!({"type": "run.started", "id": id, "data": event}));
        }
    }
}

fn answer_page_request(stream: TcpStream, reports: &Sender<Value>) {
    let mut reader = BufReader::new(stream);
    let mut line = String::new();
    let mut length = 0;
    let _ = reader.read_line(&mut line);
    loop {
        let mut field = String::new();
        if reader.read_line(&mut field).unwrap_or(0) == 0 || field == "\r\n" {
            break;
        }
        if let Some(value) = field.to_lowercase().strip_prefix("content-length:") {
            length = value.trim().parse().unwrap_or(0);
        }
    }
    let mut body = vec![0; length];
    if reader.read_exact(&mut body).is_err() {
        return;
    }
    let page = if line.starts_with("GET /page") { include_str!("page.html") } else { "" };
    if line.starts_with("POST /report")
        && let Ok(report) = serde_json::from_slice(&body)
    {
        let _ = reports.send(report);
    }
    let head = format!(
        "HTTP/1.1 200 OK\r\nContent-Type: text/html\r\nContent-Length: {}\r\nConnection: close\r\n\r\n",
        page.len()
    );
    let _ = reader.into_inner().write_all(format!("{head}{page}").as_bytes());
}

/// Opens the test page, and passes it the relay's URL and token.
#[track_caller]
fn open_page(program: &Path, desk: &PageServer, relay: &Relay) -> Chromium {
    open_page_at(program, desk, relay, relay.address(), "")
}

/// Opens the test page with extra query `parameters`, and makes it connect to `address`.
#[track_caller]
fn open_page_at(program: &Path, desk: &PageServer, relay: &Relay, address: SocketAddr, parameters: &str) -> Chromium {
    let relay_url = percent_encode(&format!("http://{address}"));
    let token = relay.token().unwrap_or_default();
    Chromium::launch_at_url(
        program,
        relay,
        &format!("{}/page?relay={relay_url}&token={token}{parameters}", desk.origin()),
    )
}

/// Builds a session event that is redelivered every 300 ms.
fn retried_task_event(id: &str) -> String {
    let retry = json!({"ack_timeout_ms": 300, "backoff_ms": 0, "max_attempts": 100});
    session_event(id, "task.progress", json!({}), json!({"retry": retry}))
}

fn session_event(id: &str, kind: &str, payload: Value, delivery: Value) -> String {
    json!({
        "aep_version": "0.1", "id": id, "type": kind, "source": "test", "created_at": "2026-01-01T00:00:00Z",
        "payload": payload, "delivery": delivery,
    })
    .to_string()
}

#[test]
#[ignore = "needs Chromium"]
fn a_page_loses_no_session_event_wherever_its_stream_is_interrupted() {
    let program = Chromium::find_executable();
    let mut desk = PageServer::start();
    let directory = crate::support::scratch_path("browser");
    let relay = Relay::start(|options| {
        options.token("sesame").env("AEP_ORIGINS", desk.origin());
        options.env("AEP_SESSIONS", "on").env("AEP_DATA_DIR", directory.display());
    });
    let post = |lines: &[String]| {
        let fields = [("Content-Type", "application/x-ndjson")];
        let response = relay.request("POST", "/aep/events?session_id=page", &fields, lines.join("\n").as_bytes());
        assert_eq!(response.status, 202, "{}", response.text());
    };
    let opened = session_event("opened", "session.opened", json!({}), Value::Null);
    let wants = json!({"types": "task.*", "delivery_mode": "at_least_once"});
    post(&[opened, session_event("wants", "subscription.requested", wants, Value::Null)]);
    let wire = Proxy::with_small_buffer(relay.address());
    let _browser = open_page_at(&program, &desk, &relay, wire.address, "&session=page");
    let mut next = move |wanted: &str| loop {
        let told = desk.next_report_from_page("session");
        if told["type"] == wanted {
            return (told["id"].as_str().unwrap().to_owned(), told["place"].as_str().unwrap().to_owned());
        }
    };
    let (created, place) = next("subscription.created");
    assert_eq!(created, place);

    // Interrupt the stream before its first task event.
    wire.disconnect_all();
    post(&[retried_task_event("one"), retried_task_event("two")]);
    let mut places = Vec::new();
    while places.last().is_none_or(|place| place != "two") {
        places.push(next("task.progress").1);
    }
    assert_eq!(places, ["one", "two"], "from the log, in order");

    // Redeliveries do not move the stream's position, so an interruption between them loses nothing.
    for _ in 0..4 {
        assert_eq!(next("event.redelivered").1, "two");
    }
    wire.disconnect_all();
    post(&[retried_task_event("three")]);
    let mut place = "two".to_owned();
    while place != "three" {
        let (id, now) = next("task.progress");
        assert!(now == place || (&*id, &*now) == ("three", "three"), "{id} at {now}, behind {place}");
        place = now;
    }
    drop(relay);
    let _ = fs::remove_dir_all(directory);
}

fn run_started_events(session: &str, seqs: std::ops::RangeInclusive<u64>) -> Vec<String> {
    seqs.map(|seq| event(session, seq).build()).collect()
}

#[test]
#[ignore = "needs Chromium"]
fn a_page_subscribes_publishes_and_reconnects_after_a_restart() {
    let program = Chromium::find_executable();
    let mut desk = PageServer::start();
    let origin = desk.origin();
    let configure = |options: &mut Options| {
        options.token("sesame").env("AEP_ORIGINS", &origin);
    };
    let mut relay = Relay::start(configure);
    let port = relay.address().port();
    let _browser = open_page(&program, &desk, &relay);

    // CORS preflights must allow a POST with the token and version headers, and a resume with `Last-Event-ID`.
    assert_eq!(desk.next_report_from_page("fetch"), json!({"status": 202, "body": r#"{"accepted":1}"#}));
    let replay = desk.next_report_from_page("fetch");
    let body = replay["body"].as_str().expect("a body");
    assert_eq!(replay["status"], 200);
    assert!(body.starts_with(": open\n\nid: page:0:1\nevent: run.started\ndata: {"), "{body}");
    assert!(body.ends_with("\n\n: replay-complete\n\n"), "{body}");
    assert_eq!(desk.next_report_from_page("fetch"), json!({"status": 200, "body": r#"{"ok":true}"#}));
    let refusal = desk.next_report_from_page("fetch");
    let text = refusal["body"].as_str().unwrap_or_default();
    assert!(refusal["status"] == 400 && text.contains("invalid-filter"), "a refusal is readable: {refusal}");

    // The stream and the WebSocket both pass the token in the query.
    assert_eq!(desk.next_report_from_page("stream"), json!({"open": true}));
    let hello: Value =
        serde_json::from_str(desk.next_report_from_page("socket")["data"].as_str().expect("a message")).unwrap();
    assert_eq!(hello["type"], "hello");
    assert_eq!(desk.next_report_from_page("socket"), json!({"data": r#"{"type":"subscribed","id":"page"}"#}));
    let sent = run_started_events("s:1", 1..=3);
    relay.publish(&sent);
    desk.expect_events("s:1", &sent, 1);
    for event in &sent {
        assert_eq!(desk.next_report_from_page("socket"), json!({"data": event}));
    }

    // On shutdown, the WebSocket gets a close code. The stream ends, and the browser tries to reconnect.
    assert_eq!(relay.terminate().code(), Some(0));
    let closing: Value =
        serde_json::from_str(desk.next_report_from_page("socket")["data"].as_str().expect("a message")).unwrap();
    assert_eq!((&closing["type"], &closing["reason"]), (&json!("closing"), &json!("shutting-down")));
    assert_eq!(desk.next_report_from_page("socket"), json!({"code": 1001, "clean": true}));
    let relay = Relay::start(|options| {
        configure(options);
        options.env("AEP_PORT", port);
    });
    let missed = run_started_events("s:1", 4..=5);
    relay.publish(&missed);
    loop {
        let report = desk.next_report_from_page("stream");
        if report == json!({"open": true}) {
            break;
        }
        assert_eq!(report, json!({"state": 0}), "it tries again by itself");
    }
    desk.expect_events("s:1", &missed, 4);
    let live = run_started_events("s:1", 6..=6);
    relay.publish(&live);
    desk.expect_events("s:1", &live, 6);
}

#[test]
#[ignore = "needs Chromium"]
fn a_page_of_an_unlisted_origin_cannot_fetch_stream_or_open_a_websocket() {
    let program = Chromium::find_executable();
    let mut desk = PageServer::start();
    let relay = Relay::start(|options| {
        options.token("sesame").env("AEP_ORIGINS", "https://good.example");
    });
    let _browser = open_page(&program, &desk, &relay);
    for _ in 0..4 {
        assert_eq!(desk.next_report_from_page("fetch"), json!({"blocked": "TypeError"}));
    }
    let stream = desk.next_report_from_page("stream");
    assert!(stream.get("state").is_some(), "refused: {stream}");
    assert_eq!(desk.next_report_from_page("socket"), json!({"code": 1006, "clean": false}));
    assert_eq!(relay.healthz_counter("sessions"), 0, "the preflight kept the event from being sent");
    assert_eq!(
        relay.fetch_healthz()["connections"],
        Relay::start_default().fetch_healthz()["connections"],
        "no WebSocket was opened"
    );
}
