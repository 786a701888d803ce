//! Settings, hash keys and atomic counters that the relays of all cores share.
//!
//! The counters include the session count and each owner's oldest recency tick. With them, the cores enforce the
//! session limit exactly, without a lock or a scan (`ingest/session_cap.rs`).

pub(crate) mod budgets;
pub(crate) mod cell_status;
mod operator_slots;
pub(crate) mod owner_status;

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicIsize, AtomicU64, AtomicUsize, Ordering};

use tracing::warn;

use crate::base::log_throttle::LogThrottle;
use crate::base::segment_pool::PoolBudget;
use crate::base::time::Now;
use crate::engine::service::CoreId;
use crate::limits::Limits;
use crate::ops::cells::Cell;
use crate::ops::metrics::CoreMetrics;
use crate::ops::principals::{BufferLimit, PrincipalTable, SessionGroup};
use crate::protocol::core_ownership::Owners;
use crate::wire::json::ObjectWriter;

use crate::relay::class_placement::ClassPlacement;
use crate::relay::event::Fingerprinter;
use crate::relay::lapsed_claims::LapsedClaims;
use crate::relay::mail::batch_pool::BatchPool;
use crate::relay::questions::QuestionTable;
use crate::relay::questions::unclaimed_sessions::UnclaimedSessions;
use crate::relay::sibling_connections::SiblingTable;
use crate::relay::viewer_counts::ViewerCounts;
use budgets::Budgets;
use cell_status::CellStatus;
use operator_slots::OperatorSlots;
use owner_status::{CacheAligned, OwnerStatus};

/// Replays are plentiful once they use `AEP_SUBSCRIPTION_BYTES` divided by this.
const MANY_REPLAYS_SHARE: usize = 16;
/// The headroom for resumes is `AEP_SUBSCRIPTION_BYTES` divided by this. Consumers come back on other cores, where they
/// may share fewer classes than before.
const RESUME_HEADROOM_SHARE: usize = 16;

/// What decides how much of `AEP_SUBSCRIPTION_BYTES` a new subscription or hello may fill.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MemoryAdmission {
    pub(crate) is_anonymous: bool,
    pub(crate) may_use_headroom: bool,
}

impl MemoryAdmission {
    /// Returns the highest total at which it is admitted. The half for anonymous clients includes their headroom.
    fn total_bytes_max(self, budget: usize) -> usize {
        let headroom = budget / RESUME_HEADROOM_SHARE;
        let share = if self.is_anonymous { budget / 2 - headroom } else { budget };
        share.saturating_add(if self.may_use_headroom { headroom } else { 0 })
    }
}

/// State shared by the relays of all cores. On a reload, each core makes its own copy with the new settings.
#[derive(Debug, Clone)]
pub(crate) struct Shared {
    /// The configurable limits.
    pub limits: Limits,
    /// The limits on work per event loop iteration.
    pub(crate) budgets: Budgets,
    /// Whether commands are enabled, which requires a configured token (§7).
    pub control: bool,
    /// This relay's cell, if it has a map.
    pub(crate) cell: Option<Arc<Cell>>,
    /// The hexadecimal id of this process, sent in the relay's hello.
    pub(crate) instance: String,
    /// The keyed hash for event fingerprints.
    pub(crate) fingerprinter: Fingerprinter,
    /// The memory budget of all replay buffers.
    pub(crate) replay_budget: Arc<PoolBudget>,
    /// Assigns sessions, and the agents of events without a session, to cores.
    pub owners: Owners,
    /// The process-wide counters.
    pub counts: Arc<Counts>,
}

/// Process-wide counters, updated by all cores.
#[derive(Debug)]
pub(crate) struct Counts {
    /// The number of SSE streams and WebSocket subscriptions.
    pub subscribers: AtomicUsize,
    /// The SSE streams among `subscribers`.
    pub(crate) streams: AtomicUsize,
    /// The number of WebSocket clients that have sent a hello.
    pub(crate) clients: AtomicUsize,
    /// The number of gap checks that wait for a session's next event (`fanout/replay.rs`).
    pub(crate) gap_checks: AtomicUsize,
    /// The memory used for hellos, subscriptions and claims, limited by `AEP_SUBSCRIPTION_BYTES`.
    subscription_bytes: CacheAligned<AtomicUsize>,
    /// The memory of replays that does not keep new subscriptions out (`fanout/consumers/memory_budget.rs`).
    replay_bytes: CacheAligned<AtomicUsize>,
    /// Throttles the warning that this limit is reached.
    refusals: LogThrottle,
    /// Throttles the warning that the share of anonymous clients is reached.
    anonymous_refusals: LogThrottle,
    /// Throttles the warning that active sessions are evicted.
    pub(crate) active_evictions: CacheAligned<LogThrottle>,
    /// Throttles the line that names a principal whose events are evicted.
    pub(crate) principal_evictions: CacheAligned<LogThrottle>,
    principals: Arc<PrincipalTable>,
    /// Every core writes this for each batch.
    tick: CacheAligned<AtomicU64>,
    /// The number of sessions minus the reserved evictions. It can be briefly negative if the memory budget evicts a
    /// session whose eviction was already reserved.
    sessions: CacheAligned<AtomicIsize>,
    /// The number of sessions in the stored history.
    stored_sessions: AtomicU64,
    owners: Box<[OwnerStatus]>,
    /// Indexed by core.
    spare_batches: Box<[BatchPool]>,
    pub(crate) lapsed_claims: LapsedClaims,
    pub(crate) unclaimed: UnclaimedSessions,
    pub(crate) siblings: SiblingTable,
    pub(crate) operator_slots: OperatorSlots,
    pub(crate) class_placement: ClassPlacement,
    pub(crate) viewers: ViewerCounts,
    pub(crate) cell_status: CellStatus,
}

/// The error detail for a request that [`Shared::should_reject_memory_reservation`] rejects.
pub(crate) const SUBSCRIPTION_MEMORY_FULL: &str =
    "AEP_SUBSCRIPTION_BYTES: the relay's memory for subscriptions is full; try again later";

impl Shared {
    /// Creates the shared state for `cores` cores.
    #[must_use]
    pub(crate) fn new(limits: Limits, cores: usize, control: bool) -> Self {
        Self::with_principals(limits, cores, control, Arc::default())
    }

    /// Like [`Shared::new`], but records the principals' sessions in the given table.
    pub(crate) fn with_principals(
        limits: Limits,
        cores: usize,
        control: bool,
        principals: Arc<PrincipalTable>,
    ) -> Self {
        Self {
            replay_budget: PoolBudget::new(limits.replay_bytes_max),
            control,
            cell: None,
            instance: format!("{:016x}", RandomState::new().hash_one(cores)),
            fingerprinter: Fingerprinter::new(),
            owners: Owners::new(cores),
            budgets: Budgets::default(),
            counts: Arc::new(Counts {
                subscribers: AtomicUsize::new(0),
                streams: AtomicUsize::new(0),
                clients: AtomicUsize::new(0),
                gap_checks: AtomicUsize::new(0),
                subscription_bytes: CacheAligned(AtomicUsize::new(0)),
                replay_bytes: CacheAligned(AtomicUsize::new(0)),
                refusals: LogThrottle::default(),
                anonymous_refusals: LogThrottle::default(),
                active_evictions: CacheAligned(LogThrottle::default()),
                principal_evictions: CacheAligned(LogThrottle::default()),
                principals,
                tick: CacheAligned(AtomicU64::new(1)),
                sessions: CacheAligned(AtomicIsize::new(0)),
                stored_sessions: AtomicU64::new(0),
                owners: (0..cores).map(|_| OwnerStatus::default()).collect(),
                spare_batches: (0..cores).map(|_| BatchPool::default()).collect(),
                lapsed_claims: LapsedClaims::default(),
                unclaimed: UnclaimedSessions::default(),
                siblings: SiblingTable::default(),
                operator_slots: OperatorSlots::default(),
                class_placement: ClassPlacement::new(&limits, cores),
                viewers: ViewerCounts::default(),
                cell_status: CellStatus::default(),
            }),
            limits,
        }
    }

    /// Creates an empty table for one owner's open questions.
    pub(crate) fn new_question_table(&self) -> QuestionTable {
        QuestionTable::new(&self.limits, self.owners.cores(), self.counts.unclaimed.clone())
    }

    /// Returns a copy with new settings that shares the same counters.
    #[must_use]
    pub(crate) fn reloaded(&self, limits: &Limits, control: bool) -> Self {
        Self { limits: limits.clone(), control, ..self.clone() }
    }

    /// Records that a hello, subscription or claim now uses `after` bytes instead of `before`. `metrics` belongs to the
    /// connection's core.
    pub(crate) fn update_reserved_bytes(&self, metrics: &CoreMetrics, before: usize, after: usize) {
        update_byte_total(&self.counts.subscription_bytes, metrics, before, after);
    }

    /// Records that a replay now uses `after` bytes instead of `before`. They do not keep new subscriptions out.
    pub(crate) fn update_replay_bytes(&self, metrics: &CoreMetrics, before: usize, after: usize) {
        update_byte_total(&self.counts.replay_bytes, metrics, before, after);
    }

    /// Returns whether a replay that grows by `more` bytes would exceed `AEP_SUBSCRIPTION_BYTES`.
    pub(crate) fn would_exceed_replay_limit(&self, more: usize) -> bool {
        self.would_exceed_subscription_limit(self.counts.replay_bytes.load(Ordering::Relaxed).saturating_add(more))
    }

    /// Returns whether replays use so much memory that a connection may not begin many at once.
    pub(crate) fn is_replay_memory_high(&self) -> bool {
        self.counts.replay_bytes.load(Ordering::Relaxed) > self.limits.subscription_bytes_max / MANY_REPLAYS_SHARE
    }

    /// Returns whether `more` additional bytes would exceed `AEP_SUBSCRIPTION_BYTES`.
    #[must_use]
    pub(crate) fn would_exceed_subscription_limit(&self, more: usize) -> bool {
        self.counts.subscription_bytes.load(Ordering::Relaxed).saturating_add(more) > self.limits.subscription_bytes_max
    }

    /// Returns whether a new subscription or hello of `more` bytes does not fit in `AEP_SUBSCRIPTION_BYTES`. If so, logs a
    /// warning at most once a minute.
    #[must_use]
    pub(crate) fn should_reject_memory_reservation(&self, admission: MemoryAdmission, more: usize, now: Now) -> bool {
        let total = self.counts.subscription_bytes.load(Ordering::Relaxed).saturating_add(more);
        let refuses = total > admission.total_bytes_max(self.limits.subscription_bytes_max);
        if refuses && admission.is_anonymous {
            if let Some(times) = self.counts.anonymous_refusals.record_and_count_if_due(now) {
                warn!(
                    times,
                    "nearly half of AEP_SUBSCRIPTION_BYTES is in use: rejecting anonymous subscriptions; raise the \
                     limit to accept more"
                );
            }
        } else if refuses && let Some(times) = self.counts.refusals.record_and_count_if_due(now) {
            warn!(
                times,
                "AEP_SUBSCRIPTION_BYTES is reached: rejecting new subscriptions and large hello messages; raise \
                 the limit to accept more"
            );
        }
        refuses
    }

    #[cfg(test)]
    pub(in crate::relay) fn has_no_reserved_bytes(&self) -> bool {
        [&self.counts.subscription_bytes, &self.counts.replay_bytes]
            .iter()
            .all(|bytes| bytes.load(Ordering::Relaxed) == 0)
    }

    pub(crate) fn spare_batch_pool(&self, core: CoreId) -> &BatchPool {
        &self.counts.spare_batches[usize::from(core.0)]
    }

    /// Reserves `events` consecutive recency ticks and returns the first. Ticks order writes across all cores.
    pub(crate) fn take_ticks(&self, events: usize) -> u64 {
        self.counts.tick.fetch_add(events as u64, Ordering::Relaxed)
    }

    /// Returns the number of sessions on all cores, excluding those whose eviction is reserved.
    #[must_use]
    pub(crate) fn sessions(&self) -> usize {
        usize::try_from(self.counts.sessions.load(Ordering::Relaxed)).unwrap_or(0)
    }

    pub(crate) fn set_stored_sessions(&self, count: u64) {
        // A store would take the cache line from the cores that read its neighbours.
        if self.counts.stored_sessions.load(Ordering::Relaxed) != count {
            self.counts.stored_sessions.store(count, Ordering::Relaxed);
        }
    }

    /// Writes the counts that `/healthz` and `/connections` report.
    pub(crate) fn write_status_counts_json(&self, members: &mut ObjectWriter) {
        let stored = self.counts.stored_sessions.load(Ordering::Relaxed);
        members.number("sessions", stored.max(self.sessions() as u64));
        members.number("subscribers", self.counts.subscribers.load(Ordering::Relaxed) as u64);
        members.number("connections", self.counts.clients.load(Ordering::Relaxed) as u64);
    }

    /// Counts a new session. Returns whether it exceeds the session limit, so that an eviction must follow.
    #[must_use]
    pub(crate) fn session_created(&self) -> bool {
        let before = self.counts.sessions.fetch_add(1, Ordering::AcqRel);
        usize::try_from(before).is_ok_and(|before| before >= self.limits.sessions_max)
    }

    /// Counts a session that was evicted to free memory.
    pub(crate) fn session_evicted(&self) {
        self.counts.sessions.fetch_sub(1, Ordering::AcqRel);
    }

    /// Reserves one eviction if the session limit is exceeded. The count drops in the same atomic step, so that two
    /// cores cannot evict for the same excess.
    #[must_use]
    pub(crate) fn claim_eviction(&self) -> bool {
        let one_less = |sessions: isize| {
            let over = usize::try_from(sessions).is_ok_and(|sessions| sessions > self.limits.sessions_max);
            over.then(|| sessions - 1)
        };
        self.counts.sessions.fetch_update(Ordering::AcqRel, Ordering::Acquire, one_less).is_ok()
    }

    /// Cancels a reserved eviction that did not take place.
    pub(crate) fn release_eviction(&self) {
        self.counts.sessions.fetch_add(1, Ordering::AcqRel);
    }

    /// Publishes the tick of a core's least recently written session to the other cores.
    pub(crate) fn publish_oldest(&self, core: CoreId, tick: Option<u64>) {
        if let Some(status) = self.counts.owners.get(usize::from(core.0)) {
            status.set_oldest_session_tick(tick);
        }
    }

    pub(crate) fn owner_status(&self, owner: CoreId) -> &OwnerStatus {
        &self.counts.owners[usize::from(owner.0)]
    }

    pub(crate) fn principals(&self) -> &Arc<PrincipalTable> {
        &self.counts.principals
    }

    /// Returns the core and tick of the session that the session limit must evict next.
    pub(crate) fn next_session_to_evict(&self) -> Option<(CoreId, u64)> {
        let table = self.principals();
        let capacity = self.limits.sessions_max;
        let heaviest = table.group_to_evict_from(BufferLimit::Sessions, capacity, None);
        if let Some(heaviest) = &heaviest
            && let Some((core, tick)) = table.older_session_to_evict_first(heaviest, BufferLimit::Sessions, capacity)
        {
            return Some((CoreId(core as u16), tick));
        }
        self.oldest_session_of_group(heaviest.as_ref(), None)
    }

    /// Returns the core and tick of the least recently written session of one group or of all.
    pub(crate) fn oldest_session_of_group(
        &self,
        group: Option<&SessionGroup>,
        except: Option<CoreId>,
    ) -> Option<(CoreId, u64)> {
        let oldest = |core: CoreId, status: &OwnerStatus| match group {
            Some(group) => group.oldest().oldest_on_core(usize::from(core.0)).map(|(tick, _)| tick),
            None => status.oldest_session_tick(),
        };
        (0u16..)
            .map(CoreId)
            .zip(&self.counts.owners)
            .filter(|(core, _)| Some(*core) != except)
            .filter_map(|(core, status)| Some((core, oldest(core, status)?)))
            .min_by_key(|(_, tick)| *tick)
    }
}

/// Changes a share of `total`, and of the core's gauge, from `before` to `after` bytes.
fn update_byte_total(total: &AtomicUsize, metrics: &CoreMetrics, before: usize, after: usize) {
    if after > before {
        metrics.subscription_bytes.raise((after - before) as u64);
        total.fetch_add(after - before, Ordering::Relaxed);
    } else if after < before {
        metrics.subscription_bytes.lower((before - after) as u64);
        total.fetch_sub(before - after, Ordering::Relaxed);
    }
}
