//! Asks a relay whether a token may publish a hook's events, without publishing any.
//!
//! The relay checks a batch line by line, reports the first error, and then discards the whole batch. A sample event
//! followed by an invalid line therefore gets 403 if the token may not publish the sample, and 400 if it may.

use std::sync::mpsc;
use std::time::Duration;
use std::{io, thread};

use uuid::Uuid;

use super::content_filter::ContentPolicy;
use super::event_mapping::finish_json;
use super::{host_and_branch, session, task_privacy};
use crate::cli::HookCommand;
use crate::client::error::LinkError;
use crate::client::event_builder;
use crate::client::relay_access::RelayAccess;
use crate::client::relay_link::RelayLink;
use crate::ops::auth::Token;
use crate::ops::config::Config;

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
    /// Another cell owns the hooks' sessions or the URL's key. Holds the relay's refusal.
    WrongCell(String),
    /// The relay gave no usable response, for this reason.
    Unknown(String),
}

/// Checks `token` against the command's relay. `hello` is the first frame of a connection that receives answers.
pub(super) fn check_token(
    command: &HookCommand,
    config: &Config,
    token: Option<&Token>,
    hello: String,
) -> io::Result<TokenVerdict> {
    let link = RelayLink::new(RelayAccess::with_token(&command.url, token, config));
    let owned = command.clone();
    let policy = ContentPolicy::new(command, config);
    let is_token_given = config.token.is_some();
    let (sender, verdict) = mpsc::channel();
    thread::Builder::new().name("probe".to_owned()).spawn(move || {
        let post = |body: &str| link.publish(body.as_bytes(), "application/x-ndjson");
        let probe = TokenProbe { post: &post, command: &owned, policy: &policy };
        let verdict = probe.run(&link, &hello).unwrap_or_else(|error| verdict_from_error(error, is_token_given));
        let _too_late = sender.send(verdict);
    })?;
    let verdict = verdict.recv_timeout(CHECK_TIME.max(command.timeout));
    Ok(verdict.unwrap_or_else(|_| TokenVerdict::Unknown(format!("{} did not respond in time", command.url))))
}

/// Judges a failed probe. A 401 or 403 stops an installation with a given token, whichever server has sent it.
fn verdict_from_error(error: LinkError, is_token_given: bool) -> TokenVerdict {
    match &error {
        LinkError::Refused(refusal) if refusal.is_wrong_cell() => TokenVerdict::WrongCell(refusal.to_string()),
        LinkError::Refused(refusal) if matches!(refusal.status, 401 | 403) && refusal.is_from_relay() => {
            TokenVerdict::Refused(format!("refuses the token: {refusal}"))
        }
        LinkError::Refused(refusal) if matches!(refusal.status, 401 | 403) && is_token_given => {
            TokenVerdict::Refused(format!("refuses the hooks' requests with {refusal}"))
        }
        LinkError::Refused(refusal) if matches!(refusal.status, 401 | 403) => {
            TokenVerdict::Unknown(format!("the hooks cannot publish yet, because their requests get {refusal}"))
        }
        _ => TokenVerdict::Unknown(error.to_string()),
    }
}

/// Posts lines of events to the relay.
pub(super) type PostEvents<'a> = dyn Fn(&str) -> Result<String, LinkError> + 'a;

pub(super) struct TokenProbe<'a> {
    pub(super) post: &'a PostEvents<'a>,
    pub(super) command: &'a HookCommand,
    pub(super) policy: &'a ContentPolicy,
}

impl TokenProbe<'_> {
    /// Returns whether the relay would accept `event` or any of the samples in `session`.
    pub(super) fn may_publish_in_session(&self, session: &str, event: &str) -> Result<bool, LinkError> {
        let session = if session.is_empty() { self.new_session_name() } else { session.to_owned() };
        // The task's prompt may still be in the backlog, and a check would take it for erased.
        let event = task_privacy::without_task(event);

        for line in SAMPLE_TYPES.iter().map(|kind| self.sample_event(kind, &session)).chain([event]) {
            match self.post_invalid_batch(&line) {
                Ok(()) => return Ok(true),
                Err(LinkError::Refused(refusal)) if matches!(refusal.status, 400 | 403 | 413) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(false)
    }

    fn new_session_name(&self) -> String {
        format!("{}{}", self.command.session_prefix, Uuid::now_v7())
    }

    fn run(&self, link: &RelayLink, hello: &str) -> Result<TokenVerdict, LinkError> {
        let session = self.new_session_name();
        let mut refused = Vec::new();
        let mut foreign_refusal = None;
        for kind in SAMPLE_TYPES {
            match self.post_invalid_batch(&self.sample_event(kind, &session)) {
                Err(LinkError::Refused(refusal)) if refusal.status == 403 => {
                    refused.push(kind);
                    if !refusal.is_from_relay() {
                        foreign_refusal = Some(refusal);
                    }
                }
                result => result?,
            }
        }

        if refused.len() == SAMPLE_TYPES.len() {
            if let Some(refusal) = foreign_refusal {
                return Err(LinkError::Refused(refusal));
            }
            return Ok(TokenVerdict::Refused(format!(
                "does not let the token publish the events of {} in a session named {session}. If its publish grant \
                 has a session such as \"pay-*\", pass --session-prefix pay-",
                self.command.agent.name()
            )));
        }

        let mut limitations = Vec::new();
        if !refused.is_empty() {
            let types = refused.join(", ");
            limitations.push(match foreign_refusal {
                Some(refusal) => format!("events of type {types} will be lost, because they get {refusal}"),
                None => format!("the token may not publish {types}, so such events will be lost"),
            });
        }
        match link.open_websocket_with_hello(hello) {
            Ok(socket) => socket.close(self.command.timeout),
            Err(error) => limitations.push(format!("questions need a WebSocket, which failed: {error}")),
        }

        Ok(TokenVerdict::Accepted(limitations))
    }

    /// Posts `first_line` and an invalid line, which the relay must refuse. Any other response is an error.
    fn post_invalid_batch(&self, first_line: &str) -> Result<(), LinkError> {
        match (self.post)(&format!("{first_line}\n{INVALID_LINE}")) {
            Err(LinkError::Refused(refusal)) if refusal.code == "invalid-json" => Ok(()),
            Err(error) => Err(error),
            Ok(_) => Err(LinkError::Failed(format!("{} does not respond like a relay", self.command.url))),
        }
    }

    /// Returns an event with the attributes that a hook gives to its type.
    fn sample_event(&self, kind: &str, session: &str) -> String {
        let is_about_question = kind.starts_with("attention.") || kind.starts_with("control.");
        let filter = if is_about_question { self.policy.question_filter() } else { self.policy.event_filter() };
        let id = Uuid::now_v7().to_string();
        let source = host_and_branch::event_source(self.command);
        let mut event = event_builder::begin_event_with_id(&id, kind, &source, self.command.agent.name());
        event.string("session", session);
        event.number("seq", 0);
        event.optional("severity", session::event_severity(kind));
        event.string("capture", filter.level.as_str());
        finish_json(event)
    }
}
