//! An HTTP response as a value, which `response.rs` encodes.

use std::borrow::Cow;

use super::response::Field;

/// Response headers, in order.
pub type Fields = Vec<Field>;

/// An HTTP response. The encoder adds `Content-Length`, `Date` and `Connection` as needed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Response {
    /// Status code.
    pub status: u16,
    /// The headers, except those that the encoder adds.
    pub fields: Fields,
    /// The body. A response to HEAD sends only its length.
    pub body: Cow<'static, [u8]>,
    /// Whether to close the connection after this response.
    pub close: bool,
}

/// The header for a response with live state. A cached copy would hide that the relay has changed or stopped.
pub(crate) const NO_STORE: Field = ("cache-control", Cow::Borrowed("no-store"));

/// Builds a response with a JSON body, adding `Content-Type` and [`NO_STORE`] to `fields`. Publishers' 202 responses
/// lack the latter, because caches do not store them.
#[must_use]
pub(crate) fn json_response(status: u16, mut fields: Fields, body: impl Into<Cow<'static, [u8]>>) -> Response {
    fields.push(("content-type", Cow::Borrowed("application/json")));
    if status != 202 {
        fields.push(NO_STORE);
    }
    Response { status, fields, body: body.into(), close: false }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_response_appends_content_type_to_the_headers() {
        let answer = json_response(202, vec![("vary", "origin".into())], &b"{}"[..]);
        assert_eq!(answer.fields, [("vary", "origin".into()), ("content-type", "application/json".into())]);
        assert_eq!((answer.status, &*answer.body, answer.close), (202, &b"{}"[..], false));
    }
}
