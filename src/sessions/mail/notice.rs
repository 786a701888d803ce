//! The messages that have no variant of their own in [`SessionMail`](super::SessionMail). New ones go here.

use std::sync::Arc;

use super::SessionRef;
use crate::engine::service::{ConnId, SendLane};
use crate::sessions::event::EnvelopeVersion;

/// The query parameters of a stream that the released [`AttachRequest`](super::AttachRequest) has no fields for.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct StreamOptions {
    pub(crate) worker: Option<Arc<str>>,
    /// The sorted sequences of the tasks that a reconnecting worker still holds.
    pub(crate) resumed: Option<Vec<u64>>,
    pub(crate) version: Option<EnvelopeVersion>,
}

/// A message for an owner. `into()` makes it a `SessionMail`, which is sent and queued in order with all others. For a
/// message to a core's clients, add a variant here too, and route it in `mail_decoding.rs`.
#[derive(Debug)]
pub(in crate::sessions) enum SessionNotice {
    /// Core → owner: a stream's options. Precedes `SessionMail::Attach`.
    Options { conn: ConnId, options: StreamOptions },
    /// Core → owner: the relay itself is closing a stream. Precedes `SessionMail::Detach`.
    Dismissed { conn: ConnId, session: SessionRef },
}

impl SessionNotice {
    pub(in crate::sessions) const fn lane(&self) -> SendLane {
        match self {
            Self::Options { .. } | Self::Dismissed { .. } => SendLane::IngestReserved,
        }
    }

    /// Returns the bytes that count against queue limits.
    pub(super) fn queued_bytes(&self) -> usize {
        let payload = match self {
            Self::Options { options, .. } => {
                options.worker.as_deref().map_or(0, str::len) + options.resumed.as_deref().map_or(0, size_of_val)
            }
            Self::Dismissed { .. } => 0,
        };
        size_of::<Self>() + payload
    }
}
