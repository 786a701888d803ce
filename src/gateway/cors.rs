//! CORS headers, preflights and origin checks (`docs/reference/protocol-activity.md` §4, §6).

use std::borrow::Cow;

use super::cross_origin;
use crate::engine::service::Response;
use crate::ops::origins::Origins;
use crate::wire::http1::RequestHead;
use crate::wire::http1::response_value::Fields;

const ALLOW_HEADERS: &str =
    "authorization, content-type, aep-version, last-event-id, cache-control, accept, content-encoding";
/// How long a browser may cache a preflight, in seconds.
const MAX_AGE: &str = "86400";

#[derive(Debug)]
pub(super) struct Cors {
    origins: Origins,
}

impl Cors {
    pub(super) fn new(origins: Origins) -> Self {
        Self { origins }
    }

    /// Adds the CORS headers for any response to a request, including errors. `head` is `None` if the request cannot be
    /// parsed.
    ///
    /// By default, any origin may read with `*`. With a list in `AEP_ORIGINS`, only a listed origin gets the header,
    /// so responses have `Vary: Origin`. The admin listener sends neither.
    pub(super) fn add_headers(&self, head: Option<&RequestHead<'_>>, fields: &mut Fields) {
        if self.origins == Origins::Own {
            return;
        }
        if self.origins.has_wildcard_cors() {
            return fields.push(("access-control-allow-origin", Cow::Borrowed("*")));
        }
        fields.push(("vary", Cow::Borrowed("Origin")));
        let origin = head.and_then(origin_header_if_unique);
        let allowed = origin.filter(|origin| self.origins.allows(origin));
        if let Some(origin) = allowed.and_then(|origin| std::str::from_utf8(origin).ok()) {
            fields.push(("access-control-allow-origin", Cow::Owned(origin.to_owned())));
        }
    }

    /// Builds the response to `OPTIONS`. A forbidden origin gets no CORS methods or headers.
    pub(super) fn preflight_response(&self, allow: String, head: &RequestHead<'_>) -> Response {
        let mut fields = Vec::new();
        if self.origins.has_wildcard_cors() || self.allows_origin(head) {
            fields.push(("access-control-allow-methods", Cow::Owned(allow.clone())));
            fields.push(("access-control-allow-headers", Cow::Borrowed(ALLOW_HEADERS)));
            fields.push(("access-control-max-age", Cow::Borrowed(MAX_AGE)));
        }
        fields.push(("allow", Cow::Owned(allow)));
        Response { status: 204, fields, body: Cow::Borrowed(b""), close: false }
    }

    /// Returns whether a request may change state or open a WebSocket.
    ///
    /// CORS does not prevent either: a browser may send the request and only hide the response. Browsers send `Origin`
    /// with both, so a request without it passes. Any other needs exactly one allowed `Origin`, unless all are allowed.
    pub(super) fn allows_write_or_upgrade(&self, head: &RequestHead<'_>) -> bool {
        head.field("origin").is_none() || self.allows_origin(head)
    }

    /// Returns whether the request's `Origin` is allowed.
    fn allows_origin(&self, head: &RequestHead<'_>) -> bool {
        if self.origins == Origins::Own {
            let host = head.field("host").unwrap_or_default();
            let schemes = [&b"http://"[..], b"https://"];
            let own = origin_header_if_unique(head)
                .and_then(|origin| schemes.iter().find_map(|scheme| origin.strip_prefix(*scheme)));
            return own.is_some_and(|authority| authority.eq_ignore_ascii_case(host));
        }
        self.origins == Origins::Any
            || (self.origins == Origins::Local && cross_origin::is_from_own_page(head))
            || origin_header_if_unique(head).is_some_and(|origin| self.origins.allows(origin))
    }
}

/// Returns the request's `Origin` if it has exactly one.
fn origin_header_if_unique<'a>(head: &RequestHead<'a>) -> Option<&'a [u8]> {
    let mut origins = head.fields_named("origin");
    let first = origins.next()?;
    if origins.next().is_some() {
        return None;
    }
    Some(first)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request_head(fields: &str) -> String {
        format!("GET /socket HTTP/1.1\r\nHost: r\r\n{fields}\r\n")
    }

    #[test]
    fn only_the_exact_origin_is_admitted() {
        let cors = Cors::new(Origins::Listed(vec!["https://good.example".into()]));
        for (fields, may) in [
            ("", true),
            ("Origin: https://good.example\r\n", true),
            ("Origin: https://evil.test\r\n", false),
            ("Origin: https://good.example.evil.test\r\n", false),
            ("Origin: https://evilgood.example\r\n", false),
            ("Origin: http://good.example\r\n", false),
            ("Origin: null\r\n", false),
            ("Origin: https://good.example\r\nOrigin: https://good.example\r\n", false),
        ] {
            let text = request_head(fields);
            let head = RequestHead::decode_whole(text.as_bytes()).unwrap();
            assert_eq!(cors.allows_write_or_upgrade(&head), may, "{fields}");
            let mut added = Vec::new();
            cors.add_headers(Some(&head), &mut added);
            let is_allowed = added.iter().any(|(name, _)| *name == "access-control-allow-origin");
            assert_eq!(is_allowed, may && !fields.is_empty(), "{fields}");
        }
    }
}
