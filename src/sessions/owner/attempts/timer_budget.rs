//! Lets requests overtake a burst of retries.
//!
//! A request needs three event-loop iterations to reach its streams, and would wait for retries in each of them. So
//! while timers are backlogged, they skip those iterations. Under constant traffic they then make up for the skipped
//! ones, which keeps their throughput unchanged.

pub(crate) const DELIVERIES_PER_ITERATION: usize = 8;
/// Consecutive iterations that timers may skip.
const SKIPPED_MAX: usize = 3;

#[derive(Debug, Default)]
pub(crate) struct TimerBudget {
    /// Whether the last iteration left timers due.
    is_backlogged: bool,
    /// Whether the last iteration sent a message for a request, which arrives in this one.
    had_requests: bool,
    skipped: usize,
}

impl TimerBudget {
    /// Returns how many due deliveries this iteration may handle.
    pub(crate) fn deliveries_allowed_this_iteration(&mut self, has_requests: bool) -> usize {
        let is_busy = std::mem::replace(&mut self.had_requests, has_requests) || has_requests;
        if is_busy && self.is_backlogged && self.skipped < SKIPPED_MAX {
            self.skipped += 1;
            return 0;
        }
        let skipped = std::mem::take(&mut self.skipped);
        DELIVERIES_PER_ITERATION * if is_busy { 1 + skipped } else { 1 }
    }

    pub(crate) fn end_iteration(&mut self, is_backlogged: bool) {
        self.is_backlogged = is_backlogged;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backlogged_timers_yield_to_requests_without_starving() {
        let mut budget = TimerBudget::default();
        assert_eq!(budget.deliveries_allowed_this_iteration(true), 8, "a lone timer is not delayed");
        budget.end_iteration(true);
        assert_eq!([true, true, false, false].map(|busy| budget.deliveries_allowed_this_iteration(busy)), [0, 0, 0, 8]);
        assert_eq!([true; 4].map(|busy| budget.deliveries_allowed_this_iteration(busy)), [0, 0, 0, 32]);
    }
}
