//! The state that a store keeps between two pages. It travels with the request, so a store holds none for a client.

use std::sync::Arc;

/// The progress of a walk over sessions, the least recently written first.
#[derive(Debug, Default)]
pub(crate) struct RecencyWalk {
    /// The rank that the walk has reached.
    pub(crate) rank: u64,
    /// The rank and name of a few sessions that were found ahead, the next one last.
    pub(crate) queue: Vec<(u64, Arc<str>)>,
}

/// The progress of merging sessions in order of arrival.
#[derive(Debug, Default)]
pub(crate) struct ArrivalMerge {}
