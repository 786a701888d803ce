//! Sets up scoped tokens, and applies their settings on a reload.

use std::sync::{Arc, OnceLock};

use crate::auth::policy::AccessPolicy;
use crate::auth::usage::ClientUsage;
use crate::auth::verifier::VerifyQueue;
use crate::auth::{Authority, KeyReport};
use crate::engine::EngineHandle;
use crate::gateway::guard::tokens::AuthLink;
use crate::ops::config::Config;
use crate::ops::metrics::Metrics;
use crate::ops::vitals::Vitals;

/// Checks the grants and keys in the configuration.
pub(super) fn check(config: &Config) -> Result<(), String> {
    AccessPolicy::new(config.auth.as_ref(), &ClientUsage::default()).map(drop)
}

/// Creates the state that all gateways share. It accepts no scoped token until [`apply`] is called.
pub(super) fn link(config: &Config, cores: EngineHandle, metrics: &Metrics) -> Arc<AuthLink> {
    let usage = Arc::new(ClientUsage::new(config.clients.clone(), Arc::clone(metrics.principals())));
    let authority = Arc::new(Authority::new(AccessPolicy::default(), usage));
    Arc::new(AuthLink { authority, verifier: OnceLock::new(), wake: Box::new(move |core| _ = cores.rouse(core)) })
}

/// Applies the first configuration. From now on, the JWT keys affect readiness and the metrics of `thread`.
pub(super) fn start(
    link: &AuthLink,
    config: &Config,
    vitals: &Arc<Vitals>,
    metrics: &Metrics,
    thread: &str,
) -> Result<(), String> {
    let (vitals, feature_metrics) = (Arc::clone(vitals), metrics.thread_features(thread));
    link.authority.report_to(KeyReport { vitals, metrics: metrics.thread(thread), feature_metrics });
    apply_limits(link, config);
    apply(link, config)
}

/// Applies the configuration's limits per principal. The rates also affect open connections.
pub(super) fn apply_limits(link: &AuthLink, config: &Config) {
    let limits = config.auth.as_ref().map(|auth| auth.limits.clone()).unwrap_or_default();
    link.authority.usage.principals.set_limits(config.clients.principal, limits);
}

/// Makes the configuration's tokens valid, and starts the JWT threads when they are first needed. Keys are fetched
/// only for an issuer whose way of fetching them is new.
pub(super) fn apply(link: &AuthLink, config: &Config) -> Result<(), String> {
    let policy = AccessPolicy::new(config.auth.as_ref(), &link.authority.usage)?;
    if !policy.is_empty() {
        link.authority.usage.principals.enable();
    }
    let no_thread = |error: std::io::Error| format!("cannot start the JWT verification threads: {error}");
    if !policy.issuers().is_empty() && link.verifier.get().is_none() {
        let _was_unset = link.verifier.set(VerifyQueue::start(Arc::clone(&link.authority)).map_err(no_thread)?);
    }
    match link.verifier.get() {
        Some(verifier) => verifier.install(&link.authority, policy).map_err(no_thread)?,
        None => link.authority.update(|_| Some(policy)),
    }
    Ok(())
}

/// Fetches every issuer's keys again in the background, so that an operator can make a withdrawn key stop working.
pub(super) fn refetch_keys(link: &AuthLink) {
    if let Some(verifier) = link.verifier.get() {
        verifier.refetch();
    }
}
