//! A table with stable indices whose memory is charged to the pool, and the growth steps of a session's tables.

use crate::base::segment_pool::{PoolFull, SegmentPool};

/// Returns the capacity that follows `capacity`. There are four steps to each doubling, so less than a fifth of a large
/// table is unused.
pub(super) fn next_capacity(capacity: usize) -> usize {
    let step = ((capacity + 1).next_power_of_two() / 8).max(4);
    (capacity + 1).next_multiple_of(step)
}

#[derive(Debug)]
enum Slot<T> {
    Occupied(T),
    /// Holds the index of the next vacant slot, which is the number of slots if there is none.
    Vacant(u32),
}

/// Values by index. The table shrinks only in [`ChargedSlab::take_all`].
#[derive(Debug)]
pub(super) struct ChargedSlab<T> {
    slots: Vec<Slot<T>>,
    /// The index of the next insertion.
    vacant: u32,
    len: u32,
}

impl<T> Default for ChargedSlab<T> {
    fn default() -> Self {
        Self { slots: Vec::new(), vacant: 0, len: 0 }
    }
}

impl<T> ChargedSlab<T> {
    pub(super) fn charged_bytes(&self) -> usize {
        self.slots.capacity() * size_of::<Slot<T>>()
    }

    /// Returns a number above every index in use.
    pub(super) fn index_end(&self) -> u32 {
        // `reserve` keeps the number of slots within 32 bits.
        self.slots.len() as u32
    }

    /// Reserves capacity for `count` insertions.
    pub(super) fn reserve(&mut self, pool: &mut SegmentPool, count: usize) -> Result<(), PoolFull> {
        let needed = self.len as usize + count;
        if needed > self.slots.capacity() {
            let capacity = next_capacity(needed - 1);
            u32::try_from(capacity).map_err(|_| PoolFull)?;
            pool.charge((capacity - self.slots.capacity()) * size_of::<Slot<T>>())?;
            self.slots.reserve_exact(capacity - self.slots.len());
            debug_assert_eq!(self.slots.capacity(), capacity, "the charge must match the capacity");
        }
        Ok(())
    }

    /// Adds a value and returns its index. Call `reserve` first.
    pub(super) fn insert(&mut self, value: T) -> u32 {
        debug_assert!((self.len as usize) < self.slots.capacity(), "no capacity was reserved");
        let index = self.vacant;
        if let Some(&Slot::Vacant(next)) = self.slots.get(index as usize) {
            self.slots[index as usize] = Slot::Occupied(value);
            self.vacant = next;
        } else {
            self.slots.push(Slot::Occupied(value));
            self.vacant = self.index_end();
        }
        self.len += 1;
        index
    }

    pub(super) fn remove(&mut self, index: u32) -> Option<T> {
        self.get(index)?;
        let next = std::mem::replace(&mut self.vacant, index);
        self.len -= 1;
        std::mem::replace(&mut self.slots[index as usize], Slot::Vacant(next)).into_value()
    }

    pub(super) fn get(&self, index: u32) -> Option<&T> {
        match self.slots.get(index as usize)? {
            Slot::Occupied(value) => Some(value),
            Slot::Vacant(_) => None,
        }
    }

    pub(super) fn get_mut(&mut self, index: u32) -> Option<&mut T> {
        match self.slots.get_mut(index as usize)? {
            Slot::Occupied(value) => Some(value),
            Slot::Vacant(_) => None,
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (u32, &T)> + Clone {
        (0..self.index_end()).filter_map(|index| Some((index, self.get(index)?)))
    }

    /// Removes all values, and releases the table's memory.
    pub(super) fn take_all(&mut self, pool: &mut SegmentPool) -> impl Iterator<Item = T> + use<T> {
        pool.release(self.charged_bytes());
        std::mem::take(self).slots.into_iter().filter_map(Slot::into_value)
    }
}

impl<T> Slot<T> {
    fn into_value(self) -> Option<T> {
        match self {
            Self::Occupied(value) => Some(value),
            Self::Vacant(_) => None,
        }
    }
}
