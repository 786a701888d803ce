//! Keeps a publisher's later events from overtaking those that the history thread failed to write.
//!
//! A consumer that resumes by position would otherwise skip the failed events when the publisher resends them.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard};

use crate::base::mutex::lock;
use crate::engine::service::ConnId;

/// Links the batches of one POST, or of one core's WebSockets, and lists the senders of those that have failed. The
/// history thread refuses the chain's later batches from these senders, whichever owner passes them on.
///
/// A core takes the lock only after a failure.
#[derive(Debug, Clone, Default)]
pub(crate) struct WriteChain(Arc<Mutex<BTreeSet<ConnId>>>);

impl WriteChain {
    pub(crate) fn record_failure(&self, senders: &[ConnId]) {
        self.failed_senders().extend(senders);
    }

    pub(crate) fn has_failed_for_any(&self, senders: &[ConnId]) -> bool {
        let failed = self.failed_senders();
        senders.iter().any(|sender| failed.contains(sender))
    }

    /// Returns whether any batch has failed.
    pub(crate) fn is_broken(&self) -> bool {
        !self.failed_senders().is_empty()
    }

    fn failed_senders(&self) -> MutexGuard<'_, BTreeSet<ConnId>> {
        lock(&self.0)
    }
}
