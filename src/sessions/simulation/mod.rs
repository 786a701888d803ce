//! A seeded simulation of several cores and their store. Clients post, subscribe, stream, ack and disconnect, while
//! sockets stall, the store fails and the process crashes. A model checks the results.
//!
//! | File | Contents |
//! |---|---|
//! | `world/mod.rs`, `world/` | the random actions |
//! | `output_waits/` | scripted tests of sessions that wait for an output grant |
//! | `sse_client.rs` | a client that parses a stream |
//! | `model.rs`, `log_checks.rs`, `delivery_checks.rs` | the record of requests and responses, and the checks on it |
//!
//! A failing run names its seed; `AEP_SIMULATION_SEED=17 cargo test sessions::simulation` runs that one alone.

mod delivery_checks;
mod log_checks;
mod model;
mod output_waits;
mod sse_client;
mod world;

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::time::SystemTime;

use world::World;

use super::Sessions;
use super::event::TypeRule;
use super::recovery::recover;
use super::shared::SessionsShared;
use crate::base::time::Now;
use crate::engine::service::CoreId;
use crate::limits::Limits;
use crate::ops::metrics::Metrics;
use crate::protocol::core_ownership::Owners;
use crate::protocol::moment::Moment;
use crate::protocol::principal::TokenLapse;
use crate::protocol::simulation::for_each_seed;
use crate::protocol::simulation::server_wrapper::WrappedEngine;
use crate::store::{RecoveredState, SteppedStore};

const SEEDS: u64 = 240;
const STEPS: usize = 400;

/// Starts a simulated process that recovers from `store`.
fn start_process(
    keys: (u64, u64),
    cores: usize,
    limits: &Limits,
    store: &SteppedStore,
    recovered: RecoveredState,
    time: SystemTime,
) -> WrappedEngine<Sessions> {
    let mut shared = SessionsShared::new(limits.clone(), TypeRule::Standard, cores, Metrics::new(cores));
    shared.owners = Owners::with_keys(cores, keys);
    let shared = Arc::new(shared);
    let core = |core| Sessions::new(core, Arc::clone(&shared), store.store_handle());
    let mut sessions: Vec<Sessions> = (0..).map(CoreId).take(cores).map(core).collect();
    let at = Moment { now: Now(0), time };
    recover(|take| store.for_each_pending_delivery(take), recovered, &mut sessions, at).unwrap();
    let sessions = RefCell::new(sessions.into_iter());
    let mut machine = WrappedEngine::wrapping(cores, limits, |_| sessions.borrow_mut().next().unwrap());
    machine.cores.iter_mut().for_each(|core| core.out.time_of_day = time);
    machine
}

fn run_seeds(seeds: u64, run: fn(&mut World)) {
    for_each_seed(seeds, |seed| {
        let mut world = World::new(seed);
        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| run(&mut world))) {
            let cores = world.machine.cores.len();
            eprintln!("{cores} cores, {} ms", world.clock);
            resume_unwind(panic);
        }
    });
}

#[test]
fn log_order_and_delivery_guarantees_hold_across_restarts() {
    run_seeds(SEEDS, |world| {
        for _ in 0..3 {
            (0..STEPS / 4).for_each(|_| world.step());
            world.restart();
        }
        (0..STEPS / 4).for_each(|_| world.step());
        world.finish_all_work();
        world.check_logs_and_streams();
        world.end_all_sessions();
    });
}

#[test]
fn log_order_and_delivery_guarantees_hold_for_random_clients() {
    run_seeds(SEEDS, |world| {
        (0..STEPS).for_each(|_| world.step());
        world.finish_all_work();
        world.check_logs_and_streams();
        world.end_all_sessions();
    });
}

#[test]
fn slow_and_shared_workers_with_long_absences_get_no_dead_letters() {
    run_seeds(SEEDS / 5, |world| {
        world.work_through_a_backlog();
        world.end_all_sessions();
    });
}

#[test]
fn long_tasks_deploys_restarts_and_retrying_producers_run_every_task_once() {
    run_seeds(SEEDS / 8, |world| world.run_workers_and_check_task_runs(false));
}

#[test]
fn only_the_poison_task_becomes_a_dead_letter() {
    run_seeds(SEEDS / 8, |world| world.run_workers_and_check_task_runs(true));
}

#[test]
fn a_post_spanning_several_commits_reports_the_events_of_its_failed_first_commit() {
    run_seeds(SEEDS / 16, World::fail_first_commit_of_a_post);
}

#[test]
fn a_task_fails_with_the_subscription_that_took_it() {
    run_seeds(SEEDS / 16, World::fail_commit_of_a_tasks_subscription);
}

#[test]
fn a_redrive_fails_with_the_subscription_that_took_it() {
    run_seeds(SEEDS / 16, World::fail_commit_of_a_redrives_subscription);
}

#[test]
fn no_stream_gets_the_uncommitted_task_of_a_cancelled_queue() {
    run_seeds(SEEDS / 16, World::cancel_a_queue_before_its_task_is_stored);
}

#[test]
fn worker_disconnected_by_the_relay_keeps_its_lease_and_uses_no_attempt() {
    run_seeds(SEEDS / 16, |world| world.disconnect_a_busy_worker(None));
}

#[test]
fn worker_whose_token_expires_keeps_its_lease_and_uses_no_attempt() {
    run_seeds(SEEDS / 16, |world| world.disconnect_a_busy_worker(Some(TokenLapse::Expired)));
}

#[test]
fn frozen_worker_is_disconnected_and_no_task_is_lost() {
    run_seeds(SEEDS / 16, World::freeze_the_only_worker);
}

#[test]
fn scheduler_invariants_hold_for_random_workers_on_named_queues() {
    run_seeds(SEEDS / 2, |world| world.check_scheduling_rules(true));
}

#[test]
fn scheduler_invariants_hold_for_random_workers_on_unnamed_queues() {
    run_seeds(SEEDS / 2, |world| world.check_scheduling_rules(false));
}
