//! The table of principals, which tells who uses most of the relay (`docs/reference/access-control.md`).
//!
//! Authentication adds the principals, the owners of sessions and the history thread record what each one holds, and
//! the admin API and the metrics read the result. A relay without scoped tokens records nothing until its memory holds
//! the only copy of a live session.
//!
//! The table keeps a principal only while a token, a session, stored events or an unpaid rate refers to it.

mod eviction_order;
mod limit_entries;
mod rate_counter;
mod rate_limiter;
mod read_limit;
mod session_group;
mod usage;

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use crate::base::log_throttle::LogThrottle;
use crate::base::mutex::lock;
use crate::base::time::Now;
use crate::limits::SessionKind;
use crate::ops::auth_settings::PrincipalLimits;
pub(crate) use eviction_order::{OldestSessions, SessionStage};
use limit_entries::LimitEntries;
pub(crate) use read_limit::{AddressRate, AddressRates, ReadLimit};
pub(crate) use session_group::SessionGroup;
use usage::MAIN_NAME;
pub(crate) use usage::{LimitScope, PrincipalPermit, PrincipalUsage, UsageReport};

/// A principal that holds at most a limit divided by this is not singled out. Otherwise a client with two sessions
/// would lose one to the abandoned sessions of clients that have one each.
const HEAVY_SHARE: u64 = 64;
/// All live sessions give way together while they hold more than `AEP_BUFFER_BYTES` divided by this. The rest is
/// left to the answers, and this much to the running ones' deltas.
const LIVE_BYTES_SHARE: u64 = 4;
/// The table is not swept before it has this many principals.
const SWEEP_MIN: usize = 1024;

/// A limit that the replay buffers of all principals share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BufferLimit {
    Sessions,
    Bytes,
}

/// What the groups of one kind hold of one limit.
#[derive(Debug, Default)]
struct UsageRanking {
    /// The groups that hold anything, by weighted amount and key.
    groups: BTreeMap<(u64, u64), SessionGroup>,
    /// The sum of their amounts, without the weight.
    total: u64,
}

/// The usage of all principals, shared by all threads.
#[derive(Debug)]
pub(crate) struct PrincipalTable {
    is_enabled: AtomicBool,
    /// Stands for all clients without a scoped token.
    main: Arc<PrincipalUsage>,
    registry: Mutex<PrincipalRegistry>,
    /// Indexed by [`BufferLimit`] and [`SessionKind`]. Locked when a session begins, ends or changes its allocation, not
    /// for each event.
    rankings: Mutex<[[UsageRanking; 2]; 2]>,
    /// The oldest sessions of all principals, indexed by [`SessionStage`].
    oldest: [OldestSessions; 3],
    /// The oldest live sessions of all principals.
    oldest_live: OldestSessions,
    rate_warnings: Arc<LogThrottle>,
    /// The cores' clock, as last reported.
    now: AtomicU64,
}

#[derive(Debug, Default)]
struct PrincipalRegistry {
    by_name: HashMap<Arc<str>, Arc<PrincipalUsage>>,
    /// The size of `by_name` at which unused principals are next removed.
    sweep_at: usize,
    limits: LimitEntries,
    /// The bytes in the stored history of the groups that have most, by key.
    history_bytes: HashMap<u64, u64>,
}

impl Default for PrincipalTable {
    fn default() -> Self {
        Self {
            is_enabled: AtomicBool::new(false),
            main: Arc::new(PrincipalUsage::new(MAIN_NAME.into(), Arc::default())),
            registry: Mutex::default(),
            rankings: Mutex::default(),
            oldest: Default::default(),
            oldest_live: OldestSessions::default(),
            rate_warnings: Arc::default(),
            now: AtomicU64::new(0),
        }
    }
}

impl PrincipalTable {
    /// Makes the owners record their sessions, from their start or their next iteration on.
    pub(crate) fn enable(&self) {
        self.is_enabled.store(true, Ordering::Release);
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.is_enabled.load(Ordering::Acquire)
    }

    pub(crate) fn main(&self) -> &Arc<PrincipalUsage> {
        &self.main
    }

    pub(crate) fn set_current_time(&self, now: Now) {
        self.now.store(now.0, Ordering::Relaxed);
    }

    /// Returns a principal's usage. It outlives the principal's tokens, so a new token does not reset its rates.
    pub(crate) fn usage_for_principal(&self, name: &str) -> Arc<PrincipalUsage> {
        let registry = &mut *lock(&self.registry);
        if let Some(usage) = registry.by_name.get(name).or((name == MAIN_NAME).then_some(&self.main)) {
            return Arc::clone(usage);
        }
        if registry.by_name.len() >= registry.sweep_at.max(SWEEP_MIN) {
            let now = Now(self.now.load(Ordering::Relaxed));
            let stored = &registry.history_bytes;
            // Unlike `strong_count`, `get_mut` makes the last holder's charges visible.
            registry.by_name.retain(|_, usage| {
                Arc::get_mut(usage).is_none_or(|usage| {
                    !usage.has_full_burst(now) || usage.group_keys().iter().any(|key| stored.contains_key(key))
                })
            });
            registry.sweep_at = 2 * registry.by_name.len();
        }
        let name = Arc::<str>::from(name);
        let usage = Arc::new(PrincipalUsage::new(Arc::clone(&name), Arc::clone(&self.rate_warnings)));
        registry.limits.apply_to(&usage);
        registry.by_name.insert(name, Arc::clone(&usage));
        usage
    }

    /// Sets the limits of all principals, including those that are connected. `entries` is `[[auth.limit]]`.
    pub(crate) fn set_limits(&self, defaults: PrincipalLimits, entries: BTreeMap<String, PrincipalLimits>) {
        let mut registry = lock(&self.registry);
        registry.limits.replace(defaults, entries, &self.rate_warnings);
        registry.by_name.values().for_each(|usage| registry.limits.apply_to(usage));
    }

    /// Changes the sessions and the bytes that a group holds in the replay buffers.
    pub(crate) fn adjust_buffer_usage(&self, group: &SessionGroup, sessions: i64, bytes: i64) {
        let mut rankings = lock(&self.rankings);
        for (limit, change) in [(BufferLimit::Sessions, sessions), (BufferLimit::Bytes, bytes)] {
            if change != 0 {
                let held = group.held(limit);
                let before = held.load(Ordering::Relaxed);
                let after = before.saturating_add_signed(change);
                held.store(after, Ordering::Relaxed);

                let ranking = &mut rankings[limit as usize][group.kind as usize];
                ranking.total = ranking.total - before + after;
                let rank = |amount| (amount * group.kind.weight(), group.key());
                let entry = ranking.groups.remove(&rank(before)).unwrap_or_else(|| group.clone());
                ranking.groups.extend((after > 0).then_some((rank(after), entry)));
            }
        }
    }

    /// Returns the group that must give way at a limit of `capacity`, or `None` if the oldest session must,
    /// whoever holds it. `writer` is the group that needs room, with the amount that it needs.
    pub(crate) fn group_to_evict_from(
        &self,
        limit: BufferLimit,
        capacity: usize,
        writer: Option<(&SessionGroup, usize)>,
    ) -> Option<SessionGroup> {
        if !self.is_enabled() {
            return None;
        }
        let rankings = lock(&self.rankings);
        let [ordinary, live] = &rankings[limit as usize];
        let floor = capacity as u64 / HEAVY_SHARE;

        // Among many small principals, the weight alone would leave running answers almost no capacity.
        let live_writer = writer.filter(|(writer, _)| writer.kind == SessionKind::Live);
        let spares_live = live.total + live_writer.map_or(0, |(_, needed)| needed as u64) <= floor;
        let may_give_way = |group: &SessionGroup| !(spares_live && group.kind == SessionKind::Live);

        let leaders = [ordinary, live].into_iter().filter_map(|ranking| ranking.groups.last_key_value());
        let (&(mut amount, _), mut heaviest) =
            leaders.filter(|(_, group)| may_give_way(group)).max_by_key(|(rank, _)| *rank)?;
        let is_shared = ordinary.groups.len() + live.groups.len() > 1
            || writer.is_some_and(|(writer, _)| writer.key() != heaviest.key());
        if let Some((writer, needed)) = writer.filter(|(writer, _)| may_give_way(writer)) {
            let wanted = (writer.held(limit).load(Ordering::Relaxed) + needed as u64) * writer.kind.weight();
            if wanted > amount {
                amount = wanted;
                heaviest = writer;
            }
        }
        // A group's only session is never singled out at the session limit, whatever its weight.
        (is_shared && amount > floor.max(heaviest.kind.weight())).then(|| heaviest.clone())
    }

    pub(crate) fn oldest_sessions_in_stage(&self, stage: SessionStage) -> &OldestSessions {
        &self.oldest[stage as usize]
    }

    pub(crate) fn oldest_live_sessions(&self) -> &OldestSessions {
        &self.oldest_live
    }

    /// Returns the core and tick of the oldest live session if many principals' live sessions together hold too much
    /// of `capacity_bytes`. `heaviest` is the group that would give way otherwise.
    pub(crate) fn live_session_to_evict_first(
        &self,
        heaviest: Option<&SessionGroup>,
        capacity_bytes: usize,
    ) -> Option<(usize, u64)> {
        let (core, tick, _) = self.oldest_live.oldest_across_cores()?;
        let live_bytes = lock(&self.rankings)[BufferLimit::Bytes as usize][SessionKind::Live as usize].total;
        let has_heavy_live_group = heaviest.is_some_and(|heaviest| heaviest.kind == SessionKind::Live);
        (!has_heavy_live_group && live_bytes > capacity_bytes as u64 / LIVE_BYTES_SHARE).then_some((core, tick))
    }

    /// Returns the core and tick of a session that must be evicted before the oldest one of `heaviest`.
    pub(crate) fn older_session_to_evict_first(
        &self,
        heaviest: &SessionGroup,
        limit: BufferLimit,
        capacity: usize,
    ) -> Option<(usize, u64)> {
        // Otherwise deltas would displace the answers of ended conversations.
        if heaviest.kind == SessionKind::Live {
            return None;
        }

        let (_, own_tick, own_stage) = heaviest.oldest().oldest_across_cores()?;
        // A principal must not displace more by also using live sessions.
        let held = heaviest.principal.held[limit as usize].iter().map(|held| held.load(Ordering::Relaxed)).sum();
        let stages =
            SessionStage::ALL.into_iter().filter(|stage| stage.is_evicted_before(own_stage, held, capacity as u64));
        let mut oldest = stages.filter_map(|stage| self.oldest_sessions_in_stage(stage).oldest_across_cores());
        oldest.find(|(_, tick, _)| *tick < own_tick).map(|(core, tick, _)| (core, tick))
    }

    /// Replaces the bytes that groups have in the stored history, by key.
    pub(crate) fn set_history_bytes(&self, history_bytes: HashMap<u64, u64>) {
        lock(&self.registry).history_bytes = history_bytes;
    }

    /// Finds a principal by the key of one of its groups. This visits all principals.
    pub(crate) fn find(&self, key: u64) -> Option<Arc<PrincipalUsage>> {
        lock(&self.registry)
            .by_name
            .values()
            .chain([&self.main])
            .find(|usage| usage.group_keys().contains(&key))
            .cloned()
    }

    /// Returns the counters of all principals and shared limits, in no order. Their rates are those at `now`.
    pub(crate) fn usage_reports(&self, now: Now) -> Vec<UsageReport> {
        let registry = lock(&self.registry);
        let all = registry.by_name.values().chain(self.is_enabled().then_some(&self.main));
        let history_bytes =
            |usage: &PrincipalUsage| usage.group_keys().iter().filter_map(|key| registry.history_bytes.get(key)).sum();
        let total_report = |total: &PrincipalUsage| {
            let mut report = total.to_report(0, now);
            report.shared = true;
            report
        };
        let mut totals: HashMap<&str, UsageReport> =
            registry.limits.totals().map(|total| (total.name(), total_report(total))).collect();

        let mut reports = Vec::new();
        for usage in all {
            let mut report = usage.to_report(history_bytes(usage), now);
            report.has_series |= registry.limits.has_entry_for(usage.name());
            // Eviction works on single principals, so a total does not track what its members hold.
            usage.for_each_total(|total| {
                if let Some(total) = totals.get_mut(total.name()) {
                    total.sessions += report.sessions;
                    total.buffer_bytes += report.buffer_bytes;
                    total.history_bytes += report.history_bytes;
                }
            });
            reports.push(report);
        }
        reports.extend(totals.into_values());
        reports
    }
}

/// Reads one counter of a report.
pub(crate) type UsageMeasure = fn(&UsageReport) -> u64;

/// Returns the `count` reports with the highest `measure`, highest first.
pub(crate) fn top_usage_reports(reports: &mut [UsageReport], measure: UsageMeasure, count: usize) -> &[UsageReport] {
    let order = |one: &UsageReport, other: &UsageReport| {
        measure(other).cmp(&measure(one)).then_with(|| one.principal.cmp(&other.principal))
    };
    let top = if count < reports.len() { reports.select_nth_unstable_by(count, order).0 } else { reports };
    top.sort_unstable_by(order);
    top
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_unused_jwt_subjects_neither_grow_the_table_nor_evict_active_principals() {
        let table = PrincipalTable::default();
        table.set_limits(PrincipalLimits { events: Some(1), ..PrincipalLimits::default() }, BTreeMap::new());
        table.adjust_buffer_usage(&SessionGroup::for_session(&table.usage_for_principal("holds"), "s"), 1, 1);
        let stored = |name, kind: SessionKind| (kind.group_key(table.usage_for_principal(name).name_hash()), 1);
        table.set_history_bytes([stored("stored", SessionKind::Ordinary), stored("live", SessionKind::Live)].into());
        assert_eq!(table.usage_for_principal("owes").try_charge_rate_limits(9, 0, Now(0)), Ok(()));
        (0..20 * SWEEP_MIN).for_each(|subject| drop(table.usage_for_principal(&format!("jwt:{subject}"))));
        let reports = table.usage_reports(Now(0));
        assert!(reports.len() <= SWEEP_MIN, "{}", reports.len());
        assert_eq!(reports.iter().filter(|report| !report.principal.starts_with("jwt:")).count(), 4);
    }
}
