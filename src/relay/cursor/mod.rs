//! Stream cursors: one value that says how far a consumer has read every session
//! (`docs/reference/protocol-activity.md` §10).
//!
//! Each owner core numbers its events in order of arrival, and every other core receives them in that order. A cursor
//! is therefore a vector with one arrival number per owner, and the id of the [`CursorTimeline`] that those numbers
//! belong to. A session's entry is that of the core that owned the session when the cursor was made. The cursor can be
//! resumed with any number of cores, as long as the relay can still compute that owner.
//!
//! All owners take their arrival numbers from one sequence, so an event has a higher number than every event that was
//! buffered before it arrived. A cursor with a single entry is therefore valid with any number of cores, and precedes
//! the later events of every session. A consumer that watches one owner gets only that owner's entry ([`CursorScope`]).
//!
//! A client's cursor is parsed (`text.rs`) and checked against this relay's timeline (`timeline.rs`), which gives a
//! [`ResumePoint`]. The cursors that the relay sends come from a [`LiveCursor`]. `numbers.rs` says how their entries
//! relate to arrival numbers, ticks and NATS sequences.

#[cfg(fuzzing)]
pub(super) mod fuzzing;
mod live;
mod numbers;
mod resume_point;
mod text;
mod timeline;

pub(crate) use crate::store::history::OwnerId;
pub(crate) use live::{CursorScope, LiveCursor};
#[cfg(feature = "cluster")]
pub(crate) use numbers::TAG_MIN;
use numbers::{Entry, TaggedId};
pub(crate) use resume_point::{ResumePoint, UncheckedTag};
pub(crate) use text::SPREAD_MAX;
pub(crate) use timeline::{ArchivedProcess, CursorTimeline, stored_range_for_snapshot_arrival};
#[cfg(feature = "cluster")]
pub(crate) use timeline::{CursorTags, StreamAlias};

pub(crate) const CURSOR_RULE: &str =
    "cursor: must be now, start, last-1 to last-1000, or a cursor from an earlier stream or /history";

/// The highest N of `last-N`.
const LAST_EVENTS_MAX: usize = 1000;

/// Where a cursor subscription begins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum CursorStart {
    /// With the next event.
    Now,
    /// With all retained events.
    Start,
    /// With this many of the newest matching events of each session that the filter names.
    Last(usize),
    /// After this cursor.
    After(StreamCursor),
}

impl CursorStart {
    /// Parses a `cursor` parameter. Returns `None` if it is malformed.
    pub(crate) fn parse(text: &[u8]) -> Option<Self> {
        match text {
            b"now" => Some(Self::Now),
            b"start" => Some(Self::Start),
            [b'l', b'a', b's', b't', b'-', digits @ ..] if digits.iter().all(u8::is_ascii_digit) => {
                let count = str::from_utf8(digits).ok()?.parse().ok()?;
                (1..=LAST_EVENTS_MAX).contains(&count).then_some(Self::Last(count))
            }
            _ => StreamCursor::parse(text).map(Self::After),
        }
    }
}

/// A cursor as a client holds it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StreamCursor {
    timeline: TaggedId,
    /// One entry for each owner, or a single one for all sessions.
    entries: Box<[Entry]>,
}

impl StreamCursor {
    /// Returns the size of the entries in bytes.
    pub(crate) fn footprint(&self) -> usize {
        size_of_val(&*self.entries)
    }
}

/// Why a consumer may have missed events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum GapReason {
    /// The events are no longer buffered.
    Evicted,
    /// The cursor is not from this relay's timeline.
    UnknownCursor,
}

impl GapReason {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Evicted => "evicted",
            Self::UnknownCursor => "unknown-cursor",
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::timeline::CursorTags;
    use super::*;
    use crate::engine::service::CoreId;
    use crate::protocol::core_ownership::Owners;

    pub(super) fn test_timeline(id: u64, cores: usize) -> CursorTimeline {
        CursorTimeline::for_process(id, Owners::with_keys(cores, (id, 2)))
    }

    #[test]
    fn a_cursor_takes_at_most_40_bytes_on_two_cores_and_512_on_64() {
        for (cores, bytes_max) in [(2, 40), (64, 512)] {
            let widest = (0..cores).map(|core| if core == 0 { 0 } else { u64::MAX });
            let text = test_timeline(u64::MAX, cores).cursor_after_arrivals(widest).text();
            assert!(text.len() <= bytes_max, "{} bytes on {cores} cores", text.len());
            assert!(text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte)));
        }
    }

    #[test]
    fn a_truncated_or_extended_cursor_is_malformed() {
        let text = test_timeline(7, 4).cursor_after_arrivals([5, 6, 7, 8].into_iter()).text();
        assert!((0..text.len()).all(|len| CursorStart::parse(&text.as_bytes()[..len]).is_none()));
        assert_eq!(CursorStart::parse(format!("{text}AA").as_bytes()), None);
        assert_eq!(CursorStart::parse(format!("cAC{}", "_".repeat(21)).as_bytes()), None, "the base overflows");
    }

    #[test]
    fn a_cursor_has_one_to_seven_base64url_digits_per_entry() {
        let is_valid = |width: char, entry: &str| {
            CursorStart::parse(format!("cA{width}{}{entry}", "A".repeat(19)).as_bytes()).is_some()
        };
        assert!(is_valid('B', "_") && is_valid('H', "Zz09-_A"));
        assert!(!is_valid('A', ""));
        assert!(!is_valid('I', "AAAAAAAA"));
        assert!(!is_valid('B', "+"));
    }

    #[test]
    fn a_line_number_in_an_untagged_cursor_is_not_parsed_as_a_tag() {
        let last_line = (5 << 16) + u64::from(numbers::TAG_MIN - 1);
        let cursor = test_timeline(9, 1).cursor_after_arrivals([last_line].into_iter());
        assert_eq!(StreamCursor::parse(cursor.text().as_bytes()), Some(cursor));
    }

    #[test]
    fn cursor_from_an_earlier_process_resumes_each_session_at_its_former_owners_entry() {
        let earlier = test_timeline(1, 4);
        let other = test_timeline(3, 4);
        let process = ArchivedProcess { id: earlier.id(), owners: earlier.owners, end: 13, is_imported: false };
        let later = test_timeline(2, 3).with_predecessors(vec![process]);
        let point =
            later.resolve_to_resume_point(&earlier.cursor_after_arrivals([10, 11, 12, 13].into_iter())).unwrap();
        for name in ["a", "b", "c", "d", "e"] {
            assert_eq!(point.last_read_arrival(CoreId(0), name), 10 + u64::from(earlier.owners.owner_of(name).0));
        }
        assert!(later.resolve_to_resume_point(&other.initial_cursor()).is_none());
    }

    #[test]
    fn a_single_relay_accepts_only_cursors_with_one_entry_or_one_per_core() {
        let timeline = test_timeline(1, 4);
        let is_accepted = |entries| {
            timeline.resolve_to_resume_point(&timeline.cursor_after_arrivals(std::iter::repeat_n(7, entries))).is_some()
        };
        assert_eq!([1, 2, 4, 5].map(is_accepted), [true, false, true, false]);
    }

    #[test]
    fn an_invalid_tag_rejects_a_cursor_with_a_zero_entry_but_not_the_initial_cursor() {
        let timeline = test_timeline(9, 2).with_tags(CursorTags {
            own: 50_000,
            valid: Vec::new(),
            aliases: BTreeSet::new(),
            unseen: 0,
            unvouched: 0,
        });
        let resolve = |cursor: StreamCursor| {
            timeline.resolve_to_resume_point(&StreamCursor::parse(cursor.text().as_bytes()).unwrap())
        };
        assert!(resolve(timeline.cursor_after_arrivals([0, 1 << 20].into_iter())).is_none(), "the tag is not valid");
        assert!(resolve(timeline.initial_cursor()).is_some());
    }
}
