//! The traits that convert database rows to the row types. SQLite and PostgreSQL use the same column names.

/// A row of either database.
pub(super) trait RowReader {
    type Error;

    /// Reads an integer. Both databases store the bits of a `u64` as a signed number.
    fn optional_number(&self, column: &str) -> Result<Option<u64>, Self::Error>;

    fn optional_bytes(&self, column: &str) -> Result<Option<&[u8]>, Self::Error>;

    fn read_f64(&self, column: &str) -> Result<f64, Self::Error>;

    /// Returns the error for a value that the relay cannot have written.
    fn invalid_column_error(column: &str) -> Self::Error;

    fn number<T: TryFrom<u64>>(&self, column: &str) -> Result<T, Self::Error> {
        self.optional_number(column)?
            .and_then(|number| number.try_into().ok())
            .ok_or_else(|| Self::invalid_column_error(column))
    }

    fn read_bool(&self, column: &str) -> Result<bool, Self::Error> {
        self.number::<u64>(column).map(|number| number != 0)
    }

    fn bytes(&self, column: &str) -> Result<&[u8], Self::Error> {
        self.optional_bytes(column)?.ok_or_else(|| Self::invalid_column_error(column))
    }

    fn optional_text(&self, column: &str) -> Result<Option<String>, Self::Error> {
        let text = self.optional_bytes(column)?.map(|bytes| String::from_utf8(bytes.to_vec()));
        text.transpose().map_err(|_| Self::invalid_column_error(column))
    }

    fn text(&self, column: &str) -> Result<String, Self::Error> {
        self.optional_text(column)?.ok_or_else(|| Self::invalid_column_error(column))
    }
}

/// A type that is stored as one row.
pub(super) trait FromRow: Sized {
    fn from_row<R: RowReader>(row: &R) -> Result<Self, R::Error>;
}
