//! Limits on the work that a core does per event loop iteration, which keep its latency low.
//!
//! They are not settings. They are fields rather than constants so that the simulation can use tiny values, and thereby
//! interrupt the production code at every possible point.

/// Limits on work per event loop iteration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Budgets {
    /// Units of fan-out work. Each event, page item, candidate class and individually checked subscription costs one.
    pub(crate) fanout_work: usize,
    /// The size in bytes from which an event gets a separate iteration for parsing, for buffering and for delivery.
    pub(crate) large_bytes: usize,
    /// Bytes of a large event that are stripped of sensitive content.
    pub(crate) lowered_bytes: usize,
    /// Maximum events in one batch to an owner.
    pub(crate) batch_events: usize,
    /// Events after which an owner begins no further input.
    pub events: usize,
    /// Page requests that an owner serves. Small pages of listed sessions count as events instead.
    pub(crate) pages: usize,
    /// Bytes of events examined for one page, whether or not they match.
    pub(crate) page_scan_bytes: usize,
    /// Bytes of events examined for all page requests together.
    pub(crate) scan_bytes: usize,
    /// Connections and claims examined for the roster and `GET /connections`.
    pub(crate) list_work: usize,
    /// Claims of disconnected clients that are withdrawn.
    pub(crate) claims_ended: usize,
    /// Bytes of subscriptions that are removed. Their memory grows with their filters, as does that work.
    pub(crate) ended_bytes: usize,
    /// Consumers that are closed during shutdown. A WebSocket's `closing` frame may list many positions.
    pub(crate) consumers_closed: usize,
}

impl Budgets {
    /// Returns how many pages a core may have in flight. The default of 128 keeps up with the connections that a core
    /// accepts during a round trip. The square makes it so small in the simulation that its few replays must wait.
    pub(crate) fn max_pages_in_flight(&self) -> usize {
        (self.pages.saturating_mul(self.pages) / 2).max(1)
    }
}

impl Default for Budgets {
    fn default() -> Self {
        Self {
            fanout_work: 32 << 10,
            large_bytes: 1 << 20,
            lowered_bytes: 256 << 10,
            batch_events: 256,
            events: 512,
            pages: 16,
            page_scan_bytes: 64 << 10,
            scan_bytes: 512 << 10,
            list_work: 8 << 10,
            claims_ended: 4096,
            ended_bytes: 512 << 10,
            consumers_closed: 256,
        }
    }
}

#[cfg(test)]
impl Budgets {
    /// Returns budgets so small that the simulation's few, small events exceed them all.
    pub(in crate::relay) const fn tiny_for_simulation() -> Self {
        Self {
            fanout_work: 24,
            large_bytes: 2 << 10,
            lowered_bytes: 256,
            batch_events: 4,
            events: 8,
            pages: 2,
            page_scan_bytes: 4 << 10,
            scan_bytes: 4 << 10,
            list_work: 8,
            claims_ended: 2,
            ended_bytes: 1,
            consumers_closed: 2,
        }
    }
}
