//! Schedules a publisher's sessions with the pauses that a trace recorded.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::Arc;
use std::time::Duration;

use crate::load::event::trace_replay::TraceReplay;

/// Counting stops here, because at a high speed any number of events can be due.
const OVERDUE_MAX: usize = 1_000_000;

/// When each of a publisher's sessions sends its next event, in nanoseconds of the run.
#[derive(Debug)]
pub(crate) struct TraceSchedule {
    replay: Arc<TraceReplay>,
    speed: f64,
    upcoming: BinaryHeap<Reverse<(u64, u32)>>,
}

impl TraceSchedule {
    /// Starts `sessions` at `start`. All pauses are divided by `speed`.
    pub(super) fn new(replay: Arc<TraceReplay>, speed: f64, sessions: &[u32], start: u64) -> Self {
        let first = |&session: &u32| Reverse((add_scaled_pause(start, replay.start_delay(session), speed), session));
        Self { upcoming: sessions.iter().map(first).collect(), replay, speed }
    }

    /// Returns the time and the session of the next event.
    pub(super) fn peek_next(&self) -> (u64, u32) {
        self.upcoming.peek().map_or((u64::MAX, 0), |next| next.0)
    }

    /// Returns how many events are due before `end`, given the number that each session has `published`.
    pub(super) fn overdue_event_count(&self, end: u64, published: &[u64]) -> u64 {
        let due_times = self.upcoming.iter().flat_map(|&Reverse((first, session))| {
            let next = move |&(due, seq): &(u64, u64)| {
                Some((add_scaled_pause(due, self.replay.pause_after_event(session, seq), self.speed), seq + 1))
            };
            std::iter::successors(Some((first, published[session as usize] + 1)), next)
                .take_while(|(due, _)| *due < end)
        });
        due_times.take(OVERDUE_MAX).count() as u64
    }

    /// Records that the next event was sent as number `seq` of its session.
    pub(super) fn advance(&mut self, seq: u64) {
        if let Some(Reverse((due, session))) = self.upcoming.pop() {
            self.upcoming.push(Reverse((
                add_scaled_pause(due, self.replay.pause_after_event(session, seq), self.speed),
                session,
            )));
        }
    }
}

fn add_scaled_pause(time: u64, pause: Duration, speed: f64) -> u64 {
    time.saturating_add((pause.as_nanos() as f64 / speed) as u64)
}
