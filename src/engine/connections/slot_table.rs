//! A table of values by connection slot, which takes no memory until a value is stored.

use crate::engine::service::ConnId;

/// A table grows by pages, because the allocator keeps the memory that a growing vector leaves behind.
const PAGE_SLOTS: usize = 256;

/// Values by connection slot. A vacant slot has the default value.
#[derive(Debug, Default)]
pub(super) struct SlotTable<T>(Vec<Box<[T]>>);

impl<T: Clone + Default> SlotTable<T> {
    pub(super) fn get(&self, id: ConnId) -> T {
        let slot = id.slot as usize;
        self.0.get(slot / PAGE_SLOTS).map(|page| page[slot % PAGE_SLOTS].clone()).unwrap_or_default()
    }

    /// Returns a slot's value, or `None` if the table has not grown that far.
    pub(super) fn get_mut(&mut self, id: ConnId) -> Option<&mut T> {
        let slot = id.slot as usize;
        self.0.get_mut(slot / PAGE_SLOTS).map(|page| &mut page[slot % PAGE_SLOTS])
    }

    pub(super) fn take(&mut self, id: ConnId) -> T {
        self.get_mut(id).map(std::mem::take).unwrap_or_default()
    }

    pub(super) fn insert(&mut self, id: ConnId, value: T) {
        let slot = id.slot as usize;
        while self.0.len() <= slot / PAGE_SLOTS {
            self.0.push(vec![T::default(); PAGE_SLOTS].into());
        }
        self.0[slot / PAGE_SLOTS][slot % PAGE_SLOTS] = value;
    }
}
