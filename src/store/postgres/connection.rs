//! One connection to one PostgreSQL host.
//!
//! By default, the connection keeps no session state: no named prepared statements and no `SET`. A pooler such as
//! PgBouncer may therefore run each transaction on a different server connection.

use std::collections::hash_map::{Entry, HashMap};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_postgres::config::{Host, SslMode};
use tokio_postgres::types::Type;
use tokio_postgres::{Client, Config, Error, Row, Statement};
use tokio_postgres_rustls::MakeRustlsConnect;

use super::tls::PostgresTls;
use super::{SqlParameter, combined, sql_error};
use crate::store::error::{SqlError, SqlResult};

/// Timeout for delivering a cancel request.
const CANCEL_TIME: Duration = Duration::from_millis(250);

/// An open connection.
pub(super) struct PostgresConnection {
    client: Client,
    connector: MakeRustlsConnect,
    /// The task that reads and writes the socket.
    task: JoinSet<()>,
    /// Prepared statements, by their text and parameter types.
    prepared: HashMap<(String, Vec<Type>), Statement>,
}

impl PostgresConnection {
    /// Connects to a host. The URL's `connect_timeout`, or else `default_time`, covers DNS, TLS and the login.
    pub(super) async fn open(host: &Config, tls: &PostgresTls, default_time: Duration) -> SqlResult<Self> {
        let time = host.get_connect_timeout().copied().unwrap_or(default_time);
        let mut host = host.clone();
        // The driver applies this to each address of the host name. Leave time for a second address.
        host.connect_timeout(time * 2 / 3);
        let late = |_| SqlError::Unreachable(format!("connecting timed out after {time:.1?}"));
        timeout(time, Self::negotiate(host, tls)).await.map_err(late)?
    }

    async fn negotiate(mut host: Config, tls: &PostgresTls) -> SqlResult<Self> {
        let connector = tls.connector().map_err(SqlError::Failed)?;
        // PostgreSQL offers no TLS on Unix sockets.
        let attempts = if matches!(host.get_hosts(), [Host::Unix(_)]) { &[SslMode::Disable] } else { tls.attempts };
        let mut errors = Vec::new();
        for mode in attempts {
            match host.ssl_mode(*mode).connect(connector.clone()).await {
                Ok((client, socket)) => {
                    let mut task = JoinSet::new();
                    // If the socket fails, the next query reports it.
                    task.spawn(async { drop(socket.await) });
                    return Ok(Self { client, connector, task, prepared: HashMap::new() });
                }
                Err(error) => errors.push(sql_error(&error)),
            }
        }
        Err(combined(errors))
    }

    /// Runs one statement. With `prepare`, the server keeps the statement's plan for later runs.
    pub(super) async fn run(
        &mut self,
        statement: &str,
        parameters: &[SqlParameter<'_>],
        prepare: bool,
    ) -> Result<Vec<Row>, Error> {
        if !prepare {
            return self.client.query_typed(statement, parameters).await;
        }
        let (values, types): (Vec<_>, Vec<_>) = parameters.iter().cloned().unzip();
        let prepared = match self.prepared.entry((statement.to_owned(), types)) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                let prepared = self.client.prepare_typed(statement, &new.key().1).await?;
                new.insert(prepared)
            }
        };
        self.client.query(&*prepared, &values).await
    }

    /// Runs statements that have no parameters.
    pub(super) async fn run_all(&self, statements: &str) -> Result<(), Error> {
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
