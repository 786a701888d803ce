//! Forward proxy settings. A proxy's URL may contain a password, so no message quotes it.

use std::env;

use ureq::{Proxy, ProxyProtocol};

use crate::ops::relay_url::has_invalid_port;

/// Parses the value of `--proxy`.
pub(crate) fn parse_proxy(url: &str) -> Result<Proxy, &'static str> {
    let is_valid = |proxy: &Proxy| {
        // An unescaped `/`, `?` or `#` in a password would make the user name the host.
        let is_origin = proxy.uri().path() == "/" && !url.contains(['?', '#']);
        is_origin && !proxy.host().is_empty() && matches!(proxy.protocol(), ProxyProtocol::Http | ProxyProtocol::Https)
    };

    Proxy::new(url)
        .ok()
        .filter(is_valid)
        .filter(|proxy| !proxy.uri().authority().is_some_and(|authority| has_invalid_port(authority.as_str())))
        .ok_or("the proxy is not a valid URL; expected http://[USER:PASSWORD@]HOST:PORT, with a port of up to 65535")
}

/// Describes a failed `CONNECT`. `reason` is the HTTP client's message, such as `proxy server responded 403/403`.
pub(crate) fn describe_tunnel_failure(reason: &str) -> String {
    const CHECK_RULES: &str = "check that it allows CONNECT to the destination's host and port";

    let Some(status) = reason.rsplit_once('/').and_then(|(_, status)| status.parse::<u16>().ok()) else {
        return format!("the proxy opened no tunnel ({CHECK_RULES})");
    };

    let advice = match status {
        407 => "check its user name and password",
        502..=504 => "check that it can reach the destination",
        _ => CHECK_RULES,
    };
    format!("the proxy answered with status {status} ({advice})")
}

/// Returns whether the environment names a proxy for HTTPS. The commands never use that proxy.
pub(crate) fn is_https_proxy_set() -> bool {
    ["HTTPS_PROXY", "https_proxy"].into_iter().filter_map(env::var_os).any(|value| !value.is_empty())
}
