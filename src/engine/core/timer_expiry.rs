//! Collects expired timers and decides when to fire them. `service_host/timeouts.rs` acts on them.
//!
//! - A connection with pending I/O is read and written before its timeout is enforced, because the awaited data may
//!   have arrived while the process was busy or stopped. If I/O remains, the check is postponed again, at most
//!   [`POSTPONEMENTS_MAX`] times, so that a client cannot postpone it for ever.
//! - An alarm on a WebSocket that has already sent a message fires at once. Such an alarm does not wait for the peer,
//!   and a paced update then costs only one check and one write.

use std::collections::VecDeque;

use crate::base::time::Now;
use crate::engine::connection::ProtocolState;
use crate::engine::connection::list_membership::WorkList;
use crate::engine::connections::ConnectionMut;
use crate::engine::core::service_host::ServiceHost;
use crate::engine::service::{ConnId, Service};

/// How often a timeout may be postponed for pending I/O. This allows 16 MiB of input, which is more than the kernel
/// buffers and more than any head or first message.
const POSTPONEMENTS_MAX: usize = 64;
/// The expired timers handled per iteration. Each may cause a write, so this is about half a millisecond. The others
/// wait for the next iteration, so that a burst of heartbeats does not delay events.
const TIMERS_PER_ITERATION: usize = 64;

#[derive(Debug, Default)]
pub(super) struct TimerExpiry {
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
    postponements_left: usize,
}

impl TimerExpiry {
    /// Returns whether expired timers are left for the next iteration.
    pub(super) fn has_work(&self) -> bool {
        !self.expired.is_empty()
    }

    /// Handles a limited number of expired timers. Puts connections that may have unread input on the input list.
    #[inline]
    pub(super) fn handle_expired_timers<S: Service>(&mut self, host: &mut ServiceHost<S>) {
        let now = host.now();
        host.context_mut().resources.wheel.advance(now, &mut self.due);
        if !self.due.is_empty() || self.has_work() {
            self.fire_or_postpone(host, now);
        }
    }

    #[inline(never)]
    fn fire_or_postpone<S: Service>(&mut self, host: &mut ServiceHost<S>, now: Now) {
        self.expired.extend(self.due.drain(..));
        let mut left = TIMERS_PER_ITERATION;
        while left > 0
            && let Some(id) = self.expired.pop_front()
        {
            let Some(mut conn) = host.find_connection(id) else { continue };
            if !conn.timers.on_wheel_entry_expired(now) {
                continue;
            }
            left -= 1;
            if schedule_io_before_timer(&mut conn, now) {
                self.postponed.push(PostponedTimer { id, postponements_left: POSTPONEMENTS_MAX });
            } else {
                host.fire_timers(id);
            }
        }
    }

    /// Handles the postponed timers of connections that have been read and written since.
    #[inline]
    pub(super) fn fire_postponed_timers<S: Service>(&mut self, host: &mut ServiceHost<S>) {
        if self.postponed.is_empty() {
            return;
        }
        self.postponed.retain_mut(|postponed| {
            let waits = host.find_connection(postponed.id).is_some_and(|mut conn| postponed.still_awaits_io(&mut conn));
            if !waits {
                host.fire_timers(postponed.id);
            }
            waits
        });
    }
}

impl PostponedTimer {
    fn still_awaits_io(&mut self, conn: &mut ConnectionMut<'_>) -> bool {
        let was_read = !std::mem::replace(&mut conn.flags.unread, true);
        if conn.membership.contains(WorkList::Input) && !was_read {
            return true;
        }
        // Still being on a list means that the I/O exceeded one iteration's budget.
        self.postponements_left -= 1;
        self.postponements_left > 0 && has_pending_io(conn)
    }
}

fn has_pending_io(conn: &ConnectionMut<'_>) -> bool {
    conn.membership.contains(WorkList::Input) || conn.membership.contains(WorkList::Flush)
}

fn schedule_io_before_timer(conn: &mut ConnectionMut<'_>, now: Now) -> bool {
    // An SSE stream's timers never wait for input.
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
    conn.schedule_input_processing();
    has_pending_io(conn)
}
