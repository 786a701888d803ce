//! Builds events as JSON text, with members in a fixed order and ids that are unique within the process.

use std::sync::atomic::{AtomicU64, Ordering};

static NEXT_ID: AtomicU64 = AtomicU64::new(1);

/// An event's members as raw JSON text. They are not validated, so tests can build invalid events.
#[derive(Debug, Clone)]
pub struct EventBuilder {
    members: Vec<(String, String)>,
}

/// Starts building a `run.started` event.
pub fn event(session: &str, seq: u64) -> EventBuilder {
    event_without_seq("run.started", session).json_field("seq", &seq.to_string())
}

/// Builds one event of `session` for each of `seqs`.
pub fn numbered_events(session: &str, seqs: impl Iterator<Item = u64>) -> Vec<String> {
    seqs.map(|seq| event(session, seq).build()).collect()
}

/// Starts building a session event that has no `seq`, such as `attention.routed`.
pub fn event_without_seq(kind: &str, session: &str) -> EventBuilder {
    agent_event(kind).json_field("session", &to_json_string(session))
}

/// A dismissal of the question with this id.
pub fn dismissal_event(session: &str, id: &str) -> EventBuilder {
    event_without_seq("attention.routed", session).string_field("subject", id).json_field("relaydismiss", "true")
}

pub fn command_event(kind: &str, session: &str) -> EventBuilder {
    event_without_seq(kind, session).source("urn:test:controller")
}

/// Starts building an event that has no session, such as `agent.presence`.
pub fn agent_event(kind: &str) -> EventBuilder {
    let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
    let members = [
        ("aep", to_json_string("0.1")),
        ("id", to_json_string(&format!("e-{id}"))),
        ("type", to_json_string(kind)),
        ("time", to_json_string("2026-03-01T12:00:00Z")),
        ("source", to_json_string("urn:test:emitter")),
        ("agent", to_json_string("coder")),
    ];
    EventBuilder { members: members.map(|(name, value)| (name.to_owned(), value)).to_vec() }
}

impl EventBuilder {
    pub fn kind(self, kind: &str) -> Self {
        self.string_field("type", kind)
    }

    pub fn id(self, id: &str) -> Self {
        self.string_field("id", id)
    }

    pub fn source(self, source: &str) -> Self {
        self.string_field("source", source)
    }

    pub fn agent(self, agent: &str) -> Self {
        self.string_field("agent", agent)
    }

    pub fn severity(self, severity: &str) -> Self {
        self.string_field("severity", severity)
    }

    pub fn capture(self, capture: &str) -> Self {
        self.string_field("capture", capture)
    }

    pub fn epoch(self, epoch: u64) -> Self {
        self.json_field("epoch", &epoch.to_string())
    }

    /// Sets `data` to raw JSON text.
    pub fn data(self, json: &str) -> Self {
        self.json_field("data", json)
    }

    /// Adds or replaces a member with a string value.
    pub fn string_field(self, name: &str, value: &str) -> Self {
        self.json_field(name, &to_json_string(value))
    }

    /// Adds or replaces a member with raw JSON text.
    pub fn json_field(mut self, name: &str, json: &str) -> Self {
        match self.members.iter_mut().find(|(other, _)| other == name) {
            Some((_, value)) => *value = json.to_owned(),
            None => self.members.push((name.to_owned(), json.to_owned())),
        }
        self
    }

    pub fn without_field(mut self, name: &str) -> Self {
        self.members.retain(|(other, _)| other != name);
        self
    }

    /// Serializes the event without whitespace between its members.
    pub fn build(&self) -> String {
        self.build_with_separators(":", ",")
    }

    /// Serializes the event with `colon` and `comma` as its top-level separators.
    pub fn build_with_separators(&self, colon: &str, comma: &str) -> String {
        let members: Vec<String> =
            self.members.iter().map(|(name, value)| format!("{}{colon}{value}", to_json_string(name))).collect();
        format!("{{{}}}", members.join(comma))
    }
}

fn to_json_string(text: &str) -> String {
    serde_json::to_string(text).unwrap()
}
