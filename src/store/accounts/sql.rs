//! How the accounts' tables are reached, whichever database has them.
//!
//! Invariant: values are integers and texts, and no text has a NUL, which PostgreSQL cannot keep.

use std::fmt;
use std::vec;

use uuid::Uuid;

use super::question::AccountFault;

/// What a statement gives.
pub(super) type SqlResult<T> = Result<T, SqlError>;

/// A connection to a database.
pub(super) trait SqlEngine: Send {
    /// Runs one statement. Its parameters are `$1` and so on. Returns its rows. Outside of a
    /// transaction it may be run twice, and is only to read.
    fn run(&mut self, statement: &'static str, values: &[SqlValue]) -> SqlResult<Vec<SqlRow>>;

    /// Runs statements that have neither parameters nor rows.
    fn run_all(&mut self, statements: &str) -> SqlResult<()>;

    /// Begins a transaction that is going to write.
    fn begin(&mut self) -> SqlResult<()>;

    /// Ends it, with all that was done in it. Where this fails, that may be done or not.
    fn commit(&mut self) -> SqlResult<()>;

    /// Ends it, with nothing done.
    fn roll_back(&mut self);

    /// Reconnects if the server has become read-only. Reads alone would not notice, and could return stale rows.
    fn follow_primary(&mut self) -> SqlResult<()> {
        Ok(())
    }

    /// Moves the write-ahead log into the database file, if the engine has one.
    fn checkpoint(&mut self) -> SqlResult<()> {
        Ok(())
    }
}

/// Why a database did not do it. No value of a statement is in it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SqlError {
    /// It cannot be asked, or has no time.
    Unreachable(String),
    /// It was asked, and refused or failed.
    Failed(String),
}

impl SqlError {
    /// What the cores are told of it.
    pub(super) const fn fault(&self) -> AccountFault {
        match self {
            Self::Unreachable(_) => AccountFault::Unreachable,
            Self::Failed(_) => AccountFault::Query,
        }
    }
}

impl fmt::Display for SqlError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Unreachable(why) | Self::Failed(why)) = self;
        f.write_str(why)
    }
}

impl std::error::Error for SqlError {}

/// A value of a row or a statement, or none of that kind.
pub(super) enum SqlValue {
    /// Also of truth: 0 and 1.
    Integer(Option<i64>),
    /// Without NUL.
    Text(Option<String>),
}

impl SqlValue {
    /// The integer, if it is one.
    pub(super) fn integer(self) -> Option<i64> {
        match self {
            Self::Integer(value) => value,
            Self::Text(_) => None,
        }
    }

    /// The text, if it is one.
    pub(super) fn text(self) -> Option<String> {
        match self {
            Self::Text(value) => value,
            Self::Integer(_) => None,
        }
    }

    /// Whether it is true, if it is an integer.
    pub(super) fn truth(self) -> Option<bool> {
        self.integer().map(|value| value != 0)
    }

    /// The UUID, if it is one.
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

/// A row, whose values are taken from the first to the last.
pub(super) struct SqlRow(vec::IntoIter<SqlValue>);

impl SqlRow {
    pub(super) fn new(values: Vec<SqlValue>) -> Self {
        Self(values.into_iter())
    }

    /// Whether the next value is none.
    pub(super) fn is_null(&self) -> bool {
        matches!(self.0.as_slice(), [SqlValue::Integer(None) | SqlValue::Text(None), ..])
    }

    /// The next value as what `read` makes of it.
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
