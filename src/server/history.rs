//! Opens `history.db`, imports a snapshot into it, and starts the history thread.

use std::error::Error;
use std::path::Path;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Instant;

use super::systemd::ServiceManager;
use super::{AllMail, ServerError, snapshot};
use crate::base::listen_address::ListenAddress;
use crate::base::time::whole_ms;
use crate::engine::service::CoreId;
use crate::engine::{Poster, spawn};
use crate::gateway::OneOf;
use crate::limits::Limits;
use crate::ops::clock::now_ms;
use crate::ops::config::Config;
use crate::ops::metrics::Metrics;
use crate::ops::platform::boot_id;
use crate::ops::test_timeouts::test_override_or_default;
use crate::relay::archive::commit_pace::COMMIT_INTERVAL;
use crate::relay::archive::expiry_clock::{CONFIRMATION_TIME, ClockReading};
use crate::relay::archive::{ArchiveWorker, event_label, snapshot_import};
use crate::relay::{Relay, Shared};
use crate::store::StoreError;
use crate::store::history::{HISTORY_FILE, HistoryDatabase, RetentionLimits};

/// Names the history thread and its metrics.
pub(super) const HISTORY: &str = "history";

/// Locks and opens the database, if history is on.
pub(super) fn open_history_database(config: &Config) -> Result<Option<HistoryDatabase>, StoreError> {
    let limits = config.history.map(|history| RetentionLimits { bytes: history.bytes as u64, age: history.age });
    limits
        .map(|limits| HistoryDatabase::open(&config.data_dir, limits, &mut event_label::label_extractor()))
        .transpose()
}

/// Makes up for the runs without the history. A snapshot has supplied the events of the processes in `imported`.
fn account_for_runs_without_history(database: &mut HistoryDatabase, imported: &[u64]) {
    if database.record_loss_for_runs_without_history(imported) {
        tracing::warn!(
            "the relay has run without its history, so consumers that resume an earlier cursor get a gap notice"
        );
    }
}

/// Connects the relays to a new history thread, which ends after them.
pub(super) fn start_history_thread(
    mut database: HistoryDatabase,
    config: &Config,
    (relays, shared): (&mut [Relay], &Arc<Shared>),
    (address, poster): (&ListenAddress, Poster<AllMail>),
    metrics: &Metrics,
) -> Result<JoinHandle<()>, Box<dyn Error>> {
    let file = config.data_dir.join(HISTORY_FILE);
    // On a full disk, the relay must still start and serve what it has stored.
    let _unwritten = database.write_address_to_lock_file(&address.to_string());
    let cannot_read =
        |error| ServerError::storage(format!("cannot read {}: {error}; restore a backup", file.display()));
    if database.record_start(boot_id().as_deref(), now_ms()).map_err(cannot_read)? {
        tracing::warn!(
            "the last relay did not stop cleanly, and the machine has restarted or history.db is a copy; the newest \
             events may be lost, so consumers that resume get a gap notice"
        );
    }
    if let Some(path) = &config.snapshot {
        import_snapshot(&mut database, path, config, shared)
            .map_err(|error| format!("cannot import {} into {}: {error}", path.display(), file.display()))
            .map_err(ServerError::storage)?;
    }
    account_for_runs_without_history(&mut database, &[]);

    let mut worker = ArchiveWorker::attach_to_relays(database, relays, Arc::clone(shared), metrics.thread(HISTORY))
        .map_err(cannot_read)?;
    metrics.write_statuses().register("history", worker.write_status());
    worker.set_clock_confirmation_time(test_override_or_default("CLOCK_CONFIRMATION", CONFIRMATION_TIME));
    worker.set_commit_interval(test_override_or_default("COMMIT_INTERVAL", COMMIT_INTERVAL));

    let cannot_start = |error| format!("cannot start the history thread: {error}");
    let writeback = spawn("history-sync", worker.create_wal_writeback_task()).map_err(cannot_start)?;
    let run = move || {
        let started = Instant::now();
        let read_clocks = || ClockReading { wall_ms: now_ms(), monotonic_ms: whole_ms(started.elapsed()) };
        worker.run(read_clocks, &mut |core, mail| poster.send_fanout(core, OneOf::First(mail)));
        let _ended = writeback.join();
    };
    Ok(spawn(HISTORY, run).map_err(cannot_start)?)
}

/// Moves the snapshot's events into the database, and restores its claims. An erasure cannot reach a snapshot, so its
/// files are deleted.
fn import_snapshot(
    database: &mut HistoryDatabase,
    path: &Path,
    config: &Config,
    shared: &Shared,
) -> Result<(), Box<dyn Error>> {
    // Temporary buffers take the whole snapshot, whatever the limits are now.
    let unlimited = u32::MAX as usize;
    let replay_bytes_max = config.limits.replay_bytes_max.saturating_add(snapshot::file_size(path).saturating_mul(16));
    let limits =
        Limits { buffer_events_max: unlimited, sessions_max: unlimited, replay_bytes_max, ..config.limits.clone() };
    let buffers = Arc::new(Shared::new(limits, 1, false));
    // The history takes over the sessions' principals too.
    buffers.principals().enable();
    let mut relays = [Relay::new(CoreId(0), buffers, Arc::default())];

    let manager = ServiceManager::from_config(config);
    if snapshot::restore_for_import(path, &mut relays, &shared.counts.lapsed_claims, manager) {
        let processes: Vec<u64> = relays[0].owner_mut().timeline().process_ids_and_owners().map(|(id, _)| id).collect();
        let events = snapshot_import::import_buffered_events(database, &relays, now_ms(), || manager.extend_timeout())?;
        account_for_runs_without_history(database, &processes);
        if events > 0 {
            tracing::info!(events, "snapshot imported into the history");
            // An empty snapshot, as a relay with a history writes it, does not replace the copy that a crash has left.
            snapshot::remove_leftover_snapshots(path);
        }
        snapshot::remove(path)?;
    }
    Ok(())
}
