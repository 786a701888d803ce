//! A `DELETE /history` request on its way to the session's owner and back.

use crate::engine::service::ConnId;

/// A session to erase, and the result so far.
#[derive(Debug)]
pub struct EraseRequest {
    /// The client's connection, on the core that sent the request.
    pub(crate) conn: ConnId,
    pub(crate) session: Box<str>,
    /// Whether memory or the disk had events of the session.
    pub(crate) was_found: bool,
    /// Whether the session may still be on disk.
    pub(crate) has_failed: bool,
    /// Whether a history that is turned off has the session, or `None` if that has not been checked.
    pub(crate) is_in_unused_history: Option<bool>,
    pub(crate) cluster_refusal: Option<ClusterRefusal>,
}

/// Why a cluster has not erased a session, with the text for the client.
#[derive(Debug)]
#[cfg_attr(not(feature = "cluster"), allow(dead_code, reason = "only the cluster thread refuses"))]
pub(crate) enum ClusterRefusal {
    /// Nothing has changed, and a retry would fail too.
    Unsupported(String),
    Unfinished(String),
}
