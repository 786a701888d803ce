//! Issues, looks up and revokes user tokens and API keys.

use std::collections::BTreeMap;
use std::time::Duration;

use uuid::Uuid;

use super::{AccountsDatabase, now_ms, values};
use crate::store::accounts::ids::{CredentialId, UserId};
use crate::store::accounts::jwt::JwtDetails;
use crate::store::accounts::management::{CredentialRow, ListRange};
use crate::store::accounts::rows::{Caller, Scopes, is_storable_text};
use crate::store::accounts::secret::{SecretHash, generate, hashes_equal};
use crate::store::accounts::sql::{SqlError, SqlResult, SqlRow, SqlValue};
use crate::store::accounts::statements;

/// A secret is looked up by this many digits of its hash. The whole hash is then compared in constant time.
const HASH_START_DIGITS: usize = 16;
/// The length of the revocation log, from which other processes learn of revocations.
const REVOKED_MAX: i64 = 10_000;

/// The end of the year 9999, the latest expiry that can be shown as a date.
const EXPIRY_MS_MAX: u64 = 253_402_300_799_000;
/// How long an expired JWT stays in the database, so that a recheck can tell its expiry from a revocation.
const EXPIRED_JWT_KEPT_MS: i64 = 3_600_000;
/// A longer `jti` is not stored, so listing it in `revoked-jtis` does not stop pushes.
const JWT_ID_BYTES_MAX: usize = 1024;

impl AccountsDatabase {
    /// Issues an API key, or a user token if there are no scopes. Returns it with its secret.
    pub(super) fn issue_credential(
        &mut self,
        user: UserId,
        scopes: Option<Scopes>,
        lifetime: Option<Duration>,
    ) -> SqlResult<(CredentialRow, String)> {
        let now = now_ms();
        let epoch = self.lock_account_and_prune_credentials(user, now)?;
        let secret = generate().map_err(|error| SqlError::Failed(error.to_string()))?;
        let id = Uuid::new_v4();
        let hash = SecretHash::from_secret(secret.as_bytes()).hex();
        let expiry = lifetime.map(|lifetime| now + lifetime.as_millis() as i64);
        let is_token = scopes.is_none();
        let scopes = scopes.unwrap_or(Scopes::ALL);
        let Scopes { rpc, read, write } = scopes;
        let values = values![id, user.0, hash_prefix(&hash), &*hash, is_token, rpc, read, write, epoch, now, expiry];
        self.sql.run(statements::ADD_CREDENTIAL, values)?;
        Ok((CredentialRow { id: CredentialId(id), scopes, issued_at_ms: Some(now), expires_at_ms: expiry }, secret))
    }

    /// Locks an account and deletes its expired credentials. Returns its epoch.
    fn lock_account_and_prune_credentials(&mut self, user: UserId, now: i64) -> SqlResult<i64> {
        let account = self.query_row(statements::LOCK_ACCOUNT, values![user.0])?;
        let epoch = account.ok_or_else(|| SqlError::Failed("no such account".to_owned()))?.next(SqlValue::integer)?;
        for statement in statements::PURGE_EXPIRED {
            self.sql.run(statement, values![user.0, now, now - EXPIRED_JWT_KEPT_MS])?;
        }
        Ok(epoch)
    }

    /// Treats a verified JWT as a user token, which is recorded on first use. Returns `None` if that token was revoked.
    pub(super) fn sign_in(
        &mut self,
        name: &str,
        credential: CredentialId,
        expires_ms: u64,
        jwt: &JwtDetails,
    ) -> SqlResult<Option<Caller>> {
        let bearer = |user| Some(Caller { user, credential, scopes: Scopes::ALL, is_signed_in: true });
        if let Some(mut known) = self.query_row(statements::CREDENTIAL_ACCOUNT, values![credential.0])? {
            return Ok(bearer(UserId(known.next(SqlValue::uuid)?)));
        }

        let now = now_ms();
        let expiry = expires_ms.min(EXPIRY_MS_MAX) as i64;
        // `iat` is rounded down to seconds. A JWT from the same second as a deletion or revocation counts as issued
        // after it.
        let issued_before = jwt.issued_ms.map_or(i64::MAX, |issued| issued.min(EXPIRY_MS_MAX) as i64 + 1000);
        if self.query_row(statements::JWT_CUTOFF, values![&*name_hash(name), issued_before])?.is_some() {
            return Ok(None);
        }
        if expiry <= now || self.query_row(statements::ADD_USED_JWT, values![credential.0, expiry])?.is_none() {
            return Ok(None);
        }
        self.sql.run(statements::PURGE_USED_JWTS, values![now])?;

        self.sql.run(statements::ADD_ACCOUNT, values![Uuid::new_v4(), name])?;
        let user = self
            .account(name)?
            .ok_or_else(|| SqlError::Failed("the account was deleted while this request was in progress".to_owned()))?;

        let current_epoch = self.lock_account_and_prune_credentials(user, now)?;
        let epoch = match self.query_row(statements::FIRST_DELETION_SINCE, values![user.0, issued_before])? {
            Some(mut deletion) => deletion.next(SqlValue::integer)? - 1,
            None => current_epoch,
        };

        // No secret has an empty hash, so the credential cannot be used without verifying the JWT.
        self.sql.run(
            statements::ADD_CREDENTIAL,
            values![credential.0, user.0, "", "", true, true, true, true, epoch, now, expiry],
        )?;
        if let Some(id) = jwt.id.as_deref().filter(|id| is_storable_text(id, JWT_ID_BYTES_MAX)) {
            self.sql.run(statements::SET_JWT_ID, values![id, credential.0])?;
        }
        Ok(bearer(user))
    }

    /// Refuses the account's JWTs that were issued until now and have not signed in yet.
    pub(super) fn reject_jwts_issued_before_now(&mut self, name: &str) -> SqlResult<()> {
        self.sql.run(statements::ADD_JWT_CUTOFF, values![&*name_hash(name), now_ms()]).map(drop)
    }

    /// Revokes the caller's own token. Returns whether it existed.
    ///
    /// An app refreshes its JWT without notifying the relay, so its pushes may depend on an older JWT than the one it
    /// logs out with. Those pushes are suspended too.
    pub(super) fn log_out(&mut self, credential: CredentialId) -> SqlResult<bool> {
        self.sql.run(statements::SUSPEND_PUSH_TOKENS_OF_EARLIER_JWTS, values![credential.0])?;
        self.revoke(credential)
    }

    /// Finds the valid credential whose secret has this hash.
    pub(super) fn authenticate(&mut self, hash: &SecretHash) -> SqlResult<Option<Caller>> {
        let hash = hash.hex();
        for mut row in self.sql.run(statements::BEARER, values![hash_prefix(&hash), now_ms()])? {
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

    /// Lists an account's valid tokens or keys, ordered by id. An expired JWT is listed while pushes depend on it.
    pub(super) fn list_credentials(
        &mut self,
        user: UserId,
        is_token: bool,
        range: &ListRange,
    ) -> SqlResult<Vec<CredentialRow>> {
        let values = values![user.0, is_token, now_ms(), &*range.after, range.limit as i64];
        let credential = |mut row: SqlRow| {
            Ok(CredentialRow {
                id: CredentialId(row.next(SqlValue::uuid)?),
                scopes: read_scopes(&mut row)?,
                issued_at_ms: row.next(|value| Some(value.integer()))?,
                expires_at_ms: row.next(|value| Some(value.integer()))?,
            })
        };
        self.sql.run(statements::CREDENTIALS, values)?.into_iter().map(credential).collect()
    }

    /// Returns the credentials among `ids` that are still valid (`true`) or are expired JWTs (`false`). Takes at most
    /// [`statements::RECHECK_BATCH`] ids.
    pub(in crate::store::accounts) fn filter_valid_credentials(
        &mut self,
        ids: &[CredentialId],
    ) -> SqlResult<BTreeMap<CredentialId, bool>> {
        let now = now_ms();
        let padded = (0..statements::RECHECK_BATCH).map(|index| ids.get(index).map(|id| id.0).into());
        let values: Vec<SqlValue> = std::iter::once(now.into()).chain(padded).collect();
        let rows = self.sql.run(&statements::VALID_CREDENTIALS, &values)?;
        let entry = |mut row: SqlRow| {
            let id = CredentialId(row.next(SqlValue::uuid)?);
            Ok((id, row.next(|value| Some(value.integer()))?.is_none_or(|expiry| expiry > now)))
        };
        rows.into_iter().map(entry).collect()
    }

    /// Revokes a credential if it is of the given kind. Returns whether it was revoked.
    pub(super) fn revoke_if_kind_matches(&mut self, credential: CredentialId, is_token: bool) -> SqlResult<bool> {
        Ok(self.query_row(statements::CREDENTIAL, values![credential.0, is_token])?.is_some()
            && self.revoke(credential)?)
    }

    /// Revokes a credential. Returns whether it existed.
    pub(super) fn revoke(&mut self, credential: CredentialId) -> SqlResult<bool> {
        let Some(mut ended) = self.query_row(statements::END_CREDENTIAL, values![credential.0])? else {
            return Ok(false);
        };
        let user = ended.next(SqlValue::uuid)?;
        let is_token = ended.next(SqlValue::boolean)?;
        if is_token {
            self.sql.run(statements::DROP_TOKEN_USES, values![credential.0])?;
            // A phone whose credential is not known may have used this token.
            self.sql.run(statements::SUSPEND_UNBOUND_PUSH_TOKENS, values![user])?;
        }
        let number = self.reserve_revocation_numbers(1)?;
        self.sql.run(statements::ADD_REVOKED, values![number, user, credential.0])?;
        self.revoked.push((UserId(user), credential));
        Ok(true)
    }

    /// Revokes every token and key of an account. Returns how many there were.
    pub(super) fn revoke_all(&mut self, user: UserId) -> SqlResult<usize> {
        for statement in
            [statements::LOCK_ACCOUNT, statements::DROP_ACCOUNT_USES, statements::SUSPEND_UNBOUND_PUSH_TOKENS]
        {
            self.sql.run(statement, values![user.0])?;
        }
        let last = self.reserve_revocation_numbers(0)?;
        self.sql.run(statements::ADD_ALL_REVOKED, values![last, user.0])?;
        let ended = self.sql.run(statements::END_ALL_CREDENTIALS, values![user.0])?;
        let count = ended.len();
        self.reserve_revocation_numbers(count as i64)?;
        for mut row in ended {
            self.revoked.push((user, CredentialId(row.next(SqlValue::uuid)?)));
        }
        Ok(count)
    }

    /// Locks the revocation log, reserves `count` entries, and returns the number of the last one.
    pub(super) fn reserve_revocation_numbers(&mut self, count: i64) -> SqlResult<i64> {
        let number = self.query_integer(statements::COUNT_REVOCATION, values![count])?;
        self.sql.run(statements::DROP_REVOKED, values![number - REVOKED_MAX])?;
        Ok(number)
    }
}

fn name_hash(name: &str) -> String {
    SecretHash::from_secret(name.as_bytes()).hex()
}

fn read_scopes(row: &mut SqlRow) -> SqlResult<Scopes> {
    Ok(Scopes {
        rpc: row.next(SqlValue::boolean)?,
        read: row.next(SqlValue::boolean)?,
        write: row.next(SqlValue::boolean)?,
    })
}

fn hash_prefix(hash: &str) -> &str {
    hash.get(..HASH_START_DIGITS).unwrap_or(hash)
}
