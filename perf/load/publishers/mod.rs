//! Runs all publishers on one thread, each with at most one batch in flight.
//!
//! At a fixed rate, events are stamped with their scheduled time however late they are sent, so backpressure shows up
//! as latency (no coordinated omission). The generator's own delay, from when a batch could be sent, is recorded
//! separately to show whether the generator was the bottleneck.

pub(crate) mod publisher;
mod timetable;

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use hdrhistogram::Histogram;
use mio::{Events, Poll, Token, Waker};

use super::arguments::{LoadArgs, PaceArgs, Publishing};
use super::event::EventSource;
use super::failure::Failure;
use super::shared::Shared;
use super::span::nanoseconds;
use super::target::{Target, Written};

use publisher::{Publisher, PublisherStatus};

const GATE: Token = Token(usize::MAX);
/// The maximum poll timeout, after which a stopped run is noticed.
const POLL_TIMEOUT: Duration = Duration::from_millis(50);
/// `epoll` has millisecond resolution, so waits shorter than this use `thread::sleep`.
const POLL_RESOLUTION_NS: u64 = 2_000_000;

/// The rate and limits of one publishing phase.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Pace {
    /// Events per batch.
    pub(crate) batch: u32,
    /// Total events per second. `None` is as fast as the server accepts them.
    pub(crate) rate: Option<f64>,
    /// Follows a trace's recorded timing, this many times as fast, instead of `rate`.
    pub(crate) speed: Option<f64>,
    /// Maximum events published but not yet delivered.
    pub(crate) window: Option<u64>,
    /// The phase ends after `duration` or `events` events, whichever comes first.
    pub(crate) duration: Duration,
    pub(crate) events: u64,
    /// Gives every session the same number of events, ±1, however fast its publisher is. Requires a finite `events`.
    pub(crate) evenly: bool,
}

impl Pace {
    pub(crate) fn new(arguments: &PaceArgs) -> Self {
        Self {
            batch: arguments.batch,
            rate: arguments.rate,
            speed: None,
            window: arguments.window,
            duration: arguments.duration,
            events: arguments.events.unwrap_or(u64::MAX),
            evenly: false,
        }
    }

    /// Returns the pace of an activity relay scenario, which may follow a trace.
    pub(crate) fn of_load(load: &LoadArgs) -> Self {
        Self { speed: load.recorded_timing.then_some(load.speed), ..Self::new(&load.pace) }
    }
}

/// The state of a publishing phase.
#[derive(Debug)]
struct PublishPhase {
    start: u64,
    end: u64,
    /// Nanoseconds between two batches of one publisher, at a fixed rate. Zero if a timetable sets the times.
    interval: Option<f64>,
    publishers: usize,
    batch: u64,
    /// Maximum outstanding deliveries at which a batch may be sent.
    ahead: u64,
    /// Events that may still be sent.
    left: u64,
}

/// The condition that publishing waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WaitFor {
    /// A time, in nanoseconds of the run.
    At(u64),
    /// Responses to batches in flight.
    Response,
    /// Consumers catching up with the window.
    Gate,
}

impl WaitFor {
    fn or_at(self, due: u64) -> Self {
        match self {
            Self::At(earlier) => Self::At(earlier.min(due)),
            _ => Self::At(due),
        }
    }
}

impl PublishPhase {
    fn new(pace: &Pace, shared: &Shared, publishers: usize) -> Self {
        let start = shared.now();
        let batch = u64::from(pace.batch);
        let ahead = |window: u64| (window.saturating_sub(batch) as f64 * shared.mean_followers()).round() as u64;
        Self {
            start,
            end: start.saturating_add(u64::try_from(pace.duration.as_nanos()).unwrap_or(u64::MAX)),
            interval: pace.rate.map(|rate| batch as f64 * publishers as f64 / rate * 1e9).or(pace.speed.map(|_| 0.0)),
            publishers,
            batch,
            ahead: pace.window.map_or(u64::MAX, ahead),
            left: pace.events,
        }
    }

    /// Returns when a publisher's first batch is due. Publishers are staggered over one interval.
    fn first_due(&self, publisher: usize) -> u64 {
        let offset = self.interval.map_or(0.0, |interval| interval * publisher as f64 / self.publishers as f64);
        self.start.saturating_add(offset as u64)
    }

    fn is_over(&self, now: u64) -> bool {
        now >= self.end || self.left == 0
    }

    /// Reserves the next batch of a publisher that may send `share` more events, and returns its size.
    fn take_batch(&mut self, share: u64) -> u64 {
        let batch = self.batch.min(self.left).min(share);
        self.left -= batch;
        batch
    }
}

#[derive(Debug)]
pub(crate) struct Publishers {
    target: Arc<Target>,
    shared: Arc<Shared>,
    source: EventSource,
    sessions: u32,
    publishing: Publishing,
    poll: Poll,
    publishers: Vec<Publisher>,
    /// The current batch, kept to reuse its buffers.
    written: Vec<Written>,
    /// Nanoseconds from when a batch could be sent until it was sent.
    pub(crate) send_delay: Histogram<u64>,
    /// Response times in nanoseconds.
    pub(crate) response_times: Histogram<u64>,
    /// Bytes of events sent.
    pub(crate) bytes: u64,
    patience: Duration,
}

impl Publishers {
    /// Connects the publishers and divides the sessions among them.
    pub(crate) fn new(
        target: &Arc<Target>,
        shared: &Arc<Shared>,
        source: EventSource,
        publishers: u32,
        publishing: Publishing,
        patience: Duration,
    ) -> Result<Self, Failure> {
        let poll = Poll::new().map_err(|error| Failure::Local("creating an event loop", error))?;
        let gate = Waker::new(poll.registry(), GATE).map_err(|error| Failure::Local("creating a waker", error))?;
        shared.set_gate(gate);
        let sessions = shared.session_count();
        let publishers = (0..publishers)
            .map(|index| {
                let own = (index..sessions).step_by(publishers as usize).collect();
                Publisher::connect(target, publishing, own, poll.registry(), Token(index as usize), shared.now())
            })
            .collect::<Result<_, _>>()?;
        Ok(Self {
            target: Arc::clone(target),
            shared: Arc::clone(shared),
            source,
            sessions,
            publishing,
            poll,
            publishers,
            written: Vec::new(),
            send_delay: nanoseconds(),
            response_times: nanoseconds(),
            bytes: 0,
            patience,
        })
    }

    /// Clears the measurements.
    pub(crate) fn reset(&mut self) {
        self.send_delay.reset();
        self.response_times.reset();
        self.bytes = 0;
    }

    /// Publishes at `pace`, and returns when every batch has been answered.
    pub(crate) fn publish(&mut self, pace: &Pace) -> Result<(), Failure> {
        let mut phase = PublishPhase::new(pace, &self.shared, self.publishers.len());
        for (index, publisher) in self.publishers.iter_mut().enumerate() {
            let share = if pace.evenly { publisher.share_of(pace.events, self.sessions) } else { u64::MAX };
            publisher.begin(phase.first_due(index), share);
            if let (EventSource::Replayed(replay), Some(speed)) = (&self.source, pace.speed) {
                publisher.follow_recording(Arc::clone(replay), speed);
            }
        }
        let mut events = Events::with_capacity(256);
        let mut moved = (self.progress_counters(), self.shared.now());
        while !self.shared.is_stopped() {
            let now = self.shared.now();
            if self.shared.is_publishing_stopped() {
                phase.left = 0;
            }
            if phase.is_over(now) && self.publishers.iter().all(Publisher::is_ready) {
                return Ok(());
            }
            let next = self.send_due(&mut phase, now)?;
            self.shared.scheduled_waits.fetch_add(u64::from(matches!(next, WaitFor::At(_))), Ordering::Relaxed);
            if self.progress_counters() != moved.0 || matches!(next, WaitFor::At(_)) {
                moved = (self.progress_counters(), now);
            } else if Duration::from_nanos(now - moved.1) > self.patience {
                if next == WaitFor::Response {
                    return Err(Failure::Stuck("the server stopped answering publishers".into()));
                }
                self.shared.record_problem("the server stopped delivering the published events");
                return Ok(());
            }
            let wake = match next {
                WaitFor::At(due) => due.min(phase.end),
                // After the end, there is no deadline to wake for.
                _ if now >= phase.end => u64::MAX,
                _ => phase.end,
            };
            self.wait(&mut events, wake)?;
        }
        Ok(())
    }

    /// Sends every batch that is due, and returns what to wait for next.
    fn send_due(&mut self, phase: &mut PublishPhase, now: u64) -> Result<WaitFor, Failure> {
        let mut next = WaitFor::Response;
        if phase.is_over(now) {
            return Ok(next);
        }
        for index in 0..self.publishers.len() {
            let Some(publisher) = self.publishers.get(index).filter(|publisher| publisher.is_ready()) else { continue };
            if phase.interval.is_some() && publisher.due > now {
                next = next.or_at(publisher.due);
            } else if phase.left == 0 {
                break;
            } else if publisher.share == 0 {
                continue;
            } else if !self.shared.is_within_window(phase.ahead) {
                return Ok(WaitFor::Gate);
            } else {
                let batch = phase.take_batch(publisher.share);
                self.send(index, batch, phase.interval)?;
                next = WaitFor::At(now);
            }
        }
        Ok(next)
    }

    /// Returns counters that change whenever the run makes progress.
    fn progress_counters(&self) -> (u64, u64) {
        (self.shared.delivered.load(Ordering::Relaxed), self.response_times.len())
    }

    /// Sends a batch of one publisher.
    fn send(&mut self, index: usize, batch: u64, interval: Option<f64>) -> Result<(), Failure> {
        let Some(publisher) = self.publishers.get_mut(index) else { return Ok(()) };
        let now = self.shared.now();
        let stamp = if interval.is_some() { publisher.due } else { now };
        if interval.is_some() {
            // The histogram resizes automatically, so this cannot fail.
            let recorded = self.send_delay.record(now.saturating_sub(publisher.due.max(publisher.ready_since)));
            debug_assert!(recorded.is_ok());
        }
        self.written.resize_with(batch as usize, Written::default);
        for written in &mut self.written {
            let (session, seq) = publisher.next_event(|session| self.shared.next_seq(session));
            written.session = session;
            written.text.clear();
            self.source.write(&mut written.text, session, seq, stamp);
            self.bytes += written.text.len() as u64;
        }
        let responses = self.target.server(publisher.server).push_batch(
            publisher.out(),
            self.publishing,
            self.shared.run,
            &self.written,
        );
        publisher.on_sent(now, batch, responses, interval);
        match publisher.flush() {
            Ok(()) => Ok(()),
            Err(error) => Err(Failure::Local("a publisher's connection", error)),
        }
    }

    /// Polls for responses, returning no later than `due`.
    fn wait(&mut self, events: &mut Events, due: u64) -> Result<(), Failure> {
        let now = self.shared.now();
        let left = due.saturating_sub(now);
        let timeout = if left > POLL_RESOLUTION_NS {
            Duration::from_nanos(left - POLL_RESOLUTION_NS / 2).min(POLL_TIMEOUT)
        } else {
            Duration::ZERO
        };
        if timeout.is_zero() && left > 0 {
            // This delays reading responses, but no delivery latency depends on those.
            std::thread::sleep(Duration::from_nanos(left.min(POLL_RESOLUTION_NS / 4)));
        }
        match self.poll.poll(events, Some(timeout)) {
            Err(error) if error.kind() != io::ErrorKind::Interrupted => return Err(Failure::Local("polling", error)),
            _ => {}
        }
        let now = self.shared.now();
        for event in events.iter().filter(|event| event.token() != GATE) {
            let Some(publisher) = self.publishers.get_mut(event.token().0) else { continue };
            match publisher.on_ready(now, event.is_read_closed(), &mut self.response_times) {
                PublisherStatus::Open => {}
                PublisherStatus::Refused(status, answer) => {
                    return Err(self.target.refused("publishing", status, answer));
                }
                PublisherStatus::Ended(why) => {
                    return Err(Failure::Stuck(format!("the server ended a publisher's connection: {why}")));
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn phase_staggers_publishers_and_limits_batches() {
        let shared = Shared::new(1, 1);
        shared.on_follower(0, false);
        shared.on_follower(0, false);
        let duration = Duration::from_secs(1);
        let pace =
            Pace { batch: 4, rate: Some(1000.0), speed: None, window: Some(10), duration, events: 6, evenly: false };
        let mut phase = PublishPhase::new(&pace, &shared, 2);
        assert_eq!(phase.interval, Some(8e6), "eight events in 8 ms");
        assert_eq!(phase.first_due(1) - phase.first_due(0), 4_000_000);
        assert_eq!(phase.ahead, (10 - 4) * 2);
        assert_eq!((phase.take_batch(1), phase.is_over(phase.start)), (1, false));
        assert_eq!((phase.take_batch(u64::MAX), phase.is_over(phase.start)), (4, false));
        assert_eq!((phase.take_batch(u64::MAX), phase.is_over(phase.start)), (1, true));
        assert!(phase.is_over(phase.end));
    }
}
