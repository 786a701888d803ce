//! Measures the free space of the data directory for the metrics, on a dedicated thread because a disk can hang.

use std::io;
use std::time::Duration;

use crossbeam_channel::{RecvTimeoutError, Sender, bounded};

use super::preflight;
use crate::engine::spawn;
use crate::ops::config::Config;
use crate::ops::metrics::Metrics;
use crate::store::DiskSpace;

/// Names the thread and its metrics.
pub(super) const DISK: &str = "disk";

const POLL_INTERVAL: Duration = Duration::from_secs(5);

pub(super) fn is_needed(config: &Config) -> bool {
    preflight::database_files(config).next().is_some()
}

/// Starts the thread. Dropping the result ends it.
pub(super) fn start(config: &Config, metrics: &Metrics) -> io::Result<Sender<()>> {
    let directory = config.data_dir.clone();
    let metrics = metrics.thread(DISK);
    let measure = move || {
        let space = DiskSpace::measure(&directory).unwrap_or_default();
        metrics.disk_free_bytes.set(space.free_bytes);
        metrics.disk_size_bytes.set(space.size_bytes);
    };
    measure();

    let (stop, stopped) = bounded(0);
    spawn(DISK, move || {
        while stopped.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            measure();
        }
    })?;
    Ok(stop)
}
