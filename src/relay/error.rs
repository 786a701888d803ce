//! The activity relay's error codes (protocol §4, §6, §7). General HTTP errors are in `protocol/refusal.rs`.
//!
//! A code is sent in a JSON response body, or in a WebSocket `error` frame (`frames/message.rs`).

use crate::ops::metrics::RejectionCode;
use crate::protocol::refusal::{self, WireCode};
use crate::wire::http1::response_value::Fields;

/// An error code of the activity relay.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum ErrorCode {
    /// The client's token or role does not permit the request, or commands are disabled.
    Unauthorized,
    /// An event that the scoped token may not publish.
    NotGranted,
    /// A command was sent by POST without `AEP_POST_COMMANDS`.
    ControlRequiresDuplex,
    /// A batch has more events than `AEP_MAX_BATCH`.
    TooManyEvents,
    /// An event that does not fit in a message of the cluster's NATS server.
    EventTooLarge,
    /// The input is not valid JSON.
    InvalidJson,
    /// The JSON is not a valid event.
    InvalidEvent,
    /// The filter is invalid. On a WebSocket, also any other malformed `subscribe`.
    InvalidFilter,
    /// The resume position or cursor is invalid.
    InvalidFrom,
    /// A named limit is exceeded.
    LimitExceeded,
    /// The first message was not a hello, or did not arrive in time.
    HelloRequired,
    /// No common protocol version.
    VersionUnsupported,
    /// The hello is too large.
    InvalidHello,
    /// No connected agent claims the command's session.
    NoRoute,
    /// Several agents claim the command's session.
    Ambiguous,
    /// The claimant does not accept the command.
    Unsupported,
    /// The session belongs to another cell.
    WrongCell,
    /// The session's key is moving between cells.
    KeyMoving,
}

/// Maps a code to its label in the metric of rejected events.
impl From<ErrorCode> for RejectionCode {
    fn from(code: ErrorCode) -> Self {
        match code {
            ErrorCode::InvalidJson => Self::InvalidJson,
            ErrorCode::ControlRequiresDuplex => Self::ControlRequiresDuplex,
            ErrorCode::TooManyEvents => Self::TooManyEvents,
            ErrorCode::EventTooLarge => Self::PayloadTooLarge,
            ErrorCode::NotGranted => Self::Unauthorized,
            ErrorCode::WrongCell => Self::WrongCell,
            _ => Self::InvalidEvent,
        }
    }
}

impl WireCode for ErrorCode {
    fn row(self) -> (&'static str, u16) {
        match self {
            Self::Unauthorized => ("unauthorized", 401),
            Self::NotGranted => ("unauthorized", 403),
            Self::ControlRequiresDuplex => ("control-requires-duplex", 403),
            Self::TooManyEvents => ("too-many-events", 413),
            Self::EventTooLarge => ("payload-too-large", 413),
            Self::InvalidJson => ("invalid-json", 400),
            Self::InvalidEvent => ("invalid-event", 400),
            Self::InvalidFilter => ("invalid-filter", 400),
            Self::InvalidFrom => ("invalid-from", 400),
            Self::LimitExceeded => ("limit-exceeded", 400),
            Self::HelloRequired => ("hello-required", 0),
            Self::VersionUnsupported => ("version-unsupported", 0),
            Self::InvalidHello => ("invalid-hello", 0),
            Self::NoRoute => ("no-route", 0),
            Self::Ambiguous => ("ambiguous", 0),
            Self::Unsupported => ("unsupported", 0),
            Self::WrongCell => ("wrong-cell", 421),
            Self::KeyMoving => ("busy", 503),
        }
    }
}

impl ErrorCode {
    /// Returns the code as it is sent to clients.
    #[must_use]
    pub(crate) fn as_str(self) -> &'static str {
        self.row().0
    }

    /// Returns the headers of an HTTP response with this code.
    pub(crate) fn headers(self) -> Fields {
        if self == Self::KeyMoving { refusal::retry_after_header() } else { Vec::new() }
    }
}
