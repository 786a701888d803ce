//! Periodically checks that the credentials with which devices registered are still valid.
//!
//! The revocation log is not enough. It does not show expiry, it has a limited length, and restoring a backup rewinds
//! it and removes credentials without an entry. A restore need not interrupt the relay's database connection.

use std::collections::BTreeSet;

use crate::store::accounts::database::AccountsDatabase;
use crate::store::accounts::ids::{CredentialId, UserId};
use crate::store::accounts::sql::SqlResult;
use crate::store::accounts::statements::RECHECK_BATCH;

/// The watched credentials, and the progress of the current pass over them.
#[derive(Default)]
pub(super) struct CredentialRecheck {
    /// A credential stays here until it is invalid, because its resume tokens outlive its connections.
    watched: BTreeSet<(UserId, CredentialId)>,
    /// Where the pass continues. `None` between passes.
    next: Option<(UserId, CredentialId)>,
}

impl CredentialRecheck {
    pub(super) fn watch(&mut self, user: UserId, credential: CredentialId) {
        self.watched.insert((user, credential));
    }

    pub(super) fn unwatch(&mut self, user: UserId, credential: CredentialId) {
        self.watched.remove(&(user, credential));
    }

    /// Starts a pass unless one is running.
    pub(super) fn start(&mut self) {
        self.next = self.next.or_else(|| self.watched.first().copied());
    }

    pub(super) const fn is_running(&self) -> bool {
        self.next.is_some()
    }

    /// Checks the next batch and returns its invalid credentials. An error ends the pass.
    pub(super) fn check_next_batch(
        &mut self,
        database: &mut AccountsDatabase,
    ) -> SqlResult<Vec<(UserId, CredentialId)>> {
        let Some(from) = self.next.take() else { return Ok(Vec::new()) };
        let mut rest = self.watched.range(from..).copied();
        let batch: Vec<_> = rest.by_ref().take(RECHECK_BATCH).collect();
        let valid = database.filter_valid_credentials(&batch.iter().map(|(_, id)| *id).collect::<Vec<_>>())?;
        self.next = rest.next();
        // The gateway closes an expired JWT's connections. Its resume tokens stay valid for use with the next JWT.
        for expired_jwt in batch.iter().filter(|(_, id)| valid.get(id) == Some(&false)) {
            self.watched.remove(expired_jwt);
        }
        Ok(batch.into_iter().filter(|(_, id)| !valid.contains_key(id)).collect())
    }
}
