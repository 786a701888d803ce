//! Keeps the input of anonymous clients within half of `AEP_RECEIVE_BYTES`.
//!
//! Their incomplete input and their waiting input count together. Unlike other clients (`input_budgets.rs`), they never
//! wait for memory and never borrow it. A connection that holds more than [`RECEIVE_BYTES_FREE`] is closed instead,
//! while anonymous clients exceed their half or either limit on input is reached.

use crate::base::time::Deadline;
use crate::engine::connection::ProtocolState;
use crate::engine::connections::ConnectionMut;
use crate::engine::limit_warnings::ProcessLimit;
use crate::engine::service::{Ending, WebSocketClose};
use crate::limits::{FAVOUR_TIME, RECEIVE_BYTES_FREE};

const NO_MEMORY: WebSocketClose<'_> = WebSocketClose {
    code: 1013,
    reason: "AEP_RECEIVE_BYTES: receive buffers for anonymous clients are full; reconnect later",
};

impl ConnectionMut<'_> {
    /// Closes an anonymous connection if there is no memory for its input. `message_bytes` is the size of a message
    /// that it has just completed, or 0. Returns whether the connection was closed.
    #[inline]
    pub(in crate::engine) fn enforce_anonymous_input_limit(&mut self, message_bytes: usize) -> bool {
        self.holds_large_anonymous_input(message_bytes) && self.close_unless_input_fits(message_bytes)
    }

    /// Returns when to check an anonymous WebSocket's input again, in case its client sends nothing more.
    pub(super) fn next_anonymous_input_check(&self) -> Option<Deadline> {
        let is_checked =
            self.holds_large_anonymous_input(0) && matches!(self.conn.protocol, ProtocolState::WebSocket(_));
        is_checked.then(|| self.resources.clock.now().after(FAVOUR_TIME))
    }

    #[inline]
    fn holds_large_anonymous_input(&self, message_bytes: usize) -> bool {
        self.conn.policy().is_anonymous()
            && self.conn.held_bytes() + message_bytes > RECEIVE_BYTES_FREE
            && self.conn.close_state.reason().is_none()
            // A proxy's next request may come from a client with a token.
            && !matches!(&self.conn.protocol, ProtocolState::Http(http) if http.has_partial_head())
    }

    #[cold]
    fn close_unless_input_fits(&mut self, message_bytes: usize) -> bool {
        self.update_receive_usage();
        let process = &self.resources.process;
        if process.has_capacity_for_anonymous_input(message_bytes) {
            return false;
        }

        process.limit_warnings.record_limit_hit(ProcessLimit::AnonymousInput, self.resources.clock.now());
        if matches!(self.conn.protocol, ProtocolState::WebSocket(_)) {
            self.close_websocket(NO_MEMORY, Ending::Refused);
        } else {
            self.close_immediately(Ending::Refused);
        }
        true
    }
}
