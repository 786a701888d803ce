//! Starts the shutdown, at the request of a signal, an operator or the embedding program.
//!
//! With `AEP_DRAIN_SPREAD`, or a spread time in the request, the shutdown is gradual, so that clients do not all
//! reconnect at once. The port closes immediately. Streams and WebSockets are then closed in steps, and the drain
//! begins after the last step. Each connection is served normally until it is closed.
//!
//! With `AEP_DRAIN_DELAY`, all of that begins later. Until then, the relay only reports that it is not ready.

use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, unbounded};

use super::systemd::ServiceManager;
use crate::engine::service::CoreId;
use crate::engine::{EngineHandle, spawn};
use crate::gateway::admin_queries::{AdminQuery, ConnectionFilter, QuerySubject};
use crate::ops::config::Config;
use crate::ops::health::{LifePhase, RelayHealth};
use crate::ops::metrics::{ConnectionKind, CoreMetrics, Metrics};

/// How long requests in flight may delay the release of the lease.
const HANDOVER_TIME: Duration = Duration::from_secs(1);
/// The interval between the steps of a gradual shutdown.
const STEP_INTERVAL: Duration = Duration::from_millis(100);
/// The timeout for a core to report which connections it has closed.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The handles that a shutdown needs.
#[derive(Debug)]
pub(super) struct ShutdownControl {
    pub(super) engine: EngineHandle,
    pub(super) health: Arc<RelayHealth>,
    pub(super) manager: ServiceManager,
    metrics: Metrics,
    /// One channel per core. Empty if neither the admin listener nor `AEP_DRAIN_SPREAD` is set.
    pub(super) admin_queries: Vec<Sender<AdminQuery>>,
    /// The default duration of a gradual shutdown.
    spread: Duration,
    delay: Duration,
    /// Tells the lease thread, if there is one, to hand the lease over.
    handover: Option<Sender<Duration>>,
}

impl ShutdownControl {
    /// Creates the control, and each core's receiver for queries from the admin listener and a gradual shutdown.
    pub(super) fn new(
        engine: EngineHandle,
        config: &Config,
        metrics: &Metrics,
        manager: ServiceManager,
        handover: Option<Sender<Duration>>,
    ) -> (Arc<Self>, Vec<Receiver<AdminQuery>>) {
        let spread = config.limits.drain_spread;
        let needs_queries = config.admin.is_some() || !spread.is_zero();
        let channel_count = if needs_queries { config.cores } else { 0 };
        let (admin_queries, receivers) = (0..channel_count).map(|_| unbounded()).unzip();
        let metrics = metrics.clone();
        let health = Arc::default();
        let delay = config.limits.drain_delay;
        (Arc::new(Self { engine, health, manager, metrics, admin_queries, spread, delay, handover }), receivers)
    }

    /// Starts the shutdown, spread over `spread` or else the configured time. A repeated call starts the drain at once.
    pub(super) fn begin_shutdown(self: &Arc<Self>, spread: Option<Duration>) {
        if !self.health.enter_phase(LifePhase::Draining) {
            return self.close_port_and_drain(Duration::ZERO);
        }
        let shutdown = Arc::clone(self);
        let spread = spread.unwrap_or(self.spread);
        if self.delay.is_zero() || spawn("drain-delay", move || shutdown.close_port_after_delay(spread)).is_err() {
            self.close_port_and_drain(spread);
        }
    }

    fn close_port_after_delay(self: &Arc<Self>, spread: Duration) {
        tracing::info!(seconds = self.delay.as_secs_f64(), "shutting down after AEP_DRAIN_DELAY");
        for _ in 0..self.delay.as_millis().div_ceil(STEP_INTERVAL.as_millis()) {
            thread::sleep(STEP_INTERVAL);
            if self.engine.is_draining() {
                return;
            }
        }
        self.close_port_and_drain(spread);
    }

    /// Closes the port, then the connections over `spread`, and drains.
    fn close_port_and_drain(self: &Arc<Self>, spread: Duration) {
        let shutdown = Arc::clone(self);
        if let Some(handover) = &self.handover {
            // A gradual shutdown closes the port long before the cores stop, so the standby must take over now.
            let _has_ended = handover.send(if spread.is_zero() { HANDOVER_TIME } else { Duration::ZERO });
        }
        let gradual_shutdown = move || {
            shutdown.close_connections_gradually(spread);
            shutdown.start_drain();
        };
        if spread.is_zero() || spawn("goodbyes", gradual_shutdown).is_err() {
            self.start_drain();
        }
    }

    fn start_drain(&self) {
        if !self.engine.is_draining() {
            tracing::info!(
                connections = self.metrics.sum(CoreMetrics::open_connections),
                "shutting down: draining connections"
            );
        }
        // This starts the service manager's stop timeout.
        self.manager.notify_stopping();
        self.engine.stop();
    }

    /// Closes the port, and then all streams and WebSockets at an even rate over `spread`.
    fn close_connections_gradually(&self, spread: Duration) {
        self.engine.close_port();
        let steps = spread.as_millis().div_ceil(STEP_INTERVAL.as_millis());
        for left in (1..=u64::try_from(steps).unwrap_or(u64::MAX)).rev() {
            let mut open_total = 0;
            for (core, admin_queries) in (0..).map(CoreId).zip(&self.admin_queries) {
                for kind in [ConnectionKind::EventStream, ConnectionKind::WebSocket] {
                    let open = self.metrics.core(usize::from(core.0)).connections.value(kind);
                    // Rounds randomly in proportion to the remainder, so that even a few connections are spread over
                    // all steps.
                    let quota = (open + RandomState::new().hash_one(left) % left) / left;
                    self.close_connections(core, admin_queries, kind, usize::try_from(quota).unwrap_or(usize::MAX));
                    open_total += open;
                }
            }
            if open_total == 0 || self.engine.is_draining() {
                break;
            }
            thread::sleep(STEP_INTERVAL);
        }
    }

    /// Makes a core close up to `left` connections of `kind`, starting at a random slot.
    fn close_connections(
        &self,
        core: CoreId,
        admin_queries: &Sender<AdminQuery>,
        kind: ConnectionKind,
        mut left: usize,
    ) {
        let filter = ConnectionFilter { kind: Some(kind), ..ConnectionFilter::default() };
        let slots = self.metrics.core(usize::from(core.0)).accepted.value().max(1);
        let mut from = u32::try_from(RandomState::new().hash_one(core) % slots).unwrap_or(0);

        // The second pass wraps around to the first slot.
        for _ in 0..2 {
            while left > 0 {
                let (sender, answer) = mpsc::channel();
                let subject = QuerySubject::Connections { filter: filter.clone(), from, limit: left, end: true };
                let reply = Box::new(move |answer| drop(sender.send(answer)));
                let _gone = admin_queries.send(AdminQuery { subject, reply });
                self.engine.wake_core(core);

                let Ok(answer) = answer.recv_timeout(RESPONSE_TIMEOUT) else { return };
                left = left.saturating_sub(answer.rows.len());
                match answer.next {
                    Some(next) => from = next,
                    None => break,
                }
            }
            from = 0;
        }
    }
}
