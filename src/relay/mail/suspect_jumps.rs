//! Tells a cluster's owners which jumps in a session's positions may hide lost events.
//!
//! Suppose that `seq` 1, 3, 2 and 4 arrive, and NATS loses 3 before this relay reads it. Memory has 2 and 4, just as if
//! the publisher had skipped 3. So in a session that is known to have lost a record, a jump is *suspect*, and a
//! resume that crosses it gets a gap notice. Memory still serves that resume, because it may have more than NATS.
//!
//! A lost end of the stream makes all earlier positions suspect (`replay/unvouched_position.rs`).

#![cfg_attr(not(feature = "cluster"), allow(dead_code, reason = "only the cluster thread records jumps"))]

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{PoisonError, RwLock};

use crate::relay::event::Position;

/// Limits the table. A further session's jumps get no notice.
const SESSIONS_MAX: usize = 16 << 10;

#[derive(Debug, Default)]
pub(crate) struct SuspectJumps {
    /// The highest position that a jump may hide, by session.
    ///
    /// An entry outlasts the stream's retention, as the buffered events can. The next gap in the feed removes both.
    sessions: RwLock<HashMap<Box<str>, Position>>,
    last_unvouched_arrival: AtomicU64,
}

impl SuspectJumps {
    /// Makes a session's jumps suspect up to at least `highest`.
    pub(crate) fn raise(&self, session: &str, highest: Position) {
        let mut sessions = self.sessions.write().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = sessions.get_mut(session) {
            *known = highest.max(*known);
        } else if sessions.len() < SESSIONS_MAX {
            sessions.insert(session.into(), highest);
        }
    }

    pub(crate) fn remove(&self, session: &str) {
        self.sessions.write().unwrap_or_else(PoisonError::into_inner).remove(session);
    }

    pub(crate) fn clear(&self) {
        self.sessions.write().unwrap_or_else(PoisonError::into_inner).clear();
    }

    pub(crate) fn highest_position(&self, session: &str) -> Option<Position> {
        self.sessions.read().unwrap_or_else(PoisonError::into_inner).get(session).copied()
    }

    pub(crate) fn set_last_unvouched_arrival(&self, arrival: u64) {
        self.last_unvouched_arrival.store(arrival, Ordering::Release);
    }

    pub(crate) fn last_unvouched_arrival(&self) -> u64 {
        self.last_unvouched_arrival.load(Ordering::Acquire)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_table_takes_no_new_session_and_never_lowers_a_position() {
        let position = |seq| Position { epoch: 0, seq };
        let jumps = SuspectJumps::default();
        for number in 0..=SESSIONS_MAX {
            jumps.raise(&number.to_string(), position(5));
        }
        jumps.raise("0", position(7));
        jumps.raise("0", position(6));

        assert_eq!(jumps.highest_position("0"), Some(position(7)));
        assert_eq!(jumps.highest_position(&SESSIONS_MAX.to_string()), None);
    }
}
