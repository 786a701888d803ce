//! Tracks which sessions the phones are watching, as last reported by the relay.
//!
//! The relay does not report that a lease has expired, so the desktop tracks the expiry times itself.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::Value;

/// Returns the base session id, without surrounding whitespace or the `:skills-agent` suffix.
pub fn normalize_session_id(id: &str) -> &str {
    let id = id.trim();
    id.strip_suffix(":skills-agent").unwrap_or(id)
}

#[derive(Debug)]
struct Interest {
    generation: String,
    until: Duration,
}

/// The watched sessions of one desktop.
#[derive(Debug, Default)]
pub struct Interests {
    /// The id of the relay process that sent the updates. An update from a different process resets all state.
    instance: String,
    revision: u64,
    sessions: BTreeMap<String, Interest>,
}

impl Interests {
    /// Applies the payload of `chat:timeline-interest-updated`. Returns the session if its authorization generation has
    /// changed, which invalidates its queued snapshots.
    pub fn apply_update<'a>(&mut self, payload: &'a Value) -> Option<&'a str> {
        let session = payload["appSessionId"].as_str()?;
        let revision = payload["revision"].as_u64()?;
        let instance = payload["relayInstanceId"].as_str()?;
        if instance != self.instance {
            *self = Self { instance: instance.to_owned(), ..Self::default() };
        } else if revision <= self.revision {
            return None;
        }
        self.revision = revision;
        let former = self.sessions.remove(session);
        if payload["active"] == true {
            let generation = payload["authorizationGeneration"].as_str()?.to_owned();
            let until = Duration::from_millis(payload["expiresAt"].as_u64()?);
            self.sessions.insert(session.to_owned(), Interest { generation, until });
        }
        let generation = |interest: &Interest| interest.generation.clone();
        (former.as_ref().map(generation) != self.sessions.get(session).map(generation)).then_some(session)
    }

    /// Returns the generation that a base session's updates must carry, or `None` if no phone watches the session.
    pub fn authorization_generation(&self, now: Duration, session: &str) -> Option<&str> {
        let interest = self.sessions.get(session)?;
        (now < interest.until).then_some(&interest.generation)
    }

    /// Returns the base sessions that have an unexpired lease.
    pub fn watched_sessions(&self, now: Duration) -> Vec<String> {
        let live = self.sessions.iter().filter(|(_, interest)| now < interest.until);
        live.map(|(session, _)| session.clone()).collect()
    }
}
