//! Sets up scoped tokens, and applies their settings on a reload.

use std::sync::{Arc, OnceLock};

use crate::auth::Authority;
use crate::auth::policy::AccessPolicy;
use crate::auth::usage::ClientUsage;
use crate::auth::verifier::VerifyQueue;
use crate::engine::EngineHandle;
use crate::gateway::guard::tokens::AuthLink;
use crate::ops::config::Config;
use crate::ops::metrics::CoreMetrics;

/// Checks the grants and keys in the configuration.
pub(super) fn check(config: &Config) -> Result<(), String> {
    AccessPolicy::new(config.auth.as_ref(), &ClientUsage::default()).map(drop)
}

/// Creates the state that all gateways share. It accepts no scoped token until [`apply`] is called.
pub(super) fn link(config: &Config, cores: EngineHandle) -> Arc<AuthLink> {
    let usage = Arc::new(ClientUsage::new(config.clients.clone()));
    let authority = Arc::new(Authority::new(AccessPolicy::default(), usage));
    Arc::new(AuthLink { authority, verifier: OnceLock::new(), wake: Box::new(move |core| _ = cores.rouse(core)) })
}

/// Makes the configuration's tokens valid, and starts the JWT threads when they are first needed.
pub(super) fn apply(link: &AuthLink, config: &Config, metrics: Arc<CoreMetrics>) -> Result<(), String> {
    let policy = AccessPolicy::new(config.auth.as_ref(), &link.authority.usage)?;
    if policy.jwt_settings().is_some() && link.verifier.get().is_none() {
        let queue = VerifyQueue::start(Arc::clone(&link.authority), metrics);
        let _was_unset =
            link.verifier.set(queue.map_err(|error| format!("cannot start the JWT verification threads: {error}"))?);
    }
    link.authority.update(|previous| Some(policy.succeeding(previous)));
    Ok(())
}
