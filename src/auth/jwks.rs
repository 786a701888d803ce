//! Downloads an identity provider's keys, from a configured URL or through OpenID discovery.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use serde::Deserialize;
use ureq::{Agent, Proxy, ProxyProtocol};

use super::keys::{self, JwtKey};
use crate::base::excerpt::excerpt;
use crate::base::text_encoding;
use crate::ops::auth::JWT_BYTES_MAX;
use crate::ops::auth_settings::{KeyLocation, RemoteKeys, is_https_or_loopback, parse_bearer_token_file};
use crate::ops::https_client_tls;
use crate::ops::relay_url::has_invalid_port;
use crate::wire::json;

const TIMEOUT: Duration = Duration::from_secs(5);
const BYTES_MAX: u64 = 1 << 20;

#[derive(Deserialize)]
struct DiscoveryDocument {
    issuer: String,
    jwks_uri: String,
}

/// Checks the proxy URL, without a request.
pub(super) fn validate_proxy_url(remote: &RemoteKeys) -> Result<(), String> {
    remote.proxy.as_deref().map(parse_proxy).transpose().map(drop)
}

/// Fetches a key set. Discovery is repeated each time, because a provider may move its keys.
pub(crate) fn fetch(remote: &RemoteKeys) -> Result<Vec<JwtKey>, String> {
    let url = match &remote.location {
        KeyLocation::Url(url) => url.clone(),
        KeyLocation::Discovery(issuer) => {
            discover_jwks_url(remote, issuer).map_err(|problem| format!("OpenID discovery failed: {problem}"))?
        }
    };
    Ok(keys::from_jwks(&http_get(remote, &url)?)?)
}

/// Returns the URL of an issuer's key set.
///
/// The document must name the same issuer, which is the first of the configured spellings. `ca-file` applies to this
/// request too.
fn discover_jwks_url(remote: &RemoteKeys, issuer: &str) -> Result<String, String> {
    let mut body = http_get(remote, &format!("{}/.well-known/openid-configuration", issuer.trim_end_matches('/')))?;
    // The scanner limits the nesting depth, which deserializing does not.
    json::scan(&body).map_err(|_| "the response is not JSON")?;
    let document: DiscoveryDocument =
        simd_json::from_slice(&mut body).map_err(|_| "the response lacks issuer or jwks_uri")?;
    if document.issuer != issuer {
        let named: String = document.issuer.chars().take(256).collect();
        return Err(format!("the provider calls itself {named:?}; set issuer to exactly that, or set jwks-url"));
    }
    let url = document.jwks_uri;
    if is_https_or_loopback(&url) && (url.starts_with("https://") || !issuer.starts_with("https://")) {
        Ok(url)
    } else {
        Err(format!("jwks_uri must use https:// and a port of up to 65535, but is {:?}", excerpt(&url)))
    }
}

/// Returns the body of a 200 response as UTF-8. Redirects are refused, because they could lead from HTTPS to HTTP.
fn http_get(remote: &RemoteKeys, url: &str) -> Result<Vec<u8>, String> {
    // Plain HTTP is allowed only on loopback, so it must not go through a proxy.
    let proxy = match &remote.proxy {
        Some(proxy) if url.starts_with("https:") => Some(parse_proxy(proxy)?),
        _ => None,
    };
    let mut config =
        Agent::config_builder().proxy(proxy).max_redirects(0).http_status_as_error(false).timeout_global(Some(TIMEOUT));
    if url.starts_with("https:") {
        config = config.tls_config(
            remote
                .roots
                .as_deref()
                .map_or_else(https_client_tls::tls_config_with_system_roots, https_client_tls::tls_config_with_roots),
        );
    }
    let mut request = Agent::from(config.build()).get(url);
    if let Some(path) = &remote.bearer_file {
        request = request.header("authorization", read_authorization_header(path)?);
    }
    let mut response = request.call().map_err(|error| error.to_string())?;
    if response.status() != 200 {
        return Err(format!("the identity provider responded with HTTP status {}", response.status()));
    }
    let body = response.body_mut().with_config().limit(BYTES_MAX).read_to_vec().map_err(|error| error.to_string())?;
    let text = text_encoding::decode(&body).map_err(|_| "the response is not JSON in UTF-8")?;
    Ok(text.into_bytes())
}

fn parse_proxy(url: &str) -> Result<Proxy, String> {
    let is_http = |proxy: &Proxy| matches!(proxy.protocol(), ProxyProtocol::Http | ProxyProtocol::Https);
    let has_valid_port = |proxy: &Proxy| proxy.uri().authority().is_some_and(|it| !has_invalid_port(it.as_str()));
    let proxy = Proxy::new(url).ok().filter(is_http).filter(has_valid_port);
    Ok(proxy.ok_or("proxy must be a URL such as http://proxy.example.com:3128, with a port of up to 65535")?)
}

/// Reads `bearer-token-file`. While it is unusable, fetches fail, so the relay does not learn of withdrawn keys.
fn read_authorization_header(path: &Path) -> Result<String, String> {
    let content = File::open(path).and_then(|file| text_encoding::read_and_decode(file, 4 * JWT_BYTES_MAX as u64));
    let content = content.map_err(|error| format!("cannot read bearer-token-file {}: {error}", path.display()))?;
    Ok(format!("Bearer {}", parse_bearer_token_file(&content)?))
}
