//! Reads one setting: picks its source, parses its value and formats any error.
//!
//! An error is always one line of printable text, whatever the value contains.

pub(super) mod value;

use std::collections::HashMap;
use std::ffi::OsString;
use std::fmt;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::setting_scope::SettingScope;
use super::watched_files::{FileReader, LoadedFiles};
use crate::base::invisible_characters::name_if_invisible;
use crate::base::text_encoding;
use value::{parse_bytes, parse_duration, parse_integer, parse_switch};

/// An invalid setting. Displayed as one line, usually with its name, its value and the accepted values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ConfigError(String);

impl ConfigError {
    pub(crate) fn new(message: impl Into<String>) -> Self {
        Self(message.into())
    }

    /// Reports a problem with the file that a setting names.
    pub(super) fn unusable_file(setting: &Setting, problem: &dyn fmt::Display, accepted: &str) -> Self {
        Self(format!("{}: {problem}; accepted: {accepted}", setting.describe(&setting.value)))
    }

    fn invalid_value(setting: &Setting, accepted: &str) -> Self {
        Self(format!("{}; accepted: {accepted}", setting.describe(&without_url_secrets(&setting.value))))
    }

    /// Reports an error at a line of a file. Unprintable characters are escaped, but quotes are not.
    pub(super) fn at_line(path: &str, line: usize, problem: &str) -> Self {
        let problem = problem.escape_debug().to_string().replace("\\\"", "\"").replace("\\'", "'");
        Self(format!("{}:{line}: {problem}", path.escape_debug()))
    }

    /// Reports an invalid secret without showing its value.
    pub(super) fn invalid_secret(name: &str, problem: &str, accepted: &str) -> Self {
        Self(format!("{name} {problem}; accepted: {accepted}"))
    }
}

/// Replaces the credentials and parameters of a URL, which may be malformed, with `…`. Other text is unchanged.
pub(crate) fn without_url_secrets(text: &str) -> String {
    let has_password = text.rsplit_once('@').is_some_and(|(login, _)| login.contains(':'));
    let (scheme, rest) = match text.find("://") {
        Some(at) => text.split_at(at + "://".len()),
        // A missing scheme is the most common reason for a refusal.
        None if has_password || text.contains("token=") => ("", text),
        None => return text.to_owned(),
    };
    let (rest, parameters) = rest.find(['?', '#', '&', '=']).map_or((rest, ""), |at| rest.split_at(at));
    // A password can contain those characters, so a later `@` leaves no part that is certainly the host.
    if parameters.contains('@') {
        return format!("{scheme}…");
    }
    let rest = rest.rsplit_once('@').map_or_else(|| rest.to_owned(), |(_, host)| format!("…@{host}"));
    let parameters = parameters.get(..1).map(|separator| format!("{separator}…")).unwrap_or_default();
    format!("{scheme}{rest}{parameters}")
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for ConfigError {}

/// Where a setting's value comes from, in order of precedence.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Source {
    /// The command line.
    Flag,
    /// An environment variable.
    Environment,
    /// The configuration file.
    File,
    /// The setting is unset.
    Default,
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Flag => "flag",
            Self::Environment => "environment",
            Self::File => "file",
            Self::Default => "default",
        })
    }
}

/// A setting as the operator gave it.
#[derive(Debug, Clone)]
pub(super) struct Setting {
    /// `--port`, `AEP_PORT` or `relay.toml:12: port`.
    pub(super) name: String,
    pub(super) source: Source,
    /// The unparsed value. Invalid UTF-8 in a variable is replaced with U+FFFD.
    pub(super) value: String,
}

impl Setting {
    /// Returns the name and the `shown` value for an error. Quoting already writes a control character as an escape.
    fn describe(&self, shown: &str) -> String {
        match self.value.chars().filter(|character| !character.is_ascii_control()).find_map(name_if_invisible) {
            Some(invisible) => format!("{} is {shown:?}, which has {invisible}", self.name),
            None => format!("{} is {shown:?}", self.name),
        }
    }
}

/// Reads settings from flags, variables and fallback values.
pub(crate) struct Settings<'a> {
    flag: &'a dyn Fn(&str) -> Option<String>,
    variable: &'a dyn Fn(&str) -> Option<OsString>,
    fallback: HashMap<&'static str, Setting>,
    scope: SettingScope,
    files: FileReader,
    /// Whether the configuration file has `[auth.anonymous]`.
    pub(super) has_anonymous_clients: bool,
}

impl<'a> Settings<'a> {
    pub(super) fn new(
        flag: &'a dyn Fn(&str) -> Option<String>,
        variable: &'a dyn Fn(&str) -> Option<OsString>,
    ) -> Self {
        Self {
            flag,
            variable,
            fallback: HashMap::new(),
            scope: SettingScope::Server,
            files: FileReader::default(),
            has_anonymous_clients: false,
        }
    }

    pub(super) fn with_files(self, files: FileReader) -> Self {
        Self { files, ..self }
    }

    pub(super) fn loaded_files(&self) -> LoadedFiles {
        self.files.loaded_files(|flag| Some(self.find_by_precedence(flag)?.name))
    }

    pub(super) const fn scope(&self) -> SettingScope {
        self.scope
    }

    /// Treats every setting outside `scope` as unset.
    pub(super) fn with_scope(self, scope: SettingScope) -> Self {
        Self { scope, ..self }
    }

    /// Returns a view with the flags and file entries of every scope, but without environment variables.
    #[cfg(feature = "client")]
    pub(super) fn without_environment(&self) -> Self {
        Self::new(self.flag, &|_| None).with_fallback_values(self.fallback.clone())
    }

    /// Sets the values used when neither a flag nor a variable is given.
    pub(super) fn with_fallback_values(self, fallback: HashMap<&'static str, Setting>) -> Self {
        Self { fallback, ..self }
    }

    /// Returns the flag, or else the variable unless it is empty, or else the file entry.
    pub(super) fn find_by_precedence(&self, flag: &str) -> Option<Setting> {
        if !self.scope.includes(flag) {
            return None;
        }
        if let Some(value) = (self.flag)(flag) {
            return Some(Setting { name: format!("--{flag}"), source: Source::Flag, value });
        }
        let name = flag_to_variable(flag);
        match self.env_variable(&name) {
            Some(value) => {
                // Environment files and Kubernetes secrets often leave a line ending in the value.
                let value = value.to_string_lossy().trim_end_matches(['\r', '\n']).to_owned();
                Some(Setting { name, source: Source::Environment, value })
            }
            None => self.fallback.get(flag).cloned(),
        }
    }

    /// Returns the raw value of an `AEP_` variable, unless it is empty or out of scope.
    pub(super) fn env_variable(&self, name: &str) -> Option<OsString> {
        (self.variable)(name).filter(|value| !value.is_empty() && self.scope.includes(&variable_to_flag(name)))
    }

    /// Parses a setting, ignoring surrounding whitespace. `accepted` describes the valid values for the error.
    pub(super) fn parse_setting_with<T>(
        &self,
        flag: &str,
        accepted: &str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Result<Option<T>, ConfigError> {
        let Some(setting) = self.find_by_precedence(flag) else { return Ok(None) };
        parse(text_encoding::trim_bom_and_whitespace(&setting.value))
            .map(Some)
            .ok_or_else(|| ConfigError::invalid_value(&setting, accepted))
    }

    pub(super) fn read_switch(&self, flag: &str, default: bool) -> Result<bool, ConfigError> {
        Ok(self
            .parse_setting_with(flag, "on or off, true or false, yes or no, 1 or 0", parse_switch)?
            .unwrap_or(default))
    }

    /// Reads a setting that is one of two words. Returns whether it is `other` rather than `default`.
    pub(super) fn read_binary_choice(&self, flag: &str, default: &str, other: &str) -> Result<bool, ConfigError> {
        let parse = |text: &str| [default, other].into_iter().find(|word| word.eq_ignore_ascii_case(text));
        Ok(self.parse_setting_with(flag, &format!("{default} or {other}"), parse)? == Some(other))
    }

    pub(crate) fn read_path(&self, flag: &str) -> Result<Option<PathBuf>, ConfigError> {
        self.find_by_precedence(flag).map(|setting| self.parse_path(&setting)).transpose()
    }

    /// Parses a subcommand's argument like a setting that is a path. `name` is its name in an error.
    pub(crate) fn parse_path_argument(&self, name: &str, path: &Path) -> Result<PathBuf, ConfigError> {
        let value = path.to_string_lossy().into_owned();
        self.parse_path(&Setting { name: name.to_owned(), source: Source::Flag, value })
    }

    /// Parses a path and expands a leading `~`, which a shell leaves alone in files, in quotes and after `--flag=`.
    pub(super) fn parse_path(&self, setting: &Setting) -> Result<PathBuf, ConfigError> {
        let text = &setting.value;
        if text.is_empty() || text.contains(|c: char| c.is_control() || c == char::REPLACEMENT_CHARACTER) {
            return Err(ConfigError::invalid_value(setting, "a UTF-8 path without control characters"));
        }
        let path = PathBuf::from(text);
        // Earlier versions created a directory named `~`. Data stored there stays in use.
        if !text.starts_with('~') || path.exists() {
            return Ok(path);
        }
        let problem = match (path.strip_prefix("~"), (self.variable)("HOME").filter(|home| !home.is_empty())) {
            (Ok(rest), Some(home)) => return Ok(PathBuf::from(home).join(rest)),
            (Ok(_), None) => "~ cannot be expanded because HOME is not set",
            (Err(_), _) => "paths that start with ~USER are not supported",
        };
        Err(ConfigError::unusable_file(setting, &problem, "an absolute path"))
    }

    /// Reads and decodes the text file that a setting names.
    pub(super) fn read_file(&self, setting: &Setting, bytes_max: u64, accepted: &str) -> Result<String, ConfigError> {
        let text = text_encoding::decode(&self.read_file_bytes(setting, bytes_max, accepted)?);
        text.map_err(|error| ConfigError::unusable_file(setting, &error, accepted))
    }

    /// Reads the file that a setting names, and records it so that the relay can notice a change.
    pub(super) fn read_file_bytes(
        &self,
        setting: &Setting,
        bytes_max: u64,
        accepted: &str,
    ) -> Result<Vec<u8>, ConfigError> {
        let content = self.files.read(&setting.name, self.parse_path(setting)?, bytes_max);
        content.map_err(|error| ConfigError::unusable_file(setting, &error, accepted))
    }

    pub(super) fn read_port(&self, flag: &str, default: u16) -> Result<u16, ConfigError> {
        // Kubernetes sets `{SERVICE}_PORT=tcp://…` for each Service, and one may be named `aep`.
        let linked = |setting: Setting| setting.name == flag_to_variable(flag) && setting.value.starts_with("tcp://");
        let accepted = if self.find_by_precedence(flag).is_some_and(linked) {
            "0 to 65535 (0 takes any free port); Kubernetes sets AEP_PORT to a tcp:// URL when a Service is named aep; \
             set AEP_PORT yourself in the container's env, or set enableServiceLinks: false, or rename the Service"
        } else {
            "0 to 65535 (0 takes any free port)"
        };
        let port = self.parse_setting_with(flag, accepted, |text| u16::try_from(parse_integer(text)?).ok())?;
        Ok(port.unwrap_or(default))
    }

    pub(super) fn read_count(
        &self,
        flag: &str,
        default: usize,
        range: RangeInclusive<usize>,
    ) -> Result<usize, ConfigError> {
        let accepted = format!("a count from {} to {}", range.start(), range.end());
        let count =
            self.parse_setting_with(flag, &accepted, |text| parse_integer(text).filter(|n| range.contains(n)))?;
        Ok(count.unwrap_or(default))
    }

    /// Reads a size. `why` explains a minimum that depends on other settings, or is empty.
    pub(super) fn read_size(
        &self,
        flag: &str,
        default: usize,
        range: RangeInclusive<usize>,
        why: &str,
    ) -> Result<usize, ConfigError> {
        let why = if why.is_empty() { String::new() } else { format!(" ({why})") };
        let accepted = format!(
            "a size in bytes, from {}{why} to {}, optionally with a unit such as MiB or GB",
            range.start(),
            range.end()
        );
        let bytes = self.parse_setting_with(flag, &accepted, |text| parse_bytes(text).filter(|n| range.contains(n)))?;
        Ok(bytes.unwrap_or(default))
    }

    pub(super) fn read_duration(
        &self,
        flag: &str,
        default: Duration,
        [min, max]: [Duration; 2],
    ) -> Result<Duration, ConfigError> {
        let accepted = format!(
            "a duration in seconds, from {} to {}, optionally with a unit such as ms, s, m or h",
            min.as_secs_f64(),
            max.as_secs_f64()
        );
        let Some(setting) = self.find_by_precedence(flag) else { return Ok(default) };
        let time = parse_duration(text_encoding::trim_bom_and_whitespace(&setting.value))
            .map_err(|problem| ConfigError::invalid_value(&setting, &format!("{accepted}; {problem}")))?;
        time.filter(|time| (min..=max).contains(time)).ok_or_else(|| ConfigError::invalid_value(&setting, &accepted))
    }
}

/// `max-body` → `AEP_MAX_BODY`.
pub(super) fn flag_to_variable(flag: &str) -> String {
    format!("AEP_{}", flag.to_ascii_uppercase().replace('-', "_"))
}

/// `AEP_MAX_BODY` → `max-body`.
pub(super) fn variable_to_flag(variable: &str) -> String {
    variable.trim_start_matches("AEP_").to_ascii_lowercase().replace('_', "-")
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn a_config_error_is_one_printable_line(value in any::<String>()) {
            let given = |_: &str| Some(value.clone());
            let settings = Settings::new(&given, &|_| None);
            let refused = settings.parse_setting_with::<()>("x", "nothing", |_| None).unwrap_err();
            prop_assert!(refused.to_string().chars().all(|c| !c.is_control()));
        }
    }
}
