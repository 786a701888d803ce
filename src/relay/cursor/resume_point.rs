//! Says how far the consumer of a resolved cursor has read each session.

use super::OwnerId;
use crate::engine::service::CoreId;
use crate::protocol::core_ownership::Owners;

/// The tag and the highest entry of a cursor whose tag is not known to be valid, and which precedes the records that
/// the cores have seen. Only the archive can tell whether it also precedes every retained record.
pub(crate) type UncheckedTag = (u16, u64);

/// A cursor in terms of this relay's arrival numbers.
#[derive(Debug)]
pub(crate) struct ResumePoint {
    /// The owners at the time when the cursor was made.
    pub(super) owners: Owners,
    pub(super) arrivals: Box<[u64]>,
    /// The lowest and the highest of `arrivals`.
    pub(super) range: (u64, u64),
    /// Whether `owners` are the current ones, so that all sessions of a core have the same entry.
    pub(super) has_same_owners: bool,
    pub(super) is_doubtful: bool,
    pub(super) unchecked: Option<UncheckedTag>,
}

impl ResumePoint {
    /// Returns the arrival number up to which the consumer has read a session that `owner` holds now.
    pub(crate) fn last_read_arrival(&self, owner: CoreId, session: &str) -> u64 {
        let owner = if self.has_same_owners { owner } else { self.owners.owner_of(session) };
        self.arrivals.get(usize::from(owner.0)).copied().unwrap_or(0)
    }

    /// Returns an owner's entry, if the cursor has one for it.
    pub(crate) fn arrival_for_owner(&self, (key, core): OwnerId) -> Option<u64> {
        if key != self.owners.hash_keys().0 {
            return None;
        }
        self.arrivals.get(usize::from(core)).copied()
    }

    /// Returns the lowest and the highest value of [`ResumePoint::last_read_arrival`] among the sessions of `owner`.
    pub(crate) fn last_read_arrival_range(&self, owner: CoreId) -> (u64, u64) {
        match self.arrivals.get(usize::from(owner.0)) {
            Some(own) if self.has_same_owners => (*own, *own),
            // Its sessions may have belonged to any of the cursor's owners.
            _ => self.range,
        }
    }

    /// Returns whether the cursor may cover events that were lost, and whose arrival numbers were used again.
    pub(crate) fn may_cover_lost_events(&self) -> bool {
        self.is_doubtful
    }

    pub(crate) fn unchecked_tag(&self) -> Option<UncheckedTag> {
        self.unchecked
    }
}
