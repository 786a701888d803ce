//! Parses and builds the URLs that commands connect to.

use std::fmt;
use std::path::Path;

use crate::base::listen_address::unix_path;
use crate::base::text_encoding::trim_bom_and_whitespace;

/// A relay's URL: `http(s)://HOST[:PORT][/PATH]` or `unix:/PATH`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RelayUrl(String);

impl RelayUrl {
    /// The default URL.
    pub const DEFAULT: &'static str = "http://127.0.0.1:8787";

    /// Parses a URL. Empty text stands for [`Self::DEFAULT`].
    ///
    /// # Errors
    /// The URL is invalid. The error lists the accepted forms.
    pub fn parse(text: &str) -> Result<Self, &'static str> {
        Self::parse_or(Self::DEFAULT, text)
    }

    /// Parses a URL, ignoring surrounding whitespace. Empty text stands for `default`.
    ///
    /// # Errors
    /// The URL is invalid. The error lists the accepted forms.
    pub fn parse_or(default: &str, text: &str) -> Result<Self, &'static str> {
        let text = trim_bom_and_whitespace(text);
        let text = if text.is_empty() { default } else { text };
        if unix_path(text).is_some() {
            return Ok(Self(text.to_owned()));
        }
        let rest = text.strip_prefix("http://").or_else(|| text.strip_prefix("https://"));
        let is_address = |rest: &str| {
            let is_plain = rest.bytes().all(|byte| byte.is_ascii_graphic() && !b"?#@\\\"<>".contains(&byte));
            let authority = rest.split('/').next().unwrap_or_default();
            // A mistyped query, such as `/&access_token=…`, would be printed with every error.
            let has_token = rest.contains("access_token") || rest.contains("token=");
            is_plain && !has_token && !rest.starts_with(['/', ':']) && !has_invalid_port(authority)
        };
        rest.filter(|rest| !rest.is_empty() && is_address(rest))
            .map(|_| Self(text.trim_end_matches('/').to_owned()))
            .ok_or("expected http://HOST[:PORT][/PATH], https://... or unix:/PATH, without credentials or a query")
    }

    /// Returns the URL for a listen address.
    #[must_use]
    pub(crate) fn from_listen_address(address: &str) -> Self {
        Self(if unix_path(address).is_some() { address.to_owned() } else { format!("http://{address}") })
    }

    /// Changes `http://` to `https://` if `tls` is set.
    pub(crate) fn with_tls(self, tls: bool) -> Self {
        match self.0.strip_prefix("http://") {
            Some(rest) if tls => Self(format!("https://{rest}")),
            _ => self,
        }
    }

    /// Appends `target`, which starts with a slash. A Unix socket gets the host 127.0.0.1.
    #[must_use]
    pub fn join(&self, target: &str) -> String {
        let base = if self.socket().is_some() { "http://127.0.0.1" } else { &self.0 };
        format!("{base}{target}")
    }

    /// Returns this URL, and for a loopback host its other spellings, which name the same relay.
    #[cfg(feature = "client")]
    pub(crate) fn spellings(&self) -> Vec<Self> {
        const HOSTS: [&str; 3] = ["127.0.0.1", "localhost", "[::1]"];

        let (scheme, address) = self.0.split_once("://").filter(|_| self.socket().is_none()).unwrap_or_default();
        let port_and_path = HOSTS.into_iter().find_map(|host| {
            let (start, rest) = address.split_at_checked(host.len())?;
            (start.eq_ignore_ascii_case(host) && (rest.is_empty() || rest.starts_with([':', '/']))).then_some(rest)
        });
        let usual =
            port_and_path.into_iter().flat_map(|rest| HOSTS.map(|host| Self(format!("{scheme}://{host}{rest}"))));
        usual.filter(|url| url != self).chain([self.clone()]).collect()
    }

    /// Returns whether two URLs differ at most in their spelling of the loopback host.
    #[cfg(feature = "client")]
    pub(crate) fn is_same_relay(&self, other: &Self) -> bool {
        self.spellings().iter().any(|url| other.spellings().contains(url))
    }

    /// Returns whether a client can use this URL in place of `other`. A certificate may be valid for only one spelling.
    #[cfg(feature = "client")]
    pub(crate) fn can_replace(&self, other: &Self) -> bool {
        self == other || (!self.is_secure() && self.is_same_relay(other))
    }

    /// Returns the path, for a Unix socket.
    #[must_use]
    pub fn socket(&self) -> Option<&Path> {
        unix_path(&self.0)
    }

    /// Returns whether the URL uses TLS.
    #[must_use]
    pub fn is_secure(&self) -> bool {
        self.0.starts_with("https:")
    }
}

impl fmt::Display for RelayUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Returns whether `[USER:PASSWORD@]HOST[:PORT]` has a port that is not a 16-bit number. The HTTP client would use the
/// scheme's default port in its place.
pub(crate) fn has_invalid_port(authority: &str) -> bool {
    // Credentials and an IPv6 address contain colons too.
    let host = authority.rsplit('@').next().unwrap_or_default();
    let port = match host.rsplit_once(']') {
        Some((_, rest)) if !rest.is_empty() && !rest.starts_with(':') => return true,
        Some((_, rest)) => rest.strip_prefix(':'),
        None => host.rsplit_once(':').map(|(_, port)| port),
    };
    port.is_some_and(|port| !port.is_empty() && port.parse::<u16>().is_err())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_relay_urls_are_accepted() {
        for (text, url) in [
            ("", "http://127.0.0.1:8787/x"),
            ("http://relay:1", "http://relay:1/x"),
            ("https://relay.example/aep/", "https://relay.example/aep/x"),
            ("http://[::1]:8787", "http://[::1]:8787/x"),
            ("unix:/run/aep relay.sock", "http://127.0.0.1/x"),
        ] {
            assert_eq!(RelayUrl::parse(text).unwrap().join("/x"), url);
        }
        for text in
            ["relay:8787", "http://", "ws://relay", "http://user:secret@relay", "http://relay?token=x", "http:// "]
        {
            assert!(RelayUrl::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_port_is_invalid_unless_it_is_absent_or_fits_16_bits() {
        for valid in ["h", "h:", "h:65535", "[::1]", "[::1]:80", "u:pw@h", "u:80800@h:80"] {
            assert!(!has_invalid_port(valid), "{valid}");
        }
        for invalid in ["h:65536", "h:80800", "h:http", "h:-1", "[::1]:80800", "[::1]8787", "u:pw@h:80800"] {
            assert!(has_invalid_port(invalid), "{invalid}");
        }
    }

    #[test]
    fn a_port_above_65535_is_refused_but_a_path_may_look_like_one() {
        assert!(RelayUrl::parse("http://relay:80800/aep").is_err());
        assert!(RelayUrl::parse("http://relay/aep:80800").is_ok());
    }
}
