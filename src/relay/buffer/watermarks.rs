//! A session's admission and eviction watermarks, used to detect gaps on resume
//! (docs/reference/protocol-activity.md §3).
//!
//! [`Marks`] outlive an evicted session in its tombstone, and are restored if the session is recreated.
//!
//! A consumer needs everything after some point, so the highest loss alone shows whether it has missed anything. Events
//! can arrive out of order, so that maximum is kept both by position and, for cursors, by arrival number. For example,
//! `seq` 2 arrives as number 10 and `seq` 1 as number 11, and `seq` 1 is evicted. A resume from `seq` 1 has no gap, but
//! a cursor at 10 has one. `relay/replay/gap.rs` has the whole rule.
//!
//! Invariants: `lowest_admitted ≤ highest_admitted`, and both or neither are set. Every evicted position is between
//! them.

use std::hash::Hasher;

use siphasher::sip::SipHasher13;

use crate::relay::event::Position;
use crate::wire::json::{ObjectWriter, Value};

/// An event's sort key within its session: placement, then arrival number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct EventSortKey {
    /// The event's position, or the one it follows if it has none. `None` sorts first.
    pub(super) placement: Option<Position>,
    pub(super) arrival: u64,
}

impl EventSortKey {
    pub(crate) fn new(placement: Option<Position>, arrival: u64) -> Self {
        Self { placement, arrival }
    }

    pub(crate) fn arrival(self) -> u64 {
        self.arrival
    }

    pub(crate) fn sort_position(self) -> Option<Position> {
        self.placement
    }

    pub(crate) fn with_arrival(self, arrival: u64) -> Self {
        Self { arrival, ..self }
    }

    /// Returns the key as URL-safe text: `ARRIVAL` or `ARRIVAL-EPOCH-SEQ`.
    pub(crate) fn to_url_token(self) -> String {
        match self.placement {
            Some(Position { epoch, seq }) => format!("{}-{epoch}-{seq}", self.arrival),
            None => self.arrival.to_string(),
        }
    }

    /// Parses the result of [`EventSortKey::to_url_token`].
    pub(crate) fn parse(token: &str) -> Option<Self> {
        let numbers: Vec<u64> = token.split('-').map(|number| number.parse().ok()).collect::<Option<_>>()?;
        match numbers[..] {
            [arrival] => Some(Self { placement: None, arrival }),
            [arrival, epoch, seq] => Some(Self { placement: Some(Position { epoch, seq }), arrival }),
            _ => None,
        }
    }
}

/// Returns the hash that [`Marks`] store in place of an agent's name. It is the same in every process, and never 0.
pub(crate) fn agent_hash(agent: &str) -> u64 {
    let mut hasher = SipHasher13::new();
    hasher.write(agent.as_bytes());
    hasher.finish().max(1)
}

/// The watermarks of the events that one session has admitted and evicted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Marks {
    lowest_admitted: Option<Position>,
    highest_admitted: Option<Position>,
    /// The highest evicted event that has a position.
    evicted: Option<EventSortKey>,
    /// The highest evicted event that has no position.
    evicted_unsequenced: Option<EventSortKey>,
    /// The highest arrival number of any evicted event, or 0.
    evicted_arrival: u64,
    evictions: u64,
    /// The [`agent_hash`] of the agent that began the session; 0 if it is unknown.
    agent: u64,
}

impl Marks {
    /// Returns the marks of a session in an archive. `removed` is the highest placement that it has lost, and whether
    /// that was the event's own position.
    pub(crate) fn from_archive(
        lowest_admitted: Option<Position>,
        highest_admitted: Option<Position>,
        removed: Option<(Option<Position>, bool)>,
        agent: u64,
    ) -> Self {
        let mut marks = Self { lowest_admitted, highest_admitted, agent, ..Self::default() };
        if let Some((placement, sequenced)) = removed {
            marks.on_evicted(EventSortKey { placement, arrival: 0 }, sequenced);
        }
        marks
    }

    /// Returns these marks with `arrival` as the highest arrival number that the session has lost.
    #[cfg(feature = "cluster")]
    pub(crate) fn with_evicted_arrival(self, arrival: u64) -> Self {
        Self { evicted_arrival: arrival, ..self }
    }

    /// Returns these marks after the loss of the event with this key.
    pub(crate) fn with_evicted_event(mut self, key: EventSortKey, sequenced: bool) -> Self {
        self.on_evicted(key, sequenced);
        self
    }

    pub(super) fn on_admitted(&mut self, position: Option<Position>) {
        let Some(position) = position else { return };
        self.lowest_admitted = Some(self.lowest_admitted.map_or(position, |lowest| lowest.min(position)));
        self.highest_admitted = self.highest_admitted.max(Some(position));
    }

    pub(super) fn on_evicted(&mut self, key: EventSortKey, sequenced: bool) {
        let highest = if sequenced { &mut self.evicted } else { &mut self.evicted_unsequenced };
        *highest = (*highest).max(Some(key));
        self.evicted_arrival = self.evicted_arrival.max(key.arrival);
        self.evictions += 1;
    }

    /// Returns whether a resume from `from` may have a gap: a later event was evicted, or `from` is below the lowest
    /// position ever admitted and not adjacent to it.
    #[must_use]
    pub(crate) fn may_have_gap_after(&self, from: Position) -> bool {
        self.has_gap_before_first_event(from) || self.has_evicted_unserved_event(from, None)
    }

    /// Returns whether `from` is below the lowest position ever admitted, and not adjacent to it.
    pub(crate) fn has_gap_before_first_event(&self, from: Position) -> bool {
        self.lowest_admitted.is_some_and(|lowest| from < lowest && !lowest.follows(from))
    }

    pub(crate) fn highest_evicted(&self) -> Option<Position> {
        self.evicted?.placement
    }

    /// Returns the position below which a resume misses an evicted event. It can follow the highest admitted one.
    pub(crate) fn end_of_losses(&self) -> Option<Position> {
        let after_unsequenced = self.evicted_unsequenced.and_then(|key| key.placement).map(next_position);
        self.highest_evicted().max(after_unsequenced)
    }

    /// Returns whether an event was evicted that a resume from `from` needs and that sorts after `last_served`, the
    /// last key served.
    pub(crate) fn has_evicted_unserved_event(&self, from: Position, last_served: Option<EventSortKey>) -> bool {
        let is_unserved = |key: EventSortKey| last_served.is_none_or(|last_served| key > last_served);

        // The consumer has the event at `from`, but may lack the events without a position that were placed after it.
        let has_lost_sequenced = self.evicted.is_some_and(|key| key.placement > Some(from) && is_unserved(key));
        let has_lost_unsequenced =
            self.evicted_unsequenced.is_some_and(|key| key.placement >= Some(from) && is_unserved(key));
        has_lost_sequenced || has_lost_unsequenced
    }

    /// Returns the position after the highest ever admitted, which is reported when no position is buffered.
    #[must_use]
    pub(crate) fn next_expected_position(&self) -> Option<Position> {
        self.highest_admitted.map(next_position)
    }

    /// Returns the lowest position ever admitted.
    #[must_use]
    pub(crate) fn lowest_admitted(&self) -> Option<Position> {
        self.lowest_admitted
    }

    /// Returns the highest arrival number among the evicted events, or 0.
    #[must_use]
    pub(crate) fn evicted_arrival(&self) -> u64 {
        self.evicted_arrival
    }

    /// Returns the number of evictions so far. Readers compare it to detect new ones.
    #[must_use]
    pub(crate) fn eviction_count(&self) -> u64 {
        self.evictions
    }

    pub(crate) fn highest_admitted(&self) -> Option<Position> {
        self.highest_admitted
    }

    /// Returns whether any event was evicted, in this process or an earlier one.
    pub(crate) fn has_evicted_any_event(&self) -> bool {
        self.evicted.is_some() || self.evicted_unsequenced.is_some()
    }

    /// Returns whether an event that is sorted after `key` was evicted.
    pub(crate) fn has_evicted_event_after(&self, key: EventSortKey) -> bool {
        self.evicted.max(self.evicted_unsequenced) > Some(key)
    }

    /// Returns the [`agent_hash`] of the agent that began the session, or 0.
    pub(crate) fn agent(&self) -> u64 {
        self.agent
    }

    /// Records the agent, unless the session had one before it was evicted.
    pub(super) fn set_agent(&mut self, agent: &str) {
        if self.agent == 0 {
            self.agent = agent_hash(agent);
        }
    }

    /// Serializes the marks for a snapshot.
    #[must_use]
    pub(crate) fn to_json(self) -> Vec<u8> {
        let mut members = ObjectWriter::default();
        let ends = [
            ("lowest", self.lowest_admitted),
            ("highest", self.highest_admitted),
            ("evicted", self.evicted.and_then(|key| key.placement)),
        ];
        for (name, position) in ends {
            members.optional(name, position.map(|position| position.to_string()).as_deref());
        }
        if let Some(key) = self.evicted_unsequenced {
            let placement = key.placement.map(|position| position.to_string());
            members.nullable("evicted_behind", placement.as_deref());
        }
        members.number("evicted_arrival", self.evicted_arrival);
        members.number("agent", self.agent);
        members.finish()
    }

    /// Parses the output of [`Marks::to_json`].
    #[must_use]
    pub(crate) fn from_json(value: Value<'_>) -> Self {
        let position = |name| value.member(name).and_then(|value| Position::parse(&value.string()?));
        let key = |placement| EventSortKey { placement, arrival: 0 };
        let number = |name| value.member(name).and_then(|value| value.text.parse().ok());
        let has_evicted = value.member("evicted").or(value.member("evicted_behind")).is_some();
        Self {
            // A version 1 snapshot has no arrival numbers. Its evictions precede all of its events.
            evicted_arrival: number("evicted_arrival").unwrap_or(u64::from(has_evicted)),
            agent: number("agent").unwrap_or(0),
            lowest_admitted: position("lowest"),
            highest_admitted: position("highest"),
            evicted: position("evicted").map(|position| key(Some(position))),
            evicted_unsequenced: value.member("evicted_behind").map(|_| key(position("evicted_behind"))),
            ..Self::default()
        }
    }

    #[cfg(test)]
    pub(super) fn check_invariants(&self) {
        assert_eq!(self.lowest_admitted.is_some(), self.highest_admitted.is_some());
        assert!(self.lowest_admitted <= self.highest_admitted);
        if let Some(evicted) = self.evicted {
            assert!(self.lowest_admitted <= evicted.placement && evicted.placement <= self.highest_admitted);
        }
    }
}

/// Returns the next valid position. The maximum position is its own successor.
fn next_position(position: Position) -> Position {
    const SEQ_MAX: u64 = i64::MAX as u64;
    let Position { epoch, seq } = position;
    if seq < SEQ_MAX {
        Position { epoch, seq: seq + 1 }
    } else if epoch < SEQ_MAX {
        Position { epoch: epoch + 1, seq: 0 }
    } else {
        position
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_position(epoch: u64, seq: u64) -> Position {
        Position { epoch, seq }
    }

    fn test_sort_key(placement: Position, arrival: u64) -> EventSortKey {
        EventSortKey { placement: Some(placement), arrival }
    }

    #[test]
    fn empty_watermarks_report_no_gap() {
        assert!(!Marks::default().may_have_gap_after(test_position(0, 0)));
        assert_eq!(Marks::default().next_expected_position(), None);
    }

    #[test]
    fn resume_below_lowest_admitted_position_reports_a_gap_unless_adjacent() {
        let mut marks = Marks::default();
        marks.on_admitted(Some(test_position(1, 5)));
        marks.on_admitted(Some(test_position(1, 9)));
        assert_eq!(marks.next_expected_position(), Some(test_position(1, 10)));
        assert!(marks.may_have_gap_after(test_position(1, 3)));
        assert!(!marks.may_have_gap_after(test_position(1, 4)));
        assert!(!marks.may_have_gap_after(test_position(1, 5)));
        assert!(marks.may_have_gap_after(test_position(0, 4)));
        assert!(
            !marks.may_have_gap_after(test_position(1, 7)),
            "sequence numbers that were never published are not a loss"
        );
    }

    #[test]
    fn resume_reports_a_gap_only_if_a_later_event_was_evicted() {
        let mut marks = Marks::default();
        (1..=3).for_each(|seq| marks.on_admitted(Some(test_position(0, seq))));
        marks.on_evicted(test_sort_key(test_position(0, 2), 1), true);
        assert!(marks.may_have_gap_after(test_position(0, 1)));
        assert!(!marks.may_have_gap_after(test_position(0, 2)));
        // A resume from 2 needs an unsequenced event that follows 2.
        marks.on_evicted(test_sort_key(test_position(0, 2), 4), false);
        assert!(marks.may_have_gap_after(test_position(0, 2)));
        assert!(!marks.may_have_gap_after(test_position(0, 3)));
        // No resume needs an event that sorts before all positions.
        let mut marks = Marks::default();
        marks.on_evicted(EventSortKey { placement: None, arrival: 1 }, false);
        assert!(!marks.may_have_gap_after(test_position(0, 0)));
    }

    #[test]
    fn next_position_rolls_over_to_the_next_epoch_and_saturates() {
        let max = i64::MAX as u64;
        assert_eq!(next_position(test_position(0, 7)), test_position(0, 8));
        assert_eq!(next_position(test_position(0, max)), test_position(1, 0));
        assert_eq!(next_position(test_position(max, max)), test_position(max, max));
    }
}
