//! Advances the cursors of consumers that receive few events.
//!
//! Owners send a core only the events that its consumers may want, so the core's cursor falls behind. A consumer that
//! resumed from it would be told of evictions that it did not miss. Once per heartbeat interval, a core with cursor
//! subscriptions therefore asks every owner for its arrival number. If the cursor has moved, the core sends it to its
//! consumers, a few at a time.

use std::time::Duration;

use crate::base::time::{Deadline, Now};
use crate::engine::service::{ConnId, Outbox};
use crate::relay::fanout::consumers::Consumers;
use crate::relay::mail::{OwnerInput, RelayMail, RelayMailQueue};
use crate::relay::shared::Shared;

/// Consumers that get a heartbeat in one event loop iteration.
const CONSUMERS_PER_STEP: usize = 64;

#[derive(Debug, Default)]
pub(super) struct CursorHeartbeat {
    /// When to ask the owners next. `None` while the core has no cursor subscriptions.
    probe_at: Option<Deadline>,
    unanswered: usize,
    /// Consumers that have not had this interval's heartbeat yet, each with its [`Consumers::class_sent_bytes`].
    due: Vec<(ConnId, Option<u64>)>,
    step_at: Option<Deadline>,
    step_time: Duration,
    /// The cursor's progress at the previous heartbeat.
    progress: u64,
    is_draining: bool,
}

impl CursorHeartbeat {
    pub(super) fn next_deadline(&self) -> Option<Deadline> {
        Deadline::earliest([self.probe_at, self.step_at])
    }

    pub(super) fn is_idle(&self) -> bool {
        self.unanswered == 0
    }

    /// Starts the heartbeats. Returns false if they were already running.
    pub(super) fn start(&mut self, now: Now, shared: &Shared) -> bool {
        let was_stopped = self.probe_at.is_none();
        if was_stopped && !self.is_draining {
            self.probe_at = Some(now.after(shared.limits.heartbeat_interval));
        }
        was_stopped
    }

    /// Asks the owners one last time, so that consumers leave with a recent cursor.
    pub(super) fn on_drain(&mut self, sent: &mut RelayMailQueue, shared: &Shared) {
        self.is_draining = true;
        if self.probe_at.take().is_some() {
            self.request_arrivals_from_owners(sent, shared);
        }
    }

    fn request_arrivals_from_owners(&mut self, sent: &mut RelayMailQueue, shared: &Shared) {
        self.unanswered += shared.owners.cores();
        sent.extend(shared.owners.all_cores().map(|owner| (owner, RelayMail::Owner(OwnerInput::ReportArrival))));
    }

    /// Counts an owner's answer. After the last one, schedules the heartbeats over half an interval. They begin after
    /// a pause, in which busy consumers get the new cursor with their events and so need no heartbeat.
    pub(super) fn on_owner_response(&mut self, now: Now, consumers: &mut Consumers, shared: &Shared) {
        self.unanswered -= 1;
        let progress = consumers.cursor_mut().version_for_change_detection();
        if self.unanswered > 0 || self.is_draining || std::mem::replace(&mut self.progress, progress) == progress {
            return;
        }
        consumers.cursor_mut().reset_to_shortest_text();
        let all = consumers.subscriptions().consumers();
        self.due = all
            .filter(|(_, consumer)| consumer.uses_cursors())
            .map(|(conn, _)| (conn, consumers.class_sent_bytes(conn)))
            .collect();
        let steps = u32::try_from(self.due.len() / CONSUMERS_PER_STEP + 1).unwrap_or(u32::MAX);
        let interval = shared.limits.heartbeat_interval;
        self.step_at = Some(now.after(interval / 8));
        self.step_time = interval / 2 / steps;
    }

    /// Sends the queries and heartbeats that are due. All pending events must have been queued for their consumers.
    pub(super) fn send_due_heartbeats(
        &mut self,
        out: &mut dyn Outbox,
        sent: &mut RelayMailQueue,
        consumers: &mut Consumers,
        shared: &Shared,
    ) {
        let now = out.now();
        if self.probe_at.take_if(|at| at.is_due(now)).is_some() && consumers.has_cursor_subscriptions() {
            self.start(now, shared);
            if self.is_idle() {
                self.request_arrivals_from_owners(sent, shared);
            }
        }
        if self.step_at.take_if(|at| at.is_due(now)).is_some() {
            for (conn, shared_bytes) in self.due.split_off(self.due.len().saturating_sub(CONSUMERS_PER_STEP)) {
                if shared_bytes.is_none() || consumers.class_sent_bytes(conn) == shared_bytes {
                    consumers.send_cursor(out, conn);
                }
            }
            self.step_at = (!self.due.is_empty()).then(|| now.after(self.step_time));
        }
    }
}
