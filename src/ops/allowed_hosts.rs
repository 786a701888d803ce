//! Checks the `Host` header against an allowlist, to prevent DNS rebinding.
//!
//! If a hostile site's name resolves to the relay, browsers treat its requests as same-origin, but still send that name
//! in `Host`. Names must match in full, ignoring case. IP addresses are compared by value. The port is ignored, because
//! proxies and port mappings change it.

use std::net::IpAddr;

/// The top-level domains that are reserved for one machine or one network, so that no website can have them.
const LOCAL_DOMAINS: [&str; 3] = ["localhost", "local", "internal"];

/// The allowed hosts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Hosts(Vec<AllowedHost>);

#[derive(Debug, Clone, PartialEq, Eq)]
enum AllowedHost {
    Address(IpAddr),
    AnyAddress,
    /// Every host that a website cannot point at this machine: an IP address, or a name outside the public DNS.
    AnyLocal,
    /// In lower case.
    Name(String),
}

impl Hosts {
    /// Describes a valid list, for error messages.
    pub(crate) const ACCEPTED: &'static str =
        "full names or addresses separated by commas, without scheme, port, wildcard or leading dot";

    /// Parses a comma-separated list. Returns `None` if any entry is malformed.
    #[must_use]
    pub(crate) fn parse(text: &str) -> Option<Self> {
        text.split(',').map(|host| AllowedHost::parse(host.trim())).collect::<Option<Vec<_>>>().map(Self)
    }

    /// Returns the hosts that cannot be used for DNS rebinding.
    pub(crate) fn local() -> Self {
        Self(vec![AllowedHost::AnyLocal])
    }

    /// Returns whether the list began as [`Hosts::local`], rather than as a setting.
    pub(crate) fn is_default(&self) -> bool {
        self.0.first() == Some(&AllowedHost::AnyLocal)
    }

    /// Adds a host, unless it is malformed.
    #[must_use]
    pub(crate) fn with_host(mut self, bound: &str) -> Self {
        self.0.extend(AllowedHost::parse(bound));
        self
    }

    /// Adds the address that a listener is bound to. A listener on all interfaces allows every IP address, such as a
    /// pod's, because DNS rebinding needs a name.
    pub(crate) fn with_listener_address(mut self, ip: IpAddr) -> Self {
        self.0.push(if ip.is_unspecified() {
            AllowedHost::AnyAddress
        } else {
            AllowedHost::Address(ip.to_canonical())
        });
        self
    }

    /// Returns whether a `Host` header names an allowed host.
    ///
    /// A configured list also applies to `/healthz` and `/metrics`. On the main listener, a probe of a pod's IP address
    /// therefore needs that address in the list.
    #[must_use]
    pub(crate) fn allows(&self, field: &[u8]) -> bool {
        let Ok(text) = std::str::from_utf8(field).map(without_port) else { return false };
        if self.is_default() && is_local(text) {
            return true;
        }
        let host = AllowedHost::parse(text);
        let is_address = matches!(host, Some(AllowedHost::Address(_)));
        host.is_some_and(|host| self.0.contains(&host)) || (is_address && self.0.contains(&AllowedHost::AnyAddress))
    }
}

impl AllowedHost {
    fn parse(text: &str) -> Option<Self> {
        let address = match text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
            Some(v6) => return v6.parse().ok().map(|v6| Self::Address(IpAddr::V6(v6).to_canonical())),
            None => text.parse::<IpAddr>(),
        };
        if let Ok(address) = address {
            return Some(Self::Address(address.to_canonical()));
        }
        let is_label =
            |label: &str| !label.is_empty() && label.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_".contains(&b));
        let is_name = text.strip_suffix('.').unwrap_or(text).split('.').all(is_label);
        is_name.then(|| Self::Name(text.to_ascii_lowercase()))
    }
}

/// Returns whether a host is outside the public DNS. It allocates nothing, because it runs for every request.
fn is_local(host: &str) -> bool {
    let Some((_, domain)) = host.strip_suffix('.').unwrap_or(host).rsplit_once('.') else { return true };
    // No top-level domain is a number, so a browser reads such a host as an IPv4 address. `]` ends an IPv6 address.
    let is_address = !domain.is_empty() && domain.trim_end_matches(']').bytes().all(|byte| byte.is_ascii_digit());
    is_address || LOCAL_DOMAINS.iter().any(|local| domain.eq_ignore_ascii_case(local))
}

/// Returns whether a host with an optional port always means this machine.
pub(crate) fn is_loopback(authority: &str) -> bool {
    match AllowedHost::parse(without_port(authority)) {
        Some(AllowedHost::Address(address)) => address.is_loopback(),
        Some(AllowedHost::Name(name)) => name == "localhost" || name.ends_with(".localhost"),
        _ => false,
    }
}

/// `host:port` → `host`. An IPv6 address in brackets keeps them.
fn without_port(field: &str) -> &str {
    match field.rsplit_once(':') {
        // In an IPv6 address without brackets, the last colon does not start a port.
        Some((host, port))
            if port.bytes().all(|b| b.is_ascii_digit()) && (host.ends_with(']') || !host.contains(':')) =>
        {
            host
        }
        _ => field,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listed_hosts_and_the_listen_address_are_allowed() {
        let hosts = Hosts::parse("relay.example, localhost,::1").unwrap().with_host("127.0.0.1");
        for own in [
            "relay.example",
            "relay.example:8787",
            "RELAY.Example",
            "localhost:1",
            "localhost:",
            "[::1]",
            "[0:0:0:0:0:0:0:1]:8787",
            "127.0.0.1:8787",
        ] {
            assert!(hosts.allows(own.as_bytes()), "{own}");
        }

        for foreign in [
            "",
            "evil.test",
            "evil.test:8787",
            "relay.example.evil.test",
            "evilrelay.example",
            "sub.relay.example",
            "relay.example.",
            "relay.example:x",
            "user@relay.example",
            "relay.example, evil.test",
            "127.0.0.2",
            "[::2]",
            "[localhost]",
            "::1:1",
        ] {
            assert!(!hosts.allows(foreign.as_bytes()), "{foreign}");
        }
        assert!(!hosts.allows(b"relay.example\xff"));
    }

    #[test]
    fn a_listener_on_all_interfaces_allows_any_address_but_no_name() {
        for (bound, allows_others) in [("0.0.0.0", true), ("::", true), ("127.0.0.1", false), ("10.0.0.1", false)] {
            let hosts = Hosts::default().with_listener_address(bound.parse().unwrap());
            assert!(hosts.allows(bound.as_bytes()), "{bound}");
            for other in ["10.1.2.3:8788", "[fd00::7]:8788"] {
                assert_eq!(hosts.allows(other.as_bytes()), allows_others, "{other} on {bound}");
            }
            assert!(!hosts.allows(b"10.1.2.3.evil.test:8788") && !hosts.allows(b""), "{bound}");
        }
    }

    #[test]
    fn malformed_host_lists_are_refused() {
        for text in [
            "",
            ",",
            "a,",
            "http://a",
            "a:80",
            "[::1",
            "[a]",
            "*",
            "*.example",
            "a b",
            "a/b",
            "[::1]:80",
            ".example.com",
            "a..b",
            ".",
        ] {
            assert_eq!(Hosts::parse(text), None, "{text}");
        }
        assert!(Hosts::parse("relay.example.").unwrap().allows(b"relay.example."));
    }
}
