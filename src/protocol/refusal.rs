//! The JSON error responses that the gateway and the activity relay share.
//!
//! This module defines the general HTTP error codes. A protocol adds its own codes, and may use a different format.
//!
//! Invariant: an error's detail names an attribute, a limit or a rule, never a secret or a payload.

use std::borrow::Cow;

use crate::engine::service::{HttpError, Response};
use crate::limits::HEADER_FIELDS_MAX;
use crate::protocol::{AccessRefusal, Refused};
use crate::wire::http1::response_value::{Fields, json_response};
use crate::wire::json::ObjectWriter;

/// The `Retry-After` value, in seconds.
const RETRY_AFTER: &str = "1";

/// The headers of a 403 for a valid token that lacks a grant (RFC 6750 §3.1).
const INSUFFICIENT_SCOPE: [(&str, Cow<'static, str>); 2] = [
    ("www-authenticate", Cow::Borrowed("Bearer error=\"insufficient_scope\"")),
    ("access-control-expose-headers", Cow::Borrowed("www-authenticate")),
];

/// Adds the challenge for a missing grant to a 403 in a protocol's own error format.
pub(crate) fn with_insufficient_scope_header(mut response: Response) -> Response {
    response.fields.extend(INSUFFICIENT_SCOPE);
    response
}

/// An error code that is sent to clients.
pub(crate) trait WireCode: Copy {
    /// Returns the code's name and HTTP status. The status is 0 if the code is never sent over HTTP.
    fn row(self) -> (&'static str, u16);
}

/// The HTTP errors that apply to any endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HttpCode {
    /// The request is invalid.
    BadRequest,
    /// The request's `Origin` is not allowed.
    ForbiddenOrigin,
    /// No such path.
    NotFound,
    /// The path does not support the method.
    MethodNotAllowed,
    /// The headers or the body arrived too slowly.
    Timeout,
    /// The body exceeds its size limit.
    PayloadTooLarge,
    /// The request line exceeds the header size limit.
    UriTooLong,
    /// The content type or encoding is unsupported.
    UnsupportedMediaType,
    /// `Expect` other than `100-continue`.
    ExpectationFailed,
    /// The request's host is not allowed.
    Misdirected,
    /// The path requires a WebSocket upgrade, or the WebSocket version is unsupported.
    UpgradeRequired,
    /// The headers exceed their size or count limit.
    HeadTooLarge,
    /// The relay cannot handle the request at present, for example for lack of capacity.
    Busy,
    /// The relay is shutting down.
    Draining,
    /// The HTTP version is unsupported.
    VersionNotSupported,
    /// A scoped token lacks a grant.
    NotGranted,
    /// The client exceeds one of its limits.
    TooManyRequests,
}

impl WireCode for HttpCode {
    fn row(self) -> (&'static str, u16) {
        match self {
            Self::BadRequest => ("bad-request", 400),
            Self::ForbiddenOrigin => ("forbidden-origin", 403),
            Self::NotFound => ("not-found", 404),
            Self::MethodNotAllowed => ("method-not-allowed", 405),
            Self::Timeout => ("timeout", 408),
            Self::PayloadTooLarge => ("payload-too-large", 413),
            Self::UriTooLong => ("uri-too-long", 414),
            Self::UnsupportedMediaType => ("unsupported-media-type", 415),
            Self::ExpectationFailed => ("expectation-failed", 417),
            Self::Misdirected => ("misdirected", 421),
            Self::UpgradeRequired => ("upgrade-required", 426),
            Self::HeadTooLarge => ("head-too-large", 431),
            Self::Busy => ("busy", 503),
            Self::Draining => ("draining", 503),
            Self::VersionNotSupported => ("bad-request", 505),
            Self::NotGranted => ("unauthorized", 403),
            Self::TooManyRequests => ("limit-exceeded", 429),
        }
    }
}

/// An error for a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Refusal<C> {
    /// The machine-readable code.
    pub(crate) code: C,
    /// The human-readable explanation.
    pub(crate) detail: Cow<'static, str>,
    /// The 1-based line of a batch that caused the error.
    pub line: Option<u64>,
    /// The cell that owns the session, if it is a different one.
    pub(crate) cell: Option<Box<str>>,
}

impl<C: WireCode> Refusal<C> {
    /// Creates an error without a line number.
    #[must_use]
    pub(crate) fn new(code: C, detail: impl Into<Cow<'static, str>>) -> Self {
        Self { code, detail: detail.into(), line: None, cell: None }
    }

    /// Builds the HTTP response, with the headers `fields` and the body `{"error":…,"detail":…,"line":…}`.
    #[must_use]
    pub(crate) fn response(&self, fields: Fields) -> Response {
        self.response_with_numeric_members(fields, &[])
    }

    /// Builds the HTTP response with additional numeric members, such as the limit that was exceeded.
    pub(crate) fn response_with_numeric_members(&self, mut fields: Fields, figures: &[(&str, usize)]) -> Response {
        let (word, status) = self.code.row();
        if (word, status) == HttpCode::NotGranted.row() {
            fields.extend(INSUFFICIENT_SCOPE);
        }
        let mut body = ObjectWriter::with_capacity(64 + self.detail.len());
        body.string("error", word);
        body.string("detail", &self.detail);
        body.optional("cell", self.cell.as_deref());
        if let Some(line) = self.line {
            body.number("line", line);
        }
        for (name, figure) in figures {
            body.number(name, *figure as u64);
        }
        json_response(status, fields, body.finish())
    }
}

/// Builds the response for an error that the engine detected.
#[must_use]
pub(crate) fn http_error_response(error: HttpError) -> Response {
    let refusal = match error {
        HttpError::Malformed(rule) => Refusal::new(HttpCode::BadRequest, rule),
        HttpError::Version => Refusal::new(HttpCode::VersionNotSupported, "unsupported HTTP version; use 1.1 or 1.0"),
        HttpError::UriTooLong => Refusal::new(HttpCode::UriTooLong, "AEP_HEAD_BYTES: the request line is too long"),
        HttpError::HeadTooLarge => {
            Refusal::new(HttpCode::HeadTooLarge, "AEP_HEAD_BYTES: the request headers are too large")
        }
        HttpError::TooManyFields => {
            Refusal::new(HttpCode::HeadTooLarge, format!("the request has more than {HEADER_FIELDS_MAX} header fields"))
        }
        HttpError::Expectation => {
            Refusal::new(HttpCode::ExpectationFailed, "expect: this header supports only 100-continue")
        }
        HttpError::BodyTooLarge(max) => Refusal::new(
            HttpCode::PayloadTooLarge,
            format!("AEP_MAX_BODY: more than {max} bytes in one body; send smaller requests"),
        ),
        HttpError::Timeout => Refusal::new(HttpCode::Timeout, "timed out while receiving the request"),
        HttpError::Busy => Refusal::new(HttpCode::Busy, "AEP_MAX_CONNECTIONS: too many connections; retry later"),
        HttpError::ReceiveBudgetFull => {
            Refusal::new(HttpCode::Busy, "AEP_RECEIVE_BYTES: too many large uploads are in progress; retry later")
        }
        HttpError::Draining => Refusal::new(HttpCode::Draining, "the relay is shutting down; retry later"),
    };

    if let HttpError::BodyTooLarge(max) = error {
        return refusal.response_with_numeric_members(Vec::new(), &[("max_bytes", max)]);
    }
    let later = matches!(error, HttpError::Busy | HttpError::ReceiveBudgetFull | HttpError::Draining);
    refusal.response(if later { retry_after_header() } else { Vec::new() })
}

/// Builds the default response for a [`Refused`] request.
#[must_use]
pub(crate) fn rejection_response(refused: Refused) -> Response {
    match refused {
        Refused::Method => {
            Refusal::new(HttpCode::MethodNotAllowed, "this path only supports the methods in the Allow header")
                .response(Vec::new())
        }
        Refused::Unauthorized => json_response(401, Vec::new(), &b"{\"error\":\"unauthorized\"}"[..]),
        Refused::Forbidden => json_response(403, Vec::new(), &b"{\"error\":\"unauthorized\"}"[..]),
        Refused::Http(error) => http_error_response(error),
    }
}

/// Returns the `Retry-After` header for a temporary refusal.
#[must_use]
pub(crate) fn retry_after_header() -> Fields {
    vec![("retry-after", Cow::Borrowed(RETRY_AFTER))]
}

/// Builds the default response for an [`AccessRefusal`].
pub(crate) fn access_denied_response(reason: AccessRefusal) -> Response {
    match reason {
        AccessRefusal::InvalidToken => rejection_response(Refused::Unauthorized),
        AccessRefusal::NotGranted(detail) => Refusal::new(HttpCode::NotGranted, detail).response(Vec::new()),
        AccessRefusal::OverLimit(detail) => Refusal::new(HttpCode::TooManyRequests, detail).response(Vec::new()),
        AccessRefusal::Unverifiable(detail) => Refusal::new(HttpCode::Busy, detail).response(retry_after_header()),
    }
}
