//! Finds where the records that NATS has lost may belong in a session's part.
//!
//! A lost record can have held any position, or events without one, so consecutive positions do not prove a part
//! complete. Only its *tail* is trusted: the new events that arrived after the last hole, from the position of the
//! first of them on. A resume that may need any other event gets a notice. With `X` for a lost record:
//!
//! ```text
//! seq, in order of arrival   tail   a resume gets a notice from below
//! 0 1 X 3 4                  3 4    3
//! 0 1 X 2 3                  2 3    2
//! 0 X 2 1 3                  2 3    1
//! ```

use super::catalog_session::CatalogSession;
use super::chunk::{ChunkEvent, Hole, PartLosses, StreamChunk};
use super::irregular_events::preceding_position;
use crate::relay::buffer::EventSortKey;
use crate::relay::event::Position;

/// Records the losses of a part whose events are still in order of arrival, and drops the events that no read may get.
/// The part begins after the arrival number `after`, and the feed began again at `gap`.
pub(super) fn locate_losses(part: &mut StreamChunk, session: Option<&CatalogSession>, after: u64, gap: u64) {
    let is_duplicate = |event: &ChunkEvent| session.is_some_and(|session| session.is_duplicate(event.key.arrival()));
    let mut losses = PartLosses { holes: place_holes(part), ..PartLosses::default() };
    let start = session.and_then(|session| session.unexpired_parts(after)[0].position);
    // The gap can also lie between two parts.
    let spans_gap = session.is_some_and(|session| session.first_known_arrival() < gap);
    check_positions_up_to_gap(start.filter(|_| spans_gap).and_then(preceding_position), &part.events, gap, &mut losses);

    let last_hole = part.holes.last().copied();
    let follows_holes = |event: &ChunkEvent| Some(event.key.arrival()) > last_hole;
    let first = part.events.iter().filter(|event| follows_holes(event)).find_map(|event| event.position);
    if part.is_oversized {
        // A late or repeated event would make the part seem to reach back across the cut.
        let lowest = part.earliest_position().into_iter().chain(first).min();
        part.events
            .retain(|event| event.position.is_none() || (event.position >= lowest && event.position > part.dropped));
    }

    // The reader has kept only the first copy of each event. If that is a duplicate, the original is lost or is in an
    // earlier part.
    part.events.retain(|event| !is_duplicate(event) || (last_hole.is_some() && event.position >= start));

    for event in &part.events {
        if is_duplicate(event) {
            losses.sole_copies.push(event.key.arrival());
        }

        let is_in_tail =
            last_hole.is_none() || (follows_holes(event) && event.position >= first && !is_duplicate(event));
        if is_in_tail {
            losses.tail_start = losses.tail_start.into_iter().chain(event.position).min();
        } else {
            losses.highest_outside_tail = losses.highest_outside_tail.max(event.position);
        }
    }
    part.losses = losses;
}

/// Moves the events without a position that directly follow a hole of a sorted part to the end of the hole's jump.
///
/// In `1 X u 5`, the lost record may have held 2 to 4, so a resume from any of those needs `u`. The feed has
/// read all records after the arrival number `unread_until`, so their loss leaves no doubt about such a place.
pub(super) fn move_unnumbered_events_past_holes(part: &mut StreamChunk, unread_until: u64) {
    let holes = &part.losses.holes;
    if part.first_lost.is_none_or(|lost| lost > unread_until) {
        return;
    }

    let mut next_position = None;
    for event in part.events.iter_mut().rev() {
        let (place, arrival) = (event.key.sort_position(), event.key.arrival());
        let last_hole = holes[..holes.partition_point(|hole| hole.after < arrival)].last();
        if event.position.is_none() && last_hole.is_some_and(|hole| hole.place == place) {
            event.key = EventSortKey::new(place.max(next_position.and_then(preceding_position)), arrival);
        }
        next_position = event.position.or(next_position);
    }
    part.events.sort_unstable_by_key(|event| event.key);
}

fn place_holes(part: &StreamChunk) -> Vec<Hole> {
    let mut events = part.events.iter().peekable();
    let mut hole = Hole::default();
    let place = |until: &u64| {
        while let Some(event) = events.next_if(|event| event.key.arrival() <= *until) {
            hole = Hole { after: event.key.arrival(), place: hole.place.max(event.position) };
        }
        hole
    };
    part.holes.iter().map(place).collect()
}

/// Finds where a gap in the feed may hide events of a part. `uncertain_after` is the position before the part, if the
/// gap may follow that.
///
/// A relay cannot link to a record that it never read, so links do not prove the part complete. Instead, each position
/// from before the gap must be followed by the next one. The catalog keeps only the last gap, so all of them are
/// checked. With `|` for the gap:
///
/// ```text
/// 1 2 | 3 7   complete: the publisher skipped 4 to 6
/// 1 2 | 5 6   the jump to 5 is suspect
/// 1 2 |       the end is uncertain
/// ```
fn check_positions_up_to_gap(
    mut uncertain_after: Option<Position>,
    events: &[ChunkEvent],
    gap: u64,
    losses: &mut PartLosses,
) {
    for event in events {
        let Some(position) = event.position else { continue };
        let is_late = Some(position) <= uncertain_after;
        if is_late {
            continue;
        }

        if uncertain_after.is_some_and(|highest| !position.follows(highest)) {
            losses.last_jump_at_gap = Some(position);
        }
        uncertain_after = (event.key.arrival() < gap).then_some(position);
    }
    losses.has_uncertain_end = uncertain_after.is_some();
}
