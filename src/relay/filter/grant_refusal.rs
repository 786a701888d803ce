//! Explains why a token's grants do not allow an event or a command.
//!
//! An explanation names attributes from the sender's own grants, and never the values that a grant allows.
//!
//! It is the `detail` of a 403 and of a WebSocket's `unauthorized`. If the grant has several entries, it names the
//! attributes of the first entry with the fewest failures. A rule on `epoch` also fails for any event that only lenient
//! validation accepts.

use super::grants::{ANSWER_TYPE, ActivityGrants, GrantEntry, GrantList};
use super::{Filter, contains_text};
use crate::base::excerpt::excerpt;
use crate::relay::event::Event;

const EVENT_REFUSED: &str = "the token does not have permission to publish this event";
const COMMAND_REFUSED: &str = "the token does not have permission to send this command";
const DISMISSAL_REFUSED: &str =
    "a dismissal needs permission to answer the question, and may have no other extension attribute";

/// Explains why [`ActivityGrants::may_publish`] has refused an event.
#[cold]
pub(crate) fn publish_refusal_detail(grants: &ActivityGrants, event: &Event<'_>) -> String {
    if event.is_dismissal() {
        return explain(DISMISSAL_REFUSED, "command", &grants.command, event, ANSWER_TYPE);
    }

    // The `publish` grant is not enough for an unknown `control.*` type.
    let (name, grant) =
        if grants.publish.allows_event(event) { ("command", &grants.command) } else { ("publish", &grants.publish) };
    explain(EVENT_REFUSED, name, grant, event, event.kind())
}

/// Explains why the `command` grant does not allow a command.
#[cold]
pub(crate) fn command_refusal_detail(grants: &ActivityGrants, command: &Event<'_>) -> String {
    explain(COMMAND_REFUSED, "command", &grants.command, command, command.kind())
}

/// Appends to `refusal` the attributes that fail in the grant's closest entry. The event counts as of type `kind`.
fn explain(refusal: &str, name: &str, grant: &GrantList, event: &Event<'_>, kind: &str) -> String {
    let closest = grant.entries().iter().min_by_key(|entry| failed_attributes(entry, event, kind).count());
    let Some(closest) = closest else {
        return format!("{refusal}: the token has no {name} grant");
    };

    let failed: Vec<&str> = failed_attributes(closest, event, kind).collect();
    if failed.is_empty() {
        return refusal.to_owned();
    }

    format!("{refusal}: the {name} grant does not match its {}", excerpt(&failed.join(", ")))
}

/// Returns the names of the attributes whose rules in `entry` the event does not satisfy.
fn failed_attributes<'a>(entry: &'a GrantEntry, event: &'a Event<'_>, kind: &str) -> impl Iterator<Item = &'a str> {
    // This pattern has no `..`, so that a new rule cannot go unexplained. A grant's own filter has no `grants`.
    let Filter { severities, captures, epochs, kinds, texts, extensions, grants: _, uniform_grant: _ } = &entry.filter;

    let fixed = [
        ("session", entry.sessions.as_ref().is_none_or(|any| event.session().is_some_and(|name| any.contains(name)))),
        ("type", kinds.as_ref().is_none_or(|any| any.contains(kind))),
        ("severity", *severities & 1 << event.severity() as u8 != 0),
        ("capture", *captures & 1 << event.capture() as u8 != 0),
        ("epoch", epochs.as_ref().is_none_or(|any| event.is_strictly_valid() && any.contains(&event.epoch()))),
    ];
    let texts = texts.iter().map(|(attribute, any)| {
        (attribute.as_str(), event.attribute(*attribute).is_some_and(|value| contains_text(any, value)))
    });
    let extensions =
        extensions.iter().map(|(name, any)| (&**name, event.extension(name).is_some_and(|value| any.contains(value))));

    fixed.into_iter().chain(texts).chain(extensions).filter(|(_, is_met)| !is_met).map(|(name, _)| name)
}
