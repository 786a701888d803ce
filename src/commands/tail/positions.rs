//! The last position of each session that `tail` follows.

use std::collections::{HashMap, HashSet};

use serde::{Deserialize, Serialize};

use crate::client::event_attributes::{EventPosition, SUBSTITUTE, session_key};

/// Maximum number of remembered sessions. At the limit, the least recently active half is forgotten.
const SESSIONS_MAX: usize = 10_000;

/// One entry of the positions file or of `from`.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SavedPosition {
    pub(super) session: String,
    #[serde(default)]
    epoch: u64,
    seq: u64,
}

impl SavedPosition {
    pub(super) fn position(&self) -> EventPosition {
        EventPosition { epoch: self.epoch, seq: self.seq }
    }
}

#[derive(Debug, Default)]
pub(super) struct FollowedSessions {
    /// Each session's highest position, and the value of `seen` at its latest event.
    positions: HashMap<String, (EventPosition, u64)>,
    seen: u64,
    /// How many positions to send in `from`, once the relay has refused a longer list.
    resumed_max: Option<usize>,
    /// The sessions that had an event since [`Self::take_changes`]. `None` before its first call and after an eviction.
    changed: Option<HashSet<String>>,
}

impl FollowedSessions {
    /// Records each of `positions`, in order.
    pub(super) fn advance_all(&mut self, positions: &[SavedPosition]) {
        for saved in positions {
            self.advance_position(&saved.session, saved.position());
        }
    }

    /// Records that `session` was followed up to `position`. Returns whether the session was unknown.
    pub(super) fn advance_position(&mut self, session: &str, position: EventPosition) -> bool {
        let session = &*session_key(session);
        self.seen += 1;
        if let Some(changed) = self.changed.as_mut().filter(|changed| !changed.contains(session)) {
            changed.insert(session.to_owned());
        }

        if let Some((highest, seen)) = self.positions.get_mut(session) {
            *highest = position.max(*highest);
            *seen = self.seen;
            return false;
        }
        if self.positions.len() >= SESSIONS_MAX {
            self.evict_older_half();
        }
        self.positions.insert(session.to_owned(), (position, self.seen));
        true
    }

    fn evict_older_half(&mut self) {
        let mut seen: Vec<u64> = self.positions.values().map(|(_, seen)| *seen).collect();
        let middle = seen.len() / 2;
        let (_, median, _) = seen.select_nth_unstable(middle);
        self.positions.retain(|_, (_, seen)| *seen >= *median);
        self.changed = None;
    }

    pub(super) fn count(&self) -> usize {
        self.positions.len()
    }

    /// Returns the session's highest position.
    pub(super) fn position(&self, session: &str) -> Option<EventPosition> {
        self.positions.get(&*session_key(session)).map(|(position, _)| *position)
    }

    /// Returns every position, the least recently active session first.
    pub(super) fn all_positions(&self) -> Vec<SavedPosition> {
        order_by_activity(self.positions.iter())
    }

    /// Returns the positions that have changed since the previous call, the least recently active session first.
    /// Returns `None` at the first call and after an eviction, when all positions must be saved.
    pub(super) fn take_changes(&mut self) -> Option<Vec<SavedPosition>> {
        let changed = self.changed.replace(HashSet::new())?;
        Some(order_by_activity(changed.iter().filter_map(|session| self.positions.get_key_value(session))))
    }

    /// Returns the positions to send in `from`: those of the most recently active sessions whose names can be sent.
    pub(super) fn resume_positions(&self) -> Vec<SavedPosition> {
        let mut all = self.all_positions();
        all.retain(|known| !known.session.is_empty() && !known.session.starts_with(SUBSTITUTE));
        all.split_off(all.len().saturating_sub(self.resumed_max.unwrap_or(usize::MAX)))
    }

    /// Halves the number of positions sent in `from`. Returns false if none was being sent.
    pub(super) fn halve_resume_positions(&mut self) -> bool {
        let count = self.resume_positions().len();
        self.resumed_max = Some(count / 2);
        count > 0
    }
}

fn order_by_activity<'a>(
    positions: impl Iterator<Item = (&'a String, &'a (EventPosition, u64))>,
) -> Vec<SavedPosition> {
    let mut all: Vec<_> = positions.collect();
    all.sort_unstable_by_key(|(_, (_, seen))| *seen);
    all.into_iter()
        .map(|(session, (position, _))| SavedPosition {
            session: session.clone(),
            epoch: position.epoch,
            seq: position.seq,
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recent_sessions_keep_their_highest_position() {
        let mut sessions = FollowedSessions::default();
        for seq in 0..=SESSIONS_MAX as u64 {
            sessions.advance_position(&format!("s{seq}"), EventPosition { epoch: 0, seq });
            sessions.advance_position("always", EventPosition { epoch: 1, seq: 7 - seq.min(7) });
        }
        assert!(sessions.count() <= SESSIONS_MAX);
        assert_eq!(sessions.position("always"), Some(EventPosition { epoch: 1, seq: 7 }));
        assert_eq!(sessions.position("s0"), None);
        assert!(sessions.position(&format!("s{SESSIONS_MAX}")).is_some());
    }
}
