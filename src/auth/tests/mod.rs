//! Tests the access rules with tokens that are signed in Rust, so that they need no external program.

mod claim_rules;
pub(crate) mod fixture;
mod grants;
mod key_fetching;
mod key_formats;
pub(super) mod mock_provider;
mod policy;
mod token_checks;
