//! Lets only one request at a time, on any core, redrive or delete a dead letter.

use std::collections::HashSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The ids of the claimed dead letters, shared by all cores.
#[derive(Debug, Clone, Default)]
pub(crate) struct DeadLetterClaims(Arc<Mutex<HashSet<String>>>);

impl DeadLetterClaims {
    /// Claims a dead letter. Returns `None` if it is already claimed.
    #[must_use]
    pub(crate) fn claim(&self, id: String) -> Option<DeadLetterClaim> {
        let claim = self.lock().insert(id.clone());
        claim.then(|| DeadLetterClaim { claims: self.clone(), id })
    }

    fn lock(&self) -> MutexGuard<'_, HashSet<String>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Exclusive access to a dead letter, released on drop.
#[derive(Debug)]
pub(crate) struct DeadLetterClaim {
    claims: DeadLetterClaims,
    id: String,
}

impl Drop for DeadLetterClaim {
    fn drop(&mut self) {
        self.claims.lock().remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dead_letter_cannot_be_claimed_again_until_its_claim_is_dropped() {
        let claims = DeadLetterClaims::default();
        let first = claims.claim("a".to_owned());
        assert!(first.is_some() && claims.claim("a".to_owned()).is_none() && claims.claim("b".to_owned()).is_some());
        drop(first);
        assert!(claims.clone().claim("a".to_owned()).is_some());
    }
}
