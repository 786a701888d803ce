//! Identifies the dead letters of events that had no subscriber.
//!
//! Such a row has an empty `subscription_id`. Its `event_id` holds a *key*, the fingerprint of the event's text, so the
//! index on that column finds the letter of a repost. A tenant has at most one letter per key.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Range;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use super::DeadLetterRow;

/// Every key sorts into this range.
pub(in crate::store) const KEY_RANGE: Range<&str> = "no-subscriber:".."no-subscriber;";

/// The size of a [`KeyFilter`], 2 MiB. With a million keys, it gives a false positive for about 1 lookup in 200.
const FILTER_WORDS: usize = 1 << 18;

impl DeadLetterRow {
    /// Returns the key for the event with this fingerprint.
    pub(crate) fn no_subscriber_key([high, low]: [u64; 2]) -> String {
        format!("{}{high:016x}{low:016x}", KEY_RANGE.start)
    }

    /// Returns whether the event became a dead letter because it had no subscriber.
    pub(crate) fn had_no_subscriber(&self) -> bool {
        self.subscription_id.is_empty() && self.event_id.starts_with(KEY_RANGE.start)
    }
}

/// A Bloom filter of the keys that the store has held since it was opened. It spares other tasks a database lookup.
///
/// The store thread adds a key before it confirms the letter's commit, so a repost after the 202 finds it.
#[derive(Debug, Default)]
pub(in crate::store) struct KeyFilter(OnceLock<Box<[AtomicU64]>>);

impl KeyFilter {
    /// Adds a key. Returns whether it may have been added before.
    pub(in crate::store) fn insert(&self, key: &str) -> bool {
        let (index, bits) = word_index_and_bits(key);
        self.words()[index].fetch_or(bits, Ordering::Relaxed) & bits == bits
    }

    /// Makes the filter contain every key.
    pub(in crate::store) fn fill(&self) {
        self.words().iter().for_each(|word| word.store(u64::MAX, Ordering::Relaxed));
    }

    /// Returns whether the key may have been added. An empty filter does not call `key`.
    pub(in crate::store) fn may_contain(&self, key: impl FnOnce() -> String) -> bool {
        self.0.get().is_some_and(|words| {
            let (index, bits) = word_index_and_bits(&key());
            words[index].load(Ordering::Relaxed) & bits == bits
        })
    }

    fn words(&self) -> &[AtomicU64] {
        self.0.get_or_init(|| (0..FILTER_WORDS).map(|_| AtomicU64::new(0)).collect())
    }
}

fn word_index_and_bits(key: &str) -> (usize, u64) {
    let mut hasher = DefaultHasher::new();
    key.hash(&mut hasher);
    let hash = hasher.finish();
    let bits = [0, 6, 12, 18, 24].iter().fold(0, |bits, shift| bits | (1 << ((hash >> shift) & 63)));
    ((hash >> 32) as usize % FILTER_WORDS, bits)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filter_contains_every_added_key_and_few_others() {
        let filter = KeyFilter::default();
        let key = |number| DeadLetterRow::no_subscriber_key([number, 0]);
        assert!(!filter.may_contain(|| unreachable!()));

        (0..10_000).for_each(|number| _ = filter.insert(&key(number)));
        assert!((0..10_000).all(|number| filter.may_contain(|| key(number)) && filter.insert(&key(number))));
        assert!((10_000..20_000).filter(|number| filter.may_contain(|| key(*number))).count() < 3);

        filter.fill();
        assert!(filter.may_contain(|| key(20_000)));
    }
}
