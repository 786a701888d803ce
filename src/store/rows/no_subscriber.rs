//! Identifies the dead letters of events that had no subscriber.
//!
//! Such a row has an empty `subscription_id`. Its `event_id` holds a *key*, the fingerprint of the event's text, so the
//! index on that column finds the letter of a repost. A tenant has at most one letter per key.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use super::DeadLetterRow;

/// Every key sorts into this range.
pub(in crate::store) const KEY_RANGE: Range<&str> = "no-subscriber:".."no-subscriber;";

/// The SQL condition that matches what [`had_no_subscriber`] does.
pub(in crate::store) const NO_SUBSCRIBER_SQL: &str =
    "event_id >= 'no-subscriber:' AND event_id < 'no-subscriber;' AND subscription_id = ''";

/// The bytes that a letter's ids and numbers take in its row and in the indexes.
pub(in crate::store) const LETTER_OVERHEAD_BYTES: usize = 320;
/// How often a letter's row and the indexes repeat the names of its session and tenant.
pub(in crate::store) const NAME_COPIES: usize = 4;

/// The size of a [`KeyFilter`], 2 MiB. With a million keys, it gives a false positive for about 1 lookup in 200.
const FILTER_WORDS: usize = 1 << 18;

impl DeadLetterRow {
    /// Returns the key for the event with this fingerprint.
    pub(crate) fn no_subscriber_key([high, low]: [u64; 2]) -> String {
        format!("{}{high:016x}{low:016x}", KEY_RANGE.start)
    }

    /// Returns whether the event became a dead letter because it had no subscriber.
    pub(crate) fn had_no_subscriber(&self) -> bool {
        had_no_subscriber(&self.subscription_id, &self.event_id)
    }
}

/// Returns whether a dead letter with these columns is that of an event without a subscriber.
pub(in crate::store) fn had_no_subscriber(subscription_id: &str, event_id: &str) -> bool {
    subscription_id.is_empty() && event_id.starts_with(KEY_RANGE.start)
}

/// Returns what a letter counts toward the byte limit, which is about the space that it takes on disk.
pub(in crate::store) fn counted_bytes(payload_bytes: usize, session: &str, tenant: Option<&str>) -> u64 {
    (payload_bytes + NAME_COPIES * (session.len() + tenant.map_or(0, str::len)) + LETTER_OVERHEAD_BYTES) as u64
}

/// What the store has done with the dead letter of an event that had no subscriber.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum LetterOutcome {
    #[default]
    Added,
    /// The tenant already has a letter with the same key.
    Known,
    /// The letter does not fit under the byte limit.
    Refused,
}

/// The outcome of one letter, which the store thread writes and the cores read. It is valid after a successful commit.
#[derive(Debug, Clone, Default)]
pub struct SharedLetterOutcome(Arc<Mutex<LetterOutcome>>);

impl SharedLetterOutcome {
    pub(crate) fn get(&self) -> LetterOutcome {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(in crate::store) fn set(&self, outcome: LetterOutcome) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = outcome;
    }
}

impl PartialEq for SharedLetterOutcome {
    fn eq(&self, other: &Self) -> bool {
        self.get() == other.get()
    }
}

/// A Bloom filter of the keys that the store has held since the filter was loaded. It spares other tasks a database
/// lookup.
///
/// The store thread adds a key before it confirms the letter's commit, so a repost after the 202 finds it.
#[derive(Debug, Default)]
pub(in crate::store) struct KeyFilter(OnceLock<Box<[AtomicU64]>>);

impl KeyFilter {
    pub(in crate::store) fn insert(&self, key: &str) {
        let (index, bits) = word_index_and_bits(key);
        self.words()[index].fetch_or(bits, Ordering::Relaxed);
    }

    /// Replaces the keys with those of `other`. A concurrent lookup finds every key that both filters have.
    pub(in crate::store) fn replace_with(&self, other: &Self) {
        for (word, new) in self.words().iter().zip(other.words()) {
            word.store(new.load(Ordering::Relaxed), Ordering::Relaxed);
        }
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

        (0..10_000).for_each(|number| filter.insert(&key(number)));
        assert!((0..10_000).all(|number| filter.may_contain(|| key(number))));
        assert!((10_000..20_000).filter(|number| filter.may_contain(|| key(*number))).count() < 3);

        filter.fill();
        assert!(filter.may_contain(|| key(20_000)));

        let reloaded = KeyFilter::default();
        reloaded.insert(&key(1));
        filter.replace_with(&reloaded);
        assert!(filter.may_contain(|| key(1)) && !filter.may_contain(|| key(2)));
    }
}
