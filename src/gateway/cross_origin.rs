//! Detects a request from another origin's page whose `Authorization` header was added by a proxy.
//!
//! A sign-on proxy turns the user's cookie into a bearer token, and browsers send that cookie whichever page makes the
//! request. The token then identifies the user, but does not show that the user trusts the page
//! (`docs/reference/access-control.md`).
//!
//! The check covers all three protocols. `/healthz` is not refused, but answers as it does without a token. Unless
//! `AEP_ORIGINS` has a list:
//!
//! - A program's header is accepted, unless the request could be a page's: an HTTP request with another `Origin` and a
//!   cookie, or one with a browser's user agent and headers.
//! - An Electron app's WebSocket passes if it has no cookie, and comes from `localhost` or the app's own scheme.
//! - A link that the user follows passes, except to `/aep/events`.
//!
//! Without `Sec-Fetch-Site`, `Origin` (or `Referer` on `/aep/events`) is compared with what the proxy reports. A port
//! in `X-Forwarded-Host` overrides `Host`. Without any port, a page on the default port counts as the relay's own.
//! Without `X-Forwarded-Proto: https`, so does an `http://` page of the same host. The generated proxy configurations
//! send both headers. The watch page and the browser client need neither, because they send the page key.
//!
//! Unless `AEP_ORIGINS` is set, another origin's page can still do this:
//!
//! - If the proxy removes `Cookie`: send a POST without a body, such as `/api/logout` or a dead letter's `redrive`, and
//!   open `/aep/events` without reading it.
//! - If the proxy identifies users by network address: use every HTTP endpoint, but no WebSocket.
//!
//! Over plain HTTP and without a cookie, an image's request for `/aep/events` looks like a program's, whatever
//! `AEP_ORIGINS` says.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use subtle::ConstantTimeEq;

use crate::ops::allowed_hosts::is_loopback;
use crate::ops::auth::{hash_token, presented_token};
use crate::ops::origins::Origins;
use crate::wire::http1::RequestHead;
use crate::wire::url::Target;

/// The response header that carries the [`derive_same_origin_proof`]. CORS does not expose it, so other origins cannot read it.
pub(super) const PAGE_KEY_HEADER: &str = "aep-page-key";
const PAGE_KEY_PARAMETER: &str = "page_key";

/// Returns whether the request has a bearer header, comes from a page of another origin that `origins` does not list,
/// and that page cannot have set the header itself.
///
/// `opens_session` tells whether the request is for a session's stream. That GET affects the session's deliveries, so
/// it does harm even if the page cannot read the response.
pub(super) fn has_proxy_added_cross_origin_token(
    head: &RequestHead<'_>,
    origins: &Origins,
    opens_session: impl Fn() -> bool,
) -> bool {
    has_token_from_unlisted_origin(head, origins, opens_session) && !may_have_set_auth_header(head, origins)
}

/// Returns whether a WebSocket request with the same headers could not use their bearer token.
pub(super) fn is_token_refused_on_websocket(head: &RequestHead<'_>, origins: &Origins) -> bool {
    has_token_from_unlisted_origin(head, origins, || false) && !is_non_browser_websocket(head)
}

fn has_token_from_unlisted_origin(head: &RequestHead<'_>, origins: &Origins, opens_session: impl Fn() -> bool) -> bool {
    if presented_token(head.field("authorization"), None).is_none() {
        return false;
    }
    let site = head.field("sec-fetch-site");
    let origin = head.field("origin");
    // Browsers omit `Sec-Fetch-Site` over plain HTTP, and Chromium omits it on WebSockets.
    let is_foreign = match (site, origin) {
        (Some(b"same-origin"), _) => false,
        // The user made the request, unless it is a prefetch, which any page can ask for.
        (Some(b"none"), _) => head.field("sec-purpose").is_some() && opens_session(),
        (Some(_), _) => !is_navigation(head) || opens_session(),
        (None, Some(origin)) => !is_own_origin(head, origin) && !is_json_from_own_host(head, origin),
        // An image or a link has no `Origin`. A page can suppress `Referer`, but cannot forge it.
        (None, None) => may_be_browser_subresource(head) && opens_session() && !has_same_origin_referrer(head),
    };
    let is_listed = || matches!(origins, Origins::Listed(_)) && origin.is_some_and(|origin| origins.allows(origin));
    is_foreign && !is_listed() && !has_same_origin_proof(head)
}

/// Returns whether a request with an `Origin` comes from a page of the relay's own origin.
pub(super) fn is_from_own_page(head: &RequestHead<'_>) -> bool {
    // The browser's word holds even if a proxy has rewritten `Host`.
    head.field("sec-fetch-site") == Some(b"same-origin")
        || head.field("origin").is_some_and(|origin| is_own_origin(head, origin))
}

/// Returns whether a request without an `Origin` comes from another origin's page, such as from an image or a link.
pub(super) fn is_embedded_by_other_origin(head: &RequestHead<'_>) -> bool {
    match head.field("sec-fetch-site") {
        Some(b"none") => head.field("sec-purpose").is_some(),
        Some(site) => site != b"same-origin",
        None => may_be_browser_subresource(head) && !has_same_origin_referrer(head),
    }
}

/// Returns whether the request loads a URL in a tab, as a link does. The linking page cannot read the response.
fn is_navigation(head: &RequestHead<'_>) -> bool {
    head.method == "GET" && head.field("sec-fetch-dest") == Some(b"document")
}

fn has_browser_user_agent(head: &RequestHead<'_>) -> bool {
    head.field("user-agent").is_some_and(|agent| agent.starts_with(b"Mozilla/"))
}

/// Returns whether a browser can have made a request that has neither `Origin` nor `Sec-Fetch-Site`.
///
/// A page can change `Accept-Language` but cannot remove it. Only Node's `fetch` sends `Sec-Fetch-Mode` alone.
fn may_be_browser_subresource(head: &RequestHead<'_>) -> bool {
    let has_page_headers = head.field("accept-language").is_some() || head.field("referer").is_some();
    has_browser_user_agent(head) && has_page_headers && head.field("sec-fetch-mode").is_none()
}

fn has_same_origin_referrer(head: &RequestHead<'_>) -> bool {
    let Some(url) = head.field("referer") else { return false };
    // The third slash starts the path.
    let path = url.iter().enumerate().filter(|(_, byte)| **byte == b'/').nth(2);
    path.and_then(|(start, _)| url.get(..start)).is_some_and(|origin| is_own_origin(head, origin))
}

/// Returns the key with which a page shows that it has the relay's origin, even if a proxy rewrites `Host`.
///
/// The key is derived from the bearer header, so it differs between users and is valid on every relay of a cluster.
pub(super) fn derive_same_origin_proof(head: &RequestHead<'_>) -> Option<String> {
    let token = presented_token(head.field("authorization"), None)?;
    Some(URL_SAFE_NO_PAD.encode(hash_token(&[b"page key\0", token].concat())))
}

fn has_same_origin_proof(head: &RequestHead<'_>) -> bool {
    let sent = Target::parse(head.target).first_query_value_lossy(PAGE_KEY_PARAMETER);
    sent.zip(derive_same_origin_proof(head)).is_some_and(|(sent, key)| sent.as_bytes().ct_eq(key.as_bytes()).into())
}

/// Returns whether the sender of a request from an unlisted origin can have set its `Authorization` header.
///
/// A page can do so only with a CORS request. That request has no cookies, because the relay's preflight response
/// never allows credentials. A program can set any header.
fn may_have_set_auth_header(head: &RequestHead<'_>, origins: &Origins) -> bool {
    if head.field("sec-websocket-key").is_some() {
        return is_non_browser_websocket(head);
    }
    // Unless every origin is allowed, the page's preflight would have failed.
    let lacks_preflight = !origins.has_wildcard_cors() && head.field("sec-fetch-site").is_some();
    // Some proxies remove their cookie, so its absence proves nothing.
    let may_be_cors = head.field("sec-fetch-mode").is_none_or(|mode| mode == b"cors");
    may_be_cors && !lacks_preflight && head.field("cookie").is_none()
}

/// Returns whether a WebSocket request comes from a library or a desktop app. A page can set none of its headers.
fn is_non_browser_websocket(head: &RequestHead<'_>) -> bool {
    let has_fetch_site = head.field("sec-fetch-site").is_some();
    if !has_browser_user_agent(head) && !has_fetch_site && head.field("accept-language").is_none() {
        return true;
    }
    let origin = head.field("origin").unwrap_or_default();
    let is_app = match split_origin(origin) {
        // An Electron app can also show remote sites, so only a page that this machine serves counts as the app's own.
        Some((_, authority)) => is_electron(head) && std::str::from_utf8(authority).is_ok_and(is_loopback),
        None => origin != b"null" && !has_fetch_site,
    };
    is_app && head.field("cookie").is_none()
}

fn is_electron(head: &RequestHead<'_>) -> bool {
    head.field("user-agent").is_some_and(|agent| memchr::memmem::find(agent, b" Electron/").is_some())
}

/// Returns whether `origin` has the host and port that the browser connected to. Pages cannot set these headers.
fn is_own_origin(head: &RequestHead<'_>, origin: &[u8]) -> bool {
    let first = |name| head.field(name)?.split(|byte| *byte == b',').next().map(<[u8]>::trim_ascii);
    let Some((is_secure, authority)) = split_origin(origin) else { return false };
    if !is_secure && matches!(first("x-forwarded-proto"), Some(b"https" | b"wss")) {
        return false;
    }
    let default_port: &[u8] = if is_secure { b":443" } else { b":80" };
    let forwarded = first("x-forwarded-host");
    // A proxy may drop the port from `Host`, which would then match a page on the default port.
    let has_port = |host: &[u8]| host.contains(&b':') && !host.ends_with(b"]");
    let direct = if forwarded.is_some_and(has_port) { None } else { first("host") };
    let mut hosts = forwarded.into_iter().chain(direct);
    hosts.any(|host| host.strip_suffix(default_port).unwrap_or(host).eq_ignore_ascii_case(authority))
}

/// Returns whether a page sends JSON to its own host, behind a proxy that reports no port.
///
/// A page on another port needs a preflight to send JSON, and the relay's response never allows cookies.
fn is_json_from_own_host(head: &RequestHead<'_>, origin: &[u8]) -> bool {
    let types: [&[u8]; 2] = [b"application/json", b"application/x-ndjson"];
    let is_json = head.field("content-type").is_some_and(|sent| {
        // Browsers use the last of several types.
        !sent.contains(&b',') && types.iter().any(|json| sent.starts_with(json))
    });
    let without_port = origin.iter().rposition(|byte| *byte == b':').and_then(|colon| origin.get(..colon));
    is_json && head.field("cookie").is_some() && without_port.is_some_and(|origin| is_own_origin(head, origin))
}

/// Returns whether a website's origin uses HTTPS, and its host and port.
fn split_origin(origin: &[u8]) -> Option<(bool, &[u8])> {
    let secure = origin.strip_prefix(b"https://").map(|authority| (true, authority));
    secure.or_else(|| Some((false, origin.strip_prefix(b"http://")?)))
}
