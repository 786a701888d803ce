//! A core's work lists: the connections that need a read, a write or a notification.
//!
//! An entry may be stale, because its connection has been removed or has left the list.
//!
//! Invariants:
//! - [`ListMembership`] keeps a connection from joining a list twice.
//! - A connection with queued bytes is on a flush list, is on `lagging`, or is held by the write delay (`write_delay.rs`).
//!
//! [`ListMembership`]: crate::engine::connection::list_membership::ListMembership

use std::collections::VecDeque;

use crate::base::fifo::Fifo;
use crate::base::slab::Slab;
use crate::engine::connection::list_membership::WorkList;
use crate::engine::connection::{Connection, ProtocolState};
use crate::engine::connections::input_queues::InputQueues;
use crate::engine::service::audience_size::AudienceSize;
use crate::engine::service::{ConnId, CoreId};

/// A move that the service has asked for in this iteration.
#[derive(Debug)]
pub(in crate::engine) struct RequestedMove {
    pub(in crate::engine) id: ConnId,
    pub(in crate::engine) to: CoreId,
    /// The WebSocket message that must be decoded again, as a frame. Empty for HTTP.
    pub(super) frame: Vec<u8>,
}

/// A list of connections that wait to be written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FlushList {
    Responses,
    Consumers(AudienceSize),
}

#[derive(Debug, Default)]
pub(in crate::engine) struct WorkLists {
    input: InputQueues,
    /// Connections that continue on another core.
    moves: VecDeque<RequestedMove>,
    /// HTTP connections with queued output. These are written first.
    responses: Fifo<ConnId>,
    /// SSE streams and WebSockets with queued output, by audience.
    consumers: [Fifo<ConnId>; AudienceSize::ALL.len()],
    /// Connections whose replay or response waits for the compression budget.
    compressing: VecDeque<ConnId>,
    /// Connections with queued output and a full socket.
    lagging: Vec<ConnId>,
    /// Connections that may slow publishers, and whose write queue exceeds `Limits::large_queue_threshold_bytes`.
    heavy: Vec<ConnId>,
    /// Connections that need `Service::on_drained`.
    drained: Vec<ConnId>,
    /// Connections that need `Service::on_closing`.
    closing: Vec<ConnId>,
    /// Connections that have ended and must be removed.
    ended: Vec<ConnId>,
}

impl WorkLists {
    /// Returns whether there is work that no readiness event will announce.
    pub(in crate::engine) fn has_work(&self) -> bool {
        let has_output = !self.responses.is_empty() || self.consumers.iter().any(|list| !list.is_empty());
        !self.input.is_idle() || has_output || !self.compressing.is_empty() || !self.closing.is_empty()
    }

    // ── input ──

    pub(in crate::engine) const fn input(&self) -> &InputQueues {
        &self.input
    }

    pub(in crate::engine) const fn input_mut(&mut self) -> &mut InputQueues {
        &mut self.input
    }

    pub(super) fn queue_move(&mut self, request: RequestedMove) {
        self.moves.push_back(request);
    }

    pub(in crate::engine) fn pop_connection_to_move(&mut self) -> Option<RequestedMove> {
        self.moves.pop_front()
    }

    // ── output ──

    /// Puts a connection on its flush list, unless its socket is full.
    #[inline]
    pub(super) fn schedule_flush(&mut self, id: ConnId, conn: &mut Connection) {
        if conn.flags.writable && conn.membership.join(WorkList::Flush) {
            match conn.protocol {
                ProtocolState::Http(_) => self.responses.push_back(id),
                ProtocolState::WebSocket(_) | ProtocolState::EventStream(_) => {
                    self.consumers[conn.audience as usize].push_back(id)
                }
            }
        }
    }

    /// Returns how many HTTP connections and how many consumers of each audience wait for a flush.
    pub(super) fn pending_flush_counts(&self) -> (usize, [usize; AudienceSize::ALL.len()]) {
        (self.responses.len(), self.consumers.each_ref().map(Fifo::len))
    }

    /// Returns whether consumers of a medium or large audience wait for a flush.
    pub(super) fn has_crowd_to_flush(&self) -> bool {
        let [_, medium, large] = &self.consumers;
        !medium.is_empty() || !large.is_empty()
    }

    /// Returns the next consumer of the medium audiences, and that of the large ones.
    pub(super) fn next_in_each_crowd(&self) -> impl Iterator<Item = ConnId> {
        let [_, crowds @ ..] = &self.consumers;
        crowds.iter().filter_map(|list| list.as_slice().first().copied())
    }

    /// Pops the next connection to write. The caller clears its membership.
    pub(super) fn pop_connection_to_flush(&mut self, list: FlushList) -> Option<ConnId> {
        match list {
            FlushList::Responses => self.responses.pop_front(),
            FlushList::Consumers(audience) => self.consumers[audience as usize].pop_front(),
        }
    }

    /// Puts a connection that has left its flush list on the list of those that wait for the compressor.
    pub(super) fn wait_for_compressor(&mut self, id: ConnId, conn: &mut Connection) {
        if conn.membership.join(WorkList::Flush) {
            self.compressing.push_back(id);
        }
    }

    /// Returns the connection that has waited longest for the compressor.
    pub(super) fn next_awaiting_compressor(&mut self) -> Option<ConnId> {
        self.compressing.pop_front()
    }

    pub(super) fn add_lagging_consumer(&mut self, id: ConnId, conn: &mut Connection) {
        if conn.membership.join(WorkList::Lagging) {
            self.lagging.push(id);
        }
    }

    /// Returns the length of the lagging list, including stale entries.
    pub(super) const fn lagging_count(&self) -> usize {
        self.lagging.len()
    }

    pub(super) fn retain_lagging(
        &mut self,
        all: &mut Slab<ConnId, Connection>,
        lags: impl FnMut(&mut Connection) -> bool,
    ) {
        retain_on_list(&mut self.lagging, WorkList::Lagging, all, lags);
    }

    /// Returns the connections on all flush lists.
    pub(super) fn connections_awaiting_flush(&self) -> impl Iterator<Item = &ConnId> {
        self.responses.as_slice().iter().chain(self.consumers.iter().flat_map(Fifo::as_slice)).chain(&self.compressing)
    }

    /// Returns the consumers that may have a backlog.
    pub(super) fn backlog_candidates(&self) -> impl Iterator<Item = &ConnId> {
        self.lagging.iter().chain(self.consumers.iter().flat_map(Fifo::as_slice)).chain(&self.compressing)
    }

    /// Returns whether a consumer may have a large queue or a backlog. No other consumer causes backpressure.
    #[inline]
    pub(super) fn may_cause_backpressure(&self) -> bool {
        let has_consumers_to_flush = self.consumers.iter().any(|list| !list.is_empty()) || !self.compressing.is_empty();
        !self.heavy.is_empty() || !self.lagging.is_empty() || has_consumers_to_flush
    }

    #[cold]
    pub(super) fn add_with_large_queue(&mut self, id: ConnId, conn: &mut Connection) {
        if conn.policy().slows_publishers() && conn.membership.join(WorkList::Heavy) {
            self.heavy.push(id);
        }
    }

    pub(super) fn retain_with_large_queue(
        &mut self,
        all: &mut Slab<ConnId, Connection>,
        is_heavy: impl FnMut(&mut Connection) -> bool,
    ) {
        retain_on_list(&mut self.heavy, WorkList::Heavy, all, is_heavy);
    }

    // ── notifications for the service ──

    pub(super) fn add_drained_connection(&mut self, id: ConnId) {
        self.drained.push(id);
    }

    pub(in crate::engine) fn take_drained_connections(&mut self) -> Vec<ConnId> {
        std::mem::take(&mut self.drained)
    }

    /// Returns whether a connection needs `Service::on_closing`, or must be removed.
    pub(in crate::engine) fn has_closing_or_ended_connections(&self) -> bool {
        !self.closing.is_empty() || !self.ended.is_empty()
    }

    pub(super) fn add_closing_connection(&mut self, id: ConnId) {
        self.closing.push(id);
    }

    pub(in crate::engine) fn pop_closing_connection(&mut self) -> Option<ConnId> {
        self.closing.pop()
    }

    pub(super) fn add_ended_connection(&mut self, id: ConnId) {
        self.ended.push(id);
    }

    pub(in crate::engine) fn pop_ended_connection(&mut self) -> Option<ConnId> {
        self.ended.pop()
    }
}

fn retain_on_list(
    ids: &mut Vec<ConnId>,
    list: WorkList,
    connections: &mut Slab<ConnId, Connection>,
    mut keep: impl FnMut(&mut Connection) -> bool,
) {
    ids.retain(|id| {
        let Some(conn) = connections.get_mut(*id) else { return false };
        let stays = keep(conn);
        if !stays {
            conn.membership.leave(list);
        }
        stays
    });
}
