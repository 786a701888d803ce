//! The cursor that advances while a core delivers events, and its text.

use super::{CursorTimeline, HEAD_DIGITS, SPREAD_MAX, StreamCursor, TAG_SHIFT, encode, split_tag, write_number};
use crate::engine::service::CoreId;

/// The cursor of all live consumers on one core, or of one replay. Its text is updated in place, because it changes
/// with every event.
#[derive(Debug)]
pub struct LiveCursor {
    timeline: u64,
    offset: u64,
    /// For each owner, the arrival number up to which this core has delivered its events.
    arrivals: Box<[u64]>,
    /// A bit for each owner whose entry in `text` is out of date.
    stale: u64,
    text: Vec<u8>,
    base: u64,
    width: usize,
}

impl LiveCursor {
    pub(crate) fn new(cores: usize) -> Self {
        Self { timeline: 0, offset: 0, arrivals: vec![0; cores].into(), stale: 0, text: Vec::new(), base: 0, width: 0 }
    }

    /// Sets the timeline that the text refers to.
    pub(crate) fn follow(&mut self, timeline: &CursorTimeline) {
        (self.timeline, self.offset) = (timeline.id, timeline.offset);
        self.compact();
    }

    /// Makes the next text as short as possible.
    pub(crate) fn compact(&mut self) {
        self.text.clear();
    }

    /// Records that the events of `owner` have been delivered up to `arrival`.
    #[inline]
    pub(crate) fn advance(&mut self, owner: CoreId, arrival: u64) {
        if let Some(entry) = self.arrivals.get_mut(usize::from(owner.0)) {
            *entry = arrival.max(*entry);
            self.stale |= 1 << owner.0;
        }
    }

    /// Returns the arrival number up to which the events of `owner` have been delivered.
    pub(crate) fn arrival(&self, owner: CoreId) -> u64 {
        self.arrivals.get(usize::from(owner.0)).copied().unwrap_or(0)
    }

    /// Returns the cursor of this timeline that precedes all events.
    pub(crate) fn beginning(&self) -> StreamCursor {
        StreamCursor { timeline: self.timeline, arrivals: vec![0; self.arrivals.len()].into() }
    }

    /// Returns a copy in which `entry` replaces the arrival numbers of some owners.
    pub(crate) fn with_entries(&self, entry: impl Fn(CoreId) -> Option<u64>) -> Self {
        let arrivals = (0..).map(CoreId).zip(&self.arrivals).map(|(owner, own)| entry(owner).unwrap_or(*own));
        Self { arrivals: arrivals.collect(), text: Vec::new(), ..*self }
    }

    /// Returns whether this cursor's text stays exact while any of its entries advances up to that of `newest`.
    pub(crate) fn stays_exact(&self, newest: &Self) -> bool {
        let lowest = self.arrivals.iter().min().map_or(0, |lowest| self.offset.max(*lowest));
        newest.arrivals.iter().all(|arrival| arrival.saturating_sub(lowest) < SPREAD_MAX)
    }

    /// Returns `cursor` with every entry raised to at least this relay's arrival number `level`. It gets this relay's
    /// tag, because the relay that made it may never have reached that level, or may know no tags.
    pub(crate) fn raise(&self, cursor: &StreamCursor, level: u64) -> StreamCursor {
        let level = level.saturating_sub(self.offset);
        let timeline = split_tag(cursor.timeline).0 | (u64::from(split_tag(self.timeline).1) << TAG_SHIFT);
        StreamCursor { timeline, arrivals: cursor.arrivals.iter().map(|entry| level.max(*entry)).collect() }
    }

    /// Returns a number that changes whenever the cursor moves.
    pub(crate) fn progress(&self) -> u64 {
        self.arrivals.iter().fold(0, |sum, arrival| sum.wrapping_add(*arrival))
    }

    pub(crate) fn text(&mut self) -> &[u8] {
        while self.stale != 0 && !self.text.is_empty() {
            let owner = self.stale.trailing_zeros() as usize;
            self.stale &= self.stale - 1;
            let above = self.arrivals[owner].saturating_sub(self.offset).saturating_sub(self.base);
            if above >> (6 * self.width) == 0 {
                write_number(&mut self.text[HEAD_DIGITS + owner * self.width..][..self.width], above);
            } else {
                self.text.clear();
            }
        }
        if self.text.is_empty() {
            let entries = self.arrivals.iter().map(|at| at.saturating_sub(self.offset));
            (self.base, self.width) = encode(&mut self.text, self.timeline, entries);
            self.stale = 0;
        }
        &self.text
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::relay::cursor::tests::timeline;
    use crate::relay::cursor::{CursorTags, TAG_MIN};

    proptest! {
        #[test]
        fn the_live_text_equals_the_arrivals_after_any_updates(
            steps in prop::collection::vec((0..3_u16, 0..36_u32), 1..60),
        ) {
            let (timeline, mut live, mut arrivals) = (timeline(9, 3), LiveCursor::new(3), [0_u64; 3]);
            live.follow(&timeline);
            for (owner, bits) in steps {
                arrivals[usize::from(owner)] += 1 << bits;
                live.advance(CoreId(owner), arrivals[usize::from(owner)]);
                let parsed = StreamCursor::parse(live.text()).unwrap();
                prop_assert_eq!((split_tag(parsed.timeline).0, &*parsed.arrivals), (timeline.id(), &arrivals[..]));
            }
        }

        #[test]
        fn a_tag_survives_live_updates_and_changes_no_entry(
            own in TAG_MIN..,
            steps in prop::collection::vec((0..2_u16, 0..36_u32), 1..60),
        ) {
            let timeline = timeline(9, 2).with_tags(CursorTags { own, valid: Vec::new(), unseen: 0 });
            let (mut live, mut arrivals) = (LiveCursor::new(2), [1_u64 << 16; 2]);
            live.follow(&timeline);
            (0..2).for_each(|owner| live.advance(CoreId(owner), 1 << 16));
            for (owner, bits) in steps {
                arrivals[usize::from(owner)] += 1 << bits;
                live.advance(CoreId(owner), arrivals[usize::from(owner)]);
                let parsed = StreamCursor::parse(live.text()).unwrap();
                prop_assert_eq!((split_tag(parsed.timeline), &*parsed.arrivals), ((9, own), &arrivals[..]));
                prop_assert!(live.text().len() <= 36);
            }
        }
    }
}
