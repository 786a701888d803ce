//! Derives this relay's health from its lag: how long its oldest write has waited to come back from the stream.
//!
//! A heartbeat is written every second, so the lag grows whether NATS is unreachable, has no leader or is out of
//! storage, or this relay reads too slowly.
//!
//! A long start logs every 2 s how many records are left, and reports a lag of 0 while it advances.

use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use super::StreamView;
use super::core_dispatch::CoreDispatch;
use crate::base::time::whole_ms;
use crate::cluster::ClusterContext;
use crate::cluster::stream_writer::StreamWriter;
use crate::ops::cell_report::{StoreCapacity, UnsettledReason, UnsettledRelay};
use crate::ops::health::ClusterStatus;
use crate::relay::mail::cluster::ClusterMail;
use crate::relay::shared::cell_status::ClusterSettlement;

/// The lag at which the relay reports that it is not ready.
const READY_LAG_MAX: Duration = Duration::from_secs(5);
/// How often a refill logs its progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum HealthLevel {
    Ready,
    NotReady,
    Unavailable,
    Isolated,
    /// The relay may have missed a move (`map_standing.rs`).
    MapOutdated,
}

pub(super) struct HealthMonitor {
    context: Arc<ClusterContext>,
    /// The level that was last logged.
    level: HealthLevel,
    refilling: Option<mpsc::Sender<()>>,
    /// Present from the start, or from a gap, until the relay is ready.
    progress: Option<RefillProgress>,
    is_map_outdated: bool,
}

/// Distinguishes a slow refill from a stuck one.
struct RefillProgress {
    sequence: u64,
    advanced: Instant,
    logged: Instant,
}

impl RefillProgress {
    fn new() -> Self {
        Self { sequence: 0, advanced: Instant::now(), logged: Instant::now() }
    }

    /// Logs the progress at intervals. Returns whether records have arrived recently.
    fn update(&mut self, view: &StreamView, records_left: u64) -> bool {
        if std::mem::replace(&mut self.sequence, view.sequence) != view.sequence {
            self.advanced = Instant::now();
            if records_left > 0 && self.logged.elapsed() >= PROGRESS_INTERVAL {
                self.logged = Instant::now();
                if view.first == 0 {
                    tracing::info!(records_left, "indexing the NATS stream; not ready yet");
                } else {
                    let records_read = (view.sequence + 1).saturating_sub(view.first);
                    tracing::info!(records_read, records_left, "refilling the replay buffers from NATS; not ready yet");
                }
            }
        }
        self.sequence > 0 && self.advanced.elapsed() < READY_LAG_MAX
    }
}

impl HealthMonitor {
    pub(super) fn new(context: Arc<ClusterContext>, refilling: mpsc::Sender<()>) -> Self {
        Self {
            context,
            level: HealthLevel::NotReady,
            refilling: Some(refilling),
            progress: None,
            is_map_outdated: false,
        }
    }

    pub(super) fn set_map_outdated(&mut self, is_outdated: bool) {
        self.is_map_outdated = is_outdated;
    }

    /// Updates readiness and metrics, and makes the cores refuse or end clients if necessary.
    ///
    /// A POST that still waits at `publish_time` gets 503. Its connection is closed and its later requests are dropped,
    /// so those of its events that NATS stores afterwards keep their order.
    pub(super) fn check<T>(&mut self, writer: &StreamWriter<T>, view: &StreamView, cores: &CoreDispatch) {
        let ClusterContext { instance, settings, stream, shared, link, metrics, relay_health, .. } = &*self.context;
        let lag = writer.oldest_pending_write_age();
        let level = if self.is_map_outdated {
            HealthLevel::MapOutdated
        } else if !settings.isolation_time.is_zero() && lag >= settings.isolation_time {
            HealthLevel::Isolated
        } else if lag >= settings.publish_time {
            HealthLevel::Unavailable
        } else if lag >= READY_LAG_MAX || !view.has_joined || !stream.is_connected() {
            HealthLevel::NotReady
        } else {
            HealthLevel::Ready
        };

        if level == HealthLevel::Ready {
            self.progress = None;
        } else if !view.has_joined {
            self.progress.get_or_insert_with(RefillProgress::new);
        }
        // Writes wait behind the records that a refill reads, so their lag does not indicate an outage.
        let records_left = metrics.cluster_lag_records.value();
        let is_refilling = self.progress.as_mut().is_some_and(|progress| progress.update(view, records_left));
        let is_refilling = is_refilling && !self.is_map_outdated;
        let is_starting = is_refilling && self.refilling.is_some();

        let members = view.members.status(*instance, whole_ms(lag));
        metrics.cluster_members.set(members.len() as u64);
        metrics.cluster_queue_bytes.set(link.queued.get() as u64);
        metrics.cluster_lag_seconds.set(if is_starting { 0 } else { lag.as_secs() });

        // `/readyz` fails before the cores refuse a request, and succeeds only once they accept requests again.
        let status = ClusterStatus { ready: level == HealthLevel::Ready, members };
        if status.ready {
            self.share_level_with_cores(level);
            relay_health.set_cluster_status(status);
        } else {
            relay_health.set_cluster_status(status);
            self.share_level_with_cores(level);
        }

        self.update_cell_status(view, level);

        match level {
            HealthLevel::Ready => self.refilling = None,
            HealthLevel::NotReady => {}
            HealthLevel::Unavailable => shared
                .owners
                .all_cores()
                .for_each(|core| self.context.send_notice_to_core(core, ClusterMail::Unavailable)),
            HealthLevel::Isolated | HealthLevel::MapOutdated => cores.disconnect_all_clients(),
        }

        if is_refilling && !view.has_joined && self.level == HealthLevel::Ready {
            self.level = HealthLevel::NotReady;
        }
        if !is_refilling && std::mem::replace(&mut self.level, level) != level {
            log_health_level(level, whole_ms(lag), writer.take_error());
        }
    }

    /// Updates what the cores report in `/cells`.
    fn update_cell_status(&self, view: &StreamView, level: HealthLevel) {
        let context = &*self.context;
        let status = &context.shared.counts.cell_status;
        status.update_capacity(|| {
            Some(StoreCapacity { search_records: context.catalog().records_to_search(), ..context.stream.capacity() })
        });

        let Some(fingerprint) = status.cell().map(|cell| cell.fingerprint) else { return };
        let relay = context.relay_id();
        let mut unsettled = view.members.find_unsettled(fingerprint, view.time_ms);
        // Otherwise the table may lack members, or their latest heartbeats.
        let knows_members =
            level == HealthLevel::Ready && view.has_all_claims && view.members.contains(context.instance);
        if !knows_members && unsettled.iter().all(|other| other.relay != relay) {
            unsettled.push(UnsettledRelay { relay: relay.clone(), reason: UnsettledReason::NotReady });
        }
        status.set_settlement(ClusterSettlement { fingerprint, relay, unsettled });
    }

    fn share_level_with_cores(&self, level: HealthLevel) {
        let ClusterContext { stream, link, .. } = &*self.context;
        link.event_bytes_max.store(stream.event_bytes_max(), Ordering::Relaxed);
        // A core that sees these flags must also see the size limit, and the events that were sent to the cores.
        link.is_ready.store(level == HealthLevel::Ready, Ordering::Release);
        link.is_available.store(level < HealthLevel::Unavailable, Ordering::Release);
    }
}

fn log_health_level(level: HealthLevel, lag_ms: u64, error: Option<String>) {
    let effect = match level {
        HealthLevel::Ready => return tracing::info!("this relay is up to date with the NATS stream"),
        HealthLevel::MapOutdated => {
            return tracing::error!(
                "a key may have moved while this relay was absent, and the cluster's other relays have a different \
                 cell map, so this relay refuses all clients; give every relay the same map and reload, or restart \
                 this relay if it refuses that map"
            );
        }
        HealthLevel::NotReady => "/readyz answers 503",
        HealthLevel::Unavailable => "new requests get 503 (AEP_CLUSTER_PUBLISH_TIME)",
        HealthLevel::Isolated => "all SSE and WebSocket connections are being closed (AEP_CLUSTER_ISOLATION_TIME)",
    };
    tracing::warn!(lag_ms, error, "this relay cannot write to NATS or is behind in reading from NATS, so {effect}");
}
