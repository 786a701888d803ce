//! Sets up accounts and credentials for tests, each in a separate transaction.

use super::AccountsDatabase;
use crate::store::accounts::SqlError;
use crate::store::accounts::ids::{CredentialId, UserId};
use crate::store::accounts::rows::Scopes;

impl AccountsDatabase {
    /// Creates an account. Returns `None` if the name is taken.
    pub(in crate::store::accounts) fn add_account(&mut self, name: &str) -> Result<Option<UserId>, SqlError> {
        self.transaction(|db| db.insert_account(name))
    }

    /// Issues an API key, or a user token if `scopes` is `None`. Returns its id and its secret, which is not stored.
    pub(in crate::store::accounts) fn issue(
        &mut self,
        user: UserId,
        scopes: Option<Scopes>,
    ) -> Result<(CredentialId, String), SqlError> {
        let (credential, secret) = self.transaction(|db| db.issue_credential(user, scopes, None))?;
        Ok((credential.id, secret))
    }

    /// Revokes a user token (`is_token`) or an API key. Returns whether it existed.
    pub(in crate::store::accounts) fn revoke_token_or_key(
        &mut self,
        credential: CredentialId,
        is_token: bool,
    ) -> Result<bool, SqlError> {
        self.transaction(|db| db.revoke_if_kind_matches(credential, is_token))
    }
}
