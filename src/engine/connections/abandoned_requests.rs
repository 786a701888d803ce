//! Releases the connection of a publisher that has left while its POST waits, for example for a stalled disk.
//!
//! A FIN may be only a half-close, so the engine *probes* the client: it sends the first bytes of the status line early,
//! and a client that has left answers with a reset. Those bytes are the same in every response. Unlike `100 Continue`,
//! they change nothing that a half-closed client reads, and they work with HTTP/1.0, which proxies use.
//!
//! The service still processes the body. `ProcessState::has_too_many_abandoned_requests` limits such requests.
//!
//! Other requests have their own probes: an idle stream gets `: ping`, and a long HTTP/1.1 `GET /history` gets one
//! `100 Continue`.
//!
//! The connection is released within about a second. An upload that has not been read keeps its connection until it is
//! read or refused. Above the limit of abandoned requests, further POSTs to that protocol get 503.

use std::time::Duration;

use crate::engine::connection::ProtocolState;
use crate::engine::connections::ConnectionMut;
use crate::engine::service::Ending;
use crate::wire::http1::response::STATUS_LINE_START;

/// The time from a client's FIN to the probe. Most responses come sooner, and are then written in one piece.
const PROBE_DELAY: Duration = Duration::from_millis(500);

impl ConnectionMut<'_> {
    /// Schedules a check if the connection has a waiting POST. Call this when the client has sent a FIN or a reset.
    #[cold]
    pub(in crate::engine) fn schedule_abandonment_check(&mut self) {
        let ProtocolState::Http(http) = &self.conn.protocol else { return };
        if http.waiting_body_group().is_none() || !self.conn.close_state.is_open() {
            return;
        }

        let delay = if http.has_begun_status_line() { Duration::ZERO } else { PROBE_DELAY };
        let check_at = self.resources.clock.now().after(delay);
        self.set_deadline(check_at.min(self.conn.timers.deadline()));
    }

    /// Ends the connection of a waiting POST if its client has left, and otherwise probes the client once.
    pub(in crate::engine) fn check_abandonment(&mut self) {
        let ProtocolState::Http(http) = &mut self.conn.protocol else { return };

        // Ending the connection would discard the pipelined requests that have been read.
        let is_pipelined = self.conn.leftover.as_mut().is_some_and(|rest| !rest.unconsumed().trim_ascii().is_empty());
        if http.waiting_body_group().is_none() || is_pipelined {
            return;
        }

        if self.conn.socket.has_failed() {
            self.close_immediately(Ending::Peer);
        } else if !http.has_begun_status_line() {
            http.mark_status_line_begun();
            self.queue_ignoring_limit_and_close(|_, out| out.extend_from_slice(STATUS_LINE_START));
        }
    }
}
