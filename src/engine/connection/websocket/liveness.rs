//! Decides when to ping a WebSocket's peer, and when the peer has been silent for too long.

use std::time::Duration;

use super::{LivenessResult, WebSocket};
use crate::base::time::{Deadline, Now, whole_ms};
use crate::engine::service::Liveness;
use crate::limits::{PROBE_TIME, STANDSTILL_MIN};
use crate::wire::websocket::frame::encode_ping;

/// Input within this time after a ping is taken for its pong when the next ping is scheduled.
const PONG_TIME: Duration = Duration::from_secs(1);

impl WebSocket {
    /// Records that the peer sent data or resumed reading. Returns whether that ends a reported silence.
    pub(in crate::engine) const fn on_activity(&mut self, now: Now) -> bool {
        self.active_at = now;
        self.is_probed = false;
        std::mem::replace(&mut self.is_silent, false)
    }

    pub(in crate::engine) const fn is_peer_silent(&self) -> bool {
        self.is_silent
    }

    /// Returns whether this ends the tolerance for a peer that is already silent, so that its timeout must be checked.
    pub(in crate::engine) const fn set_tolerate_peer_silence(&mut self, tolerate: bool) -> bool {
        std::mem::replace(&mut self.tolerates_silence, tolerate) && !tolerate && self.is_silent
    }

    pub(in crate::engine) const fn has_pending_probe(&self) -> bool {
        self.is_probed
    }

    /// Appends a ping to `out`, unless a probe is pending. Without activity within [`PROBE_TIME`], the peer is silent.
    pub(in crate::engine) fn send_probe_ping(&mut self, now: Now, out: &mut Vec<u8>) {
        if !self.is_probed {
            encode_ping(out, b"");
            self.is_probed = true;
            self.pinged_at = now;
            self.is_staggered = false;
        }
    }

    /// Sends a ping or reports the idle timeout, if either is due. Idle time does not count while the connection is not
    /// being `read`, or before `awake_since`. After a stall of the core, the peer is therefore pinged at once and gets
    /// its full timeout.
    pub(in crate::engine) fn on_deadline(
        &mut self,
        now: Now,
        awake_since: Now,
        read: bool,
        out: &mut Vec<u8>,
    ) -> LivenessResult {
        if !read {
            self.active_at = now;
            self.is_probed = false;
        }

        let active_at = self.active_at.max(awake_since);
        let is_ping_due = self.next_ping_at().is_due(now);
        let is_idle = match self.rules.liveness {
            Liveness::Silence { silence_max, .. } => active_at.after(silence_max).is_due(now),
            Liveness::Ticks { silence_max, .. } => is_ping_due && active_at.after(silence_max).0 < now.0,
        };
        if is_idle && !self.tolerates_silence {
            return LivenessResult::TooLong;
        }

        let has_missed_probe = self.probe_deadline(awake_since).is_some_and(|due| due.is_due(now));
        self.is_probed &= !has_missed_probe;
        self.is_silent |= is_idle || has_missed_probe;

        if is_ping_due {
            encode_ping(out, b"");
            let due = Now(self.next_ping_at().0);
            (self.pinged_at, self.is_staggered) = match self.rules.liveness {
                // After a pause of the process, all pings are sent together, so they must be staggered again.
                Liveness::Silence { .. } => (now, !due.after(STANDSTILL_MIN).is_due(now)),
                Liveness::Ticks { every, .. } => (latest_tick_at_or_before(due, every, now), true),
            };
        }

        let next = self.next_liveness_check(awake_since);
        if is_ping_due { LivenessResult::Ping(next) } else { LivenessResult::Until(next) }
    }

    /// Returns the time of the next liveness check.
    pub(in crate::engine) fn next_liveness_check(&self, awake_since: Now) -> Deadline {
        let next = match self.rules.liveness {
            Liveness::Silence { silence_max, .. } if !(self.is_silent && self.tolerates_silence) => {
                self.next_ping_at().min(self.active_at.max(awake_since).after(silence_max))
            }
            Liveness::Silence { .. } | Liveness::Ticks { .. } => self.next_ping_at(),
        };
        self.probe_deadline(awake_since).map_or(next, |due| due.min(next))
    }

    fn probe_deadline(&self, awake_since: Now) -> Option<Deadline> {
        self.is_probed.then(|| self.pinged_at.max(awake_since).after(PROBE_TIME))
    }

    fn next_ping_at(&self) -> Deadline {
        match self.rules.liveness {
            Liveness::Silence { ping_after, .. } => {
                let got_only_pong = self.is_staggered && !self.pinged_at.after(PONG_TIME).is_due(self.active_at);
                let wait = if got_only_pong { ping_after } else { self.stagger.shorten_interval(ping_after) };
                self.active_at.max(self.pinged_at).after(wait)
            }
            Liveness::Ticks { every, .. } if self.is_staggered => self.pinged_at.after(every),
            Liveness::Ticks { every, .. } => self.pinged_at.after(self.stagger.shorten_interval(every)),
        }
    }
}

/// Returns the latest tick at or before `now`, counting from `from`. A late core skips the ticks that it missed.
fn latest_tick_at_or_before(from: Now, every: Duration, now: Now) -> Now {
    let every_ms = whole_ms(every).max(1);
    Now(now.0 - now.0.saturating_sub(from.0) % every_ms)
}
