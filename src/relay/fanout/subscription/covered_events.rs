//! The events that a subscription delivers, which the other subscriptions on its WebSocket must not repeat.

use std::sync::Arc;

use crate::protocol::core_ownership::PerCoreNumbers;

use super::{Replay, SubscriptionStart};
use crate::relay::cursor::{CursorStart, ResumePoint};
use crate::relay::mail::read_progress::ResumePosition;

/// The events that a subscription delivers, which other subscriptions on its connection must not repeat.
#[derive(Debug)]
pub(crate) struct CoveredEvents {
    /// For each watched owner, the arrival number after which all matching events are delivered, by catch-up or live.
    /// Valid once the subscription is live on that owner.
    pub(in crate::relay::fanout) since: PerCoreNumbers,
    /// The earlier events that its replay reads.
    pub(crate) past: ReplayedEvents,
}

/// Which of the events buffered at registration a subscription's replay reads.
#[derive(Debug)]
pub(crate) enum ReplayedEvents {
    Nothing,
    Everything,
    /// The events after these positions, which are sorted by session, one for each.
    After(Box<[ResumePosition]>),
    /// The events that arrived after a cursor.
    Cursor(Arc<ResumePoint>),
}

impl ReplayedEvents {
    /// Returns the events that the replay of a subscription that begins at `from` reads.
    pub(in crate::relay::fanout) fn from_start(from: SubscriptionStart, replay: Option<&Replay>) -> Self {
        match from {
            SubscriptionStart::Now | SubscriptionStart::Cursor(CursorStart::Now) => Self::Nothing,
            // Only the owners know where the newest events begin, so another replay may repeat them.
            SubscriptionStart::Cursor(CursorStart::Last(_)) => Self::Nothing,
            SubscriptionStart::All => Self::Everything,
            SubscriptionStart::Positions(mut asked) => {
                asked.sort_unstable_by(|one, other| one.session.cmp(&other.session));
                Self::After(asked.into())
            }
            SubscriptionStart::Cursor(_) => {
                let point = replay.and_then(|replay| replay.cursors.as_ref()?.resume_point());
                point.map_or(Self::Everything, |point| Self::Cursor(Arc::clone(point)))
            }
        }
    }

    /// Returns the shared copy of a session's name, if a position in it was requested.
    #[must_use]
    pub(crate) fn shared_session_name(&self, session: &str) -> Option<&Arc<str>> {
        match self {
            Self::Nothing | Self::Everything | Self::Cursor(_) => None,
            Self::After(asked) => find_resume_position(asked, session).map(|asked| &asked.session),
        }
    }

    #[must_use]
    pub(crate) fn resume_position(&self, session: &str) -> Option<&ResumePosition> {
        match self {
            Self::Nothing | Self::Everything | Self::Cursor(_) => None,
            Self::After(asked) => find_resume_position(asked, session),
        }
    }
}

fn find_resume_position<'a>(asked: &'a [ResumePosition], session: &str) -> Option<&'a ResumePosition> {
    asked.binary_search_by(|asked| (*asked.session).cmp(session)).ok().and_then(|at| asked.get(at))
}
