//! A strict SSE client. Each chunk must hold whole messages, in the form of `docs/reference/protocol-activity.md` §4.

use std::collections::VecDeque;
use std::ops::{Deref, DerefMut};
use std::time::Instant;

use serde_json::Value;

use super::http::{Http, Response, path_with_query, request_bytes};
use super::relay::Relay;
use super::wait::DEADLINE;

/// One message of a stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Message {
    Event { id: Option<String>, kind: String, data: String },
    Comment(String),
}

/// An open event stream; its `: open` is already read.
#[derive(Debug)]
pub struct Sse {
    http: Http,
    chunked: bool,
    pending: VecDeque<Message>,
}

impl Sse {
    /// Opens a stream at `target`, a path with an optional query. Sends the relay's token.
    #[track_caller]
    pub fn open(relay: &Relay, target: &str) -> Self {
        Self::open_with(relay, target, &[])
    }

    /// Opens `/stream` with the given query parameters, which it percent-encodes.
    #[track_caller]
    pub fn subscribe(relay: &Relay, parameters: &[(&str, &str)]) -> Self {
        Self::open(relay, &path_with_query("/stream", parameters))
    }

    /// Opens a stream with extra request headers.
    #[track_caller]
    pub fn open_with(relay: &Relay, target: &str, fields: &[(&str, &str)]) -> Self {
        let authorization = relay.authorization_header();
        let mut all = fields.to_vec();
        all.extend(authorization.as_ref().map(|(name, value)| (*name, value.as_str())));
        let (stream, _) = Self::open_with_request(relay, &request_bytes("GET", target, &all, b""));
        stream
    }

    /// Sends a request that must open a stream. Returns the stream and the response's head.
    #[track_caller]
    pub fn open_with_request(relay: &Relay, request: &[u8]) -> (Self, Response) {
        let mut http = Http::connect(relay);
        http.send(request);
        Self::from_pending_response(http)
    }

    /// Opens a stream on a connection with a small receive buffer.
    #[track_caller]
    pub fn open_with_small_buffer(relay: &Relay, parameters: &[(&str, &str)]) -> Self {
        let authorization = relay.authorization_header();
        let fields: Vec<(&str, &str)> = authorization.iter().map(|(name, value)| (*name, value.as_str())).collect();
        let mut http = Http::connect_with_small_buffer(relay);
        http.send(request_bytes("GET", &path_with_query("/stream", parameters), &fields, b""));
        Self::from_pending_response(http).0
    }

    /// Reads the response to a request that was already sent, and that must open a stream.
    #[track_caller]
    pub fn from_pending_response(mut http: Http) -> (Self, Response) {
        let head = http.read_response_head();
        assert_eq!(head.status, 200, "a stream opens: {head:?} {}", http.unread_text());
        let chunked = head.header("transfer-encoding") == Some("chunked");
        let mut stream = Self { http, chunked, pending: VecDeque::new() };
        assert_eq!(stream.next_message_or_end(), Some(Message::Comment("open".to_owned())), "the first message");
        (stream, head)
    }

    /// Returns the messages of a replay-only stream, without heartbeats and the final `: replay-complete`.
    #[track_caller]
    pub fn replay(relay: &Relay, parameters: &[(&str, &str)]) -> Vec<Message> {
        let mut all = parameters.to_vec();
        all.push(("live", "0"));
        let mut messages = Self::subscribe(relay, &all).remaining_messages();
        messages.retain(|message| *message != Message::Comment("ping".to_owned()));
        let last = messages.pop();
        assert_eq!(last, Some(Message::Comment("replay-complete".to_owned())), "after {messages:?}");
        messages
    }

    /// Returns the next message, or `None` at the clean end of the body.
    #[track_caller]
    #[allow(clippy::should_implement_trait, reason = "an iterator would hide the place of the failing call")]
    pub fn next_message_or_end(&mut self) -> Option<Message> {
        while self.pending.is_empty() {
            let block = if self.chunked { self.http.read_chunk() } else { self.http.read_until_inclusive(b"\n\n") }?;
            self.pending.extend(parse_messages(&block));
        }
        self.pending.pop_front()
    }

    /// Returns the next message other than `: ping`.
    #[track_caller]
    pub fn next_message(&mut self) -> Message {
        let began = Instant::now();
        loop {
            match self.next_message_or_end().expect("a message before the end of the stream") {
                Message::Comment(text) if text == "ping" => assert!(began.elapsed() < 3 * DEADLINE, "only pings came"),
                message => return message,
            }
        }
    }

    /// Returns the data of the next message, which must be an event.
    #[track_caller]
    pub fn next_event(&mut self) -> String {
        match self.next_message() {
            Message::Event { data, .. } => data,
            Message::Comment(text) => panic!("expected an event, got the comment {text:?}"),
        }
    }

    /// Returns the text of the next message, which must be a comment.
    #[track_caller]
    pub fn next_comment(&mut self) -> String {
        match self.next_message() {
            Message::Comment(text) => text,
            event => panic!("expected a comment, got {event:?}"),
        }
    }

    /// Asserts that the next events equal `events`, byte for byte.
    #[track_caller]
    pub fn expect_events(&mut self, events: &[impl AsRef<str>]) {
        for event in events {
            assert_eq!(self.next_event(), event.as_ref());
        }
    }

    /// Reads all messages up to the clean end of the body.
    #[track_caller]
    pub fn remaining_messages(&mut self) -> Vec<Message> {
        let mut messages = Vec::new();
        while let Some(message) = self.next_message_or_end() {
            messages.push(message);
        }
        messages
    }
}

impl Deref for Sse {
    type Target = Http;

    fn deref(&self) -> &Http {
        &self.http
    }
}

impl DerefMut for Sse {
    fn deref_mut(&mut self) -> &mut Http {
        &mut self.http
    }
}

impl Message {
    /// Returns an event's data. Panics for a comment.
    #[track_caller]
    pub fn data(&self) -> &str {
        match self {
            Self::Event { data, .. } => data,
            Self::Comment(text) => panic!("expected an event, got the comment {text:?}"),
        }
    }

    /// Parses an event's data as JSON.
    #[track_caller]
    pub fn json(&self) -> Value {
        serde_json::from_str(self.data()).expect("an event is JSON")
    }
}

/// Splits a block into messages. Panics unless each has exactly the form that the protocol specifies.
#[track_caller]
fn parse_messages(block: &[u8]) -> Vec<Message> {
    let text = std::str::from_utf8(block).expect("a stream is UTF-8");
    assert!(!text.contains('\r'), "lines end in a lone LF: {text:?}");
    let body = text.strip_suffix("\n\n").unwrap_or_else(|| panic!("not a whole number of messages: {text:?}"));
    body.split("\n\n").map(parse_message).collect()
}

#[track_caller]
fn parse_message(text: &str) -> Message {
    let mut lines: Vec<&str> = text.split('\n').collect();
    // During a gradual shutdown, the last message also carries a reconnect delay.
    if lines.len() == 2 && lines[0].strip_prefix("retry: ").is_some_and(|ms| ms.parse::<u64>().is_ok()) {
        lines.remove(0);
    }
    if let [line] = lines[..]
        && let Some(comment) = line.strip_prefix(": ")
    {
        return Message::Comment(comment.to_owned());
    }
    let (id, rest) = match lines[..] {
        [first, ref rest @ ..] if first.starts_with("id: ") => (Some(first["id: ".len()..].to_owned()), rest),
        ref rest => (None, rest),
    };
    let [kind, data] = rest else { panic!("not a message of the contract: {text:?}") };
    let field = |line: &str, name: &str| {
        line.strip_prefix(name).unwrap_or_else(|| panic!("{name:?} expected in {text:?}")).to_owned()
    };
    Message::Event { id, kind: field(kind, "event: "), data: field(data, "data: ") }
}
