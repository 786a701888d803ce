//! One publishing thread: sends its publishers' batches when they are due, and reads the responses.

mod recovery;

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use mio::{Events, Poll, Token, Waker};

use super::connection::{Batch, PublisherConnection};
use super::phase::Phase;
use super::publisher::Publisher;
use super::{Pace, PublisherPlan, PublisherStats};
use crate::load::event::EventSource;
use crate::load::failure::Failure;
use crate::load::latencies::record_nanoseconds;
use crate::load::run_state::RunState;
use crate::load::target_server::{SerializedEvent, Target};

const GATE: Token = Token(usize::MAX);
/// The maximum poll timeout, after which a stopped run is noticed.
const POLL_TIMEOUT: Duration = Duration::from_millis(50);
/// `epoll` has millisecond resolution, so waits shorter than this use `thread::sleep`.
const POLL_RESOLUTION_NS: u64 = 2_000_000;
/// Connections that are opened at once, to stay below any server's accept backlog.
const OPENING_MAX: usize = 64;
/// Readiness events per poll, and batches that are sent between two polls.
const ITERATION_WORK_MAX: usize = 256;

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

#[derive(Debug)]
pub(super) struct PublisherWorker {
    target: Arc<Target>,
    shared: Arc<RunState>,
    source: Arc<EventSource>,
    plan: PublisherPlan,
    poll: Poll,
    events: Events,
    publishers: Vec<Publisher>,
    /// The publishers that can send, by the time at which their next batch is due.
    queue: BinaryHeap<Reverse<(u64, usize)>>,
    /// Publishers that wait for the server to restart, and the time of their next attempt.
    retries: VecDeque<(Instant, usize)>,
    /// The current batch, kept to reuse its buffers.
    written: Vec<SerializedEvent>,
    /// When the window last held a batch back, in nanoseconds of the run.
    gated_until: u64,
    /// Events that this thread has sent and the server has not yet answered.
    unanswered: u64,
    /// The measurements of the latest phase.
    pub(super) stats: PublisherStats,
}

impl PublisherWorker {
    /// Connects the publishers of thread number `thread`.
    pub(super) fn new(
        target: &Arc<Target>,
        shared: &Arc<RunState>,
        source: &Arc<EventSource>,
        plan: PublisherPlan,
        thread: usize,
    ) -> Result<Self, Failure> {
        let poll = Poll::new().map_err(|error| Failure::Local("creating an event loop", error))?;
        let gate = Waker::new(poll.registry(), GATE).map_err(|error| Failure::Local("creating a waker", error))?;
        shared.add_publisher_waker(gate);

        let mut worker = Self {
            target: Arc::clone(target),
            shared: Arc::clone(shared),
            source: Arc::clone(source),
            plan,
            poll,
            events: Events::with_capacity(ITERATION_WORK_MAX),
            publishers: Vec::new(),
            queue: BinaryHeap::new(),
            retries: VecDeque::new(),
            written: Vec::new(),
            gated_until: 0,
            unanswered: 0,
            stats: PublisherStats::new(),
        };

        let numbers: Vec<usize> = (thread..plan.count).step_by(plan.threads).collect();
        for numbers in numbers.chunks(OPENING_MAX) {
            if shared.has_received_signal() {
                break;
            }

            worker.connect(numbers)?;
        }
        Ok(worker)
    }

    /// Connects the publishers with these numbers, and waits for their handshakes.
    fn connect(&mut self, numbers: &[usize]) -> Result<(), Failure> {
        let first = self.publishers.len();
        for &number in numbers {
            let connection = self.open_connection(number)?;
            let sessions = (number as u32..self.shared.session_count()).step_by(self.plan.count).collect();
            self.publishers.push(Publisher::new(number, connection, sessions));
        }

        let began = Instant::now();
        while !self.publishers[first..].iter().all(|publisher| publisher.connection.is_established()) {
            if self.shared.has_received_signal() {
                break;
            }
            if began.elapsed() > self.plan.stall_timeout {
                return Err(Failure::Stuck("the server did not accept a publisher's connection in time".into()));
            }
            self.poll_responses_until(u64::MAX, None)?;
        }
        Ok(())
    }

    fn open_connection(&self, number: usize) -> Result<PublisherConnection, Failure> {
        let server = self.target.server_at_index(number);
        let socket = server.start_connecting(None).map_err(|error| server.connection_failure(error))?;
        let mut connection =
            PublisherConnection::new(&self.target, self.plan.transport, socket, self.poll.registry(), Token(number))?;
        connection.repeats_requests = self.shared.restart.get().is_none();
        Ok(connection)
    }

    /// Publishes this thread's part of a phase, and returns when every batch that it sent has been answered.
    pub(super) fn publish(&mut self, pace: &Pace, mut phase: Phase) -> Result<(), Failure> {
        self.queue.clear();

        // Each thread has a fixed part of the events, or the first to start could send them all.
        phase.left = 0;
        for index in 0..self.publishers.len() {
            let publisher = &mut self.publishers[index];
            let sessions = self.shared.session_count();
            publisher.start_phase(if pace.evenly { publisher.event_quota(pace.events, sessions) } else { u64::MAX });
            phase.left +=
                if pace.evenly { publisher.share } else { phase.round_robin_share(publisher.number, pace.events) };
            if let (EventSource::Replayed(replay), Some(speed)) = (&*self.source, pace.speed) {
                publisher.follow_recorded_timing(Arc::clone(replay), speed, phase.start);
            }
            self.enqueue_next_batch(index, &phase, phase.start);
        }

        let result = self.run_phase(&mut phase);
        phase.end_early(self.shared.elapsed_ns());
        self.stats.reconnects = self.publishers.iter().map(|publisher| publisher.connection.reconnects).sum();
        self.stats.not_sent = self.overdue_event_count(&phase).min(phase.left);
        result
    }

    fn run_phase(&mut self, phase: &mut Phase) -> Result<(), Failure> {
        let mut moved = (self.progress_counters(), phase.start);
        while !self.shared.is_stopped() {
            let now = self.shared.elapsed_ns();
            if self.shared.is_publishing_stopped() {
                phase.end_early(now);
            }

            let is_server_away = !self.retries.is_empty() || self.shared.is_in_outage();
            self.retry_connections()?;

            let next = self.send_due_batches(phase)?;
            let is_answered = self.unanswered == 0;
            if is_answered && next == WaitFor::Response && (now >= phase.end || phase.left == 0) {
                return Ok(());
            }

            let is_idle = is_server_away || (is_answered && next != WaitFor::Gate);
            self.shared.scheduled_waits.fetch_add(u64::from(is_idle), Ordering::Relaxed);
            if is_idle || self.progress_counters() != moved.0 {
                moved = (self.progress_counters(), now);
            } else if Duration::from_nanos(now - moved.1) > self.plan.stall_timeout {
                if !is_answered {
                    self.record_unanswered_batch_ages(phase, now);
                    return Err(Failure::Stuck("the server stopped answering publishers".into()));
                }
                self.shared.record_problem("the server stopped delivering the published events");
                return Ok(());
            }

            let wake = match next {
                WaitFor::At(due) => due,
                _ => [phase.end, phase.deadline].into_iter().find(|time| *time > now).unwrap_or(u64::MAX),
            };
            self.poll_responses_until(wake, Some(phase))?;
            if next == WaitFor::Gate {
                self.gated_until = self.shared.elapsed_ns();
            }
        }
        Ok(())
    }

    /// Records the age of every batch in flight, which is the least that its latency will be.
    fn record_unanswered_batch_ages(&mut self, phase: &Phase, now: u64) {
        let dashboards = self.shared.dashboards.load(Ordering::SeqCst);
        let followers = self.shared.mean_consumers_per_session() - dashboards as f64;
        for batch in self.publishers.iter().flat_map(|publisher| publisher.connection.unanswered_batches()) {
            let due = batch.due.saturating_sub(phase.start);
            let age = now.saturating_sub(batch.due);
            self.stats.response_times.record(due, age);
            let deliveries = (batch.events as f64 * followers).round() as u64;
            if deliveries > 0 {
                self.stats.unanswered_deliveries.record_many(due, age, deliveries);
            }
            if dashboards > 0 {
                self.stats.unanswered_dashboard_deliveries.record_many(due, age, batch.events * dashboards);
            }
        }
    }

    /// Queues a publisher's next batch, if it has one and its connection can take it. Returns whether it did.
    fn enqueue_next_batch(&mut self, index: usize, phase: &Phase, now: u64) -> bool {
        let publisher = &mut self.publishers[index];
        let is_free =
            !publisher.is_queued && publisher.connection.is_established() && publisher.connection.is_flushed();
        if !is_free {
            return false;
        }

        let Some(due) = publisher.next_due_time(phase, now) else { return false };
        publisher.is_queued = true;
        self.queue.push(Reverse((due, index)));
        true
    }

    /// Sends batches that are due, and returns what to wait for next.
    fn send_due_batches(&mut self, phase: &mut Phase) -> Result<WaitFor, Failure> {
        for _ in 0..ITERATION_WORK_MAX {
            let now = self.shared.elapsed_ns();
            if now >= phase.deadline || phase.left == 0 {
                return Ok(WaitFor::Response);
            }
            let Some(&Reverse((due, index))) = self.queue.peek() else { return Ok(WaitFor::Response) };
            if due > now {
                return Ok(WaitFor::At(due));
            }
            // Without its consumers, the window may never open. Only sending shows whether the server is gone.
            let may_be_gone =
                self.publishers[index].connection.is_closed() && self.shared.ended.load(Ordering::SeqCst) > 0;
            if !may_be_gone && !self.shared.is_within_delivery_window(phase.ahead) {
                return Ok(WaitFor::Gate);
            }
            self.queue.pop();
            if !self.publishers[index].connection.is_established() {
                // It is queued again when it has reconnected.
                self.publishers[index].is_queued = false;
                continue;
            }
            self.send_batches_of_publisher(index, phase, due, now)?;
            self.enqueue_next_batch(index, phase, now);
        }
        Ok(WaitFor::At(0))
    }

    /// Returns counters that change whenever the run makes progress.
    fn progress_counters(&self) -> [u64; 2] {
        [&self.shared.delivered, &self.shared.answered].map(|count| count.load(Ordering::Relaxed))
    }

    /// Returns how many events were due in the phase but have not been sent.
    fn overdue_event_count(&self, phase: &Phase) -> u64 {
        let published = self.shared.published_counts();
        let overdue = self.publishers.iter().map(|publisher| match &publisher.timetable {
            Some(timetable) => timetable.overdue_event_count(phase.end, &published),
            None => phase.overdue_event_count(publisher.number, publisher.batches),
        });
        overdue.fold(0, u64::saturating_add)
    }

    /// Sends a publisher's next batch, and in the same write those that are already due. With one system call for each,
    /// a generator that has fallen behind would stay behind, and its own delay would hide the server's.
    fn send_batches_of_publisher(
        &mut self,
        index: usize,
        phase: &mut Phase,
        due: u64,
        now: u64,
    ) -> Result<(), Failure> {
        self.write_next_batch(index, phase, due, now);

        let has_window = phase.ahead != u64::MAX;
        while !has_window
            && phase.left > 0
            && self.publishers[index].connection.can_extend_write()
            && let Some(due) = self.publishers[index].next_due_time(phase, now).filter(|due| *due <= now)
        {
            self.write_next_batch(index, phase, due, now);
        }

        let sent = self.publishers[index].connection.send_queued(self.poll.registry());
        sent.or_else(|error| self.on_connection_error(index, error))
    }

    /// Adds a publisher's next batch to its connection's output.
    fn write_next_batch(&mut self, index: usize, phase: &mut Phase, due: u64, now: u64) {
        let publisher = &mut self.publishers[index];
        let batch =
            Batch { events: phase.take_batch(publisher.share), due: if phase.is_scheduled { due } else { now } };
        publisher.is_queued = false;
        self.unanswered += batch.events;
        publisher.batches += 1;
        publisher.share -= batch.events;
        if phase.is_scheduled {
            let possible_at = due.max(publisher.unblocked_at).max(self.gated_until);
            record_nanoseconds(&mut self.stats.send_delay, now.saturating_sub(possible_at));
        }
        self.written.resize_with(batch.events as usize, SerializedEvent::default);
        for written in &mut self.written {
            let (session, seq) = publisher.next_event(|session| self.shared.next_seq(session));
            written.session = session;
            written.seq = seq;
            written.text.clear();
            self.source.write_event(&mut written.text, session, seq, batch.due);
            self.stats.bytes += written.text.len() as u64;
        }
        if self.shared.restart.get().is_some() {
            publisher.unconfirmed.push_back((batch, self.written.clone()));
        }
        if self.shared.crowd.get().is_some() {
            publisher.in_flight.extend(self.written.iter().map(|event| (event.session, event.seq)));
        }
        publisher.connection.queue_batch(batch, |server, out| {
            server.push_batch_requests(out, self.plan.transport, self.shared.run, &self.written)
        });
    }

    /// Polls for responses, returning no later than `until`. Queues the publishers that can continue the `phase`.
    fn poll_responses_until(&mut self, until: u64, phase: Option<&Phase>) -> Result<(), Failure> {
        let left = until.saturating_sub(self.shared.elapsed_ns());
        let timeout = if left > POLL_RESOLUTION_NS {
            Duration::from_nanos(left - POLL_RESOLUTION_NS / 2).min(POLL_TIMEOUT)
        } else {
            Duration::ZERO
        };
        if timeout.is_zero() && left > 0 {
            // This delays reading responses, but no delivery latency depends on those.
            std::thread::sleep(Duration::from_nanos(left.min(POLL_RESOLUTION_NS / 4)));
        }

        match self.poll.poll(&mut self.events, Some(timeout)) {
            Err(error) if error.kind() != io::ErrorKind::Interrupted => return Err(Failure::Local("polling", error)),
            _ => {}
        }

        let ready = self.events.iter().filter(|event| event.token() != GATE);
        let ready: Vec<(usize, bool)> =
            ready.map(|event| (event.token().0 / self.plan.threads, event.is_read_closed())).collect();
        let now = self.shared.elapsed_ns();
        let start = phase.map_or(0, |phase| phase.start);
        for (index, closed) in ready {
            let Publisher { connection, busy_since, unconfirmed, in_flight, failed_at, .. } =
                &mut self.publishers[index];
            let was_established = connection.is_established();
            let answered = connection.on_ready(closed, self.poll.registry(), &mut |batch| {
                unconfirmed.pop_front();
                *failed_at = None;
                if let Some(crowd) = self.shared.crowd.get() {
                    in_flight
                        .drain(..batch.events as usize)
                        .for_each(|(session, seq)| crowd.on_confirmed(session, seq));
                }
                self.unanswered -= batch.events;
                self.shared.answered.fetch_add(batch.events, Ordering::SeqCst);
                self.stats.response_times.record(batch.due.saturating_sub(start), now.saturating_sub(batch.due));
                if let Some(previous) = busy_since.replace(now) {
                    record_nanoseconds(&mut self.stats.response_gaps, now - previous);
                }
            });
            if connection.in_flight_batch_count() == 0 {
                *busy_since = None;
            }

            match answered {
                Err(error) if phase.is_none() => return Err(error.into_failure(&self.target, "publishing")),
                Err(error) => self.on_connection_error(index, error)?,
                Ok(()) if !was_established && connection.is_established() => self.resend_unconfirmed(index)?,
                Ok(()) => {}
            }
            if phase.is_some_and(|phase| self.enqueue_next_batch(index, phase, now)) {
                self.publishers[index].unblocked_at = now;
            }
        }
        Ok(())
    }
}
