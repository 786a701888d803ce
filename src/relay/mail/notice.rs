//! The messages to a core that have no variant of their own in the released [`RelayMail`].

use super::RelayMail;
use super::cluster::ClusterMail;
use crate::relay::lapsed_claims::ClaimOffer;

/// A message to a core's connections or to its cluster state. It travels in the fan-out lane, even during a shutdown.
#[derive(Debug)]
pub enum RelayNotice {
    /// A message from the cluster thread, or one that a core sends on its behalf.
    Cluster(ClusterMail),
    /// To a connection's core: the client's earlier connection has ended with these claims.
    ClaimsLapsed(ClaimOffer),
    /// Owner → core: the owner's newest arrival number, in reply to `OwnerInput::ReportArrival`.
    Arrival(u64),
}

impl RelayNotice {
    /// Returns whether the notice must wait until the reader has delivered the events that arrived before it.
    pub(super) const fn is_for_reader(&self) -> bool {
        match self {
            Self::Arrival(_) => true,
            Self::Cluster(_) | Self::ClaimsLapsed(_) => false,
        }
    }
}

impl From<ClusterMail> for RelayNotice {
    fn from(mail: ClusterMail) -> Self {
        Self::Cluster(mail)
    }
}

impl From<RelayNotice> for RelayMail {
    fn from(notice: RelayNotice) -> Self {
        Self::Cluster(Box::new(notice))
    }
}
