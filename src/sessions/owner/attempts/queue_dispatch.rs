//! Sends the deliveries of work queues (`pending/queue.rs`) to live streams (protocol §5).

use crate::protocol::moment::Moment;
use crate::sessions::event::SessionEvent;
use crate::sessions::mail::SessionRef;
use crate::sessions::owner::log_lookup::{self, LogRead};
use crate::sessions::owner::matching::subject;
use crate::sessions::owner::routing::cost;
use crate::sessions::owner::session_table::session::OpenSession;
use crate::sessions::owner::state::OwnerState;
use crate::sessions::pending::scheduler::FleetHealth;

/// Small deliveries that one call may send.
const DELIVERIES_PER_CALL: usize = 64;
/// Once the scheduler has examined this many workers and buckets, further deliveries wait for the next iteration.
pub(crate) const EXAMINED_PER_ITERATION: usize = 16 << 10;

/// Sends queued deliveries while the session has a live stream and its queues have capacity.
pub(crate) fn send_queued_deliveries(state: &mut OwnerState, at: Moment, of: SessionRef) {
    let Some(before) = state.table.get(of).map(|session| session.deliveries.examined()) else { return };
    let health = FleetHealth::default();
    let mut spent = 0;
    while spent < DELIVERIES_PER_CALL
        && let Some(session) = state.table.get_mut(of)
        && session.deliveries.examined_since(before) < EXAMINED_PER_ITERATION
        && let Some((from, key, worker)) = session.next_queued_delivery(&health, at.now)
        && from.is_due(at.now)
    {
        spent += 1;
        match log_lookup::read_event(state, at, of, key.sequence) {
            LogRead::Loading => return,
            LogRead::Missing => log_lookup::drop_deliveries_of_lost_event(state, of, key.sequence),
            LogRead::Available(logged) => {
                if state.table.pause_streams_if_window_full(of, logged.event.json().len()) {
                    return;
                }
                let Some(session) = state.table.get_mut(of) else { return };
                session.deliveries.prepare_delivery_for_sending(key, at.now);
                session.last_traffic = at.now;
                spent += cost(&logged.event) - 1;
                super::send_attempt(state, at, of, key, &logged, worker);
            }
        }
    }
}

/// Returns whether work queues alone deliver this tracked event, so that a stream must not read it from the log.
pub(crate) fn is_delivered_only_by_work_queues(session: &OpenSession, event: &SessionEvent) -> bool {
    let queues = session.deliveries.queues();
    if queues.is_empty() {
        return false;
    }
    let subject = subject(event);
    let tracked = session.subscriptions.iter().filter(|(_, one)| one.mode.is_tracked() && one.filter.matches(&subject));
    let has_named = || session.subscriptions.keys().any(|one| queues.options(*one).is_some_and(|queue| queue.is_named));
    tracked.map(|(number, _)| queues.options(*number).is_some()).reduce(|all, one| all && one).unwrap_or_else(has_named)
}
