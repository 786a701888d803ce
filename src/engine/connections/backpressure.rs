//! Backpressure: decides which publishers must wait, so that a reading consumer is never disconnected because the relay
//! itself is behind.
//!
//! Each backpressure group is independent. Heavy publishers may use only part of each limit, which reserves the rest
//! for light ones. The service classifies and pauses its publishers ([`Outbox::admits`], [`Post::ingest_capacity`]).
//!
//! | Condition | Heavy publishers wait from | Light publishers wait from |
//! |---|---|---|
//! | Unprocessed bytes in an inter-core queue | half of its limit | its limit |
//! | Bytes queued for a writable socket | [`Limits::large_queue_threshold_bytes`] | a quarter of the queue's limit |
//! | Publishing rate, while a consumer is slow | [`Limits::slowed_bytes_per_second`] | [`Limits::overdraft_bytes`] beyond that |
//! | The group's backlogs, while a consumer is slow | half of [`Limits::group_backlog_bytes_max`] | all of it |
//!
//! A consumer is *slow* if it is still reading, and either its socket is full and its queue over a quarter full, or it
//! has a backlog while the group's backlogs are at half their limit. It is *reading* if its socket is writable or
//! accepted bytes within [`READING_TIME`], and it was caught up within [`CATCH_UP_TIME`]. The slowed rate fills half a
//! queue per [`READING_TIME`], which is less than the queue has left. A burst therefore waits for a reading consumer,
//! while a stalled one does not delay a steady flow. A protocol can exempt its WebSockets (`WebSocketRules::slows`).
//!
//! A connection whose `ClientPolicy` forbids it to slow publishers counts in no row of the table, and its backlog is not
//! part of its group's. That includes the second row, because a slow consumer's socket is writable after each
//! acknowledgement, and for many iterations if its output is compressed or waits behind a crowd's.
//!
//! Nothing polls. A core that lowers a count below its limit wakes the waiting cores (`mailbox/wakeup.rs`). If only
//! time can change the result, the core schedules a wakeup ([`NextWakeup`]). The cost per iteration is one check for
//! each connection with a large queue.
//!
//! [`Outbox::admits`]: crate::engine::service::Outbox::admits
//! [`Post::ingest_capacity`]: crate::engine::service::Post::ingest_capacity

use crate::base::time::Now;
use crate::engine::connection::Connection;
use crate::engine::connections::Connections;
use crate::engine::connections::core_resources::{CoreResources, NextWakeup};
use crate::engine::group_backpressure::CoreBackpressure;
use crate::engine::mailbox::Mailbox;
use crate::engine::mailbox::wakeup::{WakeCondition, wake_waiting_cores};
use crate::engine::service::{Admits, ConnId, CoreId, GROUPS, Group, Mail};
use crate::limits::{CATCH_UP_TIME, Limits, READING_TIME};

impl Connections {
    /// Computes the backpressure from this core's consumers, and publishes it for each group.
    #[inline]
    pub(in crate::engine) fn update_backpressure(&mut self, resources: &CoreResources) {
        if self.is_congested || self.lists.may_cause_backpressure() {
            self.compute_and_publish_backpressure(resources);
        }
    }

    #[inline(never)]
    fn compute_and_publish_backpressure(&mut self, resources: &CoreResources) {
        let now = resources.clock.now();
        let limits = &resources.limits;
        let mut by_group = [CoreBackpressure { admits: Admits::Everything, slow: false }; GROUPS];
        self.lists.retain_with_large_queue(&mut self.all, |conn| {
            let Some(group) = conn.delayed_group() else { return false };
            let is_heavy =
                conn.queue.bytes() > limits.large_queue_threshold_bytes() && conn.accepts_outgoing_messages();
            if is_heavy {
                add_connection_backpressure(&mut by_group[group.index()], conn, now, limits, &resources.next_wakeup);
            }
            is_heavy
        });

        let mut is_congested = false;
        for (group, mut backpressure) in Group::all().zip(by_group) {
            let pace = resources.process.group_backpressure(group);
            if !backpressure.slow && pace.level_from_backlogs(limits) != Admits::Everything {
                backpressure.slow = self.has_reading_consumer_with_backlog(group, resources);
            }
            if pace.set_backpressure(resources.core, backpressure) {
                wake_waiting_cores(&resources.process.inboxes, WakeCondition::backpressure_eased(group));
            }
            is_congested |= backpressure.slow || backpressure.admits != Admits::Everything;
        }

        self.is_congested = is_congested;
        if is_congested {
            resources.metrics.congested_iterations.increment();
        }
    }

    /// Returns whether a consumer in `group` has a backlog and is still reading.
    fn has_reading_consumer_with_backlog(&self, group: Group, resources: &CoreResources) -> bool {
        let reads = |id: &ConnId| {
            let conn = self.get(*id).filter(|conn| conn.delayed_group() == Some(group));
            let conn = conn.filter(|conn| {
                conn.has_protocol_that_waits() && conn.queue.backlog_bytes() > 0 && conn.accepts_outgoing_messages()
            });
            conn.is_some_and(|conn| is_consumer_still_reading(conn, resources.clock.now(), &resources.next_wakeup))
        };
        self.lists.backlog_candidates().any(reads)
    }
}

/// Returns which publishers may continue, given the group's consumers and fan-out queues.
#[inline]
pub(super) fn group_backpressure_level<M: Mail>(
    resources: &CoreResources,
    mailbox: &Mailbox<M>,
    group: Group,
) -> Admits {
    let limits = &resources.limits;
    let pace = resources.process.group_backpressure(group);
    let mail = || mailbox.lane_depths().fanout.strictest_backpressure_level(group);
    let admits = compute_level_and_register_wakeup(mailbox, group, || {
        pace.combined_level(limits, resources.clock.now()).min(mail())
    });
    if admits != Admits::Everything
        && let Some(eases_at) = pace.rate_limit_eases_at(limits)
    {
        resources.next_wakeup.request_no_later_than(eases_at);
    }
    admits
}

/// Returns which of the group's publishers may send to the ingest queue of core `to`.
pub(super) fn ingest_backpressure_level<M: Mail>(mailbox: &Mailbox<M>, to: CoreId, group: Group) -> Admits {
    compute_level_and_register_wakeup(mailbox, group, || mailbox.lane_depths().ingest.backpressure_level(to, group))
}

/// Returns which of the group's publishers may send to the fullest ingest queue.
pub(super) fn strictest_ingest_backpressure_level<M: Mail>(mailbox: &Mailbox<M>, group: Group) -> Admits {
    compute_level_and_register_wakeup(mailbox, group, || {
        mailbox.lane_depths().ingest.strictest_backpressure_level(group)
    })
}

/// Computes a backpressure level. If it is restrictive, registers for a wakeup and computes it again, to avoid a race.
fn compute_level_and_register_wakeup<M: Mail>(
    mailbox: &Mailbox<M>,
    group: Group,
    level: impl Fn() -> Admits,
) -> Admits {
    let admits = level();
    if admits == Admits::Everything {
        return admits;
    }
    mailbox.inbox().register_for_wakeup(WakeCondition::backpressure_eased(group));
    level()
}

/// Adds the backpressure from one connection with a large queue.
fn add_connection_backpressure(
    backpressure: &mut CoreBackpressure,
    conn: &Connection,
    now: Now,
    limits: &Limits,
    next_wakeup: &NextWakeup,
) {
    let is_quarter_full = conn.queue.bytes() > conn.queue_bytes_max(limits) / 4;
    if conn.flags.writable {
        backpressure.admits = backpressure.admits.min(if is_quarter_full { Admits::Nothing } else { Admits::Little });
    } else {
        backpressure.slow |=
            conn.has_protocol_that_waits() && is_quarter_full && is_consumer_still_reading(conn, now, next_wakeup);
    }
}

/// Returns whether a consumer is still reading, and schedules a wakeup for when that expires.
fn is_consumer_still_reading(conn: &Connection, now: Now, next_wakeup: &NextWakeup) -> bool {
    let catch_up_until = conn.behind_since.after(CATCH_UP_TIME);
    let until =
        if conn.flags.writable { catch_up_until } else { catch_up_until.min(conn.progress_at.after(READING_TIME)) };
    let reads = !until.is_due(now);
    if reads {
        next_wakeup.request_no_later_than(until);
    }
    reads
}
