//! Names the right spelling of the members that a subscription request has misspelled or misplaced (protocol §4).
//!
//! Such members stay ignored, because clients may use them for their own purposes. Only a mistaken `delivery_mode`
//! fails the request, because the subscription would lose events that its client expects to be retried.

use crate::sessions::delivery_mode::DeliveryMode;
use crate::sessions::event::SessionEvent;
use crate::wire::json::{Value, value_at};

/// The payload's members, each with the other names that clients are likely to try.
const MEMBERS: [(&str, &[&str]); 14] = [
    ("types", &["event_type", "event"]),
    ("source", &[]),
    ("target", &[]),
    ("topic", &[]),
    ("session_id", &["session"]),
    ("conversation_id", &["conversation"]),
    ("task_id", &["task"]),
    ("delivery_mode", &[]),
    ("queue", &["queue_name", "queue_group", "group"]),
    ("from_cursor", &["cursor", "from", "since"]),
    ("prefetch", &["prefetch_count"]),
    ("max_in_flight", &["in_flight"]),
    ("distribution", &["shared"]),
    ("ack_timeout_ms", &["ack_timeout", "timeout_ms"]),
];
/// These describe the request itself when they are in its envelope.
const ENVELOPE_MEMBERS: [&str; 8] =
    ["type", "source", "target", "topic", "session_id", "conversation_id", "task_id", "payload"];
/// The objects in which clients are likely to nest members.
const WRAPPERS: [&str; 5] = ["filter", "options", "delivery", "retry", "subscription"];
/// Larger requests get no warnings, and longer paths are not examined. This bounds the work and the reply's size.
const REQUEST_BYTES_MAX: usize = 2 * super::FILTER_BYTES_MAX;
const PATH_BYTES_MAX: usize = 64;

/// An ignored member.
struct Mistake<'a> {
    path: String,
    value: Value<'a>,
    /// The payload's member that the client probably meant.
    meant: &'static str,
}

/// Returns a warning for each member that a request probably meant to set, but does not.
pub(super) fn warnings_for_request(request: &SessionEvent) -> Vec<String> {
    let warning = |Mistake { path, meant, .. }| format!("the subscription ignores {path}; use payload.{meant}");
    find_mistakes(request).into_iter().map(warning).collect()
}

/// Returns the path of a member that stands in for `delivery_mode`, unless it asks for the default.
pub(super) fn misplaced_delivery_mode(request: &SessionEvent) -> Option<String> {
    let mistake = find_mistakes(request).into_iter().find(|mistake| mistake.meant == "delivery_mode")?;
    let is_default =
        mistake.value.string().is_some_and(|mode| is_spelled_like(&mode, DeliveryMode::BestEffort.wire_name()));
    (!is_default).then_some(mistake.path)
}

fn find_mistakes(request: &SessionEvent) -> Vec<Mistake<'_>> {
    if request.json().len() > REQUEST_BYTES_MAX {
        return Vec::new();
    }

    let payload = request.payload();
    let mut mistakes = Vec::new();
    for member in payload.members() {
        if MEMBERS.iter().all(|(known, _)| *known != member.name) {
            collect_mistakes("payload.", member.name, member.value, &mut mistakes);
        }
    }
    for member in value_at(request.json(), 0).iter().flat_map(Value::members) {
        if !ENVELOPE_MEMBERS.contains(&member.name) {
            collect_mistakes("", member.name, member.value, &mut mistakes);
        }
    }

    mistakes.retain(|mistake| payload.non_null_member(mistake.meant).is_none());
    mistakes
}

/// Adds the path of an ignored member, or of those inside it, with the member that was meant. Each is added once.
fn collect_mistakes<'a>(parent: &str, name: &str, value: Value<'a>, mistakes: &mut Vec<Mistake<'a>>) {
    if parent.len() + name.len() > PATH_BYTES_MAX || value.text == "null" {
        return;
    }

    if let Some(meant) = intended_member(name, value) {
        if mistakes.iter().all(|earlier| earlier.meant != meant) {
            mistakes.push(Mistake { path: format!("{parent}{name}"), value, meant });
        }
    } else if WRAPPERS.iter().any(|wrapper| is_spelled_like(name, wrapper)) {
        let parent = format!("{parent}{name}.");
        value.members().for_each(|member| collect_mistakes(&parent, member.name, member.value, mistakes));
    }
}

fn intended_member(name: &str, value: Value<'_>) -> Option<&'static str> {
    // The name of a tracked mode shows the intent, whatever the member is called.
    if let Some(text) = value.string()
        && DeliveryMode::ALL.iter().any(|mode| mode.is_tracked() && is_spelled_like(&text, mode.wire_name()))
    {
        return Some("delivery_mode");
    }

    let is_meant = |known: &&str| is_spelled_like(name, known);
    MEMBERS.iter().find(|(known, others)| is_meant(known) || others.iter().any(is_meant)).map(|(known, _)| *known)
}

/// Compares two names, ignoring case, separators and a plural ending.
fn is_spelled_like(one: &str, other: &str) -> bool {
    fn letters(name: &str) -> impl Iterator<Item = u8> {
        let singular = name.strip_suffix(['s', 'S']).unwrap_or(name);
        singular.bytes().filter(u8::is_ascii_alphanumeric).map(|letter| letter.to_ascii_lowercase())
    }
    letters(one).eq(letters(other))
}
