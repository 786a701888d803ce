//! Issues, lists and revokes user tokens and API keys.

use std::collections::BTreeMap;
use std::time::Duration;

use uuid::Uuid;

use super::{AccountsDatabase, now_ms, owned_values, values};
use crate::store::accounts::ids::{CredentialId, UserId};
use crate::store::accounts::management::{CredentialRow, ListRange};
use crate::store::accounts::pipeline::Pipeline;
use crate::store::accounts::rows::Scopes;
use crate::store::accounts::secret::{SecretHash, generate};
use crate::store::accounts::sql::{SqlError, SqlResult, SqlRow, SqlValue};
use crate::store::accounts::statements;

/// A secret is looked up by this many digits of its hash. The whole hash is then compared in constant time.
const HASH_START_DIGITS: usize = 16;
/// The length of the revocation log, from which other processes learn of revocations.
const REVOKED_MAX: i64 = 10_000;

/// How long an expired JWT stays in the database, so that a recheck can tell its expiry from a revocation.
const EXPIRED_JWT_KEPT_MS: i64 = 3_600_000;

impl AccountsDatabase {
    /// Issues an API key, or a user token if there are no scopes. Returns it with its secret.
    pub(super) fn issue_credential(
        &mut self,
        user: UserId,
        scopes: Option<Scopes>,
        lifetime: Option<Duration>,
    ) -> SqlResult<(CredentialRow, String)> {
        let now = now_ms();
        let pipeline = Pipeline::default();
        let lock = lock_account_and_prune_credentials(&pipeline, user, now);
        let epoch = pipeline.run(&mut *self.sql, std::iter::once(lock))?.remove(0)?;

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
        self.revoke(&[credential])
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
            && self.revoke(&[credential])?)
    }

    /// Revokes credentials. Returns whether any of them existed.
    pub(super) fn revoke(&mut self, credentials: &[CredentialId]) -> SqlResult<bool> {
        let deletions: Vec<_> =
            credentials.iter().map(|id| (statements::END_CREDENTIAL, owned_values![id.0])).collect();
        let mut ended = Vec::new();
        let mut cleanup = Vec::new();

        for (credential, mut rows) in credentials.iter().zip(self.sql.run_all(&deletions)?) {
            let Some(mut row) = rows.pop() else { continue };
            let user = UserId(row.next(SqlValue::uuid)?);
            ended.push((user, *credential));

            let is_token = row.next(SqlValue::boolean)?;
            if is_token {
                cleanup.push((statements::DROP_TOKEN_USES, owned_values![credential.0]));
                // A phone whose credential is not known may have used this token.
                cleanup.push((statements::SUSPEND_UNBOUND_PUSH_TOKENS, owned_values![user.0]));
            }
        }

        if ended.is_empty() {
            return Ok(false);
        }
        self.sql.run_all(&cleanup)?;

        let count = ended.len() as i64;
        let first = self.reserve_revocation_numbers(count)? - count + 1;
        let entries: Vec<_> = (first..)
            .zip(&ended)
            .map(|(number, (user, id))| (statements::ADD_REVOKED, owned_values![number, user.0, id.0]))
            .collect();
        self.sql.run_all(&entries)?;

        self.revoked.extend(ended);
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

/// Queues the statements that lock an account and delete its expired credentials. The result is the account's epoch.
pub(super) fn lock_account_and_prune_credentials(
    sql: &Pipeline,
    user: UserId,
    now: i64,
) -> impl Future<Output = SqlResult<i64>> {
    let account = sql.row(statements::LOCK_ACCOUNT, owned_values![user.0]);
    for statement in statements::PURGE_EXPIRED {
        sql.execute(statement, owned_values![user.0, now, now - EXPIRED_JWT_KEPT_MS]);
    }

    async { account.await.ok_or_else(|| SqlError::Failed("no such account".to_owned()))?.next(SqlValue::integer) }
}

pub(super) fn name_hash(name: &str) -> String {
    SecretHash::from_secret(name.as_bytes()).hex()
}

pub(super) fn read_scopes(row: &mut SqlRow) -> SqlResult<Scopes> {
    Ok(Scopes {
        rpc: row.next(SqlValue::boolean)?,
        read: row.next(SqlValue::boolean)?,
        write: row.next(SqlValue::boolean)?,
    })
}

pub(super) fn hash_prefix(hash: &str) -> &str {
    hash.get(..HASH_START_DIGITS).unwrap_or(hash)
}
