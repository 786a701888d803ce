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

use publisher::{Publisher, Turn};

const GATE: Token = Token(usize::MAX);
/// The maximum poll timeout, after which a stopped run is noticed.
const IDLE_TURN: Duration = Duration::from_millis(50);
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
struct Stretch {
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
enum Next {
    /// A time, in nanoseconds of the run.
    At(u64),
    /// Responses to batches in flight.
    Answer,
    /// Consumers catching up with the window.
    Gate,
}

impl Next {
    fn or_at(self, due: u64) -> Self {
        match self {
            Self::At(earlier) => Self::At(earlier.min(due)),
            _ => Self::At(due),
        }
    }
}

impl Stretch {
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

/// The publishers of a run.
#[derive(Debug)]
pub(crate) struct Press {
    target: Arc<Target>,
    shared: Arc<Shared>,
    source: EventSource,
    sessions: u32,
    publishing: Publishing,
    poll: Poll,
    publishers: Vec<Publisher>,
    /// The current batch, kept to reuse its buffers.
    written: Vec<Written>,
    /// Nanoseconds from when a batch could be sent until it was.
    pub(crate) own_lag: Histogram<u64>,
    /// Response times in nanoseconds.
    pub(crate) answering: Histogram<u64>,
    /// Bytes of events sent.
    pub(crate) bytes: u64,
    patience: Duration,
}

impl Press {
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
            own_lag: nanoseconds(),
            answering: nanoseconds(),
            bytes: 0,
            patience,
        })
    }

    /// Clears the measurements.
    pub(crate) fn reset(&mut self) {
        self.own_lag.reset();
        self.answering.reset();
        self.bytes = 0;
    }

    /// Publishes at `pace`, and returns when every batch has been answered.
    pub(crate) fn publish(&mut self, pace: &Pace) -> Result<(), Failure> {
        let mut stretch = Stretch::new(pace, &self.shared, self.publishers.len());
        for (index, publisher) in self.publishers.iter_mut().enumerate() {
            let share = if pace.evenly { publisher.share_of(pace.events, self.sessions) } else { u64::MAX };
            publisher.begin(stretch.first_due(index), share);
            if let (EventSource::Replayed(replay), Some(speed)) = (&self.source, pace.speed) {
                publisher.follow_recording(Arc::clone(replay), speed);
            }
        }
        let mut events = Events::with_capacity(256);
        let mut moved = (self.movement(), self.shared.now());
        while !self.shared.is_stopped() {
            let now = self.shared.now();
            if self.shared.is_winding_up() {
                stretch.left = 0;
            }
            if stretch.is_over(now) && self.publishers.iter().all(Publisher::is_ready) {
                return Ok(());
            }
            let next = self.send_due(&mut stretch, now)?;
            self.shared.scheduled_waits.fetch_add(u64::from(matches!(next, Next::At(_))), Ordering::Relaxed);
            if self.movement() != moved.0 || matches!(next, Next::At(_)) {
                moved = (self.movement(), now);
            } else if Duration::from_nanos(now - moved.1) > self.patience {
                if next == Next::Answer {
                    return Err(Failure::Stuck("the server stopped answering publishers".into()));
                }
                self.shared.trouble("the server stopped delivering the published events");
                return Ok(());
            }
            let wake = match next {
                Next::At(due) => due.min(stretch.end),
                // After the end, there is no deadline to wake for.
                _ if now >= stretch.end => u64::MAX,
                _ => stretch.end,
            };
            self.wait(&mut events, wake)?;
        }
        Ok(())
    }

    /// Sends every batch that is due, and returns what to wait for next.
    fn send_due(&mut self, stretch: &mut Stretch, now: u64) -> Result<Next, Failure> {
        let mut next = Next::Answer;
        if stretch.is_over(now) {
            return Ok(next);
        }
        for index in 0..self.publishers.len() {
            let Some(publisher) = self.publishers.get(index).filter(|publisher| publisher.is_ready()) else { continue };
            if stretch.interval.is_some() && publisher.due > now {
                next = next.or_at(publisher.due);
            } else if stretch.left == 0 {
                break;
            } else if publisher.share == 0 {
                continue;
            } else if !self.shared.is_within(stretch.ahead) {
                return Ok(Next::Gate);
            } else {
                let batch = stretch.take_batch(publisher.share);
                self.send(index, batch, stretch.interval)?;
                next = Next::At(now);
            }
        }
        Ok(next)
    }

    /// Returns counters that change whenever the run makes progress.
    fn movement(&self) -> (u64, u64) {
        (self.shared.delivered.load(Ordering::Relaxed), self.answering.len())
    }

    /// Sends a batch of one publisher.
    fn send(&mut self, index: usize, batch: u64, interval: Option<f64>) -> Result<(), Failure> {
        let Some(publisher) = self.publishers.get_mut(index) else { return Ok(()) };
        let now = self.shared.now();
        let stamp = if interval.is_some() { publisher.due } else { now };
        if interval.is_some() {
            // The histogram resizes automatically, so this cannot fail.
            let recorded = self.own_lag.record(now.saturating_sub(publisher.due.max(publisher.ready_since)));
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
        let answers = self.target.server(publisher.server).push_batch(
            publisher.out(),
            self.publishing,
            self.shared.run,
            &self.written,
        );
        publisher.on_sent(now, batch, answers, interval);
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
            Duration::from_nanos(left - POLL_RESOLUTION_NS / 2).min(IDLE_TURN)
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
            match publisher.turn(now, event.is_read_closed(), &mut self.answering) {
                Turn::On => {}
                Turn::Refused(status, answer) => {
                    return Err(self.target.refused("publishing", status, answer));
                }
                Turn::Ended(why) => {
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
    fn a_stretch_gives_each_publisher_its_times_and_its_share() {
        let shared = Shared::new(1, 1);
        shared.on_follower(0, false);
        shared.on_follower(0, false);
        let duration = Duration::from_secs(1);
        let pace =
            Pace { batch: 4, rate: Some(1000.0), speed: None, window: Some(10), duration, events: 6, evenly: false };
        let mut stretch = Stretch::new(&pace, &shared, 2);
        assert_eq!(stretch.interval, Some(8e6), "eight events in 8 ms");
        assert_eq!(stretch.first_due(1) - stretch.first_due(0), 4_000_000);
        assert_eq!(stretch.ahead, (10 - 4) * 2);
        assert_eq!((stretch.take_batch(1), stretch.is_over(stretch.start)), (1, false));
        assert_eq!((stretch.take_batch(u64::MAX), stretch.is_over(stretch.start)), (4, false));
        assert_eq!((stretch.take_batch(u64::MAX), stretch.is_over(stretch.start)), (1, true));
        assert!(stretch.is_over(stretch.end));
    }
}
