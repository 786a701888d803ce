//! Decides whether an event is sent with the user's task. The checks are made when the event is sent, because the
//! backlog can outlive both an erasure and the relay at a URL.
//!
//! The relay must hide the task from consumers of metadata. The task's key is named like a child of a sensitive field.
//! aep-relay removes such a key with its field, but the reference relay matches keys exactly.
//!
//! The relay must also still have the event that carried the prompt, which is the task's *origin*. A hook cannot tell
//! an erasure from an eviction, so either ends the task. A stored event names the origin in a member that is not sent.

use std::borrow::Cow;
use std::collections::HashMap;
use std::time::Duration;

use super::event_mapping::{finish_json, read_text_member};
use crate::client::error::LinkError;
use crate::client::event_attributes::EventPosition;
use crate::client::http_client::percent_encode;
use crate::client::relay_link::RelayLink;
use crate::relay::event::Position;
use crate::wire::json::{Kind, ObjectWriter, Value, value_at};

/// Returns the task's key in the payload of an event of this type.
pub(super) fn task_key(event_type: &str) -> Option<&'static str> {
    match event_type {
        "attention.requested" => Some("prompt.task"),
        "run.finished" => Some("summary.task"),
        "run.failed" => Some("error.message.task"),
        _ => None,
    }
}

/// Returns the key of the task's origin in the payload of a stored event.
pub(super) fn origin_key(task_key: &str) -> String {
    format!("{task_key}.origin")
}

/// What a relay says about a task's origin.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OriginState {
    Retained,
    Gone,
    /// The relay has responded, but does not report what it retains.
    NotReported,
    /// The request has failed. The task stays, but this event is sent without it.
    Unknown,
}

/// Asks the relay for the event at `origin`. A token that may only publish can ask too.
///
/// # Errors
/// The relay is slow or limits the rate, so the events should be sent later.
pub(super) fn fetch_origin_state(
    link: &RelayLink,
    session: &str,
    origin: Position,
    timeout: Duration,
) -> Result<OriginState, LinkError> {
    let target = format!("/history?limit=0&session={}&position={origin}", percent_encode(session));
    let page = match link.get_with_timeout(&target, timeout) {
        Ok(page) => page,
        Err(LinkError::Refused(refusal)) if refusal.status == 429 => return Err(LinkError::Refused(refusal)),
        Err(error @ LinkError::Timeout(_)) => return Err(error),
        // A history that cannot be read must not hold up the events.
        Err(LinkError::Refused(_) | LinkError::Failed(_)) => return Ok(OriginState::Unknown),
    };

    Ok(match value_at(page.trim_start(), 0).and_then(|page| page.member("retained")) {
        Some(retained) if retained.kind == Kind::True => OriginState::Retained,
        Some(_) => OriginState::Gone,
        None => OriginState::NotReported,
    })
}

/// The checks of the tasks in the events of one session that are sent together.
pub(super) struct TaskCheck<'a> {
    pub(super) link: &'a RelayLink,
    /// Limits each wait for a response.
    pub(super) timeout: Duration,
    /// The relay's `hello`, if the events are sent on a WebSocket.
    pub(super) relay_hello: Option<&'a str>,
    /// An origin that the relay has just confirmed.
    pub(super) retained: Option<Position>,
    /// Receives the session and the origin of each task that must be forgotten.
    pub(super) on_gone: &'a dyn Fn(&str, Position),
}

impl TaskCheck<'_> {
    /// Returns stored events as they may be sent. Makes no request unless one of them has a task.
    pub(super) fn prepare_events<'e>(&self, events: &[&'e str]) -> Result<Vec<Cow<'e, str>>, LinkError> {
        let mut verdicts = HashMap::new();
        let mut prepared = Vec::new();

        for (index, event) in events.iter().copied().enumerate() {
            let Some(task) = StoredTask::find(event) else {
                prepared.push(Cow::Borrowed(event));
                continue;
            };

            let origin = task.origin();
            let may_send = match verdicts.get(&origin) {
                Some(may_send) => *may_send,
                // The relay cannot have a prompt that is sent together with this event.
                None => {
                    self.may_send_task(&task.session, origin.filter(|origin| !has_position(&events[..index], *origin)))?
                }
            };
            verdicts.insert(origin, may_send);
            prepared.push(Cow::Owned(task.event_to_send(may_send)));
        }
        Ok(prepared)
    }

    fn may_send_task(&self, session: &str, origin: Option<Position>) -> Result<bool, LinkError> {
        let Some(origin) = origin else { return self.is_task_protected() };
        if self.retained == Some(origin) {
            return Ok(true);
        }
        if self.relay_hello.is_some_and(|hello| !protects_tasks(hello)) {
            return Ok(false);
        }

        let fetch = || fetch_origin_state(self.link, session, origin, self.timeout);
        let state = match fetch() {
            // An outage fails the request for discovery too, unless it has just ended.
            Ok(OriginState::Unknown) if self.is_task_protected()? => fetch(),
            state => state,
        };

        match state {
            // Only aep-relay reports this, so the request replaces that for the discovery document.
            Ok(OriginState::Retained) => Ok(true),
            Ok(OriginState::Gone) => {
                (self.on_gone)(session, origin);
                Ok(false)
            }
            Ok(OriginState::NotReported) => self.is_task_protected(),
            Ok(OriginState::Unknown) => Ok(false),
            // A question cannot wait for a later attempt.
            Err(_) if self.relay_hello.is_some() => Ok(false),
            Err(error) => Err(error),
        }
    }

    fn is_task_protected(&self) -> Result<bool, LinkError> {
        if let Some(hello) = self.relay_hello {
            return Ok(protects_tasks(hello));
        }

        // Unlike `/.well-known/aep`, every proxy that serves hooks forwards this path.
        match self.link.get_with_timeout("/events", self.timeout) {
            Ok(document) => Ok(protects_tasks(&document)),
            Err(LinkError::Refused(refusal)) if refusal.is_temporary() => Err(LinkError::Refused(refusal)),
            Err(error @ LinkError::Timeout(_)) => Err(error),
            // A proxy that allows only POST must not hold up the events.
            Err(LinkError::Refused(_) | LinkError::Failed(_)) => Ok(false),
        }
    }
}

/// Returns a stored event without its task, so that sending it causes no check.
pub(super) fn without_task(event: &str) -> String {
    StoredTask::find(event).map_or_else(|| event.to_owned(), |task| task.event_to_send(false))
}

fn has_position(events: &[&str], position: Position) -> bool {
    let mut positions = events.iter().rev().filter_map(|event| EventPosition::read(value_at(event, 0)?));
    positions.any(|found| (found.epoch, found.seq) == (position.epoch, position.seq))
}

/// Returns whether a discovery document or a `hello` is aep-relay's, whose own extension the cursors are.
fn protects_tasks(description: &str) -> bool {
    let path = ["capabilities", "experimental", "cursor", "version"];
    value_at(description.trim_start(), 0)
        .and_then(|root| path.into_iter().try_fold(root, |parent, name| parent.member(name)))
        .is_some()
}

/// A stored event that has a task.
struct StoredTask<'e> {
    event: &'e str,
    session: String,
    data: Value<'e>,
    key: &'static str,
}

impl<'e> StoredTask<'e> {
    fn find(event: &'e str) -> Option<Self> {
        let root = value_at(event, 0)?;
        let key = task_key(&read_text_member(root, "type")?)?;
        let data = root.member("data").filter(|data| data.member(key).is_some())?;
        Some(Self { event, session: read_text_member(root, "session").unwrap_or_default(), data, key })
    }

    fn origin(&self) -> Option<Position> {
        Position::parse(&read_text_member(self.data, &origin_key(self.key))?)
    }

    /// Returns the event without the task's origin, and without the task unless it `keeps_task`.
    fn event_to_send(&self, keeps_task: bool) -> String {
        let origin_key = origin_key(self.key);
        let mut kept = ObjectWriter::default();
        for member in
            self.data.members().filter(|member| member.name != origin_key && (keeps_task || member.name != self.key))
        {
            kept.raw(member.name, member.value.text.as_bytes());
        }

        let mut event = self.event.to_owned();
        event.replace_range(self.data.range(), &finish_json(kept));
        event
    }
}
