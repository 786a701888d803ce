//! Sets up scoped tokens, and applies their settings on a reload.

use std::sync::{Arc, OnceLock};

use crate::auth::client_usage::ClientUsage;
use crate::auth::issuer::skipped_key_warning;
use crate::auth::policy::AccessPolicy;
use crate::auth::verifier::VerifyQueue;
use crate::auth::{Authority, KeyStatusSink};
use crate::engine::EngineHandle;
use crate::gateway::client_guard::token_resolver::SharedAuth;
use crate::ops::config::Config;
use crate::ops::health::RelayHealth;
use crate::ops::metrics::Metrics;

/// Checks the grants and keys in the configuration.
pub(super) fn check_auth_config(config: &Config) -> Result<(), String> {
    AccessPolicy::new(config.auth.as_ref(), &ClientUsage::default()).map(drop)
}

/// Returns warnings about the key files. They are not among [`Config::warnings`], which does not parse keys.
pub(super) fn key_warnings(config: &Config) -> impl Iterator<Item = String> {
    config.auth.iter().flat_map(|auth| &auth.issuers).filter_map(|issuer| skipped_key_warning(issuer))
}

/// Creates the state that all gateways share. It accepts no scoped token until [`apply_token_config`] is called.
pub(super) fn create_shared_auth(config: &Config, cores: EngineHandle, metrics: &Metrics) -> Arc<SharedAuth> {
    let usage = Arc::new(ClientUsage::new(config.clients.clone(), Arc::clone(metrics.principal_table())));
    let authority = Arc::new(Authority::new(AccessPolicy::default(), usage));
    Arc::new(SharedAuth { authority, verifier: OnceLock::new(), wake: Box::new(move |core| _ = cores.wake_core(core)) })
}

/// Applies the first configuration. From now on, the JWT keys affect readiness and the metrics of `thread`.
pub(super) fn apply_initial_auth_config(
    link: &SharedAuth,
    config: &Config,
    health: &Arc<RelayHealth>,
    metrics: &Metrics,
    thread: &str,
) -> Result<(), String> {
    let health = Arc::clone(health);
    link.authority.set_key_status_sink(KeyStatusSink { health, metrics: metrics.thread(thread) });
    apply_principal_limits(link, config);
    apply_token_config(link, config)
}

/// Applies the configuration's limits per principal and per anonymous address. The rates also affect open connections.
pub(super) fn apply_principal_limits(link: &SharedAuth, config: &Config) {
    let limits = config.auth.as_ref().map(|auth| auth.limits.clone()).unwrap_or_default();
    link.authority.usage.principals.set_limits(config.clients.principal, limits);
    link.authority.usage.address_rates.set_limit(config.clients.anonymous_read_bytes);
}

/// Makes the configuration's tokens valid, and starts the JWT threads when they are first needed. Keys are fetched
/// only for an issuer whose way of fetching them is new.
pub(super) fn apply_token_config(link: &SharedAuth, config: &Config) -> Result<(), String> {
    let policy = AccessPolicy::new(config.auth.as_ref(), &link.authority.usage)?;
    if !policy.is_empty() {
        link.authority.usage.principals.enable();
    }
    let no_thread = |error: std::io::Error| format!("cannot start the JWT verification threads: {error}");
    if !policy.issuers().is_empty() && link.verifier.get().is_none() {
        let _was_unset = link.verifier.set(VerifyQueue::start(Arc::clone(&link.authority)).map_err(no_thread)?);
    }
    match link.verifier.get() {
        Some(verifier) => verifier.install_policy(&link.authority, policy).map_err(no_thread)?,
        None => link.authority.update_policy(|_| Some(policy)),
    }
    Ok(())
}

/// Fetches every issuer's keys again in the background, so that an operator can make a withdrawn key stop working.
pub(super) fn refetch_jwt_keys(link: &SharedAuth) {
    if let Some(verifier) = link.verifier.get() {
        verifier.refetch_keys();
    }
}
