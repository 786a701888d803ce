//! The sessions that one connection claims, for the roster, `/connections` and the claim limits (protocol §6.2).
//!
//! The owners keep the reverse mapping, from session to connections (`owner/claims.rs`).

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::base::aged_map::AgedMap;
use crate::base::memory_footprint;
use crate::engine::service::ConnId;

use crate::relay::mail::claim::Claimant;

/// Returns the bytes that a claim uses, on its connection's core and on the owner together.
fn claim_footprint(session: &str) -> usize {
    const FIXED: usize = AgedMap::<()>::ENTRY_BYTES
        + memory_footprint::collection_item_bytes::<(Arc<str>, ConnId)>()
        + memory_footprint::table_entry_bytes::<(Arc<str>, Vec<Claimant>)>()
        + memory_footprint::allocation_bytes(size_of::<Claimant>());
    FIXED + memory_footprint::arc_str_bytes(session.len())
}

#[derive(Debug, Default)]
pub(crate) struct ClaimedSessions {
    /// `None` without a claim, which keeps the many consumer-only connections small.
    claimed: Option<Box<ClaimedSet>>,
}

#[derive(Debug, Default)]
struct ClaimedSet {
    sessions: AgedMap<()>,
    /// The sessions that were restored and that the connection has not published to since.
    restored: BTreeSet<Arc<str>>,
    /// The sum of [`claim_footprint`] over all claims.
    bytes: usize,
}

impl ClaimedSessions {
    /// Claims `session`. Returns its name if the claim is new, or was only a restored one.
    pub(crate) fn claim(&mut self, session: &str) -> Option<Arc<str>> {
        let ClaimedSet { sessions, restored, bytes } = &mut **self.claimed.get_or_insert_default();
        if sessions.get(session).is_some() {
            return restored.take(session);
        }
        let name: Arc<str> = session.into();
        *bytes += claim_footprint(session);
        sessions.insert(Arc::clone(&name), ());
        Some(name)
    }

    /// Adds a restored claim, unless the session is already claimed or a limit would be exceeded.
    pub(super) fn restore(&mut self, session: &Arc<str>, max: usize, bytes_max: usize) -> bool {
        let is_refused =
            |claimed: &ClaimedSet| claimed.sessions.len() >= max || claimed.sessions.get(session).is_some();
        if self.claimed.as_deref().is_some_and(is_refused) || self.bytes() + claim_footprint(session) > bytes_max {
            return false;
        }
        let claimed = self.claimed.get_or_insert_default();
        claimed.bytes += claim_footprint(session);
        claimed.sessions.insert(Arc::clone(session), ());
        claimed.restored.insert(Arc::clone(session));
        true
    }

    /// Removes and returns the oldest claim if there are more than `max`, or if several claims exceed `bytes_max` bytes
    /// together.
    pub(crate) fn pop_oldest_over_limit(&mut self, max: usize, bytes_max: usize) -> Option<Arc<str>> {
        let ClaimedSet { sessions, bytes, .. } = &**self.claimed.as_ref()?;
        if sessions.len() <= max && (*bytes <= bytes_max || sessions.len() <= 1) { None } else { self.pop_oldest() }
    }

    pub(crate) fn pop_oldest(&mut self) -> Option<Arc<str>> {
        let oldest = self.claimed.as_mut()?.sessions.pop_oldest()?;
        self.release_claim_memory(&oldest);
        Some(oldest)
    }

    /// Ends the claim on `session`. Returns whether it existed.
    pub(crate) fn unclaim(&mut self, session: &str) -> bool {
        let stood = self.claimed.as_mut().is_some_and(|claimed| claimed.sessions.remove(session).is_some());
        if stood {
            self.release_claim_memory(session);
        }
        stood
    }

    fn release_claim_memory(&mut self, session: &str) {
        if let Some(claimed) = &mut self.claimed {
            claimed.bytes -= claim_footprint(session);
            claimed.restored.remove(session);
        }
        self.claimed.take_if(|claimed| claimed.sessions.is_empty());
    }

    pub(super) fn serial_of(&self, session: &str) -> Option<u64> {
        self.claimed.as_ref()?.sessions.age_of(session)
    }

    pub(super) fn is_claim_restored(&self, session: &str) -> bool {
        self.claimed.as_ref().is_some_and(|claimed| claimed.restored.contains(session))
    }

    #[must_use]
    pub(crate) fn is_empty(&self) -> bool {
        self.claimed.is_none()
    }

    #[must_use]
    pub(crate) fn bytes(&self) -> usize {
        self.claimed.as_ref().map_or(0, |claimed| claimed.bytes)
    }

    /// Returns the claims from the serial number `number` on, oldest first, each with its number. Numbers do not
    /// change.
    pub(crate) fn iter_from_serial(&self, number: u64) -> impl Iterator<Item = (u64, &str)> {
        self.claimed.iter().flat_map(move |claimed| claimed.sessions.iter_by_age_from(number))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn session_names(claimed: &ClaimedSessions) -> Vec<&str> {
        claimed.iter_from_serial(0).map(|(_, name)| name).collect()
    }

    #[test]
    fn the_oldest_claim_ends_above_the_count_limit() {
        let mut claimed = ClaimedSessions::default();
        for name in ["a", "b", "c"] {
            assert!(claimed.claim(name).is_some());
        }
        assert!(claimed.claim("a").is_none(), "an existing claim must not be renewed");
        assert_eq!(claimed.pop_oldest_over_limit(2, usize::MAX).as_deref(), Some("a"));
        assert_eq!(claimed.pop_oldest_over_limit(2, usize::MAX), None);
        assert!(claimed.unclaim("b"));
        assert!(claimed.claim("b").is_some());
        assert_eq!(session_names(&claimed), ["c", "b"]);
    }

    #[test]
    fn the_oldest_claims_end_above_the_byte_limit() {
        let mut claimed = ClaimedSessions::default();
        for name in ["oldest", "a", "b"] {
            claimed.claim(name);
        }
        let bytes_max = claimed.bytes();
        assert_eq!(claimed.pop_oldest_over_limit(100, bytes_max), None);
        claimed.claim("c");
        assert_eq!(claimed.pop_oldest_over_limit(100, bytes_max).as_deref(), Some("oldest"));
        assert_eq!(claimed.pop_oldest_over_limit(100, bytes_max), None);
        assert_eq!(session_names(&claimed), ["a", "b", "c"]);
        for _ in 0..2 {
            claimed.pop_oldest_over_limit(100, 0);
        }
        assert_eq!(
            (claimed.pop_oldest_over_limit(100, 0), session_names(&claimed)),
            (None, vec!["c"]),
            "the newest claim should remain"
        );
    }

    #[test]
    fn ended_claims_leave_no_memory() {
        let mut claimed = ClaimedSessions::default();
        for round in 0..1000 {
            claimed.claim(&format!("s{round}"));
            claimed.unclaim(&format!("s{round}"));
        }
        assert!(claimed.claimed.is_none());
        claimed.claim("one");
        claimed.claim("two");
        claimed.unclaim("one");
        assert_eq!(
            claimed.claimed.map(|claimed| (claimed.sessions.len(), claimed.bytes)),
            Some((1, claim_footprint("two")))
        );
    }
}
