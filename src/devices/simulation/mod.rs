//! Deterministic simulations of the device relay.
//!
//! Devices of two accounts act at random on several cores, with slow sockets and a failing database (`random_actions.rs`).
//! `peer.rs` checks every frame that they receive. `timeouts.rs` and `resource_limits.rs` hold scripted scenarios.
//!
//! A failing run prints its seed. Repeat it with `AEP_SIMULATION_SEED=17 cargo test devices::simulation`.

mod peer;
mod random_actions;
mod resource_limits;
mod timeouts;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use super::Devices;
use super::secrets::Secrets;
use super::shared::DevicesShared;
use crate::limits::Limits;
use crate::ops::metrics::Metrics;
use crate::protocol::simulation::server_wrapper::WrappedEngine;
use crate::protocol::simulation::{for_each_seed, runs_every_seed};
use crate::store::accounts::handle::AccountsHandle;
use random_actions::World;

const SEEDS: u64 = 300;
const STEPS: usize = 400;
/// Each of these frame kinds must occur in some run.
const KINDS: &[&str] = &[
    "registered",
    "resumed",
    "invalidResume",
    "deviceValidationUnavailable",
    "validation_db_error",
    "pong",
    "anything",
    "device-status",
    "rpc.request",
    "rpc.response",
    "chat:timeline-interest-updated",
    "chat:timeline-updated",
];

fn simulated_relay(cores: usize, limits: &Limits, seed: u64, accounts: &AccountsHandle) -> WrappedEngine<Devices> {
    let secrets = Secrets::seeded(seed);
    let shared = Arc::new(DevicesShared::new(limits.devices.clone(), cores, Metrics::new(cores), None, secrets));
    WrappedEngine::wrapping(cores, limits, |core| Devices::new(core, Arc::clone(&shared), accounts.clone()))
}

#[test]
fn devices_receive_only_their_own_frames_and_no_state_leaks() {
    let frame_counts = RefCell::new(BTreeMap::<String, usize>::new());
    for_each_seed(SEEDS, |seed| {
        let mut world = World::new(seed);
        (0..STEPS).for_each(|_| world.perform_random_action());
        world.clear_errors_and_finish_work();
        world.check_presence();
        for (kind, times) in world.frame_counts() {
            *frame_counts.borrow_mut().entry(kind.clone()).or_default() += times;
        }
        world.disconnect_all();
    });
    let frame_counts = frame_counts.into_inner();
    eprintln!("{frame_counts:?}");
    for kind in KINDS {
        assert!(!runs_every_seed() || frame_counts.contains_key(*kind), "no {kind} frame was received");
    }
}

#[test]
fn a_drain_under_load_closes_all_connections() {
    for_each_seed(SEEDS, |seed| {
        let mut world = World::new(seed);
        (0..STEPS / 2).for_each(|_| world.perform_random_action());
        world.run_graceful_shutdown();
    });
}
