//! Finds *abandoned* sessions: those that have been silent for a day, and that no agent claims.
//!
//! Eviction treats them as ended (`ops/principals/eviction_order.rs`), because an agent that crashes sends no
//! `session.ended`. A periodic sweep marks them, and sets the time that later writes copy, so a write reads no clock.
//!
//! Silence is measured by the wall clock, so that it includes a restart or a suspend. A clock that jumps changes only
//! which session is evicted next.
//!
//! The sweep runs once a minute, and begins a minute after the start so that agents can reconnect. For a session from a
//! snapshot, the silence counts from the `time` of its last event.

use std::time::{Duration, SystemTime};

use super::commands::OwnerCommands;
use crate::base::time::{Deadline, Now, whole_ms};
use crate::protocol::moment::unix_millis;
use crate::relay::directory::Directory;

const SILENCE_SECONDS: u32 = 24 * 60 * 60;
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);
const SLOTS_PER_ITERATION: u32 = 1024;

/// The progress of the search for abandoned sessions.
#[derive(Debug)]
pub(super) struct AbandonedSweep {
    due: Deadline,
    /// The Unix time of the last step.
    stepped_at_ms: u64,
    next_slot: u32,
    grace: Duration,
    /// No session is marked before this time, so that agents can reconnect after a restart. The first step sets it.
    grace_ends: Option<Deadline>,
}

impl Default for AbandonedSweep {
    fn default() -> Self {
        Self { due: Deadline(0), stepped_at_ms: 0, next_slot: 0, grace: SWEEP_INTERVAL, grace_ends: None }
    }
}

impl AbandonedSweep {
    /// Replaces the grace period after a start with the result of `lookup` for its name and its default.
    pub(super) fn override_grace(&mut self, lookup: fn(&str, Duration) -> Duration) {
        self.grace = lookup("ABANDONED_GRACE", self.grace);
    }

    /// Returns when the sweep must continue. An idle core sweeps too, because other cores evict its sessions.
    pub(super) fn deadline(&self, directory: &Directory) -> Option<Deadline> {
        (directory.tracks_principals() && directory.sessions() > 0).then_some(self.due)
    }

    /// Checks the next sessions, if the sweep is due or the wall clock has jumped.
    #[inline(never)]
    pub(super) fn step_if_due(
        &mut self,
        directory: &mut Directory,
        commands: &OwnerCommands,
        now: Now,
        time_of_day: SystemTime,
    ) {
        let now_ms = unix_millis(time_of_day);
        if !self.due.is_due(now) && now_ms.abs_diff(self.stepped_at_ms) < whole_ms(SWEEP_INTERVAL) {
            return;
        }

        self.stepped_at_ms = now_ms;
        directory.set_clock(now_ms);

        let may_mark = self.grace_ends.get_or_insert(now.after(self.grace)).is_due(now);

        let end = self.next_slot + SLOTS_PER_ITERATION;
        let has_more = directory.check_abandoned(self.next_slot..end, |session, silent_seconds| {
            may_mark && silent_seconds >= SILENCE_SECONDS && commands.claimants(session).is_empty()
        });

        self.next_slot = if has_more { end } else { 0 };
        self.due = if has_more { Deadline(0) } else { now.after(SWEEP_INTERVAL) };
    }
}
