//! Runs statements for one named store. In every statement, `$1` is the store's id.

use std::time::Duration;

use tokio_postgres::Row;
use tokio_postgres::types::Type;

use super::schema;
use crate::store::error::{SqlError, SqlResult};
use crate::store::postgres::privilege_and_setting_checks::DatabaseRule;
use crate::store::postgres::{PostgresEngine, SqlParameter};
use crate::store::row_reader::{FromRow, RowReader};

/// The pause before connecting again. It must be short compared with the lease time.
const RECONNECT_TIME: Duration = Duration::from_millis(100);
/// The timeout for finding out whether the database allows a second connection.
const PROBE_TIME: Duration = Duration::from_secs(5);
/// The most rows in one statement, so that each statement ends well within the timeout.
const STATEMENT_ROWS_MAX: usize = 8192;
/// A statement ends with the row that reaches this many bytes, because sending it copies payloads that rows share.
const STATEMENT_BYTES_MAX: usize = 4 << 20;

/// The timeout of each statement that loads a store. It replaces the role's timeouts.
const LOAD_TIME: Duration = Duration::from_secs(120);

/// Finds a limit that leaves no connection for commits, unless a pooler shares one.
const SINGLE_CONNECTION: DatabaseRule = (
    "SELECT 'role' FROM pg_roles WHERE rolname = session_user AND rolconnlimit = 1 AND NOT rolsuper
     UNION ALL SELECT 'database' FROM pg_database WHERE datname = current_database() AND datconnlimit = 1",
    "the CONNECTION LIMIT of the {} is 1, but an active relay needs two connections; raise the limit",
);

/// Starts every transaction. Rows are only reached by key, but a queue's statistics are always stale, so the planner
/// must not choose to scan or sort a table.
const PLANNER_SETTINGS: &str = "SET LOCAL enable_seqscan = off; SET LOCAL enable_bitmapscan = off; SET LOCAL enable_sort = off; SET LOCAL jit = off";

/// A query that makes its transaction's commit wait for the disk, even if the server's default is not to. A crash of
/// the database could otherwise lose an accepted task, or erase a lease that would then be taken twice.
pub(super) const DURABLY: &str =
    "SELECT set_config('synchronous_commit', 'on', true) WHERE current_setting('synchronous_commit') = 'off'";

/// A database and the name of a store in it.
#[derive(Clone)]
pub(crate) struct StoreLocation {
    /// May contain a password.
    pub(crate) url: String,
    /// Names the URL in errors.
    pub(crate) variable: &'static str,
    pub(crate) name: String,
}

/// A nullable value of a column or parameter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum SqlCell<'a> {
    Number(Option<i64>),
    /// The bits of an `f64`.
    Real(Option<u64>),
    Bytes(Option<&'a [u8]>),
}

/// Implements the conversions from `T` and `Option<T>`.
macro_rules! cell_from {
    ($($type:ty => $variant:ident($convert:expr),)+) => {$(
        impl<'a> From<Option<$type>> for SqlCell<'a> {
            fn from(value: Option<$type>) -> Self {
                Self::$variant(value.map($convert))
            }
        }

        impl<'a> From<$type> for SqlCell<'a> {
            fn from(value: $type) -> Self {
                Some(value).into()
            }
        }
    )+};
}

cell_from! {
    u64 => Number(u64::cast_signed),
    u32 => Number(i64::from),
    bool => Number(i64::from),
    f64 => Real(f64::to_bits),
    &'a str => Bytes(str::as_bytes),
    &'a [u8] => Bytes(std::convert::identity),
}

/// Makes a `Vec<SqlCell>` of values with different types.
macro_rules! cells {
    ($($value:expr),* $(,)?) => { vec![$($crate::store::leased::connection::SqlCell::from($value)),*] };
}
pub(super) use cells;

/// One column of many rows, sent as an array.
enum SqlColumn<'a> {
    Numbers(Vec<Option<i64>>),
    Reals(Vec<Option<f64>>),
    Bytes(Vec<Option<&'a [u8]>>),
}

/// [`SqlColumn::array_parameter`] or [`SqlColumn::scalar_parameter`].
type ParameterForm<'a> = for<'c> fn(&'c SqlColumn<'a>) -> SqlParameter<'c>;

/// A statement, and the rows that it receives as arrays from `$2` on.
pub(super) type RowStatement<'a> = (String, &'a [Vec<SqlCell<'a>>]);

/// Returns how many of the first `rows` may be sent to the database at once.
pub(super) fn rows_per_statement<'a>(rows: impl Iterator<Item = &'a Vec<SqlCell<'a>>>) -> usize {
    let cell_bytes = |cell: &SqlCell<'_>| if let SqlCell::Bytes(Some(value)) = cell { value.len() } else { 0 };
    let mut count = 0;
    let mut bytes = 0;
    for row in rows.take(STATEMENT_ROWS_MAX) {
        count += 1;
        bytes += row.iter().map(cell_bytes).sum::<usize>();
        if bytes >= STATEMENT_BYTES_MAX {
            break;
        }
    }
    count
}

fn parameters_with_store_id<'a, 'c>(
    store: &'c i64,
    columns: &'c [SqlColumn<'a>],
    form: ParameterForm<'a>,
) -> Vec<SqlParameter<'c>> {
    std::iter::once((store as _, Type::INT8)).chain(columns.iter().map(form)).collect()
}

impl<'a> SqlColumn<'a> {
    fn from_rows(rows: &[Vec<SqlCell<'a>>]) -> Vec<Self> {
        (0..rows[0].len()).map(|index| Self::from_cells_at(rows, index)).collect()
    }

    /// Collects the cells at `index`, which must all have the same variant.
    fn from_cells_at(rows: &[Vec<SqlCell<'a>>], index: usize) -> Self {
        let mut numbers = Vec::new();
        let mut reals = Vec::new();
        let mut bytes = Vec::new();
        for row in rows {
            match row[index] {
                SqlCell::Number(value) => numbers.push(value),
                SqlCell::Real(bits) => reals.push(bits.map(f64::from_bits)),
                SqlCell::Bytes(value) => bytes.push(value),
            }
        }
        debug_assert!(
            [numbers.len(), reals.len(), bytes.len()].contains(&rows.len()),
            "all cells of a column must have the same type"
        );
        match rows[0][index] {
            SqlCell::Number(_) => Self::Numbers(numbers),
            SqlCell::Real(_) => Self::Reals(reals),
            SqlCell::Bytes(_) => Self::Bytes(bytes),
        }
    }

    fn array_parameter(&self) -> SqlParameter<'_> {
        match self {
            Self::Numbers(values) => (values, Type::INT8_ARRAY),
            Self::Reals(values) => (values, Type::FLOAT8_ARRAY),
            Self::Bytes(values) => (values, Type::BYTEA_ARRAY),
        }
    }

    fn scalar_parameter(&self) -> SqlParameter<'_> {
        match self {
            Self::Numbers(values) => (&values[0], Type::INT8),
            Self::Reals(values) => (&values[0], Type::FLOAT8),
            Self::Bytes(values) => (&values[0], Type::BYTEA),
        }
    }
}

/// A connection that reconnects on demand.
pub(super) struct StoreConnection {
    sql: PostgresEngine,
    name: String,
    /// 0 until the store has been found.
    id: i64,
}

impl StoreConnection {
    /// Validates the URL without connecting. `timeout` applies to each statement.
    pub(super) fn new(location: &StoreLocation, timeout: Duration) -> SqlResult<Self> {
        let sql = PostgresEngine::new(&location.url, location.variable, timeout)?.with_retry_delay(RECONNECT_TIME);
        Ok(Self { sql, name: location.name.clone(), id: 0 })
    }

    /// Looks up the store without changing anything. Returns whether it exists.
    pub(super) fn find_store(&mut self) -> SqlResult<bool> {
        if schema::schema_version(&mut self.sql)? > 0 {
            let rows = self.sql.query("SELECT id FROM delivery_store WHERE name = $1", &[(&self.name, Type::TEXT)])?;
            self.id = rows.first().map_or(Ok(0), |row| row.number("id"))?;
        }
        Ok(self.id != 0)
    }

    /// Fails if privileges or settings keep a relay from using the database. Changes nothing. Returns warnings.
    pub(super) fn check_privileges_and_settings(
        &mut self,
        location: &StoreLocation,
        has_sessions: bool,
    ) -> SqlResult<Vec<String>> {
        let mut findings = self
            .sql
            .inspect_settings_and_privileges(if has_sessions { schema::TABLES } else { schema::LEASE_TABLES }, &[])?;
        let limited = self.sql.violated_rule_messages(&[], &[SINGLE_CONNECTION])?;
        if has_sessions && !limited.is_empty() && Self::new(location, PROBE_TIME)?.sql.execute("SELECT").is_err() {
            findings.errors.extend(limited);
        }
        let warnings = findings.into_warnings()?;
        schema::check_migration_allowed(&mut self.sql)?;
        Ok(warnings)
    }

    /// Creates or upgrades the tables.
    pub(super) fn migrate(&mut self) -> SqlResult<()> {
        schema::migrate(&mut self.sql)
    }

    /// Creates the tables and the store if they are missing.
    pub(super) fn create_tables_and_store_if_missing(&mut self) -> SqlResult<()> {
        self.migrate()?;
        if !self.find_store()? {
            let insert =
                "WITH added AS (INSERT INTO delivery_store (name) VALUES ($1) ON CONFLICT DO NOTHING RETURNING id)
                          INSERT INTO delivery_commit (store) SELECT id FROM added";
            self.sql.query(insert, &[(&self.name, Type::TEXT)])?;
            self.find_store()?;
        }
        Ok(())
    }

    /// Runs a statement whose parameters from `$2` on are `values`.
    pub(super) fn run_statement(&mut self, statement: &str, values: Vec<SqlCell<'_>>) -> SqlResult<Vec<Row>> {
        self.run_with_parameter_form(statement, &[values], SqlColumn::scalar_parameter)
    }

    /// Runs statements, each with its parameters from `$2` on, in one round trip.
    pub(super) fn run_statements(&mut self, statements: &[(&str, &Vec<SqlCell<'_>>)]) -> SqlResult<Vec<Vec<Row>>> {
        let columns: Vec<_> =
            statements.iter().map(|(_, values)| SqlColumn::from_rows(std::slice::from_ref(*values))).collect();
        let statements: Vec<_> = statements
            .iter()
            .zip(&columns)
            .map(|((text, _), columns)| {
                (*text, parameters_with_store_id(&self.id, columns, SqlColumn::scalar_parameter))
            })
            .collect();

        self.sql.restart_timeout();
        self.sql.query_all(&statements)
    }

    /// Runs a statement whose parameters from `$2` on are arrays, one for each column of `rows`.
    pub(super) fn run_with_column_arrays(&mut self, statement: &str, rows: &[Vec<SqlCell<'_>>]) -> SqlResult<Vec<Row>> {
        let mut returned = Vec::new();
        let mut rest = rows;
        while !rest.is_empty() {
            let (rows, later) = rest.split_at(rows_per_statement(rest.iter()));
            rest = later;
            returned.append(&mut self.run_with_parameter_form(statement, rows, SqlColumn::array_parameter)?);
        }
        Ok(returned)
    }

    fn run_with_parameter_form<'a>(
        &mut self,
        statement: &str,
        rows: &[Vec<SqlCell<'a>>],
        form: ParameterForm<'a>,
    ) -> SqlResult<Vec<Row>> {
        self.sql.restart_timeout();
        self.sql.query(statement, &parameters_with_store_id(&self.id, &SqlColumn::from_rows(rows), form))
    }

    /// Runs a query and converts its rows.
    pub(super) fn query_all<T: FromRow>(&mut self, query: &str, values: Vec<SqlCell<'_>>) -> SqlResult<Vec<T>> {
        self.run_statement(query, values)?.iter().map(T::from_row).collect()
    }

    /// Runs a query, and returns the column `value` of its first row.
    pub(super) fn query_value(&mut self, query: &str, values: Vec<SqlCell<'_>>) -> SqlResult<Option<u64>> {
        self.run_statement(query, values)?.first().map_or(Ok(None), |row| row.optional_number("value"))
    }

    /// Begins a transaction and runs `work` in it. After success, the caller must [commit](Self::commit).
    pub(super) fn begin_transaction_and_run<T>(
        &mut self,
        work: impl FnOnce(&mut Self) -> SqlResult<T>,
    ) -> SqlResult<T> {
        self.sql.begin_transaction(&format!("{PLANNER_SETTINGS}; {DURABLY}"))?;
        work(self).inspect_err(|_| self.sql.roll_back_transaction())
    }

    /// Runs queries in a transaction, so that the role's timeouts do not apply.
    pub(super) fn in_read_transaction<T>(&mut self, work: impl FnOnce(&mut Self) -> SqlResult<T>) -> SqlResult<T> {
        self.sql.begin_transaction("")?;
        let found = work(self);
        self.sql.restart_timeout();
        self.roll_back();
        found
    }

    /// Runs queries that read a whole store, with [`LOAD_TIME`].
    pub(super) fn read_with_load_timeout<T>(&mut self, work: impl FnOnce(&mut Self) -> SqlResult<T>) -> SqlResult<T> {
        self.with_timeout(LOAD_TIME, |connection| connection.in_read_transaction(work))
    }

    /// Returns whether the server limits the time of statements outside the relay's transactions.
    pub(super) fn has_role_timeouts(&mut self) -> SqlResult<bool> {
        let query = "SELECT FROM unnest(ARRAY['statement_timeout', 'transaction_timeout', 'lock_timeout']) name
                     WHERE current_setting(name, true) <> '0'";
        Ok(!self.sql.query(query, &[])?.is_empty())
    }

    /// Makes the rest of the transaction read rows only by key.
    pub(super) fn force_index_scans(&mut self) -> SqlResult<()> {
        self.sql.execute(PLANNER_SETTINGS)
    }

    /// Begins a transaction with `query`, in one round trip, and returns the number that it selects. The query must
    /// return one row, and have no parameters other than `$1` and `numbers`.
    pub(super) fn begin_transaction_with_query(&mut self, query: &str, numbers: &[u64]) -> SqlResult<Option<u64>> {
        let values = std::iter::once(self.id).chain(numbers.iter().map(|number| number.cast_signed()));
        let inline = |query: String, (value, index)| query.replace(&format!("${index}"), &format!("'{value}'::bigint"));
        let query = values.zip(1..).fold(query.to_owned(), inline);
        Ok(self
            .sql
            .begin_transaction(&format!("{PLANNER_SETTINGS}; {DURABLY}; {query}"))?
            .and_then(|value| value.parse().ok()))
    }

    /// Runs `last` and commits, in one round trip. After [`SqlError::Failed`], nothing was applied. After
    /// [`SqlError::Unreachable`], the outcome is unknown.
    pub(super) fn commit(&mut self, last: &[RowStatement<'_>]) -> SqlResult<()> {
        let columns: Vec<_> = last.iter().map(|(_, rows)| SqlColumn::from_rows(rows)).collect();
        let statements = last.iter().zip(&columns);
        let statements: Vec<_> = statements
            .map(|((text, _), columns)| {
                (&**text, parameters_with_store_id(&self.id, columns, SqlColumn::array_parameter))
            })
            .collect();
        self.sql.restart_timeout();
        self.sql.commit_transaction(&statements)
    }

    pub(super) fn roll_back(&mut self) {
        self.sql.roll_back_transaction();
    }

    /// Runs `work` with another timeout.
    pub(super) fn with_timeout<T>(&mut self, timeout: Duration, work: impl FnOnce(&mut Self) -> T) -> T {
        let usual = self.sql.set_timeout(timeout);
        let result = work(self);
        self.sql.set_timeout(usual);
        result
    }

    /// Returns whether the next statement would use an existing connection.
    pub(super) const fn is_connected(&self) -> bool {
        self.sql.is_connected()
    }

    /// Waits until the next connection attempt is allowed.
    pub(super) fn wait_before_reconnect(&self) {
        self.sql.wait_before_reconnect();
    }
}

impl RowReader for Row {
    type Error = SqlError;

    fn optional_number(&self, column: &str) -> SqlResult<Option<u64>> {
        let number: Option<i64> = self.try_get(column).map_err(|_| Self::invalid_column_error(column))?;
        Ok(number.map(i64::cast_unsigned))
    }

    fn optional_bytes(&self, column: &str) -> SqlResult<Option<&[u8]>> {
        self.try_get(column).map_err(|_| Self::invalid_column_error(column))
    }

    fn read_f64(&self, column: &str) -> SqlResult<f64> {
        self.try_get(column).map_err(|_| Self::invalid_column_error(column))
    }

    fn invalid_column_error(column: &str) -> SqlError {
        SqlError::Failed(format!("the column {column} has an invalid value; check whether another program changed it"))
    }
}
