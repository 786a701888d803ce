//! Scoped tokens and JWTs, against the real binary.

#![allow(clippy::unwrap_used, reason = "in a test a panic is the report")]

mod accounts;
#[cfg(feature = "client")]
mod clients;
mod cursors;
mod fairness;
mod fixture;
mod grants;
mod issuer;
mod keys;
mod limits;
#[cfg(feature = "cluster")]
#[allow(dead_code, unreachable_pub, reason = "this suite uses a part of it")]
#[path = "../cluster/nats.rs"]
mod nats;
mod oidc;
mod origins;
mod placeholders;
mod provider_recipes;
mod providers;
mod questions;
mod renewal;
mod rules;
mod settings;
#[allow(dead_code, unreachable_pub, unused_imports, reason = "this suite uses a part of it")]
#[path = "../support/mod.rs"]
mod support;
mod teams;
mod tenants;
mod throttling;
mod token_expiry;
#[allow(dead_code, unreachable_pub, reason = "this suite uses a part of it")]
#[path = "../interop/tool.rs"]
mod tool;
