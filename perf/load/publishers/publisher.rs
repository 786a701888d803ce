//! One publisher: its connection, its schedule and the sessions that only it writes.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use super::connection::{Batch, PublisherConnection};
use super::phase::Phase;
use super::trace_schedule::TraceSchedule;
use crate::load::event::trace_replay::TraceReplay;
use crate::load::target_server::SerializedEvent;

#[derive(Debug)]
pub(super) struct Publisher {
    /// Its number among the publishers of all threads, which decides its slot in the schedule.
    pub(super) number: usize,
    pub(super) connection: PublisherConnection,
    /// The sessions that this publisher writes, in rotation.
    sessions: Vec<u32>,
    rotation: usize,
    /// Replaces the rotation and the fixed rate while a trace is replayed with its recorded timing.
    pub(super) timetable: Option<TraceSchedule>,
    /// Batches sent in the current phase.
    pub(super) batches: u64,
    /// Events that this publisher may still send in the current phase.
    pub(super) share: u64,
    /// Whether the publisher waits in the queue of due batches. Otherwise it waits for its connection.
    pub(super) is_queued: bool,
    /// When its connection last became able to take a batch, in nanoseconds of the run.
    pub(super) unblocked_at: u64,
    /// When its latest response arrived, if another request was in flight then.
    pub(super) busy_since: Option<u64>,
    /// With `--restart`: the batches that the server has not confirmed.
    pub(super) unconfirmed: VecDeque<(Batch, Vec<SerializedEvent>)>,
    /// In a crowd: the session and `seq` of each event that the server has not confirmed.
    pub(super) in_flight: VecDeque<(u32, u64)>,
    /// With `--restart`: when its connection failed, unless it has recovered.
    pub(super) failed_at: Option<Instant>,
}

impl Publisher {
    pub(super) fn new(number: usize, connection: PublisherConnection, sessions: Vec<u32>) -> Self {
        Self {
            number,
            connection,
            sessions,
            rotation: 0,
            timetable: None,
            batches: 0,
            share: 0,
            is_queued: false,
            unblocked_at: 0,
            busy_since: None,
            unconfirmed: VecDeque::new(),
            in_flight: VecDeque::new(),
            failed_at: None,
        }
    }

    /// Starts a phase with at most `share` events.
    pub(super) fn start_phase(&mut self, share: u64) {
        self.connection.reconnects = 0;
        self.batches = 0;
        self.share = share;
        self.is_queued = false;
        self.timetable = None;
    }

    /// Makes the current phase follow the recorded timing from `start`, `speed` times as fast.
    pub(super) fn follow_recorded_timing(&mut self, replay: Arc<TraceReplay>, speed: f64, start: u64) {
        self.timetable = Some(TraceSchedule::new(replay, speed, &self.sessions, start));
    }

    /// Returns this publisher's share if `events` are divided evenly among all `sessions`. The lowest sessions get the
    /// remainder.
    pub(super) fn event_quota(&self, events: u64, sessions: u32) -> u64 {
        let sessions = u64::from(sessions);
        let more = self.sessions.iter().filter(|&&session| u64::from(session) < events % sessions).count();
        events / sessions * self.sessions.len() as u64 + more as u64
    }

    /// Returns when the next batch of this publisher is due. Returns `None` if it has no further batch
    /// in the phase, or must wait for a response.
    pub(super) fn next_due_time(&self, phase: &Phase, now: u64) -> Option<u64> {
        let recorded = self.timetable.as_ref().map(|timetable| timetable.peek_next().0);
        let due = recorded.or(phase.next_due_time(self.number, self.batches)).unwrap_or(now);
        let may_send = self.share > 0 && self.connection.in_flight_batch_count() < phase.in_flight_max;
        (may_send && due < phase.end).then_some(due)
    }

    /// Returns the session of the next event, and the number that `next_seq` assigns to that event.
    pub(super) fn next_event(&mut self, next_seq: impl FnOnce(u32) -> u64) -> (u32, u64) {
        if let Some(timetable) = &mut self.timetable {
            let (_, session) = timetable.peek_next();
            let seq = next_seq(session);
            timetable.advance(seq);
            return (session, seq);
        }
        self.rotation = if self.rotation + 1 < self.sessions.len() { self.rotation + 1 } else { 0 };
        let session = self.sessions.get(self.rotation).copied().unwrap_or(0);
        (session, next_seq(session))
    }
}
