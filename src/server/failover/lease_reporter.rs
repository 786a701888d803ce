//! Publishes the relay's role and the state of the lease: in the log, the metrics and the admin API.

use std::mem::{Discriminant, discriminant};
use std::sync::Arc;

use tracing::{info, warn};

use crate::base::time::whole_ms;
use crate::ops::health::{LeaseStatus, RelayHealth};
use crate::ops::metrics::{CoreMetrics, LeaseRole};
use crate::store::leased::{LeaseSnapshot, SqlError};

pub(super) struct LeaseReporter {
    status: LeaseStatus,
    metrics: Arc<CoreMetrics>,
    health: Arc<RelayHealth>,
    /// The term of another relay that was last logged.
    logged_term: Option<u64>,
    /// The kind of the database error that was last logged.
    logged_error: Option<Discriminant<SqlError>>,
    /// Whether the holder does not serve the store yet.
    is_loading: bool,
}

impl LeaseReporter {
    pub(super) fn new(store: &str, metrics: Arc<CoreMetrics>, health: Arc<RelayHealth>) -> Self {
        let status = LeaseStatus {
            store: store.to_owned(),
            role: "",
            term: 0,
            holder: None,
            remaining_ms: 0,
            error: None,
            is_refused: false,
        };
        let mut reporter = Self { status, metrics, health, logged_term: None, logged_error: None, is_loading: false };
        reporter.set_active(false);
        reporter
    }

    /// Records what the database has said about the lease.
    pub(super) fn record_lease_state(&mut self, state: LeaseSnapshot) {
        if self.status.error.take().is_some() {
            info!(store = self.status.store, "the lease's database works again");
        }
        self.status.is_refused = false;
        self.status.term = state.term;
        self.status.holder = state.address;
        self.status.remaining_ms = whole_ms(state.remaining);
        self.is_loading = state.is_loading;
        self.publish_lease_status();
    }

    /// Records that another relay holds the lease.
    pub(super) fn record_standby(&mut self, state: LeaseSnapshot) {
        if self.logged_term.replace(state.term) != Some(state.term) {
            info!(store = self.status.store, active = ?state.address.as_deref().unwrap_or_default(), "this relay is a standby");
        }
        self.record_lease_state(state);
    }

    /// Records a database error. Of a series of errors of one kind, only the first is logged.
    pub(super) fn record_error(&mut self, error: &SqlError) {
        self.metrics.lease_errors.increment();
        let kind = discriminant(error);
        let is_other_kind = self.logged_error.replace(kind) != Some(kind);
        if self.status.error.replace(error.to_string()).is_none() || is_other_kind {
            warn!(store = self.status.store, "cannot take or renew the lease: {error}");
        }
        self.status.holder = None;
        self.status.remaining_ms = 0;
        self.publish_lease_status();
    }

    /// Records an error of the checks that the start had to skip. Unless it is an outage, the relay is not ready.
    pub(super) fn record_startup_error(&mut self, error: &SqlError) {
        self.status.is_refused = !matches!(error, SqlError::Unreachable(_));
        self.record_error(error);
    }

    pub(super) fn record_activation(&mut self) {
        info!(store = self.status.store, term = self.status.term, "this relay took the lease and is active");
        self.metrics.lease_takeovers.increment();
        self.is_loading = false;
        self.set_active(true);
    }

    pub(super) fn record_lease_lost(&mut self) {
        warn!(
            store = self.status.store,
            "this relay lost the lease, disconnected the store's clients and is a standby"
        );
        self.metrics.lease_losses.increment();
        self.status.holder = None;
        self.status.remaining_ms = 0;
        self.set_active(false);
    }

    pub(super) fn record_lease_released(&mut self) {
        info!(store = self.status.store, "this relay released the lease");
        self.status.holder = None;
        self.status.remaining_ms = 0;
        self.set_active(false);
    }

    fn set_active(&mut self, is_active: bool) {
        self.status.role = if is_active { "active" } else { "standby" };
        self.metrics.lease_role.set(LeaseRole::Active, u64::from(is_active));
        self.metrics.lease_role.set(LeaseRole::Standby, u64::from(!is_active));
        self.publish_lease_status();
    }

    fn publish_lease_status(&self) {
        // Alerts read 0 as "no relay is active". Relays that cannot load the store still take the lease in turn.
        let served_ms = if self.is_loading { 0 } else { self.status.remaining_ms };
        self.metrics.lease_remaining_seconds.set(served_ms.div_ceil(1000));
        self.health.set_lease_status(self.status.clone());
    }
}
