//! Account operations, independent of the database engine.
//!
//! Invariants: only registration and saving can see a deleted device; a credential's secret is stored only as a hash;
//! every revocation is logged, so that running relays notice it.

use std::fmt;

use tracing::warn;

use self::row_decoding::{read_device_row, read_push_tokens};
use super::ids::{CredentialId, DeviceId, UserId};
use super::query::{AccountQuery, AccountQueryError, AccountQueryResult, RegistrationFacts};
use super::rows::{DeletionOutcome, DeviceRow};
use super::sql::{SqlEngine, SqlError, SqlResult, SqlRow, SqlValue};
use super::statements;
use super::version_policy::VersionPolicy;
use super::{AccountsLimits, JwtCheck};
use crate::ops::clock;
use crate::store::postgres::privilege_and_setting_checks::{DatabaseFindings, migration_error};

mod credentials;
mod device_deletion;
mod group;
mod management_operations;
mod row_decoding;
#[cfg(test)]
mod test_helpers;

pub(super) use group::GroupedQuery;

/// Builds a statement's parameters.
macro_rules! values {
    ($($value:expr),* $(,)?) => { &[$(SqlValue::from($value)),*] };
}
use values;

/// Builds the parameters of a statement that runs later.
macro_rules! owned_values {
    ($($value:expr),* $(,)?) => { vec![$(SqlValue::from($value)),*] };
}
use owned_values;

/// A blocking connection to the account database.
pub(crate) struct AccountsDatabase {
    sql: Box<dyn SqlEngine>,
    policy: VersionPolicy,
    limits: AccountsLimits,
    /// The credentials that the last transaction revoked.
    revoked: Vec<(UserId, CredentialId)>,
    /// The outcome of the last query, if it deleted a device.
    deletion: Option<DeletionOutcome>,
    jwt_check: JwtCheck,
    /// Whether another process may be routing the devices, so that startup must not mark them offline.
    is_standby: bool,
}

impl fmt::Debug for AccountsDatabase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AccountsDatabase")
    }
}

impl AccountsDatabase {
    pub(super) fn new(sql: Box<dyn SqlEngine>, policy: VersionPolicy, limits: AccountsLimits) -> Self {
        Self {
            sql,
            policy,
            limits,
            revoked: Vec::new(),
            deletion: None,
            jwt_check: Box::new(|_, _| true),
            is_standby: false,
        }
    }

    pub(super) fn for_standby(self) -> Self {
        Self { is_standby: true, ..self }
    }

    pub(super) fn set_jwt_check(&mut self, check: JwtCheck) {
        self.jwt_check = check;
    }

    /// Migrates the tables to the newest schema.
    pub(super) fn migrate(&mut self) -> SqlResult<()> {
        // A current schema needs no DDL, so a role without the CREATE privilege can use it.
        let has_tables = match self.query_integer(statements::SCHEMA_STEPS, &[]) {
            Ok(schema) if schema == statements::MIGRATIONS.len() as i64 => return Ok(()),
            Err(error @ (SqlError::Unreachable(_) | SqlError::Untrusted(_))) => return Err(error),
            schema => schema.is_ok(),
        };
        // Another process may be migrating at the same moment.
        self.try_migrate(has_tables).or_else(|_| self.try_migrate(has_tables)).map_err(|error| match error {
            SqlError::Failed(why) if why.starts_with("permission denied") || why.starts_with("must be owner") => {
                migration_error(SqlError::Failed(why))
            }
            SqlError::Failed(why) => SqlError::Failed(format!("cannot create or upgrade the tables: {why}")),
            error => error,
        })
    }

    /// Returns whether the tables exist and have an earlier schema.
    pub(super) fn is_schema_outdated(&mut self) -> bool {
        self.query_integer(statements::SCHEMA_STEPS, &[]).and_then(needs_migration) == Ok(true)
    }

    /// Logs the privileges and settings that make some operations fail or that endanger the data.
    pub(super) fn log_configuration_warnings(&mut self) {
        // If the database has just failed, the next operation reports that.
        let DatabaseFindings { errors, warnings } = self.sql.inspect_settings_and_privileges().unwrap_or_default();
        errors.iter().chain(&warnings).for_each(|finding| warn!("in the account database, {finding}"));
    }

    fn try_migrate(&mut self, has_tables: bool) -> SqlResult<()> {
        self.transaction(|accounts| {
            // PostgreSQL would create a second table if the first is in a later schema of the search path.
            if !has_tables {
                accounts.sql.execute_batch(statements::SCHEMA)?;
            }
            let schema = accounts.query_integer(statements::SCHEMA_STEPS, &[])?;
            if !needs_migration(schema)? {
                return Ok(());
            }
            let done = usize::try_from(schema).unwrap_or_default();
            for (step, number) in statements::MIGRATIONS.iter().zip(1_i64..).skip(done) {
                // Recording the step first makes a concurrent migration wait here, before it locks any table.
                accounts.sql.run(statements::SCHEMA_STEP, values![number])?;
                accounts.sql.execute_batch(step)?;
            }
            if done == 2 {
                // Under schema 2, pushes ended when the JWT expired. They must not resume, because the user may have
                // logged out since.
                accounts.sql.run(statements::SUSPEND_PUSH_TOKENS_OF_EXPIRED_JWTS, values![now_ms()])?;
            }
            Ok(())
        })
    }

    /// Migrates the schema and marks all devices offline. Returns the number of the newest revocation.
    pub(super) fn initialize(&mut self) -> SqlResult<i64> {
        self.migrate()?;
        self.transaction(|accounts| {
            if !accounts.is_standby {
                accounts.sql.run(statements::ALL_OFFLINE, &[])?;
            }
            accounts.query_integer(statements::REVOCATIONS, &[])
        })
    }

    /// Runs `work` in a transaction, and rolls back on error.
    pub(super) fn transaction<T>(&mut self, work: impl FnOnce(&mut Self) -> SqlResult<T>) -> SqlResult<T> {
        self.revoked.clear();
        self.sql.begin()?;
        let done = work(self).and_then(|done| self.sql.commit().map(|()| done));
        if done.is_err() {
            self.revoked.clear();
            self.sql.roll_back();
        }
        done
    }

    /// Runs a statement and returns its first row.
    fn query_row(&mut self, statement: &'static str, values: &[SqlValue]) -> SqlResult<Option<SqlRow>> {
        Ok(self.sql.run(statement, values)?.into_iter().next())
    }

    /// Runs a statement and returns its first value, or 0 if there is no row.
    fn query_integer(&mut self, statement: &'static str, values: &[SqlValue]) -> SqlResult<i64> {
        self.query_row(statement, values)?.map_or(Ok(0), |mut row| row.next(SqlValue::integer))
    }

    /// Returns whether each statement that runs alone costs a round trip.
    pub(super) fn is_remote(&self) -> bool {
        self.sql.is_remote()
    }

    /// Runs one query alone.
    pub(super) fn run_query(&mut self, query: &AccountQuery) -> SqlResult<AccountQueryResult> {
        let caller = if let AccountQuery::WithCredential(credential, _) = query { Some(*credential) } else { None };

        match query.without_credential() {
            AccountQuery::ForgetDevice { user, device } => {
                self.delete_device(*user, *device, caller).map(AccountQueryResult::Found)
            }
            AccountQuery::Revoke(credential) => self.log_out(*credential).map(AccountQueryResult::Found),
            AccountQuery::AllOffline => {
                self.sql.run(statements::ALL_OFFLINE, &[]).map(|_| AccountQueryResult::Found(true))
            }
            inner @ AccountQuery::WithCredential(..) => self.run_query(inner),
            _ => {
                let mut results = self.run_group(&[GroupedQuery { query, rows_max: None }])?;
                Ok(results.remove(0)?.expect("a query without a limit has a result"))
            }
        }
    }

    /// Returns the result for a query that failed.
    pub(super) fn result_for_failed_query(&self, query: &AccountQuery, error: AccountQueryError) -> AccountQueryResult {
        match query {
            AccountQuery::Registration { .. } => AccountQueryResult::Registration(RegistrationFacts {
                minimum_version: self.policy.minimum_version(),
                found: Err(error),
            }),
            _ => AccountQueryResult::Failed(error),
        }
    }

    /// Lists an account's devices, except deleted ones, ordered by id.
    ///
    /// # Errors
    /// The query failed.
    pub(crate) fn devices(&mut self, user: UserId) -> Result<Vec<DeviceRow>, SqlError> {
        let rows = self.sql.run(statements::DEVICES, values![user.0])?;
        rows.into_iter().map(|mut row| read_device_row(&mut row)).collect()
    }

    /// Finds a device in any account, even if it is deleted.
    pub(super) fn find_device(&mut self, device: DeviceId) -> SqlResult<Option<DeviceRow>> {
        self.query_row(statements::DEVICE, values![device.0])?.map(|mut row| read_device_row(&mut row)).transpose()
    }

    /// Returns the credentials that the last transaction revoked, once.
    pub(super) fn take_revoked_credentials(&mut self) -> Vec<(UserId, CredentialId)> {
        std::mem::take(&mut self.revoked)
    }

    /// Returns the number of the newest revocation, as the primary server has it.
    pub(super) fn last_revocation_number(&mut self) -> SqlResult<i64> {
        self.sql.reconnect_if_read_only()?;
        self.query_integer(statements::REVOCATIONS, &[])
    }

    /// Closes the database, leaving SQLite's data in a single file.
    pub(super) fn close(mut self) -> SqlResult<()> {
        self.sql.checkpoint()
    }

    /// Lists the revocations after `number`, with their numbers.
    pub(super) fn list_revocations_after(&mut self, number: i64) -> SqlResult<Vec<(i64, UserId, CredentialId)>> {
        let rows = self.sql.run(statements::REVOKED, values![number])?;
        let revoked = |mut row: SqlRow| {
            let number = row.next(SqlValue::integer)?;
            Ok((number, UserId(row.next(SqlValue::uuid)?), CredentialId(row.next(SqlValue::uuid)?)))
        };
        rows.into_iter().map(revoked).collect()
    }
}

/// Returns whether `schema` is older than this program's. Fails if it is newer.
pub(super) fn needs_migration(schema: i64) -> SqlResult<bool> {
    let known = statements::MIGRATIONS.len() as i64;
    if schema > known {
        return Err(SqlError::Failed(format!(
            "the database has schema {schema}, but this version supports only up to {known}; upgrade aep-relay"
        )));
    }
    Ok(schema < known)
}

/// Returns the time of day in milliseconds since 1970.
fn now_ms() -> i64 {
    clock::now_ms().cast_signed()
}
