//! Test helpers for the session transport: a relay, a strict stream client and event builders.

use std::collections::VecDeque;
use std::io::Read;
use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use serde_json::{Value, json};

use crate::support::{Http, Options, Relay, Response, path_with_query, request_bytes, wait_until};

pub const EVENTS: &str = "/aep/events";

static NEXT: AtomicU64 = AtomicU64::new(1);

fn next_unique_number() -> u64 {
    NEXT.fetch_add(1, Ordering::Relaxed)
}

/// A relay with the session transport and a temporary data directory.
#[derive(Debug)]
pub struct Server {
    relay: Relay,
    directory: PathBuf,
}

impl Server {
    #[track_caller]
    pub fn start(configure: impl FnOnce(&mut Options)) -> Self {
        let directory = crate::support::scratch_path("sessions");
        let relay = Relay::start(|options| {
            options.env("AEP_SESSIONS", "on").env("AEP_DATA_DIR", directory.display());
            configure(options);
        });
        Self { relay, directory }
    }

    #[track_caller]
    pub fn start_default() -> Self {
        Self::start(|_| {})
    }

    pub fn data_directory(&self) -> &Path {
        &self.directory
    }

    /// Kills the relay, and starts a new one on the same data directory.
    #[track_caller]
    pub fn crash_and_restart(&mut self) {
        self.crash_and_restart_with(|_| {});
    }

    /// Kills the relay, and starts a new one on the same data directory with the settings from `configure`.
    #[track_caller]
    pub fn crash_and_restart_with(&mut self, configure: impl FnOnce(&mut Options)) {
        self.relay.kill();
        let directory = self.directory.display();
        self.relay = Relay::start(|options| {
            options.env("AEP_SESSIONS", "on").env("AEP_DATA_DIR", directory);
            configure(options);
        });
    }

    /// Posts NDJSON to a session.
    #[track_caller]
    pub fn post_to_session(&self, session: &str, body: impl AsRef<[u8]>) -> Response {
        self.post_with_parameters(&[("session_id", session)], body)
    }

    /// Posts NDJSON with the given query parameters.
    #[track_caller]
    pub fn post_with_parameters(&self, parameters: &[(&str, &str)], body: impl AsRef<[u8]>) -> Response {
        let fields = [("Content-Type", "application/x-ndjson")];
        self.request("POST", &path_with_query(EVENTS, parameters), &fields, body.as_ref())
    }

    /// Posts NDJSON, expects a 202, and returns the response's body.
    #[track_caller]
    pub fn post_and_read_result_json(&self, session: &str, body: impl AsRef<[u8]>) -> Value {
        let response = self.post_to_session(session, body);
        assert_eq!(response.status, 202, "{}", response.text());
        response.json()
    }

    /// Posts events that must all be accepted, possibly as duplicates.
    #[track_caller]
    pub fn post_expecting_accepted(&self, session: &str, events: &[Value]) {
        let mut outcome = self.post_and_read_result_json(session, to_ndjson(events));
        outcome.as_object_mut().expect("an object").remove("duplicates");
        assert_eq!(outcome, json!({"accepted": events.len(), "rejected": 0, "errors": []}));
    }

    /// Opens a session by posting `session.opened`, without opening a stream.
    #[track_caller]
    pub fn open_session(&self, session: &str) {
        self.post_expecting_accepted(session, &[new_event("session.opened", json!({}))]);
    }

    /// Posts events from the session `publisher`, which is opened or reopened first.
    #[track_caller]
    pub fn post_from_publisher_session(&self, events: &[Value]) {
        self.post_expecting_accepted("publisher", &[&[new_event("session.opened", json!({}))], events].concat());
    }

    /// Opens a session and subscribes, without a stream.
    #[track_caller]
    pub fn open_session_and_subscribe(&self, session: &str, filter: Value) {
        self.post_expecting_accepted(
            session,
            &[new_event("session.opened", json!({})), new_event("subscription.requested", filter)],
        );
    }

    /// Returns one count of `/aep/api/stats`.
    #[track_caller]
    pub fn fetch_stats_counter(&self, name: &str) -> u64 {
        self.get("/aep/api/stats").json()[name].as_u64().expect("a count")
    }

    #[track_caller]
    pub fn list_subscriptions(&self) -> Vec<Value> {
        self.get("/aep/api/subscriptions").json()["subscriptions"].as_array().expect("a list").clone()
    }

    #[track_caller]
    pub fn await_dormant_subscription_count(&self, count: u64) {
        wait_until("the sessions time out", || self.metric_sum("session_dormant_subscriptions", "") == count);
    }

    /// Subscribes, reads `subscription.created` from `stream`, and returns the subscription's id.
    #[track_caller]
    pub fn subscribe(&self, session: &str, stream: &mut Stream, filter: Value) -> String {
        let request = new_event("subscription.requested", filter.clone());
        self.post_expecting_accepted(session, std::slice::from_ref(&request));
        let created = stream.expect_event("subscription.created");
        assert_eq!((&created["causation_id"], &created["payload"]["filter"]), (&request["id"], &filter));
        created["payload"]["subscription_id"].as_str().expect("an id").to_owned()
    }
}

impl Deref for Server {
    type Target = Relay;

    fn deref(&self) -> &Relay {
        &self.relay
    }
}

impl DerefMut for Server {
    fn deref_mut(&mut self) -> &mut Relay {
        &mut self.relay
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.relay.kill();
        let _ = std::fs::remove_dir_all(&self.directory);
    }
}

/// One SSE message of a session's stream.
#[derive(Debug, Clone, PartialEq)]
pub enum StreamMessage {
    /// An event's text. `placed` says whether it advances the client's position in the log.
    Event {
        placed: bool,
        data: String,
    },
    /// A lone `id:` line, which sets the client's position without an event.
    Place(String),
    Comment(String),
}

/// An open event stream; its `: open` is already read.
#[derive(Debug)]
pub struct Stream {
    http: Http,
    pending: VecDeque<StreamMessage>,
    /// It has `worker_events=own`, so an `id:` line may hold the event's cursor.
    has_cursor_ids: bool,
    /// The last `id:` line that has arrived, which may belong to a message that the test has not taken yet.
    pub last_event_id: String,
}

impl Stream {
    /// Opens a session's stream, and reads nothing after `: open`.
    #[track_caller]
    pub fn open(server: &Server, session: &str) -> Self {
        Self::open_with(server, &[("session_id", session)], &[])
    }

    #[track_caller]
    pub fn open_with(server: &Server, parameters: &[(&str, &str)], fields: &[(&str, &str)]) -> Self {
        let authorization = server.authorization_header();
        let mut fields = fields.to_vec();
        fields.extend(authorization.iter().map(|(name, value)| (*name, value.as_str())));
        Self::open_with_request(server, &request_bytes("GET", &path_with_query(EVENTS, parameters), &fields, b""))
    }

    /// Opens a stream that resumes after the event with the id `last`.
    #[track_caller]
    pub fn resume(server: &Server, session: &str, last: &str) -> Self {
        Self::open_with(server, &[("session_id", session)], &[("Last-Event-ID", last)])
    }

    /// Sends this request, which must open a stream.
    #[track_caller]
    pub fn open_with_request(server: &Server, request: &[u8]) -> Self {
        let mut http = Http::connect(server);
        http.send(request);
        let head = http.read_response_head();
        assert_eq!(head.status, 200, "a stream opens: {head:?} {}", http.unread_text());
        assert_eq!(head.header("content-type"), Some("text/event-stream; charset=utf-8"));
        let has_cursor_ids = String::from_utf8_lossy(request).contains("worker_events=own");
        let mut stream = Self { http, pending: VecDeque::new(), has_cursor_ids, last_event_id: String::new() };
        assert_eq!(stream.next_message(), Some(StreamMessage::Comment("open".to_owned())), "the first message");
        stream
    }

    /// Opens the first stream of a new session, and reads `session.ready`.
    #[track_caller]
    pub fn open_for_new_session(server: &Server, session: &str) -> Self {
        let mut stream = Self::open(server, session);
        stream.expect_event("session.ready");
        stream
    }

    /// Opens a further stream at the end of the log, and reads its position and `session.ready`.
    #[track_caller]
    pub fn open_for_existing_session(server: &Server, session: &str) -> Self {
        let mut stream = Self::open(server, session);
        let place = stream.expect_message();
        assert!(matches!(place, StreamMessage::Place(_)), "{place:?}");
        stream.expect_out_of_order_event("session.ready");
        stream
    }

    /// Opens a stream and reads its opening messages, whether or not the session has had a stream before.
    #[track_caller]
    pub fn open_at_log_end(server: &Server, session: &str) -> Self {
        let mut stream = Self::open(server, session);
        if matches!(stream.expect_message(), StreamMessage::Place(_)) {
            stream.expect_out_of_order_event("session.ready");
        }
        stream
    }

    /// Reads a disconnected stream, which may end within a message. Returns the last id in a complete message.
    #[track_caller]
    pub fn read_to_end_for_last_event_id(&mut self) -> String {
        let mut rest = Vec::new();
        let _ = self.http.stream().read_to_end(&mut rest);
        let rest = String::from_utf8_lossy(&rest);
        let whole = rest.rsplit_once("\n\n").map_or("", |(whole, _)| whole);
        let mut ids = whole.lines().filter_map(|line| line.strip_prefix("id: "));
        ids.next_back().expect("some events before the cut").to_owned()
    }

    /// Returns the next message, or `None` at the clean end of the body.
    #[track_caller]
    #[allow(clippy::should_implement_trait, reason = "an iterator would hide the place of the failing call")]
    pub fn next_message(&mut self) -> Option<StreamMessage> {
        while self.pending.is_empty() {
            let block = String::from_utf8(self.http.read_chunk()?).expect("a stream is UTF-8");
            assert!(!block.contains('\r'), "lines end in a lone LF: {block:?}");
            let block = block.strip_suffix("\n\n").unwrap_or_else(|| panic!("whole messages, not {block:?}"));
            self.pending.extend(block.split("\n\n").map(|text| parse_stream_message(text, self.has_cursor_ids)));
            if let Some(id) = block.lines().rev().find_map(|line| line.strip_prefix("id: ")) {
                id.clone_into(&mut self.last_event_id);
            }
        }
        self.pending.pop_front()
    }

    /// Returns the next message. Skips at most one heartbeat, so that an idle stream fails the test instead of hanging.
    #[track_caller]
    pub fn expect_message(&mut self) -> StreamMessage {
        let heartbeat = StreamMessage::Comment("heartbeat".to_owned());
        for _ in 0..2 {
            let received = self.next_message().expect("a message before the end of the stream");
            if received != heartbeat {
                return received;
            }
        }
        panic!("nothing but heartbeats");
    }

    #[track_caller]
    pub fn expect_comment(&mut self, text: &str) {
        assert_eq!(self.expect_message(), StreamMessage::Comment(text.to_owned()));
    }

    /// Reads the next message, which must be an event of type `kind` that advances the client's position.
    #[track_caller]
    pub fn expect_event(&mut self, kind: &str) -> Value {
        self.expect_event_of_type(kind, true)
    }

    /// Reads the next message, which must be an event of type `kind` that does not advance the client's position.
    #[track_caller]
    pub fn expect_out_of_order_event(&mut self, kind: &str) -> Value {
        self.expect_event_of_type(kind, false)
    }

    #[track_caller]
    fn expect_event_of_type(&mut self, kind: &str, from_log: bool) -> Value {
        let received = self.expect_message();
        let StreamMessage::Event { placed, data } = &received else { panic!("{kind} expected, got {received:?}") };
        let event: Value = serde_json::from_str(data).expect("an event is JSON");
        assert_eq!((event["type"].as_str(), *placed), (Some(kind), from_log), "{data}");
        event
    }

    /// Asserts that the next messages are `events`, comparing types and ids.
    #[track_caller]
    pub fn expect_events(&mut self, events: &[Value]) {
        for event in events {
            assert_eq!(self.expect_event(event["type"].as_str().unwrap())["id"], event["id"]);
        }
    }

    /// Expects `event.redelivered` with the number `attempt`, and then the event itself. Returns that event.
    #[track_caller]
    pub fn expect_redelivery(&mut self, of: &Value, attempt: u32) -> Value {
        let notice = self.expect_out_of_order_event("event.redelivered");
        assert_eq!(
            (&notice["payload"]["original_event_id"], &notice["payload"]["attempt"]),
            (&of["id"], &json!(attempt))
        );
        let again = self.expect_out_of_order_event(of["type"].as_str().unwrap());
        assert_eq!(again["id"], of["id"]);
        again
    }

    /// Skips messages up to and including the next out-of-order event that mentions the id of `of`.
    #[track_caller]
    pub fn skip_to_redelivery(&mut self, of: &Value) {
        let id = of["id"].to_string();
        let again = |received: &StreamMessage| matches!(received, StreamMessage::Event { placed: false, data } if data.contains(&id));
        while !again(&self.expect_message()) {}
    }

    /// The next tasks are these, whatever else comes between them.
    #[track_caller]
    pub fn expect_tasks(&mut self, tasks: &[Value]) {
        for task in tasks {
            assert_eq!(self.skip_to_event_type("task.submitted")["id"], task["id"]);
        }
    }

    /// Skips to the next event of type `kind`, and returns it.
    #[track_caller]
    pub fn skip_to_event_type(&mut self, kind: &str) -> Value {
        loop {
            if let StreamMessage::Event { data, .. } = self.expect_message() {
                let event: Value = serde_json::from_str(&data).unwrap();
                if event["type"] == kind {
                    return event;
                }
            }
        }
    }

    /// Returns the next event that advances the client's position, skipping redeliveries.
    #[track_caller]
    pub fn next_event_in_log_order(&mut self) -> Value {
        loop {
            match self.expect_message() {
                StreamMessage::Event { placed: true, data } => return serde_json::from_str(&data).unwrap(),
                received => {
                    assert!(matches!(received, StreamMessage::Event { .. }), "an event expected, got {received:?}")
                }
            }
        }
    }

    /// Asserts that the stream ends cleanly, with only heartbeats before its end.
    #[track_caller]
    pub fn expect_end(&mut self) {
        while let Some(received) = self.next_message() {
            assert_eq!(received, StreamMessage::Comment("heartbeat".to_owned()));
        }
    }
}

/// Parses an SSE message. Panics unless it has exactly the form that the protocol specifies.
#[track_caller]
fn parse_stream_message(text: &str, has_cursor_ids: bool) -> StreamMessage {
    let field = |line: &str, name: &str| line.strip_prefix(name).map(str::to_owned);
    let lines: Vec<&str> = text.split('\n').collect();
    let (id, rest) = match lines[..] {
        [line] if line.starts_with(": ") => return StreamMessage::Comment(line[2..].to_owned()),
        [first, ref rest @ ..] if first.starts_with("id: ") => (field(first, "id: "), rest),
        ref rest => (None, rest),
    };
    match (id, rest) {
        (Some(id), []) => StreamMessage::Place(id),
        (id, [kind, data]) => {
            let kind = field(kind, "event: ");
            let data = field(data, "data: ");
            let (Some(kind), Some(data)) = (kind, data) else { panic!("not a message of the contract: {text:?}") };
            let event: Value = serde_json::from_str(&data).expect("an event is JSON");
            assert_eq!(event["type"], kind);
            // A copy of `session.ready` repeats the stream's position, and does not move it.
            let is_copy = kind == "session.ready" && event["delivery"]["sequence"].is_null();
            assert!(!is_copy || id.is_some(), "a copy must carry the position: {text:?}");
            let id = if is_copy { None } else { id };
            let is_its_id = |id: &str| event["id"] == id || (has_cursor_ids && event["delivery"]["cursor"] == id);
            assert!(id.as_deref().is_none_or(is_its_id), "the id is the event's: {text:?}");
            StreamMessage::Event { placed: id.is_some(), data }
        }
        _ => panic!("not a message of the contract: {text:?}"),
    }
}

/// Builds an event with a unique id.
pub fn new_event(kind: &str, payload: Value) -> Value {
    json!({
        "aep_version": "0.1", "id": format!("evt-{}", next_unique_number()), "type": kind, "source": "agent:tester",
        "created_at": "2026-07-10T10:00:00Z", "payload": payload
    })
}

pub fn new_task_event() -> Value {
    new_event("task.submitted", json!({}))
}

/// A tracked subscription to tasks.
pub fn at_least_once_subscription() -> Value {
    json!({"types": ["task.*"], "delivery_mode": "at_least_once"})
}

pub fn task_with_retry_policy(retry: Value) -> Value {
    with_json_member(new_task_event(), "delivery", json!({ "retry": retry }))
}

/// Adds or replaces one member of an event.
pub fn with_json_member(mut event: Value, member: &str, value: impl Into<Value>) -> Value {
    event[member] = value.into();
    event
}

pub fn ack_event(of: &Value) -> Value {
    new_event("event.acknowledged", json!({"acknowledged_event_id": of["id"]}))
}

pub fn nack_event(of: &Value, retryable: bool) -> Value {
    let error = json!({"code": "internal_error", "message": "no room", "retryable": retryable});
    new_event("event.rejected", json!({"acknowledged_event_id": of["id"], "error": error}))
}

pub fn to_ndjson(events: &[Value]) -> String {
    events.iter().map(|event| format!("{event}\n")).collect()
}

/// Asserts that `response` is a session transport error with `status` and `code`. Returns its message.
#[track_caller]
pub fn expect_error_response(response: &Response, status: u16, code: &str) -> String {
    assert_eq!(response.status, status, "{code} expected: {}", response.text());
    let body = response.json();
    assert_eq!(body["error"]["code"], code, "{body}");
    assert!(body["error"]["retryable"].is_boolean(), "{body}");
    body["error"]["message"].as_str().expect("a message").to_owned()
}

pub fn run_on_one_and_four_cores(test: impl Fn(u32)) {
    [1, 4].into_iter().for_each(test);
}
