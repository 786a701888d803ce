//! Runs the account store's SQL on PostgreSQL.

use std::time::Duration;

use tokio_postgres::types::Type;
use tokio_postgres::{Column, Row};

use super::sql::{SqlEngine, SqlRow, SqlValue};
use super::statements;
use crate::store::error::{SqlError, SqlResult};
use crate::store::postgres::{PostgresEngine, SqlParameter};

pub(super) struct PostgresAccounts(PostgresEngine);

impl PostgresAccounts {
    /// Validates the URL without connecting.
    pub(super) fn new(url: &str, timeout: Duration) -> SqlResult<Self> {
        PostgresEngine::new(url, "AEP_DATABASE_URL", timeout).map(Self)
    }
}

impl SqlEngine for PostgresAccounts {
    fn run(&mut self, statement: &'static str, values: &[SqlValue]) -> SqlResult<Vec<SqlRow>> {
        let parameters: Vec<_> = values.iter().map(parameter).collect();
        self.0.query(statement, &parameters)?.iter().map(read).collect()
    }

    fn run_all(&mut self, statements: &str) -> SqlResult<()> {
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

    fn follow_primary(&mut self) -> SqlResult<()> {
        self.0.execute(statements::EMPTY_WRITE)
    }
}

fn parameter(value: &SqlValue) -> SqlParameter<'_> {
    match value {
        SqlValue::Integer(value) => (value, Type::INT8),
        SqlValue::Text(value) => (value, Type::TEXT),
    }
}

fn read(row: &Row) -> SqlResult<SqlRow> {
    let value = |(at, column): (usize, &Column)| {
        let is_integer = *column.type_() == Type::INT8;
        if is_integer { row.try_get(at).map(SqlValue::Integer) } else { row.try_get(at).map(SqlValue::Text) }
    };
    let values: Result<_, _> = row.columns().iter().enumerate().map(value).collect();
    values.map(SqlRow::new).map_err(|error| SqlError::Failed(error.to_string()))
}
