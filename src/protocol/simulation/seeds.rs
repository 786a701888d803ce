//! Chooses the seeds that a simulation runs.
//!
//! `AEP_SIMULATION_SEED` is one seed, or `all`. Without it, a simulation runs a sample of its seeds.

use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

const VARIABLE: &str = "AEP_SIMULATION_SEED";
/// The sample is this fraction of the seeds.
const SAMPLE_DIVISOR: u64 = 20;
/// Simulations take their number of cores (1, 2 or 4) from the seed, and the sample must include each.
const SAMPLE_MIN: u64 = 3;

/// Runs the chosen seeds of a simulation that has `count` seeds, and prints the seed of a failure.
pub(crate) fn for_each_seed(count: u64, mut run: impl FnMut(u64)) {
    for seed in choose_seeds(count, std::env::var(VARIABLE).ok().as_deref()) {
        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| run(seed))) {
            eprintln!("simulation failed: {VARIABLE}={seed}");
            resume_unwind(panic);
        }
    }
}

/// Returns whether every seed runs. Only then can a simulation expect to have reached its rare cases.
pub(crate) fn runs_every_seed() -> bool {
    std::env::var(VARIABLE).as_deref() == Ok("all")
}

fn choose_seeds(count: u64, setting: Option<&str>) -> Range<u64> {
    match setting {
        None => 0..(count / SAMPLE_DIVISOR).max(SAMPLE_MIN).min(count),
        Some("all") => 0..count,
        Some(text) => {
            let seed = text.parse().unwrap_or_else(|_| panic!("{VARIABLE} must be a number or `all`, not {text:?}"));
            seed..seed + 1
        }
    }
}

#[test]
fn seed_setting_selects_a_sample_or_all_seeds_or_one_seed() {
    assert_eq!(choose_seeds(300, None), 0..15);
    assert_eq!(choose_seeds(15, None), 0..3);
    assert_eq!(choose_seeds(2, None), 0..2);
    assert_eq!(choose_seeds(300, Some("all")), 0..300);
    assert_eq!(choose_seeds(300, Some("1000")), 1000..1001);
}
