//! The device relay as a black box: a process with a directory of its own, accounts made with its own commands, and
//! routes whose every frame is read strictly. One file per surface; `client/` is the reference client.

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

mod access;
mod account_api;
mod calls;
mod client;
mod client_rules;
mod commands;
mod connection_replacement;
mod drain;
mod events;
mod failover;
mod frames;
mod gorush;
mod http_api;
mod jwt;
mod leases;
mod postgres;
mod presence;
mod privacy;
mod push;
mod rate_limit;
mod reference_client;
mod registration;
mod schema_migration;
mod server;
mod storage;
mod updates;
