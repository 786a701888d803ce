//! Black-box tests of the session transport. They start a relay process with a temporary data directory, send it
//! literal bytes, and parse its streams strictly.

#![allow(
    clippy::unwrap_used,
    clippy::print_stderr,
    unreachable_pub,
    missing_docs,
    missing_debug_implementations,
    reason = "a test: a panic is its report, and nobody else uses its modules"
)]

#[allow(dead_code, unused_imports, reason = "these suites use a part of it")]
#[path = "../support/mod.rs"]
mod support;

mod admin;
mod backup;
mod bad_deployments;
mod container_limits;
mod crashes;
mod data_directory_cli;
mod delivery;
mod disk_failures;
mod dlq_command;
mod dlq_round_trips;
mod dormant_sessions;
mod envelope;
mod example_worker;
mod failover;
mod harness;
mod idle_sessions;
mod interoperability;
mod large_fanout;
mod no_subscriber;
mod operator_view;
mod producers;
mod protocol_fixtures;
mod races;
mod releases;
mod request_errors;
mod restarts;
mod restore;
mod slow_neighbours;
mod stored_history;
mod streams;
mod subscription_ids;
mod subscriptions;
mod task_leases;
mod unmatched_limit;
mod worker_events;
mod worker_failures;
mod worker_fleet;
mod workers;
