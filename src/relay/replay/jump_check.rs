//! Finds where a resume crosses a suspect jump (`mail/suspect_jumps.rs`).

use std::ops::ControlFlow;

use super::event_store::{EventSelection, EventStore, KeyRange, ReadScope, ScanItem, StoreResult};
use super::page_writer::next_position;
use crate::relay::buffer::EventSortKey;
use crate::relay::event::Position;
use crate::relay::mail::read_progress::ResumePosition;

#[derive(PartialEq, Eq)]
pub(super) enum JumpStep {
    NeedsNotice,
    NoNotice,
}

/// Follows the positions of one session in one page.
pub(super) struct JumpCheck {
    /// The last position read. `None` if the page needs no notice.
    reached: Option<Position>,
}

impl JumpCheck {
    /// Begins a page. Up to the position `reached`, the consumer has every event or a notice.
    pub(super) fn for_page(store: &dyn EventStore, asked: &ResumePosition, reached: Option<Position>) -> Self {
        let is_resume = asked.last_seen_position().is_some();
        let is_suspect = is_resume && reached < store.highest_suspect_position(&asked.session);
        Self { reached: if is_suspect { reached } else { None } }
    }

    pub(super) fn advance_to(&mut self, position: Option<Position>) -> JumpStep {
        let (Some(reached), Some(position)) = (self.reached, position) else { return JumpStep::NoNotice };
        self.reached = Some(position.max(reached));
        if position > reached && !position.follows(reached) { JumpStep::NeedsNotice } else { JumpStep::NoNotice }
    }
}

/// Returns whether a suspect jump follows the position `reached`. Events that are too new for the replay count too,
/// because their delivery checks no jumps.
pub(super) fn has_suspect_jump_after(
    store: &dyn EventStore,
    selection: &EventSelection<'_>,
    asked: &ResumePosition,
    reached: Option<Position>,
) -> StoreResult<bool> {
    let mut jumps = JumpCheck::for_page(store, asked, reached);
    if jumps.reached.is_none() {
        return Ok(false);
    }

    let scope = ReadScope::Owner(selection.owners.owner_of(&*asked.session), u64::MAX);
    let unlimited = EventSelection { scope, ..selection.clone() };
    let range = KeyRange::After(Some(EventSortKey::new(reached, 0)));
    let scan = store.scan_by_position(&asked.session, range, &unlimited, &mut |item| match item {
        ScanItem::Event(event) if jumps.advance_to(event.position) == JumpStep::NeedsNotice => ControlFlow::Break(()),
        _ => ControlFlow::Continue(()),
    })?;
    Ok(scan.is_break())
}

/// Returns where a resumed session will continue, if the store's `highest` position is below the suspect ones.
///
/// Suppose that `seq` 1 to 3 arrive, NATS loses a record, and 1 is repeated. Memory begins again after the loss, so it
/// has only 1, and no jump shows that a resume from there misses 2 and 3.
pub(super) fn position_after_missing_end(
    store: &dyn EventStore,
    asked: &ResumePosition,
    highest: Option<Position>,
) -> Option<Position> {
    let seen = asked.last_seen_position()?;
    let suspect = store.highest_suspect_position(&asked.session)?;
    (seen < suspect && highest < Some(suspect)).then(|| next_position(suspect))
}
