//! An LRU list of session slots: a doubly linked list in a table, ordered by tick.
//!
//! Ticks are assigned on the receiving cores and may reach the owner slightly out of order. Insertion therefore
//! searches from the newest end, which takes O(1) for the newest tick. Among equal ticks, the later insertion counts as
//! newer.
//!
//! Invariant: ticks never decrease from `oldest` to `newest`, and both directions list the same slots.

/// The end of the list.
const NONE: u32 = u32::MAX;

#[derive(Debug, Clone, Copy)]
struct Link {
    tick: u64,
    older: u32,
    newer: u32,
}

#[derive(Debug)]
pub(super) struct RecencyList {
    links: Vec<Link>,
    oldest: u32,
    newest: u32,
}

impl Default for RecencyList {
    fn default() -> Self {
        Self { links: Vec::new(), oldest: NONE, newest: NONE }
    }
}

impl RecencyList {
    /// Inserts a slot that is not in the list.
    pub(super) fn insert(&mut self, slot: u32, tick: u64) {
        let mut older = self.newest;
        while older != NONE && self.link_of_slot(older).tick > tick {
            older = self.link_of_slot(older).older;
        }
        let newer = if older == NONE { self.oldest } else { self.link_of_slot(older).newer };
        let link = Link { tick, older, newer };
        let at = slot as usize;
        if at >= self.links.len() {
            self.links.resize(at + 1, Link { tick: 0, older: NONE, newer: NONE });
        }
        self.links[at] = link;
        self.connect_neighbors(older, slot);
        self.connect_neighbors(slot, newer);
    }

    pub(super) fn remove(&mut self, slot: u32) {
        let Link { older, newer, .. } = self.link_of_slot(slot);
        if older == NONE {
            self.oldest = newer;
        } else {
            self.links[older as usize].newer = newer;
        }
        if newer == NONE {
            self.newest = older;
        } else {
            self.links[newer as usize].older = older;
        }
    }

    /// Moves a listed slot to `tick`, unless its current tick is higher.
    pub(super) fn touch(&mut self, slot: u32, tick: u64) {
        if tick < self.link_of_slot(slot).tick {
            return;
        }
        if self.newest == slot {
            self.links[slot as usize].tick = tick;
        } else {
            self.remove(slot);
            self.insert(slot, tick);
        }
    }

    /// Returns the highest tick, or 0.
    pub(super) fn newest_tick(&self) -> u64 {
        self.links.get(self.newest as usize).map_or(0, |link| link.tick)
    }

    /// Makes a listed slot the newest, with a tick of at least `tick`.
    #[inline]
    pub(super) fn make_newest(&mut self, slot: u32, tick: u64) {
        if self.newest == slot {
            let own = &mut self.links[slot as usize].tick;
            *own = tick.max(*own);
            return;
        }
        let older = self.newest;
        let tick = tick.max(self.newest_tick());
        self.remove(slot);
        self.links[slot as usize] = Link { tick, older, newer: NONE };
        self.connect_neighbors(older, slot);
        self.newest = slot;
    }

    pub(super) fn tick_of_slot(&self, slot: u32) -> u64 {
        self.link_of_slot(slot).tick
    }

    pub(super) fn slots_oldest_first(&self) -> impl Iterator<Item = (u64, u32)> {
        self.slots_oldest_first_from(None)
    }

    /// Returns the list from the tick of the listed slot `first` on, or all of it.
    pub(super) fn slots_oldest_first_from(&self, first: Option<u32>) -> impl Iterator<Item = (u64, u32)> {
        let follow = |slot: u32| Some(slot).filter(|&slot| slot != NONE);
        let tied = |slot: &u32| {
            follow(self.link_of_slot(*slot).older).filter(|older| self.tick_of_slot(*older) == self.tick_of_slot(*slot))
        };
        let first = std::iter::successors(first, tied).last();
        std::iter::successors(follow(first.unwrap_or(self.oldest)), move |&slot| follow(self.link_of_slot(slot).newer))
            .map(|slot| (self.link_of_slot(slot).tick, slot))
    }

    pub(super) fn slots_newest_first(&self) -> impl Iterator<Item = (u64, u32)> {
        let follow = |slot: u32| Some(slot).filter(|&slot| slot != NONE);
        std::iter::successors(follow(self.newest), move |&slot| follow(self.link_of_slot(slot).older))
            .map(|slot| (self.link_of_slot(slot).tick, slot))
    }

    fn link_of_slot(&self, slot: u32) -> Link {
        self.links[slot as usize]
    }

    fn connect_neighbors(&mut self, older: u32, newer: u32) {
        match older {
            NONE => self.oldest = newer,
            older => self.links[older as usize].newer = newer,
        }
        match newer {
            NONE => self.newest = older,
            newer => self.links[newer as usize].older = older,
        }
    }

    #[cfg(test)]
    pub(super) fn check_invariants(&self) {
        let forward: Vec<_> = self.slots_oldest_first().collect();
        assert!(forward.is_sorted_by_key(|&(tick, _)| tick));
        let mut backward: Vec<_> = self.slots_newest_first().collect();
        backward.reverse();
        assert_eq!(forward, backward);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn behaves_like_a_sorted_list(steps in prop::collection::vec((0u32..8, 0u64..4, any::<bool>()), 1..200)) {
            let mut recency = RecencyList::default();
            let mut model: Vec<(u64, u32)> = Vec::new();
            let mut latest = 0;

            for (slot, lag, remove) in steps {
                latest += 1;
                let tick = 10 + latest - lag.min(latest);
                let filed = model.iter().position(|&(_, other)| other == slot);
                match filed {
                    Some(at) if remove => {
                        model.remove(at);
                        recency.remove(slot);
                    }
                    Some(at) => {
                        if model[at].0 <= tick {
                            model.remove(at);
                            let behind = model.partition_point(|&(other, _)| other <= tick);
                            model.insert(behind, (tick, slot));
                        }
                        recency.touch(slot, tick);
                    }
                    None => {
                        let behind = model.partition_point(|&(other, _)| other <= tick);
                        model.insert(behind, (tick, slot));
                        recency.insert(slot, tick);
                    }
                }

                recency.check_invariants();
                prop_assert!(recency.slots_oldest_first().eq(model.iter().copied()));
            }
        }
    }
}
