//! Operational support: configuration, authentication, metrics, logging and signal handling.
//!
//! This layer does not depend on the engine or the protocols; `server` passes the settings to them.

pub mod auth;
pub(crate) mod clock;
pub mod config;
#[cfg(test)]
mod generated_page_tests;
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
pub(crate) mod renewable;
pub(crate) mod scoped;
pub(crate) mod shutdown;
pub(crate) mod test_timeouts;
pub(crate) mod tls;
pub mod vitals;
