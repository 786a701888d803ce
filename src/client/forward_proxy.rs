//! Forward proxy settings. A proxy's URL may contain a password, so no message quotes it.

use std::env;

use ureq::{Proxy, ProxyProtocol};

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
        .ok_or("the proxy is not a valid URL; expected http://[USER:PASSWORD@]HOST:PORT")
}

/// Returns whether the environment names a proxy for HTTPS. The commands never use that proxy.
pub(crate) fn is_https_proxy_set() -> bool {
    ["HTTPS_PROXY", "https_proxy"].into_iter().filter_map(env::var_os).any(|value| !value.is_empty())
}
