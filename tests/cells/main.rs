//! Changes of the cell map, and moves of keys between cells, against the real binary.

#![cfg(feature = "client")]
#![allow(clippy::unwrap_used, reason = "in a test a panic is the report")]

mod cell_relay;
mod keyless_reads;
mod map_changes;
mod move_checks;
#[allow(dead_code, unreachable_pub, reason = "this suite uses a part of it")]
#[path = "../auth/moved_key.rs"]
mod moved_key;
#[cfg(feature = "cluster")]
#[allow(dead_code, unreachable_pub, reason = "this suite uses a part of it")]
#[path = "../cluster/nats.rs"]
mod nats;
#[cfg(feature = "cluster")]
mod searches;
#[cfg(feature = "cluster")]
mod settlement;
mod store_facts;
#[allow(dead_code, unreachable_pub, unused_imports, reason = "this suite uses a part of it")]
#[path = "../support/mod.rs"]
mod support;
