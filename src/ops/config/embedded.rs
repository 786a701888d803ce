//! The settings of an embedded relay, which come from its host program instead of from arguments and variables.

use std::ffi::OsString;
use std::fmt;

use super::table::all_setting_rows;
use super::{Config, ConfigError, Flags, file};
use crate::ops::machine_resources::Machine;

/// The settings and secrets that a program has given to an embedded relay.
#[derive(Clone, Default)]
pub(crate) struct EmbeddedSettings {
    /// Keys and values, as in the configuration file. The last value of a key counts.
    pub(crate) values: Vec<(String, String)>,
    /// Secrets, under the names of the variables that the binary reads them from.
    pub(crate) secrets: Vec<(&'static str, String)>,
}

impl EmbeddedSettings {
    fn flags(&self) -> Result<Flags, ConfigError> {
        let known = self.values.iter().map(|(key, value)| match all_setting_rows().find(|row| row.flag == key) {
            Some(row) => Ok((row.flag, value.clone())),
            None => Err(ConfigError::new(file::unknown_setting_message(&key.escape_debug().to_string()))),
        });
        Ok(Flags { values: known.collect::<Result<_, _>>()?, ..Flags::default() })
    }

    pub(super) fn secret(&self, name: &str) -> Option<OsString> {
        self.secrets.iter().rfind(|(known, _)| *known == name).map(|(_, value)| value.into())
    }
}

/// Omits the secrets.
impl fmt::Debug for EmbeddedSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EmbeddedSettings").field("values", &self.values).finish_non_exhaustive()
    }
}

impl Config {
    /// Resolves the settings of an embedded relay. Ignores the process's arguments and variables, and does not raise
    /// its file descriptor limit.
    pub(crate) fn from_embedded_settings(given: EmbeddedSettings) -> Result<Self, ConfigError> {
        // An empty variable counts as unset, but an empty secret from a program must not turn authentication off.
        if let Some((name, _)) = given.secrets.iter().find(|(_, value)| value.is_empty()) {
            return Err(ConfigError::new(format!("{name} is empty; pass a value or leave it unset")));
        }
        let config = Self::resolve(&given.flags()?, &|name| given.secret(name), Machine::detect())?;
        Ok(Self { embedded: Some(given), ..config })
    }

    /// Returns whether another program hosts the relay. The relay then leaves the process's environment alone.
    pub(crate) const fn is_embedded(&self) -> bool {
        self.embedded.is_some()
    }
}
