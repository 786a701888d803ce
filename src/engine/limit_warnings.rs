//! Warns when a process-wide limit rejects or disconnects clients, at most once a minute per limit.

use tracing::warn;

use crate::base::log_throttle::LogThrottle;
use crate::base::time::Now;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ProcessLimit {
    /// A connection exceeded the connection limit.
    Connections,
    /// A connection needed a reserved file descriptor.
    Descriptors,
    /// An upload was rejected for lack of memory.
    Receiving,
    /// A slow consumer was disconnected to free its backlog or its socket buffer.
    Backlog,
    /// A POST was rejected because too many earlier ones still wait, although their clients have left.
    AbandonedRequests,
    /// An anonymous client was disconnected to free its input.
    AnonymousInput,
    /// An anonymous client was disconnected because the backlogs of such clients exceeded their half.
    AnonymousBacklog,
}

/// One log throttle per [`ProcessLimit`].
#[derive(Debug, Default)]
pub(super) struct LimitWarnings([LogThrottle; 7]);

impl LimitWarnings {
    /// Counts an occurrence, and logs a warning if one is due.
    pub(super) fn record_limit_hit(&self, limit: ProcessLimit, now: Now) {
        let Some(times) = self.0.get(limit as usize).and_then(|throttle| throttle.record_and_count_if_due(now)) else {
            return;
        };

        match limit {
            ProcessLimit::Connections => warn!(
                times,
                "AEP_MAX_CONNECTIONS is reached (or AEP_ADMIN_CONNECTIONS, for the admin listener): rejecting new \
                 connections; raise the limit to accept more"
            ),
            ProcessLimit::Descriptors => {
                warn!(times, "out of file descriptors: rejecting new connections; raise `ulimit -n` or LimitNOFILE")
            }
            ProcessLimit::Receiving => {
                warn!(
                    times,
                    "AEP_RECEIVE_BYTES is reached: rejecting large uploads; check for a stalled disk, or raise it to \
                     accept more at once"
                )
            }
            ProcessLimit::AbandonedRequests => {
                warn!(
                    times,
                    "AEP_MAX_CONNECTIONS is reached by waiting POSTs whose clients have left: rejecting new POSTs; \
                     check for a stalled disk or database"
                )
            }
            ProcessLimit::AnonymousInput => warn!(
                times,
                "AEP_RECEIVE_BYTES is reached, or anonymous clients hold half of it: disconnecting anonymous clients \
                 that send more than 16 KiB at once"
            ),
            ProcessLimit::AnonymousBacklog => {
                warn!(times, "anonymous clients hold half of AEP_BACKLOG_BYTES: disconnecting the slowest of them")
            }
            ProcessLimit::Backlog => {
                warn!(times, "AEP_BACKLOG_BYTES is reached: disconnecting the slowest consumers to free memory")
            }
        }
    }
}
