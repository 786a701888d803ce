//! Divides events into timed batches for `pub --rate`.

use std::thread;
use std::time::{Duration, Instant};

use crate::wire::event_splitter::InputEvent;

/// A request that takes longer than this shows an outage, not the link's round-trip time.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(1);

pub(super) struct Pacer {
    events_per_second: u64,
    /// When the next event may be sent.
    due: Instant,
    fastest_request: Duration,
}

impl Pacer {
    pub(super) fn new(events_per_second: u64) -> Self {
        Self { events_per_second, due: Instant::now(), fastest_request: Duration::MAX }
    }

    /// Passes `events` to `publish` in non-empty batches, each when it is due.
    pub(super) fn publish(
        &mut self,
        mut events: &[InputEvent],
        mut publish: impl FnMut(&[InputEvent]) -> Result<(), String>,
    ) -> Result<(), String> {
        // Idle time earns no credit, so a pause is not followed by a burst.
        self.due = self.due.max(Instant::now());

        while !events.is_empty() {
            let (batch, rest) = events.split_at(self.wait_for_batch(events.len()));
            events = rest;

            let began = Instant::now();
            publish(batch)?;
            self.fastest_request = self.fastest_request.min(began.elapsed());
        }
        Ok(())
    }

    /// Waits until a batch is due, and returns its size. It holds the events of a tenth of a second, and those that
    /// became due during the last round trip.
    fn wait_for_batch(&mut self, available: usize) -> usize {
        let now = Instant::now();
        thread::sleep(self.due.saturating_duration_since(now));

        let round_trip = if self.fastest_request <= ROUND_TRIP_MAX { self.fastest_request } else { Duration::ZERO };
        let overdue = now.saturating_duration_since(self.due).min(round_trip);
        let rate = self.events_per_second as f64;
        let size = available.min(((rate / 10.0).max(1.0) + rate * overdue.as_secs_f64()) as usize);

        self.due = self.due.max(now - overdue) + Duration::from_secs_f64(size as f64 / rate);
        size
    }
}
