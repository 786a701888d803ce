//! Changes to the state of deliveries: workers' leases, acknowledged dead letters and deduplication.
//!
//! [`Edit`](super::Edit) is released and cannot gain variants, so a new kind of change goes in [`DeliveryEdit`].

use std::sync::Arc;

use super::recent_events::RecentEventsRow;
use super::row_reader::{FromRow, RowReader};

/// A change that is applied after the other edits of its commit, and is dropped if the commit fails.
#[derive(Debug)]
pub(crate) enum DeliveryEdit {
    SaveLease(LeaseRow),
    ReleaseLease(ReleaseRow),
    /// Does what `Edit::AcknowledgeDeadLetters` does, but spares dead letters with another sequence.
    AcknowledgeDeadLetter {
        session: Arc<str>,
        tenant: Option<Arc<str>>,
        event_id: String,
        sequence: u64,
    },
    /// Adds the row, and deletes the rows that have left its window.
    SaveRecentEvents(RecentEventsRow),
}

impl DeliveryEdit {
    /// Returns its approximate size in memory, which counts towards the queue limit.
    pub(super) fn approximate_bytes(&self) -> usize {
        let texts = match self {
            Self::SaveRecentEvents(row) => row.encoded_records().len(),
            Self::AcknowledgeDeadLetter { event_id, .. } => event_id.len(),
            Self::SaveLease(_) | Self::ReleaseLease(_) => 0,
        };
        size_of::<Self>() + texts
    }
}

/// The named worker that received one attempt of a pending delivery.
#[derive(Debug)]
pub(crate) struct LeaseRow {
    /// The session's incarnation.
    pub(crate) session: u64,
    pub(crate) sequence: u64,
    pub(crate) subscription: u32,
    pub(crate) attempt: u32,
    pub(crate) worker: Arc<str>,
    /// A hash of the event's `task_id`, or 0.
    pub(crate) task_hash: u32,
    pub(crate) timeout_ms: u64,
}

impl FromRow for LeaseRow {
    fn from_row<R: RowReader>(row: &R) -> Result<Self, R::Error> {
        Ok(Self {
            session: row.number("session")?,
            sequence: row.number("sequence")?,
            subscription: row.number("subscription")?,
            attempt: row.number("leased_attempt")?,
            worker: row.text("worker")?.into(),
            task_hash: row.number("task_hash")?,
            timeout_ms: row.number("lease_ms")?,
        })
    }
}

/// A pending delivery whose worker has left.
#[derive(Debug)]
pub(crate) struct ReleaseRow {
    /// The session's incarnation.
    pub(crate) session: u64,
    pub(crate) sequence: u64,
    pub(crate) subscription: u32,
    /// Above 0 if a worker has failed while it held it.
    pub(crate) worker_failures: u8,
}

impl FromRow for ReleaseRow {
    fn from_row<R: RowReader>(row: &R) -> Result<Self, R::Error> {
        Ok(Self {
            session: row.number("session")?,
            sequence: row.number("sequence")?,
            subscription: row.number("subscription")?,
            worker_failures: row.number("worker_failures")?,
        })
    }
}
