//! Reads the crate-private row types from either database.

use super::{HistorySpanRow, LeaseRow, RecentEventsRow, ReleaseRow};
use crate::store::decode::{FromRow, RowReader};

impl FromRow for HistorySpanRow {
    fn from_row<R: RowReader>(row: &R) -> Result<Self, R::Error> {
        Ok(Self {
            session: row.number("session")?,
            last_sequence: row.number("newest")?,
            last_arrived_at_ms: row.number("arrived")?,
            events: row.number("events")?,
        })
    }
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

impl FromRow for RecentEventsRow {
    fn from_row<R: RowReader>(row: &R) -> Result<Self, R::Error> {
        Ok(Self::stored(row.number("accepted_at_ms")?, row.bytes("fingerprints")?.to_vec()))
    }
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
