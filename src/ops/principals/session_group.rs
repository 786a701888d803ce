//! The unit that the limits of the replay buffers compare: one principal's live sessions, or its other sessions.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use super::{BufferLimit, OldestSessions, PrincipalUsage};
use crate::limits::SessionKind;

/// One principal's sessions of one kind.
#[derive(Debug, Clone)]
pub(crate) struct SessionGroup {
    pub(crate) principal: Arc<PrincipalUsage>,
    pub(crate) kind: SessionKind,
}

impl SessionGroup {
    /// Returns the group in which `session` counts if `principal` holds it.
    pub(crate) fn for_session(principal: &Arc<PrincipalUsage>, session: &str) -> Self {
        Self { principal: Arc::clone(principal), kind: SessionKind::from_name(session) }
    }

    pub(crate) fn key(&self) -> u64 {
        self.kind.group_key(self.principal.name_hash())
    }

    pub(crate) fn oldest(&self) -> &OldestSessions {
        &self.principal.oldest[self.kind as usize]
    }

    /// Returns the group's sessions or bytes, without their weight.
    pub(super) fn held(&self, limit: BufferLimit) -> &AtomicU64 {
        &self.principal.held[limit as usize][self.kind as usize]
    }
}
