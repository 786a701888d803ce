//! The interface that SQLite and PostgreSQL both implement.
//!
//! Values are integers or text. NUL in text is replaced, because PostgreSQL cannot store it.

use std::vec;

use uuid::Uuid;

use super::query::AccountQueryError;
pub(super) use crate::store::error::{SqlError, SqlResult};
use crate::store::postgres::privilege_and_setting_checks::DatabaseFindings;

/// A statement and its parameters.
pub(super) type BoundStatement = (&'static str, Vec<SqlValue>);

/// A connection to a database.
pub(super) trait SqlEngine: Send {
    /// Runs one statement with the parameters `$1`, `$2` and so on, and returns its rows. Outside a transaction the
    /// statement may be retried, so it must only read.
    fn run(&mut self, statement: &'static str, values: &[SqlValue]) -> SqlResult<Vec<SqlRow>>;

    /// Runs statements in order, in at most one round trip, and returns the rows of each.
    fn run_all(&mut self, statements: &[BoundStatement]) -> SqlResult<Vec<Vec<SqlRow>>> {
        statements.iter().map(|(statement, values)| self.run(statement, values)).collect()
    }

    /// Returns whether each call costs a round trip.
    fn is_remote(&self) -> bool {
        false
    }

    /// Runs statements that have neither parameters nor rows.
    fn execute_batch(&mut self, statements: &str) -> SqlResult<()>;

    /// Begins a write transaction.
    fn begin(&mut self) -> SqlResult<()>;

    /// Commits. After an error, the transaction may or may not have been committed.
    fn commit(&mut self) -> SqlResult<()>;

    fn roll_back(&mut self);

    /// Reconnects if the server has become read-only. Reads alone would not notice, and could return stale rows.
    fn reconnect_if_read_only(&mut self) -> SqlResult<()> {
        Ok(())
    }

    /// Inspects the server's settings and the role's privileges on the existing tables.
    fn inspect_settings_and_privileges(&mut self) -> SqlResult<DatabaseFindings> {
        Ok(DatabaseFindings::default())
    }

    /// Moves the write-ahead log into the database file, if the engine has one.
    fn checkpoint(&mut self) -> SqlResult<()> {
        Ok(())
    }
}

/// Returns the error's kind, for the cores.
pub(super) const fn classify_error(error: &SqlError) -> AccountQueryError {
    match error {
        SqlError::Unreachable(_) | SqlError::Untrusted(_) => AccountQueryError::Unreachable,
        SqlError::Failed(_) => AccountQueryError::Query,
    }
}

/// A nullable column value or parameter.
pub(super) enum SqlValue {
    /// Also used for booleans.
    Integer(Option<i64>),
    /// Without NUL.
    Text(Option<String>),
}

impl SqlValue {
    pub(super) fn integer(self) -> Option<i64> {
        match self {
            Self::Integer(value) => value,
            Self::Text(_) => None,
        }
    }

    pub(super) fn text(self) -> Option<String> {
        match self {
            Self::Text(value) => value,
            Self::Integer(_) => None,
        }
    }

    /// Reads an integer as a boolean.
    pub(super) fn boolean(self) -> Option<bool> {
        self.integer().map(|value| value != 0)
    }

    pub(super) fn uuid(self) -> Option<Uuid> {
        Uuid::try_parse(&self.text()?).ok()
    }
}

impl From<i64> for SqlValue {
    fn from(value: i64) -> Self {
        Self::Integer(Some(value))
    }
}

impl From<Option<i64>> for SqlValue {
    fn from(value: Option<i64>) -> Self {
        Self::Integer(value)
    }
}

impl From<Option<Uuid>> for SqlValue {
    fn from(value: Option<Uuid>) -> Self {
        Self::Text(value.map(|id| id.to_string()))
    }
}

impl From<bool> for SqlValue {
    fn from(value: bool) -> Self {
        i64::from(value).into()
    }
}

impl From<Option<bool>> for SqlValue {
    fn from(value: Option<bool>) -> Self {
        Self::Integer(value.map(i64::from))
    }
}

impl From<Option<&str>> for SqlValue {
    fn from(value: Option<&str>) -> Self {
        Self::Text(value.map(|text| text.replace('\0', "\u{fffd}")))
    }
}

impl From<&str> for SqlValue {
    fn from(value: &str) -> Self {
        Some(value).into()
    }
}

impl From<Uuid> for SqlValue {
    fn from(value: Uuid) -> Self {
        Self::Text(Some(value.to_string()))
    }
}

/// A row whose columns are consumed in order.
pub(super) struct SqlRow(vec::IntoIter<SqlValue>);

impl SqlRow {
    pub(super) fn new(values: Vec<SqlValue>) -> Self {
        Self(values.into_iter())
    }

    /// Returns whether the next column is NULL.
    pub(super) fn is_null(&self) -> bool {
        matches!(self.0.as_slice(), [SqlValue::Integer(None) | SqlValue::Text(None), ..])
    }

    /// Converts the next column with `read`. Fails if that returns `None`.
    pub(super) fn next<T>(&mut self, read: impl FnOnce(SqlValue) -> Option<T>) -> SqlResult<T> {
        let value = self.0.next().and_then(read);
        value.ok_or_else(|| {
            SqlError::Failed(
                "a row of the account database contains an invalid value; check whether another program changed it"
                    .to_owned(),
            )
        })
    }
}
