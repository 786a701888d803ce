//! Black-box tests of the device relay. They start a relay process, create accounts with its subcommands, and check
//! every frame strictly. `client/` contains the reference client.

#![allow(
    clippy::unwrap_used,
    unreachable_pub,
    missing_docs,
    missing_debug_implementations,
    reason = "a test: a panic is its report, and nobody else uses its modules"
)]

#[allow(dead_code, unused_imports, reason = "these suites use a part of it")]
#[path = "../support/mod.rs"]
mod support;

mod access_revocation;
mod account_api;
mod account_commands;
mod calls;
mod client;
mod client_rules;
mod connection_replacement;
mod distant_database;
mod drain;
mod events;
mod failover;
mod frames;
mod harness;
mod http_api;
mod jwt;
mod lost_phone;
mod mock_push_server;
mod operator_view;
mod postgres;
mod presence;
mod privacy;
mod push;
mod rate_limit;
mod reference_client;
mod registration;
mod schema_migration;
mod storage;
mod updates;
mod watch_leases;
