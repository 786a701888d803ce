//! Refusals of another cell's keys, changes of the cell map, and moves of keys, against the real binary.

#![cfg(feature = "client")]
#![allow(clippy::unwrap_used, reason = "in a test a panic is the report")]

mod cell_relay;
#[allow(dead_code, unreachable_pub, reason = "this suite uses a part of it")]
#[path = "../auth/fixture.rs"]
mod fixture;
mod keyless_reads;
mod map_changes;
mod move_checks;
mod moved_key;
mod moving;
#[cfg(feature = "cluster")]
#[allow(dead_code, unreachable_pub, reason = "this suite uses a part of it")]
#[path = "../cluster/nats.rs"]
mod nats;
mod refusals;
#[cfg(feature = "cluster")]
mod searches;
#[cfg(feature = "cluster")]
mod settlement;
mod store_facts;
#[allow(dead_code, unreachable_pub, unused_imports, reason = "this suite uses a part of it")]
#[path = "../support/mod.rs"]
mod support;
