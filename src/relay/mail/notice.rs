//! The infrequent messages to a core, which share the variant [`RelayMail::Notice`](super::RelayMail::Notice).

use super::BatchReceipt;
use super::archive::ArchiveResponse;
use super::cluster::ClusterMail;
use super::history::EraseRequest;
use super::key_search::KeySearchRequest;
use super::replay_page::{Page, PageRequester};
use crate::engine::service::{ConnId, CoreId};
use crate::relay::lapsed_claims::ClaimOffer;
use crate::store::history::StoreRemoval;

/// A message to a core's connections or to its cluster state. It travels in the fan-out lane, even during a shutdown.
#[derive(Debug)]
pub(crate) enum RelayNotice {
    /// A message from the cluster thread, or one that a core sends on its behalf.
    Cluster(ClusterMail),
    /// To a connection's core: the client's earlier connection has ended with these claims.
    ClaimsLapsed(ClaimOffer),
    /// To a connection's core: another connection may have replaced it, so check that it is alive.
    Probe(ConnId),
    /// Like `Probe`, for a connection with a session that another connection claims too.
    Contest(ConnId),
    /// Owner → core: the owner's newest arrival number, in reply to `OwnerInput::ReportArrival`.
    Arrival(u64),
    /// A message from the history thread.
    Archive(ArchiveResponse),
    /// To the owner: a page from NATS or from the disk, for a client on the given core.
    ArchivePage(CoreId, Page),
    /// To the client's core: a page could not be read, so the client must retry.
    PageFailed(PageRequester),
    /// To every owner: the archive has removed the events up to this arrival number.
    Expired(u64, StoreRemoval),
    /// Owner → core: the next acknowledgement is for a batch whose events could not be stored, and were dropped.
    Unstored(BatchReceipt),
    /// Owner → core: the result of `OwnerInput::Erase`.
    Erased(Box<EraseRequest>),
    /// From the server: search the store, or this core's buffers if there is no archive.
    SearchKeys(Box<KeySearchRequest>),
}

impl RelayNotice {
    /// Returns whether the notice must wait until the fan-out has delivered the events that arrived before it.
    pub(super) const fn is_for_fanout(&self) -> bool {
        match self {
            // An early `Arrival` would move cursors past undelivered events. `Unstored` must keep its place among the
            // acknowledgements, which wait too.
            Self::Arrival(_) | Self::Unstored(_) => true,
            Self::Cluster(_)
            | Self::ClaimsLapsed(_)
            | Self::Probe(_)
            | Self::Contest(_)
            | Self::Archive(_)
            | Self::ArchivePage(..)
            | Self::PageFailed(_)
            | Self::Expired(..)
            | Self::Erased(_)
            | Self::SearchKeys(_) => false,
        }
    }
}

impl From<ClusterMail> for RelayNotice {
    fn from(mail: ClusterMail) -> Self {
        Self::Cluster(mail)
    }
}
