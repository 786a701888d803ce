//! The PostgreSQL client of the account and delivery stores: connects on demand, applies timeouts, and follows a
//! failover.
//!
//! The async runtime belongs to the calling thread and runs only while that thread waits for a result.
//!
//! Invariants: every connection attempt, query and transaction has a timeout; a connection that timed out or became
//! read-only is not reused; a commit that the synchronous replica has not confirmed never counts as a success;
//! errors contain neither the password nor values from a row.
//!
//! Accounts use one connection. Sessions use two on the active relay and one on a standby. Devices that connect at the
//! same time share their round trips, so the database may be in another region. An idle connection for accounts notices
//! a read-only server within `--device-look-interval`. The client reconnects after an `idle_session_timeout`.

mod connection;
pub(super) mod privilege_and_setting_checks;
mod tls;
mod url;

use std::error::Error as _;
use std::time::{Duration, Instant};

use tokio::runtime::{Builder, Runtime};
use tokio::time::{sleep, timeout_at};
use tokio_postgres::config::LoadBalanceHosts;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Error, Row};
use uuid::Uuid;

use self::connection::PostgresConnection;
use self::url::PostgresHost;
use super::error::{SqlError, SqlResult};
use crate::ops::renewable_credential_file::RenewableFile;

/// Default pause after connecting has failed.
const RETRY_TIME: Duration = Duration::from_millis(if cfg!(test) { 10 } else { 1000 });
/// Default connect timeout per host if the URL lists several.
const HOST_TIME: Duration = Duration::from_secs(2);
/// SQLSTATE prefixes that call for a retry on a new connection: connection failure, lack of resources, operator
/// intervention, a write on a read-only server, a conflict under a server's stricter default isolation level, and the
/// timeouts for idle transactions, whole transactions and locks.
const UNREACHABLE: [&str; 8] = ["08", "53", "57", "25006", "40001", "25P03", "25P04", "55P03"];
/// PgBouncer reports these permanent errors with the SQLSTATE of a connection failure.
///
/// It reports a wrong password in the same way. The relay then starts as if the database were unreachable, and
/// `check-config` exits with status 0.
const POOLER_REFUSALS: [&str; 2] = ["in statement pooling mode", "unsupported startup parameter"];

/// The value and type of a statement's parameter.
pub(super) type SqlParameter<'a> = (&'a (dyn ToSql + Sync), Type);

pub(super) type SqlStatement<'a> = (&'a str, Vec<SqlParameter<'a>>);

/// The rows of each of several statements.
type RowSets = Vec<Vec<Row>>;

/// Runs SQL on the first writable host of a database URL.
pub(super) struct PostgresEngine {
    runtime: Runtime,
    /// The host to try first is at the front.
    hosts: Vec<PostgresHost>,
    prepared_statements: bool,
    login_file: Option<RenewableFile>,
    /// Timeout for a query or a whole transaction.
    time: Duration,
    /// Pause after connecting has failed.
    retry_time: Duration,
    /// Deadline of the current query or transaction.
    until: Instant,
    is_in_transaction: bool,
    connection: Option<PostgresConnection>,
    /// When connecting last failed, and why.
    failure: Option<(Instant, SqlError)>,
}

impl PostgresEngine {
    /// Validates the URL without connecting. `variable` names the URL in errors.
    pub(super) fn new(url: &str, variable: &str, time: Duration) -> SqlResult<Self> {
        let invalid = |why| SqlError::Failed(format!("{variable} is invalid: {why}"));
        let url::PostgresUrl { mut hosts, prepared_statements, login_file } = url::parse(url).map_err(invalid)?;
        if hosts.iter().any(|host| host.config.get_load_balance_hosts() == LoadBalanceHosts::Random) {
            hosts.sort_by_cached_key(|_| Uuid::new_v4());
        }
        let runtime = Builder::new_current_thread().enable_all().build();
        Ok(Self {
            runtime: runtime.map_err(|error| SqlError::Failed(error.to_string()))?,
            hosts,
            prepared_statements,
            login_file,
            time,
            retry_time: RETRY_TIME,
            until: Instant::now(),
            is_in_transaction: false,
            connection: None,
            failure: None,
        })
    }

    /// Sets the pause after connecting has failed.
    pub(super) fn with_retry_delay(self, retry_time: Duration) -> Self {
        Self { retry_time, ..self }
    }

    /// Blocks for the pause after a failure.
    pub(super) fn wait_before_reconnect(&self) {
        self.runtime.block_on(async { sleep(self.retry_time).await });
    }

    /// Sets the timeout of later queries and transactions. Returns the previous one.
    pub(super) const fn set_timeout(&mut self, time: Duration) -> Duration {
        std::mem::replace(&mut self.time, time)
    }

    /// Gives the current transaction its whole timeout again.
    pub(super) fn restart_timeout(&mut self) {
        self.until = Instant::now() + self.time;
    }

    /// Adopts the user and password that the URL's file holds now. An unreadable or incomplete file changes nothing.
    fn reload_credentials(&mut self) {
        let renewed = self.login_file.as_ref().and_then(RenewableFile::read_again).filter(|url| url.contains('@'));
        let Some(renewed) = renewed.and_then(|url| url::parse(&url).ok()?.hosts.pop()) else { return };
        let renewed = renewed.config;
        for PostgresHost { config: host, .. } in &mut self.hosts {
            if let Some(user) = renewed.get_user() {
                // The database defaults to the user's name, and must not change with it.
                if let (None, Some(database)) = (host.get_dbname(), host.get_user().map(str::to_owned)) {
                    host.dbname(database);
                }
                host.user(user);
            }
            if let Some(password) = renewed.get_password() {
                host.password(password);
            }
        }
    }

    /// Tries each host once.
    fn connect(&mut self) -> SqlResult<PostgresConnection> {
        if let Some((at, error)) = &self.failure
            && at.elapsed() < self.retry_time
        {
            return Err(error.clone());
        }
        self.reload_credentials();
        let time = if self.hosts.len() > 1 { self.time.min(HOST_TIME) } else { self.time };
        let mut errors = Vec::new();
        for _ in 0..self.hosts.len() {
            match self.runtime.block_on(PostgresConnection::open(&self.hosts[0], time)) {
                Ok(connection) => return Ok(connection),
                Err(error) => errors.push(error),
            }
            self.hosts.rotate_left(1);
        }
        Err(self.failure.insert((Instant::now(), combine_errors(errors))).1.clone())
    }

    /// Returns whether the next statement would use an existing connection.
    pub(super) const fn is_connected(&self) -> bool {
        self.connection.is_some()
    }

    fn disconnect(&mut self) {
        if let Some(connection) = self.connection.take() {
            self.runtime.block_on(connection.close());
        }
    }

    /// Runs `work` on the current connection, within the current deadline.
    fn run_on_current_connection<T>(
        &mut self,
        work: impl AsyncFnOnce(&mut PostgresConnection) -> Result<T, Error>,
    ) -> SqlResult<T> {
        let lost = || SqlError::Unreachable("the connection to PostgreSQL was lost".to_owned());
        let connection = self.connection.as_mut().ok_or_else(lost)?;

        let done = self.runtime.block_on(async {
            let Ok(done) = timeout_at(self.until.into(), work(connection)).await else {
                connection.cancel().await;
                return Err(SqlError::Unreachable(
                    "the PostgreSQL query timed out; check the server's load and locks".to_owned(),
                ));
            };
            if connection.has_unreplicated_commit() {
                return Err(SqlError::Unreachable(
                    "the commit was cancelled while it waited for the synchronous replica".to_owned(),
                ));
            }
            done.map_err(|error| sql_error(&error))
        });

        if matches!(done, Err(SqlError::Unreachable(_))) {
            self.disconnect();
        }
        done
    }

    /// Runs `work`, which must be safe to repeat. Reconnects if the connection is missing or turns out to be unusable.
    fn run_with_reconnect<T>(
        &mut self,
        work: impl AsyncFn(&mut PostgresConnection) -> Result<T, Error>,
    ) -> SqlResult<T> {
        if self.connection.is_some() {
            self.until = Instant::now() + self.time;
            let done = self.run_on_current_connection(&work);
            if self.connection.is_some() || self.until <= Instant::now() {
                return done;
            }
        }
        self.connection = Some(self.connect()?);
        self.until = Instant::now() + self.time;
        self.run_on_current_connection(&work)
    }

    /// Runs one statement. Outside a transaction, it may run twice.
    pub(super) fn query(&mut self, statement: &str, parameters: &[SqlParameter<'_>]) -> SqlResult<Vec<Row>> {
        let prepare = self.prepared_statements;
        let run =
            async |connection: &mut PostgresConnection| connection.run_statement(statement, parameters, prepare).await;
        if self.is_in_transaction { self.run_on_current_connection(run) } else { self.run_with_reconnect(run) }
    }

    /// Runs statements in one round trip. Outside a transaction, they may run twice.
    pub(super) fn query_all(&mut self, statements: &[SqlStatement<'_>]) -> SqlResult<RowSets> {
        let prepare = self.prepared_statements;
        let time = self.time;

        match statements {
            [] => Ok(Vec::new()),
            [(statement, parameters)] => Ok(vec![self.query(statement, parameters)?]),
            _ if self.is_in_transaction => {
                self.run_on_current_connection(async |connection| connection.run_all(statements, prepare).await)
            }
            _ => self.run_with_reconnect(async |connection: &mut PostgresConnection| {
                let begin = begin_statements(connection, time);
                connection.run_as_transaction(&begin, statements, prepare).await
            }),
        }
    }

    /// Runs statements that have no parameters. Outside a transaction, they may run twice.
    pub(super) fn execute(&mut self, statements: &str) -> SqlResult<()> {
        let run = async |connection: &mut PostgresConnection| connection.execute_batch(statements).await;
        if self.is_in_transaction { self.run_on_current_connection(run) } else { self.run_with_reconnect(run) }
    }

    /// Begins a transaction, and runs the statements in `setup` in the same round trip. Returns the first column of the
    /// last row that they return.
    pub(super) fn begin_transaction(&mut self, setup: &str) -> SqlResult<Option<String>> {
        let time = self.time;
        let begin = async |connection: &mut PostgresConnection| {
            let statements = format!("{} {setup}", begin_statements(connection, time));
            connection.query_text_of_last_row(&statements).await
        };
        let value = self.run_with_reconnect(begin).inspect_err(|_| self.disconnect())?;
        self.is_in_transaction = true;
        Ok(value)
    }

    /// Runs `statements` and commits the transaction, in one round trip. After [`SqlError::Failed`], the server has
    /// refused a statement and nothing was applied. After [`SqlError::Unreachable`], the outcome is unknown.
    pub(super) fn commit_transaction(&mut self, statements: &[SqlStatement<'_>]) -> SqlResult<()> {
        let prepare = self.prepared_statements;
        let result =
            self.run_on_current_connection(async |connection| connection.run_and_commit(statements, prepare).await);
        self.is_in_transaction = false;
        // Some errors of COMMIT itself, such as a PANIC, can follow the write of the commit record.
        let result = result.and_then(|commit| commit.map_err(|error| SqlError::Unreachable(describe_error(&error))));
        result.inspect_err(|_| self.roll_back_transaction())
    }

    pub(super) fn roll_back_transaction(&mut self) {
        self.is_in_transaction = false;
        if self.run_on_current_connection(async |connection| connection.execute_batch("ROLLBACK").await).is_err() {
            self.disconnect();
        }
    }
}

/// Returns the statements that begin a transaction with the timeout `time`.
///
/// They use `SET LOCAL`, so that a pool's other clients are not affected. Statements outside a transaction, such as
/// lease renewals, keep the role's timeouts.
fn begin_statements(connection: &PostgresConnection, time: Duration) -> String {
    let ms = time.as_millis().min(i32::MAX as u128);
    let unlimited = if connection.has_transaction_timeout() { "SET LOCAL transaction_timeout = 0;" } else { "" };

    // These timeouts replace the role's. The server gives up, and releases its locks, even if a cancel request cannot
    // reach it. Warnings must be sent, because only a warning reveals an unreplicated commit.
    format!(
        "BEGIN ISOLATION LEVEL READ COMMITTED; {unlimited} SET LOCAL statement_timeout = {ms};
         SET LOCAL idle_in_transaction_session_timeout = {ms}; SET LOCAL lock_timeout = 0;
         SET LOCAL client_min_messages = warning;"
    )
}

fn sql_error(error: &Error) -> SqlError {
    let text = describe_error(error);
    let is_unreachable = error.code().is_none_or(|code| UNREACHABLE.iter().any(|start| code.code().starts_with(start)));
    let is_refused = POOLER_REFUSALS.iter().any(|refusal| text.contains(refusal));
    if is_unreachable && !is_refused { SqlError::Unreachable(text) } else { SqlError::Failed(text) }
}

/// Merges the errors of several connection attempts. An untrusted server decides the result, so that a host which is
/// down does not hide it. Otherwise, the result is temporary if any of the errors is.
fn combine_errors(mut errors: Vec<SqlError>) -> SqlError {
    errors.dedup();
    let text = errors.iter().map(SqlError::to_string).collect::<Vec<_>>().join("; ");
    if errors.iter().any(|error| matches!(error, SqlError::Untrusted(_))) {
        return SqlError::Untrusted(text);
    }
    let is_temporary = errors.iter().any(|error| matches!(error, SqlError::Unreachable(_)));
    if is_temporary { SqlError::Unreachable(text) } else { SqlError::Failed(text) }
}

/// Formats an error as one line. Omits a server error's details, which may contain values from a row.
fn describe_error(error: &Error) -> String {
    match (error.as_db_error(), error.source()) {
        (Some(error), _) => error.message().to_owned(),
        (None, Some(source)) => format!("{error}: {source}"),
        (None, None) => error.to_string(),
    }
}
