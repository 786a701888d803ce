//! Reads the TOML configuration file, whose keys are the flag names.
//!
//! The only table is `[auth]` (`file/auth/mod.rs`). Values are converted to text and parsed like flags. Unknown and
//! repeated keys are errors. These errors give the file and line but not the value, which could be a misplaced secret.

mod auth;

use std::collections::HashMap;

use toml::Spanned;
use toml::de::{DeString, DeTable, DeValue};

use super::setting::{ConfigError, Setting, Settings, Source, variable_to_flag};
use super::table::{SettingRow, ValueType, all_setting_rows};
use super::unknown_variables::closest_setting_name;
use crate::base::invisible_characters::{InvisibleCharacter, with_invisible_character};
use crate::ops::auth_settings::AuthSettings;

const FILE_BYTES_MAX: u64 = 1 << 20;

const SYNTAX_HINT: &str =
    "write each setting once as name = value, and put the value in quotes unless it is a plain number, true or false";

/// Reads the file that the `config` setting names. Returns no entries if it names none.
pub(super) fn read_config_file(
    settings: &Settings<'_>,
) -> Result<(HashMap<&'static str, Setting>, Option<AuthSettings>), ConfigError> {
    let Some(file) = settings.find_by_precedence("config") else { return Ok((HashMap::new(), None)) };
    let text = settings.read_file(&file, FILE_BYTES_MAX, "the path of a TOML file, at most 1 MiB")?;
    let entries = parse_top_level_keys(&file.value, &text)?;
    Ok((
        entries,
        if settings.scope().includes("auth") { auth::read_auth_table(settings, &file.value, &text)? } else { None },
    ))
}

/// Parses the top-level keys. `path` is used only in messages.
fn parse_top_level_keys(path: &str, text: &str) -> Result<HashMap<&'static str, Setting>, ConfigError> {
    let lines = LineIndex::new(text);
    let line_at = |at: usize| lines.line_number_at(at);
    let refusal =
        |at, problem: &str| ConfigError::at_line(path, line_at(at), &with_invisible_character(problem, text, Some(at)));

    let table = DeTable::parse(text)
        .map_err(|error| {
            let at = error.span().map_or(0, |span| span.start);
            // The parser takes such a character for a part of the value, and would advise quoting it.
            let problem = match InvisibleCharacter::find(text, Some(at)) {
                Some(found) => format!("{found}; delete it, or replace it with a plain space"),
                None => format!("{}; {SYNTAX_HINT}", error.message()),
            };
            ConfigError::at_line(path, line_at(at), &format!("invalid TOML: {problem}"))
        })?
        .into_inner();
    let mut entries: Vec<_> = table.into_iter().filter(|(key, _)| key.get_ref() != "auth").collect();
    entries.sort_unstable_by_key(|(key, _)| key.span().start);

    let setting = |(key, value): (Spanned<DeString<'_>>, Spanned<DeValue<'_>>)| {
        let at = key.span().start;
        let key = key.into_inner();
        let row = file_setting_rows()
            .find(|row| row.flag == key)
            .ok_or_else(|| refusal(at, &unknown_setting_message(&key)))?;
        let value = to_flag_value(row, value)
            .map_err(|kind| refusal(at, &format!("{key} is {kind}; accepted: a string, a number, or true or false")))?;
        let name = format!("{}:{}: {key}", path.escape_debug(), line_at(at));
        Ok((row.flag, Setting { name, source: Source::File, value }))
    };
    entries.into_iter().map(setting).collect()
}

/// Returns the settings that a file may set: all but `config`.
fn file_setting_rows() -> impl Iterator<Item = &'static SettingRow> {
    all_setting_rows().filter(|row| row.flag != "config")
}

pub(super) fn unknown_setting_message(name: &str) -> String {
    let flag = variable_to_flag(name);
    // A secret belongs in a separate file, because configuration files get shared.
    let secret = file_setting_rows().find(|row| row.flag.strip_suffix("-file") == Some(&flag)).map(|row| row.flag);
    match secret.or_else(|| closest_setting_name(&flag, file_setting_rows().map(|row| row.flag))) {
        Some(meant) => format!("unknown setting {name}; did you mean {meant}?"),
        None => format!("unknown setting {name}; see aep-relay --help for the names"),
    }
}

/// Converts a value to flag syntax. The error names the unsupported TOML type.
fn to_flag_value(row: &SettingRow, value: Spanned<DeValue<'_>>) -> Result<String, &'static str> {
    Ok(match value.into_inner() {
        DeValue::String(text) => text.into_owned(),
        DeValue::Integer(number) => number.to_string(),
        DeValue::Float(number) => number.to_string(),
        DeValue::Boolean(is_on) if row.value_type() == ValueType::Switch => if is_on { "on" } else { "off" }.to_owned(),
        DeValue::Boolean(value) => value.to_string(),
        DeValue::Datetime(_) => return Err("a date or time"),
        DeValue::Array(items) if row.value_type().is_list() => {
            let items: Option<Vec<&str>> = items.iter().map(|item| item.get_ref().as_str()).collect();
            items.ok_or("an array with an item that is not a string")?.join(",")
        }
        DeValue::Array(_) => return Err("an array"),
        DeValue::Table(_) => return Err("a table"),
    })
}

#[cfg(test)]
thread_local! {
    /// The bytes that this thread has searched for line breaks, by which tests measure work.
    pub(super) static SEARCHED_BYTES: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// The offsets of a text's line breaks, which find an offset's line without counting from the start each time.
struct LineIndex(Vec<usize>);

impl LineIndex {
    fn new(text: &str) -> Self {
        #[cfg(test)]
        SEARCHED_BYTES.set(SEARCHED_BYTES.get() + text.len());
        Self(text.match_indices('\n').map(|(offset, _)| offset).collect())
    }

    /// Returns the number of the line that contains `offset`. The first line has number 1.
    fn line_number_at(&self, offset: usize) -> usize {
        self.0.partition_point(|line_break| *line_break < offset) + 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_error_message(text: &str) -> String {
        parse_top_level_keys("relay.toml", text).err().map(|error| error.to_string()).unwrap_or_default()
    }

    #[test]
    fn values_are_converted_to_flag_syntax() {
        let text = "# a comment\nmax-body = \"16MiB\"\nbuffer = 10_000\nhead-time = 0.25\n\nmetrics = false\n";
        let file = parse_top_level_keys("relay.toml", text).unwrap();
        for (flag, line, value) in
            [("max-body", 2, "16MiB"), ("buffer", 3, "10000"), ("head-time", 4, "0.25"), ("metrics", 6, "off")]
        {
            let setting = &file[flag];
            assert_eq!((&*setting.name, &*setting.value), (&*format!("relay.toml:{line}: {flag}"), value));
        }
        assert_eq!(file.len(), 4);
    }

    #[test]
    fn every_list_may_be_an_array() {
        for flag in ["origins", "hosts", "admin-hosts", "trusted-proxies", "cluster-url"] {
            let file = parse_top_level_keys("relay.toml", &format!("{flag} = ['a', 'b']")).unwrap();
            assert_eq!(file[flag].value, "a,b");
        }
    }

    #[test]
    fn an_invalid_entry_is_reported_with_its_line_but_not_its_value() {
        for (text, line) in [
            ("\n\nmax-conections = 5", "relay.toml:3: unknown setting max-conections; did you mean max-connections?"),
            ("token = \"hunter2\"", "relay.toml:1: unknown setting token; did you mean token-file?"),
            ("colour = \"red\"\nprot = 1", "relay.toml:1: unknown setting colour; see aep-relay --help for the names"),
            ("config = \"other.toml\"", "relay.toml:1: unknown setting config; see aep-relay --help for the names"),
            ("port = [1]", "relay.toml:1: port is an array; accepted: a string, a number, or true or false"),
            ("[port]\na = 1", "relay.toml:1: port is a table; accepted: a string, a number, or true or false"),
            (
                "port = 1979-05-27",
                "relay.toml:1: port is a date or time; accepted: a string, a number, or true or false",
            ),
            ("port = 1\nbuffer = 1\nport = 2", &format!("relay.toml:3: invalid TOML: duplicate key; {SYNTAX_HINT}")),
        ] {
            assert_eq!(parse_error_message(text), line);
        }
        let line = parse_error_message("port = 1\ntoken-file = hunter2");
        assert!(line.starts_with("relay.toml:2: ") && !line.contains("hunter2"), "{line}");
        assert_eq!(parse_error_message("\"a\\nb\" = 1").lines().count(), 1);
    }

    #[test]
    fn a_line_break_belongs_to_the_line_that_it_ends() {
        let lines = LineIndex::new("a\n\nb\r\n");
        assert_eq!([0, 1, 2, 3, 4, 5, 6, 99].map(|offset| lines.line_number_at(offset)), [1, 1, 2, 3, 3, 3, 4, 4]);
    }
}
