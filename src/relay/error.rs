//! The codes of what only the activity relay refuses (contract §4, §6, §7); those of HTTP itself are the floor's
//! (`protocol/refusal.rs`).
//!
//! A refusal over HTTP becomes one JSON body; on a WebSocket the same codes travel in `error` frames
//! (`frames/message.rs`). Adding a code means adding a row to the table.

use crate::ops::metrics::RejectionCode;
use crate::protocol::refusal::WireCode;

/// Every code the relay answers with.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Code {
    /// Token wrong or missing; on a WebSocket also: not this role, or control without a token.
    Unauthorized,
    /// An event that the scoped token may not publish.
    NotGranted,
    /// A command by POST.
    ControlRequiresDuplex,
    /// Batch over its limit.
    TooManyEvents,
    /// An event that does not fit in a message of the cluster's NATS server.
    EventTooLarge,
    /// Not JSON.
    InvalidJson,
    /// JSON, but no event.
    InvalidEvent,
    /// No filter, or on a WebSocket any fault of a `subscribe`.
    InvalidFilter,
    /// No resume position.
    InvalidFrom,
    /// A named limit is exceeded.
    LimitExceeded,
    /// The first message was no hello, or none came.
    HelloRequired,
    /// No common protocol version.
    VersionUnsupported,
    /// A hello that breaks its rules.
    InvalidHello,
    /// No live claimant.
    NoRoute,
    /// Several claimants.
    Ambiguous,
    /// The claimant does not accept the command.
    Unsupported,
}

/// As which an event, or a batch, that was not taken is counted.
impl From<Code> for RejectionCode {
    fn from(code: Code) -> Self {
        match code {
            Code::InvalidJson => Self::InvalidJson,
            Code::ControlRequiresDuplex => Self::ControlRequiresDuplex,
            Code::TooManyEvents => Self::TooManyEvents,
            Code::NotGranted => Self::Unauthorized,
            _ => Self::InvalidEvent,
        }
    }
}

impl WireCode for Code {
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
        }
    }
}

impl Code {
    /// The word on the wire.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.row().0
    }
}
