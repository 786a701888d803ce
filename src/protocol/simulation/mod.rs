//! Deterministic simulation of any protocol on several cores, without sockets, threads or a clock.
//!
//! The simulator follows the rules in `protocol/mod.rs`, in any order that they allow. The seed decides each
//! iteration's input, messages and elapsed time, when bytes are sent, and what clients do. A protocol supplies a test
//! driver (world) that plays the clients and compares the results with a model. The small `chat` and `notes` protocols
//! test the simulator itself.
//!
//! A failing run prints its seed. `AEP_SIMULATION_SEED=17 cargo test simulation` runs only that seed.

mod chat;
mod liveness;
pub(crate) mod machine;
mod notes;
pub(crate) mod outbox;
pub(crate) mod random;
mod rule_checks;
mod seeds;
pub(crate) mod server_wrapper;
pub(crate) mod socket;
mod survey;

pub(crate) use seeds::{for_each_seed, runs_every_seed};

/// Runs each seed twice, and checks that both runs return the same trace hash.
fn run_seeds(seeds: u64, run: fn(u64) -> u64) {
    for_each_seed(seeds, |seed| assert_eq!(run(seed), run(seed), "the same seed should give the same run"));
}
