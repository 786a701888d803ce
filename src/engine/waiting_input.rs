//! The process-wide counts of *waiting input*: complete bodies and messages that a protocol has not finished with.
//! `connections/input_charges.rs` updates them, and `connections/input_budgets.rs` acts on them.
//!
//! All sources share each limit, but every source may always use an eighth of it. A stalled protocol therefore leaves
//! the others enough to keep working, and costs little more than one limit.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use crate::base::time::Now;
use crate::engine::service::{GROUPS, Group};
use crate::limits::{BORROWERS_MAX, Limits};

/// A source may always use a limit divided by this number.
const GUARANTEED_SHARE: usize = 8;
const SOURCES: usize = 3 * GROUPS + 1;

/// A kind of input that is counted separately.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum InputSource {
    Bodies(Group),
    Messages(Group),
    /// The messages of clients that are above their rate limits. They wait even while the protocol is idle.
    ThrottledMessages(Group),
    /// All input of anonymous clients (`connections/anonymous_input.rs`).
    Anonymous,
}

impl InputSource {
    /// Returns the group whose ingest queues can hold the input. Anonymous clients cannot publish, so theirs has none.
    pub(super) const fn group(self) -> Option<Group> {
        match self {
            Self::Bodies(group) | Self::Messages(group) | Self::ThrottledMessages(group) => Some(group),
            Self::Anonymous => None,
        }
    }

    fn index(self) -> usize {
        match self {
            Self::Bodies(group) => group.index(),
            Self::Messages(group) => GROUPS + group.index(),
            Self::ThrottledMessages(group) => 2 * GROUPS + group.index(),
            Self::Anonymous => 3 * GROUPS,
        }
    }

    /// Returns the index of the source's progress time. A client near its rate limit alternates between the two sources
    /// of messages, so they share one.
    fn progress_index(self) -> usize {
        match self {
            Self::ThrottledMessages(group) => Self::Messages(group).index(),
            Self::Bodies(_) | Self::Messages(_) | Self::Anonymous => self.index(),
        }
    }
}

/// A count for each source, and their total.
#[derive(Debug, Default)]
pub(super) struct SourceCounts {
    total: AtomicUsize,
    by_source: [AtomicUsize; SOURCES],
}

impl SourceCounts {
    pub(super) fn get(&self, source: InputSource) -> usize {
        self.by_source[source.index()].load(Ordering::Relaxed)
    }

    pub(super) fn add(&self, source: InputSource, amount: usize) {
        self.by_source[source.index()].fetch_add(amount, Ordering::Relaxed);
        self.total.fetch_add(amount, Ordering::Relaxed);
    }

    /// Returns the total before the subtraction.
    pub(super) fn subtract(&self, source: InputSource, amount: usize) -> usize {
        self.by_source[source.index()].fetch_sub(amount, Ordering::Relaxed);
        self.total.fetch_sub(amount, Ordering::AcqRel)
    }

    /// Returns whether the total has reached `limit`, and `source` has used its guaranteed share.
    #[inline]
    pub(super) fn is_full_for(&self, source: InputSource, limit: usize) -> bool {
        self.total.load(Ordering::Relaxed) >= limit && self.has_used_share(source, limit)
    }

    pub(super) fn has_used_share(&self, source: InputSource, limit: usize) -> bool {
        self.get(source) >= limit.div_ceil(GUARANTEED_SHARE)
    }
}

/// The bytes of large waiting bodies and messages. Every read loads the total, so it has its own cache line.
#[derive(Debug)]
#[repr(align(128))]
pub(super) struct WaitingBytes {
    counts: SourceCounts,
    limit: usize,
    /// From this total, short uploads pause too. It is the limit, plus the uploads that may still finish once it is
    /// reached (twice `AEP_MAX_BODY`), plus one guaranteed share (an eighth of the limit).
    overfull_bytes: usize,
    /// For each source, the time in milliseconds at which it last freed memory while the limit was reached.
    progress_at: [AtomicU64; SOURCES],
}

impl WaitingBytes {
    pub(super) fn new(limits: &Limits) -> Self {
        let limit = limits.receiving_bytes_max;
        let overshoot = limits.body_bytes_max.saturating_mul(BORROWERS_MAX);
        let overfull_bytes = limit.saturating_add(overshoot).saturating_add(limit / GUARANTEED_SHARE);
        Self { counts: SourceCounts::default(), limit, overfull_bytes, progress_at: Default::default() }
    }

    pub(super) fn get(&self, source: InputSource) -> usize {
        self.counts.get(source)
    }

    pub(super) fn add(&self, source: InputSource, bytes: usize) {
        self.counts.add(source, bytes);
    }

    /// Subtracts input that is no longer waiting. Returns whether paused uploads may now be able to continue.
    pub(super) fn subtract_and_check_eased(&self, source: InputSource, bytes: usize, now: Now) -> bool {
        let was_at_limit = self.counts.subtract(source, bytes) >= self.limit;
        if was_at_limit {
            self.progress_at[source.progress_index()].fetch_max(now.0, Ordering::Relaxed);
        }
        was_at_limit
    }

    /// Returns whether any source can be full.
    #[inline]
    pub(super) fn is_at_limit(&self) -> bool {
        self.counts.total.load(Ordering::Relaxed) >= self.limit
    }

    pub(super) fn is_full_for(&self, source: InputSource) -> bool {
        self.counts.is_full_for(source, self.limit)
    }

    /// Returns whether a source has grown well beyond the limit, so that even short uploads must pause.
    pub(super) fn is_overfull_for(&self, source: InputSource) -> bool {
        self.counts.is_full_for(source, self.overfull_bytes)
    }

    /// Returns whether input that has been read for another source may count for `source` instead. That lets the other
    /// source read more, so without this limit every further throttled client would add to the total.
    pub(super) fn can_take_over_input(&self, source: InputSource) -> bool {
        let bytes_max = self.overfull_bytes.saturating_add(self.limit / GUARANTEED_SHARE);
        self.get(source) < bytes_max
    }

    pub(super) fn last_progress(&self, source: InputSource) -> Now {
        Now(self.progress_at[source.progress_index()].load(Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_that_fills_the_limit_leaves_the_others_their_shares() {
        let sources = [InputSource::Bodies(Group(0)), InputSource::Messages(Group(0)), InputSource::Bodies(Group(1))];
        let counts = SourceCounts::default();
        let full = || sources.map(|source| counts.is_full_for(source, 80));

        counts.add(sources[0], 79);
        assert_eq!(full(), [false; 3]);

        counts.add(sources[1], 9);
        assert_eq!(full(), [true, false, false]);

        counts.add(sources[1], 1);
        assert_eq!(full(), [true, true, false]);

        counts.subtract(sources[0], 10);
        assert_eq!(full(), [false; 3]);
    }
}
