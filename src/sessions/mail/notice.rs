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
    /// Whether the stream has `worker_events=own`.
    pub(crate) own_reports_only: bool,
}

/// A message that `into()` makes a `SessionMail`, which is sent and queued in order with all others.
#[derive(Debug)]
pub(in crate::sessions) enum SessionNotice {
    /// Core → owner: a stream's options. Precedes `SessionMail::Attach`.
    Options { conn: ConnId, options: StreamOptions },
    /// Core → owner: the relay itself is closing a stream. Precedes `SessionMail::Detach`.
    Dismissed { conn: ConnId, session: SessionRef },
    /// Owner → core: the session's next `SessionMail::Live` is a report, which streams with `worker_events=own` skip.
    ReportFollows { session: SessionRef },
    /// Owner → core: the copy of a report for its author's stream, which has `worker_events=own`.
    OwnReport { conn: ConnId, text: Vec<u8> },
}

impl SessionNotice {
    pub(in crate::sessions) const fn lane(&self) -> SendLane {
        match self {
            Self::Options { .. } | Self::Dismissed { .. } => SendLane::IngestReserved,
            Self::ReportFollows { .. } | Self::OwnReport { .. } => SendLane::Fanout,
        }
    }

    /// Returns the bytes that count against queue limits.
    pub(super) fn queued_bytes(&self) -> usize {
        let payload = match self {
            Self::Options { options, .. } => {
                options.worker.as_deref().map_or(0, str::len) + options.resumed.as_deref().map_or(0, size_of_val)
            }
            Self::OwnReport { text, .. } => text.len(),
            Self::Dismissed { .. } | Self::ReportFollows { .. } => 0,
        };
        size_of::<Self>() + payload
    }
}
