//! What one principal has published and holds, and its rate limits.

use std::hash::Hasher;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use serde::Serialize;
use siphasher::sip::SipHasher13;
use tracing::warn;

use super::eviction_order::OldestSessions;
use super::published::PublishedCount;
use super::rate_limiter::RateLimiter;
use crate::base::log_throttle::LogThrottle;
use crate::base::time::{Deadline, Now};
use crate::limits::SessionKind;
use crate::ops::auth_settings::PrincipalLimits;

/// The name under which everything without a scoped token is counted. No scoped principal can have it.
pub(super) const MAIN_NAME: &str = "AEP_TOKEN";

/// The counters and rate limits that all tokens of one principal share.
#[derive(Debug, Default)]
pub(crate) struct PrincipalUsage {
    name: Arc<str>,
    key: u64,
    event_rate: RateLimiter,
    byte_rate: RateLimiter,
    events: PublishedCount,
    bytes: PublishedCount,
    rate_limited: AtomicU64,
    evictions: AtomicU64,
    /// The open streams and WebSockets.
    connections: AtomicU64,
    /// Those of them that came through the publishers' reserve.
    reserve_connections: AtomicU64,
    /// 0 if they are unlimited.
    connections_max: AtomicU64,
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
    pub(crate) events: u64,
    pub(crate) bytes: u64,
    pub(crate) events_per_second: u64,
    pub(crate) bytes_per_second: u64,
    pub(crate) rate_limited: u64,
    pub(crate) connections: u64,
    pub(crate) sessions: u64,
    pub(crate) buffer_bytes: u64,
    pub(crate) history_bytes: u64,
    pub(crate) evictions: u64,
    rate: Option<u64>,
    byte_rate: Option<u64>,
    max_connections: Option<u64>,
}

/// Counts one of a principal's connections until it is dropped.
#[derive(Debug)]
pub(crate) struct PrincipalPermit {
    usage: Arc<PrincipalUsage>,
    uses_reserve: bool,
}

impl Drop for PrincipalPermit {
    fn drop(&mut self) {
        self.usage.connections.fetch_sub(1, Ordering::Relaxed);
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
        self.connections_max.store(limits.connections.unwrap_or(0) as u64, Ordering::Relaxed);
    }

    pub(crate) fn reserved_connections_in_use(&self) -> u64 {
        self.reserve_connections.load(Ordering::Relaxed)
    }

    fn connections_max(&self) -> Option<u64> {
        Some(self.connections_max.load(Ordering::Relaxed)).filter(|max| *max > 0)
    }

    /// Counts a stream or WebSocket, unless the principal is at its limit.
    pub(crate) fn try_acquire_permit(self: &Arc<Self>, uses_reserve: bool) -> Option<PrincipalPermit> {
        let max = self.connections_max().unwrap_or(u64::MAX);
        let add_one = |count| (count < max).then_some(count + 1);
        self.connections.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add_one).ok()?;
        self.reserve_connections.fetch_add(uses_reserve.into(), Ordering::Relaxed);
        Some(PrincipalPermit { usage: Arc::clone(self), uses_reserve })
    }

    /// Charges a whole request if both rates allow anything now. Otherwise returns when to try again.
    pub(crate) fn try_charge_rate_limits(&self, events: usize, bytes: usize, now: Now) -> Result<(), Deadline> {
        let charged = match self.byte_rate.blocked_until(now) {
            Some(at) => Err(at.max(self.event_rate.blocked_until(now).unwrap_or(at))),
            None => self.event_rate.try_charge(events, now),
        };
        charged.inspect_err(|_| self.report_rate_limited(now))?;
        self.byte_rate.charge(bytes, now);
        self.record_published(events, bytes, now);
        Ok(())
    }

    /// Returns whether the byte rate allows nothing now.
    pub(crate) fn is_over_byte_rate(&self, now: Now) -> bool {
        self.byte_rate.blocked_until(now).is_some()
    }

    /// Returns whether either rate allows nothing now.
    pub(crate) fn is_over_rate(&self, now: Now) -> bool {
        self.is_over_byte_rate(now) || self.event_rate.blocked_until(now).is_some()
    }

    /// Charges one event unconditionally. Returns the time until which it must wait, or `None` if it may proceed.
    pub(crate) fn force_charge_one_event(&self, bytes: usize, now: Now) -> Option<Deadline> {
        self.record_published(1, bytes, now);
        self.event_rate.charge(1, now).max(self.byte_rate.charge(bytes, now)).inspect(|_| self.report_rate_limited(now))
    }

    fn record_published(&self, events: usize, bytes: usize, now: Now) {
        self.events.add(events, now);
        self.bytes.add(bytes, now);
    }

    #[cold]
    fn report_rate_limited(&self, now: Now) {
        self.rate_limited.fetch_add(1, Ordering::Relaxed);
        if self.rate_warnings.record_and_count_if_due(now).is_some() {
            warn!(
                principal = self.name(),
                "a principal is publishing faster than its rate limit: refusing its POSTs and slowing its WebSockets"
            );
        }
    }

    pub(super) fn has_full_burst(&self, now: Now) -> bool {
        self.event_rate.has_full_burst(now) && self.byte_rate.has_full_burst(now)
    }

    pub(crate) fn count_eviction(&self) {
        self.evictions.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn to_report(&self, history_bytes: u64, now: Now) -> UsageReport {
        let value = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let [sessions, buffer_bytes] = self.held.each_ref().map(|groups| groups.iter().map(value).sum());
        UsageReport {
            principal: self.name.to_string(),
            events: self.events.total(),
            bytes: self.bytes.total(),
            events_per_second: self.events.per_second(now),
            bytes_per_second: self.bytes.per_second(now),
            rate_limited: value(&self.rate_limited),
            connections: value(&self.connections),
            sessions,
            buffer_bytes,
            history_bytes,
            evictions: value(&self.evictions),
            rate: self.event_rate.limit(),
            byte_rate: self.byte_rate.limit(),
            max_connections: self.connections_max(),
        }
    }
}
