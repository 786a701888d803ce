//! Builds the events of scripted scenarios.

use serde_json::{Value, json};

/// An event that is padded to an exact size, by default 900 bytes.
pub(super) struct TestEvent {
    members: Value,
    bytes: usize,
}

/// Returns an event that may be dropped. Its id is the session's first letter, followed by `seq`.
pub(super) fn info(session: &str, seq: u64) -> TestEvent {
    let members = json!({
        "aep": "0.1", "id": format!("{}{seq}", &session[..1]), "type": "progress.step", "severity": "info",
        "time": "2026-01-01T00:00:00Z", "source": "x", "agent": "a", "session": session, "seq": seq, "pad": "",
    });
    TestEvent { members, bytes: 900 }
}

/// Returns an event like [`info`] that must not be dropped.
pub(super) fn notice(session: &str, seq: u64) -> TestEvent {
    info(session, seq).with("severity", "notice")
}

impl TestEvent {
    pub(super) fn with(mut self, name: &str, value: impl Into<Value>) -> Self {
        self.members[name] = value.into();
        self
    }

    /// Sets the size. An event is not padded if it is larger already.
    pub(super) fn sized(self, bytes: usize) -> Self {
        Self { bytes, ..self }
    }

    pub(super) fn without_position(self) -> Self {
        self.with("type", "attention.routed").without("seq")
    }

    pub(super) fn without_session(self) -> Self {
        self.with("type", "agent.online").without("seq").without("session")
    }

    pub(super) fn into_command(self) -> Self {
        self.with("type", "control.cancel").without("seq")
    }

    fn without(mut self, name: &str) -> Self {
        self.members.as_object_mut().unwrap().remove(name);
        self
    }

    pub(super) fn to_json(&self) -> String {
        let mut members = self.members.clone();
        members["pad"] = "x".repeat(self.bytes.saturating_sub(self.members.to_string().len())).into();
        members.to_string()
    }
}
