//! Runs the operations that manage accounts and credentials.

use uuid::Uuid;

use super::{AccountsDatabase, now_ms, owned_values, read_push_tokens, values};
use crate::store::accounts::ids::UserId;
use crate::store::accounts::management::{ManagementOperation, ManagementResult};
use crate::store::accounts::secret::SecretHash;
use crate::store::accounts::sql::{SqlError, SqlResult, SqlRow, SqlValue};
use crate::store::accounts::statements;

impl AccountsDatabase {
    /// Finds an account by name.
    ///
    /// # Errors
    /// The query failed.
    pub(crate) fn account(&mut self, name: &str) -> Result<Option<UserId>, SqlError> {
        let found = self.query_row(statements::ACCOUNT, values![name])?;
        Ok(found.map(|mut row| row.next(SqlValue::uuid)).transpose()?.map(UserId))
    }

    /// Runs an operation in a separate transaction.
    pub(crate) fn apply_in_transaction(
        &mut self,
        operation: &ManagementOperation,
    ) -> Result<ManagementResult, SqlError> {
        self.transaction(|db| db.apply_operation(operation))
    }

    /// Runs an operation in the current transaction.
    pub(in crate::store::accounts) fn apply_operation(
        &mut self,
        operation: &ManagementOperation,
    ) -> SqlResult<ManagementResult> {
        match operation {
            ManagementOperation::AddAccount(name) => {
                let added = self.insert_account(name)?;
                Ok(added.map_or(ManagementResult::NameTaken, |user| ManagementResult::Account(user, name.clone())))
            }
            ManagementOperation::ListAccounts(range) => {
                let rows = self.sql.run(statements::ACCOUNTS, values![&*range.after, range.limit as i64])?;
                let account = |mut row: SqlRow| Ok((UserId(row.next(SqlValue::uuid)?), row.next(SqlValue::text)?));
                rows.into_iter().map(account).collect::<SqlResult<_>>().map(ManagementResult::Accounts)
            }
            ManagementOperation::DeleteAccount(account) => self.run_if_account_exists(account, |db, user| {
                db.reject_jwts_issued_before_now(account)?;
                db.revoke_all(user)?;
                for statement in statements::DELETE_ACCOUNT {
                    db.sql.run(statement, values![user.0])?;
                }
                Ok(ManagementResult::Done)
            }),
            ManagementOperation::Issue { account, scopes, lifetime } => {
                self.run_if_account_exists(account, |db, user| {
                    let (credential, secret) = db.issue_credential(user, *scopes, *lifetime)?;
                    Ok(ManagementResult::Issued(credential, secret))
                })
            }
            ManagementOperation::ListCredentials { account, is_token, range } => self
                .run_if_account_exists(account, |db, user| {
                    db.list_credentials(user, *is_token, range).map(ManagementResult::Credentials)
                }),
            ManagementOperation::Revoke { credential, is_token } => {
                let found = self.revoke_if_kind_matches(*credential, *is_token)?;
                Ok(if found { ManagementResult::Done } else { ManagementResult::NoSuchCredential })
            }
            ManagementOperation::RevokeAll(account) => self.run_if_account_exists(account, |db, user| {
                db.reject_jwts_issued_before_now(account)?;
                db.revoke_all(user).map(ManagementResult::Revoked)
            }),
            ManagementOperation::ListPushTokens(user) => {
                let rows = self.sql.run(statements::PUSH_TOKENS, values![user.0, now_ms()])?;
                read_push_tokens(rows, &self.jwt_check).map(ManagementResult::PushTokens)
            }
            ManagementOperation::DropPushTokens(tokens) => {
                let hashes = tokens.iter().map(|token| SecretHash::from_secret(token.token.as_bytes()).hex());
                let deletions: Vec<_> =
                    hashes.map(|hash| (statements::DROP_DEAD_PUSH_TOKEN, owned_values![&*hash])).collect();
                self.sql.run_all(&deletions)?;
                Ok(ManagementResult::Done)
            }
        }
    }

    pub(super) fn insert_account(&mut self, name: &str) -> SqlResult<Option<UserId>> {
        let user = Uuid::new_v4();
        Ok(self.query_row(statements::ADD_ACCOUNT, values![user, name])?.map(|_| UserId(user)))
    }

    fn run_if_account_exists(
        &mut self,
        name: &str,
        work: impl FnOnce(&mut Self, UserId) -> SqlResult<ManagementResult>,
    ) -> SqlResult<ManagementResult> {
        self.account(name)?.map_or(Ok(ManagementResult::NoSuchAccount), |user| work(self, user))
    }
}
