//! An SSE client for cursor streams, which keeps the last id as `EventSource` does.

use serde_json::{Value, json};

use crate::support::{Http, Relay, path_with_query, request_bytes};

/// A message of a cursor stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CursorMessage {
    Event(String),
    Notice(String, Value),
    /// The `cursor` notice that ends a replay.
    Live,
    /// A `cursor` notice that does not end a replay.
    Cursor,
}

pub struct CursorStream {
    pub http: Http,
    /// The last id received.
    pub cursor: String,
}

/// The outcome of a replay.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ReplayResult {
    /// The reasons of the gap notices.
    pub gaps: Vec<String>,
    /// Sorted, because sessions have no defined order.
    pub events: Vec<String>,
}

pub fn expected_replay(gaps: &[&str], events: &[String]) -> ReplayResult {
    let mut events = events.to_vec();
    events.sort();
    ReplayResult { gaps: gaps.iter().map(ToString::to_string).collect(), events }
}

impl CursorStream {
    /// Opens `/stream` with the relay's token.
    #[track_caller]
    pub fn open(relay: &Relay, parameters: &[(&str, &str)], fields: &[(&str, &str)]) -> Self {
        let authorization = relay.authorization_header();
        let mut fields = fields.to_vec();
        fields.extend(authorization.as_ref().map(|(name, value)| (*name, value.as_str())));
        let mut http = Http::connect(relay);
        http.send(request_bytes("GET", &path_with_query("/stream", parameters), &fields, b""));
        Self::from_pending_response(http)
    }

    /// Reads the response up to its opening cursor.
    #[track_caller]
    pub fn from_pending_response(mut http: Http) -> Self {
        assert_eq!(http.read_response_head().status, 200);
        assert_eq!(http.read_chunk().unwrap(), b": open\n\n");
        let mut stream = Self { http, cursor: String::new() };
        assert_eq!(stream.next_message(), Some(CursorMessage::Cursor));
        stream
    }

    /// Opens a stream at `now` and waits until it is live.
    #[track_caller]
    pub fn open_at_now(relay: &Relay, filter: &str) -> Self {
        let mut stream = Self::open(relay, &[("cursor", "now"), ("filter", filter)], &[]);
        assert_eq!(stream.read_replay(), ReplayResult::default());
        stream
    }

    /// Reconnects as a browser does: with the original URL, and the cursor in `Last-Event-ID`.
    #[track_caller]
    pub fn resume(relay: &Relay, filter: &str, cursor: &str) -> Self {
        Self::open(relay, &[("cursor", "now"), ("filter", filter)], &[("Last-Event-ID", cursor)])
    }

    /// Returns the next message other than `: ping`, or `None` at the end of the stream.
    #[track_caller]
    pub fn next_message(&mut self) -> Option<CursorMessage> {
        let mut chunk = self.http.read_chunk()?;
        while chunk == b": ping\n" {
            chunk = self.http.read_chunk()?;
        }
        let text = String::from_utf8(chunk).unwrap();
        let mut lines: Vec<&str> = text.strip_suffix("\n\n").unwrap().split('\n').collect();
        let id = lines[0].strip_prefix("id: ");
        if let Some(id) = id {
            assert!(id.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte)), "{id}");
            self.cursor = id.to_owned();
            lines.remove(0);
        }
        lines.retain(|line| !line.starts_with("retry: "));
        let field = |line: &str, name| line.strip_prefix(name).unwrap_or_else(|| panic!("{text:?}")).to_owned();
        Some(match lines[..] {
            ["event: cursor", data] => {
                let notice: Value = field(data, "data: ").parse().unwrap();
                let id = id.expect("a cursor notice has an id");
                if notice == json!({"cursor": id, "live": true}) {
                    CursorMessage::Live
                } else {
                    assert_eq!(notice, json!({"cursor": id}));
                    CursorMessage::Cursor
                }
            }
            [data] => CursorMessage::Event(field(data, "data: ")),
            [name, data] => CursorMessage::Notice(field(name, "event: "), field(data, "data: ").parse().unwrap()),
            _ => panic!("not a message of a cursor stream: {text:?}"),
        })
    }

    /// Reads up to the end of the replay. Checks that gap notices come first.
    #[track_caller]
    pub fn read_replay(&mut self) -> ReplayResult {
        let mut replayed = ReplayResult::default();
        loop {
            match self.next_message().unwrap() {
                CursorMessage::Event(event) => replayed.events.push(event),
                CursorMessage::Notice(name, data) if name == "gap" && replayed.events.is_empty() => {
                    replayed.gaps.push(data["reason"].as_str().unwrap().to_owned());
                }
                CursorMessage::Notice(name, data) if name == "closing" && data["reason"] == "replay-complete" => break,
                CursorMessage::Live => break,
                CursorMessage::Cursor => {}
                other => panic!("{other:?} in a replay"),
            }
        }
        replayed.events.sort();
        replayed
    }

    /// Returns the next `count` live events, sorted.
    #[track_caller]
    pub fn read_events(&mut self, count: usize) -> Vec<String> {
        let mut events = Vec::new();
        while events.len() < count {
            match self.next_message().unwrap() {
                CursorMessage::Event(event) => events.push(event),
                other => assert_eq!(other, CursorMessage::Cursor),
            }
        }
        events.sort();
        events
    }
}
