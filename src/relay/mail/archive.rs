//! The interface between the owners and the history thread (`relay/archive/`): their messages and shared counters.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, Mutex, MutexGuard};

use crossbeam_channel::Sender;

use super::OwnerBatch;
use super::history::EraseRequest;
use super::key_search::KeySearchRequest;
use super::replay_page::PageRequest;
use crate::base::mutex::lock;
use crate::engine::service::{ConnId, CoreId};
use crate::store::history::QuestionChange;

/// An owner's connection to the history thread, which ends when all of them are dropped.
#[derive(Debug, Clone)]
pub(crate) struct ArchiveLink {
    /// Takes each request with its owner. It never blocks.
    pub(crate) requests: Sender<(CoreId, ArchiveRequest)>,
    /// Ends the thread's wait for a shared commit (`relay/archive/commit_pace.rs`). It holds at most one wake-up.
    pub(crate) wake: SyncSender<()>,
    pub(crate) status: Arc<ArchiveStatus>,
}

/// The arrival numbers that the history thread publishes. It does so before it sends the answers that they affect.
#[derive(Debug, Default)]
pub(crate) struct ArchiveStatus {
    committed: AtomicU64,
    disordered: AtomicU64,
}

impl ArchiveStatus {
    /// Returns the highest number that has been committed. Events that are sent to the thread later get higher ones.
    pub(crate) fn last_committed_arrival(&self) -> u64 {
        self.committed.load(Ordering::Acquire)
    }

    /// Returns the number of the last event that arrived out of order.
    pub(crate) fn last_out_of_order_arrival(&self) -> u64 {
        self.disordered.load(Ordering::Acquire)
    }

    pub(crate) fn set_committed_arrivals(&self, committed: u64, disordered: u64) {
        self.disordered.store(disordered, Ordering::Release);
        self.committed.store(committed, Ordering::Release);
    }
}

/// A message from an owner to the history thread. Writes and erasures are answered in order.
#[derive(Debug)]
pub(crate) enum ArchiveRequest {
    Write(Box<OwnerBatch>),
    /// Commit the earlier batches without waiting for more. This has no answer.
    CommitNow,
    Erase(Box<EraseRequest>),
    /// Answer the client on the given core once the files no longer hold the erased session.
    ConfirmErasure(CoreId, Box<EraseRequest>),
    /// Read a page for a client on the given core.
    Read(CoreId, Box<PageRequest>),
    /// Update the list of open questions. This has no answer.
    Questions(Vec<QuestionChange>),
    SearchKeys(Box<KeySearchRequest>),
}

impl ArchiveRequest {
    /// Returns whether the request may wait for a shared commit.
    pub(crate) fn may_wait(&self) -> bool {
        matches!(self, Self::Write(batch) if batch.may_wait())
    }
}

/// The answer of the history thread to a write or an erasure.
#[derive(Debug)]
#[allow(clippy::vec_box, reason = "the batches arrive and leave in boxes")]
pub(crate) enum ArchiveResponse {
    /// To the owner: its oldest unanswered batches, with their arrival numbers.
    Written(Vec<Box<OwnerBatch>>),
    /// To the owner: its oldest unanswered batches, none of which was stored.
    NotWritten(Vec<Box<OwnerBatch>>),
    /// To the owner: its oldest unanswered request, an erasure. Unless it has failed, no read finds the session now.
    Erased(Box<EraseRequest>),
}

/// Links the batches of one POST, or of one core's WebSockets, and lists the senders of those that have failed. The
/// history thread refuses the chain's later batches from these senders, whichever owner passes them on.
///
/// A publisher's later events thus cannot overtake those that were not written. A consumer that resumes by position
/// would otherwise skip the failed events when the publisher resends them.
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
