//! Event builders for the activity relay's unit tests.

use crate::relay::event::{Event, Fingerprinter, Parser};

/// Calls `inspect` with an event that has these JSON members, plus defaults for `aep`, `id`, `time`, `source` and
/// `agent`.
pub(in crate::relay) fn with_event_from_members<R>(members: &str, inspect: impl FnOnce(Event<'_>) -> R) -> R {
    let mut text = format!("{{{members}");
    for (name, member) in [
        ("aep", r#""aep":"0.1""#),
        ("id", r#""id":"e1""#),
        ("time", r#""time":"2026-01-01T00:00:00Z""#),
        ("source", r#""source":"src""#),
        ("agent", r#""agent":"worker""#),
    ] {
        if !members.contains(&format!("\"{name}\":")) {
            text.push(',');
            text.push_str(member);
        }
    }
    text.push('}');
    with_parsed_event(text.as_bytes(), inspect)
}

/// Parses `text` and calls `inspect` with the event.
pub(in crate::relay) fn with_parsed_event<R>(text: &[u8], inspect: impl FnOnce(Event<'_>) -> R) -> R {
    let mut parser = Parser::new(Fingerprinter::new());
    match parser.parse(text) {
        Ok(event) => inspect(event),
        Err(error) => panic!("{}: {error}", text.escape_ascii()),
    }
}
