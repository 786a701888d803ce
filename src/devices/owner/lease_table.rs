//! Stores an account's leases: the phones' temporary subscriptions to sessions
//! (`docs/reference/protocol-devices.md` §5).
//!
//! A phone holds at most one lease, which its route records. A session keeps its authorization while it has an
//! unexpired lease. After that, its next lease gets a new authorization. Leases expire without a notification.

use std::collections::BTreeMap;

use crate::base::time::{Deadline, Now};
use crate::store::accounts::ids::DeviceId;

use super::super::update_queue::QueuedByteCounter;

/// When a lease expires.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LeaseEnd {
    /// Monotonic time.
    pub at: Deadline,
    /// Milliseconds since 1970, for clients.
    pub(crate) epoch_ms: u64,
}

#[derive(Debug)]
struct SessionLeases {
    authorization: Box<str>,
    by_phone: BTreeMap<DeviceId, LeaseEnd>,
}

/// The combined state of a session's leases.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LeaseState {
    /// The id that updates must include.
    pub(crate) authorization: Box<str>,
    /// When the last lease expires, if any is active.
    pub(crate) until: Option<LeaseEnd>,
}

/// An account's leases, by desktop and session.
#[derive(Debug, Default)]
pub(crate) struct LeaseTable(BTreeMap<DeviceId, BTreeMap<Box<str>, SessionLeases>>, QueuedByteCounter);

impl SessionLeases {
    fn active_leases(&self, now: Now) -> impl Iterator<Item = (DeviceId, LeaseEnd)> {
        self.by_phone.iter().map(|(phone, until)| (*phone, *until)).filter(move |(_, until)| !until.at.is_due(now))
    }

    fn state(&self, now: Now) -> LeaseState {
        let until = self.active_leases(now).map(|(_, until)| until).max();
        LeaseState { authorization: self.authorization.clone(), until }
    }
}

impl LeaseTable {
    /// Returns the counter of the update bytes that are queued under this account's leases.
    pub(super) const fn queued_update_bytes(&self) -> &QueuedByteCounter {
        &self.1
    }

    /// Grants or renews a lease. A session without an active lease gets a new authorization.
    pub(crate) fn grant(
        &mut self,
        desktop: DeviceId,
        session: &str,
        (phone, until): (DeviceId, LeaseEnd),
        now: Now,
        authorization: impl FnOnce() -> Box<str>,
    ) -> LeaseState {
        let sessions = self.0.entry(desktop).or_default();
        sessions.retain(|_, leases| leases.active_leases(now).next().is_some());
        let new = || SessionLeases { authorization: authorization(), by_phone: BTreeMap::new() };
        let leases = sessions.entry(session.into()).or_insert_with(new);
        leases.by_phone.insert(phone, until);
        leases.state(now)
    }

    /// Ends a lease. Returns the session's new state, or `None` if the lease was not active.
    pub(crate) fn end(&mut self, desktop: DeviceId, session: &str, phone: DeviceId, now: Now) -> Option<LeaseState> {
        let sessions = self.0.get_mut(&desktop)?;
        let leases = sessions.get_mut(session)?;
        let was_alive = leases.by_phone.remove(&phone).is_some_and(|until| !until.at.is_due(now));
        let state = leases.state(now);
        if state.until.is_none() {
            sessions.remove(session);
        }
        if sessions.is_empty() {
            self.0.remove(&desktop);
        }
        was_alive.then_some(state)
    }

    /// Returns whether a phone has an active lease on a session.
    #[must_use]
    pub(crate) fn has_active_lease(&self, desktop: DeviceId, session: &str, phone: DeviceId, now: Now) -> bool {
        let leases = self.0.get(&desktop).and_then(|sessions| sessions.get(session));
        leases.is_some_and(|leases| leases.active_leases(now).any(|(holder, _)| holder == phone))
    }

    /// Returns a desktop's sessions with active leases.
    pub(crate) fn leased_sessions(&self, desktop: DeviceId, now: Now) -> impl Iterator<Item = (&str, LeaseState)> {
        let sessions = self.0.get(&desktop).into_iter().flatten();
        sessions
            .map(move |(session, leases)| (&**session, leases.state(now)))
            .filter(|(_, state)| state.until.is_some())
    }

    /// Returns the phones with an active lease on a session, if `authorization` is current.
    pub(crate) fn subscribed_phones(
        &self,
        desktop: DeviceId,
        session: &str,
        authorization: &str,
        now: Now,
    ) -> impl Iterator<Item = DeviceId> {
        let leases = self.0.get(&desktop).and_then(|sessions| sessions.get(session));
        let current = leases.filter(|leases| *leases.authorization == *authorization);
        current.into_iter().flat_map(move |leases| leases.active_leases(now)).map(|(phone, _)| phone)
    }

    /// Returns whether there are no leases, not even expired ones.
    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    const DESKTOP: DeviceId = DeviceId(Uuid::nil());

    fn lease_ending_at(at: u64) -> LeaseEnd {
        LeaseEnd { at: Deadline(at), epoch_ms: at }
    }

    fn phone_id(number: u128) -> DeviceId {
        DeviceId(Uuid::from_u128(number))
    }

    #[test]
    fn a_session_keeps_its_authorization_while_it_has_a_lease() {
        let mut table = LeaseTable::default();
        let mut issued = 0;
        let mut grant = |table: &mut LeaseTable, number, at: u64| {
            let until = lease_ending_at(at + 60);
            let state = table.grant(DESKTOP, "s", (phone_id(number), until), Now(at), || {
                issued += 1;
                issued.to_string().into()
            });
            (state.authorization.parse::<u64>().unwrap(), state.until.unwrap().epoch_ms)
        };

        assert_eq!(grant(&mut table, 1, 0), (1, 60));
        assert_eq!(grant(&mut table, 2, 30), (1, 90));
        assert_eq!(grant(&mut table, 1, 31), (1, 91));

        let left = table.end(DESKTOP, "s", phone_id(1), Now(40)).unwrap();
        assert_eq!(left, LeaseState { authorization: "1".into(), until: Some(lease_ending_at(90)) });
        let shows = |table: &LeaseTable, authorization: &str, at| {
            table.subscribed_phones(DESKTOP, "s", authorization, Now(at)).collect::<Vec<_>>()
        };
        assert_eq!((shows(&table, "1", 89), shows(&table, "2", 89)), (vec![phone_id(2)], vec![]));
        assert_eq!((shows(&table, "1", 90), table.leased_sessions(DESKTOP, Now(90)).count()), (vec![], 0));

        assert_eq!(grant(&mut table, 2, 90), (2, 150), "a grant after the expiry should start a new lease");
        assert_eq!(table.end(DESKTOP, "s", phone_id(2), Now(150)), None, "the lease has already expired");
        assert!(table.is_empty());
    }
}
