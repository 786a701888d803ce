//! Places the gap notices among the events of a part, for a read in ascending order.
//!
//! A notice stands at each hole, and for a resume at each suspect jump. A resume can cross neither and still need an
//! event outside the part's tail (`part_losses.rs`). It is then *owed* one notice.
//!
//! A lost record can end with events without a position. So a resume from the last event before a hole, or from a
//! position that the hole may have held, begins at that hole.
//!
//! A *place* is the position after which a notice stands. The notice names the next position.
//!
//! If a lost record leaves no jump, its notice comes one event early, so that a reconnect cannot skip it. After a loss,
//! even in another session, a notice can also stand where a publisher skipped a `seq`, sent one late or began an epoch.

use super::chunk::{Hole, StreamChunk};
use super::irregular_events::preceding_position;
use crate::relay::buffer::EventSortKey;
use crate::relay::event::Position;
use crate::relay::mail::memory_excerpt::MemoryExcerpt;
use crate::relay::mail::read_progress::ReplayPhase;
use crate::relay::replay::page_writer::next_position;

const LAST_POSITION: Position = Position { epoch: u64::MAX, seq: u64::MAX };

/// What a read by position has asked for, and has been told.
#[derive(Clone, Copy, Default)]
pub(super) struct PositionRead {
    pub(super) from: Option<Position>,
    /// The position at which the last page ended, or else `from`.
    pub(super) reached: Option<Position>,
    /// Whether the consumer has seen the event at `from`.
    pub(super) is_resume: bool,
    /// Whether an earlier page had a notice for the session.
    pub(super) has_notice: bool,
}

impl PositionRead {
    pub(super) fn of_phase(phase: &ReplayPhase) -> Self {
        let ReplayPhase::Positions { asked, at } = phase else { return Self::default() };
        let from = asked.front().and_then(|first| first.position);
        Self {
            from,
            reached: at.and_then(|at| at.last?.sort_position()).or(from),
            is_resume: asked.front().is_some_and(|first| first.last_seen_position().is_some()),
            has_notice: at.is_some_and(|at| at.announced.is_some()),
        }
    }
}

/// A loaded part in its session.
#[derive(Clone, Copy)]
pub(super) struct PartView<'a> {
    pub(super) chunk: &'a StreamChunk,
    pub(super) excerpt: Option<&'a MemoryExcerpt>,
    /// The part's lowest possible position, and that of the next part.
    pub(super) start: Option<Position>,
    pub(super) next_start: Option<Position>,
    /// The position at which the part should end, if that is known.
    pub(super) end: Option<Position>,
}

impl PartView<'_> {
    pub(super) fn is_divided(&self) -> bool {
        self.start.or(self.next_start).is_some()
    }

    /// Returns the holes that memory does not fill, in ascending order.
    fn open_holes(&self) -> impl Iterator<Item = &Hole> {
        let complete_after = self.excerpt.map_or(u64::MAX, |excerpt| excerpt.complete_after);
        self.chunk.losses.holes.iter().filter(move |hole| hole.after < complete_after)
    }

    pub(super) fn hole_places(&self) -> Vec<Option<Position>> {
        // A page can begin at the part's start, and would skip a place below that.
        self.open_holes().map(|hole| hole.place.max(self.start)).collect()
    }

    /// Returns whether a lost record may have held events without a position that directly follow `seen`.
    fn has_hole_at(&self, seen: Option<Position>) -> bool {
        let events = &self.chunk.events;
        let earlier = &events[..events.partition_point(|event| event.key.sort_position() <= seen)];
        let arrival = earlier.iter().rfind(|event| event.position.is_some()).map_or(0, |event| event.key.arrival());

        self.start <= seen
            && self.chunk.last_lost > Some(arrival)
            && self.open_holes().any(|hole| hole.place <= seen && hole.after >= arrival)
    }

    /// Returns the position at which a read continues after `reached`.
    pub(super) fn position_after(&self, reached: Position) -> Position {
        let is_ahead = |position: &Position| *position > reached;
        let loaded = self.chunk.events.iter().filter_map(|event| event.position).find(is_ahead);
        let copied =
            self.excerpt.and_then(|excerpt| excerpt.events.iter().filter_map(|event| event.position).find(is_ahead));
        loaded
            .into_iter()
            .chain(copied)
            .min()
            .unwrap_or_else(|| next_position(self.end.unwrap_or(reached).max(reached)))
    }

    /// Moves a resume's notice ahead of the event at `place`, unless a jump follows that event. Without a jump, a
    /// consumer that is disconnected between the event and the notice might resume without one.
    fn place_that_survives_reconnect(&self, place: Option<Position>, read: PositionRead) -> Option<Position> {
        let position = place?;
        let events = &self.chunk.events;
        let (earlier, later) = events.split_at(events.partition_point(|event| event.key.sort_position() <= place));

        let has_event = earlier.iter().rev().find_map(|event| event.position) == place;
        let next = later.iter().find_map(|event| event.position);
        let precedes_jump = next.map_or(self.end > place, |next| !next.follows(position));

        let fixed_until = read.from.max(self.start).max(self.place_before_divided_tail());
        let must_move = read.is_resume && place > fixed_until && has_event && !precedes_jump;
        if must_move { preceding_position(position) } else { place }
    }

    /// Returns the place before the tail of a divided session's part. A read that begins there counts as crossing the hole.
    fn place_before_divided_tail(&self) -> Option<Position> {
        let losses = &self.chunk.losses;
        losses.tail_start.map_or(self.end, preceding_position).filter(|_| self.is_divided() && !losses.holes.is_empty())
    }

    /// Returns the place of the notice that a read is owed.
    fn owed_place(&self, read: PositionRead) -> Option<Position> {
        let from = read.from.filter(|_| !read.has_notice)?;
        let losses = &self.chunk.losses;
        let at_gap = losses.last_jump_at_gap.filter(|_| read.is_resume).and_then(preceding_position);
        let place = losses.highest_outside_tail.max(at_gap);

        if let Some(excerpt) = self.excerpt {
            // Memory reaches further back than the tail, so it takes the tail's role.
            return excerpt.has_gap.then(|| place.map_or(from, |place| place.max(from)));
        }

        let at_tail = self.place_before_divided_tail().filter(|place| *place >= from);
        place.filter(|place| *place > from).max(at_tail)
    }
}

/// Follows the positions of one part in one page.
pub(super) struct PartNotices {
    /// Up to this position, the consumer has every event or a notice.
    reached: Option<Position>,
    /// A jump from below this position is suspect.
    suspect_below: Option<Position>,
    /// The places of the holes ahead, the nearest last.
    holes: Vec<Option<Position>>,
    owed: Option<Position>,
}

impl PartNotices {
    /// Begins a page after the key `last`.
    pub(super) fn new(part: &PartView<'_>, read: PositionRead, last: Option<EventSortKey>) -> Self {
        // A key with the arrival number 0 precedes the event at its position.
        let passed = last.filter(|last| last.arrival() > 0).and_then(EventSortKey::sort_position);
        let reached = passed.max(read.from).max(part.start.and_then(preceding_position));

        let memory_suffices = read.is_resume && part.excerpt.is_some_and(|excerpt| !excerpt.has_gap);
        let mut holes = if memory_suffices { Vec::new() } else { part.hole_places() };
        holes.retain(|place| read.from.is_none() || *place > read.from);
        if read.is_resume && !memory_suffices && part.has_hole_at(read.from) {
            holes.insert(0, read.from);
        }
        holes.dedup();
        for place in &mut holes {
            *place = part.place_that_survives_reconnect(*place, read);
        }
        holes.retain(|place| Some(key_after(*place)) > last);
        holes.reverse();

        let suspect_below = match part.chunk.holes[..] {
            _ if !read.is_resume || memory_suffices => None,
            [] => part.chunk.losses.last_jump_at_gap,
            _ => Some(LAST_POSITION),
        };
        Self { reached, suspect_below, holes, owed: part.place_that_survives_reconnect(part.owed_place(read), read) }
    }

    /// Returns whether the read is owed a notice, which the caller must then send.
    pub(super) fn take_owed(&mut self) -> bool {
        self.owed.take().is_some()
    }

    /// Makes [`PartNotices::pass_end`] return a notice.
    pub(super) fn owe_at_end(&mut self) {
        self.owed = Some(LAST_POSITION);
    }

    pub(super) fn has_reached(&self, position: Option<Position>) -> bool {
        position <= self.reached
    }

    /// Passes the event at a new position. Returns the key of the notice that precedes it.
    pub(super) fn pass_event(&mut self, position: Option<Position>) -> Option<EventSortKey> {
        let notice = self.pass_place(position.and_then(preceding_position));
        self.reached = position;
        notice
    }

    /// Passes the rest of the part. Returns the key of the notice that follows its events.
    pub(super) fn pass_end(&mut self, end: Option<Position>) -> Option<EventSortKey> {
        let end = end.max(self.reached);
        self.owed = self.owed.min(end);
        self.pass_place(end)
    }

    /// Passes the positions up to `place`, which have no events. Returns the key of their notice.
    pub(super) fn pass_place(&mut self, place: Option<Position>) -> Option<EventSortKey> {
        let is_suspect_jump = self.reached < place && self.reached < self.suspect_below;
        let is_owed = self.owed.is_some() && self.owed <= place;
        let holes_ahead = self.holes.partition_point(|hole| *hole > place);
        let crosses_hole = holes_ahead < self.holes.len();
        self.holes.truncate(holes_ahead);
        self.reached = place;

        if !(is_suspect_jump || is_owed || crosses_hole) {
            return None;
        }
        self.owed = None;
        Some(key_after(place))
    }
}

/// Returns the key that follows all events at a position.
pub(super) fn key_after(place: Option<Position>) -> EventSortKey {
    EventSortKey::new(place, u64::MAX)
}
