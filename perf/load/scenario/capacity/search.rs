//! Chooses the loads that `capacity` tries.
//!
//! The load doubles until it fails, or halves until it passes. Bisection then narrows the range, and a longer run
//! confirms the highest load that passed. If that run fails, the search continues with longer runs only: the load goes
//! down in growing steps until one passes, and is bisected again.
//!
//! A pause of either machine can fail a load far below the capacity, so the search ends with a *recheck* of the lowest
//! load that failed. If that passes, the search forgets its failures and continues upward.

/// Bisection ends when the load that failed is at most this many times the load that passed.
const PRECISION: f64 = 1.05;
/// When time is short, a failed load is divided by at least this, so that the next run is likely to pass.
const HURRIED_STEP: f64 = 1.3;
/// The search ends once this many rechecks have passed.
const PASSED_RECHECKS_MAX: u32 = 4;

/// One run of the search.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Trial {
    pub(super) load: u32,
    /// Whether this is a longer run, which can be the result.
    pub(super) confirms: bool,
    /// Whether this run repeats the lowest load that failed.
    pub(super) rechecks: bool,
}

#[derive(Debug)]
pub(super) struct Search {
    start: u32,
    max: u32,
    /// The highest load that passed, and the lowest that failed. Once a longer run has failed, short runs do not count.
    passed: Option<Trial>,
    failed: Option<Trial>,
    /// The highest load that passed a longer run. All later loads are higher.
    confirmed: Option<Trial>,
    failed_confirmations: i32,
    passed_rechecks: u32,
    has_recheck_failed: bool,
}

impl Search {
    /// Starts a search among the loads from 1 to `max`.
    pub(super) fn new(start: u32, max: u32) -> Self {
        Self {
            start: start.clamp(1, max),
            max,
            passed: None,
            failed: None,
            confirmed: None,
            failed_confirmations: 0,
            passed_rechecks: 0,
            has_recheck_failed: false,
        }
    }

    /// Returns the next run, or `None` at the end. With `hurry`, it settles for the best load so far if there is one.
    pub(super) fn next_trial(&self, hurry: bool) -> Option<Trial> {
        if self.has_found_limit() || self.is_unsteady() {
            return None;
        }

        let load = match (self.passed, self.failed) {
            (None, None) => self.start,
            (None, Some(failed)) => self.load_below(failed, hurry),
            (Some(passed), Some(failed)) if passed.confirms && self.has_converged() => {
                // The run keeps its length, because a short run can pass where a longer one cannot.
                return Some(Trial { rechecks: true, ..failed });
            }
            (Some(passed), _) if hurry || self.has_converged() => {
                return (!passed.confirms).then_some(Trial { load: passed.load, confirms: true, rechecks: false });
            }
            (Some(passed), None) => passed.load.saturating_mul(2).min(self.max),
            (Some(passed), Some(failed)) => {
                let middle = (f64::from(passed.load) * f64::from(failed.load)).sqrt() as u32;
                middle.clamp(passed.load + 1, failed.load - 1)
            }
        };
        let confirms = self.failed_confirmations > 0;
        (load > self.confirmed_load()).then_some(Trial { load, confirms, rechecks: false })
    }

    /// Returns the next load on the way down from a failure.
    fn load_below(&self, failed: Trial, hurry: bool) -> u32 {
        let step = if failed.confirms { PRECISION.powf(2_f64.powi(self.failed_confirmations - 1)) } else { 2.0 };
        let step = if hurry { step.max(HURRIED_STEP) } else { step };
        ((f64::from(failed.load) / step.min(2.0)).ceil() as u32).min(failed.load - 1)
    }

    pub(super) fn record_trial_result(&mut self, trial: Trial, has_passed: bool) {
        if has_passed {
            self.record_pass(trial);
        } else if trial.rechecks {
            self.has_recheck_failed = true;
        } else {
            self.record_failure(trial);
        }
    }

    fn record_pass(&mut self, trial: Trial) {
        self.passed = Some(trial);
        if trial.confirms {
            self.confirmed = Some(trial);
        }
        if trial.rechecks {
            self.passed_rechecks += 1;
            self.failed = None;
            self.failed_confirmations = 0;
        }
    }

    fn record_failure(&mut self, trial: Trial) {
        self.failed = Some(trial);
        if !trial.confirms {
            return;
        }

        self.failed_confirmations += 1;
        self.passed = self.passed.filter(|passed| passed.confirms);
        // The way down ends at a load that was confirmed before a recheck.
        if self.load_below(trial, false) <= self.confirmed_load() {
            self.passed = self.confirmed;
        }
    }

    fn confirmed_load(&self) -> u32 {
        self.confirmed.map_or(0, |trial| trial.load)
    }

    /// Returns whether the confirmed load is the highest possible, or just below one that also failed its recheck.
    pub(super) fn has_found_limit(&self) -> bool {
        self.has_recheck_failed || self.confirmed_load() == self.max
    }

    /// Returns whether the search has given up, because loads that had failed kept passing their rechecks.
    pub(super) fn is_unsteady(&self) -> bool {
        self.passed_rechecks >= PASSED_RECHECKS_MAX
    }

    /// Returns whether no further bisection could improve the result by much.
    fn has_converged(&self) -> bool {
        self.passed.is_some_and(|Trial { load, .. }| match self.failed {
            Some(failed) => failed.load - 1 <= load || f64::from(failed.load) <= f64::from(load) * PRECISION,
            None => load == self.max,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Searches a server that carries `short` in a short run and `long` in a longer one. Returns the confirmed load and
    /// the number of runs before the recheck.
    fn simulate_search(start: u32, max: u32, short: u32, long: u32) -> (Option<u32>, usize) {
        let mut search = Search::new(start, max);
        let mut confirmed = None;
        let mut runs = 0;
        while let Some(trial) = search.next_trial(false) {
            assert!((1..=max).contains(&trial.load) && runs < 100, "{trial:?} in run {runs}");
            let has_passed = trial.load <= if trial.confirms { long } else { short };
            confirmed = confirmed.max((has_passed && trial.confirms).then_some(trial.load));
            search.record_trial_result(trial, has_passed);
            runs += usize::from(!trial.rechecks);
            assert!(!trial.rechecks || search.has_found_limit(), "a steady server needs one recheck");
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
        assert_eq!(search.next_trial(true), Some(Trial { load: 10, confirms: false, rechecks: false }));
        search.record_trial_result(Trial { load: 10, confirms: false, rechecks: false }, true);
        assert_eq!(search.next_trial(true), Some(Trial { load: 10, confirms: true, rechecks: false }));
        assert!(!search.has_converged());
    }
}
