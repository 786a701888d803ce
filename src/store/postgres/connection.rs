//! One connection to one PostgreSQL host.
//!
//! By default, the connection keeps no session state: no named prepared statements and no `SET`. A pooler such as
//! PgBouncer may therefore run each transaction on a different server connection.

use std::collections::hash_map::{Entry, HashMap};
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_postgres::config::{Host, SslMode};
use tokio_postgres::error::Severity;
use tokio_postgres::types::Type;
use tokio_postgres::{AsyncMessage, Client, Config, Error, Row, SimpleQueryMessage, Statement};
use tokio_postgres_rustls::MakeRustlsConnect;

use super::tls::{PostgresTls, UNTRUSTED_ADVICE};
use super::url::PostgresHost;
use super::{RowSets, SqlParameter, SqlStatement, combine_errors, describe_error, sql_error};
use crate::store::error::{SqlError, SqlResult};

/// Timeout for delivering a cancel request.
const CANCEL_TIME: Duration = Duration::from_millis(250);

pub(super) struct PostgresConnection {
    client: Client,
    connector: MakeRustlsConnect,
    /// The task that reads and writes the socket.
    task: JoinSet<()>,
    /// Prepared statements, by their text and parameter types.
    prepared: HashMap<(String, Vec<Type>), Statement>,
    /// The server's major version, or 0 if it is unknown.
    version: u32,
    /// Set when the server has stopped waiting for a synchronous replica.
    is_unreplicated: Arc<AtomicBool>,
}

impl PostgresConnection {
    /// Connects to a host. The URL's `connect_timeout`, or else `default_time`, covers DNS, TLS and the login.
    pub(super) async fn open(host: &PostgresHost, default_time: Duration) -> SqlResult<Self> {
        let PostgresHost { config: host, tls } = host;
        let time = host.get_connect_timeout().copied().unwrap_or(default_time);
        let mut host = host.clone();
        // The driver applies this to each address of the host name. Leave time for a second address.
        host.connect_timeout(time * 2 / 3);
        let late = |_| SqlError::Unreachable(format!("connecting timed out after {time:.1?}"));
        timeout(time, Self::connect_with_tls_negotiation(host, tls)).await.map_err(late)?
    }

    async fn connect_with_tls_negotiation(mut host: Config, tls: &PostgresTls) -> SqlResult<Self> {
        let connector = tls.connector().map_err(SqlError::Failed)?;
        // PostgreSQL offers no TLS on Unix sockets.
        let is_unix = matches!((host.get_hosts(), host.get_hostaddrs()), ([Host::Unix(_)], []));
        let attempts = if is_unix { &[SslMode::Disable] } else { tls.attempts };

        let mut errors = Vec::new();
        for mode in attempts {
            match host.ssl_mode(*mode).connect(connector.clone()).await {
                Ok((client, mut socket)) => {
                    let version = socket.parameter("server_version").and_then(major_version).unwrap_or(0);
                    let mut task = JoinSet::new();
                    let is_unreplicated = Arc::new(AtomicBool::new(false));
                    let flag = Arc::clone(&is_unreplicated);
                    task.spawn(async move {
                        // If the socket fails, the next query reports it.
                        while let Some(Ok(message)) = poll_fn(|context| socket.poll_message(context)).await {
                            flag.fetch_or(is_replication_warning(&message), Ordering::Relaxed);
                        }
                    });
                    return Ok(Self { client, connector, task, prepared: HashMap::new(), version, is_unreplicated });
                }
                Err(error) if tls.is_untrusted_server(&error) => {
                    return Err(SqlError::Untrusted(format!("{}; {UNTRUSTED_ADVICE}", describe_error(&error))));
                }
                Err(error) => errors.push(sql_error(&error)),
            }
        }
        Err(combine_errors(errors))
    }

    /// Returns whether the server has the setting `transaction_timeout`.
    pub(super) const fn has_transaction_timeout(&self) -> bool {
        self.version >= 17
    }

    /// Returns whether the server has reported a commit as successful that its synchronous replica may lack.
    pub(super) fn has_unreplicated_commit(&self) -> bool {
        self.is_unreplicated.load(Ordering::Relaxed)
    }

    /// Runs one statement. With `prepare`, the server keeps the statement's plan for later runs.
    pub(super) async fn run_statement(
        &mut self,
        statement: &str,
        parameters: &[SqlParameter<'_>],
        prepare: bool,
    ) -> Result<Vec<Row>, Error> {
        let prepared = self.prepare_cached(statement, parameters, prepare).await?;
        self.query_with_optional_plan(statement, parameters, prepared).await
    }

    /// Sends `statements` and `COMMIT` without waiting in between. Returns the outcome of the commit, unless a
    /// statement has failed.
    pub(super) async fn run_and_commit(
        &mut self,
        statements: &[SqlStatement<'_>],
        prepare: bool,
    ) -> Result<Result<(), Error>, Error> {
        let plans = self.prepare_all(statements, prepare).await?;
        let replies = self.send_all(statements, plans).await?;
        let commit = send(self.execute_batch("COMMIT")).await?;

        replies.await?;
        Ok(commit.await)
    }

    /// Sends `statements` of the current transaction without waiting in between, and returns the rows of each.
    pub(super) async fn run_all(&mut self, statements: &[SqlStatement<'_>], prepare: bool) -> Result<RowSets, Error> {
        let plans = self.prepare_all(statements, prepare).await?;
        self.send_all(statements, plans).await?.await
    }

    /// Sends `begin`, `queries` and `COMMIT` without waiting in between, and returns the rows of each query. Without
    /// a transaction, a pooler could give the server connection to another client after the first reply.
    pub(super) async fn run_as_transaction(
        &mut self,
        begin: &str,
        queries: &[SqlStatement<'_>],
        prepare: bool,
    ) -> Result<RowSets, Error> {
        let plans = self.prepare_all(queries, prepare).await?;
        let begun = send(self.execute_batch(begin)).await?;
        let replies = self.send_all(queries, plans).await?;
        let ended = send(self.execute_batch("COMMIT")).await?;

        // Even after an error, the next request must wait for the end of the transaction.
        let rows = begun.await.and(replies.await);
        let ended = ended.await;
        rows.and_then(|rows| ended.map(|()| rows))
    }

    /// Queues `statements`, and returns the future of their rows.
    async fn send_all(
        &self,
        statements: &[SqlStatement<'_>],
        plans: Vec<Option<Statement>>,
    ) -> Result<impl Future<Output = Result<RowSets, Error>>, Error> {
        let mut replies = Vec::new();
        for ((statement, parameters), plan) in statements.iter().zip(plans) {
            replies.push(send(self.query_with_optional_plan(statement, parameters, plan)).await?);
        }

        Ok(async move {
            let mut rows = Vec::new();
            for reply in replies {
                rows.push(reply.await?);
            }
            Ok(rows)
        })
    }

    async fn prepare_all(
        &mut self,
        statements: &[SqlStatement<'_>],
        prepare: bool,
    ) -> Result<Vec<Option<Statement>>, Error> {
        let mut plans = Vec::new();
        for (statement, parameters) in statements {
            plans.push(self.prepare_cached(statement, parameters, prepare).await?);
        }
        Ok(plans)
    }

    async fn prepare_cached(
        &mut self,
        statement: &str,
        parameters: &[SqlParameter<'_>],
        prepare: bool,
    ) -> Result<Option<Statement>, Error> {
        if !prepare {
            return Ok(None);
        }
        let types = parameters.iter().map(|(_, kind)| kind.clone()).collect();
        Ok(Some(match self.prepared.entry((statement.to_owned(), types)) {
            Entry::Occupied(known) => known.get().clone(),
            Entry::Vacant(new) => {
                let prepared = self.client.prepare_typed(statement, &new.key().1).await?;
                new.insert(prepared).clone()
            }
        }))
    }

    async fn query_with_optional_plan(
        &self,
        statement: &str,
        parameters: &[SqlParameter<'_>],
        plan: Option<Statement>,
    ) -> Result<Vec<Row>, Error> {
        let Some(plan) = plan else { return self.client.query_typed(statement, parameters).await };
        let values: Vec<_> = parameters.iter().map(|(value, _)| *value).collect();
        self.client.query(&plan, &values).await
    }

    /// Runs statements that have no parameters. Returns the first column of the last row, as text.
    pub(super) async fn query_text_of_last_row(&self, statements: &str) -> Result<Option<String>, Error> {
        let messages = self.client.simple_query(statements).await?;
        let row = messages.iter().rev().find_map(|message| match message {
            SimpleQueryMessage::Row(row) => Some(row),
            _ => None,
        });
        Ok(row.and_then(|row| row.try_get(0).ok()?.map(str::to_owned)))
    }

    /// Runs statements that have no parameters.
    pub(super) async fn execute_batch(&self, statements: &str) -> Result<(), Error> {
        self.client.batch_execute(statements).await
    }

    /// Asks the server to stop the running statement. Closing the socket does not stop one that waits for a lock.
    pub(super) async fn cancel(&self) {
        let _best_effort = timeout(CANCEL_TIME, self.client.cancel_token().cancel_query(self.connector.clone())).await;
    }

    /// Closes the socket now, which releases the locks of an open transaction.
    pub(super) async fn close(mut self) {
        self.task.shutdown().await;
    }
}

/// Queues a request, which the driver does at the first poll, and returns the future of its reply. A request that
/// cannot even be encoded fails here, so that no `COMMIT` follows it.
async fn send<T>(
    request: impl Future<Output = Result<T, Error>>,
) -> Result<impl Future<Output = Result<T, Error>>, Error> {
    let mut reply = Box::pin(request);
    let early = poll_fn(|context| Poll::Ready(reply.as_mut().poll(context))).await?;

    Ok(async move { if let Poll::Ready(value) = early { Ok(value) } else { reply.await } })
}

/// Parses the start of a version such as `17.2 (Debian 17.2-1)` or `18beta1`.
fn major_version(version: &str) -> Option<u32> {
    version.split(|character: char| !character.is_ascii_digit()).next()?.parse().ok()
}

/// Recognizes the warning that precedes the success of a `COMMIT` whose wait for the replica was cancelled. The warning
/// has no SQLSTATE of its own and its text is translated, so this goes by the server function that raises it.
fn is_replication_warning(message: &AsyncMessage) -> bool {
    let AsyncMessage::Notice(notice) = message else { return false };
    notice.parsed_severity() == Some(Severity::Warning) && notice.routine() == Some("SyncRepWaitForLSN")
}
