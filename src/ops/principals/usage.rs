//! What one principal has published, read and holds, and its limits.
//!
//! The total of a shared limit is a [`PrincipalUsage`] too. Its members charge it whatever they charge themselves.

use std::hash::Hasher;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard};

use serde::Serialize;
use siphasher::sip::SipHasher13;
use tracing::warn;

use super::eviction_order::OldestSessions;
use super::rate_counter::RateCounter;
use super::rate_limiter::RateLimiter;
use crate::base::log_throttle::LogThrottle;
use crate::base::mutex::lock;
use crate::base::time::{Deadline, Now};
use crate::limits::SessionKind;
use crate::ops::auth_settings::{ANONYMOUS, PrincipalLimits};

/// The name under which everything without a scoped token is counted. No scoped principal can have it.
pub(super) const MAIN_NAME: &str = "AEP_TOKEN";

/// The counters and rate limits that all tokens of one principal share.
#[derive(Debug, Default)]
pub struct PrincipalUsage {
    name: Arc<str>,
    key: u64,
    event_rate: RateLimiter,
    byte_rate: RateLimiter,
    read_rate: RateLimiter,
    events: RateCounter,
    bytes: RateCounter,
    sent_bytes: RateCounter,
    rate_limited: AtomicU64,
    read_limited: AtomicU64,
    evictions: AtomicU64,
    /// The open streams and WebSockets.
    connections: AtomicU64,
    /// Those of them that came through the publishers' reserve.
    reserve_connections: AtomicU64,
    /// 0 if they are unlimited.
    connections_max: AtomicU64,
    backpressure: Mutex<Option<bool>>,
    /// Whether any of the principal's tokens has allowed publishing.
    may_publish: AtomicBool,
    /// The totals of the shared limits that match the principal. Only a reload takes the write lock.
    totals: RwLock<Box<[Arc<Self>]>>,
    /// Whether `totals` has any, so that other principals take no lock for an event.
    has_totals: AtomicBool,
    /// Indexed by [`BufferLimit`](super::BufferLimit), and then by [`SessionKind`]. Changed only under the lock of the
    /// ranking.
    pub(super) held: [[AtomicU64; 2]; 2],
    /// Indexed by [`SessionKind`].
    pub(super) oldest: [OldestSessions; 2],
    /// Shared by all principals, so that many of them cannot flood the log.
    rate_warnings: Arc<LogThrottle>,
}

/// A copy of one principal's counters, as the admin API lists them.
#[derive(Debug, Serialize)]
pub(crate) struct UsageReport {
    pub(crate) principal: String,
    /// Whether this is the total of a shared limit.
    pub(crate) shared: bool,
    /// Whether the principal may have metric series. A JWT subject that only reads may not, because there is no limit
    /// to their number.
    #[serde(skip)]
    pub(crate) has_series: bool,
    pub(crate) events: u64,
    pub(crate) bytes: u64,
    pub(crate) events_per_second: u64,
    pub(crate) bytes_per_second: u64,
    pub(crate) sent_bytes: u64,
    pub(crate) sent_bytes_per_second: u64,
    pub(crate) rate_limited: u64,
    pub(crate) read_limited: u64,
    pub(crate) connections: u64,
    pub(crate) sessions: u64,
    pub(crate) buffer_bytes: u64,
    pub(crate) history_bytes: u64,
    pub(crate) evictions: u64,
    rate: Option<u64>,
    byte_rate: Option<u64>,
    read_rate: Option<u64>,
    max_connections: Option<u64>,
}

/// The limit that a principal has reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LimitScope {
    Own,
    Shared,
}

/// Counts one of a principal's connections until it is dropped.
#[derive(Debug)]
pub(crate) struct PrincipalPermit {
    usage: Arc<PrincipalUsage>,
    uses_reserve: bool,
}

impl Drop for PrincipalPermit {
    fn drop(&mut self) {
        let totals = self.usage.totals();
        for usage in totals.iter().chain([&self.usage]) {
            usage.connections.fetch_sub(1, Ordering::Relaxed);
        }
        self.usage.reserve_connections.fetch_sub(self.uses_reserve.into(), Ordering::Relaxed);
    }
}

impl PrincipalUsage {
    pub(super) fn new(name: Arc<str>, rate_warnings: Arc<LogThrottle>) -> Self {
        // The hash key is fixed, because `history.db` stores the result.
        let mut hasher = SipHasher13::new();
        hasher.write(name.as_bytes());
        let key = if &*name == MAIN_NAME { 0 } else { hasher.finish().max(1) };
        Self { name, key, rate_warnings, ..Self::default() }
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Returns whether this is the principal of the clients without a token.
    pub(crate) fn is_anonymous(&self) -> bool {
        self.name() == ANONYMOUS
    }

    /// Returns a hash of the name, which is 0 only for clients without a scoped token.
    pub(crate) fn name_hash(&self) -> u64 {
        self.key
    }

    /// Returns the keys under which the stored history counts the principal's sessions.
    pub(super) fn group_keys(&self) -> [u64; 2] {
        SessionKind::ALL.map(|kind| kind.group_key(self.key))
    }

    pub(super) fn set_limits(&self, limits: PrincipalLimits) {
        self.event_rate.set_limit(limits.events);
        self.byte_rate.set_limit(limits.bytes);
        self.read_rate.set_limit(limits.read_bytes);
        self.connections_max.store(limits.connections.unwrap_or(0) as u64, Ordering::Relaxed);
        *lock(&self.backpressure) = limits.backpressure;
    }

    /// Replaces the shared limits that the principal counts towards. Its open connections move to the new ones.
    pub(super) fn set_totals(&self, new: Box<[Arc<Self>]>) {
        // A permit is acquired and dropped under the read lock, so the count cannot change meanwhile.
        let mut totals = self.totals.write().unwrap_or_else(PoisonError::into_inner);
        let connections = self.connections.load(Ordering::Relaxed);
        let is_among = |total: &Arc<Self>, list: &[Arc<Self>]| list.iter().any(|other| Arc::ptr_eq(total, other));
        for added in new.iter().filter(|total| !is_among(total, &totals)) {
            added.connections.fetch_add(connections, Ordering::Relaxed);
        }
        for removed in totals.iter().filter(|total| !is_among(total, &new)) {
            removed.connections.fetch_sub(connections, Ordering::Relaxed);
        }
        self.has_totals.store(!new.is_empty(), Ordering::Relaxed);
        *totals = new;
    }

    fn totals(&self) -> RwLockReadGuard<'_, Box<[Arc<Self>]>> {
        self.totals.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Calls `visit` with the total of each of the principal's shared limits.
    #[inline]
    pub(super) fn for_each_total(&self, mut visit: impl FnMut(&Self)) {
        if self.has_totals.load(Ordering::Relaxed) {
            self.totals().iter().for_each(|total| visit(total));
        }
    }

    /// Calls `visit` with the principal's own usage, and then like [`Self::for_each_total`].
    #[inline]
    fn for_self_and_totals(&self, mut visit: impl FnMut(&Self)) {
        visit(self);
        self.for_each_total(visit);
    }

    /// Returns the `backpressure` of the most specific `[[auth.limit]]` entry that sets it.
    pub(crate) fn configured_backpressure(&self) -> Option<bool> {
        *lock(&self.backpressure)
    }

    /// Records that one of the principal's tokens allows publishing.
    pub(crate) fn allow_publishing(&self) {
        self.may_publish.store(true, Ordering::Relaxed);
    }

    pub(crate) fn reserved_connections_in_use(&self) -> u64 {
        self.reserve_connections.load(Ordering::Relaxed)
    }

    fn connections_max(&self) -> Option<u64> {
        Some(self.connections_max.load(Ordering::Relaxed)).filter(|max| *max > 0)
    }

    /// Counts a stream or WebSocket, unless the principal or one of its shared limits is at its maximum.
    pub(crate) fn try_acquire_permit(self: &Arc<Self>, uses_reserve: bool) -> Result<PrincipalPermit, LimitScope> {
        let totals = self.totals();
        let all = || [self].into_iter().chain(totals.iter());
        if let Some(full) = all().position(|usage| !usage.try_count_connection()) {
            for counted in all().take(full) {
                counted.connections.fetch_sub(1, Ordering::Relaxed);
            }
            return Err(if full == 0 { LimitScope::Own } else { LimitScope::Shared });
        }
        self.reserve_connections.fetch_add(uses_reserve.into(), Ordering::Relaxed);
        Ok(PrincipalPermit { usage: Arc::clone(self), uses_reserve })
    }

    fn try_count_connection(&self) -> bool {
        let max = self.connections_max().unwrap_or(u64::MAX);
        let add_one = |count| (count < max).then_some(count + 1);
        self.connections.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add_one).is_ok()
    }

    /// Charges a whole request if all rates allow anything now. Otherwise returns when to try again.
    pub(crate) fn try_charge_rate_limits(&self, events: usize, bytes: usize, now: Now) -> Result<(), Deadline> {
        let charged = match self.byte_rate.blocked_until(now).max(self.shared_rates_blocked_until(now)) {
            Some(at) => Err(at.max(self.event_rate.blocked_until(now).unwrap_or(at))),
            None => self.event_rate.try_charge(events, now),
        };
        charged.inspect_err(|_| self.report_rate_limited(now))?;
        self.byte_rate.charge(bytes, now);
        self.record_published(events, bytes, now);
        self.for_each_total(|total| _ = total.force_charge(events, bytes, now));
        Ok(())
    }

    /// Returns whether the principal's own byte rate allows nothing now.
    pub(crate) fn is_over_byte_rate(&self, now: Now) -> bool {
        self.byte_rate.blocked_until(now).is_some()
    }

    /// Returns when the shared limits allow publishing again, or `None` if they allow it now.
    pub(crate) fn shared_rates_blocked_until(&self, now: Now) -> Option<Deadline> {
        let mut until = None;
        self.for_each_total(|total| until = until.max(total.publishing_blocked_until(now)));
        until
    }

    fn publishing_blocked_until(&self, now: Now) -> Option<Deadline> {
        self.byte_rate.blocked_until(now).max(self.event_rate.blocked_until(now))
    }

    /// Returns whether any rate allows no publishing now.
    pub(crate) fn is_over_rate(&self, now: Now) -> bool {
        self.publishing_blocked_until(now).or_else(|| self.shared_rates_blocked_until(now)).is_some()
    }

    /// Charges one event unconditionally. Returns the time until which it must wait, or `None` if it may proceed.
    pub(crate) fn force_charge_one_event(&self, bytes: usize, now: Now) -> Option<Deadline> {
        let mut until = None;
        self.for_self_and_totals(|usage| until = until.max(usage.force_charge(1, bytes, now)));
        until.inspect(|_| self.report_rate_limited(now))
    }

    #[inline]
    fn force_charge(&self, events: usize, bytes: usize, now: Now) -> Option<Deadline> {
        self.record_published(events, bytes, now);
        self.event_rate.charge(events, now).max(self.byte_rate.charge(bytes, now))
    }

    fn record_published(&self, events: usize, bytes: usize, now: Now) {
        self.events.add(events, now);
        self.bytes.add(bytes, now);
    }

    /// Counts bytes that were written to one of the principal's connections.
    pub(crate) fn record_sent(&self, bytes: usize, now: Now) {
        self.for_self_and_totals(|usage| usage.sent_bytes.add(bytes, now));
    }

    pub(super) fn reading_blocked_until(&self, now: Now) -> Option<Deadline> {
        let mut until = None;
        self.for_self_and_totals(|usage| until = until.max(usage.read_rate.blocked_until(now)));
        until
    }

    pub(super) fn charge_read_bytes(&self, bytes: usize, now: Now) {
        self.for_self_and_totals(|usage| _ = usage.read_rate.charge(bytes, now));
    }

    pub(super) fn count_read_limited(&self) {
        self.for_self_and_totals(|usage| _ = usage.read_limited.fetch_add(1, Ordering::Relaxed));
    }

    #[cold]
    fn report_rate_limited(&self, now: Now) {
        self.for_self_and_totals(|usage| _ = usage.rate_limited.fetch_add(1, Ordering::Relaxed));
        if self.rate_warnings.record_and_count_if_due(now).is_some() {
            warn!(
                principal = self.name(),
                "a principal is publishing faster than its rate limit: refusing its POSTs and slowing its WebSockets"
            );
        }
    }

    pub(super) fn has_full_burst(&self, now: Now) -> bool {
        [&self.event_rate, &self.byte_rate, &self.read_rate].iter().all(|rate| rate.has_full_burst(now))
    }

    pub(crate) fn count_eviction(&self) {
        self.for_self_and_totals(|usage| _ = usage.evictions.fetch_add(1, Ordering::Relaxed));
    }

    pub(super) fn to_report(&self, history_bytes: u64, now: Now) -> UsageReport {
        let value = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let [sessions, buffer_bytes] = self.held.each_ref().map(|groups| groups.iter().map(value).sum());
        // `bytes` includes refused POSTs, which a viewer can send too.
        let has_published = self.may_publish.load(Ordering::Relaxed) && self.bytes.total() > 0;
        UsageReport {
            principal: self.name.to_string(),
            shared: false,
            has_series: !self.name.starts_with("jwt:") || has_published || sessions > 0 || history_bytes > 0,
            events: self.events.total(),
            bytes: self.bytes.total(),
            events_per_second: self.events.per_second(now),
            bytes_per_second: self.bytes.per_second(now),
            sent_bytes: self.sent_bytes.total(),
            sent_bytes_per_second: self.sent_bytes.per_second(now),
            rate_limited: value(&self.rate_limited),
            read_limited: value(&self.read_limited),
            connections: value(&self.connections),
            sessions,
            buffer_bytes,
            history_bytes,
            evictions: value(&self.evictions),
            rate: self.event_rate.limit(),
            byte_rate: self.byte_rate.limit(),
            read_rate: self.read_rate.limit(),
            max_connections: self.connections_max(),
        }
    }
}
