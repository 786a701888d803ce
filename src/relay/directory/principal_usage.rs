//! Charges a directory's sessions to their principals, and finds each principal's next session to evict.

use std::ops::Range;
use std::sync::Arc;

use super::{Directory, SessionId, session_in_slot, session_overhead_bytes};
use crate::ops::principals::{PrincipalTable, PrincipalUsage, SessionGroup};
use crate::relay::directory::principal_sessions::PrincipalSessions;
use crate::relay::event::Event;

impl Directory {
    /// Begins to record each session's principal in `table`, as core number `core` of `cores`.
    pub(crate) fn track_principals(&mut self, table: &Arc<PrincipalTable>, core: usize, cores: usize) {
        if self.holdings.is_none() {
            self.holdings = Some(Box::new(PrincipalSessions::new(Arc::clone(table), core, cores)));
            self.charged_from = self.generation + 1;
            let oldest_first: Vec<_> = self.session_ids_oldest_first().collect();
            oldest_first.into_iter().for_each(|(_, id)| self.update_principal_usage(id, None, None));
        }
    }

    /// Stops recording principals, unless the directory already has sessions.
    pub(crate) fn stop_tracking_principals(&mut self) {
        if self.names.is_empty() {
            self.holdings = None;
            self.charged_from = u64::MAX;
        }
    }

    /// Updates what a session's principal holds. Call this after a write, with the scoped principal that published,
    /// and the event unless it is a duplicate.
    #[inline]
    pub(crate) fn update_principal_usage(
        &mut self,
        id: SessionId,
        publisher: Option<&Arc<PrincipalUsage>>,
        event: Option<&Event<'_>>,
    ) {
        if let Some(holdings) = &mut self.holdings
            && let Some(session) = session_in_slot(&mut self.slots, id)
        {
            let bytes = session_overhead_bytes(&session.name) + session.buffer.held_bytes();
            holdings.update_session_usage(id.slot, &session.name, bytes, publisher, event, &self.recency);
        }
    }

    pub(crate) fn tracks_principals(&self) -> bool {
        self.holdings.is_some()
    }

    /// Sets the time that later writes and [`Directory::check_abandoned`] use. Zero means unknown.
    pub(crate) fn set_clock(&mut self, unix_ms: u64) {
        if let Some(holdings) = &mut self.holdings {
            holdings.set_clock(u32::try_from(unix_ms / 1000).unwrap_or(u32::MAX));
        }
    }

    /// Marks each session in `slots` as abandoned or not. `is_abandoned` gets its name and the seconds since its last
    /// event. Returns whether more slots follow.
    pub(crate) fn check_abandoned(&mut self, slots: Range<u32>, is_abandoned: impl Fn(&str, u32) -> bool) -> bool {
        let Some(holdings) = &mut self.holdings else { return false };

        for slot in slots {
            match self.slots.get(slot as usize) {
                Some(Some(session)) => {
                    holdings.check_abandoned(slot, &self.recency, |seconds| is_abandoned(&session.name, seconds))
                }
                Some(None) => {}
                None => return false,
            }
        }
        true
    }

    /// Stops treating a session as abandoned, because an agent claims it again.
    pub(crate) fn clear_abandoned(&mut self, name: &str) {
        if let (Some(id), Some(holdings)) = (self.session(name), &mut self.holdings) {
            holdings.check_abandoned(id.slot, &self.recency, |_| false);
        }
    }

    /// Returns the principal of a session that is held, if principals are recorded.
    pub(crate) fn session_principal(&self, id: SessionId) -> Option<&Arc<PrincipalUsage>> {
        Some(&self.holdings.as_ref()?.group(id.slot)?.principal)
    }

    /// Returns the tick and id of a group's least recently written session other than `except`.
    pub(crate) fn oldest_session_of_group(
        &self,
        group: &SessionGroup,
        except: Option<SessionId>,
    ) -> Option<(u64, SessionId)> {
        let (tick, slot) =
            self.holdings.as_ref()?.oldest_session_of_group(group.key(), except.map(|id| id.slot), &self.recency)?;
        Some((tick, self.session_id_for_slot(slot)))
    }

    /// Returns the session with this tick, if it is the least recently written of all, of its group or of its
    /// stage.
    pub(crate) fn eviction_candidate_with_tick(&self, tick: u64) -> Option<SessionId> {
        let oldest = self.oldest().filter(|(oldest, _)| *oldest == tick).map(|(_, id)| id);
        oldest.or_else(|| Some(self.session_id_for_slot(self.holdings.as_ref()?.eviction_candidate_with_tick(tick)?)))
    }
}
