//! One consumer thread: opens connections at the requested rate, reads them and checks the events.
//!
//! The clock and the shared counters are used once per readiness event rather than per event, to keep bursts cheap.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use mio::{Events, Poll, Token};

use super::acks::Acknowledger;
use super::catch_up::CatchUp;
use super::consumer::Consumer;
use super::recorder::MessageRecorder;
use super::{ConnectionStatus, ConsumerPlan, ConsumerStats};
use crate::load::arguments::ServerKind;
use crate::load::decode::ServerMessage;
use crate::load::event::{EventVerifier, VerificationResult};
use crate::load::failure::Failure;
use crate::load::latencies::record_nanoseconds;
use crate::load::restart::{RETRY_PAUSE, is_temporary_refusal};
use crate::load::run_state::RunState;
use crate::load::target_server::Target;

/// Maximum connections being opened per thread, to stay below any server's accept backlog.
const OPENING_MAX: usize = 64;
const BUFFER_BYTES: usize = 256 << 10;
/// The poll timeout, after which the thread checks whether the run has ended.
const POLL_TIMEOUT: Duration = Duration::from_millis(50);
/// Maximum polls for extra data after the run has ended.
const FINAL_POLLS_MAX: u32 = 20;
/// Consecutive rounds of empty reads, [`POLL_TIMEOUT`] apart, after which stalled consumers count as drained.
const QUIET_READS: u32 = 6;
/// Maximum bytes that a thread's stalled consumers read at the end.
const STALLED_BYTES_MAX: usize = 1 << 30;

#[derive(Debug)]
pub(crate) struct ConsumerWorker {
    target: Arc<Target>,
    shared: Arc<RunState>,
    stop: Arc<AtomicBool>,
    poll: Poll,
    consumers: Vec<Consumer>,
    /// Consumers waiting to connect.
    waiting: VecDeque<usize>,
    /// Viewers that have not connected, in the order of their times.
    viewers: VecDeque<usize>,
    /// Viewers on slow links, by the time at which they read again, in nanoseconds of the run.
    paused: BinaryHeap<Reverse<(u64, usize)>>,
    /// Consumers that wait for the server to restart, and the time of their next attempt.
    retries: VecDeque<(Instant, usize)>,
    /// Connections started but not yet subscribed.
    opening: usize,
    /// Connections started so far, for `ramp`.
    begun: u64,
    /// Connections per second.
    ramp: Option<f64>,
    reader: EventVerifier,
    acknowledger: Acknowledger,
    seen: ConsumerStats,
}

impl ConsumerWorker {
    pub(crate) fn new(
        target: Arc<Target>,
        shared: Arc<RunState>,
        stop: Arc<AtomicBool>,
        plans: Vec<ConsumerPlan>,
        ramp: Option<f64>,
    ) -> Result<Self, Failure> {
        let reader = EventVerifier::new(shared.run)
            .with_session_prefix(&shared.session_prefix)
            .with_trace_replay(shared.replay.clone());
        let poll = Poll::new().map_err(|error| Failure::Local("creating an event loop", error))?;
        let (viewers, waiting) = (0..plans.len()).partition(|index| plans[*index].join.is_some());

        Ok(Self {
            acknowledger: Acknowledger::open_connections(&target, &shared, &plans, poll.registry())?,
            target,
            shared,
            stop,
            poll,
            waiting,
            viewers,
            paused: BinaryHeap::new(),
            consumers: plans.into_iter().map(Consumer::new).collect(),
            retries: VecDeque::new(),
            opening: 0,
            begun: 0,
            ramp,
            reader,
            seen: ConsumerStats::new(),
        })
    }

    pub(crate) fn run(mut self) -> ConsumerStats {
        let mut events = Events::with_capacity(self.consumers.len().max(1024));
        let mut buffer = vec![0; BUFFER_BYTES];
        let start = self.shared.elapsed_ns();
        while !self.stop.load(Ordering::Relaxed) && !self.shared.is_stopped() {
            let timeout = self.open_more_connections(start).min(self.acknowledger.time_until_next_ack());
            let timeout = timeout.min(self.connect_due_viewers()).min(self.resume_slow_links(&mut buffer));
            match self.poll.poll(&mut events, Some(timeout)) {
                Err(error) if error.kind() != io::ErrorKind::Interrupted => {
                    self.shared.abort_with_failure(Failure::Local("polling", error));
                }
                _ => {}
            }
            let began = self.shared.elapsed_ns();
            for event in &events {
                self.on_ready(event.token().0, event.is_read_closed(), &mut buffer);
            }
            self.shared.longest_read_pass.fetch_max(self.shared.elapsed_ns() - began, Ordering::Relaxed);
            if let Err(failure) = self.acknowledger.send_due_acks(self.poll.registry()) {
                self.shared.abort_with_failure(failure);
            }
        }
        self.read_until_quiet(&mut events, &mut buffer);
        self.finish_checks_into_stats(&mut buffer)
    }

    /// Reads until the connections are quiet, to catch duplicates that arrive after all expected events.
    fn read_until_quiet(&mut self, events: &mut Events, buffer: &mut [u8]) {
        for _ in 0..FINAL_POLLS_MAX {
            if self.poll.poll(events, Some(POLL_TIMEOUT)).is_err() || events.is_empty() {
                return;
            }
            for event in &*events {
                self.on_ready(event.token().0, event.is_read_closed(), buffer);
            }
        }
    }

    /// Connects the viewers that are due. Like a real crowd, they do not wait for the server to answer earlier ones.
    /// Returns the timeout for the next poll.
    fn connect_due_viewers(&mut self) -> Duration {
        for _ in 0..OPENING_MAX {
            let Some(&index) = self.viewers.front() else { return POLL_TIMEOUT };
            let now = self.shared.elapsed_ns();
            let Some(elapsed) = self.time_in_measurement(now) else { return Duration::from_millis(1) };
            let consumer = &mut self.consumers[index];
            let due = consumer.plan.join.map_or(Duration::ZERO, |join| join.at);
            let Some(delay) = elapsed.checked_sub(due) else { return due - elapsed };

            self.viewers.pop_front();
            record_nanoseconds(&mut self.seen.viewers.connect_delay, delay.as_nanos() as u64);
            let status = consumer.connect(&self.target, &self.shared, now, self.poll.registry(), Token(index));
            self.on_connection_status(index, status);
        }
        Duration::ZERO
    }

    /// Lets the viewers on slow links read whose pause has ended. Returns the timeout for the next poll.
    fn resume_slow_links(&mut self, buffer: &mut [u8]) -> Duration {
        let now = self.shared.elapsed_ns();
        while let Some(&Reverse((at, index))) = self.paused.peek() {
            if at > now {
                return Duration::from_nanos(at - now);
            }
            self.paused.pop();
            let elapsed = self.time_in_measurement(now);
            let consumer = &mut self.consumers[index];
            consumer.pause_ns = None;
            consumer.slow_link.take_if(|link| Some(link.until) <= elapsed);
            // The readiness events of the pause were ignored, and one may have announced the end of the stream.
            self.on_ready(index, true, buffer);
        }
        POLL_TIMEOUT
    }

    /// Returns how long the measured phase has lasted at the time `now`, if it has begun.
    fn time_in_measurement(&self, now: u64) -> Option<Duration> {
        now.checked_sub(self.shared.measured_from.load(Ordering::Relaxed)).map(Duration::from_nanos)
    }

    /// Starts as many connections as `ramp` and `OPENING_MAX` allow. Returns the timeout for the next poll.
    fn open_more_connections(&mut self, start: u64) -> Duration {
        while let Some(&(at, index)) = self.retries.front()
            && at <= Instant::now()
        {
            self.retries.pop_front();
            self.waiting.push_back(index);
        }

        while self.opening < OPENING_MAX && !self.waiting.is_empty() {
            let now = self.shared.elapsed_ns();
            let allowed = self.ramp.map_or(u64::MAX, |ramp| ((now - start) as f64 / 1e9 * ramp) as u64);
            if self.begun > allowed {
                return Duration::from_millis(1);
            }
            let Some(index) = self.waiting.pop_front() else { break };
            let Some(consumer) = self.consumers.get_mut(index) else { continue };
            self.begun += 1;
            self.opening += 1;
            if consumer.was_open && !consumer.plan.uses_cursor {
                let replayed = consumer.check.on_resume();
                if self.shared.restart.get().is_none() {
                    self.shared.subtract_delivered(replayed);
                }
            }
            let status = consumer.connect(&self.target, &self.shared, now, self.poll.registry(), Token(index));
            self.on_connection_status(index, status);
        }
        self.retries.front().map_or(POLL_TIMEOUT, |(at, _)| at.saturating_duration_since(Instant::now()))
    }

    fn on_ready(&mut self, index: usize, closed: bool, buffer: &mut [u8]) {
        let Self { consumers, shared, reader, acknowledger, seen, target, poll, .. } = self;
        let Some(consumer) = consumers.get_mut(index) else {
            if let Err(failure) = acknowledger.on_socket_ready(index, closed, poll.registry(), &mut seen.acknowledging)
            {
                shared.abort_with_failure(failure);
            }
            return;
        };
        if consumer.pause_ns.is_some() {
            return;
        }

        let now = shared.elapsed_ns();
        let mut recorder = MessageRecorder::new(shared, seen, consumer, now);
        let status = consumer.on_ready(target, closed, buffer, &mut |check, message| {
            let ServerMessage::Event(event, labels) = message else { return recorder.on_notice(check, message) };
            let received = acknowledger.verify_event(index, reader, event, labels.as_ref());
            // The session transport sends events of its own, which belong to this run.
            if received == VerificationResult::Foreign && target.kind != ServerKind::Sessions {
                shared.foreign_bytes.fetch_add(event.len() as u64, Ordering::Relaxed);
            }
            recorder.on_event(check, received, event.len());
        });
        let MessageRecorder { summary, viewer, .. } = recorder;
        consumer.viewer = viewer;
        let uses_cursor = consumer.plan.uses_cursor;
        if let Some(pause) = consumer.pause_ns {
            self.paused.push(Reverse((now + pause, index)));
        }

        // To a consumer with a cursor, the relay responds 200 and `closing` in place of an error status.
        let closing = summary.close_reason.clone().filter(|_| !consumer.was_open && !summary.opened);
        let refusal = summary.refused.or(closing.map(|reason| (if reason == "busy" { 503 } else { 0 }, reason)));

        shared.wire_bytes.fetch_add(consumer.take_received_bytes(), Ordering::Relaxed);
        shared.event_bytes.fetch_add(summary.event_bytes, Ordering::Relaxed);

        if summary.opened && !consumer.is_open() {
            self.on_consumer_opened(index, now);
        }
        if let Some((status, answer)) = refusal {
            if is_temporary_refusal(status) && self.schedule_retry(index) {
                return;
            }
            let identity = &self.consumers[index].plan.identity;
            self.shared.abort_with_failure(self.target.subscription_failure(identity, status, answer));
            return;
        }
        if summary.delivered > 0 {
            self.shared.on_delivered(summary.delivered);
        }
        if summary.joined {
            self.shared.unsettled.fetch_sub(1, Ordering::SeqCst);
        }

        let status = match (status, summary.close_reason) {
            (ConnectionStatus::Ended(_), Some(reason)) => ConnectionStatus::Ended(reason),
            (status, _) => status,
        };
        self.on_connection_status(index, status);

        // A resume repeats the events after the last cursor, so counting those could prevent all progress.
        self.disconnect_if_due(index, if uses_cursor { summary.delivered } else { summary.events });
    }

    fn on_consumer_opened(&mut self, index: usize, now: u64) {
        let Some(consumer) = self.consumers.get_mut(index) else { return };
        let first = !consumer.was_open;
        consumer.mark_open();
        if std::mem::take(&mut consumer.is_in_outage)
            && let Some(restart) = self.shared.restart.get()
        {
            restart.on_consumer_resumed();
        }

        self.opening = self.opening.saturating_sub(1);
        self.seen.opening.record(consumer.began, now.saturating_sub(consumer.began));
        self.seen.compressed += u64::from(consumer.is_compressed());
        self.seen.compression_declined += u64::from(consumer.plan.compress && !consumer.is_compressed());
        self.shared.dashboards.fetch_add(u64::from(first && consumer.plan.is_dashboard), Ordering::SeqCst);
        self.shared.open.fetch_add(u64::from(first), Ordering::SeqCst);
    }

    /// Makes a consumer reconnect after a pause, if the run continues through restarts. Returns whether it does.
    fn schedule_retry(&mut self, index: usize) -> bool {
        let (Some(restart), Some(consumer)) = (self.shared.restart.get(), self.consumers.get_mut(index)) else {
            return false;
        };
        if !consumer.was_open {
            return false;
        }

        if consumer.is_open() {
            self.shared.ended.fetch_add(1, Ordering::SeqCst);
        } else {
            self.opening = self.opening.saturating_sub(1);
        }
        if !std::mem::replace(&mut consumer.is_in_outage, true) {
            restart.on_consumer_disconnected();
        }
        consumer.disconnect();
        self.retries.push_back((Instant::now() + RETRY_PAUSE, index));
        true
    }

    fn on_connection_status(&mut self, index: usize, status: ConnectionStatus) {
        if matches!(status, ConnectionStatus::Ended(_) | ConnectionStatus::Failed(_)) && self.schedule_retry(index) {
            return;
        }

        let Some(consumer) = self.consumers.get_mut(index) else { return };
        if matches!(status, ConnectionStatus::Broken(_)) {
            consumer.check.on_corrupt_event();
        }

        match status {
            ConnectionStatus::Open => {}
            ConnectionStatus::Failed(failure) => self.shared.abort_with_failure(failure),
            ConnectionStatus::Ended(why) | ConnectionStatus::Broken(why) => {
                let is_open = consumer.is_open();
                let was_open = consumer.was_open;
                consumer.disconnect();

                if !is_open {
                    self.shared.abort_with_failure(if was_open {
                        Failure::Stuck(format!("a consumer could not resume: {why}"))
                    } else {
                        Failure::WrongProtocol(format!(
                            "the connection closed before the server confirmed a subscription ({why})"
                        ))
                    });
                    return;
                }

                if !consumer.plan.stalls {
                    self.shared.ended.fetch_add(1, Ordering::SeqCst);
                    self.shared.record_problem(format!("the server ended a consumer's connection: {why}"));
                }
                if consumer.viewer.as_ref().is_some_and(|viewer| viewer.live_since.is_none()) {
                    let what = format!("the server ended a viewer's connection before it was live: {why}");
                    self.shared.abort_with_failure(Failure::Stuck(what));
                }
                if consumer.plan.reconnect_every.is_some() {
                    self.waiting.push_back(index);
                }
            }
        }
    }

    fn disconnect_if_due(&mut self, index: usize, events: u64) {
        let Some(consumer) = self.consumers.get_mut(index) else { return };
        let Some(every) = consumer.plan.reconnect_every else { return };
        consumer.until_disconnect = consumer.until_disconnect.saturating_sub(events);
        if consumer.until_disconnect == 0 && consumer.is_open() {
            consumer.until_disconnect = every;
            consumer.disconnect();
            self.seen.disconnects += 1;
            self.waiting.push_back(index);
        }
    }

    /// Finishes every consumer's checks and returns the results.
    fn finish_checks_into_stats(mut self, buffer: &mut [u8]) -> ConsumerStats {
        if !self.shared.is_stopped() && !self.shared.is_publishing_stopped() {
            let target = &*self.target;
            let shared = &*self.shared;
            let catch_up = CatchUp { target, shared, poll: &mut self.poll, verifier: &mut self.reader, buffer };
            match catch_up.read_until_caught_up(&mut self.consumers) {
                Ok(stats) => self.seen.caught_up = stats,
                Err(failure) => shared.abort_with_failure(failure),
            }
        }

        self.consumers.retain(|consumer| consumer.plan.catch_up_timeout.is_none());
        self.drain_stalled_consumers(buffer);
        self.acknowledger.close(&mut self.seen);

        let published = self.shared.published_counts();
        for consumer in &mut self.consumers {
            if consumer.plan.stalls {
                self.seen.stalled_disconnects += u64::from(consumer.was_open && !consumer.is_open());
            } else if consumer.was_open {
                // After an early end, events that a notice covers may still be on their way.
                if self.shared.restart.get().is_some() && !self.shared.is_publishing_stopped() {
                    for session in consumer.plan.follows.session_numbers() {
                        consumer.check.skip_announced_losses(session, published[session as usize]);
                    }
                }

                // If the run ended early, the rest of a message may still be on its way.
                let is_truncated = consumer.is_mid_message() && !self.shared.is_publishing_stopped();
                self.seen.tally.add(&consumer.check.final_counts(&published, is_truncated));
            }
            consumer.disconnect_with_tcp_reset();
        }
        self.seen
    }

    /// Drains the stalled consumers to learn whether the server dropped their events or disconnected them.
    fn drain_stalled_consumers(&mut self, buffer: &mut [u8]) {
        let mut stalled: Vec<&mut Consumer> = self.consumers.iter_mut().filter(|one| one.plan.stalls).collect();
        let mut quiet = 0;
        let mut left = STALLED_BYTES_MAX;
        while !stalled.is_empty() && quiet < QUIET_READS && left > 0 {
            let before = left;
            for consumer in &mut stalled {
                self.seen.stalled_shed += consumer.read_stalled_backlog(buffer, &mut left);
            }
            quiet = if left == before { quiet + 1 } else { 0 };
            if quiet > 0 {
                std::thread::sleep(POLL_TIMEOUT);
            }
        }
    }
}
