//! Operational support: configuration, authentication, metrics, logging and signal handling.
//!
//! This layer does not depend on the engine or the protocols; `server` passes the settings to them.

pub mod auth;
pub(crate) mod auth_settings;
pub(crate) mod clock;
mod compat;
pub mod config;
#[cfg(test)]
mod generated_page_tests;
pub mod health;
pub(crate) mod hosts;
pub(crate) mod https;
pub mod log;
pub(crate) mod machine;
pub mod metrics;
pub mod origins;
pub(crate) mod platform;
pub(crate) mod principals;
pub(crate) mod proxies;
pub mod relay_url;
pub(crate) mod renewable_file;
pub(crate) mod shutdown;
pub(crate) mod test_timeouts;
pub(crate) mod tls;

pub use crate::ops::compat::root::*;
