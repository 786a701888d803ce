//! Applies the same seeded operations to a relay on each store, and compares every answer with a plain model.
//!
//! `MODEL_SEED` and `MODEL_ROUNDS` choose the operations. `MODEL_STORE` limits the test to `memory`, `disk` or `nats`.
//! A failure names a file that lists the operations so far.

mod generator;
mod handwritten_cases;
mod index_limits;
mod operation;
mod operation_runner;
mod questions;
mod reference;
mod response_checks;
mod store_deployment;
mod subscription_reader;

use std::thread;

use crate::support::random::number_from_env;
use store_deployment::{Deployment, Store};

#[test]
#[ignore = "needs nats-server"]
fn every_store_answers_like_the_model() {
    compare_each_store_with_model(number_from_env("MODEL_SEED", 1));
}

/// Seed 8 holds a notice back until an event without `seq`. In seed 13, the cache lacks a session's first agent.
#[test]
#[ignore = "needs nats-server"]
fn scoped_tokens_get_the_same_responses_on_every_store_in_rare_cases() {
    [8, 13].into_iter().for_each(compare_each_store_with_model);
}

fn compare_each_store_with_model(seed: u64) {
    let operations = generator::generate_operations(seed, number_from_env("MODEL_ROUNDS", 8));
    thread::scope(|scope| {
        for store in Store::selected_by_env() {
            let deployment = Deployment::start(store, &operation_runner::relay_settings(store, generator::FIRST_SHAPE));
            scope.spawn(|| operation_runner::run_operations_against_model(deployment, &operations));
        }
    });
}
