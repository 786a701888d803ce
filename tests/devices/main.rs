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
mod commands;
mod drain;
mod events;
mod failover;
mod frames;
mod gorush;
mod jwt;
mod leases;
mod postgres;
mod presence;
mod push;
mod rate;
mod reference;
mod registration;
mod replacement;
mod requests;
mod rules;
mod secrets;
mod server;
mod storage;
mod updates;
mod upgrade;
