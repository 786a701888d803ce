//! The choice of where the relay keeps its events, and what follows from that choice.
//!
//! | | Memory | History (`AEP_HISTORY`) | Cluster (`AEP_CLUSTER_URL`) |
//! |---|---|---|---|
//! | A batch goes to | its owner | its owner, the history thread, and back | NATS, then its owner on each relay |
//! | An event is stored once | it is buffered | it is committed to `history.db` | the stream has it |
//! | Arrival numbers come from | the process's ticks | the history thread | the stream |
//! | An evicted event is | lost | read from the disk | read from the stream |
//! | Claims are tracked by | the owners | the owners | the cluster thread |
//!
//! The history and the stream are *archives*. With an archive, an owner buffers, delivers and acknowledges an event
//! only after it is stored, and the buffers are a cache. An event is then lost only when the archive removes or loses
//! it. `relay/replay/gap.rs` decides which consumers get a notice of a loss. Events without a session are never
//! replayed.
//!
//! Every owner begins with memory. Before the cores start, the server may attach one archive to all of them.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::archiving::OwnerArchive;
use crate::engine::service::{CoreId, Response};
use crate::limits::Limits;
use crate::protocol::refusal::{self, HttpCode, Refusal};
use crate::relay::directory::Directory;
use crate::relay::fanout::registration::RequiredOwners;
use crate::relay::frames::discovery::AdvertisedStore;
use crate::relay::mail::OwnerBatch;
use crate::relay::mail::archive::ArchiveRequest;
use crate::relay::mail::cluster::{ClusterLink, ClusterRequest, StreamPageRequest};
use crate::relay::mail::key_search::{KeySearchRequest, KnownSession};
use crate::relay::mail::suspect_jumps::SuspectJumps;
use crate::relay::shared::Shared;
use crate::store::history::QuestionChange;

/// The relay's store, with one owner's connection to it. The default is memory.
#[derive(Debug, Default)]
pub(in crate::relay) struct Store(Backend);

#[derive(Debug, Default)]
enum Backend {
    #[default]
    Memory,
    History(Box<OwnerArchive>),
    Cluster(Arc<ClusterLink>),
}

/// What the store requires of a core's connections.
impl Store {
    /// Describes the store for the discovery document and the `hello`.
    pub(in crate::relay) fn advertisement(&self, limits: &Limits) -> AdvertisedStore {
        match self.0 {
            Backend::Memory => AdvertisedStore::Memory { session_events_max: limits.buffer_events_max },
            Backend::History(_) => AdvertisedStore::Disk,
            Backend::Cluster(_) => AdvertisedStore::Cluster,
        }
    }

    /// Returns whether several POSTs may share a batch. A cluster stores or refuses each POST on its own.
    pub(in crate::relay) fn accepts_merged_posts(&self) -> bool {
        matches!(self.0, Backend::Memory | Backend::History(_))
    }

    /// Returns whether a publisher's batches must be linked, so that none is stored after an earlier one has failed
    /// (`relay/mail/archive.rs`).
    pub(in crate::relay) fn needs_write_chains(&self) -> bool {
        matches!(self.0, Backend::History(_))
    }

    /// Returns whether events count towards the engine's backpressure as soon as their batch is sent. In a cluster,
    /// they count when they come back from the stream.
    pub(in crate::relay) fn admits_events_when_sent(&self) -> bool {
        matches!(self.0, Backend::Memory | Backend::History(_))
    }

    /// Returns whether this core waits for another thread to store events.
    pub(in crate::relay) fn awaits_commit(&self, has_unacknowledged_events: impl FnOnce() -> bool) -> bool {
        match &self.0 {
            Backend::Memory => false,
            Backend::History(archive) => !archive.is_idle(),
            // Batches bypass the owner on their way to NATS, so only the publisher's core knows of them.
            Backend::Cluster(_) => has_unacknowledged_events(),
        }
    }

    /// Returns whether an event can still be replayed after its eviction from memory.
    pub(in crate::relay) fn keeps_evicted_events(&self) -> bool {
        matches!(self.0, Backend::History(_) | Backend::Cluster(_))
    }

    /// Returns whether an erasure waits for the disk or the network, so that erasures can pile up.
    pub(in crate::relay) fn erases_in_background(&self) -> bool {
        matches!(self.0, Backend::History(_) | Backend::Cluster(_))
    }

    /// Returns whether the store, instead of the owners, records claims and reports when they begin and end.
    pub(in crate::relay) fn tracks_claims(&self) -> bool {
        matches!(self.0, Backend::Cluster(_))
    }

    /// Returns the owners that must confirm a new subscription.
    pub(in crate::relay) fn owners_required_to_subscribe(&self, uses_cursors: bool) -> RequiredOwners {
        match self.0 {
            Backend::Memory | Backend::History(_) => RequiredOwners::None,
            // Another relay may resume the cursor, and reports a gap if any entry precedes what it has read.
            Backend::Cluster(_) if uses_cursors => RequiredOwners::All,
            Backend::Cluster(_) => RequiredOwners::Watched,
        }
    }

    /// Fails with a 503 during an outage of the cluster. A failing disk refuses individual writes instead.
    pub(in crate::relay) fn check_available(&self) -> Result<(), Response> {
        match &self.0 {
            Backend::Cluster(link) if !link.is_available.load(Ordering::Acquire) => Err(cluster_unavailable_response()),
            Backend::Memory | Backend::History(_) | Backend::Cluster(_) => Ok(()),
        }
    }

    /// Passes a step of a search to the archive. Without one, takes the step in the buffers of `core`.
    #[cold]
    pub(in crate::relay) fn search_keys(&self, core: CoreId, buffers: &Directory, request: Box<KeySearchRequest>) {
        match &self.0 {
            Backend::Memory => request.serve(|search| {
                search.step(|start| {
                    let (_, name) = buffers.names_in_order_from(start).next()?;
                    let buffer = buffers.buffer(buffers.session(name)?)?;
                    Some(KnownSession { name: Arc::clone(name), has_events: !buffer.is_empty() })
                });
                Ok(())
            }),
            Backend::History(archive) => archive.send_to_history_thread(core, ArchiveRequest::SearchKeys(request)),
            Backend::Cluster(link) if link.is_ready.load(Ordering::Acquire) => {
                (link.send)(core, ClusterRequest::SearchKeys(request));
            }
            Backend::Cluster(_) => request.serve(|_| Err("this relay is not up to date with the NATS stream".into())),
        }
    }

    /// Returns the response to a `/history` request whose page could not be read.
    pub(in crate::relay) fn read_failure_response(&self) -> Response {
        match self.0 {
            Backend::Memory | Backend::History(_) => disk_read_failure_response(),
            Backend::Cluster(_) => cluster_unavailable_response(),
        }
    }
}

/// What the store does for its owner.
impl Store {
    pub(super) fn attach_history(&mut self, archive: OwnerArchive) {
        self.attach(Backend::History(Box::new(archive)));
    }

    pub(super) fn attach_cluster(&mut self, link: Arc<ClusterLink>) {
        self.attach(Backend::Cluster(link));
    }

    fn attach(&mut self, archive: Backend) {
        // The configuration refuses a history in a cluster.
        assert!(matches!(self.0, Backend::Memory), "the relay already has an archive");
        self.0 = archive;
    }

    /// Returns the queue in which inputs wait for the disk before they reach the owner's own queue.
    pub(super) fn disk_queue(&self) -> Option<&OwnerArchive> {
        match &self.0 {
            Backend::History(archive) => Some(archive),
            Backend::Memory | Backend::Cluster(_) => None,
        }
    }

    pub(super) fn disk_queue_mut(&mut self) -> Option<&mut OwnerArchive> {
        match &mut self.0 {
            Backend::History(archive) => Some(archive),
            Backend::Memory | Backend::Cluster(_) => None,
        }
    }

    /// Returns the link for requests that involve other relays.
    pub(super) fn cluster_link(&self) -> Option<&ClusterLink> {
        match &self.0 {
            Backend::Cluster(link) => Some(link),
            Backend::Memory | Backend::History(_) => None,
        }
    }

    /// Returns whether batches reach the owner with their publishers' principals. Those from the stream do not.
    pub(super) fn preserves_principals(&self) -> bool {
        matches!(self.0, Backend::Memory | Backend::History(_))
    }

    /// Records that the owner begins to buffer a batch. Returns the arrival number before the batch's first event.
    pub(super) fn begin_batch(&mut self, shared: &Shared, batch: &OwnerBatch) -> u64 {
        match &mut self.0 {
            // All owners number their events from one sequence, as an archive does (`relay/cursor/mod.rs`).
            Backend::Memory => shared.take_ticks(batch.batch.len()).max(batch.arrival),
            Backend::History(archive) => {
                archive.on_batch_started();
                batch.arrival
            }
            Backend::Cluster(_) => batch.arrival,
        }
    }

    /// Returns a recent arrival number that is below those of all events that the owner has yet to buffer. A cursor
    /// can advance to it without skipping an event.
    pub(super) fn arrival_below_future_events(&self, shared: &Shared, stream_progress: u64) -> u64 {
        match &self.0 {
            Backend::Memory => shared.take_ticks(0),
            Backend::History(archive) => archive.arrival_below_pending_batches(),
            Backend::Cluster(_) => stream_progress,
        }
    }

    /// Returns the arrival number after which the archive's events are in order, or `None` without an archive.
    pub(super) fn last_out_of_order_arrival(&self) -> Option<u64> {
        match &self.0 {
            Backend::Memory => None,
            Backend::History(archive) => Some(archive.last_out_of_order_arrival()),
            Backend::Cluster(link) => Some(link.disordered.load(Ordering::Acquire)),
        }
    }

    pub(super) fn suspect_jumps(&self) -> Option<&SuspectJumps> {
        self.cluster_link().map(|link| &link.suspect_jumps)
    }

    /// Asks the archive for a page that the memory of `owner` cannot serve.
    pub(super) fn request_page(&self, owner: CoreId, read: StreamPageRequest) {
        match &self.0 {
            // Without an archive, memory serves every page.
            Backend::Memory => {}
            Backend::History(archive) => {
                archive.send_to_history_thread(owner, ArchiveRequest::Read(read.consumer_core, Box::new(read.request)));
            }
            Backend::Cluster(link) => (link.send)(owner, ClusterRequest::Read(Box::new(read))),
        }
    }

    /// Records which questions have opened and closed, so that the next start finds the open ones.
    pub(super) fn save_question_changes(&self, owner: CoreId, changes: Vec<QuestionChange>) {
        match &self.0 {
            Backend::History(archive) => archive.send_to_history_thread(owner, ArchiveRequest::Questions(changes)),
            // A snapshot saves the whole table. A clustered relay gets it from another relay or from the stream.
            Backend::Memory | Backend::Cluster(_) => {}
        }
    }
}

/// Returns the response for a request that needs the stream while it is unavailable.
pub(in crate::relay) fn cluster_unavailable_response() -> Response {
    let detail = "this relay cannot write to NATS or is behind in reading from NATS; retry, or use another relay";
    Refusal::new(HttpCode::Busy, detail).response(refusal::retry_after_header())
}

/// Returns the response to a request that failed because of the disk.
fn disk_read_failure_response() -> Response {
    Refusal::new(HttpCode::Busy, "the relay cannot read its stored history; see its log")
        .response(refusal::retry_after_header())
}
