//! The account database: users, their tokens and keys, and their devices, in SQLite or PostgreSQL.
//!
//! - Cores submit queries (`query.rs`), and other threads submit operations (`management.rs`), through `handle.rs`.
//! - A dedicated thread (`worker/mod.rs`) serves accounts round-robin (`fairness.rs`).
//! - `database/mod.rs` implements the operations with the SQL in `statements.rs`. The CLI uses it directly.
//! - Waiting queries form groups (`worker/grouping.rs`) that share their round trips (`pipeline.rs`).
//! - `sqlite.rs` and `postgres.rs` implement the interface in `sql.rs`.

mod database;
pub(crate) mod fairness;
pub(crate) mod handle;
pub(crate) mod ids;
pub(crate) mod management;
mod pipeline;
mod postgres;
pub(crate) mod query;
pub(crate) mod rows;
pub(crate) mod secret;
mod sql;
mod sqlite;
mod statements;
pub(crate) mod version_policy;
mod worker;

use std::fmt;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use crossbeam_channel::{Receiver, unbounded};
use tracing::warn;

use self::handle::{AccountsHandle, QueuedTask};
use self::postgres::PostgresAccounts;
use self::query::AccountsMessage;
use self::sql::{SqlEngine, SqlResult};
use self::sqlite::SqliteEngine;
use self::version_policy::VersionPolicy;
use self::worker::AccountsWorker;
use crate::engine::spawn;
use crate::limits::DeviceLimits;
use crate::ops::metrics::CoreMetrics;
use crate::store::data_directory::{DataDirectory, create_private_file_if_missing, is_locked};
use crate::store::error::StoreError;

pub(crate) use crate::store::error::SqlError;
pub(crate) use database::AccountsDatabase;

/// The lock file that keeps a second relay from using the SQLite accounts. CLI commands ignore it.
pub(super) const LOCK: &str = "accounts.lock";
pub(super) const NEWEST_SCHEMA: usize = statements::MIGRATIONS.len();
pub(super) const SELECT_SCHEMA: &str = statements::SCHEMA_STEPS;

/// Takes an account's name and a JWT's `jti`, and returns whether the current settings let that JWT use the account,
/// ignoring its expiry. A phone that signed in with the JWT receives pushes only while this returns true.
pub(crate) type JwtCheck = Box<dyn Fn(&str, Option<&str>) -> bool + Send>;

/// Limits and timeouts of the account database.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AccountsLimits {
    /// Maximum pending queries. Further ones are refused.
    pub(crate) pending_max: usize,
    /// The timeout for waiting in the queue, and for a PostgreSQL query.
    pub(crate) query_timeout: Duration,
    /// The interval between polls for revoked credentials.
    pub(crate) poll_interval: Duration,
    /// Maximum devices per account, not counting deleted ones.
    pub(crate) devices_max: usize,
    /// Presence changes kept per device.
    pub(crate) history_max: usize,
}

impl From<&DeviceLimits> for AccountsLimits {
    fn from(limits: &DeviceLimits) -> Self {
        Self {
            pending_max: limits.queries_max,
            query_timeout: limits.query_timeout,
            poll_interval: limits.poll_interval,
            devices_max: limits.devices_max,
            history_max: limits.history_max,
        }
    }
}

impl Default for AccountsLimits {
    fn default() -> Self {
        Self::from(&DeviceLimits::default())
    }
}

/// The settings of the account database.
#[derive(Clone)]
pub(crate) struct AccountsConfig {
    /// The directory of the SQLite file.
    pub data_dir: PathBuf,
    /// A PostgreSQL URL to use instead of SQLite. It may contain a password.
    pub(crate) database_url: Option<String>,
    /// The file that sets the minimum protocol version.
    pub(crate) policy: Option<PathBuf>,
    /// Limits and timeouts.
    pub limits: AccountsLimits,
}

impl fmt::Debug for AccountsConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AccountsConfig")
    }
}

impl AccountsConfig {
    /// Opens the database for administration, creating or migrating it if needed. A relay may be running.
    ///
    /// # Errors
    /// The database cannot be opened or migrated.
    pub(crate) fn open_for_admin(&self) -> Result<AccountsDatabase, StoreError> {
        if self.database_url.is_none() {
            DataDirectory::create(&self.data_dir)?;
        }
        let mut database = self.open_database()?;
        database.migrate().map_err(StoreError::Accounts)?;
        Ok(database)
    }

    /// Returns the path of the SQLite database.
    pub(crate) fn sqlite_path(&self) -> PathBuf {
        self.data_dir.join("accounts.db")
    }

    /// Fails if the policy file is unreadable or invalid.
    pub(crate) fn check_version_policy_file(&self) -> Result<(), StoreError> {
        let Some(file) = &self.policy else { return Ok(()) };
        let invalid =
            |error| StoreError::Directory(file.clone(), io::Error::other(format!("{error} (see --device-policy)")));
        version_policy::read_policy_file(file).map(drop).map_err(invalid)
    }

    /// Checks the PostgreSQL database, if any, without changing anything. Returns warnings. An unreachable server is
    /// only a warning, because the relay starts in that case too.
    pub(crate) fn check_database(&self) -> Result<Vec<String>, StoreError> {
        let Some(url) = &self.database_url else { return Ok(Vec::new()) };
        match PostgresAccounts::new(url, self.limits.query_timeout).and_then(|mut sql| sql.check()) {
            Ok(warnings) => Ok(warnings.iter().map(|warning| format!("in the account database, {warning}")).collect()),
            Err(SqlError::Unreachable(why)) => Ok(vec![format!("cannot reach the account database: {why}")]),
            Err(error) => Err(StoreError::Accounts(error)),
        }
    }

    /// Fails if a running relay uses an earlier schema. That relay could not restart after a migration.
    pub(crate) fn check_no_relay_uses_older_schema(&self) -> Result<(), StoreError> {
        let advice = match &self.database_url {
            Some(url) => {
                let mut sql = PostgresAccounts::new(url, self.limits.query_timeout).map_err(StoreError::Accounts)?;
                sql.has_older_relay()
                    .map_err(StoreError::Accounts)?
                    .then_some("upgrade that relay first, or run aep-relay migrate")
            }
            None => (is_locked(&self.data_dir.join(LOCK)) && self.open_database()?.is_schema_outdated())
                .then_some("upgrade or stop that relay first"),
        };
        advice.map_or(Ok(()), |advice| {
            Err(StoreError::Accounts(SqlError::Failed(format!(
                "an older relay is using it, and could not restart if this command upgraded the tables; {advice}"
            ))))
        })
    }

    /// Marks every device offline, for a relay that has taken over.
    pub(crate) fn mark_all_devices_offline(&self) -> Result<(), StoreError> {
        self.open_database()?.initialize().map(drop).map_err(StoreError::Accounts)
    }

    fn open_database(&self) -> Result<AccountsDatabase, StoreError> {
        if self.database_url.is_none() {
            create_private_file_if_missing(&self.sqlite_path())?;
        }
        let sql = self.open_sql_engine().map_err(StoreError::Accounts)?;
        Ok(AccountsDatabase::new(sql, VersionPolicy(self.policy.clone()), self.limits))
    }

    fn open_sql_engine(&self) -> SqlResult<Box<dyn SqlEngine>> {
        Ok(match &self.database_url {
            Some(url) => Box::new(PostgresAccounts::new(url, self.limits.query_timeout)?),
            None => Box::new(SqliteEngine::open(&self.sqlite_path())?),
        })
    }
}

/// An open account database whose thread has not started.
#[derive(Debug)]
pub(crate) struct OpenAccounts {
    database: AccountsDatabase,
    /// The locked data directory. `None` with PostgreSQL.
    directory: Option<DataDirectory>,
    queue: Receiver<QueuedTask>,
    handle: AccountsHandle,
    limits: AccountsLimits,
    /// The number of the newest revocation, or `None` if the database was unreachable.
    revocations: Option<i64>,
}

impl OpenAccounts {
    /// Opens, creates or migrates the database for a relay, and marks all devices offline.
    ///
    /// # Errors
    /// Another relay has locked the directory, or the database returns an error. An unreachable database is not an
    /// error; the thread retries.
    pub(crate) fn open(config: &AccountsConfig) -> Result<Self, StoreError> {
        let directory = match config.database_url {
            Some(_) => None,
            None => Some(DataDirectory::create_and_lock(&config.data_dir, LOCK)?),
        };
        let mut accounts = Self::initialize(config.open_database()?, directory, config.limits)?;
        if let Some(directory) = &mut accounts.directory {
            directory.watch_database_files(&config.sqlite_path());
        }
        Ok(accounts)
    }

    /// Opens the accounts in PostgreSQL without marking any device offline.
    pub(crate) fn open_for_standby(config: &AccountsConfig) -> Result<Self, StoreError> {
        Self::initialize(config.open_database()?.for_standby(), None, config.limits)
    }

    fn initialize(
        mut database: AccountsDatabase,
        directory: Option<DataDirectory>,
        limits: AccountsLimits,
    ) -> Result<Self, StoreError> {
        let revocations = match database.initialize() {
            Ok(number) => {
                database.log_configuration_warnings();
                Some(number)
            }
            Err(error @ SqlError::Unreachable(_)) => {
                warn!("cannot reach the account database; devices cannot register until it is available: {error}");
                None
            }
            Err(error) => return Err(StoreError::Accounts(error)),
        };
        let (sender, queue) = unbounded();
        let handle = AccountsHandle::new(sender, limits.pending_max);
        Ok(Self { database, directory, queue, handle, limits, revocations })
    }

    /// Makes pushes to phones that signed in with a JWT depend on `check`.
    pub(crate) fn set_jwt_check(&mut self, check: JwtCheck) {
        self.database.set_jwt_check(check);
    }

    /// Returns a handle for queries, which stay queued until the thread starts.
    #[must_use]
    pub(crate) fn handle(&self) -> AccountsHandle {
        self.handle.clone()
    }

    /// Starts the accounts thread, which passes results and revocations to `on_message`. The thread finishes its queue and
    /// ends when all handles are dropped. With SQLite, also records the relay's `address` for other processes.
    ///
    /// # Errors
    /// The thread cannot start, or the address cannot be written.
    pub(crate) fn start(
        self,
        address: &str,
        metrics: Arc<CoreMetrics>,
        on_message: impl FnMut(AccountsMessage) + Send + 'static,
    ) -> Result<JoinHandle<()>, StoreError> {
        if let Some(directory) = &self.directory {
            directory.write_address_to_lock_file(address)?;
        }
        let worker = AccountsWorker::new(self, metrics, on_message);
        spawn("accounts", move || worker.run()).map_err(StoreError::Thread)
    }
}

#[cfg(test)]
pub(crate) use worker::simulated::SimulatedAccounts;
#[cfg(test)]
mod tests;
