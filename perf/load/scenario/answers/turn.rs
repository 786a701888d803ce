//! Writes the events and frames of one turn, as the npm package's `ChatPublisher` does (`src/web/library/answers/`).

use std::time::SystemTime;

use serde_json::{Value, json};

use crate::load::harness::now_rfc3339;

const USER_MESSAGE_BYTES: usize = 100;
const PROSE: &str = "A relay carries each piece of an answer to the page that shows it, and stores the whole text. ";

/// One of a conversation's two sessions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Session {
    /// Has the messages.
    Stored,
    /// Has the deltas.
    Live,
}

/// An event's session and text.
pub(super) type Event = (Session, String);

#[derive(Debug, Default)]
pub(super) struct Turn {
    conversation: String,
    run: String,
    /// In microseconds since 1970.
    epoch: u64,
    /// The next `seq` of each [`Session`].
    seq: [u64; 2],
    /// The size of the text that has been streamed.
    text_bytes: usize,
}

impl Turn {
    /// Returns the turn after this one. `user` makes its run's id unique.
    pub(super) fn successor(&self, conversation: &str, user: usize) -> Self {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_micros() as u64;
        let epoch = now.max(self.epoch + 1);
        Self { conversation: conversation.into(), run: format!("{user:06x}{epoch:014x}"), epoch, ..Self::default() }
    }

    /// Returns the publisher's `hello`, and the subscription that would show it a newer turn.
    pub(super) fn greeting(&self, cursor: &str) -> Vec<String> {
        let identity = json!({ "agent": "assistant", "instance": self.run });
        let capabilities = json!({ "control": { "accepts": ["control.cancel"] } });
        let filter = json!({ "session": self.conversation, "type": "run.started" });
        let subscription =
            json!({ "type": "subscribe", "id": "turns", "cursor": cursor, "capture": "none", "filter": filter });
        vec![hello("both", &identity, &capabilities), subscription.to_string()]
    }

    pub(super) fn start(&mut self) -> Event {
        self.event(Session::Stored, "run.started", r#"{"trigger":"user"}"#, "")
    }

    pub(super) fn user_message(&mut self) -> Event {
        self.message("message.user.submitted", USER_MESSAGE_BYTES)
    }

    /// Returns the live events before the first delta.
    pub(super) fn stream_start(&mut self) -> [Event; 3] {
        [
            self.chunk(&format!(r#"{{"type":"start","messageId":"{}"}}"#, self.run)),
            self.chunk(r#"{"type":"start-step"}"#),
            self.stream_event("stream.started", r#"{"chunk":{"type":"text-start","id":"0"},"kind":"message"}"#, ""),
        ]
    }

    pub(super) fn delta(&mut self, bytes: usize) -> Event {
        let data = format!(r#"{{"text":"{}"}}"#, prose(self.text_bytes, bytes));
        self.text_bytes += bytes;
        self.stream_event("stream.delta", &data, r#","severity":"debug""#)
    }

    /// Returns the live events after the last delta, and the message with the whole text.
    pub(super) fn stream_end(&mut self) -> [Event; 4] {
        [
            self.stream_event("stream.finished", r#"{"reason":"completed","chunk":{"type":"text-end","id":"0"}}"#, ""),
            self.chunk(r#"{"type":"finish-step"}"#),
            self.chunk(r#"{"type":"finish","finishReason":"stop"}"#),
            self.message("message.agent.replied", self.text_bytes),
        ]
    }

    pub(super) fn end(&mut self) -> Event {
        let data = format!(r#"{{"live_events":{}}}"#, self.seq[Session::Live as usize]);
        self.event(Session::Stored, "run.finished", &data, "")
    }

    fn message(&mut self, kind: &str, bytes: usize) -> Event {
        let id = format!("{}m{}", self.run, self.seq[Session::Stored as usize]);
        let data = format!(r#"{{"message_id":"{id}","text":"{}"}}"#, prose(0, bytes));
        self.event(Session::Stored, kind, &data, &format!(r#","subject":"{id}""#))
    }

    fn chunk(&mut self, chunk: &str) -> Event {
        self.event(Session::Live, "x.aisdk.ui.chunk", &format!(r#"{{"chunk":{chunk}}}"#), "")
    }

    fn stream_event(&mut self, kind: &str, data: &str, more: &str) -> Event {
        self.event(Session::Live, kind, data, &format!(r#","subject":"{}-s0"{more}"#, self.run))
    }

    /// Returns the next event of a session. `more` has further attributes, each after a comma.
    fn event(&mut self, session: Session, kind: &str, data: &str, more: &str) -> Event {
        let seq = self.seq[session as usize];
        self.seq[session as usize] += 1;
        let (letter, suffix) = if session == Session::Live { ("l", "~live") } else { ("", "") };
        let Self { conversation, run, epoch, .. } = self;
        let time = now_rfc3339();
        let text = format!(
            "{{\"aep\":\"0.1\",\"time\":\"{time}\",\"source\":\"aep://assistant\",\"agent\":\"assistant\",\
             \"data\":{data},\"id\":\"{run}-{letter}{seq}\",\"session\":\"{conversation}{suffix}\",\"epoch\":{epoch},\
             \"seq\":{seq},\"run\":\"{run}\",\"capture\":\"full\",\"type\":\"{kind}\"{more}}}"
        );
        (session, text)
    }
}

/// Returns a page's `hello`, and its subscription to both sessions of a conversation.
pub(super) fn viewer_greeting(conversation: &str, cursor: &str) -> Vec<String> {
    let filter = json!({ "session": [conversation, format!("{conversation}~live")] });
    let subscription = json!({ "type": "subscribe", "id": "page", "cursor": cursor, "filter": filter });
    vec![hello("consumer", &json!({ "agent": "browser" }), &json!({})), subscription.to_string()]
}

fn hello(role: &str, identity: &Value, capabilities: &Value) -> String {
    json!({ "type": "hello", "versions": ["0.1"], "role": role, "identity": identity, "capabilities": capabilities })
        .to_string()
}

/// Returns `bytes` of an endless text, from `offset`.
fn prose(offset: usize, bytes: usize) -> String {
    PROSE[offset % PROSE.len()..].chars().chain(PROSE.chars().cycle()).take(bytes).collect()
}
