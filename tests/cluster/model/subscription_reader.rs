//! Reads a subscription as the same items on every transport.

use std::collections::VecDeque;
use std::io::Write;
use std::time::Instant;

use flate2::write::GzDecoder;
use serde_json::{Value, json};

use super::operation::{Position, ReplayStart, Subscription, Transport};
use crate::support::{DEADLINE, Http, KEY, Relay, Ws, path_with_query, request_bytes};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReceivedItem {
    Event {
        session: String,
        text: String,
    },
    Exhausted {
        session: String,
        earliest: Position,
    },
    Gap(String),
    Cursor(String),
    /// The end of the replay. A live stream has this only with a cursor.
    End,
}

enum Connection {
    Sse(Http),
    Gzip(Http, Box<GzDecoder<Vec<u8>>>),
    Socket(Ws),
}

pub struct SubscriptionReader {
    connection: Connection,
    /// The start of an SSE message.
    partial: String,
    items: VecDeque<ReceivedItem>,
}

impl SubscriptionReader {
    /// Subscribes. `cursor` is the text for [`ReplayStart::Cursor`].
    pub fn open(relay: &Relay, subscription: &Subscription, cursor: &str, is_live: bool) -> Self {
        let mut members = vec![("filter", subscription.view.filter.to_json())];
        members.extend(replay_start_parameter(&subscription.start, cursor));
        let bearer = format!("Bearer {}", subscription.view.token.secret());
        let connection = match subscription.transport {
            Transport::Socket => open_socket(relay, &bearer, &members),
            transport => {
                members.extend((!is_live).then(|| ("live", json!(0))));
                open_stream(relay, &bearer, &members, transport == Transport::Gzip)
            }
        };
        Self { connection, partial: String::new(), items: VecDeque::new() }
    }

    /// Reads until the items satisfy `is_enough`, or the replay ends.
    pub fn read_until(&mut self, is_enough: impl Fn(&[ReceivedItem]) -> bool) -> Vec<ReceivedItem> {
        let mut items = Vec::new();
        let began = Instant::now();
        while items.last() != Some(&ReceivedItem::End) && !is_enough(&items) {
            assert!(began.elapsed() < 3 * DEADLINE, "the stream does not deliver what is expected");
            match self.items.pop_front() {
                Some(item) => items.push(item),
                None => self.read_from_connection(),
            }
        }
        items
    }

    fn read_from_connection(&mut self) {
        let bytes = match &mut self.connection {
            Connection::Socket(socket) => {
                let text = socket.read_text();
                return self.parse_event_or_notice(None, &text);
            }
            Connection::Sse(http) => http.read_chunk().expect("the stream continues"),
            Connection::Gzip(http, decoder) => {
                decoder.write_all(&http.read_chunk().expect("the stream continues")).unwrap();
                decoder.flush().unwrap();
                std::mem::take(decoder.get_mut())
            }
        };
        let text = std::mem::take(&mut self.partial) + str::from_utf8(&bytes).unwrap();
        let (whole, rest) = text.rsplit_once("\n\n").unwrap_or(("", &text));
        whole.split("\n\n").for_each(|message| self.parse_sse_message(message));
        self.partial = rest.to_owned();
    }

    fn parse_sse_message(&mut self, message: &str) {
        let field = |name| message.lines().find_map(|line| line.strip_prefix(name));
        let cursor = field("id: ").map(|id| ReceivedItem::Cursor(id.to_owned()));
        if field("event: ") == Some("closing") {
            self.items.extend(cursor.clone());
        }
        if let Some(data) = field("data: ") {
            self.parse_event_or_notice(field("event: "), data);
        }
        if field("event: ").is_none() {
            self.items.extend(cursor);
        }
        let Some(comment) = field(": ") else { return };
        match comment.split([' ', ':']).collect::<Vec<_>>()[..] {
            ["open" | "ping"] => {}
            ["replay-complete"] => self.items.push_back(ReceivedItem::End),
            ["replay-exhausted", session, epoch, seq] => {
                let earliest = (epoch.parse().unwrap(), seq.parse().unwrap());
                self.items.push_back(ReceivedItem::Exhausted { session: session.to_owned(), earliest });
            }
            _ => panic!("unexpected comment: {comment}"),
        }
    }

    fn parse_event_or_notice(&mut self, name: Option<&str>, text: &str) {
        let value: Value = serde_json::from_str(text).unwrap();
        let string = |member: &str| value[member].as_str().unwrap().to_owned();
        self.items.push_back(match name.or(value["type"].as_str()).unwrap() {
            _ if value["aep"].is_string() => ReceivedItem::Event { session: string("session"), text: text.to_owned() },
            "replay-exhausted" => ReceivedItem::Exhausted {
                session: string("session"),
                earliest: parse_position(&value["earliest"]).unwrap(),
            },
            "gap" => ReceivedItem::Gap(string("reason")),
            "cursor" => ReceivedItem::Cursor(string("cursor")),
            "closing" if value["reason"] == "replay-complete" => ReceivedItem::End,
            _ => panic!("unexpected message: {text}"),
        });
        self.items.extend((value["live"] == true).then_some(ReceivedItem::End));
    }
}

pub fn parse_position(value: &Value) -> Option<Position> {
    value["epoch"].as_u64().zip(value["seq"].as_u64())
}

fn replay_start_parameter(start: &ReplayStart, cursor: &str) -> Option<(&'static str, Value)> {
    let entry =
        |(session, (epoch, seq)): &(String, Position)| json!({ "session": session, "epoch": epoch, "seq": seq });
    match start {
        ReplayStart::Unspecified => None,
        ReplayStart::FromAll => Some(("from", json!("all"))),
        ReplayStart::Positions(positions) => Some(("from", positions.iter().map(entry).collect())),
        ReplayStart::CursorAtBeginning => Some(("cursor", json!("start"))),
        ReplayStart::Cursor(_) => Some(("cursor", json!(cursor))),
    }
}

fn open_stream(relay: &Relay, bearer: &str, members: &[(&str, Value)], is_gzip: bool) -> Connection {
    let texts: Vec<_> = members.iter().map(|(name, value)| (*name, value.to_string())).collect();
    let parameters: Vec<_> = texts.iter().map(|(name, text)| (*name, text.trim_matches('"'))).collect();
    let headers = [("Authorization", bearer), ("Accept-Encoding", if is_gzip { "gzip" } else { "identity" })];
    let mut http = Http::connect(relay);
    http.send(request_bytes("GET", &path_with_query("/stream", &parameters), &headers, b""));
    let head = http.read_response_head();
    assert_eq!(
        (head.status, head.header("content-encoding")),
        (200, is_gzip.then_some("gzip")),
        "{}",
        http.unread_text()
    );
    if is_gzip { Connection::Gzip(http, Box::new(GzDecoder::new(Vec::new()))) } else { Connection::Sse(http) }
}

fn open_socket(relay: &Relay, bearer: &str, members: &[(&str, Value)]) -> Connection {
    let headers = [
        ("Authorization", bearer),
        ("Connection", "Upgrade"),
        ("Upgrade", "websocket"),
        ("Sec-WebSocket-Version", "13"),
        ("Sec-WebSocket-Key", KEY),
    ];
    let mut http = Http::connect(relay);
    http.send(request_bytes("GET", "/socket", &headers, b""));
    let mut socket = Ws::from_pending_upgrade(http);
    socket.send_text(r#"{"type":"hello","versions":["0.1"],"role":"consumer"}"#);
    assert_eq!(socket.read_json()["type"], "hello");
    let members: Vec<String> = members.iter().map(|(name, value)| format!("\"{name}\":{value}")).collect();
    socket.subscribe("s", &members.join(","));
    Connection::Socket(socket)
}
