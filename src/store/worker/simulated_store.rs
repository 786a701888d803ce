//! A store without a thread, for simulations. It runs the real worker on an in-memory database.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use crossbeam_channel::{Receiver, unbounded};
use rusqlite::Connection;

use super::StoreWorker;
use crate::engine::service::CoreId;
use crate::store::data_directory::DataDirectory;
use crate::store::database::Database;
use crate::store::handle::{StoreHandle, StoreRequest};
use crate::store::query::StoreResponse;
use crate::store::recovered_state::RecoveredState;
use crate::store::rows::{Edit, PendingRow};
use crate::store::sqlite_backend::SqliteBackend;
use crate::store::{DEAD_LETTERS_MAX, StoreError, schema};

type ResponseSink = Box<dyn FnMut(CoreId, StoreResponse)>;

/// A store that works only when stepped, and that fails or crashes on request.
pub(crate) struct SteppedStore {
    worker: StoreWorker<SqliteBackend, ResponseSink>,
    handle: StoreHandle,
    answers: Receiver<(CoreId, StoreResponse)>,
    edits: Vec<Edit>,
    lost: Vec<Edit>,
}

impl SteppedStore {
    pub(crate) fn new() -> Self {
        let database = Database::new(schema::open(Path::new(":memory:")).unwrap(), DEAD_LETTERS_MAX).unwrap();
        Self::with_backend(SqliteBackend::new(database, DataDirectory::in_memory_placeholder()))
    }

    fn with_backend(backend: SqliteBackend) -> Self {
        let (sender, queue) = unbounded();
        let (answered, answers) = unbounded();
        let handle = StoreHandle::new(sender);
        let answer: ResponseSink = Box::new(move |core, answer| answered.send((core, answer)).unwrap());
        let worker = StoreWorker::new(backend, queue, handle.health(), Arc::default(), answer);
        Self { worker, handle, answers, edits: Vec::new(), lost: Vec::new() }
    }

    pub(crate) fn store_handle(&self) -> StoreHandle {
        self.handle.clone()
    }

    /// Returns the edits received so far, even if their commit failed, except those in [`Self::edits_lost_in_crash`].
    pub(crate) fn received_edits(&self) -> &[Edit] {
        &self.edits
    }

    /// Returns the kept edits that were still unwritten at a crash.
    pub(crate) fn edits_lost_in_crash(&self) -> &[Edit] {
        &self.lost
    }

    pub(crate) fn is_idle(&self) -> bool {
        let StoreWorker { queue, queries, kept, retry_at, needs_cleanup, .. } = &self.worker;
        queue.is_empty() && queries.is_empty() && kept.is_empty() && retry_at.is_none() && !needs_cleanup
    }

    /// Processes up to `requests` queued requests, and returns the responses.
    pub(crate) fn step(&mut self, requests: usize) -> Vec<(CoreId, StoreResponse)> {
        for request in self.worker.queue.clone().try_iter().take(requests) {
            if let StoreRequest::Commit { posted, kept, trailing, .. } = &request {
                self.edits.extend(posted.iter().chain(kept).chain(trailing).cloned());
            }
            self.worker.enqueue_request(request);
        }
        self.worker.commit();
        // A simulation does not wait for the pause between retries.
        self.worker.retry_failed_writes();
        self.worker.run_queries();
        self.worker.run_cleanup_step();
        self.answers.try_iter().collect()
    }

    /// Makes all writes fail, or work again.
    pub(crate) fn set_failing(&self, fails: bool) {
        self.connection().pragma_update(None, "query_only", fails).unwrap();
    }

    fn connection(&self) -> &Connection {
        self.worker.backend.database().connection()
    }

    /// Simulates a crash and a restart. Queued requests and unwritten edits are lost.
    pub(crate) fn crash(self, sequence_block: u64) -> (Self, RecoveredState) {
        self.set_failing(false);
        let Self { worker: StoreWorker { backend, kept, .. }, mut edits, mut lost, .. } = self;
        edits.retain(|edit| !kept.contains(edit));
        lost.extend(kept);
        let backend = backend.reopen();
        let recovered = backend.recover(sequence_block, usize::MAX).unwrap();
        (Self { edits, lost, ..Self::with_backend(backend) }, recovered)
    }

    pub(crate) fn for_each_pending_delivery(&self, take: impl FnMut(PendingRow)) -> Result<(), StoreError> {
        self.worker.backend.for_each_pending_delivery(take)
    }

    /// Returns the first column of a query's rows.
    pub(crate) fn query_strings(&self, query: &str) -> BTreeSet<String> {
        self.connection().prepare(query).unwrap().query_map([], |row| row.get(0)).unwrap().map(Result::unwrap).collect()
    }

    pub(crate) fn count_rows(&self, table: &str) -> i64 {
        self.connection().query_row(&format!("SELECT count(*) FROM {table}"), [], |row| row.get(0)).unwrap()
    }
}
