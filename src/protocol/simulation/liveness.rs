//! Simulates the engine's detection of peers that have stopped responding (`engine/connection/websocket/liveness.rs`).
//!
//! A simulated peer answers every ping at once, until the test driver calls `SimEngine::freeze_peer`. Pings and pongs
//! do not appear among a socket's bytes.

use crate::base::time::{Deadline, Now};
use crate::engine::service::Liveness;
use crate::limits::{PEER_SILENCE_MAX, PROBE_TIME};

/// What the engine must do about a frozen peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SilenceAction {
    /// Call `on_alarm`.
    Report,
    Disconnect,
}

/// The liveness of one connection's peer.
#[derive(Debug, Default)]
pub(super) struct PeerLiveness {
    /// A WebSocket's timeouts.
    pub(super) rules: Option<Liveness>,
    pub(super) tolerates_silence: bool,
    pub(super) tolerates_stalls: bool,
    /// The last activity of a frozen peer.
    frozen_since: Option<Now>,
    /// When the pending probe fails.
    probe_deadline: Option<Deadline>,
    /// When the silence was last reported. `None` while the peer does not count as silent.
    reported_at: Option<Now>,
}

impl PeerLiveness {
    pub(super) fn freeze(&mut self, now: Now) {
        self.frozen_since.get_or_insert(now);
    }

    /// Records that the peer is active. Returns whether that ends a reported silence.
    pub(super) fn on_activity(&mut self) -> bool {
        self.frozen_since = None;
        self.probe_deadline = None;
        self.reported_at.take().is_some()
    }

    /// Restarts the timeouts, which do not run while the protocol has paused the connection.
    pub(super) fn on_paused(&mut self, now: Now) {
        self.frozen_since = self.frozen_since.and(Some(now));
        self.probe_deadline = None;
    }

    pub(super) fn probe(&mut self, now: Now) {
        if self.frozen_since.is_some() {
            self.probe_deadline.get_or_insert(now.after(PROBE_TIME));
        }
    }

    pub(super) const fn is_silent(&self) -> bool {
        self.reported_at.is_some()
    }

    /// Returns the next action and its time. `is_stalled` means that an SSE stream cannot send its queued bytes.
    pub(super) fn next_action(&self, is_stalled: bool) -> Option<(Deadline, SilenceAction)> {
        let since = self.frozen_since?;
        let Some(
            Liveness::Silence { ping_after: interval, silence_max } | Liveness::Ticks { every: interval, silence_max },
        ) = self.rules
        else {
            return (is_stalled && !self.tolerates_stalls)
                .then(|| (since.after(PEER_SILENCE_MAX), SilenceAction::Disconnect));
        };

        let timeout = since.after(silence_max);
        let report = self.reported_at.map_or(timeout, |at| at.after(interval));
        let report = self.probe_deadline.map_or(report, |deadline| deadline.min(report));
        Some(if timeout <= report && !self.tolerates_silence {
            (timeout, SilenceAction::Disconnect)
        } else {
            (report, SilenceAction::Report)
        })
    }

    pub(super) fn on_reported(&mut self, now: Now) {
        self.probe_deadline.take_if(|deadline| deadline.is_due(now));
        self.reported_at = Some(now);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn frozen_websocket() -> PeerLiveness {
        let rules = Liveness::Silence { ping_after: Duration::from_secs(30), silence_max: Duration::from_secs(75) };
        PeerLiveness { rules: Some(rules), frozen_since: Some(Now(0)), ..PeerLiveness::default() }
    }

    #[test]
    fn tolerated_silence_is_reported_at_each_ping_until_the_peer_is_active() {
        let mut peer = PeerLiveness { tolerates_silence: true, ..frozen_websocket() };
        assert_eq!(peer.next_action(false), Some((Deadline(75_000), SilenceAction::Report)));

        peer.on_reported(Now(75_000));
        assert_eq!(peer.next_action(false), Some((Deadline(105_000), SilenceAction::Report)));

        assert!(peer.is_silent() && peer.on_activity());
        assert_eq!((peer.is_silent(), peer.next_action(false)), (false, None));
    }

    #[test]
    fn missed_probe_is_reported_before_the_idle_timeout_disconnects() {
        let mut peer = frozen_websocket();
        peer.probe(Now(50_000));
        assert_eq!(peer.next_action(false), Some((Now(50_000).after(PROBE_TIME), SilenceAction::Report)));

        peer.on_reported(Now(60_000));
        assert_eq!(peer.next_action(false), Some((Deadline(75_000), SilenceAction::Disconnect)));
    }

    #[test]
    fn stalled_stream_is_disconnected_unless_stalls_are_tolerated() {
        let mut peer = PeerLiveness::default();
        peer.freeze(Now(0));
        assert_eq!(peer.next_action(false), None);
        assert_eq!(peer.next_action(true), Some((Now(0).after(PEER_SILENCE_MAX), SilenceAction::Disconnect)));

        peer.tolerates_stalls = true;
        assert_eq!(peer.next_action(true), None);
    }
}
