//! The state that a core keeps to order new publishers after new streams.

use std::collections::VecDeque;

use crate::base::time::Deadline;
use crate::engine::service::ConnId;

/// One core's new connections, and the publishes that wait for the new connections of any core.
#[derive(Debug, Default)]
pub(in crate::engine) struct OpeningOrder {
    /// Connections that have not delivered their first request.
    pub(in crate::engine) unread: usize,
    /// The latest round that had been requested from this core when it last polled.
    pub(super) round: u64,
    /// Stream requests that may be unanswered, oldest first.
    pub(super) streams: VecDeque<StreamRequest>,
    pub(super) waiting: Option<WaitingPublishes>,
    /// Publishes that arrived after the rounds of `waiting` began.
    pub(super) queued: Vec<ConnId>,
}

impl OpeningOrder {
    /// Returns whether any publish waits for a round.
    pub(super) const fn has_held_publishes(&self) -> bool {
        self.waiting.is_some() || !self.queued.is_empty()
    }
}

#[derive(Debug)]
pub(super) struct StreamRequest {
    pub(super) conn: ConnId,
    pub(super) round: u64,
    pub(super) until: Deadline,
}

#[derive(Debug)]
pub(super) struct WaitingPublishes {
    pub(super) conns: Vec<ConnId>,
    /// Pairs of a core and the round that it must finish.
    pub(super) awaited: Vec<(usize, u64)>,
    pub(super) rounds_left: u8,
    pub(super) until: Deadline,
}
