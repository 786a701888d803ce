//! The messages that have no variant of their own in the released [`SessionMail`](super::SessionMail).

use std::sync::Arc;

use super::SessionRef;
use crate::engine::service::{ConnId, SendLane};

/// A message between cores. `into()` makes it a `SessionMail`, which is sent and queued in order with all others.
#[derive(Debug)]
pub(in crate::sessions) enum SessionNotice {
    /// Core → owner: a stream's `worker_id`. Precedes `SessionMail::Attach`.
    Named { conn: ConnId, name: Arc<str> },
    /// Core → owner: the relay itself is closing a stream. Precedes `SessionMail::Detach`.
    Dismissed { conn: ConnId, session: SessionRef },
}

impl SessionNotice {
    /// Returns the notice's lane. A notice in the ingest lane then waits in the owner's queue, and any other in the
    /// clients' queue.
    pub(in crate::sessions) const fn lane(&self) -> SendLane {
        match self {
            Self::Named { .. } | Self::Dismissed { .. } => SendLane::IngestReserved,
        }
    }

    /// Returns the bytes that count against queue limits.
    pub(super) fn weight(&self) -> usize {
        let payload = match self {
            Self::Named { name, .. } => name.len(),
            Self::Dismissed { .. } => 0,
        };
        size_of::<Self>() + payload
    }
}
