//! Remembers what a class may see of the events that this core has just replayed.
//!
//! Viewers who join together replay the same events. Applying their grants means parsing each event and often
//! rewriting it, which costs far more than framing it, so only the first of them does that.
//!
//! Invariant: an entry is used only for an event with the same bytes, which a store has returned for the same class.
//! The cache therefore never delivers an event that was erased, or one that another client's grants have shaped.

use std::collections::HashMap;
use std::ops::Range;

use crate::relay::fanout::delivery_class::ClassId;

/// An event that needs more than the capacity divided by this is not kept.
const EVENT_SHARE: usize = 16;

/// One core's recently replayed events. It is emptied when it is full.
#[derive(Debug)]
pub(super) struct ReplayedEventCache {
    /// By class and arrival number.
    entries: HashMap<(ClassId, u64), CachedEvent>,
    bytes: Vec<u8>,
    bytes_max: usize,
}

/// The places of an event in [`ReplayedEventCache::bytes`]. They are equal if it is delivered unchanged.
#[derive(Debug)]
struct CachedEvent {
    stored: Range<usize>,
    delivered: Range<usize>,
}

impl ReplayedEventCache {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { entries: HashMap::new(), bytes: Vec::new(), bytes_max }
    }

    /// Returns the text that a class gets of the event `stored`.
    pub(super) fn get(&self, class: ClassId, arrival: u64, stored: &[u8]) -> Option<&[u8]> {
        let entry = self.entries.get(&(class, arrival)).filter(|entry| self.bytes[entry.stored.clone()] == *stored)?;
        Some(&self.bytes[entry.delivered.clone()])
    }

    pub(super) fn insert(&mut self, class: ClassId, arrival: u64, stored: &[u8], delivered: &[u8]) {
        let needed = stored.len() + delivered.len();
        if needed > self.bytes_max / EVENT_SHARE {
            return;
        }
        if self.bytes.len() + needed > self.bytes_max {
            self.entries.clear();
            self.bytes.clear();
        }

        let stored_at = self.append(stored);
        let delivered_at = if delivered == stored { stored_at.clone() } else { self.append(delivered) };
        self.entries.insert((class, arrival), CachedEvent { stored: stored_at, delivered: delivered_at });
    }

    fn append(&mut self, text: &[u8]) -> Range<usize> {
        self.bytes.reserve_exact(self.bytes_max - self.bytes.len());
        self.bytes.extend_from_slice(text);
        self.bytes.len() - text.len()..self.bytes.len()
    }
}
