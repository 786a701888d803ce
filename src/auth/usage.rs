//! Counts connections per principal and per address.
//!
//! A core takes a lock here only when a limit is set and a stream or WebSocket opens or closes.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use crate::base::mutex::lock;
use crate::ops::principals::PrincipalTable;
use crate::ops::scoped::ClientLimits;

#[derive(Debug, Default)]
pub(crate) struct ClientUsage {
    /// The limits at startup. The current rates are in `principals`.
    pub(crate) limits: ClientLimits,
    connections: Mutex<HashMap<ClientKey, usize>>,
    pub(crate) principals: Arc<PrincipalTable>,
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
    pub(crate) fn new(limits: ClientLimits, principals: Arc<PrincipalTable>) -> Self {
        Self { limits, principals, ..Self::default() }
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
