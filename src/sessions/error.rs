//! The session transport's error codes, HTTP statuses and error bodies (protocol §1).
//!
//! Invariant: a message names a member, a limit or a rule, never a credential or a payload.

use std::borrow::Cow;

use crate::engine::service::{HttpError, Response};
use crate::protocol::refusal::{retry_after_header, with_insufficient_scope_header};
use crate::protocol::{AccessRefusal, Refused};
use crate::wire::http1::response_value::json_response;
use crate::wire::json::ObjectWriter;

/// The `code` of an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ErrorCode {
    /// The envelope breaks a rule of protocol §1.
    InvalidEnvelope,
    /// No such event type.
    InvalidEventType,
    /// The `aep_version` is not supported.
    UnsupportedVersion,
    /// The request or an event's payload is malformed.
    ProtocolError,
    /// The session or another resource does not exist, belongs to another tenant or is in a conflicting state. Dead
    /// letters also use this code, for example when the event expired or the consumer disconnected.
    SessionError,
    /// An ack timeout or the session's idle timeout expired.
    SessionTimeout,
    /// The session or subscription has ended.
    SessionClosed,
    /// The token or tenant is wrong, or an event carries credentials.
    Unauthorized,
    /// A subscription request is invalid or exceeds a limit.
    SubscriptionRejected,
    /// The relay failed, for example to write to its database.
    InternalError,
    /// The client exceeds one of its limits.
    RateLimited,
}

impl ErrorCode {
    /// Returns the wire name and whether the error is retryable.
    const fn name_and_retryable(self) -> (&'static str, bool) {
        match self {
            Self::InvalidEnvelope => ("invalid_envelope", false),
            Self::InvalidEventType => ("invalid_event_type", false),
            Self::UnsupportedVersion => ("unsupported_version", false),
            Self::ProtocolError => ("protocol_error", false),
            Self::SessionError => ("session_error", false),
            Self::SessionTimeout => ("session_timeout", true),
            Self::SessionClosed => ("session_closed", false),
            Self::Unauthorized => ("unauthorized", false),
            Self::SubscriptionRejected => ("subscription_rejected", false),
            Self::InternalError => ("internal_error", true),
            Self::RateLimited => ("rate_limited", true),
        }
    }
}

/// An error that is reported to a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SessionProtocolError {
    /// The code.
    pub(crate) code: ErrorCode,
    /// A description for people.
    pub message: Cow<'static, str>,
    /// The name and JSON value of the only member of `details`.
    pub(crate) detail: Option<(&'static str, String)>,
}

impl SessionProtocolError {
    /// Creates an error without details.
    #[must_use]
    pub(crate) fn new(code: ErrorCode, message: impl Into<Cow<'static, str>>) -> Self {
        Self { code, message: message.into(), detail: None }
    }

    /// Returns `{"code","message","retryable","details"?}`.
    #[must_use]
    pub(crate) fn to_json(&self) -> Vec<u8> {
        let (word, retryable) = self.code.name_and_retryable();
        let mut error = ObjectWriter::with_capacity(80 + self.message.len());
        error.string("code", word);
        error.string("message", &self.message);
        error.raw("retryable", if retryable { b"true" } else { b"false" });
        if let Some((name, value)) = &self.detail {
            let mut details = ObjectWriter::default();
            details.raw(name, value.as_bytes());
            error.raw("details", &details.finish());
        }
        error.finish()
    }

    /// Returns the HTTP response `{"error":{…}}`. Status 503 also gets `Retry-After`.
    #[must_use]
    pub(crate) fn response(&self, status: u16) -> Response {
        let mut body = ObjectWriter::with_capacity(96 + self.message.len());
        body.raw("error", &self.to_json());
        json_response(status, if status == 503 { retry_after_header() } else { Vec::new() }, body.finish())
    }
}

/// Returns an error response whose code follows from `status`.
#[must_use]
pub(crate) fn error_response(status: u16, message: impl Into<Cow<'static, str>>) -> Response {
    let code = match status {
        401 | 403 => ErrorCode::Unauthorized,
        404 | 409 => ErrorCode::SessionError,
        410 => ErrorCode::SessionClosed,
        429 => ErrorCode::RateLimited,
        500.. => ErrorCode::InternalError,
        _ => ErrorCode::ProtocolError,
    };
    SessionProtocolError::new(code, message).response(status)
}

/// Returns the response to a request that the gateway or the engine rejected.
#[must_use]
pub(crate) fn rejection_response(refused: Refused) -> Response {
    match refused {
        Refused::Method => error_response(405, "this path does not support the method; see the Allow header"),
        Refused::Unauthorized => error_response(401, "the token is missing or wrong; send Authorization: Bearer TOKEN"),
        Refused::Forbidden => {
            error_response(403, "AEP_TOKEN is not set; start the relay with a token to allow this request")
        }
        Refused::Http(error) => match error {
            HttpError::BodyTooLarge(max) => {
                error_response(413, format!("AEP_MAX_BODY: the body is larger than {max} bytes; send smaller batches"))
            }
            HttpError::Timeout => error_response(408, "the request did not arrive in time; send it again"),
            HttpError::Expectation => error_response(417, "expect: this header supports only 100-continue"),
            HttpError::ReceiveBudgetFull => {
                error_response(503, "AEP_RECEIVE_BYTES: other uploads are using all receive memory; retry shortly")
            }
            HttpError::Draining => error_response(503, "the relay is shutting down; retry shortly"),
            HttpError::Busy => error_response(503, "AEP_MAX_CONNECTIONS: too many connections; retry shortly"),
            HttpError::Malformed(rule) => error_response(400, rule),
            HttpError::Version | HttpError::UriTooLong | HttpError::HeadTooLarge | HttpError::TooManyFields => {
                error_response(400, "the URL or headers are too large, or the HTTP version is not supported")
            }
        },
    }
}

/// Returns the response to a request that a scoped token or a per-client limit stops.
pub(crate) fn access_denied_response(reason: AccessRefusal) -> Response {
    match reason {
        AccessRefusal::InvalidToken => rejection_response(Refused::Unauthorized),
        AccessRefusal::NotGranted(detail) => with_insufficient_scope_header(error_response(403, detail)),
        AccessRefusal::OverLimit(detail) => error_response(429, detail),
        AccessRefusal::Unverifiable(detail) => error_response(503, detail),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_json_has_code_retryable_and_details() {
        let error = SessionProtocolError::new(ErrorCode::InvalidEnvelope, "missing required field: id");
        let expected = r#"{"code":"invalid_envelope","message":"missing required field: id","retryable":false}"#;
        assert_eq!(String::from_utf8(error.to_json()).unwrap(), expected);
        let detail = Some(("supported", r#"["0.1"]"#.to_owned()));
        let error = SessionProtocolError { detail, ..SessionProtocolError::new(ErrorCode::UnsupportedVersion, "v") };
        let json = String::from_utf8(error.to_json()).unwrap();
        assert!(json.ends_with(r#""retryable":false,"details":{"supported":["0.1"]}}"#), "{json}");
    }

    #[test]
    fn each_http_status_maps_to_its_error_code() {
        for (status, code) in [
            (400, "protocol_error"),
            (401, "unauthorized"),
            (404, "session_error"),
            (409, "session_error"),
            (410, "session_closed"),
            (415, "protocol_error"),
            (503, "internal_error"),
        ] {
            let Response { status: sent, fields, body, .. } = error_response(status, "m");
            let body = String::from_utf8(body.into_owned()).unwrap();
            assert_eq!(sent, status);
            assert!(body.starts_with(&format!(r#"{{"error":{{"code":"{code}","message":"m""#)), "{body}");
            assert_eq!(fields.iter().any(|(name, _)| *name == "retry-after"), status == 503);
        }
    }
}
