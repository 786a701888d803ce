//! Fits a snapshot into the replay buffers, and finds the settings that a larger one needs.
//!
//! A snapshot that was written with the same settings can exceed `AEP_BUFFER_BYTES`: earlier releases had larger
//! defaults, and each process packs the events differently. The buffers get an *overdraft* for the excess. Evictions
//! repay it gradually, so that consumers can still resume after the first new events have arrived.

use std::sync::Arc;

use super::SnapshotCounts;
use crate::base::segment_pool::CHUNK_BYTES;
use crate::relay::directory::Directory;
use crate::relay::owner::Owner;

/// A snapshot may need more memory than its writer did: up to `AEP_BUFFER_BYTES` divided by this.
const REPACKING_SHARE: usize = 8;
/// A generous estimate of a session's memory, without its name and events.
const SESSION_BYTES: usize = 1 << 10;
/// A generous estimate of an event's index entries.
const EVENT_INDEX_BYTES: usize = 256;

/// Runs `restore` with enough memory for the snapshot of a relay whose `AEP_BUFFER_BYTES` was `writer_bytes_max`.
///
/// The overdraft is at most about a quarter of `AEP_MEMORY`.
pub(crate) fn restore_with_overdraft<T>(
    owners: &mut [&mut Owner],
    writer_bytes_max: usize,
    restore: impl FnOnce(&mut [&mut Owner]) -> T,
) -> T {
    let Some(budget) = owners.first().map(|owner| Arc::clone(&owner.shared.replay_budget)) else {
        return restore(owners);
    };
    let capacity = budget.capacity_bytes();
    let cores = owners.len();

    // Each core can be left with a partly used chunk.
    let repacking = capacity / REPACKING_SHARE + cores * CHUNK_BYTES;
    budget.set_overdraft(writer_bytes_max.saturating_sub(capacity) + repacking);
    for owner in owners.iter_mut() {
        owner.questions.grow_for_buffer_bytes(writer_bytes_max, cores);
    }

    let result = restore(owners);

    // New events must not use what the snapshot did not need.
    budget.set_overdraft(budget.used_bytes().saturating_sub(capacity));
    result
}

/// Counts what the replay buffers hold.
pub(crate) fn count_buffered(owners: &[&mut Owner]) -> SnapshotCounts {
    let mut counts = SnapshotCounts::default();
    for (_, _, buffer) in owners.iter().flat_map(|owner| owner.directory.sessions_newest_first()) {
        counts.sessions += usize::from(!buffer.is_empty());
        counts.events += buffer.len();
    }
    counts
}

/// The size of a snapshot, in the units of the buffers' limits.
#[derive(Debug, Default)]
pub(crate) struct SnapshotSize {
    counts: SnapshotCounts,
    longest_session_events: usize,
    /// An estimate of the replay memory.
    bytes: usize,
}

impl SnapshotSize {
    pub(crate) fn counts(&self) -> SnapshotCounts {
        self.counts
    }

    /// Adds a session that has just been restored into `directory`. Its saved events have `text_bytes` in total.
    pub(super) fn add_session(&mut self, directory: &Directory, name: &str, events: usize, text_bytes: usize) {
        self.counts.sessions += usize::from(events > 0);
        self.counts.events += events;
        self.longest_session_events = self.longest_session_events.max(events);

        let buffer_bytes = match directory.session(name).and_then(|id| directory.buffer(id)) {
            Some(buffer) if buffer.len() == events => buffer.held_bytes(),
            // The session was trimmed, so it cannot be measured. Large events are not compressed, and leave up to a
            // quarter of their segments empty.
            _ => text_bytes / 3 * 4 + text_bytes.min(CHUNK_BYTES) + events * EVENT_INDEX_BYTES,
        };
        self.bytes += SESSION_BYTES + name.len() + buffer_bytes;
    }

    /// Lists the settings that must be raised to hold the whole snapshot, as `NAME=VALUE`.
    pub(crate) fn required_settings(&self, owner: &Owner) -> String {
        let limits = &owner.shared.limits;
        let mut settings = Vec::new();

        if self.counts.sessions > limits.sessions_max {
            settings.push(format!("AEP_MAX_SESSIONS={}", self.counts.sessions));
        }
        if self.longest_session_events > limits.buffer_events_max {
            settings.push(format!("AEP_BUFFER={}", self.longest_session_events));
        }
        if self.bytes > limits.replay_bytes_max {
            settings.push(format!("AEP_BUFFER_BYTES={}MiB", self.bytes.div_ceil(1 << 20)));
        }

        settings.join(" ")
    }
}
