//! The cursor that advances while a core delivers events.

use super::numbers::{ArrivalOffset, Entry, TaggedId};
use super::text::CursorText;
use super::{CursorTimeline, SPREAD_MAX, StreamCursor};
use crate::engine::service::CoreId;
use crate::protocol::core_ownership::CoreMask;

/// The owners whose entries a consumer's cursor has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum CursorScope {
    AllOwners,
    /// The only owner whose events the consumer can receive.
    Owner(CoreId),
}

impl CursorScope {
    /// Returns the scope for a consumer that watches these owners, out of `cores`.
    pub(crate) fn for_owners(watched: CoreMask, cores: usize) -> Self {
        match watched.iter().next() {
            // With one core, both scopes have the same entry. Using only one lets all consumers share their frames.
            Some(owner) if watched.len() == 1 && cores > 1 => Self::Owner(owner),
            _ => Self::AllOwners,
        }
    }
}

/// The cursor of all live consumers on one core, or of one replay. Its text is updated in place, because it changes
/// with every event.
#[derive(Debug)]
pub(crate) struct LiveCursor {
    timeline: TaggedId,
    offset: ArrivalOffset,
    /// For each owner, the arrival number up to which this core has delivered its events.
    arrivals: Box<[u64]>,
    /// The owners whose entries in `all_owners` are out of date.
    stale: CoreMask,
    all_owners: CursorText,
    /// The text for the [`CursorScope::Owner`] that was last asked for.
    one_owner: CursorText,
}

impl LiveCursor {
    pub(crate) fn new(cores: usize) -> Self {
        Self::from_arrivals(TaggedId::default(), ArrivalOffset::default(), vec![0; cores].into())
    }

    fn from_arrivals(timeline: TaggedId, offset: ArrivalOffset, arrivals: Box<[u64]>) -> Self {
        let (all_owners, one_owner) = Default::default();
        Self { timeline, offset, arrivals, stale: CoreMask::NONE, all_owners, one_owner }
    }

    /// Sets the timeline that the text refers to.
    pub(crate) fn set_timeline(&mut self, timeline: &CursorTimeline) {
        self.timeline = timeline.id;
        self.offset = timeline.offset;
        self.reset_to_shortest_text();
    }

    /// Makes the next text as short as possible.
    pub(crate) fn reset_to_shortest_text(&mut self) {
        self.all_owners.discard();
        self.one_owner.discard();
    }

    /// Records that the events of `owner` have been delivered up to `arrival`.
    #[inline]
    pub(crate) fn advance_owner_to(&mut self, owner: CoreId, arrival: u64) {
        if let Some(entry) = self.arrivals.get_mut(usize::from(owner.0)) {
            *entry = arrival.max(*entry);
            self.stale.insert(owner);
        }
    }

    /// Returns the arrival number up to which the events of `owner` have been delivered.
    pub(crate) fn delivered_arrival_for_owner(&self, owner: CoreId) -> u64 {
        self.arrivals.get(usize::from(owner.0)).copied().unwrap_or(0)
    }

    /// Returns the cursor of this timeline that precedes all events.
    pub(crate) fn initial_cursor(&self) -> StreamCursor {
        StreamCursor { timeline: self.timeline, entries: [Entry::START].into() }
    }

    /// Returns a copy in which `entry` replaces the arrival numbers of some owners.
    pub(crate) fn with_replaced_arrivals(&self, entry: impl Fn(CoreId) -> Option<u64>) -> Self {
        let arrivals = (0..).map(CoreId).zip(&self.arrivals).map(|(owner, own)| entry(owner).unwrap_or(*own));
        Self::from_arrivals(self.timeline, self.offset, arrivals.collect())
    }

    /// Returns whether this cursor's text stays exact while any of its entries advances up to that of `newest`.
    pub(crate) fn text_stays_exact_up_to(&self, newest: &Self) -> bool {
        let start = self.offset.arrival_for(Entry::START);
        let lowest = self.arrivals.iter().min().map_or(0, |lowest| start.max(*lowest));
        newest.arrivals.iter().all(|arrival| arrival.saturating_sub(lowest) < SPREAD_MAX)
    }

    /// Returns `cursor` with every entry raised to at least this relay's arrival number `level`. It gets this relay's
    /// tag, because the relay that made it may never have reached that level, or may know no tags.
    pub(crate) fn cursor_raised_to_arrival(&self, cursor: &StreamCursor, level: u64) -> StreamCursor {
        let level = self.offset.entry_for(level);
        let timeline = cursor.timeline.with_tag(self.timeline.tag());
        StreamCursor { timeline, entries: cursor.entries.iter().map(|entry| level.max(*entry)).collect() }
    }

    /// Returns a number that changes whenever the cursor moves.
    pub(crate) fn version_for_change_detection(&self) -> u64 {
        self.arrivals.iter().fold(0, |sum, arrival| sum.wrapping_add(*arrival))
    }

    /// Returns the cursor as it is sent to the consumers of a scope.
    pub(crate) fn text(&mut self, scope: CursorScope) -> &[u8] {
        let entry = |arrival: &u64| self.offset.entry_for(*arrival);
        match scope {
            CursorScope::AllOwners => {
                while let Some(owner) = self.stale.pop() {
                    let index = usize::from(owner.0);
                    self.all_owners.set_entry(index, entry(&self.arrivals[index]));
                }
                self.all_owners.get_or_encode(self.timeline, self.arrivals.iter().map(entry))
            }
            CursorScope::Owner(owner) => {
                let entry = entry(&self.delivered_arrival_for_owner(owner));
                self.one_owner.set_entry(0, entry);
                self.one_owner.get_or_encode(self.timeline, std::iter::once(entry))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::limits::CORES_MAX;
    use crate::relay::cursor::numbers::TAG_MIN;
    use crate::relay::cursor::tests::test_timeline;
    use crate::relay::cursor::timeline::CursorTags;

    fn test_tags(own: u16, valid: Vec<(u16, u64)>) -> CursorTags {
        CursorTags { own, valid, aliases: std::collections::BTreeSet::new(), unseen: 0, unvouched: 0 }
    }

    #[test]
    fn only_a_consumer_of_one_owner_among_several_gets_a_single_entry() {
        assert_eq!(CursorScope::for_owners(CoreMask::single(CoreId(1)), 2), CursorScope::Owner(CoreId(1)));
        assert_eq!(CursorScope::for_owners(CoreMask::all(2), 2), CursorScope::AllOwners);
        assert_eq!(CursorScope::for_owners(CoreMask::all(1), 1), CursorScope::AllOwners);
    }

    #[test]
    fn text_stays_exact_only_below_the_maximum_spread() {
        let cursor =
            |arrivals: [u64; 2]| LiveCursor::new(2).with_replaced_arrivals(|core| Some(arrivals[usize::from(core.0)]));
        let replay = cursor([10, 20]);

        assert!(replay.text_stays_exact_up_to(&cursor([10, 9 + SPREAD_MAX])));
        assert!(!replay.text_stays_exact_up_to(&cursor([10, 10 + SPREAD_MAX])));
    }

    proptest! {
        #[test]
        fn single_owner_cursor_has_a_fixed_size_and_resumes_all_sessions_at_its_arrival(
            cores in 2..=CORES_MAX,
            tag in prop::option::of(TAG_MIN..),
            steps in prop::collection::vec((any::<u16>(), 0..50_u32, any::<u16>()), 1..60),
        ) {
            let tags = tag.map(|own| test_tags(own, vec![(own, u64::MAX)]));
            let timeline = tags.into_iter().fold(test_timeline(9, cores), CursorTimeline::with_tags);
            let mut live = LiveCursor::new(cores);
            live.set_timeline(&timeline);
            // A stream's first event is above every tag.
            (0..).take(cores).for_each(|owner| live.advance_owner_to(CoreId(owner), 1 << 16));
            for (advanced, bits, watched) in steps {
                let [advanced, watched] = [advanced, watched].map(|core| CoreId(core % cores as u16));
                live.advance_owner_to(advanced, live.delivered_arrival_for_owner(advanced) + (1 << bits));
                let text = live.text(CursorScope::for_owners(CoreMask::single(watched), cores));
                prop_assert!(text.len() == 24 || (tag.is_some() && text.len() == 25));
                let parsed = StreamCursor::parse(text).unwrap();
                prop_assert!(tag.is_none_or(|tag| parsed.timeline.tag() == tag));
                let point = timeline.resolve_to_resume_point(&parsed).unwrap();
                let delivered = live.delivered_arrival_for_owner(watched);
                prop_assert_eq!(point.last_read_arrival(advanced, "any session"), delivered);
            }
        }

        #[test]
        fn cursor_text_parses_to_the_current_arrival_numbers_after_any_updates(
            steps in prop::collection::vec((0..3_u16, 0..36_u32), 1..60),
        ) {
            let timeline = test_timeline(9, 3);
            let mut live = LiveCursor::new(3);
            let mut arrivals = [0_u64; 3];
            live.set_timeline(&timeline);
            for (owner, bits) in steps {
                arrivals[usize::from(owner)] += 1 << bits;
                live.advance_owner_to(CoreId(owner), arrivals[usize::from(owner)]);
                let parsed = StreamCursor::parse(live.text(CursorScope::AllOwners)).unwrap();
                prop_assert_eq!((parsed.timeline.id(), &*parsed.entries), (timeline.id(), &arrivals.map(Entry)[..]));
            }
        }

        #[test]
        fn cursor_text_keeps_its_timeline_tag_and_exact_arrivals_across_updates(
            own in TAG_MIN..,
            steps in prop::collection::vec((0..2_u16, 0..36_u32), 1..60),
        ) {
            let timeline = test_timeline(9, 2).with_tags(test_tags(own, Vec::new()));
            let mut live = LiveCursor::new(2);
            let mut arrivals = [1_u64 << 16; 2];
            live.set_timeline(&timeline);
            (0..2).for_each(|owner| live.advance_owner_to(CoreId(owner), 1 << 16));
            for (owner, bits) in steps {
                arrivals[usize::from(owner)] += 1 << bits;
                live.advance_owner_to(CoreId(owner), arrivals[usize::from(owner)]);
                let parsed = StreamCursor::parse(live.text(CursorScope::AllOwners)).unwrap();
                prop_assert_eq!((parsed.timeline.id(), parsed.timeline.tag()), (9, own));
                prop_assert_eq!(&*parsed.entries, &arrivals.map(Entry)[..]);
                prop_assert!(live.text(CursorScope::AllOwners).len() <= 36);
            }
        }
    }
}
