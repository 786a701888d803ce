//! Selects the missed events from a replay of everything that the relay retains.
//!
//! A subscription replays only the sessions named in its `from`. The catch-up covers the others: sessions that began
//! while `tail` was disconnected, and sessions that do not fit into `from`.

use std::collections::HashMap;

use super::positions::FollowedSessions;
use crate::client::event_attributes::{EventAttributes, EventPosition, session_key};

/// The events of one session that were missed.
#[derive(Debug, Clone, Copy)]
enum MissedEvents {
    /// None, because the subscription resumes the session.
    None,
    After(EventPosition),
    All,
}

/// The state of one catch-up replay.
#[derive(Debug)]
pub(super) struct CatchUp {
    known: HashMap<String, MissedEvents>,
    includes_new_sessions: bool,
}

impl CatchUp {
    /// Plans a catch-up, or returns `None` if the subscription replays all that is needed.
    pub(super) fn plan_if_needed(sessions: &FollowedSessions, includes_new_sessions: bool) -> Option<Self> {
        let resumed = sessions.resume_positions();
        if !includes_new_sessions && resumed.len() == sessions.count() {
            return None;
        }
        let all = sessions.all_positions().into_iter().map(|known| {
            let position = known.position();
            (known.session, MissedEvents::After(position))
        });
        let resumed = resumed.into_iter().map(|known| (known.session, MissedEvents::None));
        Some(Self { known: all.chain(resumed).collect(), includes_new_sessions })
    }

    /// Returns whether the replay's next event was missed. A replay is ordered by position within each session.
    pub(super) fn was_event_missed(&mut self, event: &EventAttributes<'_>) -> bool {
        let Some(missed) = self.known.get_mut(&*session_key(&event.session)) else { return self.includes_new_sessions };
        match *missed {
            MissedEvents::After(last) if event.position >= Some(last) => {
                *missed = MissedEvents::All;
                event.position > Some(last)
            }
            MissedEvents::None | MissedEvents::After(_) => false,
            MissedEvents::All => true,
        }
    }
}
