//! Finds the resumes that begin before a point at which a store may have lost its newest events
//! (`store/history/unclean_stop.rs`, `cluster/end_witnesses.rs`).
//!
//! Such a loss leaves no trace in any session. So a position is checked like a cursor, by when its event arrived.

use std::ops::ControlFlow;

use super::event_store::{EventSelection, EventStore, KeyRange, ScanItem, SessionMetadata, StoreResult};
use super::page_writer::next_position;
use crate::relay::buffer::EventSortKey;
use crate::relay::event::Position;
use crate::relay::filter::Filter;

/// Returns the position that a notice must name, unless the event at `seen` arrived after the last such point. If the
/// store lacks that event, the one at the next position stands in for it.
pub(super) fn notice_for_unvouched_position(
    store: &dyn EventStore,
    selection: &EventSelection<'_>,
    (name, facts): (&str, Option<&SessionMetadata>),
    seen: Position,
) -> StoreResult<Option<Position>> {
    let unvouched = store.last_unvouched_arrival();
    if unvouched == 0 {
        return Ok(None);
    }

    let all = EventSelection { filter: &Filter::everything(), ..selection.clone() };
    let range = KeyRange::After(Some(EventSortKey::new(Some(seen), 0)));
    let mut first = None;
    _ = store.scan_by_position(name, range, &all, &mut |item| {
        if let ScanItem::Event(event) = item {
            first = event.position.map(|position| (position, event.arrival));
        }
        if first.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    })?;

    // The scan finds nothing if the event was evicted, or if the session began after the subscription.
    let SessionMetadata { marks, known_since, .. } = facts.copied().unwrap_or_default();
    let evicted = (marks.highest_evicted() == Some(seen)).then_some((seen, marks.evicted_arrival()));
    let begun = marks.lowest_admitted().filter(|lowest| *lowest >= seen).map(|lowest| (lowest, known_since));

    Ok(match first.or(evicted).or(begun) {
        Some((position, arrival)) if arrival > unvouched && (position == seen || position.follows(seen)) => None,
        Some((position, _)) if position > seen => Some(position),
        _ => Some(next_position(seen)),
    })
}
