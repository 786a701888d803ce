//! The settings and atomic counters that the session transports of all cores share.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use crate::base::log_throttle::LogThrottle;
use crate::limits::Limits;
use crate::ops::metrics::Metrics;
use crate::protocol::core_ownership::{Owners, SharedCoreMask};

use super::admin::claims::DeadLetterClaims;
use super::event::TypeRule;
use super::output_window::OutputWindow;
use super::waiting_events::WaitingEvents;

/// The most memory that one fingerprint takes, including the unused capacity of its containers.
pub(crate) const DEDUP_ENTRY_BYTES: usize = 128;

/// How long, and for how many deliveries, the relay recognizes a producer's retry.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DedupLimits {
    pub(crate) window: Duration,
    /// For all cores together.
    pub(crate) entries_max: usize,
}

impl DedupLimits {
    pub(crate) const fn from_limits(limits: &Limits) -> Self {
        Self { window: limits.session_dedup_window, entries_max: limits.session_dedup_bytes_max / DEDUP_ENTRY_BYTES }
    }
}

/// The state shared by all cores. A reload gives each core a copy with the new limits and the same counters.
#[derive(Debug, Clone)]
pub(crate) struct SessionsShared {
    /// The configured limits.
    pub limits: Limits,
    /// The metrics of all cores.
    pub metrics: Metrics,
    /// The accepted event types.
    pub types: TypeRule,
    /// Maps a session name to its owner core.
    pub owners: Owners,
    open: Arc<AtomicUsize>,
    /// Dormant subscriptions of all cores.
    pub(crate) dormant: Arc<AtomicUsize>,
    /// The cores that have subscriptions, and so receive posted events. A core joins before it confirms its first one.
    pub(crate) subscribing: Arc<SharedCoreMask>,
    /// The dead letters that are being redriven or deleted.
    pub letters: DeadLetterClaims,
    pub(crate) dedup: DedupLimits,
    pub(super) output_window: Arc<OutputWindow>,
    pub(super) waiting_events: Arc<WaitingEvents>,
    /// Limits the warnings about new dead letters.
    pub(crate) dead_letter_log: Arc<LogThrottle>,
    /// Limits the warnings about events that were forgotten before their deduplication window ended.
    pub(crate) dedup_log: Arc<LogThrottle>,
    /// Limits the warnings about events that were rejected because their subscriptions were full.
    pub(crate) queue_full_log: Arc<LogThrottle>,
}

impl SessionsShared {
    /// Creates the shared state for `cores` cores.
    #[must_use]
    pub(crate) fn new(limits: Limits, types: TypeRule, cores: usize, metrics: Metrics) -> Self {
        Self {
            output_window: Arc::new(OutputWindow::new(&limits, cores)),
            waiting_events: Arc::new(WaitingEvents::new(cores)),
            dedup: DedupLimits::from_limits(&limits),
            limits,
            types,
            metrics,
            owners: Owners::new(cores),
            open: Arc::default(),
            dormant: Arc::default(),
            subscribing: Arc::default(),
            letters: DeadLetterClaims::default(),
            dead_letter_log: Arc::default(),
            dedup_log: Arc::default(),
            queue_full_log: Arc::default(),
        }
    }

    pub(crate) fn dedup_capacity(&self) -> usize {
        self.dedup.entries_max.div_ceil(self.owners.cores())
    }

    /// Returns a copy with new limits.
    #[must_use]
    pub(crate) fn reloaded(&self, limits: &Limits) -> Self {
        Self { limits: limits.clone(), ..self.clone() }
    }

    /// Counts a new open session. Returns false if the limit has been reached.
    #[must_use]
    pub(crate) fn open_session(&self) -> bool {
        let one_more = |open: usize| (open < self.limits.open_sessions_max).then_some(open + 1);
        self.open.fetch_update(Ordering::Relaxed, Ordering::Relaxed, one_more).is_ok()
    }

    /// Counts a restored session, regardless of the limit.
    pub(crate) fn recover_session(&self) {
        self.open.fetch_add(1, Ordering::Relaxed);
    }

    /// Stops counting a session as open.
    pub(crate) fn end_session(&self) {
        self.open.fetch_sub(1, Ordering::Relaxed);
    }

    /// Returns the number of open sessions on all cores.
    #[must_use]
    pub(crate) fn sessions(&self) -> usize {
        self.open.load(Ordering::Relaxed)
    }
}
