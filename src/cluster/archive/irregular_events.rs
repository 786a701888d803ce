//! Reconstructs the highest position that a session had before an event, without an entry for each event.
//!
//! For the oldest retained event, that is the highest position that has expired. For an event without a position, it is
//! the place where the event sorts.
//!
//! A regular event implies the result: `seq` 5 came after 4. Only the others are noted, which are jumps, late events
//! and events without a position. Consecutive ones that would get the same note share the first.
//!
//! ```text
//! seq, in order of arrival   0   1   7   8   3   4   9
//! noted                              1       8
//! highest position before    -   0   1   7   8   8   8
//! ```
//!
//! If 0 and 1 expire, a resume from 1 has missed nothing, although the oldest retained event is 7.

use serde::{Deserialize, Serialize};

use crate::relay::event::Position;
use crate::relay::mail::read_progress::ResumePosition;

/// Above this many notes for a session, the older half is dropped.
const NOTED_EVENTS_MAX: usize = 4096;
/// With this many notes, further jumps in `seq` are not noted. Their expiry can then cause a needless notice.
const NOTED_JUMPS_MAX: usize = 64;

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct IrregularEvent {
    arrival: u64,
    highest_before: Option<Position>,
    /// Whether the event has a position.
    is_sequenced: bool,
}

#[derive(Debug, Default, Clone, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct IrregularEvents {
    /// In order of arrival.
    notes: Vec<IrregularEvent>,
}

impl IrregularEvents {
    pub(super) fn note_if_irregular(
        &mut self,
        position: Option<Position>,
        arrival: u64,
        highest_before: Option<Position>,
    ) {
        let is_sequenced = position.is_some();
        let needs_note = match position {
            Some(position) if Some(position) > highest_before => {
                let is_jump = preceding_position(position) != highest_before;
                is_jump && self.notes.len() < NOTED_JUMPS_MAX
            }
            // The event is late or has no position.
            _ => self
                .notes
                .last()
                .is_none_or(|last| last.highest_before != highest_before || last.is_sequenced != is_sequenced),
        };
        if needs_note {
            self.notes.push(IrregularEvent { arrival, highest_before, is_sequenced });
        }
    }

    /// Returns the session's highest position before the event with this position and arrival number, or a bound on it.
    pub(super) fn highest_position_before(&self, position: Option<Position>, arrival: u64) -> Option<Position> {
        match self.notes_up_to(arrival).last() {
            Some(own) if own.arrival == arrival => own.highest_before,
            Some(earlier) => position.and_then(preceding_position).max(earlier.highest_before),
            None => position.and_then(preceding_position),
        }
    }

    /// Returns whether an event without a position, which sorts after `position`, arrived at or before `floor`. A
    /// resume from `position` needs that event.
    pub(super) fn has_expired_unsequenced_event_after(&self, position: Option<Position>, floor: u64) -> bool {
        let mut expired = self.notes.iter().take_while(|event| event.arrival <= floor);
        expired.any(|event| !event.is_sequenced && event.highest_before >= position)
    }

    pub(super) fn has_unsequenced_event(&self) -> bool {
        self.notes.iter().any(|event| !event.is_sequenced)
    }

    /// Frees the notes up to the arrival number `floor`, except for the last two.
    pub(super) fn drop_expired(&mut self, floor: u64) {
        // The last event without a position may be followed by a late one, and both still matter.
        let count = self.notes_up_to(floor).len().saturating_sub(2);
        self.notes.drain(..count);
    }

    pub(super) fn trim_to_limit(&mut self) {
        if self.notes.len() > NOTED_EVENTS_MAX {
            self.notes = self.notes.split_off(self.notes.len() - NOTED_EVENTS_MAX / 2);
        }
    }

    pub(super) fn used_bytes(&self) -> usize {
        size_of_val(&self.notes[..])
    }

    fn notes_up_to(&self, arrival: u64) -> &[IrregularEvent] {
        &self.notes[..self.notes.partition_point(|event| event.arrival <= arrival)]
    }
}

/// Returns the highest possible position below this one, if there is any.
pub(super) fn preceding_position(Position { epoch, seq }: Position) -> Option<Position> {
    seq.checked_sub(1).map(|seq| Position { epoch, seq }).or_else(|| ResumePosition::position_before_epoch(epoch))
}
