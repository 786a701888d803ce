//! Distinguishes a relay's responses from those of a proxy, firewall or sign-in page, and describes the latter.
//!
//! The rules hold for every release of aep-relay and for the reference relay.
//!
//! Publishing succeeds with 202, or another 2xx whose JSON has `accepted`. An HTML page is never a success, and a
//! firewall's challenge is an outage whatever its status. An SSE subscription needs 200 with
//! `text/event-stream`, and a WebSocket the relay's `hello`. Other requests need what the relay returns on that route.
//! An error status has the same effect whichever server sent it, but the message blames the relay or the token only if
//! the response has a relay's error code.

use ureq::http::{HeaderMap, Response};

use super::http_client::RelayRequest;
use crate::ops::relay_url::RelayUrl;
use crate::wire::json::{Kind, Value, value_at};

/// Follows the description of an error response that has no relay's error code. It claims no more, because the
/// reference relay sends some errors without a code.
pub(crate) const PROXY_ADVICE: &str =
    "a proxy, firewall or sign-in page may have answered, so check the URL and what is in front of the relay";

/// Returns whether AWS WAF has stopped the request to test for a browser. Its challenge has the status 202, and its
/// CAPTCHA 405. Both have a body only if the request accepts HTML.
pub(crate) fn is_firewall_challenge(headers: &HeaderMap) -> bool {
    headers.contains_key("x-amzn-waf-action")
}

/// Returns whether a response is a firewall's challenge or an HTML page. A proxy may label a relay's JSON as HTML.
pub(crate) fn is_challenge_or_page(headers: &HeaderMap, body: &str) -> bool {
    is_firewall_challenge(headers) || (is_html(headers, body) && !body.trim_start().starts_with('{'))
}

/// Returns whether a response is labelled as HTML, or begins like it.
pub(crate) fn is_html(headers: &HeaderMap, body: &str) -> bool {
    media_type(headers) == "text/html" || body.trim_start().starts_with('<')
}

/// Returns whether a 2xx response to `request` is a relay's, provided that [`is_challenge_or_page`] does not hold.
pub(crate) fn is_relay_success(request: &RelayRequest<'_>, status: u16, body: &str) -> bool {
    let root = value_at(body.trim_start(), 0).filter(|root| root.kind == Kind::Object);
    let member = |name| root?.member(name);
    let path = request.path();

    let name = match (request.method, path) {
        // The specification confirms events with 202 and an optional body.
        ("POST", "/events") => {
            return status == 202 || member("accepted").is_some_and(|it| !matches!(it.kind, Kind::False | Kind::Null));
        }
        (_, "/events" | "/.well-known/aep") => return member("aep").or_else(|| member("capabilities")).is_some(),
        ("DELETE", "/history") => "erased",
        (_, "/history") => "cursor",
        (_, "/healthz") => "ok",
        (_, "/questions" | "/connections" | "/slow" | "/sessions" | "/principals" | "/ready") => &path[1..],
        (_, "/drain") => "draining",
        (_, "/reload") => "changed",
        (_, "/log") => "filter",
        (_, "/aep/api/dlq") => "records",
        _ if path.ends_with("/disconnect") => "disconnected",
        _ => return root.is_some(),
    };
    member(name).is_some()
}

/// Returns whether a response opens an SSE stream that the commands can read.
#[cfg(feature = "client")]
pub(super) fn is_event_stream<T>(response: &Response<T>) -> bool {
    let headers = response.headers();
    response.status() == 200 && media_type(headers) == "text/event-stream" && content_encoding(headers).is_none()
}

/// Returns the error code in the body of a relay's error response, or `None` for any other JSON.
///
/// Other servers have an `error` member too, with values such as `Forbidden` or `invalid_token`.
pub(crate) fn relay_error_code(body: Value<'_>) -> Option<String> {
    let code = ["error", "code"].into_iter().find_map(|name| body.member(name)?.string())?;
    let has_relay_syntax = code.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-');
    let is_distinctive =
        code.contains('-') || body.member("detail").is_some() || matches!(&*code, "unauthorized" | "draining");

    (has_relay_syntax && is_distinctive).then(|| code.into_owned())
}

/// Returns the reason that a relay gives in `WWW-Authenticate` for refusing a scoped token.
#[cfg(feature = "client")]
pub(super) fn token_refusal_reason(headers: &HeaderMap) -> Option<&str> {
    header(headers, "www-authenticate").split_once("error_description=\"")?.1.split('"').next()
}

/// Explains a challenge, or a 2xx response to `request` that is not a relay's. `body` is `None` if it has not been read.
///
/// The body is not quoted, because some servers echo the request, with its token.
pub(crate) fn describe_foreign_success<T>(
    url: &RelayUrl,
    request: &RelayRequest<'_>,
    response: &Response<T>,
    body: Option<&str>,
) -> String {
    let headers = response.headers();
    let is_empty = body.map_or(response.status() == 204 || header(headers, "content-length") == "0", str::is_empty);
    let content = match (describe_unquotable_body(headers, body.unwrap_or_default()), media_type(headers).as_str()) {
        _ if is_empty && !is_challenge_or_page(headers, "") => "an empty body".to_owned(),
        (Some(description), _) => description,
        (None, "") => "a body without a content type".to_owned(),
        (None, other) => format!("an unexpected body of type {other:.100}"),
    };

    format!(
        "{url} does not respond like a relay: {} {} got status {} with {content}; check the URL, and that any proxy \
         forwards this request to the relay",
        request.method,
        request.path(),
        response.status().as_u16(),
    )
}

/// Describes an error response that has no relay's error code. The result is empty if the response shows nothing.
pub(crate) fn describe_foreign_error<T>(response: &Response<T>, body: &str) -> String {
    let headers = response.headers();

    // The query of a sign-in page's address is long, and may hold a secret.
    let location = header(headers, "location").split(['?', '#']).next().unwrap_or_default();
    if !location.is_empty() {
        return format!("a redirect to {location:.200}, which is not followed");
    }

    let scheme = header(headers, "www-authenticate").split(' ').next().unwrap_or_default();
    if !scheme.is_empty() && !scheme.eq_ignore_ascii_case("bearer") {
        return format!("a request for {scheme:.100} authentication");
    }

    describe_unquotable_body(headers, body).unwrap_or_else(|| body.trim().to_owned())
}

/// Describes a firewall's challenge, or a body that is compressed or HTML.
fn describe_unquotable_body(headers: &HeaderMap, body: &str) -> Option<String> {
    if is_firewall_challenge(headers) {
        return Some("a challenge from AWS WAF that only a browser can pass".to_owned());
    }
    if let Some(encoding) = content_encoding(headers) {
        return Some(format!("a body in the unsupported encoding {encoding}"));
    }
    if !is_html(headers, body) {
        return None;
    }

    let title = body.split_once("<title>").and_then(|(_, rest)| rest.split('<').next());
    Some(match title {
        Some(title) => format!("an HTML page titled \"{:.100}\"", title.trim()),
        None => "an HTML page".to_owned(),
    })
}

/// Returns the content type in lowercase, without its parameters and without a repetition that a proxy has added.
fn media_type(headers: &HeaderMap) -> String {
    header(headers, "content-type").split([';', ',']).next().unwrap_or_default().trim().to_ascii_lowercase()
}

/// Returns the compression of a body. Some servers put other values in this header, such as `identity` or `none`.
fn content_encoding(headers: &HeaderMap) -> Option<&'static str> {
    let encoding = header(headers, "content-encoding");
    ["gzip", "deflate", "br", "zstd"].into_iter().find(|known| encoding.eq_ignore_ascii_case(known))
}

fn header<'a>(headers: &'a HeaderMap, name: &str) -> &'a str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}
