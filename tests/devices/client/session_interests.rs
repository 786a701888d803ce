//! Which sessions are on a phone's screen, as the relay last told the desktop.
//!
//! Nobody tells when that ends by itself: the desktop keeps the deadline.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::Value;

/// The session behind an id that a client wrote.
pub fn normalize_session_id(id: &str) -> &str {
    let id = id.trim();
    id.strip_suffix(":skills-agent").unwrap_or(id)
}

#[derive(Debug)]
struct Interest {
    generation: String,
    until: Duration,
}

/// All of a desktop's sessions that somebody watches.
#[derive(Debug, Default)]
pub struct Interests {
    /// What was told is void when another process of the relay tells.
    instance: String,
    revision: u64,
    sessions: BTreeMap<String, Interest>,
}

impl Interests {
    /// Takes the payload of `chat:timeline-interest-updated`. Answers the session if what was made for it until now is
    /// void: its generation is another.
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

    /// What an update of this base session has to carry now; nothing if nobody watches it.
    pub fn authorization_generation(&self, now: Duration, session: &str) -> Option<&str> {
        let interest = self.sessions.get(session)?;
        (now < interest.until).then_some(&interest.generation)
    }

    /// The base sessions that somebody watches now.
    pub fn watched_sessions(&self, now: Duration) -> Vec<String> {
        let live = self.sessions.iter().filter(|(_, interest)| now < interest.until);
        live.map(|(session, _)| session.clone()).collect()
    }
}
