//! Reads the issuers of JWTs: one `[auth.jwt]` table, or several `[[auth.jwt]]` entries.

use std::collections::BTreeMap;
use std::sync::Arc;

use toml::de::{DeTable, DeValue};

use super::{AuthReader, TomlNode, grants_json};
use crate::ops::auth_settings::{
    ClaimCondition, ClaimRule, ClaimSettings, JwtSettings, KeyLocation, KeySource, RemoteKeys, find_claim_placeholders,
    is_https_or_loopback, parse_bearer_token_file,
};
use crate::ops::config::setting::ConfigError;
use crate::ops::tls::parse_certificates;

const JWT_KEYS: &[&str] = &[
    "issuer",
    "audience",
    "require",
    "rule",
    "separators",
    "grants-claim",
    "default-grants",
    "jwks-url",
    "jwks-file",
    "public-key-file",
    "secret-file",
    "ca-file",
    "proxy",
    "bearer-token-file",
    "revoked-subs",
    "revoked-jtis",
    "devices",
    "account-prefix",
];
const KEY_SOURCES: [&str; 4] = ["jwks-url", "jwks-file", "public-key-file", "secret-file"];
const FETCH_OPTIONS: [&str; 3] = ["ca-file", "proxy", "bearer-token-file"];
const URL_RULE: &str = "must use https://, or http:// with localhost, 127.0.0.1 or [::1], and a port of up to 65535";
const SHARED_ACCOUNTS: &str = "two issuers with devices = true have the same account-prefix, so their users would \
    share accounts; leave the issuer whose users already have accounts unchanged, and give the other one a prefix, \
    such as account-prefix = \"partner:\"";

impl AuthReader<'_> {
    pub(super) fn read_issuers(&self, node: &TomlNode<'_>) -> Result<Vec<Arc<JwtSettings>>, ConfigError> {
        let Some(entries) = node.get_ref().as_array() else {
            return Ok(vec![Arc::new(self.read_issuer(node, false)?)]);
        };
        let mut issuers = Vec::<Arc<JwtSettings>>::new();
        for entry in entries.iter() {
            let new = self.read_issuer(entry, true)?;
            if issuers.iter().any(|old| old.issuer_names().any(|name| new.issuer_names().any(|other| other == name))) {
                return Err(
                    self.error_at(entry, "another [[auth.jwt]] entry has the same issuer; merge the two entries")
                );
            }
            if new.account_prefix.is_some() && issuers.iter().any(|old| old.account_prefix == new.account_prefix) {
                return Err(self.error_at(entry, SHARED_ACCOUNTS));
            }
            issuers.push(Arc::new(new));
        }
        Ok(issuers)
    }

    /// Reads one issuer. If it is an entry of a list, its principals' names include the issuer.
    fn read_issuer(&self, node: &TomlNode<'_>, is_listed: bool) -> Result<JwtSettings, ConfigError> {
        let table = self.read_table(node, "[auth.jwt]", JWT_KEYS)?;
        let mut aliases = self.read_required_strings(node, "issuer", "a non-empty string or a list of them")?;
        let issuer = aliases.remove(0);
        let switch = |on: &TomlNode<'_>| {
            on.get_ref().as_bool().ok_or_else(|| self.error_at(on, "devices must be true or false"))
        };
        let account_prefix = self.read_optional_key(node, "account-prefix", Self::read_string)?.unwrap_or_default();
        if account_prefix.len() > 128 || account_prefix.contains(char::is_control) {
            return Err(self.error_at(node, "account-prefix must have at most 128 bytes and no control characters"));
        }
        Ok(JwtSettings {
            keys: self.read_key_source(node, table, &issuer)?,
            claims: self.read_claim_settings(node, table)?,
            revoked_subjects: self.read_strings(table, "revoked-subs")?,
            revoked_ids: self.read_strings(table, "revoked-jtis")?,
            principal_prefix: if is_listed { format!("jwt:{issuer}#") } else { "jwt:".to_owned() },
            account_prefix: table.get("devices").map_or(Ok(false), switch)?.then_some(account_prefix),
            issuer,
            aliases,
        })
    }

    fn read_key_source(
        &self,
        node: &TomlNode<'_>,
        table: &DeTable<'_>,
        issuer: &str,
    ) -> Result<KeySource, ConfigError> {
        let choice = KEY_SOURCES.join(", ");
        let given: Vec<_> = KEY_SOURCES.into_iter().filter(|key| table.contains_key(*key)).collect();
        let location = match given[..] {
            [] if is_https_or_loopback(issuer) => KeyLocation::Discovery(issuer.to_owned()),
            [] => {
                let problem = format!("for OpenID discovery, issuer {URL_RULE}; otherwise set exactly one of {choice}");
                return Err(self.error_at(node, &problem));
            }
            ["jwks-url"] => match self.read_string(node, "jwks-url")? {
                url if is_https_or_loopback(&url) => KeyLocation::Url(url),
                _ => return Err(self.error_at(node, &format!("jwks-url {URL_RULE}"))),
            },
            [key] => {
                if let Some(option) = FETCH_OPTIONS.into_iter().find(|option| table.contains_key(*option)) {
                    return Err(
                        self.error_at(node, &format!("{option} is for fetching keys; remove it, or remove {key}"))
                    );
                }
                let text = self.read_file(node, key)?;
                return Ok(match key {
                    "jwks-file" => KeySource::KeySet(text),
                    "public-key-file" => KeySource::PublicKeys(text),
                    _ => KeySource::Secret(text),
                });
            }
            _ => return Err(self.error_at(node, &format!("set exactly one of {choice}, or none for OpenID discovery"))),
        };

        let roots =
            self.read_optional_key(node, "ca-file", Self::read_file)?.map(|text| parse_certificates(&text)).transpose();
        if let Some(content) = self.read_optional_key(node, "bearer-token-file", Self::read_file)? {
            parse_bearer_token_file(&content).map_err(|problem| self.error_at(node, &problem))?;
        }
        let bearer_file = self.read_optional_key(node, "bearer-token-file", Self::read_setting)?;

        Ok(KeySource::Remote(Arc::new(RemoteKeys {
            location,
            roots: roots.map_err(|problem| self.error_at(node, &format!("ca-file: {problem}")))?,
            proxy: self.read_optional_key(node, "proxy", Self::read_string)?,
            bearer_file: bearer_file.map(|setting| self.settings.parse_path(&setting)).transpose()?,
        })))
    }

    fn read_claim_settings(&self, node: &TomlNode<'_>, table: &DeTable<'_>) -> Result<ClaimSettings, ConfigError> {
        let is_off = |key: &str| table.get(key).and_then(|value| value.get_ref().as_bool()) == Some(false);
        let (audiences, is_audience_optional) = self.read_audiences(node)?;
        let grants_claim = if is_off("grants-claim") {
            None
        } else {
            Some(self.read_optional_key(node, "grants-claim", Self::read_string)?.unwrap_or_else(|| "aep".to_owned()))
        };
        let rules = self
            .read_list(table.get("rule"), "rule must be an array of tables; start each entry with [[auth.jwt.rule]]")?;
        Ok(ClaimSettings {
            audiences,
            is_audience_optional,
            separators: self.read_separators(table)?,
            require: self.read_conditions(table, "require")?,
            grants_claim,
            default_grants: table
                .get("default-grants")
                .map_or_else(|| "{}".to_owned(), |grants| grants_json(grants.get_ref())),
            rules: rules.iter().map(|rule| self.read_rule(rule)).collect::<Result<_, _>>()?,
        })
    }

    /// Returns the accepted values of `aud`, and whether `false` is among them.
    fn read_audiences(&self, table: &TomlNode<'_>) -> Result<(Vec<String>, bool), ConfigError> {
        const RULE: &str = "audience must be set to a non-empty string, to false if the tokens have no aud, or to a \
                            list of them";
        let node = table.get_ref().get("audience");
        let audience = |item: &DeValue<'_>| {
            if item.as_bool() == Some(false) { Some(None) } else { non_empty_string(item).map(Some) }
        };
        let all = node.and_then(|node| convert_one_or_more(node, audience));
        let all = all.ok_or_else(|| self.error_at(node.unwrap_or(table), RULE))?;
        Ok((all.iter().flatten().cloned().collect(), all.contains(&None)))
    }

    fn read_separators(&self, table: &DeTable<'_>) -> Result<BTreeMap<String, String>, ConfigError> {
        const RULE: &str =
            "separators must be a table, such as { groups = \",\" }, that gives each claim a non-empty string";
        let separator = |(claim, node)| {
            Ok((claim, non_empty_string(TomlNode::get_ref(node)).ok_or_else(|| self.error_at(node, RULE))?))
        };
        self.read_claim_table(table, "separators", RULE)?.into_iter().map(separator).collect()
    }

    fn read_rule(&self, node: &TomlNode<'_>) -> Result<ClaimRule, ConfigError> {
        let table = self.read_table(node, "[[auth.jwt.rule]]", &["when", "grants"])?;
        let grants = table.get("grants").ok_or_else(|| self.error_at(node, "a rule must have grants"))?;
        Ok(ClaimRule { when: self.read_conditions(table, "when")?, grants: grants_json(grants.get_ref()) })
    }

    /// Reads a table whose keys name claims, sorted by claim. The keys of nested tables are joined with dots.
    fn read_claim_table<'n, 't>(
        &self,
        table: &'n DeTable<'t>,
        key: &str,
        rule: &str,
    ) -> Result<Vec<(String, &'n TomlNode<'t>)>, ConfigError> {
        let Some(node) = table.get(key) else { return Ok(Vec::new()) };
        let claims = node.get_ref().as_table().ok_or_else(|| self.error_at(node, rule))?;
        let mut pending: Vec<_> = claims.iter().map(|(name, value)| (name.get_ref().to_string(), value)).collect();
        let mut entries = Vec::new();
        while let Some((claim, value)) = pending.pop() {
            if let Some(nested) = value.get_ref().as_table().filter(|nested| !nested.is_empty()) {
                pending.extend(nested.iter().map(|(name, value)| (format!("{claim}.{}", name.get_ref()), value)));
            } else {
                entries.push((self.read_text_without_placeholders(value, key, &claim)?, value));
            }
        }
        entries.sort_by(|(a, _), (b, _)| a.cmp(b));
        Ok(entries)
    }

    /// Returns text in which no claim is inserted. `{NAME}` is an error, and `{{NAME}}` stands for that literal text.
    fn read_text_without_placeholders(
        &self,
        node: &TomlNode<'_>,
        key: &str,
        text: &str,
    ) -> Result<String, ConfigError> {
        let mut literal = String::new();
        let mut rest = text;
        for found in find_claim_placeholders(text) {
            let escaped = rest
                .split_once(found)
                .and_then(|(before, after)| before.strip_suffix('{').zip(after.strip_prefix('}')));
            let Some((before, after)) = escaped else {
                let problem = format!(
                    "{key} contains {found}, but claims are inserted only into grants; write {{{found}}} if you mean \
                     that literal text"
                );
                return Err(self.error_at(node, &problem));
            };
            literal.extend([before, found]);
            rest = after;
        }
        Ok(literal + rest)
    }

    /// Reads a table of claims and their required values.
    fn read_conditions(&self, table: &DeTable<'_>, key: &str) -> Result<Vec<ClaimCondition>, ConfigError> {
        let rule = format!(
            "{key} must be a table, such as {{ groups = \"admins\" }}, that gives each claim a non-empty string, an \
             integer, true, false, or a non-empty list of them"
        );
        let mut conditions = Vec::new();
        for (claim, value) in self.read_claim_table(table, key, &rule)? {
            let values = convert_one_or_more(value, |item| match item {
                DeValue::Integer(number) => {
                    i128::from_str_radix(number.as_str(), number.radix()).ok().map(|number| number.to_string())
                }
                DeValue::Boolean(value) => Some(value.to_string()),
                other => non_empty_string(other),
            });
            let values = values.ok_or_else(|| self.error_at(value, &rule))?;
            let values = values
                .iter()
                .map(|text| self.read_text_without_placeholders(value, key, text))
                .collect::<Result<_, _>>()?;
            conditions.push(ClaimCondition { claim, values });
        }
        Ok(conditions)
    }

    /// Reads a required string or list of strings. The result is not empty.
    fn read_required_strings(
        &self,
        table: &TomlNode<'_>,
        key: &str,
        accepted: &str,
    ) -> Result<Vec<String>, ConfigError> {
        let node = table.get_ref().get(key);
        node.and_then(|node| convert_one_or_more(node, non_empty_string))
            .ok_or_else(|| self.error_at(node.unwrap_or(table), &format!("{key} must be set to {accepted}")))
    }

    fn read_optional_key<T>(
        &self,
        table: &TomlNode<'_>,
        key: &str,
        read: impl FnOnce(&Self, &TomlNode<'_>, &str) -> Result<T, ConfigError>,
    ) -> Result<Option<T>, ConfigError> {
        table.get_ref().get(key).map(|_| read(self, table, key)).transpose()
    }
}

/// Converts a value, or each item of a non-empty array.
fn convert_one_or_more<T>(node: &TomlNode<'_>, convert: impl Fn(&DeValue<'_>) -> Option<T>) -> Option<Vec<T>> {
    let items = node.get_ref().as_array().map_or(std::slice::from_ref(node), |items| &**items);
    items.iter().map(|item| convert(item.get_ref())).collect::<Option<Vec<_>>>().filter(|values| !values.is_empty())
}

fn non_empty_string(value: &DeValue<'_>) -> Option<String> {
    value.as_str().filter(|text| !text.is_empty()).map(str::to_owned)
}
