//! Counts connections per principal and per address, and keeps each principal's event rate.
//!
//! A core takes a lock here only when a limit is set and a stream or WebSocket opens or closes.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use super::lock;
use crate::base::time::Now;
use crate::ops::scoped::ClientLimits;
use crate::protocol::principal::EventRate;

#[derive(Debug, Default)]
pub(crate) struct ClientUsage {
    pub(crate) limits: ClientLimits,
    connections: Mutex<HashMap<ClientKey, usize>>,
    rates: Mutex<HashMap<Arc<str>, Arc<EventRate>>>,
    /// The cores' clock, as last reported.
    now: AtomicU64,
}

/// What connections are counted by.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum ClientKey {
    Principal(Arc<str>),
    Address(IpAddr),
}

/// Counts one connection until it is dropped.
#[derive(Debug)]
pub(crate) struct ConnectionPermit(Arc<ClientUsage>, ClientKey);

impl ClientUsage {
    pub(crate) fn new(limits: ClientLimits) -> Self {
        Self { limits, ..Self::default() }
    }

    /// Counts a connection, unless the client already has `max` of them.
    pub(crate) fn connect(self: &Arc<Self>, key: ClientKey, max: usize) -> Option<ConnectionPermit> {
        let mut connections = lock(&self.connections);
        let count = connections.entry(key.clone()).or_default();
        (*count < max).then(|| {
            *count += 1;
            ConnectionPermit(Arc::clone(self), key)
        })
    }

    pub(crate) fn note_time(&self, now: Now) {
        self.now.store(now.0, Ordering::Relaxed);
    }

    /// Returns a principal's limiter. It outlives the principal's tokens, so a new token does not reset it.
    pub(super) fn rate_of(&self, name: Arc<str>) -> Option<Arc<EventRate>> {
        let per_second = self.limits.principal_rate?;
        let mut rates = lock(&self.rates);
        if rates.len() == rates.capacity() {
            let now = Now(self.now.load(Ordering::Relaxed));
            // Unlike `strong_count`, `get_mut` makes the last holder's charges visible.
            rates.retain(|_, rate| Arc::get_mut(rate).is_none_or(|rate| !rate.is_rested(now)));
            // Reserve space for as many new entries as the sweep kept, so that sweeps stay rare.
            let kept = rates.len();
            rates.reserve(kept);
        }
        Some(Arc::clone(rates.entry(name).or_insert_with(|| Arc::new(EventRate::new(per_second)))))
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let Self(usage, key) = self;
        let mut connections = lock(&usage.connections);
        match connections.get_mut(key) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(connections.remove(key)),
        }
    }
}
