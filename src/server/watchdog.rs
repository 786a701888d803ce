//! The thread that checks once a second for stuck cores, and reports them to the log and the service manager.

use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{RecvTimeoutError, Sender, bounded};

use super::systemd::ServiceManager;
use crate::engine::service::CoreId;
use crate::engine::{EngineHandle, spawn};
use crate::ops::health::{LifePhase, RelayHealth, Watchdog};
use crate::ops::metrics::{CoreMetrics, Metrics};

/// The number of checks between updates of the service's status text.
const STATUS_EVERY: u32 = 10;

/// Starts the thread. It ends when the returned sender is dropped.
pub(super) fn start(
    engine: EngineHandle,
    metrics: Metrics,
    cores: usize,
    health: Arc<RelayHealth>,
    manager: ServiceManager,
) -> std::io::Result<Sender<()>> {
    let mut watchdog = Watchdog::new(cores);
    let mut checks = 0u32;
    let (running, stopped) = bounded(0);

    spawn("watchdog", move || {
        while stopped.recv_timeout(Duration::from_secs(1)) == Err(RecvTimeoutError::Timeout) {
            let read_iterations = |core| {
                let is_alive = engine.wake_core(CoreId(u16::try_from(core).unwrap_or(u16::MAX)));
                is_alive.then(|| metrics.core(core).iterations.value())
            };
            for core in watchdog.check_cores(&health, read_iterations) {
                tracing::error!(
                    core,
                    "an event-loop thread is stuck; restart the relay if the thread does not recover"
                );
            }

            let hanging: Vec<usize> = health.stuck_cores().collect();
            (0..cores).for_each(|core| metrics.core(core).hanging_cores.set(hanging.contains(&core).into()));
            if hanging.is_empty() {
                manager.ping_watchdog();
            }

            checks += 1;
            if checks.is_multiple_of(STATUS_EVERY) && health.phase() == LifePhase::Serving {
                let connections = metrics.sum(CoreMetrics::open_connections);
                let sessions = metrics.sum(|core| core.sessions.value());
                manager.set_status(&format!("{connections} connections, {sessions} sessions"));
            }
        }
    })?;
    Ok(running)
}
