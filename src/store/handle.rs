//! The cores' handle to the store thread. No method blocks.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use crossbeam_channel::Sender;

use crate::base::write_status::WriteStatus;
use crate::engine::service::CoreId;
use crate::store::query::StoreQuery;
use crate::store::rows::no_subscriber::KeyFilter;
use crate::store::rows::{Edit, shared_payload_bytes};

/// The limit on the memory of queued edits. Above it, [`StoreHandle::can_accept_events`] returns false.
pub(crate) const QUEUE_BYTES_MAX: usize = 64 << 20;

/// A message from a core to the store thread.
#[derive(Debug)]
pub(super) enum StoreRequest {
    /// Edits to commit. `bytes` is their share of the queue limit.
    Commit { core: CoreId, ticket: u64, posted: Vec<Edit>, kept: Vec<Edit>, trailing: Vec<Edit>, bytes: usize },
    /// A query, whose response repeats `token`.
    Query { core: CoreId, token: u64, query: StoreQuery },
}

/// The store thread's status, shared with all handles.
#[derive(Debug, Default)]
pub(super) struct StoreHealth {
    /// The bytes of queued edits.
    pub(super) queued_bytes: AtomicUsize,
    /// Set from a failed write until a retry succeeds and there is free space.
    pub(super) failing: AtomicBool,
    pub(super) write_status: Arc<WriteStatus>,
    pub(super) dead_letters: AtomicU64,
    pub(super) no_subscriber_keys: KeyFilter,
}

/// Sends edits and queries to the store thread. Once the last handle is dropped, the thread writes the queued edits and
/// ends.
#[derive(Debug, Clone)]
pub struct StoreHandle {
    queue: Sender<StoreRequest>,
    health: Arc<StoreHealth>,
}

impl StoreHandle {
    pub(super) fn new(queue: Sender<StoreRequest>) -> Self {
        Self { queue, health: Arc::default() }
    }

    pub(crate) fn write_status(&self) -> &Arc<WriteStatus> {
        &self.health.write_status
    }

    pub(super) fn health(&self) -> Arc<StoreHealth> {
        Arc::clone(&self.health)
    }

    /// Queues edits for one transaction. The result is [`Committed`](super::StoreResponse::Committed) or
    /// [`Failed`](super::StoreResponse::Failed), with the core's newest ticket in that transaction. A core's tickets must
    /// increase.
    ///
    /// The `kept` edits are applied after the `posted` ones. If the commit fails, the posted edits are dropped, and the
    /// kept edits, except for [`Edit::Attempt`], are retried until they succeed. A kept edit must therefore be safe to
    /// apply after later posted edits.
    ///
    /// The `trailing` edits are applied last, after the posted and kept edits of all cores in the transaction. They are
    /// dropped if the commit fails.
    pub(crate) fn commit(&self, core: CoreId, ticket: u64, posted: Vec<Edit>, kept: Vec<Edit>, trailing: Vec<Edit>) {
        let row_bytes: usize = posted.iter().chain(&kept).chain(&trailing).map(Edit::approximate_bytes).sum();
        let bytes = row_bytes - shared_payload_bytes(&posted);
        self.health.queued_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.send_request(StoreRequest::Commit { core, ticket, posted, kept, trailing, bytes });
    }

    /// Queues a query, which sees the core's earlier commits. The result is [`Answered`](super::StoreResponse::Answered).
    pub(crate) fn send_query(&self, core: CoreId, token: u64, query: StoreQuery) {
        self.send_request(StoreRequest::Query { core, token, query });
    }

    /// Sending fails only if the thread has panicked or lost its lease, and the relay then stops using this store.
    fn send_request(&self, request: StoreRequest) {
        let _sent = self.queue.send(request);
    }

    /// Returns whether new tracked events may be accepted: writes work, and the queue is within [`QUEUE_BYTES_MAX`].
    #[must_use]
    pub(crate) fn can_accept_events(&self) -> bool {
        !self.health.failing.load(Ordering::Relaxed)
            && self.health.queued_bytes.load(Ordering::Relaxed) <= QUEUE_BYTES_MAX
    }

    /// Returns whether the dead letter of an event without a subscriber may have this key. Calls `key` only if there
    /// has been such a letter.
    pub(crate) fn may_have_no_subscriber_letter(&self, key: impl FnOnce() -> String) -> bool {
        self.health.no_subscriber_keys.may_contain(key)
    }

    /// Returns the number of stored dead letters.
    #[must_use]
    pub(crate) fn dead_letters(&self) -> u64 {
        self.health.dead_letters.load(Ordering::Relaxed)
    }
}
