//! Handles expired timers: timeouts, heartbeats, pings and the service's alarms.
//!
//! - A connection with pending I/O is read and written before its timeout is enforced, because the awaited data may
//!   have arrived while the process was busy or stopped. If I/O remains, the check is postponed again, at most
//!   [`TURNS_MAX`] times, so that a client cannot postpone it for ever.
//! - An alarm on a WebSocket that has already sent a message fires at once. Such an alarm does not wait for the peer,
//!   and a paced update then costs only one check and one write.
//! - A stall of the core does not count as a peer's idle time (`Clock::awake_since`).

use std::collections::VecDeque;

use crate::base::time::Now;
use crate::engine::connection::ProtocolState;
use crate::engine::connection::close_state::ClosePhase;
use crate::engine::connection::http::WaitingFor;
use crate::engine::connection::membership::OnList;
use crate::engine::connection::websocket::Silence;
use crate::engine::connections::ConnectionMut;
use crate::engine::core::host::ServiceHost;
use crate::engine::service::{ConnId, Ending, HttpFault, Service};
use crate::limits::{CLOSE_TIME, PEER_SILENCE_MAX};

/// How often a timeout may be postponed for pending I/O. This allows 16 MiB of input, which is more than the kernel
/// buffers and more than any head or first message.
const TURNS_MAX: usize = 64;
/// Expired timers that one iteration handles. Each may cause a write, so this is about half a millisecond. The others
/// wait for the next iteration, which lets events pass a burst of heartbeats.
const TIMERS_PER_TURN: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Expiry {
    /// Receives the wheel's expired entries. Empty between calls.
    due: Vec<ConnId>,
    /// Connections whose timer has expired and has not been handled yet, oldest first.
    expired: VecDeque<ConnId>,
    /// Connections whose timers wait for their pending I/O.
    postponed: Vec<PostponedTimer>,
}

#[derive(Debug)]
struct PostponedTimer {
    id: ConnId,
    /// The remaining postponements.
    turns: usize,
}

impl Expiry {
    /// Returns whether expired timers are left for the next iteration.
    pub(super) fn has_work(&self) -> bool {
        !self.expired.is_empty()
    }

    /// Handles a limited number of expired timers. Puts connections that may have unread input on the input list.
    pub(super) fn expire<S: Service>(&mut self, host: &mut ServiceHost<S>) {
        let now = host.now();
        host.context_mut().resources.wheel.advance(now, &mut self.due);
        if !self.due.is_empty() {
            self.expired.extend(self.due.drain(..));
        }
        let mut left = TIMERS_PER_TURN;
        while left > 0
            && let Some(id) = self.expired.pop_front()
        {
            let Some(mut conn) = host.find(id) else { continue };
            if !conn.timers.on_entry(now) {
                continue;
            }
            left -= 1;
            if schedule_io_first(&mut conn, now) {
                self.postponed.push(PostponedTimer { id, turns: TURNS_MAX });
            } else {
                fire_timers(host, id);
            }
        }
    }

    /// Handles the postponed timers of connections that have been read and written since.
    pub(super) fn fire_postponed<S: Service>(&mut self, host: &mut ServiceHost<S>) {
        self.postponed.retain_mut(|postponed| {
            let waits = host.find(postponed.id).is_some_and(|mut conn| postponed.still_awaits_io(&mut conn));
            if !waits {
                fire_timers(host, postponed.id);
            }
            waits
        });
    }
}

impl PostponedTimer {
    fn still_awaits_io(&mut self, conn: &mut ConnectionMut<'_>) -> bool {
        let was_read = !std::mem::replace(&mut conn.flags.unread, true);
        if conn.membership.is_on(OnList::Input) && !was_read {
            return true;
        }
        // Still being on a list means that the I/O exceeded one iteration's budget.
        self.turns -= 1;
        self.turns > 0 && has_pending_io(conn)
    }
}

fn has_pending_io(conn: &ConnectionMut<'_>) -> bool {
    conn.membership.is_on(OnList::Input) || conn.membership.is_on(OnList::Flush)
}

fn schedule_io_first(conn: &mut ConnectionMut<'_>, now: Now) -> bool {
    // Input never affects an SSE stream's timers.
    if conn.close_state.is_open() && matches!(conn.protocol, ProtocolState::EventStream(_)) {
        return false;
    }
    if conn.flags.has_sent_message && !conn.timers.deadline().is_due(now) {
        return false;
    }
    // The readiness event may not have been polled yet. A connection without input is not scheduled, because it could
    // be counted as waiting for memory.
    conn.flags.readable = conn.flags.readable || conn.socket.has_input();
    conn.flags.unread = true;
    conn.schedule_input();
    has_pending_io(conn)
}

fn fire_timers<S: Service>(host: &mut ServiceHost<S>, id: ConnId) {
    let now = host.now();
    let Some(mut conn) = host.find(id) else { return };
    let due = conn.timers.take_due(now);
    if due.alarm {
        host.call(|service, context| service.on_alarm(context, id));
    }
    if due.deadline {
        on_deadline(host, id);
    }
    if let Some(mut conn) = host.find(id) {
        conn.arm();
    }
}

fn on_deadline<S: Service>(host: &mut ServiceHost<S>, id: ConnId) {
    let Some(conn) = host.context().connections.get(id) else { return };
    match (conn.close_state.phase(), &conn.protocol) {
        (ClosePhase::Open, ProtocolState::Http(_)) => on_http_deadline(host, id),
        (ClosePhase::Open, ProtocolState::WebSocket(_)) => on_websocket_deadline(host, id),
        (ClosePhase::Open, ProtocolState::EventStream(_)) => on_event_stream_deadline(host, id),
        (ClosePhase::Finishing(_) | ClosePhase::Lingering(_), _) => on_linger_deadline(host, id),
        (ClosePhase::Over, _) => {}
    }
}

fn on_http_deadline<S: Service>(host: &mut ServiceHost<S>, id: ConnId) {
    let (now, keep_alive_time) = (host.now(), host.context().resources.limits.keep_alive_time);
    let Some(mut conn) = host.find(id) else { return };
    let ProtocolState::Http(protocol) = &conn.protocol else { return };
    let read_until = conn.progress_at.after(keep_alive_time);
    match protocol.waiting() {
        WaitingFor::Answer => {}
        WaitingFor::Request | WaitingFor::Head if !conn.flags.counted => host.reject_busy(id),
        WaitingFor::Request if conn.socket.is_handshaking() => host.refuse(id, HttpFault::Timeout),
        WaitingFor::Head => host.refuse(id, HttpFault::Timeout),
        WaitingFor::Body => {
            if !host.check_upload(id)
                && let Some(mut conn) = host.find(id)
            {
                conn.schedule_upload_check();
            }
        }
        // The client is still reading a long response.
        WaitingFor::Request if !conn.queue.is_empty() && !read_until.is_due(now) => conn.set_deadline(read_until),
        // The client has stopped reading its response.
        WaitingFor::Request if !conn.queue.is_empty() => conn.end(Ending::Timeout),
        WaitingFor::Request => conn.end(Ending::Idle),
        WaitingFor::Discard => conn.end(Ending::Timeout),
    }
}

fn on_websocket_deadline<S: Service>(host: &mut ServiceHost<S>, id: ConnId) {
    if host.check_upload(id) {
        return;
    }
    let (now, resources) = (host.now(), &host.context().resources);
    let (awake_since, draining) = (resources.clock.awake_since(), resources.draining);
    let Some(mut conn) = host.find(id) else { return };
    let is_read = conn.takes_input() && !conn.membership.is_on(OnList::Starved);
    let silence = conn.queue(|conn, out| match &mut conn.protocol {
        ProtocolState::WebSocket(protocol) if protocol.is_open() => {
            Some(protocol.on_deadline(now, awake_since, is_read, out))
        }
        _ => None,
    });
    match silence {
        Some(Silence::TooLong) => conn.end(Ending::Silent),
        Some(Silence::Ping(next) | Silence::Until(next)) => {
            conn.set_deadline(next);
            conn.schedule_upload_check();
        }
        // The close handshake's timeout counts from the last write progress.
        None => {
            let until = conn.progress_at.after(CLOSE_TIME);
            // A consumer that causes no backpressure does not delay a shutdown either.
            let is_strict = conn.flags.strict || (draining && !conn.slows());
            if is_strict || until.is_due(now) {
                conn.give_up(Ending::Service);
            } else {
                conn.set_deadline(until);
            }
        }
    }
}

fn on_event_stream_deadline<S: Service>(host: &mut ServiceHost<S>, id: ConnId) {
    let (now, awake_since) = (host.now(), host.context().resources.clock.awake_since());
    let Some(mut conn) = host.find(id) else { return };
    // The kernel times out a TCP peer that accepts no data, but not the peer of a Unix socket.
    let stuck_since = conn.progress_at.max(conn.behind_since).max(awake_since);
    if !conn.queue.is_empty() && !conn.flags.may_stall && stuck_since.after(PEER_SILENCE_MAX).is_due(now) {
        conn.end(Ending::Silent);
        return;
    }
    let next = conn.queue(|conn, out| {
        let ProtocolState::EventStream(protocol) = &mut conn.protocol else { return None };
        protocol.on_deadline(now, conn.queue.is_empty(), out);
        Some(protocol.deadline())
    });
    if let Some(next) = next {
        conn.set_deadline(next);
    }
}

fn on_linger_deadline<S: Service>(host: &mut ServiceHost<S>, id: ConnId) {
    let now = host.now();
    let Some(mut conn) = host.find(id) else { return };
    let (ClosePhase::Finishing(linger) | ClosePhase::Lingering(linger)) = conn.close_state.phase() else { return };
    let until = linger.deadline(conn.progress_at);
    if linger.is_extensible() && !until.is_due(now) {
        conn.set_deadline(until);
    } else {
        conn.give_up(Ending::Complete);
    }
}
