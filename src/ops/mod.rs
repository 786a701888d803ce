//! Operational support: configuration, authentication, metrics, logging and signal handling.
//!
//! This layer does not depend on the engine or the protocols; `server` passes the settings to them.

pub(crate) mod allowed_hosts;
pub(crate) mod auth;
pub(crate) mod auth_settings;
pub(crate) mod cell_report;
pub(crate) mod cells;
pub(crate) mod clock;
pub(crate) mod config;
#[cfg(test)]
mod generated_doc_tests;
pub(crate) mod health;
pub(crate) mod https_client_tls;
pub(crate) mod log;
pub(crate) mod machine_resources;
pub(crate) mod metrics;
pub(crate) mod origins;
pub(crate) mod platform;
pub(crate) mod principals;
pub(crate) mod relay_url;
pub(crate) mod renewable_credential_file;
pub(crate) mod shutdown;
pub(crate) mod test_timeouts;
pub(crate) mod tls;
pub(crate) mod trusted_proxies;
