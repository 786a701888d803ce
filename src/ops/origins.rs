//! The browser origins that may read responses (CORS) and open WebSockets.
//!
//! An `Origin` must match byte for byte; a looser match could admit `https://good.example.evil.test`. A configured
//! origin must therefore be written as browsers send it: lower case, without a path or a default port.

use crate::ops::allowed_hosts::is_loopback;

/// The configured origins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Origins {
    /// `*`: every origin.
    Any,
    /// The default without authentication: the relay's own origin, pages that this machine serves, and apps and
    /// browser extensions, which have their own schemes. CORS headers allow every origin, so a page can read its refusal.
    Local,
    /// Only the origin of the request's `Host`. No CORS headers are sent.
    Own,
    /// Only these, each in the form a browser sends; never empty.
    Listed(Vec<String>),
}

impl Origins {
    /// Describes a valid setting, for error messages.
    pub(crate) const ACCEPTED: &'static str = "the wildcard *, or origins separated by commas, each as a browser sends it: \
                                        scheme://host or scheme://host:port, lower case, without path or default port";

    /// Parses `*` or a comma-separated list. Returns `None` if any entry is malformed.
    #[must_use]
    pub(crate) fn parse(text: &str) -> Option<Self> {
        if text.trim() == "*" {
            return Some(Self::Any);
        }
        let origins = text.split(',').map(str::trim).map(|origin| is_origin(origin).then(|| origin.to_owned()));
        Some(Self::Listed(origins.collect::<Option<Vec<_>>>()?))
    }

    /// Returns whether `origin` is allowed. The gateway recognizes the relay's own origin, which needs `Host`.
    #[must_use]
    pub(crate) fn allows(&self, origin: &[u8]) -> bool {
        match self {
            Self::Any => true,
            Self::Local => std::str::from_utf8(origin).is_ok_and(is_local),
            Self::Own => false,
            Self::Listed(origins) => origins.iter().any(|allowed| allowed.as_bytes() == origin),
        }
    }

    /// Returns whether every origin's preflight succeeds, and every origin may read the responses that it gets.
    pub(crate) const fn has_wildcard_cors(&self) -> bool {
        matches!(self, Self::Any | Self::Local)
    }
}

/// Returns whether no website can have this origin. Any website can have `null`, through a sandboxed frame.
fn is_local(origin: &str) -> bool {
    origin.split_once("://").is_some_and(|(scheme, authority)| {
        let is_website = scheme.eq_ignore_ascii_case("http") || scheme.eq_ignore_ascii_case("https");
        !is_website || is_loopback(authority)
    })
}

/// Whether the text is the serialisation of a tuple origin (RFC 6454 §6.2).
pub(super) fn is_origin(text: &str) -> bool {
    let Some((scheme, authority)) = text.split_once("://") else { return false };
    let scheme_ok = scheme.starts_with(|c: char| c.is_ascii_lowercase())
        && scheme.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b"+-.".contains(&b));
    let (host, port) = match authority.rsplit_once(':') {
        // The last colon of a bare IPv6 literal belongs to the host.
        Some((host, port)) if !port.ends_with(']') => (host, Some(port)),
        _ => (authority, None),
    };
    scheme_ok && is_host(host) && port.is_none_or(|port| is_port(scheme, port))
}

fn is_host(host: &str) -> bool {
    match host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        Some(address) => address.parse::<std::net::Ipv6Addr>().is_ok() && address == address.to_ascii_lowercase(),
        None => {
            !host.is_empty()
                && !host.starts_with('.')
                && host.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b"-._".contains(&b))
        }
    }
}

fn is_port(scheme: &str, port: &str) -> bool {
    let canonical = port.parse::<u16>().is_ok_and(|number| number > 0 && number.to_string() == port);
    let default = matches!((scheme, port), ("http" | "ws", "80") | ("https" | "wss", "443"));
    canonical && !default
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_origin_is_allowed() {
        let origins = Origins::parse("https://good.example, http://localhost:3000").unwrap();
        assert!(origins.allows(b"https://good.example"));
        assert!(origins.allows(b"http://localhost:3000"));
        for foreign in [
            "https://evil.test",
            "https://good.example.evil.test",
            "https://evilgood.example",
            "http://good.example",
            "https://good.example:443",
            "https://good.example/",
            "https://Good.example",
            "http://localhost",
            "null",
            "",
            "*",
        ] {
            assert!(!origins.allows(foreign.as_bytes()), "{foreign}");
        }
    }

    #[test]
    fn a_star_allows_every_origin() {
        let origins = Origins::parse(" * ").unwrap();
        assert_eq!(origins, Origins::Any);
        assert!(origins.allows(b"null"));
    }

    #[test]
    fn origins_that_no_browser_sends_are_refused() {
        for text in [
            "",
            ",",
            "https://a.example,",
            "null",
            "*, https://a.example",
            "a.example",
            "https://",
            "://a",
            "https://a.example/",
            "https://a.example/path",
            "https://a.example:",
            "https://a.example:0",
            "https://a.example:080",
            "https://a.example:443",
            "http://a.example:80",
            "https://a.example:65536",
            "HTTPS://a.example",
            "https://A.example",
            "https://user@a.example",
            "https://*.example",
            "https://.example",
            "https://[::1",
            "https://::1",
            "https://[zz]",
            "https://a b",
        ] {
            assert_eq!(Origins::parse(text), None, "{text}");
        }
    }

    #[test]
    fn origins_may_have_ports_and_ip_addresses() {
        for text in ["http://[::1]", "http://[::1]:8080", "https://a.example:8443", "http://127.0.0.1:1", "app://x"] {
            assert_eq!(Origins::parse(text), Some(Origins::Listed(vec![text.to_owned()])), "{text}");
        }
    }
}
