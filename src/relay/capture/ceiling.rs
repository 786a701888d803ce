//! Decides whether an event is lowered for a client, and to which level (docs/reference/protocol-activity.md §5).
//!
//! A ceiling that the client asks for trusts the event's `capture` label, and so does a grant of `redacted` or `full`.
//! A grant of `none` or `metadata` does not, because publishers label content `metadata` by default.

use super::allowed_fields::allowed_fields;
use super::sensitive_fields::sensitive_fields;
use crate::relay::event::{Capture, Event};

/// The limits on the content of one event for one client. A greater value has a level at least as high.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Ceiling {
    /// The lower of the requested and the granted level.
    level: Capture,
    granted: Capture,
}

impl Ceiling {
    /// Combines a requested level with the highest level that the client's grants allow for the event.
    #[inline]
    pub(crate) fn new(asked: Capture, granted: Capture) -> Self {
        Self { level: asked.min(granted), granted }
    }

    /// Returns the ceiling of a client whose grants do not limit content.
    #[inline]
    pub(crate) fn asked(level: Capture) -> Self {
        Self { level, granted: Capture::Full }
    }

    #[inline]
    pub(crate) fn level(self) -> Capture {
        self.level
    }

    /// Returns the level to which the grant limits an event whose label is within the ceiling, if the grant does so.
    #[inline]
    pub(crate) fn level_despite_label(self, label: Capture) -> Option<Capture> {
        (!trusts_labels(self.granted) && label <= self.level).then_some(self.granted)
    }

    /// Returns the level to which `event` must be lowered, or `None` if it is delivered as received.
    #[inline]
    pub(crate) fn lowered_level(self, event: &Event<'_>) -> Option<Capture> {
        if event.capture() > self.level {
            // A relay cannot guarantee that text is redacted, so `full` under a `redacted` ceiling becomes `metadata`.
            return Some(self.level.min(Capture::Metadata));
        }

        self.level_despite_label(event.capture()).filter(|level| *level == Capture::None || may_have_content(event))
    }
}

/// Returns whether a grant of this level lets an event pass unchanged if its label is within that level.
#[inline]
pub(crate) fn trusts_labels(granted: Capture) -> bool {
    granted > Capture::Metadata
}

/// Returns whether the event's type has a schema or an allow-list, and lowering to `metadata` could change the event.
#[inline(never)]
fn may_have_content(event: &Event<'_>) -> bool {
    match sensitive_fields(event.kind()) {
        Some(fields) => !fields.is_empty() || !event.is_strictly_valid(),
        None => allowed_fields(event.kind()).is_some(),
    }
}
