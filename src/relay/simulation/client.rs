//! Simulated clients: their subscriptions and the decoded messages that they received.

use crate::protocol::simulation::machine::SimConn;
use crate::wire::websocket::frame::frame_len;

/// A filter, with the model's independent implementation of matching.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ModelFilter {
    Everything,
    Agent(u64),
    Session(usize),
    Notices,
    Progress,
}

impl ModelFilter {
    pub(super) fn json(self) -> String {
        match self {
            Self::Everything => "{}".into(),
            Self::Agent(agent) => format!(r#"{{"agent":"a{agent}"}}"#),
            Self::Session(session) => format!(r#"{{"session":["s{session}"]}}"#),
            Self::Notices => r#"{"severity":{"gte":"notice"}}"#.into(),
            Self::Progress => r#"{"type":["progress.*"]}"#.into(),
        }
    }

    pub(super) fn matches(self, sent: &PublishedEvent) -> bool {
        match self {
            Self::Everything => true,
            Self::Agent(agent) => sent.agent == agent,
            Self::Session(session) => sent.session == Some(session),
            Self::Notices => !sent.droppable,
            Self::Progress => sent.kind.starts_with("progress."),
        }
    }
}

#[derive(Debug, Clone)]
pub(super) struct PublishedEvent {
    pub(super) raw: String,
    pub(super) kind: &'static str,
    pub(super) agent: u64,
    pub(super) session: Option<usize>,
    pub(super) seq: Option<u64>,
    pub(super) droppable: bool,
    pub(super) command: bool,
    /// The number of times it was sent, excluding copies that the relay never read.
    pub(super) sends: usize,
    /// The step at which it was first sent.
    pub(super) step: usize,
    /// The step at which its first 202 arrived.
    pub(super) accepted: Option<usize>,
    /// Whether it was sent more than once.
    pub(super) resent: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ModelStart {
    Now,
    All,
    /// Session indexes and `seq` values.
    Positions(Vec<(usize, u64)>),
}

#[derive(Debug, Clone)]
pub(super) struct ModelSubscription {
    pub(super) id: String,
    pub(super) want: ModelFilter,
    pub(super) start: ModelStart,
    pub(super) live: bool,
    pub(super) asked: usize,
    /// The step and the log index at which the confirmation arrived.
    pub(super) answered: Option<(usize, usize)>,
    pub(super) ended: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ReceivedItem {
    Event(usize),
    Subscribed(String),
    Exhausted { sub: String, session: usize },
    Dropped(usize),
    Closing(Vec<(String, usize, u64)>),
    Refused(usize),
    Complete,
    Other,
}

#[derive(Debug)]
pub(super) struct Client {
    pub(super) at: SimConn,
    pub(super) socket: bool,
    pub(super) alive: bool,
    pub(super) subs: Vec<ModelSubscription>,
    pub(super) log: Vec<ReceivedItem>,
    pub(super) rest: Vec<u8>,
    pub(super) next_sub: usize,
}

impl Client {
    pub(super) fn new(at: SimConn, socket: bool) -> Self {
        Self { at, socket, alive: true, subs: Vec::new(), log: Vec::new(), rest: Vec::new(), next_sub: 0 }
    }

    /// Decodes received bytes into the log.
    pub(super) fn receive(&mut self, bytes: &[u8], step: usize, sent: &[PublishedEvent]) {
        self.rest.extend_from_slice(bytes);
        let rest = std::mem::take(&mut self.rest);
        let mut at = 0;
        while let Some(len) = if self.socket { frame_len(&rest[at..]) } else { next_chunk_len(&rest[at..]) }
            && at + len <= rest.len()
        {
            let message = &rest[at..at + len];
            at += len;
            let item = if self.socket { parse_frame(message, sent) } else { parse_sse_comment(message, sent) };
            let place = self.log.len();
            let answered = match &item {
                ReceivedItem::Subscribed(id) => self.subs.iter_mut().find(|sub| sub.id == *id && !sub.ended),
                _ => None,
            };
            if let Some(sub) = answered {
                assert!(sub.answered.is_none(), "a subscribe request was answered twice");
                sub.answered = Some((step, place));
            }
            self.log.push(item);
        }
        self.rest = rest[at..].to_vec();
    }

    pub(super) fn received_events(&self) -> impl Iterator<Item = usize> {
        self.log.iter().filter_map(|item| if let ReceivedItem::Event(event) = item { Some(*event) } else { None })
    }

    pub(super) fn reported_drop_count(&self) -> usize {
        self.log.iter().map(|item| if let ReceivedItem::Dropped(count) = item { *count } else { 0 }).sum()
    }
}

/// Returns the length of the next HTTP chunk, including its framing.
fn next_chunk_len(bytes: &[u8]) -> Option<usize> {
    crate::wire::http1::chunk::chunk_len(bytes)
}

fn parse_event(data: &str, sent: &[PublishedEvent]) -> ReceivedItem {
    let id = data.split(r#""id":"e"#).nth(1).and_then(|rest| rest.split('"').next()).unwrap();
    let event: usize = id.parse().unwrap();
    assert_eq!(data, sent[event].raw, "the event should arrive unchanged");
    ReceivedItem::Event(event)
}

fn session_index(name: &str) -> usize {
    name.trim_start_matches('s').parse().unwrap()
}

fn parse_sse_comment(chunk: &[u8], sent: &[PublishedEvent]) -> ReceivedItem {
    let text = std::str::from_utf8(chunk).unwrap();
    let content = text.split_once("\r\n").unwrap().1.strip_suffix("\r\n").unwrap();
    if let Some((_, data)) = content.split_once("data: ") {
        return parse_event(data.strip_suffix("\n\n").unwrap(), sent);
    }
    if content.contains("retry: ") {
        return ReceivedItem::Other;
    }
    let comment = content.strip_prefix(": ").and_then(|rest| rest.strip_suffix("\n\n")).unwrap();
    let words: Vec<&str> = comment.split(' ').collect();
    match words.as_slice() {
        ["open"] => ReceivedItem::Subscribed(String::new()),
        ["replay-exhausted", session, _] => {
            ReceivedItem::Exhausted { sub: String::new(), session: session_index(session) }
        }
        ["dropped", count] => ReceivedItem::Dropped(count.parse().unwrap()),
        ["replay-complete"] => ReceivedItem::Complete,
        _ => ReceivedItem::Other,
    }
}

fn parse_frame(frame: &[u8], sent: &[PublishedEvent]) -> ReceivedItem {
    let head = match frame[1] {
        126 => 4,
        127 => 10,
        _ => 2,
    };
    let text = std::str::from_utf8(&frame[head..]).unwrap();
    if text.starts_with(r#"{"aep""#) {
        return parse_event(text, sent);
    }

    let value: serde_json::Value = serde_json::from_str(text).unwrap();
    let string = |name: &str| value[name].as_str().unwrap_or_default().to_owned();
    match string("type").as_str() {
        "subscribed" => ReceivedItem::Subscribed(string("id")),
        "replay-exhausted" => {
            ReceivedItem::Exhausted { sub: string("sub"), session: session_index(&string("session")) }
        }
        "dropped" => ReceivedItem::Dropped(usize::try_from(value["count"].as_u64().unwrap()).unwrap()),
        "error" => match string("cause").strip_prefix('e') {
            Some(cause) => ReceivedItem::Refused(cause.parse().unwrap()),
            None => panic!("unexpected {text}"),
        },
        "closing" => {
            let delivered = value["delivered"].as_array().unwrap().iter();
            let entry = |at: &serde_json::Value| {
                let session = session_index(at["session"].as_str().unwrap());
                (at["sub"].as_str().unwrap().to_owned(), session, at["seq"].as_u64().unwrap())
            };
            ReceivedItem::Closing(delivered.map(entry).collect())
        }
        _ => ReceivedItem::Other,
    }
}
