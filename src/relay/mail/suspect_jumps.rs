//! Tells a cluster's owners which jumps in a session's positions may hide lost events.
//!
//! Suppose that `seq` 1, 3, 2 and 4 arrive, and NATS loses 3 before this relay reads it. Memory has 2 and 4, just as if
//! the publisher had skipped 3. So in a session that is known to have lost a record, a jump is *suspect*, and a
//! resume that crosses it gets a gap notice. Memory still serves that resume, because it may have more than NATS.

#![cfg_attr(not(feature = "cluster"), allow(dead_code, reason = "only the cluster thread records jumps"))]

use std::collections::HashMap;
use std::sync::{PoisonError, RwLock};

use crate::relay::event::Position;

/// The highest position that a jump may hide, by session. `cluster/archive/lost_records.rs` limits the sessions.
///
/// An entry outlasts the stream's retention, as the buffered events can. The next gap in the feed removes both.
#[derive(Debug, Default)]
pub(crate) struct SuspectJumps(RwLock<HashMap<Box<str>, Position>>);

impl SuspectJumps {
    pub(crate) fn insert(&self, session: &str, highest: Position) {
        self.0.write().unwrap_or_else(PoisonError::into_inner).insert(session.into(), highest);
    }

    pub(crate) fn remove(&self, session: &str) {
        self.0.write().unwrap_or_else(PoisonError::into_inner).remove(session);
    }

    pub(crate) fn clear(&self) {
        self.0.write().unwrap_or_else(PoisonError::into_inner).clear();
    }

    pub(crate) fn highest_position(&self, session: &str) -> Option<Position> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).get(session).copied()
    }
}
