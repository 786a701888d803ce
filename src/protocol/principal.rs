//! The identity, grants and event rate limit of a client that presents a scoped token.

use std::any::Any;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::base::time::{Deadline, Now};
use crate::engine::service::{ConnId, Outbox, WebSocketClose};
use crate::wire::websocket::close::CloseCode;

const NANOS_PER_MS: u64 = 1_000_000;
const NANOS_PER_SECOND: u64 = 1_000_000_000;

/// The identity and grants of a client that presented a scoped token.
#[derive(Debug)]
pub struct Principal {
    /// `token:NAME`, `jwt:SUB`, or for an issuer in a list, `jwt:ISSUER#SUB`.
    pub(crate) name: Arc<str>,
    pub(crate) inspect: bool,
    pub(crate) tenants: TenantGrant,
    /// The activity relay's grants. Their type belongs to that protocol, which this layer does not import.
    pub(crate) activity: Arc<dyn Any + Send + Sync>,
    /// Present if the token may sign in to the device relay.
    pub(crate) account: Option<AccountGrant>,
    /// Shared by all tokens with this name. `None` if the rate is unlimited.
    pub(crate) rate: Option<Arc<EventRate>>,
}

/// The tenants of the session transport that a token may use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum TenantGrant {
    /// Every tenant, and sessions without one.
    All,
    Listed(BTreeSet<String>),
}

impl TenantGrant {
    pub(crate) const NONE: Self = Self::Listed(BTreeSet::new());

    pub(crate) fn covers(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::All, _) => true,
            (Self::Listed(_), Self::All) => false,
            (Self::Listed(own), Self::Listed(other)) => own.is_superset(other),
        }
    }
}

/// A JWT's right to sign in to an account of the device relay.
#[derive(Debug, Clone)]
pub(crate) struct AccountGrant {
    pub(crate) name: String,
    /// Identifies the token. It excludes the signature, because an ECDSA signature has two valid forms.
    pub(crate) token_id: [u8; 16],
    pub(crate) expires_ms: u64,
    /// The `iat` claim, in milliseconds since 1970.
    pub(crate) issued_ms: Option<u64>,
    /// The `jti` claim.
    pub(crate) jwt_id: Option<String>,
}

/// Why a scoped token stopped being valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TokenLapse {
    /// Its `exp` has passed.
    Expired,
    /// It was removed or revoked, or its key is no longer trusted.
    Revoked,
    /// A reload took away some of its grants.
    Narrowed,
}

impl TokenLapse {
    /// Ends a stream with a comment, or a WebSocket with a close frame, that gives the reason.
    pub(crate) fn close(self, out: &mut dyn Outbox, conn: ConnId) {
        out.end_event_stream(conn, format!(": {}\n\n", self.word()).as_bytes());
        out.close_websocket(conn, WebSocketClose { code: CloseCode::POLICY_VIOLATION.value(), reason: self.word() });
    }

    /// Returns the reason that the client is sent.
    pub(crate) const fn word(self) -> &'static str {
        match self {
            Self::Expired => "token-expired",
            Self::Revoked => "token-revoked",
            Self::Narrowed => "token-narrowed",
        }
    }
}

/// Limits a principal's events per second across all cores, with a burst of one second.
///
/// Unlike `SharedTokenBucket`, it checks and charges in one atomic step and loses no fractions at low rates.
#[derive(Debug)]
pub(crate) struct EventRate {
    nanos_per_event: u64,
    /// The time at which the events charged so far will have been absorbed at the configured rate, in nanoseconds on
    /// the clock of [`Now`].
    paid_at: AtomicU64,
}

impl EventRate {
    pub(crate) fn new(per_second: usize) -> Self {
        Self { nanos_per_event: NANOS_PER_SECOND / per_second.max(1) as u64, paid_at: AtomicU64::new(0) }
    }

    /// Charges a whole batch if at least one event is allowed. Otherwise returns when to try again.
    pub(crate) fn try_charge(&self, events: usize, now: Now) -> Result<(), Deadline> {
        let charge = |paid_at| self.opens_at(paid_at).is_due(now).then(|| self.after(paid_at, events, now));
        let charged = self.paid_at.fetch_update(Ordering::Relaxed, Ordering::Relaxed, charge);
        charged.map(drop).map_err(|paid_at| self.opens_at(paid_at))
    }

    /// Charges one event unconditionally. Returns the time until which the event must wait, or `None` if it may proceed
    /// now.
    pub(crate) fn charge(&self, now: Now) -> Option<Deadline> {
        let charge = |paid_at| Some(self.after(paid_at, 1, now));
        let (Ok(before) | Err(before)) = self.paid_at.fetch_update(Ordering::Relaxed, Ordering::Relaxed, charge);
        Some(self.opens_at(before)).filter(|at| !at.is_due(now))
    }

    /// Returns whether the whole burst is available again, as in a new limiter.
    pub(crate) fn is_rested(&self, now: Now) -> bool {
        self.paid_at.load(Ordering::Relaxed) <= now.0 * NANOS_PER_MS
    }

    fn after(&self, paid_at: u64, events: usize, now: Now) -> u64 {
        paid_at.max(now.0 * NANOS_PER_MS).saturating_add(self.nanos_per_event.saturating_mul(events as u64))
    }

    fn opens_at(&self, paid_at: u64) -> Deadline {
        Deadline(paid_at.saturating_sub(NANOS_PER_SECOND - self.nanos_per_event).div_ceil(NANOS_PER_MS))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_client_gets_one_burst_and_then_the_exact_rate() {
        for per_second in [1, 7, 1500] {
            let rate = EventRate::new(per_second);
            let taken_at = |ms| (0..).take_while(|_| rate.try_charge(1, Now(ms)).is_ok()).count();
            assert_eq!(taken_at(0), per_second);
            assert_eq!((1..=10_000).map(taken_at).sum::<usize>(), 10 * per_second);
        }
    }

    #[test]
    fn a_batch_above_the_burst_delays_later_events() {
        let rate = EventRate::new(10);
        assert_eq!(rate.try_charge(50, Now(1000)), Ok(()));
        assert_eq!(rate.try_charge(1, Now(1000)), Err(Deadline(5100)));
        assert_eq!([rate.charge(Now(5100)), rate.charge(Now(5100))], [None, Some(Deadline(5200))]);
        assert!(!rate.is_rested(Now(6199)) && rate.is_rested(Now(6200)));
    }
}
