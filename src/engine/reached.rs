//! Warns when a process-wide limit rejects or disconnects clients, at most once a minute per limit.

use tracing::warn;

use crate::base::seldom::Seldom;
use crate::base::time::Now;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Limit {
    /// A connection exceeded the connection limit.
    Connections,
    /// A connection needed a reserved file descriptor.
    Descriptors,
    /// An upload was rejected for lack of memory.
    Receiving,
    /// The consumer with the largest backlog was disconnected.
    Backlog,
}

/// One log throttle per [`Limit`].
#[derive(Debug, Default)]
pub(super) struct Reached([Seldom; 4]);

impl Reached {
    /// Counts an occurrence, and logs a warning if one is due.
    pub(super) fn note(&self, limit: Limit, now: Now) {
        let Some(times) = self.0.get(limit as usize).and_then(|seldom| seldom.happened(now)) else { return };
        match limit {
            Limit::Connections => warn!(
                times,
                "AEP_MAX_CONNECTIONS is reached (or AEP_ADMIN_CONNECTIONS, for the admin listener): rejecting new \
                 connections; raise the limit to accept more"
            ),
            Limit::Descriptors => {
                warn!(times, "out of file descriptors: rejecting new connections; raise `ulimit -n` or LimitNOFILE")
            }
            Limit::Receiving => {
                warn!(times, "AEP_RECEIVE_BYTES is reached: rejecting large uploads; raise it to accept more at once")
            }
            Limit::Backlog => {
                warn!(times, "AEP_BACKLOG_BYTES is reached: disconnecting the slowest consumers to free memory")
            }
        }
    }
}
