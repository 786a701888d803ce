//! Keeps a relay that a move did not wait for from confirming events of the moved key.
//!
//! A move waits for every member (`cluster/members.rs`). A relay is no member until its first record is in the stream,
//! or after the others have declared it gone. It confirms an event only after the event's record has come back, and by
//! then it has read the heartbeats of the time that it missed. If those show a move, and any other has a different map,
//! the relay refuses all clients until the maps agree.

use super::ClusterNode;
use crate::cluster::members::MemberTable;
use crate::ops::cells::Cell;

/// Whether the other relays wait for this one before they report a map as settled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MapStanding {
    /// None of its records has come back yet.
    Starting,
    /// It was declared gone, or has missed records, and none of its own has come back since.
    Returning {
        may_have_missed_move: bool,
    },
    /// It may have missed a move, and has not applied the others' map.
    Outdated,
    Member,
}

impl MapStanding {
    /// Records that this relay is no member. `is_key_leaving` is true if a move may be in progress.
    pub(super) fn on_absence(&mut self, is_key_leaving: bool) {
        if *self == Self::Member {
            *self = Self::Returning { may_have_missed_move: false };
        }
        self.on_move_seen_if(is_key_leaving);
    }

    /// Remembers a move, which may have ended by the time this relay returns.
    pub(super) fn on_move_seen_if(&mut self, is_key_leaving: bool) {
        if let Self::Returning { may_have_missed_move } = self {
            *may_have_missed_move |= is_key_leaving;
        }
    }

    /// Returns the standing after one of this relay's records has come back. `local` is its instance id.
    fn after_own_record(self, cell: Option<&Cell>, members: &MemberTable, local: u64) -> Self {
        let others = || members.maps_of_other_serving_members(local);
        let may_have_missed_move = match self {
            Self::Starting => others().any(|map| map.has_leaving_key),
            Self::Returning { may_have_missed_move } => may_have_missed_move,
            Self::Outdated => true,
            Self::Member => false,
        };
        // Until a running relay has settled, it can have events in flight that only its previous map admitted.
        let applied = cell.filter(|cell| self == Self::Starting || cell.is_settled()).map(|cell| cell.fingerprint);
        // One that agrees is not enough, because it may be returning too and not know that yet.
        let agrees = others().all(|map| Some(map.fingerprint) == applied);
        if may_have_missed_move && !agrees { Self::Outdated } else { Self::Member }
    }
}

impl ClusterNode {
    /// Decides this relay's standing when one of its records has come back, before that record confirms anything.
    pub(super) async fn update_map_standing(&mut self) {
        let (before, local) = (self.membership.map_standing(), self.context.instance);
        if before == MapStanding::Member {
            return;
        }
        if before == MapStanding::Starting && self.view.members.is_key_leaving() {
            // The map is known only once the cores run.
            self.cores.wait_until_cores_applied_all().await;
        }

        let cell = self.context.shared.counts.cell_status.cell();
        let standing = before.after_own_record(cell.as_deref(), &self.view.members, local);
        *self.membership.map_standing_mut() = standing;

        let is_outdated = standing == MapStanding::Outdated;
        if is_outdated != (before == MapStanding::Outdated) {
            // The cores fail their waiting requests and close their connections.
            self.health.set_map_outdated(is_outdated);
            self.health.check(&self.writer, &self.view, &self.cores);
            self.cores.wait_until_cores_applied_all().await;
        }
    }
}
