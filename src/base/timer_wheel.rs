//! A hierarchical timer wheel, which returns keys once their deadlines have passed.
//!
//! - Deadlines are rounded up to a tick. A key is never early, and is less than one tick late if the caller asks in
//!   time.
//! - **Entries cannot be cancelled.** The caller keeps the real deadline, checks it when the key expires, and inserts
//!   the key again if the deadline has moved. With one entry per timer, the wheel's size follows the number of timers.
//! - Insertion is O(1). An entry moves at most once per level, and empty slots cost nothing, so a jump of hours costs
//!   only as much as its entries.
//!
//! Level `l` has 64 slots, each `64^l` ticks wide. An entry's level is the highest base-64 digit in which its tick
//! differs from the present tick, and that digit is its slot. Therefore:
//! - all entries of a level are in slots after the present tick's digit, so the lowest occupied slot is next;
//! - every entry of a lower level expires before every entry of a higher one.

use crate::base::time::{Deadline, Now};

const DIGIT_BITS: u32 = 6;
const SLOTS: usize = 1 << DIGIT_BITS;
const LEVELS: usize = 7;
/// Later deadlines are clamped to this tick, which is 139 years away with ticks of a millisecond.
const TICK_LAST: u64 = (1 << (DIGIT_BITS * LEVELS as u32)) - 1;
/// The capacity that an emptied slot keeps. Without a limit, every slot would keep its peak memory.
const SLOT_ENTRIES_KEPT: usize = 64;

/// A timer wheel with keys of type `K`. The resolution `TICK_MS` is a constant, which avoids a division per deadline.
#[derive(Debug)]
pub(crate) struct TimerWheel<K, const TICK_MS: u64> {
    /// Stored inline, because every event-loop iteration reads the levels' `occupied` bits.
    levels: [WheelLevel<K>; LEVELS],
    /// The last expired tick. Every entry in a slot is later.
    present: u64,
    /// Expired keys that [`Self::advance`] has yet to return.
    due: Vec<K>,
    len: usize,
}

#[derive(Debug)]
struct WheelLevel<K> {
    slots: Vec<Vec<TimerEntry<K>>>,
    /// Bit `s` is set exactly when slot `s` has entries.
    occupied: u64,
}

#[derive(Debug, Clone, Copy)]
struct TimerEntry<K> {
    tick: u64,
    key: K,
}

/// A slot and the tick at which it begins.
struct NextSlot {
    level: usize,
    slot: usize,
    begins: u64,
}

impl<K: Copy, const TICK_MS: u64> Default for TimerWheel<K, TICK_MS> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K: Copy, const TICK_MS: u64> TimerWheel<K, TICK_MS> {
    #[must_use]
    pub(crate) fn new() -> Self {
        const { assert!(TICK_MS > 0, "a tick must last at least 1 ms") };
        let level = |_| WheelLevel { slots: (0..SLOTS).map(|_| Vec::new()).collect(), occupied: 0 };
        Self { levels: std::array::from_fn(level), present: 0, due: Vec::new(), len: 0 }
    }

    /// Adds a timer. A deadline at or before the present tick expires in the next [`Self::advance`].
    pub(crate) fn insert(&mut self, deadline: Deadline, key: K) {
        self.len += 1;
        self.insert_entry(TimerEntry { tick: deadline.0.div_ceil(TICK_MS).min(TICK_LAST), key });
    }

    /// Appends the keys that have expired by `now` to `due`: first those that were already due when inserted, then the
    /// others by tick. The wheel's time never goes backwards.
    pub(crate) fn advance(&mut self, now: Now, due: &mut Vec<K>) {
        let first = due.len();
        due.append(&mut self.due);
        let now = (now.0 / TICK_MS).min(TICK_LAST);
        while let Some(next) = self.next_occupied_slot().filter(|next| next.begins <= now) {
            self.present = next.begins;
            self.expire_slot(&next);
            due.append(&mut self.due);
        }
        self.present = self.present.max(now);
        self.len -= due.len() - first;
    }

    /// Returns when [`Self::advance`] next has work. This is early for a distant entry, which must first move to a
    /// lower level, but is never late.
    #[must_use]
    pub(crate) fn next_deadline(&self) -> Option<Deadline> {
        if !self.due.is_empty() {
            return Some(Deadline(self.present * TICK_MS));
        }
        self.next_occupied_slot().map(|next| Deadline(next.begins * TICK_MS))
    }

    #[cfg(test)]
    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    fn insert_entry(&mut self, entry: TimerEntry<K>) {
        if entry.tick <= self.present {
            self.due.push(entry.key);
            return;
        }
        let highest_differing_bit = (entry.tick ^ self.present).ilog2();
        let level = (highest_differing_bit / DIGIT_BITS) as usize;
        let slot = slot_at_level(entry.tick, level);
        if let Some(level) = self.levels.get_mut(level)
            && let Some(entries) = level.slots.get_mut(slot)
        {
            entries.push(entry);
            level.occupied |= 1 << slot;
        }
    }

    fn next_occupied_slot(&self) -> Option<NextSlot> {
        let (level, lowest) = self.levels.iter().enumerate().find(|(_, level)| level.occupied != 0)?;
        let slot = lowest.occupied.trailing_zeros() as usize;
        let shift = DIGIT_BITS * level as u32;
        let block = self.present >> (shift + DIGIT_BITS) << (shift + DIGIT_BITS);
        let begins = block | (slot as u64) << shift;
        debug_assert!(begins > self.present, "an occupied slot must be later than the current tick");
        Some(NextSlot { level, slot, begins })
    }

    /// Empties the slot that begins at the present tick. Its entries expire or move to lower levels.
    fn expire_slot(&mut self, next: &NextSlot) {
        let Some(level) = self.levels.get_mut(next.level) else { return };
        level.occupied &= !(1 << next.slot);
        let mut entries = level.slots.get_mut(next.slot).map(std::mem::take).unwrap_or_default();
        for entry in entries.drain(..) {
            self.insert_entry(entry);
        }
        entries.shrink_to(SLOT_ENTRIES_KEPT);
        if let Some(slot) = self.levels.get_mut(next.level).and_then(|level| level.slots.get_mut(next.slot)) {
            debug_assert!(slot.is_empty(), "a slot's entries must all move to lower levels");
            *slot = entries;
        }
    }
}

const fn slot_at_level(tick: u64, level: usize) -> usize {
    (tick >> (DIGIT_BITS * level as u32)) as usize % SLOTS
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const HOUR: u64 = 3_600_000;
    const TICK_MS: u64 = 8;

    type Wheel = TimerWheel<u64, TICK_MS>;

    fn advance<const TICK_MS: u64>(wheel: &mut TimerWheel<u64, TICK_MS>, now: u64) -> Vec<u64> {
        let mut due = Vec::new();
        wheel.advance(Now(now), &mut due);
        due
    }

    #[test]
    fn timers_expire_never_early_and_less_than_a_tick_late() {
        for deadline in [1, 7, 8, 9, 511, 512, 513, 4_096, 32_768, 90_000, HOUR, 25 * HOUR, 400 * 24 * HOUR] {
            let mut wheel = Wheel::new();
            wheel.insert(Deadline(deadline), deadline);
            assert_eq!(advance(&mut wheel, deadline - 1), [0u64; 0], "{deadline}");
            assert_eq!(wheel.len(), 1);
            assert_eq!(advance(&mut wheel, deadline + TICK_MS - 1), [deadline]);
            assert!(wheel.len() == 0);
            assert_eq!(wheel.next_deadline(), None);
        }
    }

    #[test]
    fn deadlines_round_up_to_the_chosen_tick() {
        fn assert_rounds_up_to_tick<const TICK_MS: u64>() {
            for deadline in [1_000, 1_001, 2_000, 90_001] {
                let mut wheel = TimerWheel::<u64, TICK_MS>::new();
                wheel.insert(Deadline(deadline), deadline);
                assert_eq!(advance(&mut wheel, deadline - 1), [0u64; 0], "{deadline} with a tick of {TICK_MS}");
                assert!(wheel.next_deadline().is_some_and(|next| next.0 < deadline + TICK_MS));
                let tick = deadline.next_multiple_of(TICK_MS);
                assert_eq!((advance(&mut wheel, tick - 1), advance(&mut wheel, tick)), (vec![], vec![deadline]));
            }
        }
        assert_rounds_up_to_tick::<1>();
        assert_rounds_up_to_tick::<50>();
        assert_rounds_up_to_tick::<1_000>();
    }

    #[test]
    fn past_deadline_expires_at_once() {
        let mut wheel = Wheel::new();
        assert_eq!(advance(&mut wheel, 1_000), [0u64; 0]);
        wheel.insert(Deadline(1_000), 1);
        wheel.insert(Deadline(3), 2);
        assert_eq!(wheel.next_deadline(), Some(Deadline(1_000)));
        assert_eq!(advance(&mut wheel, 1_000), [1, 2]);
        assert_eq!(advance(&mut wheel, 1_000), [0u64; 0]);
    }

    #[test]
    fn jump_of_hours_expires_all_timers_in_order() {
        let mut wheel = Wheel::new();
        let deadlines: Vec<u64> = (0..5_000_u64).map(|n| (n * 7_919) % (6 * HOUR)).collect();
        for deadline in &deadlines {
            wheel.insert(Deadline(*deadline), *deadline);
        }
        let due = advance(&mut wheel, 7 * HOUR);
        assert_eq!(due.len(), deadlines.len());
        assert!(due.is_sorted_by_key(|deadline| deadline.div_ceil(TICK_MS)));
        wheel.insert(Deadline(7 * HOUR + 100), 1);
        assert_eq!(advance(&mut wheel, 7 * HOUR + 104), [1]);
    }

    #[test]
    fn following_the_next_deadline_visits_every_timer_in_few_steps() {
        let mut wheel = Wheel::new();
        wheel.insert(Deadline(30 * 24 * HOUR), 1);
        wheel.insert(Deadline(15_000), 2);
        let mut seen = Vec::new();
        let mut steps = 0;
        while let Some(next) = wheel.next_deadline() {
            seen.extend(advance(&mut wheel, next.0).into_iter().map(|key| (key, next.0)));
            steps += 1;
        }
        assert_eq!(seen, [(2, 15_000), (1, 30 * 24 * HOUR)]);
        assert!(steps <= 2 * LEVELS, "{steps} steps");
    }

    #[test]
    fn maximum_deadline_is_clamped_without_overflow() {
        let mut wheel = Wheel::new();
        wheel.insert(Deadline(u64::MAX), 1);
        assert_eq!(advance(&mut wheel, 1_000 * 365 * 24 * HOUR), [0u64; 0]);
        assert!(wheel.next_deadline().is_some());
        assert_eq!(advance(&mut wheel, u64::MAX), [1]);
        wheel.insert(Deadline(u64::MAX), 2);
        assert_eq!(advance(&mut wheel, u64::MAX), [2]);
    }

    #[test]
    fn advancing_to_an_earlier_time_is_ignored() {
        let mut wheel = Wheel::new();
        advance(&mut wheel, 10_000);
        wheel.insert(Deadline(20_000), 1);
        assert_eq!(advance(&mut wheel, 5_000), [0u64; 0]);
        assert_eq!(advance(&mut wheel, 19_999), [0u64; 0]);
        assert_eq!(advance(&mut wheel, 20_000), [1]);
    }

    #[test]
    fn a_drained_slot_gives_its_memory_back() {
        let mut wheel = Wheel::new();
        for key in 0..100_000 {
            wheel.insert(Deadline(15_000), key);
        }
        assert_eq!(advance(&mut wheel, 15_000).len(), 100_000);
        let kept: usize = wheel.levels.iter().flat_map(|level| &level.slots).map(Vec::capacity).sum();
        assert!(kept <= LEVELS * SLOTS * SLOT_ENTRIES_KEPT, "{kept} entries");
    }

    proptest! {
        #[test]
        fn wheel_behaves_like_a_list_of_deadlines(steps in prop::collection::vec((0_u32..40, any::<u64>(), 0_u32..36, any::<u64>()), 1..200)) {
            let mut wheel = Wheel::new();
            let mut model = Vec::<(u64, u64)>::new();
            let mut now = 0_u64;
            for (key, (ahead_bits, ahead, step_bits, step)) in (0_u64..).zip(steps) {
                let deadline = now.saturating_sub(20) + ahead % (1 << ahead_bits);
                wheel.insert(Deadline(deadline), key);
                model.push((deadline, key));

                let next = now + step % (1 << step_bits);
                let earliest = model.iter().map(|(deadline, _)| *deadline).min().unwrap();
                prop_assert!(wheel.next_deadline().unwrap().0 < earliest.max(now) + TICK_MS, "the deadline is late");
                now = next;
                let mut due = advance(&mut wheel, now);
                due.sort_unstable();
                let tick = now / TICK_MS;
                let expected: Vec<u64> = model.iter().filter(|(deadline, _)| deadline.div_ceil(TICK_MS) <= tick).map(|(_, key)| *key).collect();
                model.retain(|(deadline, _)| deadline.div_ceil(TICK_MS) > tick);
                prop_assert_eq!(due, expected);
                prop_assert_eq!(wheel.len(), model.len());
            }
        }
    }
}
