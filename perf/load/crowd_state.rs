//! State shared by the threads of a crowd: the events that a viewer must find in the server when it connects.

use std::sync::atomic::{AtomicU64, Ordering};

#[derive(Debug)]
pub(crate) struct CrowdState {
    /// By session, the highest `seq` that the server has confirmed. Empty for a cluster.
    confirmed: Vec<AtomicU64>,
}

impl CrowdState {
    /// Creates the state. In a cluster, a relay may not yet have the events that another has confirmed.
    pub(crate) fn new(sessions: u32, is_cluster: bool) -> Self {
        Self { confirmed: (0..if is_cluster { 0 } else { sessions }).map(|_| AtomicU64::new(0)).collect() }
    }

    pub(crate) fn on_confirmed(&self, session: u32, seq: u64) {
        if let Some(confirmed) = self.confirmed.get(session as usize) {
            confirmed.store(seq, Ordering::SeqCst);
        }
    }

    /// Returns how many events of a session the server certainly has.
    pub(crate) fn stored_count(&self, session: u32) -> u64 {
        self.confirmed.get(session as usize).map_or(0, |confirmed| confirmed.load(Ordering::SeqCst))
    }
}
