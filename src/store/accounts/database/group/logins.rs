//! Authenticates secrets, and records JWTs on their first use.

use uuid::Uuid;

use super::QueryGroup;
use crate::store::accounts::database::credentials::{
    hash_prefix, lock_account_and_prune_credentials, name_hash, read_scopes,
};
use crate::store::accounts::database::{now_ms, owned_values};
use crate::store::accounts::ids::{CredentialId, UserId};
use crate::store::accounts::query::VerifiedJwt;
use crate::store::accounts::rows::{Caller, Scopes, is_storable_text};
use crate::store::accounts::secret::{SecretHash, hashes_equal};
use crate::store::accounts::sql::{SqlError, SqlResult, SqlValue};
use crate::store::accounts::statements;

/// The end of the year 9999, the latest expiry that can be shown as a date.
const EXPIRY_MS_MAX: u64 = 253_402_300_799_000;
/// A longer `jti` is not stored, so listing it in `revoked-jtis` does not stop pushes.
const JWT_ID_BYTES_MAX: usize = 1024;

impl QueryGroup<'_> {
    /// Finds the valid credential whose secret has this hash.
    pub(super) async fn authenticate(&self, hash: &SecretHash) -> SqlResult<Option<Caller>> {
        let hash = hash.hex();
        for mut row in
            self.sql.rows(statements::CREDENTIALS_BY_HASH_START, owned_values![hash_prefix(&hash), now_ms()]).await
        {
            if hashes_equal(&row.next(SqlValue::text)?, &hash) {
                return Ok(Some(Caller {
                    user: UserId(row.next(SqlValue::uuid)?),
                    credential: CredentialId(row.next(SqlValue::uuid)?),
                    scopes: read_scopes(&mut row)?,
                    is_signed_in: row.next(SqlValue::boolean)?,
                }));
            }
        }
        Ok(None)
    }

    /// Treats a verified JWT as a user token, which is recorded on first use. Returns `None` if that token was revoked.
    pub(super) async fn sign_in(&self, jwt: &VerifiedJwt) -> SqlResult<Option<Caller>> {
        let credential = jwt.credential;
        let user = match self.sql.row(statements::CREDENTIAL_ACCOUNT, owned_values![credential.0]).await {
            Some(mut known) => Some(UserId(known.next(SqlValue::uuid)?)),
            None => self.record_jwt(jwt).await?,
        };

        Ok(user.map(|user| Caller { user, credential, scopes: Scopes::ALL, is_signed_in: true }))
    }

    /// Records a JWT that has no credential. Returns its account, or `None` if it has expired or was revoked.
    async fn record_jwt(&self, jwt: &VerifiedJwt) -> SqlResult<Option<UserId>> {
        let name = jwt.account.as_str();
        let credential = jwt.credential;
        let expiry = jwt.expires_ms.min(EXPIRY_MS_MAX) as i64;
        let now = now_ms();
        // `iat` is rounded down to seconds. A JWT from the same second as a deletion or revocation counts as issued
        // after it.
        let issued_before = jwt.issued_ms.map_or(i64::MAX, |issued| issued.min(EXPIRY_MS_MAX) as i64 + 1000);
        let cutoff = self.sql.row(statements::JWT_CUTOFF, owned_values![&*name_hash(name), issued_before]).await;
        if cutoff.is_some() || expiry <= now {
            return Ok(None);
        }

        if self.sql.row(statements::ADD_USED_JWT, owned_values![credential.0, expiry]).await.is_none() {
            // A used JWT without a credential was revoked, unless an earlier query of this group is recording it.
            let is_new = self.new_jwts.borrow().contains(&credential);
            return if is_new { self.find_account(name).await.map(Some) } else { Ok(None) };
        }

        if self.new_jwts.borrow().is_empty() {
            self.sql.execute(statements::PURGE_USED_JWTS, owned_values![now]);
        }
        self.new_jwts.borrow_mut().insert(credential);

        self.sql.execute(statements::ADD_ACCOUNT, owned_values![Uuid::new_v4(), name]);
        let user = self.find_account(name).await?;

        let current_epoch = lock_account_and_prune_credentials(&self.sql, user, now);
        let deletion = self.sql.row(statements::FIRST_DELETION_SINCE, owned_values![user.0, issued_before]);
        let current_epoch = current_epoch.await?;
        let epoch = match deletion.await {
            Some(mut deletion) => deletion.next(SqlValue::integer)? - 1,
            None => current_epoch,
        };

        // No secret has an empty hash, so the credential cannot be used without verifying the JWT.
        let values = owned_values![credential.0, user.0, "", "", true, true, true, true, epoch, now, expiry];
        self.sql.execute(statements::ADD_CREDENTIAL, values);
        if let Some(id) = jwt.id.as_deref().filter(|id| is_storable_text(id, JWT_ID_BYTES_MAX)) {
            self.sql.execute(statements::SET_JWT_ID, owned_values![id, credential.0]);
        }
        Ok(Some(user))
    }

    async fn find_account(&self, name: &str) -> SqlResult<UserId> {
        let deleted = || SqlError::Failed("the account was deleted while this request was in progress".to_owned());
        let found = self.sql.row(statements::ACCOUNT, owned_values![name]).await;
        found.ok_or_else(deleted)?.next(SqlValue::uuid).map(UserId)
    }
}
