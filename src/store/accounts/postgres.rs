//! Runs the account store's SQL on PostgreSQL.

use std::time::Duration;

use tokio_postgres::types::Type;
use tokio_postgres::{Column, Row};

use super::database::needs_migration;
use super::sql::{BoundStatement, SqlEngine, SqlRow, SqlValue};
use super::statements;
use crate::store::error::{SqlError, SqlResult};
use crate::store::postgres::privilege_and_setting_checks::{DatabaseFindings, DatabaseRule};
use crate::store::postgres::{PostgresEngine, SqlParameter};

const NARROW_ENCODING: DatabaseRule = (
    "SELECT name FROM current_setting('server_encoding') name WHERE name NOT IN ('UTF8', 'SQL_ASCII')",
    "the encoding is {}, so names with other characters are refused; use a UTF8 database",
);

/// Finds other connections that were made as this one was. Relays keep theirs open.
const SIMILAR_CONNECTIONS: DatabaseRule = (
    "SELECT pid FROM pg_stat_activity
     WHERE pid <> pg_backend_pid() AND backend_type = 'client backend' AND datname = current_database()
         AND usename = session_user AND application_name = current_setting('application_name')",
    "{}",
);

pub(super) struct PostgresAccounts(PostgresEngine);

impl PostgresAccounts {
    /// Validates the URL without connecting.
    pub(super) fn new(url: &str, timeout: Duration) -> SqlResult<Self> {
        PostgresEngine::new(url, "AEP_DATABASE_URL", timeout).map(Self)
    }

    /// Fails if privileges or settings keep a relay from using the database. Changes nothing. Returns warnings.
    pub(super) fn check(&mut self) -> SqlResult<Vec<String>> {
        let warnings = self.inspect_settings_and_privileges()?.into_warnings()?;
        if needs_migration(self.schema_version()?)? {
            self.0.check_migration_privileges(statements::TABLES)?;
        }
        Ok(warnings)
    }

    /// Returns whether the tables have an earlier schema and a relay seems to be using them.
    pub(super) fn has_older_relay(&mut self) -> SqlResult<bool> {
        let schema = self.schema_version()?;
        Ok(schema > 0
            && needs_migration(schema)?
            && !self.0.violated_rule_messages(&[], &[SIMILAR_CONNECTIONS])?.is_empty())
    }

    /// Returns the schema version, which is 0 if there are no tables.
    fn schema_version(&mut self) -> SqlResult<i64> {
        if self.0.query("SELECT WHERE to_regclass('accounts_schema') IS NOT NULL", &[])?.is_empty() {
            return Ok(0);
        }
        self.run(statements::SCHEMA_STEPS, &[])?.pop().map_or(Ok(0), |mut row| row.next(SqlValue::integer))
    }
}

impl SqlEngine for PostgresAccounts {
    fn run(&mut self, statement: &'static str, values: &[SqlValue]) -> SqlResult<Vec<SqlRow>> {
        let parameters: Vec<_> = values.iter().map(to_parameter).collect();
        self.0.query(statement, &parameters)?.iter().map(convert_row).collect()
    }

    fn run_all(&mut self, statements: &[BoundStatement]) -> SqlResult<Vec<Vec<SqlRow>>> {
        let statements: Vec<_> =
            statements.iter().map(|(text, values)| (*text, values.iter().map(to_parameter).collect())).collect();
        self.0.query_all(&statements)?.into_iter().map(|rows| rows.iter().map(convert_row).collect()).collect()
    }

    fn is_remote(&self) -> bool {
        true
    }

    fn execute_batch(&mut self, statements: &str) -> SqlResult<()> {
        self.0.execute(statements)
    }

    fn begin(&mut self) -> SqlResult<()> {
        self.0.begin_transaction("").map(drop)
    }

    fn commit(&mut self) -> SqlResult<()> {
        self.0.commit_transaction(&[])
    }

    fn roll_back(&mut self) {
        self.0.roll_back_transaction();
    }

    fn reconnect_if_read_only(&mut self) -> SqlResult<()> {
        self.0.execute(statements::EMPTY_WRITE)
    }

    fn inspect_settings_and_privileges(&mut self) -> SqlResult<DatabaseFindings> {
        self.0.inspect_settings_and_privileges(statements::TABLES, &[NARROW_ENCODING])
    }
}

fn to_parameter(value: &SqlValue) -> SqlParameter<'_> {
    match value {
        SqlValue::Integer(value) => (value, Type::INT8),
        SqlValue::Text(value) => (value, Type::TEXT),
    }
}

fn convert_row(row: &Row) -> SqlResult<SqlRow> {
    let value = |(at, column): (usize, &Column)| {
        let is_integer = *column.type_() == Type::INT8;
        if is_integer { row.try_get(at).map(SqlValue::Integer) } else { row.try_get(at).map(SqlValue::Text) }
    };
    let values: Result<_, _> = row.columns().iter().enumerate().map(value).collect();
    values.map(SqlRow::new).map_err(|error| SqlError::Failed(error.to_string()))
}
