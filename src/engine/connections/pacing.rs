//! Backpressure: decides which publishers must wait, so that a reading consumer is never disconnected because the relay
//! itself is behind.
//!
//! Each backpressure group is independent. Heavy publishers may use only part of each limit, which reserves the rest
//! for light ones. The service classifies and pauses its publishers ([`Outbox::admits`], [`Post::ingest_room`]).
//!
//! | Condition | Heavy publishers wait from | Light publishers wait from |
//! |---|---|---|
//! | Unprocessed bytes in an inter-core queue | half of its limit | its limit |
//! | Bytes queued for a writable socket | [`Limits::heavy_bytes`] | a quarter of the queue's limit |
//! | Publishing rate, while a consumer is slow | [`Limits::slowed_bytes_per_second`] | [`Limits::overdraft_bytes`] beyond that |
//! | The group's backlogs, while a consumer is slow | half of [`Limits::group_backlog_bytes_max`] | all of it |
//!
//! A consumer is *slow* if it is still reading, and either its socket is full and its queue over a quarter full, or it
//! has a backlog while the group's backlogs are at half their limit. It is *reading* if its socket is writable or
//! accepted bytes within [`READING_TIME`], and it was caught up within [`CATCH_UP_TIME`]. Less can be published in that
//! time than its queue has left. A burst therefore waits for a reading consumer, while a stalled one does not delay a
//! steady flow. A protocol can exempt its WebSockets (`WebSocketRules::slows`).
//!
//! Nothing polls. A core that lowers a count below its limit wakes the waiting cores (`mailbox/ring.rs`). If only time
//! can change the result, the core schedules a wakeup ([`LookAt`]). The cost per iteration is one check for each
//! connection with a large queue.
//!
//! [`Outbox::admits`]: crate::engine::service::Outbox::admits
//! [`Post::ingest_room`]: crate::engine::service::Post::ingest_room

use crate::base::time::Now;
use crate::engine::connection::Connection;
use crate::engine::connections::Connections;
use crate::engine::connections::means::{LookAt, Means};
use crate::engine::mailbox::Mailbox;
use crate::engine::mailbox::ring::{Awaited, ring};
use crate::engine::pace::Debt;
use crate::engine::service::{Admits, ConnId, CoreId, GROUPS, Group, Mail};
use crate::limits::{CATCH_UP_TIME, Limits, READING_TIME};

impl Connections {
    /// Computes the backpressure from this core's consumers, and publishes it for each group.
    pub(in crate::engine) fn pace(&mut self, means: &Means) {
        let (now, limits) = (means.clock.now(), &means.limits);
        let mut debts = [Debt { admits: Admits::Everything, slow: false }; GROUPS];
        self.lists.retain_heavy(&mut self.all, |conn| {
            let is_heavy = conn.queue.bytes() > limits.heavy_bytes() && conn.takes_pushes();
            if is_heavy && let Some(group) = conn.group() {
                owe(&mut debts[group.index()], conn, now, limits, &means.look_at);
            }
            is_heavy
        });
        let mut in_debt = false;
        for (group, mut debt) in Group::all().zip(debts) {
            let pace = means.process.pace(group);
            if !debt.slow && pace.backlog_admits(limits) != Admits::Everything {
                debt.slow = self.has_reader_behind(group, means);
            }
            if pace.set_debt(means.core, debt) {
                ring(&means.process.inboxes, Awaited::room(group));
            }
            in_debt |= debt.slow || debt.admits != Admits::Everything;
        }
        if in_debt {
            means.metrics.congested_turns.increment();
        }
    }

    /// Returns whether a consumer in `group` has a backlog and is still reading.
    fn has_reader_behind(&self, group: Group, means: &Means) -> bool {
        let reads = |id: &ConnId| {
            let conn = self.get(*id).filter(|conn| conn.group() == Some(group));
            let conn = conn.filter(|conn| conn.slows() && conn.queue.backlog_bytes() > 0 && conn.takes_pushes());
            conn.is_some_and(|conn| is_reading(conn, means.clock.now(), &means.look_at))
        };
        self.lists.behind().any(reads)
    }
}

/// Returns which publishers may continue, given the group's consumers and fan-out queues.
pub(super) fn admits<M: Mail>(means: &Means, mailbox: &Mailbox<M>, group: Group) -> Admits {
    let (limits, pace) = (&means.limits, means.process.pace(group));
    let admits = ask(mailbox, group, || {
        let mail = Admits::of(mailbox.most_fanout_bytes(group), limits.fanout_bytes_max());
        pace.admits(limits, means.clock.now()).min(mail)
    });
    if admits != Admits::Everything
        && let Some(more_at) = pace.more_at(limits)
    {
        means.look_at.note(more_at);
    }
    admits
}

/// Returns which of the group's publishers may send to the ingest queue of core `to`.
pub(super) fn ingest_room<M: Mail>(means: &Means, mailbox: &Mailbox<M>, to: CoreId, group: Group) -> Admits {
    ask(mailbox, group, || Admits::of(mailbox.ingest_bytes(to, group), means.limits.stage_bytes()))
}

/// Computes a backpressure level. If it is restrictive, registers for a wakeup and computes it again, to avoid a race.
fn ask<M: Mail>(mailbox: &Mailbox<M>, group: Group, judge: impl Fn() -> Admits) -> Admits {
    let admits = judge();
    if admits == Admits::Everything {
        return admits;
    }
    mailbox.inbox().wait_for(Awaited::room(group));
    judge()
}

/// Adds the backpressure from one connection with a large queue.
fn owe(debt: &mut Debt, conn: &Connection, now: Now, limits: &Limits, look_at: &LookAt) {
    let is_quarter_full = conn.queue.bytes() > conn.queue_bytes_max(limits) / 4;
    if conn.flags.writable {
        debt.admits = debt.admits.min(if is_quarter_full { Admits::Nothing } else { Admits::Little });
    } else {
        debt.slow |= conn.slows() && is_quarter_full && is_reading(conn, now, look_at);
    }
}

/// Returns whether a consumer is still reading, and schedules a wakeup for when that expires.
fn is_reading(conn: &Connection, now: Now, look_at: &LookAt) -> bool {
    let patience = conn.behind_since.after(CATCH_UP_TIME);
    let until = if conn.flags.writable { patience } else { patience.min(conn.progress_at.after(READING_TIME)) };
    let reads = !until.is_due(now);
    if reads {
        look_at.note(until);
    }
    reads
}
