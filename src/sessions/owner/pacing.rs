//! Runs the grants of the sessions that wait to send large events (`session_table/pacing.rs`), and derives the
//! backpressure that keeps more events from piling up behind them.
//!
//! Only the POSTs that would add to the held events get backpressure (`waiting_events.rs`). The wait does not count
//! toward the expiry of untracked events (`session_table/wait_clock.rs`).

use super::SessionOwner;
use super::attempts::timer_budget::DELIVERIES_PER_ITERATION;
use super::routing::live_streams;
use super::session_table::pacing::GrantMemory;
use crate::engine::service::Work;
use crate::protocol::moment::Moment;
use crate::sessions::mail::{Outbound, SessionRef};

/// No further grant begins in an iteration once its grants add up to this many bytes.
const BYTES_PER_ITERATION: usize = 1 << 20;

impl SessionOwner {
    /// Gives waiting sessions their grants, while there is capacity for their events.
    pub(super) fn run_output_grants(&mut self, at: Moment, sent: &mut Outbound) -> Work {
        self.state.table.release_output_claims();

        let mut total = 0;
        while let Some((of, bytes, memory)) = self.state.table.take_session_for_output_grant(at.now) {
            // New events and reads of the log get one grant each, so that neither can starve the other.
            self.state.table.begin_output_grant(of, bytes, memory, at.now);
            live_streams::send_committed_held_events(&mut self.state, at, of);
            if !self.is_draining {
                let table = &mut self.state.table;
                if !table.has_output_grant(of)
                    && (memory == GrantMemory::Window || table.claim_output(of, bytes, at.now))
                {
                    table.begin_output_grant(of, bytes, memory, at.now);
                }
                self.resume_waiting_streams(at, sent, of);
                self.run_due_deliveries_at_once(at, sent, of);
            }

            total += bytes;
            if total >= BYTES_PER_ITERATION {
                break;
            }
        }
        if total > 0 { Work::Left } else { Work::Idle }
    }

    /// Runs a session's timers ahead of those of other sessions, while it has its grant or its event is still cached.
    pub(super) fn run_due_deliveries_at_once(&mut self, at: Moment, sent: &mut Outbound, of: SessionRef) {
        let is_open = self.state.table.get(of).is_some_and(|session| !session.has_ended());
        if is_open && !self.is_draining {
            let mut left = DELIVERIES_PER_ITERATION;
            self.run_session_timers(at, sent, of, &mut left);
        }
    }

    /// Returns the bytes to count as unprocessed fan-out. They stop heavy publishers, but never acks or small events.
    pub(in crate::sessions) fn backpressure_bytes(&self) -> usize {
        if self.state.ledger.has_many_unwritten_copies() { self.backpressure_threshold_bytes() } else { 0 }
    }

    /// Reports the remaining capacity to all cores if the events that wait for output grants here require backpressure.
    pub(super) fn publish_spare_held_bytes(&self) {
        let held = self.state.table.held_bytes_awaiting_grants();
        let needs_backpressure = held >= self.backpressure_threshold_bytes();
        let spare = needs_backpressure.then(|| self.state.table.paced_held_bytes_max().saturating_sub(held));
        self.state.shared.waiting_events.set_spare_bytes(self.state.core, spare);
    }

    /// Returns the waiting bytes from which large POSTs are held: half a fan-out lane, which is 1 MiB by default.
    fn backpressure_threshold_bytes(&self) -> usize {
        self.state.shared.limits.fanout_bytes_max() / 2
    }

    /// Returns whether the events that wait for a grant have reached their memory limit. The owner then takes no
    /// messages until some are sent.
    pub(in crate::sessions) fn is_full_of_held_events(&self) -> bool {
        let bytes = self.state.table.held_bytes_awaiting_grants();
        bytes > 0 && bytes >= self.state.table.paced_held_bytes_max()
    }
}
