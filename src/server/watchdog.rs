//! The thread that looks once a second whether cores hang, and tells the log and the service manager.

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use super::manager;
use crate::engine::service::CoreId;
use crate::engine::{EngineHandle, spawn};
use crate::ops::metrics::{CoreMetrics, Metrics};
use crate::ops::vitals::{LifePhase, Vitals, Watchdog};

/// Looks between two sentences for who asks the service manager how it goes.
const STATUS_EVERY: u32 = 10;

/// Starts it, until the process ends.
pub(super) fn start(engine: EngineHandle, metrics: Metrics, cores: usize, vitals: Arc<Vitals>) -> std::io::Result<()> {
    let mut watchdog = Watchdog::new(cores);
    let mut looks = 0u32;
    spawn("watchdog", move || {
        loop {
            thread::sleep(Duration::from_secs(1));
            let look = |core| {
                let lives = engine.rouse(CoreId(u16::try_from(core).unwrap_or(u16::MAX)));
                lives.then(|| metrics.core(core).turns.value())
            };
            for core in watchdog.look(&vitals, look) {
                tracing::error!(
                    core,
                    "an event-loop thread is stuck; restart the relay if the thread does not recover"
                );
            }
            let hanging: Vec<usize> = vitals.hanging().collect();
            (0..cores).for_each(|core| metrics.core(core).hanging_cores.set(hanging.contains(&core).into()));
            if hanging.is_empty() {
                manager::alive();
            }
            looks += 1;
            if looks.is_multiple_of(STATUS_EVERY) && vitals.phase() == LifePhase::Serving {
                let (connections, sessions) =
                    (metrics.sum(CoreMetrics::open_connections), metrics.sum(|core| core.sessions.value()));
                manager::running(&format!("{connections} connections, {sessions} sessions"));
            }
        }
    })?;
    Ok(())
}
