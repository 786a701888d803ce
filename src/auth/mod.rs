//! Verifies scoped tokens and JWTs, and returns each client's identity and permissions (`docs/guide/security.md`).
//!
//! An [`AccessPolicy`] is an immutable snapshot of the named tokens, JWT keys and revocations. The [`Authority`]
//! replaces the policy after a configuration reload, or after fetching new JWT keys. An event loop checks named tokens
//! itself, but sends JWTs to the background threads in [`verifier`].
//!
//! This module decides who a client is. The gateway and the protocols enforce the client's permissions.

pub(crate) mod claim_rules;
mod claims;
pub(crate) mod client_usage;
#[cfg(fuzzing)]
pub(super) mod fuzzing;
mod grant_template;
pub(crate) mod grants;
pub(crate) mod issuer;
pub(crate) mod jwks;
pub(crate) mod jwt;
mod key_refresh;
mod keys;
pub(crate) mod policy;
mod signature;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod verifier;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use crate::base::mutex::lock;
use crate::ops::health::RelayHealth;
use crate::ops::metrics::CoreMetrics;
use client_usage::ClientUsage;
use jwt::TokenError;
use policy::{AccessPolicy, ScopedToken};

/// Maximum tokens queued for each background thread. Further ones get [`QUEUE_FULL`].
const QUEUE_MAX: usize = 2048;
const QUEUE_FULL: TokenError = TokenError::Unavailable("too many JWTs await verification; retry later", 1);

pub(crate) type Verification = Result<Arc<ScopedToken>, TokenError>;

/// A token to verify, and the function that receives the result.
pub(crate) struct VerifyJob {
    pub(crate) token: Vec<u8>,
    pub(crate) reply: Box<dyn FnOnce(Verification) + Send>,
}

/// Where the state of the JWT keys is reported.
#[derive(Debug)]
pub(crate) struct KeyStatusSink {
    pub(crate) health: Arc<RelayHealth>,
    pub(crate) metrics: Arc<CoreMetrics>,
}

/// The current policy and the usage counters, shared by all threads.
#[derive(Debug)]
pub(crate) struct Authority {
    policy: Mutex<Arc<AccessPolicy>>,
    /// Rises with each new policy, so that a core can check its copy without the lock.
    version: AtomicU64,
    pub(crate) usage: Arc<ClientUsage>,
    /// Locked because a metric can only have one writer at a time.
    report: Mutex<Option<KeyStatusSink>>,
}

impl Authority {
    pub(crate) fn new(policy: AccessPolicy, usage: Arc<ClientUsage>) -> Self {
        Self { policy: Mutex::new(Arc::new(policy)), version: AtomicU64::new(0), usage, report: Mutex::default() }
    }

    pub(crate) fn set_key_status_sink(&self, report: KeyStatusSink) {
        *lock(&self.report) = Some(report);
    }

    fn report_key_status(&self, write: impl FnOnce(&KeyStatusSink)) {
        if let Some(report) = &*lock(&self.report) {
            write(report);
        }
    }

    pub(crate) fn policy_version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    pub(crate) fn policy(&self) -> Arc<AccessPolicy> {
        Arc::clone(&lock(&self.policy))
    }

    /// Replaces the policy if `change` returns a new one.
    pub(crate) fn update_policy(&self, change: impl FnOnce(&AccessPolicy) -> Option<AccessPolicy>) {
        let mut policy = lock(&self.policy);
        if let Some(new) = change(&policy) {
            *policy = Arc::new(new);
            self.version.fetch_add(1, Ordering::Release);
            let keyless = policy.issuers().iter().filter(|issuer| issuer.keys.is_empty()).count();
            self.report_key_status(|report| {
                report.metrics.jwt_issuers_without_keys.set(keyless as u64);
                // One provider's outage must not make the relay unavailable to the users of the other providers.
                report.health.set_lacks_keys(keyless > 0 && keyless == policy.issuers().len());
            });
        }
    }
}
