//! Offers a busy core's CPU to the threads that store events: the history thread, the cluster thread or a local NATS.
//! These are rules 6 and 7 of `flush/mod.rs`.
//!
//! A thread that wakes on a busy CPU may wait for the next scheduler tick, often 4 ms, and so does its publisher.
//! `sched_yield` ends that wait, and returns at once if no other thread is runnable. But it may also give a whole time
//! slice to an unrelated program, so long yields have a budget, which keeps the core's share of a contended CPU.

use std::time::Duration;

use crate::base::time::Now;
use crate::base::token_bucket::{TokenBucket, TokenRate};
use crate::engine::clock::Clock;

/// The whole milliseconds that yields may take. A commit of a few events takes less than one, and is free.
///
/// The rate limits the longer yields to about a twentieth of the core's time. The burst is five scheduler ticks of
/// 4 ms, so that an occasional slow commit does not end the yields.
const YIELD_MILLISECONDS: TokenRate = TokenRate { per_second: 50, burst: 20 };

/// One core's remaining budget for long yields.
#[derive(Debug, Default)]
pub(in crate::engine::connections) struct YieldBudget(TokenBucket);

impl YieldBudget {
    /// Lets other threads run, unless the budget is used up.
    pub(super) fn yield_cpu(&mut self, clock: &Clock) {
        self.spend(clock.now(), || {
            let began = clock.elapsed_since(Duration::ZERO);
            std::thread::yield_now();
            clock.elapsed_since(began)
        });
    }

    fn spend(&mut self, now: Now, timed_yield: impl FnOnce() -> Duration) {
        if self.0.is_empty(YIELD_MILLISECONDS, now) {
            return;
        }

        // The cap keeps a paused process from losing its budget for hours.
        let milliseconds = timed_yield().as_millis().min(YIELD_MILLISECONDS.per_second.into());
        self.0.take(milliseconds as u32, YIELD_MILLISECONDS, now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Tries to yield every millisecond for ten seconds, and returns how often the budget allowed it.
    fn count_yields(each: Duration) -> u32 {
        let mut budget = YieldBudget::default();
        let mut count = 0;
        for now in 0..10_000 {
            budget.spend(Now(now), || {
                count += 1;
                each
            });
        }
        count
    }

    #[test]
    fn short_yields_are_unlimited() {
        assert_eq!(count_yields(Duration::from_micros(300)), 10_000);
    }

    #[test]
    fn long_yields_take_about_a_twentieth_of_the_time() {
        assert_eq!(count_yields(Duration::from_millis(4)), 130);
    }

    #[test]
    fn a_pause_of_the_process_suspends_yields_for_a_second() {
        assert_eq!(count_yields(Duration::from_secs(3600)), 11);
    }
}
