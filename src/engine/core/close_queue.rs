//! Closes the sockets of ended connections, a limited number per event-loop iteration.
//!
//! Sending TLS `close_notify` and closing the socket are most of the cost of a disconnect. When thousands of clients
//! leave at once, that work is queued here, so that it does not delay deliveries to the others. A queued socket keeps
//! its place in the connection limit, which bounds both the queue and the number of file descriptors.

use std::collections::VecDeque;

use crate::engine::connections::core_resources::CoreResources;
use crate::engine::socket::Socket;

/// Sockets closed per iteration: about a millisecond.
const CLOSES_PER_ITERATION: usize = 64;

/// A core's sockets that wait to be closed.
#[derive(Debug, Default)]
pub(super) struct CloseQueue {
    sockets: VecDeque<Socket>,
    closed_this_iteration: usize,
}

impl CloseQueue {
    pub(super) fn is_empty(&self) -> bool {
        self.sockets.is_empty()
    }

    /// Takes a socket that counts toward the connection limit, and closes it now if the budget allows.
    pub(super) fn push(&mut self, socket: Socket, resources: &CoreResources) {
        self.sockets.push_back(socket);
        self.close_within_budget(resources);
    }

    /// Spends what is left of this iteration's budget, and renews it.
    pub(super) fn close_sockets_and_renew_budget(&mut self, resources: &CoreResources) {
        if !self.is_empty() {
            self.close_within_budget(resources);
        }
        self.closed_this_iteration = 0;
    }

    /// Closes the oldest sockets. A draining core closes all of them, because it may exit after any iteration.
    fn close_within_budget(&mut self, resources: &CoreResources) {
        while (self.closed_this_iteration < CLOSES_PER_ITERATION || resources.draining)
            && let Some(socket) = self.sockets.pop_front()
        {
            self.closed_this_iteration += 1;
            resources.process.release_connection(resources.core);
            socket.close();
        }
    }
}
