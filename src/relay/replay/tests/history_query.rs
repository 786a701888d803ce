//! Builds the `/history` queries of the tests.

use super::parse_grants;
use crate::relay::event::Capture;
use crate::relay::mail::history::{EventListing, HistoryItems, HistoryQuery, HistoryTarget, SessionListing};
use crate::relay::replay::event_store::ANY_TIME;

#[derive(Debug, Clone, Copy)]
pub(super) struct Query {
    /// The session whose events are listed, or `None` for a list of sessions.
    pub(super) session: Option<&'static str>,
    pub(super) limit: usize,
    pub(super) bytes_max: usize,
    /// The first and the last wanted `time`, in seconds.
    pub(super) seconds: Option<(i64, i64)>,
    pub(super) publish_grants: Option<&'static str>,
}

impl Query {
    pub(super) fn sessions(limit: usize) -> Self {
        Self { session: None, limit, bytes_max: usize::MAX, seconds: None, publish_grants: None }
    }

    /// Returns a query for the events of the session `a`.
    pub(super) fn events(limit: usize) -> Self {
        Self { session: Some("a"), ..Self::sessions(limit) }
    }

    pub(super) fn build(self) -> HistoryQuery {
        let target = match self.session {
            None => HistoryTarget::Sessions(SessionListing { before: Some(u64::MAX), ..SessionListing::default() }),
            Some(session) => HistoryTarget::Events(EventListing {
                session: session.into(),
                publish: self.publish_grants.map(parse_grants),
                ..EventListing::default()
            }),
        };
        HistoryQuery {
            ceiling: Capture::Full,
            limit: self.limit,
            bytes_max: self.bytes_max,
            target,
            until: None,
            cached_after: None,
            times: self.seconds.map_or(ANY_TIME, |(first, last)| first * 1000..=last * 1000),
            found: HistoryItems::default(),
        }
    }
}
