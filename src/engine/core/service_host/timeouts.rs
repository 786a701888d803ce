//! Acts on a connection's expired timers: timeouts, heartbeats, pings and the service's alarm.
//!
//! A stall of the core does not count as a peer's idle time (`Clock::last_stall_end`).

use crate::base::time::Now;
use crate::engine::connection::close_state::ClosePhase;
use crate::engine::connection::http::WaitingFor;
use crate::engine::connection::list_membership::WorkList;
use crate::engine::connection::websocket::LivenessResult;
use crate::engine::connection::{Connection, ProtocolState};
use crate::engine::core::service_host::ServiceHost;
use crate::engine::service::{ConnId, Ending, HttpError, Service};
use crate::limits::{CLOSE_TIME, PEER_SILENCE_MAX, PROBE_ACK_TIME};

impl<S: Service> ServiceHost<S> {
    /// Handles a connection's expired alarm and timeout, and schedules its next timer.
    pub(in crate::engine::core) fn fire_timers(&mut self, id: ConnId) {
        let now = self.now();
        let Some(mut conn) = self.find_connection(id) else { return };
        let due = conn.timers.take_expired(now);
        if due.alarm {
            self.call_service(|service, context| service.on_alarm(context, id));
        }
        if due.deadline {
            self.on_deadline(id);
        }
        if let Some(mut conn) = self.find_connection(id) {
            conn.arm_timer();
        }
    }

    fn on_deadline(&mut self, id: ConnId) {
        let Some(conn) = self.context().connections.get(id) else { return };
        match (conn.close_state.phase(), &conn.protocol) {
            (ClosePhase::Open, ProtocolState::Http(_)) => self.on_http_deadline(id),
            (ClosePhase::Open, ProtocolState::WebSocket(_)) => self.on_websocket_deadline(id),
            (ClosePhase::Open, ProtocolState::EventStream(_)) => self.on_event_stream_deadline(id),
            (ClosePhase::Finishing(_) | ClosePhase::Lingering(_), _) => self.on_linger_deadline(id),
            (ClosePhase::Over, _) => {}
        }
    }

    fn on_http_deadline(&mut self, id: ConnId) {
        let now = self.now();
        let keep_alive_time = self.context().resources.limits.keep_alive_time;
        let Some(mut conn) = self.find_connection(id) else { return };
        let ProtocolState::Http(protocol) = &conn.protocol else { return };

        let read_until = conn.progress_at.after(keep_alive_time);
        match protocol.awaited_stage() {
            WaitingFor::Answer => conn.check_abandonment(),
            WaitingFor::Request | WaitingFor::Head if !conn.flags.counted => self.reject_at_connection_limit(id),
            WaitingFor::Request if conn.socket.is_handshaking() => self.reject_request(id, HttpError::Timeout),
            WaitingFor::Head => self.reject_request(id, HttpError::Timeout),
            WaitingFor::Body => {
                if !self.enforce_upload_timeouts(id)
                    && let Some(mut conn) = self.find_connection(id)
                {
                    conn.schedule_upload_check();
                }
            }
            // The client is still reading a long response.
            WaitingFor::Request if !conn.queue.is_empty() && !read_until.is_due(now) => conn.set_deadline(read_until),
            // The client has stopped reading its response.
            WaitingFor::Request if !conn.queue.is_empty() => conn.close_immediately(Ending::Timeout),
            WaitingFor::Request => conn.close_immediately(Ending::Idle),
            WaitingFor::Discard => conn.close_immediately(Ending::Timeout),
        }
    }

    fn on_websocket_deadline(&mut self, id: ConnId) {
        if self.enforce_upload_timeouts(id) {
            return;
        }

        let now = self.now();
        let resources = &self.context().resources;
        let awake_since = resources.clock.last_stall_end();
        let draining = resources.draining;
        let Some(mut conn) = self.find_connection(id) else { return };

        let is_read = conn.accepts_input() && !conn.membership.contains(WorkList::Starved);
        let was_probed = matches!(&conn.protocol, ProtocolState::WebSocket(protocol) if protocol.has_pending_probe());
        let silence = conn.queue_ignoring_limit_and_close(|conn, out| match &mut conn.protocol {
            ProtocolState::WebSocket(protocol) if protocol.is_open() => {
                Some(protocol.on_deadline(now, awake_since, is_read, out))
            }
            _ => None,
        });

        match silence {
            Some(LivenessResult::TooLong) => conn.close_immediately(Ending::Silent),
            Some(LivenessResult::Ping(next) | LivenessResult::Until(next)) => {
                conn.set_deadline(next);
                conn.schedule_upload_check();

                let ProtocolState::WebSocket(protocol) = &conn.protocol else { return };
                let is_silent = is_read && protocol.is_peer_silent();
                let has_missed_probe = is_silent && was_probed && !protocol.has_pending_probe();
                if has_missed_probe && conn.socket.unacknowledged_time().is_some_and(|time| time >= PROBE_ACK_TIME) {
                    conn.socket.reset_on_close();
                    conn.close_immediately(Ending::Silent);
                } else if is_silent {
                    conn.trigger_service_timer();
                }
            }
            // The close handshake's timeout counts from the last write progress.
            None => {
                let until = peer_progress_at(&conn, now).after(CLOSE_TIME);
                // A protocol that does not wait for a slow consumer does not wait in a shutdown either.
                let is_strict = conn.flags.strict || (draining && !conn.has_protocol_that_waits());
                if is_strict || until.is_due(now) {
                    conn.close_on_linger_timeout(Ending::Service);
                } else {
                    conn.set_deadline(until);
                }
            }
        }
    }

    fn on_event_stream_deadline(&mut self, id: ConnId) {
        let now = self.now();
        let awake_since = self.context().resources.clock.last_stall_end();
        let Some(mut conn) = self.find_connection(id) else { return };
        // Only Linux times out a peer that accepts no data, and only over TCP.
        let stuck_since = conn.progress_at.max(conn.behind_since).max(awake_since);
        if !conn.queue.is_empty() && !conn.flags.may_stall && stuck_since.after(PEER_SILENCE_MAX).is_due(now) {
            conn.close_immediately(Ending::Silent);
            return;
        }
        let next = conn.queue_ignoring_limit_and_close(|conn, out| {
            let ProtocolState::EventStream(protocol) = &mut conn.protocol else { return None };
            protocol.on_deadline(now, conn.queue.is_empty(), out);
            Some(protocol.deadline())
        });
        if let Some(next) = next {
            conn.set_deadline(next);
        }
    }

    fn on_linger_deadline(&mut self, id: ConnId) {
        let now = self.now();
        let resources = &self.context().resources;
        let keep_alive_time = resources.limits.keep_alive_time;
        let draining = resources.draining;
        let Some(mut conn) = self.find_connection(id) else { return };
        let (ClosePhase::Finishing(linger) | ClosePhase::Lingering(linger)) = conn.close_state.phase() else { return };
        let until = linger.deadline(peer_progress_at(&conn, now));
        // After the peer's EOF, a connection lingers only while the kernel holds its response.
        let has_output = !conn.queue.is_empty() || conn.flags.peer_ended;
        let awaits_reader = linger.timeout_starts_after_response() && !draining && has_output;
        if linger.is_timeout_extensible() && !until.is_due(now) {
            conn.set_deadline(until);
        } else if awaits_reader && !conn.progress_at.after(keep_alive_time).is_due(now) {
            conn.set_deadline(linger.deadline(now));
        } else {
            conn.close_on_linger_timeout(Ending::Complete);
        }
    }
}

/// Returns since when a closing connection has waited for its peer. One on a flush list waits for the core instead.
fn peer_progress_at(conn: &Connection, now: Now) -> Now {
    if conn.membership.contains(WorkList::Flush) { now } else { conn.progress_at }
}
