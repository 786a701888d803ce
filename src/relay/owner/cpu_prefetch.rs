//! Warms the CPU cache ahead of a batch of events.
//!
//! Buffering an event probes its session's hash table for a duplicate, and evicting one probes it again. With many
//! sessions, both probes miss the cache. Loading the buckets of several events at once lets those misses overlap.

use crate::relay::directory::Directory;
use crate::relay::event::Batch;

/// Events whose buckets are loaded together.
const WINDOW_EVENTS: usize = 64;
/// Below this number of events, prefetching saves less than its extra session lookup costs.
const WINDOW_EVENTS_MIN: usize = 4;

/// Prefetches for the next window of events, if one begins at `index`.
#[inline]
pub(super) fn prefetch_next_events_if_due(directory: &Directory, batch: &Batch, index: usize, events_max: usize) {
    if index.is_multiple_of(WINDOW_EVENTS) && index + WINDOW_EVENTS_MIN <= batch.len() {
        prefetch_event_window(directory, batch, index, events_max);
    }
}

/// Assumes that a window has one session if its first and last events do. A wrong guess only wastes the loads.
#[inline(never)]
fn prefetch_event_window(directory: &Directory, batch: &Batch, start: usize, events_max: usize) {
    let end = batch.len().min(start + WINDOW_EVENTS);
    let session = batch.event(start).session().filter(|name| batch.event(end - 1).session() == Some(name));
    if let Some(buffer) = session.and_then(|name| directory.buffer(directory.session(name)?)) {
        buffer.prefetch_for_admission(batch.fingerprints(start..end), events_max);
    }
}
