//! Owned, contiguous storage for events that are sent between cores.

use std::ops::Range;

use super::{Event, EventMeta, Extension};

/// Events from one sender for one owner core, in the order they were sent.
#[derive(Debug, Clone, Default)]
pub struct Batch {
    raw: String,
    text: String,
    extensions: Vec<Extension>,
    events: Vec<BatchEvent>,
}

/// An event's ranges in the batch's buffers. Spans in `meta` are relative to their starts.
#[derive(Debug, Clone)]
struct BatchEvent {
    raw: Range<usize>,
    text: Range<usize>,
    extensions: Range<usize>,
    meta: EventMeta,
}

impl Batch {
    /// Appends a copy of the event.
    pub fn push(&mut self, event: Event<'_>) {
        let raw = self.raw.len();
        let text = self.text.len();
        let extensions = self.extensions.len();
        self.raw.push_str(event.raw);
        self.text.push_str(event.text);
        self.extensions.extend_from_slice(event.extensions);
        self.events.push(BatchEvent {
            raw: raw..self.raw.len(),
            text: text..self.text.len(),
            extensions: extensions..self.extensions.len(),
            meta: *event.meta,
        });
    }

    /// Returns the number of events.
    #[must_use]
    pub fn len(&self) -> usize {
        self.events.len()
    }

    /// Returns whether the batch has no events.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.events.is_empty()
    }

    /// Returns the event at `index`.
    ///
    /// # Panics
    /// If `index` is not below [`Batch::len`].
    #[must_use]
    #[inline]
    pub fn event(&self, index: usize) -> Event<'_> {
        let event = &self.events[index];
        Event {
            raw: &self.raw[event.raw.clone()],
            text: &self.text[event.text.clone()],
            meta: &event.meta,
            extensions: &self.extensions[event.extensions.clone()],
        }
    }

    /// Returns all events in order.
    pub fn events(&self) -> impl ExactSizeIterator<Item = Event<'_>> {
        (0..self.len()).map(|index| self.event(index))
    }

    pub(crate) fn fingerprints(&self, range: Range<usize>) -> impl ExactSizeIterator<Item = u128> {
        self.events[range].iter().map(|event| event.meta.fingerprint)
    }

    /// Mixes each event's arrival number into its fingerprint, so that no buffer takes the event for a duplicate.
    /// `after` is the number before the first event.
    pub(crate) fn make_fingerprints_unique(&mut self, after: u64) {
        // An odd multiplier spreads consecutive numbers over the buckets of a hash table.
        const SPREAD: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;
        for (arrival, event) in (after + 1..).zip(&mut self.events) {
            event.meta.fingerprint ^= u128::from(arrival).wrapping_mul(SPREAD);
        }
    }

    /// Removes all events and keeps the allocations.
    pub fn clear(&mut self) {
        self.raw.clear();
        self.text.clear();
        self.extensions.clear();
        self.events.clear();
    }

    /// Returns the total length of the events' JSON text.
    #[must_use]
    pub(crate) fn bytes_len(&self) -> usize {
        self.raw.len()
    }

    /// Returns the batch's memory usage in bytes, including unused capacity.
    #[must_use]
    pub fn weight(&self) -> usize {
        size_of::<Self>()
            + self.raw.capacity()
            + self.text.capacity()
            + self.extensions.capacity() * size_of::<Extension>()
            + self.events.capacity() * size_of::<BatchEvent>()
    }
}
