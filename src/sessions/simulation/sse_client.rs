//! A simulated SSE client that remembers its last event id, as a browser does.

use std::collections::VecDeque;

use crate::protocol::simulation::machine::SimConn;
use crate::wire::http1::chunk::chunk_len;

/// A parsed cursor.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ParsedCursor {
    pub(super) incarnation: String,
    pub(super) sequence: u64,
}

#[derive(Debug, Clone)]
pub(super) struct SseMessage {
    pub(super) id: String,
    pub(super) kind: String,
    pub(super) data: String,
    /// `None` for an event that is not in the log.
    pub(super) place: Option<ParsedCursor>,
}

/// One step of a stream's progress through the log.
#[derive(Debug)]
pub(super) enum StreamProgress {
    /// The stream's position was set to the event with this id.
    Seen(String),
    Got(ParsedCursor),
    /// Events may be missing here.
    Exhausted,
}

#[derive(Debug)]
pub(super) struct SseClient {
    pub(super) at: SimConn,
    pub(super) session: usize,
    pub(super) last_id: Option<String>,
    pub(super) marks: Vec<StreamProgress>,
    /// The ids of the tasks that it has received and not worked on yet.
    pub(super) tasks: VecDeque<String>,
    rest: Vec<u8>,
    text: String,
}

impl SseClient {
    pub(super) fn new(at: SimConn, session: usize, last_id: Option<String>) -> Self {
        let marks = last_id.iter().cloned().map(StreamProgress::Seen).collect();
        Self { at, session, last_id, marks, tasks: VecDeque::new(), rest: Vec::new(), text: String::new() }
    }

    pub(super) fn parse(&mut self, bytes: &[u8]) -> Vec<SseMessage> {
        self.rest.extend_from_slice(bytes);
        while let Some(len) = chunk_len(&self.rest).filter(|len| *len <= self.rest.len()) {
            let chunk: Vec<u8> = self.rest.drain(..len).collect();
            let content = std::str::from_utf8(&chunk).unwrap().split_once("\r\n").unwrap().1;
            self.text.push_str(content.strip_suffix("\r\n").unwrap());
        }
        let text = std::mem::take(&mut self.text);
        assert!(text.is_empty() || text.ends_with("\n\n"), "a chunk must hold whole messages");
        text.split_terminator("\n\n").filter_map(|message| self.parse_message(message)).collect()
    }

    fn parse_message(&mut self, message: &str) -> Option<SseMessage> {
        if let Some(comment) = message.strip_prefix(": ") {
            if comment.starts_with("replay-exhausted") {
                self.marks.push(StreamProgress::Exhausted);
            }
            return None;
        }

        let field = |name: &str| message.lines().find_map(|line| line.strip_prefix(name));
        // The id of an unlogged `session.ready` does not move the position.
        let is_unlogged_ready = field("event: ") == Some("session.ready") && !message.contains("\"cursor\":");
        let id = if is_unlogged_ready { None } else { field("id: ") };
        if let Some(id) = id {
            self.last_id = Some(id.to_owned());
        }

        let Some(data) = field("data: ") else {
            self.marks.extend(id.map(|id| StreamProgress::Seen(id.to_owned())));
            return None;
        };

        let place = text_after_last(data, "\"cursor\":\"").and_then(|cursor| {
            let (incarnation, sequence) = cursor.split_once('.')?;
            Some(ParsedCursor { incarnation: incarnation.to_owned(), sequence: sequence.parse().ok()? })
        });
        if let (Some(_), Some(place)) = (id, &place) {
            self.marks.push(StreamProgress::Got(place.clone()));
        }
        assert!(id.is_none() || place.is_some(), "a message with an id must have a position: {message}");

        let named = text_after_first(data, "\"id\":\"").unwrap();
        assert!(id.is_none_or(|id| id == named), "{message}");
        let kind = field("event: ").unwrap().to_owned();
        self.tasks.extend(kind.starts_with("task.").then(|| named.to_owned()));
        Some(SseMessage { id: named.to_owned(), kind, data: data.to_owned(), place })
    }
}

/// Returns the text between the first `word` and the next quotation mark.
pub(super) fn text_after_first<'a>(data: &'a str, word: &str) -> Option<&'a str> {
    data.split_once(word)?.1.split('"').next()
}

fn text_after_last<'a>(data: &'a str, word: &str) -> Option<&'a str> {
    data.rsplit_once(word)?.1.split('"').next()
}
