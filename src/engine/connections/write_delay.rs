//! The write delay: holds a consumer's events back until `AEP_WRITE_DELAY` has passed since its last event write.
//! This is rule 8 of `flush/mod.rs`.
//!
//! A held consumer has queued bytes but is on no flush list. Anything that schedules a flush, such as a reply or an
//! urgent event, takes the held bytes along.
//!
//! Held bytes never make a consumer slow. They do not count towards its queue limit, they stay far below the size that
//! causes backpressure, and they are written before their delivery blocks would be copied into backlogs.
//!
//! Invariant: a connection that is on [`WorkList::Held`] has exactly one entry in the wheel.
//!
//! Delayed events keep their order. These are written at once, together with any delayed events:
//!
//! - The first event after a quiet period of at least the delay
//! - Commands, `attention.*` events, and events of severity `warning` or above
//! - Protocol replies, notices and replays
//! - Delayed events that together exceed 64 KiB, or a sixteenth of `AEP_QUEUE_BYTES` if that is less

use std::collections::BTreeSet;

use crate::base::time::{Deadline, Now};
use crate::base::timer_wheel::TimerWheel;
use crate::engine::connection::ProtocolState;
use crate::engine::connection::list_membership::WorkList;
use crate::engine::connections::Connections;
use crate::engine::connections::core_resources::CoreResources;
use crate::engine::connections::message_queueing::would_exceed_queue_limit;
use crate::engine::service::{ConnId, Pushed, Run};
use crate::limits::QueueShare;

/// A consumer with more queued bytes is flushed at once. A larger write would save no more CPU time.
const HELD_BYTES_MAX: usize = 64 << 10;

/// A core's held consumers.
#[derive(Debug, Default)]
pub(super) struct HeldWrites {
    /// Allocated on first use.
    wheel: Option<TimerWheel<ConnId, 1>>,
    /// The block and start of this iteration's urgent runs.
    urgent: BTreeSet<(u64, u32)>,
    /// Empty between calls.
    due: Vec<ConnId>,
}

impl HeldWrites {
    fn is_urgent(&self, run: Run) -> bool {
        !self.urgent.is_empty()
            && self.urgent.range((run.block, run.start)..(run.block, run.start + run.len)).next().is_some()
    }
}

impl Connections {
    /// Makes every push of this iteration that includes `run` skip the delay.
    pub(super) fn exempt_from_write_delay(&mut self, run: Run) {
        self.held.urgent.insert((run.block, run.start));
    }

    /// Queues events like [`Connections::queue_shared_bytes`], and holds them back if the consumer's last event write
    /// was recent.
    #[inline(never)]
    pub(super) fn queue_with_write_delay(
        &mut self,
        resources: &mut CoreResources,
        id: ConnId,
        run: Run,
        share: QueueShare,
        mark: u64,
    ) -> Pushed {
        let now = resources.clock.now();
        let delay = resources.limits.write_delay;
        let Some(conn) = self.all.get_mut(id).filter(|conn| conn.flags.delays && conn.accepts_outgoing_messages())
        else {
            return self.queue_shared_bytes(resources, id, run, Some(share), mark);
        };

        // The first event after a pause is not delayed. It starts the delay for those that follow.
        let bytes = conn.queue.bytes() + run.len as usize;
        let is_quiet = conn.next_event_write.is_due(now) && !conn.membership.contains(WorkList::Held);
        if is_quiet
            || self.held.is_urgent(run)
            || bytes > HELD_BYTES_MAX.min(resources.limits.large_queue_threshold_bytes() / 2)
        {
            conn.next_event_write = now.after(delay);
            return self.queue_shared_bytes(resources, id, run, Some(share), mark);
        }

        // A write is coming anyway, with the next flush or writable event.
        if !conn.flags.writable || conn.membership.contains(WorkList::Flush) {
            return self.queue_shared_bytes(resources, id, run, Some(share), mark);
        }

        if would_exceed_queue_limit(conn, run.len as usize, Some(share), &resources.limits) {
            return Pushed::Full;
        }
        if !conn.queue.push(resources.output.delivery_blocks(), run, mark) {
            return Pushed::Stale;
        }

        conn.delayed_bytes = bytes as u32;
        conn.audience = self.audience;
        // The wait is the relay's choice, so it must not count as a stall of the consumer.
        conn.progress_at = now;
        conn.behind_since = now;
        if let ProtocolState::EventStream(protocol) = &mut conn.protocol {
            protocol.on_message_queued(now);
        }
        if conn.membership.join(WorkList::Held) {
            self.held.wheel.get_or_insert_default().insert(conn.next_event_write, id);
        }
        Pushed::Queued
    }

    /// Schedules a flush for the held consumers whose delay is over, or for all of them if delivery memory is full.
    #[inline]
    pub(super) fn release_held_writes(&mut self, resources: &mut CoreResources) {
        if self.held.wheel.is_some() || !self.held.urgent.is_empty() {
            self.release_due_writes(resources);
        }
    }

    fn release_due_writes(&mut self, resources: &mut CoreResources) {
        let HeldWrites { wheel, urgent, due } = &mut self.held;
        urgent.clear();
        let Some(timers) = wheel else { return };

        let now = resources.clock.now();
        let delay = resources.limits.write_delay;
        let releases_all =
            delay.is_zero() || resources.output.delivery_blocks().bytes_in_use() > resources.limits.delivery_bytes_max;
        timers.advance(if releases_all { Now(u64::MAX) } else { now }, due);

        for id in due.drain(..) {
            let Some(conn) = self.all.get_mut(id) else { continue };
            // An urgent or large write has restarted the delay since the entry was made.
            if !releases_all && !conn.next_event_write.is_due(now) {
                timers.insert(conn.next_event_write, id);
                continue;
            }
            conn.membership.leave(WorkList::Held);
            if conn.delayed_bytes > 0 {
                conn.next_event_write = now.after(delay);
                self.lists.schedule_flush(id, conn);
            }
        }

        if releases_all {
            *wheel = None;
        }
    }

    /// Returns when the next held consumer may be due.
    pub(in crate::engine) fn next_write_release_at(&self) -> Option<Deadline> {
        self.held.wheel.as_ref()?.next_deadline()
    }
}
