//! Asks a relay whether a token may publish a hook's events, without publishing any.
//!
//! The relay checks a batch line by line, reports the first error, and then discards the whole batch. A sample event
//! followed by an invalid line therefore gets 403 if the token may not publish the sample, and 400 if it may.

use std::sync::mpsc;
use std::time::Duration;
use std::{io, thread};

use uuid::Uuid;

use super::content::ContentPolicy;
use super::mapping::json;
use super::{listener, origin, session};
use crate::commands::client::compose;
use crate::commands::client::error::LinkError;
use crate::commands::client::link::RelayLink;
use crate::ops::auth::Token;
use crate::ops::config::{Config, HookCommand};

/// How long the check waits for the relay, unless `--timeout` is longer.
const CHECK_TIME: Duration = Duration::from_secs(10);
/// The reference relay keeps the events before an invalid event, but none if a line is not JSON.
const INVALID_LINE: &str = "{";
/// One type of each category that every session with a question publishes.
const SAMPLE_TYPES: [&str; 5] =
    ["session.started", "run.started", "tool.requested", "attention.requested", "control.accepted"];

pub(super) enum TokenVerdict {
    /// The token may publish. Holds a description of each thing that will not work.
    Accepted(Vec<String>),
    /// Holds the rest of a sentence that begins with the relay's URL.
    Refused(String),
    /// The relay gave no usable response, for this reason.
    Unknown(String),
}

/// Checks `token` against the command's relay.
pub(super) fn check_token(command: &HookCommand, config: &Config, token: Option<&Token>) -> io::Result<TokenVerdict> {
    let probe = TokenProbe {
        link: RelayLink::new(&command.url, token, config.tls.ca.as_deref()),
        command: command.clone(),
        policy: ContentPolicy::new(command, config),
    };
    let (sender, verdict) = mpsc::channel();
    thread::Builder::new().name("probe".to_owned()).spawn(move || {
        let _too_late = sender.send(probe.run().unwrap_or_else(verdict_for));
    })?;
    let verdict = verdict.recv_timeout(CHECK_TIME.max(command.timeout));
    Ok(verdict.unwrap_or_else(|_| TokenVerdict::Unknown(format!("{} did not respond in time", command.url))))
}

fn verdict_for(error: LinkError) -> TokenVerdict {
    match error {
        LinkError::Refused(refusal) if matches!(refusal.status, 401 | 403) => {
            TokenVerdict::Refused(format!("refuses the token: {refusal}"))
        }
        error => TokenVerdict::Unknown(error.to_string()),
    }
}

struct TokenProbe {
    link: RelayLink,
    command: HookCommand,
    policy: ContentPolicy,
}

impl TokenProbe {
    fn run(&self) -> Result<TokenVerdict, LinkError> {
        let session = format!("{}{}", self.command.session_prefix, Uuid::now_v7());
        let mut refused = Vec::new();
        for kind in SAMPLE_TYPES {
            match self.post_invalid_batch(&self.sample(kind, &session)) {
                Err(LinkError::Refused(refusal)) if refusal.status == 403 => refused.push(kind),
                result => result?,
            }
        }
        if refused.len() == SAMPLE_TYPES.len() {
            return Ok(TokenVerdict::Refused(format!(
                "does not let the token publish the events of {} in a session named {session}. If its publish grant \
                 has a session such as \"pay-*\", pass --session-prefix pay-",
                self.command.agent.name()
            )));
        }
        let mut limitations = Vec::new();
        if !refused.is_empty() {
            let types = refused.join(", ");
            limitations.push(format!("the token may not publish {types}, so such events will be lost"));
        }
        match self.link.socket_with(&listener::hello(self.command.agent, "install")) {
            Ok(socket) => socket.close(self.command.timeout),
            Err(error) => limitations.push(format!("questions need a WebSocket, which failed: {error}")),
        }
        Ok(TokenVerdict::Accepted(limitations))
    }

    /// Posts `first_line` and an invalid line, which the relay must refuse. Any other response is an error.
    fn post_invalid_batch(&self, first_line: &str) -> Result<(), LinkError> {
        match self.link.publish(format!("{first_line}\n{INVALID_LINE}").as_bytes(), "application/x-ndjson") {
            Err(LinkError::Refused(refusal)) if refusal.code == "invalid-json" => Ok(()),
            Err(error) => Err(error),
            Ok(_) => Err(LinkError::Failed(format!("{} does not respond like a relay", self.command.url))),
        }
    }

    /// Returns an event with the attributes that a hook gives to its type.
    fn sample(&self, kind: &str, session: &str) -> String {
        let is_about_question = kind.starts_with("attention.") || kind.starts_with("control.");
        let filter = if is_about_question { self.policy.questions() } else { self.policy.events() };
        let (id, source) = (Uuid::now_v7().to_string(), origin::source(&self.command));
        let mut event = compose::begin_with_id(&id, kind, &source, self.command.agent.name());
        event.string("session", session);
        event.number("seq", 0);
        event.optional("severity", session::severity(kind));
        event.string("capture", filter.level.as_str());
        json(event)
    }
}
