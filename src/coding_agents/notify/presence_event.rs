//! The event by which a hook reports whether the user has reacted to a question at the desk.

use super::alert::{parse_zoned_time_ms, string_attribute};
use crate::client::event_attributes::{EventAttributes, EventPosition};
use crate::wire::json::Kind;

pub(super) struct Presence {
    pub(super) session: String,
    /// The id of the question.
    pub(super) question: String,
    pub(super) position: EventPosition,
    /// The event's `time`, if that is a Unix time or has a zone.
    pub(super) time_ms: Option<u64>,
    pub(super) is_at_desk: bool,
}

impl Presence {
    /// Reads an event of the type `PRESENCE`. Returns `None` unless it has a position and a boolean `at_desk`.
    pub(super) fn parse_event(text: &str) -> Option<Self> {
        let attrs = EventAttributes::read(text);
        let at_desk = attrs.data?.member("at_desk").filter(|value| matches!(value.kind, Kind::True | Kind::False))?;
        Some(Self {
            session: attrs.session.into_owned(),
            question: string_attribute(text, "subject"),
            position: attrs.position?,
            time_ms: parse_zoned_time_ms(&attrs.time),
            is_at_desk: at_desk.kind == Kind::True,
        })
    }
}
