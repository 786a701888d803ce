//! The settings for scoped tokens and per-client limits, as plain data. The `auth` module interprets them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use rustls::pki_types::CertificateDer;

use super::auth::TokenHash;
use super::relay_url::has_invalid_port;
use super::trusted_proxies::TrustedProxies;
use crate::base::invisible_characters::with_invisible_character;
use crate::base::text_encoding;

/// The principal of the clients that `[auth.anonymous]` admits. No token or JWT can have this name.
pub(crate) const ANONYMOUS: &str = "anonymous";

/// The `[auth]` table of the configuration file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AuthSettings {
    pub(crate) tokens: Vec<NamedToken>,
    pub(crate) issuers: Vec<Arc<JwtSettings>>,
    /// The `read` grant of clients without a token, as JSON text.
    pub(crate) anonymous: Option<String>,
    /// The `[[auth.limit]]` entries, by their `principal`.
    pub(crate) limits: BTreeMap<String, PrincipalLimits>,
    /// Warnings about the units of those limits.
    pub(crate) unit_warnings: Vec<String>,
}

impl AuthSettings {
    /// Returns warnings about settings that are valid, but probably mistakes.
    pub(crate) fn warnings(&self) -> impl Iterator<Item = String> {
        let limit_warnings = self.unused_limit_warnings().chain(self.unit_warnings.iter().cloned());
        self.unrestricted_issuer_warnings().chain(self.literal_placeholder_warnings()).chain(limit_warnings)
    }

    /// Returns a warning for each limit that matches no configured principal and no subject of a configured issuer.
    fn unused_limit_warnings(&self) -> impl Iterator<Item = String> {
        let tokens = self.tokens.iter().map(|token| format!("token:{}", token.name));
        let names: BTreeSet<String> = tokens.chain(self.anonymous.as_ref().map(|_| ANONYMOUS.to_owned())).collect();
        self.limits.keys().filter_map(move |name| {
            let prefix = shared_limit_prefix(name);
            let has_prefix = |text: &String| prefix.is_some_and(|prefix| text.starts_with(prefix));
            let mut issuers = self.issuers.iter().map(|issuer| &issuer.principal_prefix);
            let problem = if names.contains(name) || (prefix.is_some() && names.iter().any(has_prefix)) {
                return None;
            } else if prefix.unwrap_or(name).contains('*') {
                "has a * that matches only itself; a * is a wildcard only at the end"
            } else if issuers.any(|subjects| name.starts_with(subjects) || has_prefix(subjects)) {
                return None;
            } else {
                "applies to no client; use the name that the admin API lists at /principals"
            };
            Some(format!("auth.limit {name:?} {problem}"))
        })
    }

    /// Returns a warning for each `{claim}` outside a rule, where it is ordinary text.
    fn literal_placeholder_warnings(&self) -> impl Iterator<Item = String> {
        let tokens = self.tokens.iter().map(|token| ("auth.token", &token.name, "its grants", &token.grants));
        let issuers = self.issuers.iter().flat_map(|issuer| {
            let prefix = issuer.account_prefix.iter().map(|prefix| ("account-prefix", prefix));
            let places = prefix.chain([("default-grants", &issuer.claims.default_grants)]);
            places.map(|(place, text)| ("auth.jwt", &issuer.issuer, place, text))
        });
        tokens.chain(issuers).filter_map(|(table, name, place, text)| {
            let found = find_claim_placeholders(text).next()?;
            Some(format!(
                "{table} {name:?} has {found:?} in {place}, where it is literal text; claims are inserted only into \
                 the grants of an [[auth.jwt.rule]]"
            ))
        })
    }

    /// Returns a warning for each issuer that gives grants to every one of its users.
    fn unrestricted_issuer_warnings(&self) -> impl Iterator<Item = String> {
        self.issuers.iter().filter(|issuer| issuer.claims.require.is_empty()).filter_map(|issuer| {
            let is_granting = |grants: &str| grants.trim() != "{}";
            let is_open = |rule: &ClaimRule| rule.when.is_empty() && is_granting(&rule.grants);
            let source = if is_granting(&issuer.claims.default_grants) {
                "default-grants"
            } else {
                issuer.claims.rules.iter().any(is_open).then_some("a rule without when")?
            };
            Some(format!(
                "auth.jwt {:?} has {source} but no require, so anyone who can get a token from this issuer gets those \
                 grants; at a public issuer such as Google or GitHub Actions that includes strangers; set require",
                issuer.issuer
            ))
        })
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NamedToken {
    pub(crate) name: String,
    pub(crate) hash: TokenHash,
    /// JSON text.
    pub(crate) grants: String,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct JwtSettings {
    pub(crate) issuer: String,
    /// Other spellings of the issuer in `iss`.
    pub(crate) aliases: Vec<String>,
    pub(crate) keys: KeySource,
    pub(crate) claims: ClaimSettings,
    pub(crate) revoked_subjects: BTreeSet<String>,
    pub(crate) revoked_ids: BTreeSet<String>,
    /// What precedes `sub` in a principal's name.
    pub(crate) principal_prefix: String,
    /// What precedes `sub` in the name of a device account. `None` if JWTs do not sign in to the device relay.
    pub(crate) account_prefix: Option<String>,
}

impl JwtSettings {
    /// Returns the accepted values of `iss`.
    pub(crate) fn issuer_names(&self) -> impl Iterator<Item = &str> {
        [&self.issuer].into_iter().chain(&self.aliases).map(String::as_str)
    }
}

/// Which claims a token needs, and which grants they give it. Grants are JSON text.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ClaimSettings {
    /// The accepted values of `aud`.
    pub(crate) audiences: Vec<String>,
    /// Whether a token without `aud` is accepted.
    pub(crate) is_audience_optional: bool,
    /// The text between the values, for each claim that holds several values in one string.
    pub(crate) separators: BTreeMap<String, String>,
    pub(crate) require: Vec<ClaimCondition>,
    /// The claim in which a token lists its own grants.
    pub(crate) grants_claim: Option<String>,
    pub(crate) default_grants: String,
    pub(crate) rules: Vec<ClaimRule>,
}

/// A condition that holds if a claim has one of the values.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ClaimCondition {
    /// The claim's name. A dot may lead into a nested object.
    pub(crate) claim: String,
    pub(crate) values: Vec<String>,
}

/// Grants for the tokens that meet all conditions.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ClaimRule {
    pub(crate) when: Vec<ClaimCondition>,
    /// JSON text whose strings may contain `{claim}`.
    pub(crate) grants: String,
}

/// Returns the parts of the text that look like `{claim}`. A UUID in braces, as Bitbucket writes its IDs, is not one.
pub(crate) fn find_claim_placeholders(text: &str) -> impl Iterator<Item = &str> {
    text.match_indices('{').filter_map(|(start, _)| {
        let rest = text.get(start + 1..)?;
        let (name, after) = rest.split_at(rest.find(['{', '}', '"'])?);
        let is_claim = after.starts_with('}') && !name.is_empty() && uuid::Uuid::try_parse(name).is_err();
        if is_claim { text.get(start..start + name.len() + 2) } else { None }
    })
}

/// Where an issuer's keys are fetched, or the content of a key file.
#[derive(PartialEq, Eq)]
pub(crate) enum KeySource {
    Remote(Arc<RemoteKeys>),
    KeySet(String),
    PublicKeys(String),
    Secret(String),
}

impl fmt::Debug for KeySource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("KeySource(..)")
    }
}

/// How to fetch a key set.
#[derive(PartialEq, Eq)]
pub(crate) struct RemoteKeys {
    pub(crate) location: KeyLocation,
    /// The CAs to trust in place of the system's.
    pub(crate) roots: Option<Vec<CertificateDer<'static>>>,
    /// The URL of an HTTP proxy. It may contain a password.
    pub(crate) proxy: Option<String>,
    /// Read again for each fetch, because Kubernetes replaces the token in it.
    pub(crate) bearer_file: Option<PathBuf>,
}

impl fmt::Debug for RemoteKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RemoteKeys(..)")
    }
}

/// Returns the token in the content of a `bearer-token-file`.
pub(crate) fn parse_bearer_token_file(content: &str) -> Result<&str, String> {
    let token = text_encoding::trim_bom_and_whitespace(content);
    let is_valid = !token.is_empty() && token.bytes().all(|byte| byte.is_ascii_graphic());
    let rule = "bearer-token-file must hold one token of visible ASCII characters";
    is_valid.then_some(token).ok_or_else(|| with_invisible_character(rule, token, None))
}

#[derive(PartialEq, Eq)]
pub(crate) enum KeyLocation {
    /// The URL of the key set.
    Url(String),
    /// The issuer whose OpenID discovery document names the key set.
    Discovery(String),
}

/// Returns whether the URL uses HTTPS or a loopback address, so that keys fetched from it cannot be altered in transit.
/// Its port must be valid.
pub(crate) fn is_https_or_loopback(url: &str) -> bool {
    let is_local = |origin| {
        let port = url.strip_prefix(origin).and_then(|rest| rest.split('/').next());
        port.is_some_and(|port| {
            port.is_empty() || port.strip_prefix(':').is_some_and(|port| port.parse::<u16>().is_ok())
        })
    };
    let authority = url.strip_prefix("https://").and_then(|rest| rest.split(['/', '?', '#']).next());
    authority.is_some_and(|authority| !has_invalid_port(authority))
        || ["http://localhost", "http://127.0.0.1", "http://[::1]"].into_iter().any(is_local)
}

/// Returns the prefix of an `[[auth.limit]]` entry's `principal`, if the entry is a limit that principals share.
pub(crate) fn shared_limit_prefix(principal: &str) -> Option<&str> {
    principal.strip_suffix('*')
}

/// The limits of one principal, or of all that share a limit. `None` means that the value is not set.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct PrincipalLimits {
    /// Published events per second.
    pub(crate) events: Option<usize>,
    /// Published bytes per second.
    pub(crate) bytes: Option<usize>,
    /// Bytes per second of replays and `/history` pages.
    pub(crate) read_bytes: Option<usize>,
    /// Streams and WebSockets.
    pub(crate) connections: Option<usize>,
    /// Whether slow reading causes backpressure, whatever the `read` grants are.
    pub(crate) backpressure: Option<bool>,
}

impl PrincipalLimits {
    pub(crate) const EVENTS_MAX: usize = 100_000_000;
    pub(crate) const BYTES_MAX: usize = 1 << 30;
}

/// Limits for each client. `None` means unlimited.
#[derive(Debug, Clone, Default)]
pub(crate) struct ClientLimits {
    pub(crate) address_connections: Option<usize>,
    /// Bytes per second of replays and `/history` pages, for the anonymous clients of each address.
    pub(crate) anonymous_read_bytes: usize,
    pub(crate) principal: PrincipalLimits,
    pub(crate) proxies: TrustedProxies,
}

#[cfg(test)]
mod tests {
    use super::is_https_or_loopback;

    #[test]
    fn plain_http_is_accepted_only_on_loopback() {
        assert!(
            ["https://a.example/keys", "http://localhost/keys", "http://[::1]:80/keys"]
                .into_iter()
                .all(is_https_or_loopback)
        );
        assert!(
            ![
                "http://a.example",
                "http://localhost.example",
                "http://127.0.0.1:1@a.example/",
                "https://a.example:80800/"
            ]
            .into_iter()
            .any(is_https_or_loopback)
        );
    }
}
