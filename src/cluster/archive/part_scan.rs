//! Visits a part of a session by position: its events in NATS, those that only memory still has, and its losses.

use std::collections::HashSet;
use std::ops::{ControlFlow, RangeInclusive};

use super::chunk::ChunkEvent;
use super::irregular_events::preceding_position;
use super::part_notices::{PartNotices, PartView, PositionRead, key_after};
use crate::relay::buffer::{EventSortKey, StoredEvent};
use crate::relay::event::Position;
use crate::relay::replay::event_store::{KeyRange, ScanItem};

type Visitor<'v> = dyn FnMut(ScanItem<'_>) -> ControlFlow<()> + 'v;

/// An event that a scan passes. Even an unwanted one shows that its position is not lost.
struct Candidate<'a> {
    event: StoredEvent<'a>,
    is_wanted: bool,
}

pub(super) struct PartScan<'a> {
    pub(super) part: PartView<'a>,
    pub(super) read: PositionRead,
    pub(super) range: KeyRange,
    /// The arrival numbers of the wanted events.
    pub(super) arrivals: RangeInclusive<u64>,
    /// Whether the consumer may not know of the session, and so gets a notice only with a later event.
    pub(super) is_hidden: bool,
    /// Whether the wanted events end in this part.
    pub(super) is_last: bool,
    /// Whether the next part begins with a notice that also stands for the end of this one.
    pub(super) defers_last_notice: bool,
}

impl<'a> PartScan<'a> {
    /// Visits the events and losses in the range. It breaks if `visit` does, and at the end of memory's excerpt.
    pub(super) fn visit_items(&self, visit: &mut Visitor<'_>) -> ControlFlow<()> {
        let events = &self.part.chunk.events[..];
        // The chunk reaches into the next part if it was loaded before the session was divided there.
        let is_own =
            |event: &ChunkEvent| self.part.next_start.is_none_or(|next| event.key.sort_position() < Some(next));
        let events = &events[..events.partition_point(is_own)];

        match self.range {
            KeyRange::After(last) => {
                self.ascend(&events[events.partition_point(|event| !self.is_in_range(event.key))..], last, visit)
            }
            KeyRange::Before(_) => {
                self.descend(&events[..events.partition_point(|event| self.is_in_range(event.key))], visit)
            }
        }
    }

    fn ascend(&self, events: &'a [ChunkEvent], last: Option<EventSortKey>, visit: &mut Visitor<'_>) -> ControlFlow<()> {
        let truncation = self.key_of_truncation();
        let mut notices = PartNotices::new(&self.part, self.read, last.max(truncation));
        let begins_here = last == Some(EventSortKey::new(self.read.from, 0)) && self.part.start <= self.read.from;
        if self.is_hidden && begins_here && notices.take_owed() {
            // At its own place, the notice might follow the last event that the consumer gets.
            self.visit_loss(Some(EventSortKey::new(self.read.from, 1)), visit)?;
        }
        self.visit_loss(truncation, visit)?;

        for Candidate { event, is_wanted } in self.merged_with_excerpt(events.iter()) {
            let notice = if notices.has_reached(event.placement) {
                None
            } else if event.position.is_some() || self.has_event_at(event.placement) {
                notices.pass_event(event.placement)
            } else {
                // The event has no position, and follows one that is lost.
                notices.pass_place(event.placement).map(|key| key.with_arrival(event.arrival - 1))
            };

            self.visit_loss(notice, visit)?;
            if is_wanted {
                visit(ScanItem::Event(event))?;
            }
        }

        self.pause_at_excerpt_limit(visit)?;
        // A divided session's metadata stops showing an uncertain end at its next event, which this read may not get.
        if self.is_last && self.read.is_resume && self.part.is_divided() && self.part.chunk.losses.has_uncertain_end {
            notices.owe_at_end();
        }
        self.visit_loss(notices.pass_end(self.part.end).filter(|_| !self.defers_last_notice), visit)
    }

    fn descend(&self, events: &'a [ChunkEvent], visit: &mut Visitor<'_>) -> ControlFlow<()> {
        let mut losses =
            Vec::from_iter(self.part.hole_places().into_iter().map(key_after).chain(self.key_of_truncation()));
        // A key outside the part would make the next page skip or repeat events.
        losses.retain(|key| self.part.next_start.is_none_or(|next| key.sort_position() < Some(next)));
        losses.sort_unstable();

        for Candidate { event, is_wanted } in self.merged_with_excerpt(events.iter().rev()) {
            while let Some(key) = losses.pop_if(|key| *key > event.sort_key()) {
                self.visit_loss(Some(key), visit)?;
            }
            if is_wanted {
                visit(ScanItem::Event(event))?;
            }
        }

        self.pause_at_excerpt_limit(visit)?;
        self.visit_loss(losses.pop(), visit)
    }

    fn visit_loss(&self, key: Option<EventSortKey>, visit: &mut Visitor<'_>) -> ControlFlow<()> {
        key.filter(|key| self.is_in_range(*key)).map_or(ControlFlow::Continue(()), |key| visit(ScanItem::Damaged(key)))
    }

    fn pause_at_excerpt_limit(&self, visit: &mut Visitor<'_>) -> ControlFlow<()> {
        let Some(limit) = self.part.excerpt.and_then(|excerpt| excerpt.limit) else { return ControlFlow::Continue(()) };
        visit(ScanItem::Skipped(limit, 0))?;
        ControlFlow::Break(())
    }

    /// Returns the loaded events and those of memory's excerpt in the order of the scan, up to the excerpt's limit.
    fn merged_with_excerpt(&self, loaded: impl Iterator<Item = &'a ChunkEvent>) -> impl Iterator<Item = Candidate<'a>> {
        let candidate = move |event: StoredEvent<'a>, is_unique: bool| Candidate {
            is_wanted: is_unique && self.arrivals.contains(&event.arrival),
            event,
        };
        let only_in_memory = self.fingerprints_only_in_memory();
        let limit = self.part.excerpt.and_then(|excerpt| excerpt.limit);

        let mut loaded =
            loaded.take_while(move |event| limit.is_none_or(|limit| !self.precedes(limit, event.key))).peekable();
        let mut copied = self.part.excerpt.map_or(&[][..], |excerpt| &excerpt.events[..]).iter().peekable();
        std::iter::from_fn(move || {
            match copied.next_if(|copy| loaded.peek().is_none_or(|next| self.precedes(copy.key, next.key))) {
                Some(copy) => Some(candidate(copy.as_stored_event(), only_in_memory.contains(&copy.fingerprint))),
                None => loaded.next().map(|event| candidate(event.as_stored_event(), true)),
            }
        })
    }

    fn fingerprints_only_in_memory(&self) -> HashSet<u128> {
        let Some(excerpt) = self.part.excerpt else { return HashSet::new() };
        let mut fingerprints: HashSet<_> = excerpt.events.iter().map(|event| event.fingerprint).collect();
        let positions = excerpt.events.iter().filter_map(|event| event.position);
        let copied = positions.clone().min()..=positions.max();

        let near =
            self.part.chunk.events.iter().filter(|event| event.position.is_none() || copied.contains(&event.position));
        for event in near.filter(|event| self.arrivals.contains(&event.key.arrival())) {
            fingerprints.remove(&event.fingerprint);
        }
        fingerprints
    }

    /// Returns whether the scan meets the key `one` before `other`.
    fn precedes(&self, one: EventSortKey, other: EventSortKey) -> bool {
        match self.range {
            KeyRange::After(_) => one < other,
            KeyRange::Before(_) => one > other,
        }
    }

    fn is_in_range(&self, key: EventSortKey) -> bool {
        let (KeyRange::After(last) | KeyRange::Before(last)) = self.range;
        last.is_none_or(|last| self.precedes(last, key))
    }

    fn has_event_at(&self, position: Option<Position>) -> bool {
        let events = &self.part.chunk.events;
        let later = &events[events.partition_point(|event| event.key.sort_position() < position)..];
        later.iter().take_while(|event| event.key.sort_position() == position).any(|event| event.position.is_some())
    }

    /// Returns the key that stands for the events that were cut off from an oversized part. Its position precedes the
    /// one at which the session continues, so that the notice names the latter.
    fn key_of_truncation(&self) -> Option<EventSortKey> {
        let PartView { chunk, excerpt, end, .. } = self.part;
        // A resume and `/history` learn from the metadata that an undivided session's beginning is cut off.
        let reports_truncation = self.part.is_divided() || matches!(self.range, KeyRange::After(None));
        if !chunk.is_oversized || !reports_truncation {
            return None;
        }

        // A scan's keys must be in order, and a first event without a position can sort below this key.
        let truncation = EventSortKey::new(chunk.earliest_position().map_or(end, preceding_position), chunk.until);
        let first_copied = excerpt.and_then(|excerpt| excerpt.events.first()).map(|first| first.key);
        let firsts = chunk.events.first().map(|first| first.key).into_iter().chain(first_copied);
        firsts.map(|key| key.with_arrival(key.arrival() - 1)).chain([truncation]).min()
    }
}
