//! Reads a PostgreSQL URL from a variable such as `AEP_DATABASE_URL`, or from a file.
//!
//! No flag takes the URL itself: it may hold a password, and every user of a machine can read process arguments.
//! Errors never quote the value.

use std::fmt;

use super::setting::{ConfigError, Settings, Source, flag_to_variable};
use super::token;
use crate::ops::renewable_credential_file::RenewableFile;

/// The URL of a PostgreSQL database. `Debug` does not show it.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct DatabaseUrl(String, Source, Option<RenewableFile>);

impl DatabaseUrl {
    /// Returns the URL, including the password.
    #[must_use]
    pub(crate) fn secret(&self) -> &str {
        &self.0
    }

    /// Returns the URL for a relay. If it came from a file, the parameter `login_file` names that file, from which the
    /// relay then reads the user and password again for each connection.
    pub(crate) fn with_login_file(&self) -> String {
        let Some(file) = &self.2 else { return self.0.clone() };
        let path: String = form_urlencoded::byte_serialize(file.to_string().as_bytes()).collect();
        let separator = if self.part_after_credentials().contains('?') { '&' } else { '?' };
        // An `@` in the path is encoded, so it cannot be taken for the end of the password.
        format!("{}{separator}login_file={}", self.0, path.replace('+', "%20"))
    }

    /// Returns the parts that only a restart can change.
    pub(super) fn non_reloadable_parts(&self) -> (&str, Option<&RenewableFile>) {
        (if self.2.is_some() { self.part_after_credentials() } else { &self.0 }, self.2.as_ref())
    }

    /// Returns what follows the user and password.
    fn part_after_credentials(&self) -> &str {
        self.0.split_once('@').map_or(&self.0, |(_, location)| location)
    }
}

impl fmt::Debug for DatabaseUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DatabaseUrl")
    }
}

/// Returns the setting's name, whether it is set, and its source.
pub(super) fn settings_listing_entry(name: &'static str, url: Option<&DatabaseUrl>) -> (&'static str, bool, Source) {
    (name, url.is_some(), url.map_or(Source::Default, |url| url.1))
}

/// Reads the secret setting `name`, such as `database-url`.
pub(super) fn resolve_database_url(settings: &Settings<'_>, name: &str) -> Result<Option<DatabaseUrl>, ConfigError> {
    let variable = flag_to_variable(name);
    let flag = format!("{name}-file");
    let parse = |url: &str| {
        let is_postgres = ["postgres://", "postgresql://"].iter().any(|scheme| url.starts_with(scheme));
        (is_postgres && url.bytes().all(|byte| byte.is_ascii_graphic())).then(|| url.to_owned())
    };
    let accepted = "postgres://USER:PASSWORD@HOST:PORT/DATABASE, with special characters percent-encoded";
    let (url, source) = token::read_secret(settings, &variable, &flag, accepted, parse)?;
    let file = token::secret_file(settings, &variable, &flag)?;
    Ok(url.map(|url| DatabaseUrl(url, source, file)))
}
