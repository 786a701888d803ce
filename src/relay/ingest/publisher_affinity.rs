//! Remembers the session of each HTTP publisher's first single event, for `relay/session_affinity.rs`.

use crate::engine::service::ConnId;
use crate::protocol::conn_map::ConnMap;
use crate::protocol::core_ownership::{Owners, SessionHome};
use crate::relay::event::Event;

/// Each publisher's home, or `None` once that has been taken. A closed connection's entry stays until its slot is
/// reused.
#[derive(Debug, Default)]
pub(super) struct PublisherAffinity(ConnMap<Option<SessionHome>>);

impl PublisherAffinity {
    /// Records a POST's only event, if it is the connection's first one with a session.
    #[inline]
    pub(super) fn record_first_session(&mut self, owners: &Owners, conn: ConnId, event: &Event<'_>) {
        if owners.cores() > 1
            && self.0.get(conn).is_none()
            && let Some(session) = event.session()
        {
            self.0.insert(conn, Some(owners.owner_and_short_key(session)));
        }
    }

    /// Returns a publisher's home, but only once.
    #[inline]
    pub(super) fn take_home_core(&mut self, conn: ConnId) -> Option<SessionHome> {
        self.0.get_mut(conn)?.take()
    }
}
