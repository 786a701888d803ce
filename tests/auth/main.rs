//! Scoped tokens and JWTs, against the real binary.

#![allow(clippy::unwrap_used, reason = "in a test a panic is the report")]

mod admin_reads;
mod anonymous;
mod anonymous_memory;
mod backpressure_policy;
mod claim_placeholders;
mod claim_rules;
#[cfg(feature = "client")]
mod cli_tokens;
mod credential_file_renewal;
mod cursors;
mod device_accounts;
mod embedded_host;
mod fairness;
mod fixture;
mod grants;
mod issuer_keys;
mod limits;
mod metadata_grants;
mod mock_issuer;
mod named_clients;
#[cfg(feature = "cluster")]
#[allow(dead_code, unreachable_pub, reason = "this suite uses a part of it")]
#[path = "../cluster/nats.rs"]
mod nats;
mod newest_events;
mod oidc;
mod operator_reserve;
mod origins;
mod posted_commands;
#[cfg(feature = "client")]
mod prefix_commands;
mod provider_recipes;
mod pyjwt_tokens;
mod questions;
mod read_limits;
mod sent_bytes;
mod session_prefix;
mod settings;
mod shared_limits;
mod shared_token_changes;
#[allow(dead_code, unreachable_pub, unused_imports, reason = "this suite uses a part of it")]
#[path = "../support/mod.rs"]
mod support;
mod teams;
mod tenants;
mod throttled_neighbours;
mod throttling;
mod token_expiry;
mod viewers;
