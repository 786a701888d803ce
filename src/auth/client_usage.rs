//! Counts connections per address and those of anonymous clients, and holds the tables of principals and read rates.
//!
//! A core takes a lock here only for an anonymous request, or when a limit is set and a stream or WebSocket opens or
//! closes.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use crate::base::mutex::lock;
use crate::ops::auth_settings::ClientLimits;
use crate::ops::principals::{AddressRates, PrincipalTable};

#[derive(Debug, Default)]
pub(crate) struct ClientUsage {
    /// The limits at startup. The current limits of principals are in `principals`.
    pub(crate) limits: ClientLimits,
    connections: Mutex<HashMap<IpAddr, usize>>,
    anonymous_connections: AtomicUsize,
    pub(crate) principals: Arc<PrincipalTable>,
    pub(crate) address_rates: AddressRates,
}

/// Counts one anonymous connection until it is dropped.
#[derive(Debug)]
pub(crate) struct AnonymousPermit(Arc<ClientUsage>);

/// Counts one connection until it is dropped.
#[derive(Debug)]
pub(crate) struct ConnectionPermit(Arc<ClientUsage>, IpAddr);

impl ClientUsage {
    pub(crate) fn new(limits: ClientLimits, principals: Arc<PrincipalTable>) -> Self {
        Self { limits, principals, ..Self::default() }
    }

    /// Counts a connection, unless the client already has `max` of them.
    pub(crate) fn try_acquire_permit(self: &Arc<Self>, address: IpAddr, max: usize) -> Option<ConnectionPermit> {
        let mut connections = lock(&self.connections);
        let count = connections.entry(address).or_default();
        (*count < max).then(|| {
            *count += 1;
            ConnectionPermit(Arc::clone(self), address)
        })
    }

    /// Counts an anonymous connection, unless there already are `max` of them.
    pub(crate) fn try_acquire_anonymous_permit(self: &Arc<Self>, max: usize) -> Option<AnonymousPermit> {
        let add_one = |count| (count < max).then_some(count + 1);
        self.anonymous_connections.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add_one).ok()?;
        Some(AnonymousPermit(Arc::clone(self)))
    }
}

impl Drop for AnonymousPermit {
    fn drop(&mut self) {
        self.0.anonymous_connections.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let Self(usage, address) = self;
        let mut connections = lock(&usage.connections);
        match connections.get_mut(address) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(connections.remove(address)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_closed_connection_frees_one_permit_and_the_last_one_frees_the_entry() {
        let usage = Arc::new(ClientUsage::default());
        let acquire = || usage.try_acquire_permit([127, 0, 0, 1].into(), 2);
        let [first, second] = [acquire().unwrap(), acquire().unwrap()];
        assert!(acquire().is_none());

        drop(first);
        let third = acquire().unwrap();
        assert!(acquire().is_none());

        drop((second, third));
        assert!(lock(&usage.connections).is_empty());
    }
}
