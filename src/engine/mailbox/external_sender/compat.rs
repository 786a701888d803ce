//! Released functions that only other programs call.

use super::Poster;
use crate::engine::service::{Admits, CoreId, Group, Mail};

impl<M: Mail> Poster<M> {
    /// Sends a message to a core's ingest lane. Check [`Poster::ingest_admission`] first.
    pub fn send_ingest(&self, to: CoreId, mail: M) {
        self.send_on_lane(&self.ingest, &self.depths.ingest, to, mail);
    }

    /// Returns the group's backpressure level for a core's ingest lane. A core that has exited admits everything, so
    /// that no sender waits for it.
    #[must_use]
    pub fn ingest_admission(&self, to: CoreId, group: Group) -> Admits {
        match self.inboxes.get(usize::from(to.0)) {
            None => Admits::Nothing,
            Some(inbox) if inbox.has_ended() => Admits::Everything,
            Some(_) => self.depths.ingest.backpressure_level(to, group),
        }
    }
}
