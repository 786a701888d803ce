//! Reads the PostgreSQL URL from `AEP_DATABASE_URL` or `--database-url-file`.
//!
//! No flag takes the URL itself: it may hold a password, and every user of a machine can read process arguments.
//! Errors never quote the value.

use std::fmt;

use super::setting::{ConfigError, Settings, Source};
use super::token;

const VARIABLE: &str = "AEP_DATABASE_URL";

/// The URL of a PostgreSQL database. It is not displayed.
#[derive(Clone, PartialEq, Eq)]
pub struct DatabaseUrl(String, Source);

impl DatabaseUrl {
    /// The text, with the password in it.
    #[must_use]
    pub fn secret(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for DatabaseUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DatabaseUrl")
    }
}

/// Its name, whether it is set, and where.
pub(super) fn listed(url: Option<&DatabaseUrl>) -> (&'static str, bool, Source) {
    ("database-url", url.is_some(), url.map_or(Source::Default, |url| url.1))
}

pub(super) fn resolve(settings: &Settings<'_>) -> Result<Option<DatabaseUrl>, ConfigError> {
    let parse = |url: &str| {
        let is_postgres = ["postgres://", "postgresql://"].iter().any(|scheme| url.starts_with(scheme));
        (is_postgres && url.bytes().all(|byte| byte.is_ascii_graphic())).then(|| url.to_owned())
    };
    let accepted = "postgres://USER:PASSWORD@HOST:PORT/DATABASE, with special characters percent-encoded";
    let (url, source) = token::secret(settings, VARIABLE, "database-url-file", accepted, parse)?;
    Ok(url.map(|url| DatabaseUrl(url, source)))
}
