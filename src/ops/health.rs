//! The relay's liveness and readiness, and the watchdog that detects stuck cores.
//!
//! A core is stuck if it starts no event-loop iteration for [`STUCK_AFTER_CHECKS`] checks, although each check wakes
//! it. The state clears when the core runs again. This module only reports it.

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

const STUCK_AFTER_CHECKS: u32 = 5;

/// The relay's lifecycle phase.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LifePhase {
    /// Its port is not open yet.
    Starting,
    /// It is serving clients.
    Serving,
    /// It is shutting down.
    Draining,
}

impl LifePhase {
    /// Returns the phase's name.
    #[must_use]
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Serving => "serving",
            Self::Draining => "draining",
        }
    }
}

/// The relay's health, shared between threads.
#[derive(Debug)]
pub(crate) struct RelayHealth {
    phase: AtomicU8,
    /// False while an operator has marked the relay as not ready.
    wanted: AtomicBool,
    /// Whether JWTs are configured, but no issuer has a key.
    lacks_keys: AtomicBool,
    /// One bit per stuck core.
    hanging: AtomicU64,
    /// `None` unless the relay is part of a cluster.
    cluster: Mutex<Option<ClusterStatus>>,
    /// `None` unless the relay competes for a lease.
    lease: Mutex<Option<LeaseStatus>>,
}

/// The store's lease as this relay last saw it.
#[derive(Debug, Clone, serde::Serialize)]
pub(crate) struct LeaseStatus {
    pub(crate) store: String,
    /// `active` or `standby`.
    pub(crate) role: &'static str,
    /// How often the lease has been taken.
    pub(crate) term: u64,
    /// The address of the relay that holds the lease.
    pub(crate) holder: Option<String>,
    pub(crate) remaining_ms: u64,
    /// Why the last check failed.
    pub(crate) error: Option<String>,
    /// Whether that error would have stopped the start, had the database been reachable then.
    #[serde(skip)]
    pub(crate) is_refused: bool,
}

/// The cluster as this relay sees it.
#[derive(Debug, Clone, Default, serde::Serialize)]
pub(crate) struct ClusterStatus {
    /// Whether this relay is connected to NATS and up to date.
    pub(crate) ready: bool,
    pub(crate) members: Vec<MemberStatus>,
}

/// One relay of the cluster.
#[derive(Debug, Clone, serde::Serialize)]
pub(crate) struct MemberStatus {
    /// Identifies the process.
    pub(crate) instance: String,
    /// `AEP_RELAY_ID`
    pub(crate) id: String,
    /// Whether this is the relay that reports.
    pub(crate) local: bool,
    /// The time between this member writing a record to the NATS stream and reading it back.
    pub(crate) lag_ms: u64,
}

impl Default for RelayHealth {
    fn default() -> Self {
        Self {
            phase: AtomicU8::new(0),
            wanted: AtomicBool::new(true),
            lacks_keys: AtomicBool::new(false),
            hanging: AtomicU64::new(0),
            cluster: Mutex::default(),
            lease: Mutex::default(),
        }
    }
}

impl RelayHealth {
    pub(crate) fn lease_status(&self) -> Option<LeaseStatus> {
        self.lease.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn set_lease_status(&self, status: LeaseStatus) {
        *self.lease.lock().unwrap_or_else(PoisonError::into_inner) = Some(status);
    }

    /// Returns the state of the cluster, if the relay is part of one.
    pub(crate) fn cluster_status(&self) -> Option<ClusterStatus> {
        self.cluster.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    #[cfg(feature = "cluster")]
    pub(crate) fn set_cluster_status(&self, status: ClusterStatus) {
        *self.cluster.lock().unwrap_or_else(PoisonError::into_inner) = Some(status);
    }

    /// Returns the current phase.
    #[must_use]
    pub(crate) fn phase(&self) -> LifePhase {
        match self.phase.load(Ordering::Acquire) {
            0 => LifePhase::Starting,
            1 => LifePhase::Serving,
            _ => LifePhase::Draining,
        }
    }

    /// Advances to `phase`, but never goes back. Returns whether the phase changed.
    pub(crate) fn enter_phase(&self, phase: LifePhase) -> bool {
        // A readiness check that sees the phase must also see the flags that startup has set.
        self.phase.fetch_max(phase as u8, Ordering::AcqRel) < phase as u8
    }

    /// Records whether an operator wants the relay to report itself as ready.
    pub(crate) fn set_operator_ready(&self, clients: bool) {
        self.wanted.store(clients, Ordering::Relaxed);
    }

    /// Records whether the relay lacks the keys to verify any JWT. It is not ready while it does.
    pub(crate) fn set_lacks_keys(&self, lacks_keys: bool) {
        self.lacks_keys.store(lacks_keys, Ordering::Relaxed);
    }

    /// Returns whether no core is stuck.
    #[must_use]
    pub(crate) fn is_live(&self) -> bool {
        self.hanging.load(Ordering::Relaxed) == 0
    }

    /// Returns whether a load balancer should send clients to this relay.
    #[must_use]
    pub(crate) fn is_ready(&self) -> bool {
        self.is_live()
            && self.phase() == LifePhase::Serving
            && self.wanted.load(Ordering::Relaxed)
            && !self.lacks_keys.load(Ordering::Relaxed)
            && self.lease_status().is_none_or(|lease| !lease.is_refused)
            && self.cluster_status().is_none_or(|cluster| cluster.ready)
    }

    /// Returns the stuck cores.
    pub(crate) fn stuck_cores(&self) -> impl Iterator<Item = usize> + use<> {
        let hanging = self.hanging.load(Ordering::Relaxed);
        (0..64).filter(move |core| hanging >> core & 1 == 1)
    }
}

/// Detects stuck cores. Call [`Watchdog::check_cores`] once a second.
#[derive(Debug)]
pub(crate) struct Watchdog {
    /// For each core, its last iteration count and the number of checks since that changed.
    seen: Vec<(u64, u32)>,
}

impl Watchdog {
    /// Creates a watchdog for `cores` cores.
    #[must_use]
    pub(crate) fn new(cores: usize) -> Self {
        Self { seen: vec![(0, 0); cores] }
    }

    /// Checks every core, and returns those that have just become stuck. `iterations_of` must wake a core and return
    /// its iteration count, or `None` if it has exited.
    pub(crate) fn check_cores(
        &mut self,
        health: &RelayHealth,
        iterations_of: impl Fn(usize) -> Option<u64>,
    ) -> Vec<usize> {
        let mut hanging = 0;
        for (index, (iterations, checks)) in self.seen.iter_mut().enumerate() {
            let now = iterations_of(index);
            *checks = if now == Some(*iterations) { *checks + 1 } else { 0 };
            *iterations = now.unwrap_or(0);
            hanging |= u64::from(*checks >= STUCK_AFTER_CHECKS) << index;
        }
        let before = health.hanging.swap(hanging, Ordering::Relaxed);
        (0..self.seen.len()).filter(|core| (hanging & !before) >> core & 1 == 1).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_core_without_new_iterations_is_reported_as_stuck() {
        let health = RelayHealth::default();
        let mut watchdog = Watchdog::new(2);
        health.enter_phase(LifePhase::Serving);
        // Core 0 has exited.
        let mut find_stuck = |iterations| watchdog.check_cores(&health, |core| (core == 1).then_some(iterations));
        for _ in 0..=STUCK_AFTER_CHECKS - 1 {
            assert!(find_stuck(9).is_empty() && health.is_ready());
        }
        assert_eq!(find_stuck(9), [1]);
        assert!(find_stuck(9).is_empty(), "a stuck core should be reported only once");
        let hanging: Vec<usize> = health.stuck_cores().collect();
        assert_eq!((health.is_live(), health.is_ready(), hanging), (false, false, vec![1]));
        assert!(find_stuck(10).is_empty() && health.is_ready(), "a core that makes progress again should be ready");
    }

    #[test]
    fn the_relay_is_ready_only_while_serving_and_marked_ready() {
        let health = RelayHealth::default();
        assert!(!health.is_ready() && health.is_live());
        health.enter_phase(LifePhase::Serving);
        health.set_operator_ready(false);
        assert!(!health.is_ready());
        health.set_operator_ready(true);
        assert!(health.is_ready());
        health.enter_phase(LifePhase::Draining);
        health.enter_phase(LifePhase::Serving);
        assert_eq!((health.is_ready(), health.phase().as_str()), (false, "draining"));
    }
}
