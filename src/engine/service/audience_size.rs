//! Classifies deliveries by how many consumers get the same event, so that a crowd does not delay other connections.
//! This is rule 2 of `connections/flush/mod.rs`.
//!
//! A reply to a connection that already waits for a flush is written with its events. In the session transport, all
//! sessions that get events in one iteration count as one audience.

use super::Outbox;

/// How many of a core's consumers get the same event. Each size has a flush list, and a share of every flush.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum AudienceSize {
    /// Up to 16, which is the shortest flush that a crowd gets. Also replies, commands and replays.
    #[default]
    Small,
    /// Up to 256, which is one full flush.
    Medium,
    /// More than one flush can write.
    Large,
}

impl AudienceSize {
    /// All sizes, in the order in which they are written.
    pub(crate) const ALL: [Self; 3] = [Self::Small, Self::Medium, Self::Large];

    pub(crate) const fn for_consumer_count(consumers: usize) -> Self {
        match consumers {
            0..=16 => Self::Small,
            17..=256 => Self::Medium,
            _ => Self::Large,
        }
    }
}

/// Runs `push`, which queues an event that has this many `consumers` on the core.
#[inline]
pub(crate) fn push_with_audience_size(out: &mut dyn Outbox, consumers: usize, push: impl FnOnce(&mut dyn Outbox)) {
    let is_default = AudienceSize::for_consumer_count(consumers) == AudienceSize::default();
    if !is_default {
        out.set_audience(consumers);
    }
    push(out);
    if !is_default {
        out.set_audience(1);
    }
}
