//! Keeps the user's task from relays that would show it to consumers of metadata.
//!
//! The task's key is named like a child of a sensitive field. aep-relay removes such a key with its field, but the
//! reference relay matches keys exactly. The check is made when an event is sent, because the backlog can outlive the
//! relay at a URL.

use std::borrow::Cow;
use std::time::Duration;

use super::event_mapping::{finish_json, read_text_member};
use crate::client::error::LinkError;
use crate::client::relay_link::RelayLink;
use crate::wire::json::{ObjectWriter, value_at};

/// Returns the task's key in the payload of an event of this type.
pub(super) fn task_key(event_type: &str) -> Option<&'static str> {
    match event_type {
        "attention.requested" => Some("prompt.task"),
        "run.finished" => Some("summary.task"),
        "run.failed" => Some("error.message.task"),
        _ => None,
    }
}

/// Posts lines of events. If one has a task, first asks the relay what it is. `timeout` limits each wait for a response.
pub(super) fn post_events(link: &RelayLink, events: &str, timeout: Duration) -> Result<String, LinkError> {
    let without_tasks = events.split('\n').map(without_task).collect::<Vec<_>>().join("\n");
    let body =
        if without_tasks == events || discover_task_protection(link, timeout)? { events } else { &without_tasks };

    link.publish_with_timeout(body.as_bytes(), "application/x-ndjson", timeout)
}

/// Returns an event as it may be sent on a WebSocket, given the relay's `hello`.
pub(super) fn event_for_socket<'a>(event: &'a str, relay_hello: &str) -> Cow<'a, str> {
    if protects_tasks(relay_hello) { Cow::Borrowed(event) } else { without_task(event) }
}

fn discover_task_protection(link: &RelayLink, timeout: Duration) -> Result<bool, LinkError> {
    // Unlike `/.well-known/aep`, every proxy that serves hooks forwards this path.
    match link.get_with_timeout("/events", timeout) {
        Ok(document) => Ok(protects_tasks(&document)),
        Err(LinkError::Refused(refusal)) if refusal.is_temporary() => Err(LinkError::Refused(refusal)),
        Err(error @ LinkError::Timeout(_)) => Err(error),
        // A proxy that allows only POST must not hold up the events.
        Err(LinkError::Refused(_) | LinkError::Failed(_)) => Ok(false),
    }
}

/// Returns whether a discovery document or a `hello` is aep-relay's, whose own extension the cursors are.
fn protects_tasks(description: &str) -> bool {
    let path = ["capabilities", "experimental", "cursor", "version"];
    value_at(description.trim_start(), 0)
        .and_then(|root| path.into_iter().try_fold(root, |parent, name| parent.member(name)))
        .is_some()
}

fn without_task(event: &str) -> Cow<'_, str> {
    remove_task(event).map_or(Cow::Borrowed(event), Cow::Owned)
}

/// Returns an event without its task, or `None` if it has none.
fn remove_task(event: &str) -> Option<String> {
    let root = value_at(event, 0)?;
    let key = task_key(&read_text_member(root, "type")?)?;
    let data = root.member("data").filter(|data| data.member(key).is_some())?;

    let mut kept = ObjectWriter::default();
    for member in data.members().filter(|member| member.name != key) {
        kept.raw(member.name, member.value.text.as_bytes());
    }

    let mut event = event.to_owned();
    event.replace_range(data.range(), &finish_json(kept));
    Some(event)
}
