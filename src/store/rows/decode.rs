//! Reads the row types from either database.

use super::{
    DeadLetterRow, EndedSessionRow, EventRow, LeaseRow, PendingRow, PolicyRow, RejectionRow, ReleaseRow, SessionRow,
    SessionStateRow, SubscriptionRow,
};
use crate::store::row_reader::{FromRow, RowReader};

impl FromRow for DeadLetterRow {
    fn from_row<R: RowReader>(row: &R) -> Result<Self, R::Error> {
        Ok(Self {
            id: row.text("id")?,
            session: row.text("session")?,
            tenant: row.optional_text("tenant")?,
            incarnation: row.number("incarnation")?,
            subscription_id: row.text("subscription_id")?,
            event_id: row.text("event_id")?,
            created_at_ms: row.number("created_at_ms")?,
            payload: row.bytes("payload")?.into(),
        })
    }
}

impl FromRow for EndedSessionRow {
    fn from_row<R: RowReader>(row: &R) -> Result<Self, R::Error> {
        Ok(Self {
            name: row.text("name")?,
            is_closed: row.read_bool("is_closed")?,
            ended_at_ms: row.number("ended_at_ms")?,
        })
    }
}

impl FromRow for EventRow {
    fn from_row<R: RowReader>(row: &R) -> Result<Self, R::Error> {
        Ok(Self {
            session: row.number("session")?,
            sequence: row.number("sequence")?,
            event_id: row.text("event_id")?,
            mode: row.text("mode")?.into(),
            arrived_at_ms: row.number("arrived_at_ms")?,
            expires_at_ms: row.optional_number("expires_at_ms")?,
            replayable: row.read_bool("replayable")?,
            posted: row.bytes("posted")?.into(),
        })
    }
}

impl FromRow for PendingRow {
    fn from_row<R: RowReader>(row: &R) -> Result<Self, R::Error> {
        Ok(Self {
            session: row.number("session")?,
            sequence: row.number("sequence")?,
            subscription: row.number("subscription")?,
            event_id: row.text("event_id")?,
            previous_sequence: row.number("previous_sequence")?,
            attempts: row.number("attempts")?,
            last_attempt_at_ms: row.optional_number("last_attempt_at_ms")?,
            expires_at_ms: row.optional_number("expires_at_ms")?,
            policy: row.optional_number("max_attempts")?.map(|_| PolicyRow::from_row(row)).transpose()?,
        })
    }
}

impl FromRow for PolicyRow {
    fn from_row<R: RowReader>(row: &R) -> Result<Self, R::Error> {
        Ok(Self {
            max_attempts: row.number("max_attempts")?,
            backoff_ms: row.number("backoff_ms")?,
            backoff_multiplier: row.read_f64("backoff_multiplier")?,
            max_backoff_ms: row.number("max_backoff_ms")?,
            ack_timeout_ms: row.number("ack_timeout_ms")?,
        })
    }
}

impl FromRow for RejectionRow {
    fn from_row<R: RowReader>(row: &R) -> Result<Self, R::Error> {
        Ok(Self {
            session: row.number("session")?,
            sequence: row.number("sequence")?,
            subscription: row.number("subscription")?,
            attempt: row.number("rejected_attempt")?,
            at_ms: row.number("rejected_at_ms")?,
            error: row.text("rejection")?,
            retryable: row.read_bool("retryable")?,
        })
    }
}

impl FromRow for SessionRow {
    fn from_row<R: RowReader>(row: &R) -> Result<Self, R::Error> {
        Ok(Self {
            incarnation: row.number("incarnation")?,
            name: row.text("name")?,
            tenant: row.optional_text("tenant")?,
            heartbeat_ms: row.number("heartbeat_ms")?,
            sequence_reserved: row.number("sequence_reserved")?,
            replayable_since: row.optional_number("replayable_since")?,
            created_at_ms: row.number("created_at_ms")?,
        })
    }
}

impl FromRow for SessionStateRow {
    fn from_row<R: RowReader>(row: &R) -> Result<Self, R::Error> {
        Ok(Self {
            session: row.number("incarnation")?,
            is_ready: row.read_bool("is_ready")?,
            dormant_since_ms: row.optional_number("dormant_since_ms")?,
        })
    }
}

impl FromRow for SubscriptionRow {
    fn from_row<R: RowReader>(row: &R) -> Result<Self, R::Error> {
        Ok(Self {
            session: row.number("session")?,
            number: row.number("number")?,
            id: row.text("id")?,
            source: row.text("source")?,
            filter: row.text("filter")?,
            mode: row.text("mode")?.into(),
            created_at_ms: row.number("created_at_ms")?,
            last_sequence: row.number("last_sequence")?,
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
