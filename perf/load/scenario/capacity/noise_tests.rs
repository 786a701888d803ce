//! Tests the search against a model of a server on which every load fails during noisy spells.

use proptest::prelude::*;

use super::search::{Search, Trial};

struct ModelOutcome {
    search: Search,
    /// The confirmed load before the first recheck, and at the end.
    loads: [u32; 2],
}

/// Searches until the end. `passes` gets the number of each run, and time is short from the run `hurry_from` on.
fn search_model(hurry_from: usize, passes: impl Fn(usize, Trial) -> bool) -> ModelOutcome {
    let mut search = Search::new(10, 100_000_000);
    let mut before_recheck = None;
    let mut confirmed = 0;
    let mut run = 0;
    while let Some(trial) = search.next_trial(run >= hurry_from) {
        assert!(trial.load > confirmed && run < 300, "{trial:?} in run {run}: {search:?}");
        if trial.rechecks {
            before_recheck.get_or_insert(confirmed);
        }

        let has_passed = passes(run, trial);
        if has_passed && trial.confirms {
            confirmed = trial.load;
        }
        search.record_trial_result(trial, has_passed);
        run += 1;
    }
    ModelOutcome { search, loads: [before_recheck.unwrap_or(confirmed), confirmed] }
}

/// Returns the percentage of searches that end below half the capacity, without and with rechecks. Each entry of
/// `starts` has the first runs of one search's spells, which last one to three runs.
fn percent_below_half(starts: &[Vec<usize>]) -> [f64; 2] {
    let mut results = Vec::new();
    for capacity in [300, 1_000, 7_000, 25_000, 180_000] {
        for (starts, length) in starts.iter().flat_map(|starts| [1, 2, 3].map(|length| (starts, length))) {
            let is_noisy = |run| starts.iter().any(|start| (*start..start + length).contains(&run));
            let outcome = search_model(usize::MAX, |run, trial| trial.load <= capacity && !is_noisy(run));
            results.push(outcome.loads.map(|load| load < capacity / 2));
        }
    }

    [0, 1].map(|at| 100.0 * results.iter().filter(|low| low[at]).count() as f64 / results.len() as f64)
}

#[test]
fn one_noisy_spell_never_halves_the_result() {
    let starts: Vec<_> = (0..20).map(|start| vec![start]).collect();
    let [without, with] = percent_below_half(&starts);
    assert!(without > 30.0);
    assert_eq!(with, 0.0);
}

#[test]
fn two_noisy_spells_rarely_halve_the_result() {
    let starts: Vec<_> = (0..20).flat_map(|first| (first + 1..30).map(move |second| vec![first, second])).collect();
    let [without, with] = percent_below_half(&starts);
    assert!(with < without / 5.0);
}

#[test]
fn the_search_gives_up_if_every_failed_load_passes_its_recheck() {
    let outcome = search_model(usize::MAX, |run, trial| run == 0 || trial.confirms || trial.rechecks);
    assert!(outcome.search.is_unsteady() && !outcome.search.has_found_limit());
    assert_eq!(outcome.loads, [10, 13]);
}

#[test]
fn a_load_that_passes_only_a_short_recheck_leaves_the_confirmed_result() {
    let outcome = search_model(usize::MAX, |_, trial| trial.load < 40 || (trial.rechecks && !trial.confirms));
    assert!(outcome.search.has_found_limit());
    assert_eq!(outcome.loads, [39, 39]);
}

proptest! {
    #[test]
    fn with_any_results_the_search_ends_and_stays_above_its_confirmed_load(
        results in prop::collection::vec(any::<bool>(), 300),
        hurry_from in 0_usize..100,
    ) {
        search_model(hurry_from, |run, _| results[run]);
    }
}
