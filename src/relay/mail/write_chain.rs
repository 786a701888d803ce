//! Keeps a publisher's later events from overtaking those that the history thread failed to write.
//!
//! A consumer that resumes by position would otherwise skip the failed events when the publisher resends them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Links the batches of one POST, or of one core's WebSockets. Once a batch has failed, the chain is *broken*, and the
/// history thread refuses the chain's remaining batches, whichever owner sends them.
#[derive(Debug, Clone, Default)]
pub(crate) struct WriteChain(Arc<AtomicBool>);

impl WriteChain {
    pub(crate) fn mark_broken(&self) {
        self.0.store(true, Ordering::Release);
    }

    pub(crate) fn is_broken(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }
}
