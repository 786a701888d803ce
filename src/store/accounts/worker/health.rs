//! Tracks whether the account database works, for the log and the relay's health checks.

use std::sync::Arc;

use tracing::{info, warn};

use crate::base::write_status::WriteStatus;
use crate::store::accounts::sql::SqlError;

pub(super) struct DatabaseHealth {
    /// A failure was logged, and no recovery yet.
    is_failing: bool,
    write_status: Arc<WriteStatus>,
    /// The last write failed although the database was reachable, so a successful poll does not show a recovery.
    has_refused_write: bool,
}

impl DatabaseHealth {
    pub(super) const fn new(write_status: Arc<WriteStatus>, is_failing: bool) -> Self {
        Self { is_failing, write_status, has_refused_write: false }
    }

    pub(super) const fn is_failing(&self) -> bool {
        self.is_failing
    }

    /// Logs the first failure after a recovery.
    pub(super) fn record_failure(&mut self, error: &SqlError) {
        if !std::mem::replace(&mut self.is_failing, true) {
            warn!("account database operation failed: {error}");
        }
    }

    pub(super) fn record_successful_write(&mut self) {
        self.has_refused_write = false;
        self.write_status.record_recovery();
    }

    pub(super) fn record_failed_write(&mut self, error: &SqlError, is_remote: bool) {
        self.has_refused_write = matches!(error, SqlError::Failed(_)) || !is_remote;
        self.write_status.record_failure(error);
    }

    pub(super) fn record_successful_poll(&mut self) {
        if !self.has_refused_write {
            self.write_status.record_recovery();
        }
        if std::mem::take(&mut self.is_failing) {
            info!("the account database is available again");
        }
    }

    pub(super) fn record_failed_poll(&self, error: &SqlError) {
        self.write_status.record_failure(error);
    }
}
