//! Verifies scoped tokens and JWTs, and returns each client's identity and permissions (`docs/security.md`).
//!
//! An [`AccessPolicy`] is an immutable snapshot of the named tokens, JWT keys and revocations. The [`Authority`]
//! replaces the policy after a configuration reload, or after fetching new JWT keys. An event loop checks named tokens
//! itself, but sends JWTs to the background threads in [`verifier`].
//!
//! This module decides who a client is. The gateway and the protocols enforce the client's permissions.

mod crypto;
pub(crate) mod grants;
pub(crate) mod jwks;
pub(crate) mod jwt;
mod keys;
pub(crate) mod policy;
pub(crate) mod usage;
pub(crate) mod verifier;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use policy::AccessPolicy;
use usage::ClientUsage;

/// The current policy and the usage counters, shared by all threads.
#[derive(Debug)]
pub(crate) struct Authority {
    policy: Mutex<Arc<AccessPolicy>>,
    /// Rises with each new policy, so that a core can check its copy without the lock.
    version: AtomicU64,
    pub(crate) usage: Arc<ClientUsage>,
}

impl Authority {
    pub(crate) fn new(policy: AccessPolicy, usage: Arc<ClientUsage>) -> Self {
        Self { policy: Mutex::new(Arc::new(policy)), version: AtomicU64::new(0), usage }
    }

    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    pub(crate) fn policy(&self) -> Arc<AccessPolicy> {
        Arc::clone(&lock(&self.policy))
    }

    /// Replaces the policy if `change` returns a new one.
    pub(crate) fn update(&self, change: impl FnOnce(&AccessPolicy) -> Option<AccessPolicy>) {
        let mut policy = lock(&self.policy);
        if let Some(new) = change(&policy) {
            *policy = Arc::new(new);
            self.version.fetch_add(1, Ordering::Release);
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
