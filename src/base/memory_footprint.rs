//! Estimates the heap memory of values for memory budgets, including allocator overhead and spare capacity.
//!
//! The estimates err upwards: a container counts as if it had just grown.

/// The allocator's header per allocation.
const HEADER_BYTES: usize = size_of::<usize>();
/// The allocator's alignment. The smallest allocation is twice this.
const ALIGNMENT_BYTES: usize = 16;

/// Returns the memory that an allocation of `bytes` takes.
#[must_use]
pub(crate) const fn allocation_bytes(bytes: usize) -> usize {
    if bytes == 0 {
        return 0;
    }
    let taken = bytes.saturating_add(HEADER_BYTES).div_ceil(ALIGNMENT_BYTES).saturating_mul(ALIGNMENT_BYTES);
    if taken < 2 * ALIGNMENT_BYTES { 2 * ALIGNMENT_BYTES } else { taken }
}

/// Returns the memory of an `Arc<str>` of `len` bytes.
#[must_use]
pub(crate) const fn arc_str_bytes(len: usize) -> usize {
    allocation_bytes(2 * size_of::<usize>() + len)
}

/// Returns the memory per hash table entry, with its control byte, at the load factor of 7/16 after growth.
#[must_use]
pub(crate) const fn table_entry_bytes<T>() -> usize {
    (size_of::<T>() + 1) * 16 / 7 + 1
}

/// Returns the memory of a hash table with this `capacity`, at the maximum load factor of 7/8.
#[must_use]
pub(crate) const fn hash_table_bytes<T>(capacity: usize) -> usize {
    capacity.div_ceil(7) * 8 * (size_of::<T>() + 1)
}

/// Returns the memory per item of a vector or B-tree, which may be half empty.
#[must_use]
pub(crate) const fn collection_item_bytes<T>() -> usize {
    2 * size_of::<T>()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocations_have_a_minimum_size_and_a_header() {
        for (bytes, taken) in [(0, 0), (1, 32), (24, 32), (25, 48), (40, 48), (41, 64), (1 << 20, (1 << 20) + 16)] {
            assert_eq!(allocation_bytes(bytes), taken, "{bytes}");
        }
    }

    #[test]
    fn estimates_include_spare_capacity_and_overhead() {
        assert!(table_entry_bytes::<[u8; 15]>() * 7 >= 16 * 16);
        assert_eq!(arc_str_bytes(8), 32);
        assert_eq!(collection_item_bytes::<u64>(), 16);
    }
}
