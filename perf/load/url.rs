//! Parses the URL of a server, and chooses one of its addresses.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, ToSocketAddrs as _};
use std::time::Duration;

use aep_relay::internals::{RelayUrl, unix_path};
use ureq::http::Uri;

/// How long one of a host's several addresses may take to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// A URL that ends with one of these routes stands for the relay that serves it.
const ROUTES: [&str; 3] = ["/events", "/socket", "/stream"];
const CREDENTIALS_REFUSED: &str = "the URL must have no user name, password or query; to send a token, set AEP_TOKEN, \
                                   and write an @ in the path as %40";

/// Splits a comma-separated list of URLs. A Unix socket path is never split.
pub(crate) fn split_list(urls: &str) -> Vec<&str> {
    if unix_path(urls).is_some() { vec![urls] } else { urls.split(',').map(str::trim).collect() }
}

/// Returns the [`canonical_url`] of each URL in a list.
pub(crate) fn canonical_list(urls: &str) -> Result<Vec<String>, String> {
    // A password may contain a comma, so the list is checked before it is split.
    check_no_credentials(urls)?;
    let list = split_list(urls);
    let may_continue_fragment = |pair: &[&str]| pair[0].contains('#') && !pair[1].contains("://");
    if list.windows(2).any(may_continue_fragment) {
        return Err(CREDENTIALS_REFUSED.into());
    }
    list.into_iter().map(canonical_url).collect()
}

/// Fails if a URL may have a login or a query. That includes a mistyped query such as `/stream&access_token=…`, and a
/// password with a `/` or `#`, which a parser would take for a port and a path.
fn check_no_credentials(url: &str) -> Result<(), String> {
    let has_credentials = match unix_path(url) {
        // `unix:///run/relay.sock` is a path, but a later `://` starts a second URL.
        Some(path) => has_query(url) || path.to_string_lossy().contains("://"),
        None => url.contains('@') || has_query(without_fragment(url)),
    };
    if has_credentials { Err(CREDENTIALS_REFUSED.into()) } else { Ok(()) }
}

/// Returns whether a URL has a query, even one without its `?`. A path such as `/env=test` or `/r&d` is not one.
fn has_query(url: &str) -> bool {
    let url = url.to_ascii_lowercase().replace("%3d", "=");
    let has_parameter = url.split_once('&').is_some_and(|(_, rest)| rest.contains('='));
    has_parameter || url.contains('?') || url.contains("token=")
}

fn without_fragment(url: &str) -> &str {
    url.split_once('#').map_or(url, |(start, _)| start)
}

/// Returns a URL, or a list of them, as it was typed if it cannot contain a secret. The text need not be valid.
pub(crate) fn without_secrets(urls: &str) -> String {
    if !urls.contains(['@', '#']) && !has_query(urls) {
        return urls.to_owned();
    }
    canonical_list(urls).map_or_else(|_| "[hidden]".into(), |list| list.join(","))
}

/// Returns a URL in the form in which it is shown and compared: with its scheme and port, and without secrets.
pub(crate) fn canonical_url(url: &str) -> Result<String, String> {
    if unix_path(url).is_some() {
        return check_no_credentials(url).map(|()| url.to_owned());
    }
    let ServerUrl { is_secure, host, port, base_path, .. } = ServerUrl::parse(url)?;
    let scheme = match is_secure {
        true => "https",
        false if url.starts_with("nats:") => "nats",
        false => "http",
    };
    let host = if host.contains(':') { format!("[{host}]") } else { host };
    Ok(format!("{scheme}://{}:{port}{base_path}", host.to_ascii_lowercase()))
}

/// The URL of a server that listens on TCP.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ServerUrl {
    pub(crate) is_secure: bool,
    /// The name or IP address, without brackets.
    pub(crate) host: String,
    port: u16,
    /// The value of the `Host` header.
    pub(crate) authority: String,
    /// The path under which a proxy serves the relay's routes: empty, or like `/relay`.
    pub(crate) base_path: String,
}

impl ServerUrl {
    /// Parses a URL of the relay's client commands, one with the scheme `ws`, `wss` or `nats`, or one without a scheme.
    pub(crate) fn parse(url: &str) -> Result<Self, String> {
        check_no_credentials(url)?;
        // The link to a relay's page has a token in its fragment.
        let url = without_fragment(url);
        let invalid = || format!("{url} is not http://HOST[:PORT][/PATH], https://HOST[:PORT][/PATH] or unix:/PATH");
        // An empty URL is probably an unset shell variable, so it must not stand for the default.
        let with_scheme = match RelayUrl::parse_or("", url) {
            Ok(url) => url.to_string(),
            Err(_) if url.contains("://") => url.to_owned(),
            Err(_) => format!("http://{url}"),
        };
        let uri: Uri = with_scheme.parse().map_err(|_| invalid())?;

        let (is_secure, default_port) = match uri.scheme_str() {
            Some("http" | "ws") => (false, 80),
            Some("https" | "wss") => (true, 443),
            Some("nats") => (false, 4222),
            _ => return Err(invalid()),
        };
        let authority = uri.authority().filter(|authority| !authority.host().is_empty()).ok_or_else(invalid)?;

        let has_port = authority.as_str() != authority.host();
        let path = uri.path().trim_end_matches('/');
        Ok(Self {
            is_secure,
            host: authority.host().trim_matches(['[', ']']).to_owned(),
            port: if has_port { authority.port_u16().ok_or_else(invalid)? } else { default_port },
            authority: authority.to_string(),
            base_path: ROUTES.iter().find_map(|route| path.strip_suffix(route)).unwrap_or(path).to_owned(),
        })
    }

    /// Returns the address to which all connections from `sources` go.
    pub(crate) fn resolve(&self, sources: &[IpAddr]) -> Result<SocketAddr, String> {
        let addresses = (self.host.as_str(), self.port).to_socket_addrs();
        let addresses = addresses.map_err(|error| format!("cannot resolve {}: {error}", self.host))?;
        choose_address(&addresses.collect::<Vec<_>>(), sources)
            .ok_or_else(|| format!("{} has no IP address", self.host))
    }
}

/// Returns a warning for each host in a list of URLs that has several addresses.
pub(crate) fn warnings_on_unused_addresses(urls: &str) -> Vec<String> {
    let warning = |url: &str| {
        let ServerUrl { host, port, .. } = ServerUrl::parse(url).ok()?;
        let addresses = (host.as_str(), port).to_socket_addrs().ok()?;
        unused_addresses_warning(&host, &addresses.map(|address| address.ip()).collect())
    };
    split_list(urls).into_iter().filter(|url| unix_path(url).is_none()).filter_map(warning).collect()
}

fn unused_addresses_warning(host: &str, addresses: &BTreeSet<IpAddr>) -> Option<String> {
    let is_localhost = |address: &IpAddr| *address == Ipv4Addr::LOCALHOST || *address == Ipv6Addr::LOCALHOST;
    if addresses.len() < 2 || addresses.iter().all(is_localhost) {
        return None;
    }
    let list = addresses.iter().map(IpAddr::to_string).collect::<Vec<_>>().join(", ");
    Some(format!(
        "{host} has several addresses ({list}), but all connections go to one of them; to load several servers, name \
         each in --target"
    ))
}

/// Returns the first address that has the IP version of `sources` and accepts connections. If there is none, returns
/// one for which the first request will report the error.
fn choose_address(addresses: &[SocketAddr], sources: &[IpAddr]) -> Option<SocketAddr> {
    let suits_sources = |address: &&SocketAddr| sources.iter().all(|source| source.is_ipv4() == address.is_ipv4());
    let suitable: Vec<&SocketAddr> = addresses.iter().filter(suits_sources).collect();
    let accepts = |address: &&SocketAddr| TcpStream::connect_timeout(address, CONNECT_TIMEOUT).is_ok();
    let reachable = if suitable.len() > 1 { suitable.iter().copied().find(accepts) } else { None };
    reachable.or(suitable.first().copied()).or(addresses.first()).copied()
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn every_combination_of_scheme_host_port_and_path_is_understood() {
        let schemes = [("", 80), ("http://", 80), ("ws://", 80), ("https://", 443), ("wss://", 443), ("nats://", 4222)];
        let hosts = [("relay.example", "relay.example"), ("127.0.0.1", "127.0.0.1"), ("[::1]", "::1")];
        let paths = [("", ""), ("/", ""), ("/#token=x", ""), ("/socket", ""), ("/a/b/", "/a/b"), ("/a/stream", "/a")];
        for (scheme, default_port) in schemes {
            for (written_host, host) in hosts {
                for (written_port, port) in [("", default_port), (":8787", 8787)] {
                    for (written_path, base_path) in paths {
                        let authority = format!("{written_host}{written_port}");
                        let url = format!("{scheme}{authority}{written_path}");
                        let is_secure = default_port == 443;
                        let host = host.into();
                        let base_path = base_path.into();
                        assert_eq!(
                            ServerUrl::parse(&url),
                            Ok(ServerUrl { is_secure, host, port, authority, base_path })
                        );
                    }
                }
            }
        }
    }

    #[test]
    fn invalid_urls_are_rejected_without_repeating_a_secret() {
        for url in ["", "ftp:", "ftp://h", "http://", "http://h:x", "http://h:70000", "http://h/a b", "http://:1"] {
            assert!(ServerUrl::parse(url).is_err(), "{url}");
        }
        for url in ["http://ann:secret@h", "http://h/stream?access_token=secret"] {
            let error = ServerUrl::parse(url).unwrap_err();
            assert!(error.contains("AEP_TOKEN") && !error.contains("secret"), "{error}");
        }
    }

    #[test]
    fn urls_without_credentials_are_shown() {
        for (urls, shown) in [
            ("h:1,https://i/a%20b", "h:1,https://i/a%20b"),
            ("http://h/env=test/r&d/%40team", "http://h/env=test/r&d/%40team"),
            ("unix:///run/r&d/#1.sock", "unix:///run/r&d/#1.sock"),
            ("unix:/run/relay@1=a,b.sock", "unix:/run/relay@1=a,b.sock"),
            ("http://h/#token=secret,http://i/#token=secret", "http://h:80,http://i:80"),
        ] {
            assert_eq!((canonical_list(urls).is_ok(), without_secrets(urls).as_str()), (true, shown));
        }
    }

    #[test]
    fn a_host_with_several_addresses_gets_a_warning_unless_it_is_localhost() {
        let warning =
            |list: &str| unused_addresses_warning("h", &list.split(' ').map(|ip| ip.parse().unwrap()).collect());
        assert!(
            warning("127.0.0.2 127.0.0.1").unwrap().contains("(127.0.0.1, 127.0.0.2), but all connections go to one")
        );
        assert_eq!([warning("127.0.0.2 127.0.0.2"), warning("::1 127.0.0.1")], [None, None]);
    }

    #[test]
    fn a_dual_stack_host_is_reached_on_the_address_that_listens() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let v4 = listener.local_addr().unwrap();
        let v6 = SocketAddr::new(Ipv6Addr::LOCALHOST.into(), v4.port());
        assert_eq!([choose_address(&[v6, v4], &[]), choose_address(&[v4, v6], &[])], [Some(v4); 2]);
        assert_eq!(choose_address(&[v4, v6], &[v6.ip()]), Some(v6));
        assert_eq!(choose_address(&[], &[]), None);
    }
}
