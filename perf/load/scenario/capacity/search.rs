//! Chooses the loads that `capacity` tries.
//!
//! The load doubles until it fails, or halves until it passes. Bisection then narrows the range, and a longer run
//! confirms the highest load that passed. If that run fails, the search continues with longer runs only: the load goes
//! down in growing steps until one passes, and is bisected again.

/// Bisection ends when the load that failed is at most this many times the load that passed.
const PRECISION: f64 = 1.05;
/// When time is short, a failed load is divided by at least this, so that the next run is likely to pass.
const HURRIED_STEP: f64 = 1.3;

/// One run of the search.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Trial {
    pub(super) load: u32,
    /// Whether this is a longer run, which can be the result.
    pub(super) confirms: bool,
}

#[derive(Debug)]
pub(super) struct Search {
    start: u32,
    max: u32,
    /// The highest load that passed, and the lowest that failed. Once a longer run has failed, short runs do not count.
    passed: Option<Trial>,
    failed: Option<u32>,
    failed_confirmations: i32,
}

impl Search {
    /// Starts a search among the loads from 1 to `max`.
    pub(super) fn new(start: u32, max: u32) -> Self {
        Self { start: start.clamp(1, max), max, passed: None, failed: None, failed_confirmations: 0 }
    }

    /// Returns the next run, or `None` at the end. With `hurry`, it settles for the best load so far if there is one.
    pub(super) fn next_trial(&self, hurry: bool) -> Option<Trial> {
        let confirms = self.failed_confirmations > 0;
        let load = match (self.passed, self.failed) {
            (None, None) => self.start,
            (None, Some(failed)) => {
                let step = if confirms { PRECISION.powf(2_f64.powi(self.failed_confirmations - 1)) } else { 2.0 };
                let step = if hurry { step.max(HURRIED_STEP) } else { step };
                ((f64::from(failed) / step.min(2.0)).ceil() as u32).min(failed - 1)
            }
            (Some(passed), _) if hurry || self.has_converged() => {
                return (!passed.confirms).then_some(Trial { confirms: true, ..passed });
            }
            (Some(passed), None) => passed.load.saturating_mul(2).min(self.max),
            (Some(passed), Some(failed)) => {
                let middle = (f64::from(passed.load) * f64::from(failed)).sqrt() as u32;
                middle.clamp(passed.load + 1, failed - 1)
            }
        };
        (load > 0).then_some(Trial { load, confirms })
    }

    pub(super) fn record_trial_result(&mut self, trial: Trial, has_passed: bool) {
        if has_passed {
            self.passed = Some(trial);
            return;
        }
        self.failed = Some(trial.load);
        if trial.confirms {
            self.failed_confirmations += 1;
            self.passed = self.passed.filter(|passed| passed.confirms);
        }
    }

    /// Returns whether no further load could improve the result by much.
    pub(super) fn has_converged(&self) -> bool {
        self.passed.is_some_and(|Trial { load, .. }| match self.failed {
            Some(failed) => failed - 1 <= load || f64::from(failed) <= f64::from(load) * PRECISION,
            None => load == self.max,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Searches a server that carries `short` in a short run and `long` in a longer one. Returns the confirmed load and
    /// the number of runs.
    fn simulate_search(start: u32, max: u32, short: u32, long: u32) -> (Option<u32>, usize) {
        let mut search = Search::new(start, max);
        let mut confirmed = None;
        let mut runs = 0;
        while let Some(trial) = search.next_trial(false) {
            assert!((1..=max).contains(&trial.load) && runs < 100, "{trial:?} in run {runs}");
            let has_passed = trial.load <= if trial.confirms { long } else { short };
            confirmed = confirmed.max((has_passed && trial.confirms).then_some(trial.load));
            search.record_trial_result(trial, has_passed);
            runs += 1;
        }
        (confirmed, runs)
    }

    proptest! {
        #[test]
        fn the_result_is_just_below_the_capacity_even_if_short_runs_sustain_more(
            start in 1_u32..100_000,
            exponent in 0.0..6.0_f64,
            excess in 1.0..4.0_f64,
        ) {
            let capacity = 10_f64.powf(exponent) as u32;
            let (found, runs) = simulate_search(start, 10_000_000, (f64::from(capacity) * excess) as u32, capacity);
            let found = found.unwrap();
            prop_assert!(found <= capacity && f64::from(found) >= 0.95 * f64::from(capacity), "{found} for {capacity}");
            prop_assert!(runs <= 35);
        }
    }

    #[test]
    fn the_search_stops_at_the_lowest_and_the_highest_load() {
        assert_eq!(simulate_search(10, 100, u32::MAX, u32::MAX).0, Some(100));
        assert_eq!(simulate_search(10, 100, 0, 0).0, None);
        assert_eq!(simulate_search(10, 100, 50, 0).0, None);
    }

    #[test]
    fn a_search_that_is_short_of_time_confirms_its_best_load() {
        let mut search = Search::new(10, 1000);
        assert_eq!(search.next_trial(true), Some(Trial { load: 10, confirms: false }));
        search.record_trial_result(Trial { load: 10, confirms: false }, true);
        assert_eq!(search.next_trial(true), Some(Trial { load: 10, confirms: true }));
        assert!(!search.has_converged());
    }
}
