//! State shared by a run's threads: counters, the publishing window and the first failure.
//!
//! With `--window`, publishers wait at a *gate* until `delivered` reaches `wanted`, and the consumer thread that
//! reaches it wakes them. Each side writes its own counter before it reads the other's, with `SeqCst`, so no wakeup is
//! lost.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use parking_lot::Mutex;

use super::crowd_state::CrowdState;
use super::event::session_name;
use super::event::trace_replay::TraceReplay;
use super::failure::Failure;
use super::restart::RestartState;

/// Maximum distinct problems listed in the report. Further ones are discarded.
const PROBLEMS_MAX: usize = 5;
/// The value of `wanted` while no publisher waits.
const NO_WAITER: u64 = u64::MAX;
/// The increment for one consumer in a session's counter. The lower 40 bits count the session's events.
const FOLLOWER: u64 = 1 << 40;

/// Returns a random id that distinguishes this run's events and accounts from those of other runs.
pub(crate) fn new_run_id() -> Result<u32, Failure> {
    getrandom::u32().map_err(|error| Failure::Local("generating a run id", std::io::Error::other(error.to_string())))
}

#[derive(Debug)]
pub(crate) struct RunState {
    /// The zero point of the run's timestamps.
    origin: Instant,
    /// The run's id.
    pub(crate) run: u32,
    /// The start of every session's name.
    pub(crate) session_prefix: String,
    /// Set if the run replays a trace.
    pub(crate) replay: Option<Arc<TraceReplay>>,
    /// Set if the run continues through restarts of the server.
    pub(crate) restart: OnceLock<RestartState>,
    /// Set if viewers join with the newest events.
    pub(crate) crowd: OnceLock<CrowdState>,
    /// Per session: events sent, plus [`FOLLOWER`] for each consumer that reads them. Both are in one word, so that a
    /// consumer that joins during the run learns exactly which events it must receive.
    sessions: Vec<AtomicU64>,
    /// Bytes that consumers have read from their sockets.
    pub(crate) wire_bytes: AtomicU64,
    /// Bytes of the events that were delivered, before framing and compression.
    pub(crate) event_bytes: AtomicU64,
    /// Bytes of the events that consumers received from other publishers.
    pub(crate) foreign_bytes: AtomicU64,
    /// The part of `delivered` that a `dropped` or `gap` notice accounted for, rather than a received event.
    pub(crate) excused: AtomicU64,
    /// Incremented while publishers wait for their schedule, so that a long pause does not count as a stall.
    pub(crate) scheduled_waits: AtomicU64,
    /// The longest time that a consumer thread has needed to read all its ready sockets once, in nanoseconds.
    pub(crate) longest_read_pass: AtomicU64,
    /// Deliveries expected for the events sent.
    pub(crate) due: AtomicU64,
    /// First-time deliveries, plus the events that a `dropped` or `gap` notice accounted for.
    pub(crate) delivered: AtomicU64,
    /// Tracked deliveries that are neither acknowledged nor dead-lettered, or viewers that are not yet live.
    pub(crate) unsettled: AtomicU64,
    /// Events sent.
    pub(crate) sent: AtomicU64,
    /// Events that the server has accepted.
    pub(crate) answered: AtomicU64,
    /// Consumers subscribed.
    pub(crate) open: AtomicU64,
    /// The part of `open` that are dashboards.
    pub(crate) dashboards: AtomicU64,
    /// Connections the server ended.
    pub(crate) ended: AtomicU64,
    /// Only events stamped from this time on (nanoseconds of the run) have their latency recorded. Initially never.
    pub(crate) measured_from: AtomicU64,
    /// Set by a signal.
    pub(crate) interrupted: Arc<AtomicBool>,
    /// Set when the run has failed.
    pub(crate) stop: AtomicBool,
    /// Set when publishing must stop.
    publishing_stopped: AtomicBool,
    wanted: AtomicU64,
    gates: Mutex<Vec<mio::Waker>>,
    problems: Mutex<Vec<String>>,
    failure: Mutex<Option<Failure>>,
}

impl RunState {
    pub(crate) fn new(run: u32, sessions: u32) -> Self {
        Self {
            origin: Instant::now(),
            run,
            session_prefix: String::new(),
            replay: None,
            restart: OnceLock::new(),
            crowd: OnceLock::new(),
            sessions: (0..sessions).map(|_| AtomicU64::new(0)).collect(),
            wire_bytes: AtomicU64::new(0),
            event_bytes: AtomicU64::new(0),
            foreign_bytes: AtomicU64::new(0),
            excused: AtomicU64::new(0),
            scheduled_waits: AtomicU64::new(0),
            longest_read_pass: AtomicU64::new(0),
            due: AtomicU64::new(0),
            delivered: AtomicU64::new(0),
            unsettled: AtomicU64::new(0),
            sent: AtomicU64::new(0),
            answered: AtomicU64::new(0),
            open: AtomicU64::new(0),
            dashboards: AtomicU64::new(0),
            ended: AtomicU64::new(0),
            measured_from: AtomicU64::new(u64::MAX),
            interrupted: Arc::default(),
            stop: AtomicBool::new(false),
            publishing_stopped: AtomicBool::new(false),
            wanted: AtomicU64::new(NO_WAITER),
            gates: Mutex::default(),
            problems: Mutex::new(Vec::new()),
            failure: Mutex::new(None),
        }
    }

    /// Returns the nanoseconds since the run began.
    pub(crate) fn elapsed_ns(&self) -> u64 {
        u64::try_from(self.origin.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// Returns the number of sessions in the run.
    pub(crate) fn session_count(&self) -> u32 {
        self.sessions.len() as u32
    }

    /// Returns the name under which a session is published.
    pub(crate) fn session_name(&self, session: u32) -> String {
        match &self.replay {
            Some(replay) => replay.session_name(session).to_owned(),
            None => format!("{}{}", self.session_prefix, session_name(self.run, session)),
        }
    }

    /// Returns the number of events sent in each session.
    pub(crate) fn published_counts(&self) -> Vec<u64> {
        self.sessions.iter().map(|counter| counter.load(Ordering::SeqCst) % FOLLOWER).collect()
    }

    /// Returns the number of events sent in one session.
    pub(crate) fn published_count(&self, session: u32) -> u64 {
        self.sessions.get(session as usize).map_or(0, |counter| counter.load(Ordering::SeqCst) % FOLLOWER)
    }

    /// Adds a consumer to a session, from the next event on or from the session's beginning. Returns the number of
    /// earlier events that the consumer need not receive.
    pub(crate) fn add_session_consumer(&self, session: u32, from_beginning: bool) -> u64 {
        let Some(counter) = self.sessions.get(session as usize) else { return 0 };
        let published = counter.fetch_add(FOLLOWER, Ordering::SeqCst) % FOLLOWER;
        if from_beginning {
            self.due.fetch_add(published, Ordering::SeqCst);
            return 0;
        }
        published
    }

    /// Returns the mean number of consumers per session.
    pub(crate) fn mean_consumers_per_session(&self) -> f64 {
        let total: u64 = self.sessions.iter().map(|counter| counter.load(Ordering::SeqCst) / FOLLOWER).sum();
        total as f64 / self.sessions.len().max(1) as f64
    }

    /// Assigns a session's next sequence number, and counts the event as sent.
    pub(crate) fn next_seq(&self, session: u32) -> u64 {
        let counter = self.sessions.get(session as usize).map_or(0, |counter| counter.fetch_add(1, Ordering::SeqCst));
        self.due.fetch_add(counter / FOLLOWER, Ordering::SeqCst);
        self.sent.fetch_add(1, Ordering::SeqCst);
        counter % FOLLOWER + 1
    }

    /// Counts deliveries, and wakes the publishers if the window has opened.
    pub(crate) fn on_delivered(&self, count: u64) {
        let delivered = self.delivered.fetch_add(count, Ordering::SeqCst) + count;
        if delivered >= self.wanted.load(Ordering::SeqCst) {
            self.wanted.store(NO_WAITER, Ordering::SeqCst);
            self.wake_publishers();
        }
    }

    /// Subtracts deliveries that were reported as dropped but will be replayed.
    pub(crate) fn subtract_delivered(&self, count: u64) {
        self.delivered.fetch_sub(count, Ordering::SeqCst);
    }

    /// Registers the waker of a publishing thread.
    pub(crate) fn add_publisher_waker(&self, waker: mio::Waker) {
        self.gates.lock().push(waker);
    }

    fn wake_publishers(&self) {
        for gate in &*self.gates.lock() {
            // After a failed wakeup, the publisher only waits for its poll timeout.
            let _woken = gate.wake();
        }
    }

    /// Returns whether at most `ahead` deliveries are outstanding. If not, the gate's waker fires once that holds.
    pub(crate) fn is_within_delivery_window(&self, ahead: u64) -> bool {
        let wanted = self.due.load(Ordering::SeqCst).saturating_sub(ahead);
        if self.delivered.load(Ordering::SeqCst) >= wanted {
            return true;
        }
        self.wanted.store(wanted, Ordering::SeqCst);
        self.delivered.load(Ordering::SeqCst) >= wanted
    }

    /// Returns whether every delivery has been made and every tracked one settled.
    pub(crate) fn is_delivery_complete(&self) -> bool {
        // The order matters: consumers update `unsettled` before `delivered`.
        self.delivered.load(Ordering::SeqCst) >= self.due.load(Ordering::SeqCst)
            && self.unsettled.load(Ordering::SeqCst) == 0
    }

    /// Returns whether consumers are waiting for the server to restart.
    pub(crate) fn is_in_outage(&self) -> bool {
        self.restart.get().is_some_and(|restart| restart.outage_start().is_some())
    }

    /// Records a non-fatal problem.
    pub(crate) fn record_problem(&self, what: impl Into<String>) {
        let what = what.into();
        let mut problems = self.problems.lock();
        if problems.len() < PROBLEMS_MAX && !problems.contains(&what) {
            problems.push(what);
        }
    }

    pub(crate) fn problems(&self) -> Vec<String> {
        self.problems.lock().clone()
    }

    /// Stops publishing. Events in flight may still arrive.
    pub(crate) fn stop_publishing(&self) {
        self.publishing_stopped.store(true, Ordering::SeqCst);
    }

    pub(crate) fn is_publishing_stopped(&self) -> bool {
        self.publishing_stopped.load(Ordering::SeqCst)
    }

    /// Aborts the run. Only the first failure is kept.
    pub(crate) fn abort_with_failure(&self, failure: Failure) {
        self.failure.lock().get_or_insert(failure);
        self.stop.store(true, Ordering::SeqCst);
        self.wake_publishers();
    }

    pub(crate) fn take_failure(&self) -> Option<Failure> {
        self.failure.lock().take()
    }

    pub(crate) fn has_received_signal(&self) -> bool {
        self.interrupted.load(Ordering::SeqCst)
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.stop.load(Ordering::SeqCst)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expected_deliveries_are_events_times_followers() {
        let shared = RunState::new(1, 2);
        shared.add_session_consumer(0, false);
        shared.add_session_consumer(0, false);
        assert_eq!((shared.next_seq(0), shared.next_seq(0), shared.next_seq(1)), (1, 2, 1));
        assert_eq!(shared.due.load(Ordering::SeqCst), 4);
        shared.add_session_consumer(0, true);
        assert_eq!(shared.due.load(Ordering::SeqCst), 6);
        assert_eq!(shared.published_counts(), [2, 1]);
    }

    #[test]
    fn publishing_may_continue_when_outstanding_deliveries_fit_the_window() {
        let shared = RunState::new(1, 1);
        shared.add_session_consumer(0, false);
        shared.next_seq(0);
        shared.next_seq(0);
        assert!(shared.is_within_delivery_window(2));
        assert!(!shared.is_within_delivery_window(1));
        shared.on_delivered(1);
        assert!(shared.is_within_delivery_window(1));
        assert!(!shared.is_delivery_complete());
        shared.on_delivered(1);
        assert!(shared.is_delivery_complete());
    }
}
