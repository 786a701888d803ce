//! Inserts the relay's `delivery` members, such as `mode`, `sequence` and `cursor`, into an event (protocol §3).
//!
//! The position is found once, during parsing. Each delivery then only copies a few slices.

use super::TextRange;
use crate::sessions::delivery_mode::DeliveryMode;
use crate::wire::json::{self, Kind, MemberSpan};

/// The members that a delivery adds to an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DeliveryStamp<'a> {
    /// `delivery.mode`
    pub mode: DeliveryMode,
    /// `delivery.sequence` and `delivery.cursor`, or `None` for an event that is not in the session's log.
    pub place: Option<(u64, &'a str)>,
}

/// The members that an attempt of a tracked delivery adds to an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct AttemptStamp {
    pub(crate) number: u32,
    pub(crate) ack_timeout_ms: u64,
}

/// The ranges of an event's text that a delivery changes, in ascending order.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct DeliveryStampRanges {
    /// A null `delivery` and an adjacent comma, which are omitted.
    dropped: TextRange,
    /// The value of the posted `delivery`, or else the empty range after the last member.
    replaced: TextRange,
    /// The publisher's own `delivery` members, each preceded by a comma.
    kept: TextRange,
}

impl DeliveryStampRanges {
    /// Locates the ranges. `end` is the offset of the closing brace, and `index` is that of `delivery` in `members`.
    pub(super) fn locate_in_members(end: u32, members: &[MemberSpan], index: Option<usize>) -> Self {
        let behind = Self { replaced: TextRange { start: end, end }, ..Self::default() };
        let Some((index, delivery)) = index.and_then(|index| Some((index, members.get(index)?))) else {
            return behind;
        };
        if delivery.kind != Kind::Null {
            return Self { replaced: TextRange::from_member_value(delivery), ..Self::default() };
        }
        let before = index.checked_sub(1).and_then(|before| members.get(before));
        let dropped = match (before, members.get(index + 1)) {
            (Some(before), _) => TextRange { start: before.value_end, end: delivery.value_end },
            (None, next) => {
                TextRange { start: delivery.name_start - 1, end: next.map_or(end, |next| next.name_start - 1) }
            }
        };
        Self { dropped, ..behind }
    }

    /// Sets the text that follows the relay's members.
    pub(super) const fn with_retained_text(self, kept: TextRange) -> Self {
        Self { kept, ..self }
    }

    /// Appends the event, which is the first `json_bytes` of `text`, with the relay's members.
    pub(super) fn write_stamped_event(
        &self,
        out: &mut Vec<u8>,
        text: &str,
        json_bytes: u32,
        stamp: &DeliveryStamp<'_>,
        attempt: Option<AttemptStamp>,
    ) {
        let Self { dropped, replaced, kept } = *self;
        let mut copy = |start, end| out.extend_from_slice(TextRange { start, end }.slice(text).as_bytes());
        copy(0, dropped.start);
        copy(dropped.end, replaced.start);
        if replaced.start == replaced.end {
            out.extend_from_slice(b",\"delivery\":");
        }

        out.extend_from_slice(b"{\"mode\":\"");
        out.extend_from_slice(stamp.mode.wire_name().as_bytes());
        out.push(b'"');
        if let Some((sequence, cursor)) = stamp.place {
            out.extend_from_slice(b",\"sequence\":");
            json::write_number(out, sequence);
            out.extend_from_slice(b",\"cursor\":");
            json::write_string(out, cursor);
        }
        if let Some(AttemptStamp { number, ack_timeout_ms }) = attempt {
            out.extend_from_slice(b",\"attempt\":");
            json::write_number(out, number.into());
            out.extend_from_slice(b",\"ack_timeout_ms\":");
            json::write_number(out, ack_timeout_ms);
        }

        out.extend_from_slice(kept.slice(text).as_bytes());
        out.push(b'}');
        out.extend_from_slice(TextRange { start: replaced.end, end: json_bytes }.slice(text).as_bytes());
    }
}
