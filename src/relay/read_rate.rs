//! Applies a client's read rate to its replays and to its pages of `/history` and `/questions` (protocol §9).
//!
//! The rate covers only events from before a request. Live delivery is not limited, and neither are the catch-ups that
//! stand in for it, or a client whose rate is below the publishers' would never become live.

use std::borrow::Cow;
use std::collections::{BTreeSet, HashSet};
use std::time::Duration;

use crate::base::time::{Deadline, Now};
use crate::engine::service::{ConnId, Response};
use crate::ops::principals::ReadLimit;
use crate::protocol::refusal::{HttpCode, Refusal};

/// A page counts at least its examined bytes divided by this, so that a filter that matches little is limited too.
const EXAMINED_BYTES_PER_BYTE: usize = 8;
/// A paused replay checks its rate at least this often, because a reload may have raised it.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Counts a page of `bytes`, for which a store has examined `examined` bytes.
pub(super) fn charge_page(limit: &ReadLimit, bytes: usize, examined: usize, now: Now) {
    limit.charge(bytes.max(examined / EXAMINED_BYTES_PER_BYTE), now);
}

/// Returns the 429 for a client that must not read a page yet.
pub(super) fn refusal_if_over_rate(limit: &ReadLimit, now: Now) -> Option<Response> {
    let seconds = limit.blocked_until(now)?.0.saturating_sub(now.0).div_ceil(1000).max(1);
    limit.count_limited();
    Some(Refusal::new(HttpCode::TooManyRequests, ReadLimit::DETAIL).response(vec![
        ("retry-after", Cow::Owned(seconds.to_string())),
        ("access-control-expose-headers", Cow::Borrowed("retry-after")),
    ]))
}

/// The connections of one core whose replays wait for their read rate. Some may have closed.
#[derive(Debug, Default)]
pub(super) struct PausedReplays {
    by_deadline: BTreeSet<(Deadline, ConnId)>,
    connections: HashSet<ConnId>,
}

impl PausedReplays {
    /// Returns whether a connection must not read a page yet. If so, [`PausedReplays::pop_due`] returns it later.
    pub(super) fn pause_if_over_rate(&mut self, conn: ConnId, limit: &ReadLimit, now: Now) -> bool {
        let Some(until) = limit.blocked_until(now) else { return false };
        if self.connections.insert(conn) {
            limit.count_limited();
            self.by_deadline.insert((until.clamp(now.after(Duration::from_millis(1)), now.after(PAUSE_MAX)), conn));
        }
        true
    }

    pub(super) fn next_deadline(&self) -> Option<Deadline> {
        self.by_deadline.first().map(|(deadline, _)| *deadline)
    }

    pub(super) fn pop_due(&mut self, now: Now) -> Option<ConnId> {
        self.next_deadline().filter(|deadline| deadline.is_due(now))?;
        let (_, conn) = self.by_deadline.pop_first()?;
        self.connections.remove(&conn);
        Some(conn)
    }
}
