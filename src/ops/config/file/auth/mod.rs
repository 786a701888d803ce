//! Reads the `[auth]` table and the files that it names. Grants are converted to JSON and validated later.

mod jwt;

use std::collections::{BTreeMap, BTreeSet};

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::LineIndex;
use crate::base::invisible_characters::with_invisible_character;
use crate::base::text_encoding;
use crate::ops::auth::{Token, hash_token};
use crate::ops::auth_settings::{ANONYMOUS, AuthSettings, NamedToken, PrincipalLimits};
use crate::ops::config::setting::value::{parse_bytes, parse_integer};
use crate::ops::config::setting::{ConfigError, Setting, Settings, Source};
use crate::ops::config::unit_warnings::byte_rate_problem;
use crate::wire::json;

/// Large enough for a bundle of all public CAs.
const FILE_BYTES_MAX: u64 = 1 << 20;
const TOKEN_KEYS: &[&str] = &["name", "file", "grants", "publish", "read", "command", "erase", "inspect", "tenant"];
const LIMIT_KEYS: &[&str] = &["principal", "rate", "byte-rate", "read-rate", "connections", "backpressure"];

type TomlNode<'a> = Spanned<DeValue<'a>>;

struct AuthReader<'a> {
    settings: &'a Settings<'a>,
    path: &'a str,
    text: &'a str,
    lines: LineIndex,
}

/// Reads `[auth]` from the text of the configuration file, if it has that table.
pub(super) fn read_auth_table(
    settings: &Settings<'_>,
    path: &str,
    text: &str,
) -> Result<Option<AuthSettings>, ConfigError> {
    let file = DeTable::parse(text).map_err(|error| ConfigError::new(error.message()))?;
    let Some(auth) = file.get_ref().get("auth") else { return Ok(None) };
    let reader = AuthReader { settings, path, text, lines: LineIndex::new(text) };
    let table = reader.read_table(auth, "[auth]", &["token", "jwt", "anonymous", "limit"])?;
    let tokens = reader
        .read_list(table.get("token"), "auth.token must be an array of tables; start each entry with [[auth.token]]")?;
    let mut unit_warnings = Vec::new();
    Ok(Some(AuthSettings {
        tokens: tokens.iter().map(|token| reader.read_token(token)).collect::<Result<_, _>>()?,
        issuers: table.get("jwt").map(|jwt| reader.read_issuers(jwt)).transpose()?.unwrap_or_default(),
        anonymous: table.get("anonymous").map(|anonymous| reader.read_anonymous(anonymous)).transpose()?,
        limits: reader.read_limits(table.get("limit"), &mut unit_warnings)?,
        unit_warnings,
    }))
}

impl AuthReader<'_> {
    fn read_token(&self, node: &TomlNode<'_>) -> Result<NamedToken, ConfigError> {
        let mut inline = self.read_table(node, "[[auth.token]]", TOKEN_KEYS)?.clone();
        let name = self.read_string(node, "name")?;
        let token = self.read_file(node, "file")?;
        if Token::parse(token.as_bytes()).is_none() {
            let problem = with_invisible_character("the token file is invalid", &token, None);
            return Err(self.error_at(node, &format!("{problem}; expected {}", Token::ACCEPTED)));
        }
        inline.remove("name");
        inline.remove("file");
        let grants = match inline.remove("grants") {
            None => grants_json(&DeValue::Table(inline)),
            Some(grants) if inline.is_empty() => grants_json(grants.get_ref()),
            Some(grants) => {
                return Err(self.error_at(
                    &grants,
                    "this token's permissions are given twice; use either the grants key or separate keys such as \
                     read and publish",
                ));
            }
        };
        Ok(NamedToken { name, hash: hash_token(token.as_bytes()), grants })
    }

    /// Returns the `read` list of `[auth.anonymous]` as JSON.
    fn read_anonymous(&self, node: &TomlNode<'_>) -> Result<String, ConfigError> {
        const RULE: &str = "[auth.anonymous] needs a list of the sessions or prefixes that are public, such as \
                            read = [{ filter = { session = \"public/*\" } }]";
        match self.read_table(node, "[auth.anonymous]", &["read"])?.get("read") {
            Some(read) if !self.read_list(Some(read), RULE)?.is_empty() => Ok(to_json(read.get_ref())),
            _ => Err(self.error_at(node, RULE)),
        }
    }

    /// Reads the `[[auth.limit]]` entries.
    fn read_limits(
        &self,
        node: Option<&TomlNode<'_>>,
        warnings: &mut Vec<String>,
    ) -> Result<BTreeMap<String, PrincipalLimits>, ConfigError> {
        let text_of =
            |node: &TomlNode<'_>| node.get_ref().as_str().map_or_else(|| to_json(node.get_ref()), str::to_owned);

        let mut limits = BTreeMap::new();
        for entry in
            self.read_list(node, "auth.limit must be an array of tables; start each entry with [[auth.limit]]")?
        {
            let table = self.read_table(entry, "[[auth.limit]]", LIMIT_KEYS)?;
            let limit = |key: &str, unit: &str, parse: fn(&str) -> Option<usize>, max: usize| {
                let read = |node: &TomlNode<'_>| {
                    let problem = || self.error_at(node, &format!("{key} must be from 1 to {max} {unit}"));
                    parse(&text_of(node)).filter(|limit| (1..=max).contains(limit)).ok_or_else(problem)
                };
                table.get(key).map(read).transpose()
            };

            let events = limit("rate", "events per second", parse_integer, PrincipalLimits::EVENTS_MAX)?;
            let bytes = limit("byte-rate", "bytes per second", parse_bytes, PrincipalLimits::BYTES_MAX)?;
            let read_bytes = limit("read-rate", "bytes per second", parse_bytes, PrincipalLimits::BYTES_MAX)?;
            let connections =
                limit("connections", "streams and WebSockets", parse_integer, PrincipalLimits::EVENTS_MAX)?;
            let switch = |node: &TomlNode<'_>| {
                node.get_ref().as_bool().ok_or_else(|| self.error_at(node, "backpressure must be true or false"))
            };
            let backpressure = table.get("backpressure").map(switch).transpose()?;
            let principal = self.read_string(entry, "principal")?;
            if principal == ANONYMOUS && backpressure == Some(true) {
                return Err(self.error_at(entry, "anonymous clients may not slow publishers; remove backpressure"));
            }

            for key in ["byte-rate", "read-rate"] {
                if let Some(rate) = table.get(key).map(text_of)
                    && let Some(problem) = byte_rate_problem(&rate)
                {
                    let rate = rate.escape_debug();
                    warnings.push(format!("the {key} of auth.limit {principal:?} is {rate}, {problem}"));
                }
            }

            let entry_limits = PrincipalLimits { events, bytes, read_bytes, connections, backpressure };
            if limits.insert(principal, entry_limits).is_some() {
                return Err(self.error_at(entry, "another [[auth.limit]] entry has the same principal; merge the two"));
            }
        }
        Ok(limits)
    }

    fn read_table<'n, 't>(
        &self,
        node: &'n TomlNode<'t>,
        name: &str,
        keys: &[&str],
    ) -> Result<&'n DeTable<'t>, ConfigError> {
        let table = node
            .get_ref()
            .as_table()
            .ok_or_else(|| self.error_at(node, &format!("expected a TOML table with the header {name}")))?;
        let Some((key, value)) = table.iter().find(|(key, _)| !keys.contains(&&**key.get_ref())) else {
            return Ok(table);
        };
        let hint = "general settings must come before the file's first [table] header";
        Err(self.error_at(
            value,
            &format!("unknown key {} in {name}; accepted: {}; {hint}", key.get_ref(), keys.join(", ")),
        ))
    }

    fn read_list<'n, 't>(&self, node: Option<&'n TomlNode<'t>>, rule: &str) -> Result<&'n [TomlNode<'t>], ConfigError> {
        let Some(node) = node else { return Ok(&[]) };
        node.get_ref().as_array().map(|items| &**items).ok_or_else(|| self.error_at(node, rule))
    }

    fn read_strings(&self, table: &DeTable<'_>, key: &str) -> Result<BTreeSet<String>, ConfigError> {
        let rule = format!("{key} must be a list of strings");
        let string =
            |item: &TomlNode<'_>| item.get_ref().as_str().map(str::to_owned).ok_or_else(|| self.error_at(item, &rule));
        self.read_list(table.get(key), &rule)?.iter().map(string).collect()
    }

    fn read_string(&self, table: &TomlNode<'_>, key: &str) -> Result<String, ConfigError> {
        let node = table.get_ref().get(key);
        let text = node.and_then(|node| node.get_ref().as_str()).filter(|text| !text.is_empty());
        text.map(str::to_owned)
            .ok_or_else(|| self.error_at(node.unwrap_or(table), &format!("{key} must be set to a non-empty string")))
    }

    /// Returns the trimmed content of the file that `key` names. Its line endings stay, because a secret may have some.
    fn read_file(&self, table: &TomlNode<'_>, key: &str) -> Result<String, ConfigError> {
        const ACCEPTED: &str = "the path of a text file, at most 1 MiB";
        let setting = self.read_setting(table, key)?;
        let bytes = self.settings.read_file_bytes(&setting, FILE_BYTES_MAX, ACCEPTED)?;
        let content = text_encoding::decode_verbatim(&bytes)
            .map_err(|error| ConfigError::unusable_file(&setting, &error, ACCEPTED))?;
        Ok(text_encoding::trim_bom_and_whitespace(&content).to_owned())
    }

    fn read_setting(&self, table: &TomlNode<'_>, key: &str) -> Result<Setting, ConfigError> {
        Ok(Setting {
            name: ConfigError::at_line(self.path, self.lines.line_number_at(table.span().start), key).to_string(),
            source: Source::File,
            value: self.read_string(table, key)?,
        })
    }

    fn error_at(&self, node: &TomlNode<'_>, problem: &str) -> ConfigError {
        let at = node.span().start;
        let problem = with_invisible_character(problem, self.text, Some(at));
        ConfigError::at_line(self.path, self.lines.line_number_at(at), &problem)
    }
}

/// Returns grants as JSON. They are written as a TOML table, or as a string that already holds JSON.
fn grants_json(grants: &DeValue<'_>) -> String {
    grants.as_str().map_or_else(|| to_json(grants), str::to_owned)
}

fn to_json(value: &DeValue<'_>) -> String {
    let quoted = |text: &str| String::from_utf8_lossy(&json::quoted(text)).into_owned();
    match value {
        DeValue::String(text) => quoted(text),
        DeValue::Integer(number) => number.to_string(),
        DeValue::Float(number) => number.to_string(),
        DeValue::Boolean(value) => value.to_string(),
        // No grant accepts a date or null.
        DeValue::Datetime(_) => "null".to_owned(),
        DeValue::Array(items) => {
            format!("[{}]", items.iter().map(|item| to_json(item.get_ref())).collect::<Vec<_>>().join(","))
        }
        DeValue::Table(table) => {
            let members =
                table.iter().map(|(key, value)| format!("{}:{}", quoted(key.get_ref()), to_json(value.get_ref())));
            format!("{{{}}}", members.collect::<Vec<_>>().join(","))
        }
    }
}
