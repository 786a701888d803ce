//! The state that the owner's modules share. It has public fields so that its parts can be borrowed separately.

use std::sync::Arc;

use crate::engine::service::CoreId;
use crate::ops::metrics::CoreMetrics;
use crate::store::StoreHandle;

use super::ledger::Ledger;
use super::matching::{MatchedSubscription, Origin, Subscribers};
use super::session_table::SessionTable;
use crate::sessions::event::SessionEvent;
use crate::sessions::relay_events::Announcer;
use crate::sessions::shared::SessionsShared;

/// This many index lookups or filter checks are charged as one delivery. Each iteration may match one event twice, to
/// plan a batch, so a smaller number would repeat that work more often.
const MATCHING_STEPS_PER_DELIVERY: usize = 32;

/// The owner's state: sessions, subscription index, uncommitted changes and the relay's own queued events.
#[derive(Debug)]
pub(crate) struct OwnerState {
    /// This core.
    pub core: CoreId,
    /// The settings and counters of all cores.
    pub shared: Arc<SessionsShared>,
    /// This core's metrics.
    pub metrics: Arc<CoreMetrics>,
    /// The session table.
    pub table: SessionTable,
    /// The subscription index.
    pub subscribers: Subscribers,
    /// The uncommitted database changes.
    pub(crate) ledger: Ledger,
    /// Builds and queues the relay's own events.
    pub(crate) announcer: Announcer,
    /// The work done for the current message, measured in deliveries of small events.
    pub(crate) spent: usize,
}

impl OwnerState {
    /// Creates the state of a core without sessions.
    #[must_use]
    pub(crate) fn new(core: CoreId, shared: Arc<SessionsShared>, store: StoreHandle) -> Self {
        Self {
            core,
            metrics: shared.metrics.core(usize::from(core.0)),
            table: SessionTable::new(core, Arc::clone(&shared)),
            subscribers: Subscribers::new(core, Arc::clone(&shared)),
            ledger: Ledger::new(core, store),
            announcer: Announcer::new(core),
            spent: 0,
            shared,
        }
    }

    /// Counts an event that is not sent because it has expired. The protocol has no notice for that.
    pub(super) fn count_skipped_expired_event(&self) {
        self.shared.metrics.core(self.core.0.into()).session_expired_skipped.increment();
    }
}

/// Returns the subscriptions that match an event, sorted by session. Adds the work that found no match to `spent`.
pub(super) fn match_subscriptions(
    state: &mut OwnerState,
    event: &SessionEvent,
    origin: &Origin,
) -> Vec<MatchedSubscription> {
    let matched = state.subscribers.matching(&state.table, event, origin);
    state.spent += (state.subscribers.last_step_count() - matched.len()) / MATCHING_STEPS_PER_DELIVERY;
    matched
}
