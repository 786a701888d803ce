//! The harness that starts publishers and consumers, monitors them and measures each phase as a [`PhaseStats`].
//!
//! A failure before anything is measured is returned as an error. A later one yields a partial report that is marked as
//! incomplete. An interrupt always does, and the remaining phases are skipped.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::HashMap;
use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use super::arguments::{Binding, CommonArgs, ConsumerArgs, LoadArgs, PaceArgs, PublishTransport, ServerKind};
use super::consumers::{ConsumerPlan, ConsumerStats, ConsumerThreads};
use super::event::trace::Trace;
use super::event::trace_replay::TraceReplay;
use super::event::{EventGenerator, EventSource};
use super::evictions::report_evicted_sessions;
use super::failure::Failure;
use super::network_probe::{Congestion, IdleNetwork};
use super::phase_stats::{PhaseStats, TimelineSampler};
use super::process_stats::{self, ThreadTime, cpu_count};
use super::publishers::{Pace, PublisherPlan, Publishers, thread_panic_failure};
use super::report::Report;
use super::run_state::{RunState, new_run_id};
use super::schedule_stats::{BUSY, ScheduleStats, p99};
use super::server_usage;
use super::target_server::Target;
use super::unit_format::format_number;

/// Events per batch while preloading.
pub(crate) const PRELOAD_BATCH: u32 = 500;
/// The monitoring interval.
const TICK: Duration = Duration::from_millis(10);
/// How long to wait for events in flight after an interrupt.
const GRACE: Duration = Duration::from_millis(500);

/// The target and shared state of one run.
#[derive(Debug)]
pub(crate) struct Harness<'a> {
    pub(crate) target: Arc<Target>,
    pub(crate) shared: Arc<RunState>,
    pub(crate) sessions: u32,
    pub(crate) common: &'a CommonArgs,
    metrics_target: Option<Target>,
    /// Measured before the first phase that has a schedule.
    idle_network: OnceCell<IdleNetwork>,
    /// The failure that ended the run early.
    early_failure: RefCell<Option<Failure>>,
    /// Whether consumers reconnect if the server ends their connections.
    consumers_resume: Cell<bool>,
}

/// A phase's name and a function that returns its completed fraction.
struct PhaseProgress<'a>(&'a str, &'a dyn Fn() -> f64);

/// The counters at the start of a span.
#[derive(Debug)]
struct CounterSnapshot {
    at: Instant,
    date: SystemTime,
    sent: u64,
    delivered: u64,
    wire_bytes: u64,
    event_bytes: u64,
    foreign_bytes: u64,
    excused: u64,
    server_cpu: Option<Duration>,
    server_threads: HashMap<u32, ThreadTime>,
    threads: HashMap<u32, ThreadTime>,
}

impl CounterSnapshot {
    /// Returns the fraction of `time` that has elapsed since the start.
    fn elapsed_fraction(&self, time: Duration) -> f64 {
        (self.at.elapsed().as_secs_f64() / time.as_secs_f64()).min(1.0)
    }
}

impl<'a> Harness<'a> {
    /// Prepares a run, after checking that the target responds.
    pub(crate) fn new(common: &'a CommonArgs, sessions: u32) -> Result<Self, Failure> {
        Self::with_trace(common, sessions, None)
    }

    /// Prepares a run with the events and sessions that the arguments describe.
    pub(crate) fn from_load_args(
        common: &'a CommonArgs,
        load: &LoadArgs,
        consumers: Option<&ConsumerArgs>,
    ) -> Result<Self, Failure> {
        let rig = Self::with_trace(
            common,
            load.validated_session_count(consumers, &common.session_prefix)?,
            load.trace.clone(),
        )?;
        if load.trace.is_some()
            && common.kind == ServerKind::Bare
            && consumers.is_some_and(|them| them.binding != Binding::Ws)
        {
            return Err(Failure::Usage("--trace with --kind bare requires --binding ws".into()));
        }
        Ok(rig)
    }

    fn with_trace(common: &'a CommonArgs, sessions: u32, trace: Option<Arc<Trace>>) -> Result<Self, Failure> {
        let target = Target::parse_list(common)?;
        target.servers().try_for_each(Target::check_reachable_and_kind)?;
        let run = new_run_id()?;
        let mut shared = RunState::new(run, sessions);
        shared.interrupted = Arc::clone(&common.interrupted);
        shared.session_prefix.clone_from(&common.session_prefix);
        shared.replay = trace.map(|trace| Arc::new(TraceReplay::new(trace, run, &common.session_prefix, sessions)));
        let target = Arc::new(target);
        let shared = Arc::new(shared);
        Ok(Self {
            target,
            shared,
            sessions,
            common,
            metrics_target: server_usage::parse_metrics_target(common)?,
            idle_network: OnceCell::new(),
            early_failure: RefCell::default(),
            consumers_resume: Cell::new(false),
        })
    }

    /// Returns the server's memory use in bytes, if that is known.
    pub(crate) fn server_memory_bytes(&self) -> Option<u64> {
        server_usage::memory_bytes(self.common)
    }

    /// Returns the servers to ask for the relays' metrics.
    pub(crate) fn metrics_target(&self) -> &Target {
        self.metrics_target.as_ref().unwrap_or(&self.target)
    }

    /// Starts consumers, and waits until all are subscribed.
    pub(crate) fn start_consumers(&self, plans: Vec<ConsumerPlan>) -> Result<ConsumerThreads, Failure> {
        let (fleet, _, ended) = self.start_and_await_consumers(plans, None, false)?;
        self.defer_interrupt(ended).map(|()| fleet)
    }

    /// Starts `rate` consumers per second, without waiting for them.
    pub(crate) fn start_consumers_gradually(
        &self,
        plans: Vec<ConsumerPlan>,
        rate: f64,
    ) -> Result<ConsumerThreads, Failure> {
        ConsumerThreads::start(&self.target, &self.shared, plans, 1, Some(rate))
    }

    /// Starts consumers and measures until all are subscribed and, with `replay`, have received the buffered events.
    pub(crate) fn measure_consumer_startup(
        &self,
        plans: Vec<ConsumerPlan>,
        ramp: Option<f64>,
        replay: bool,
    ) -> Result<(ConsumerThreads, PhaseStats), Failure> {
        let (fleet, span, ended) = self.start_and_await_consumers(plans, ramp, replay)?;
        let measured = if replay { span.delivered } else { self.shared.open.load(Ordering::SeqCst) };
        self.defer_failure_if_measured(measured > 0, ended)?;
        Ok((fleet, span))
    }

    /// Starts consumers and waits for them. Also returns the failure that ended the wait, if any.
    fn start_and_await_consumers(
        &self,
        plans: Vec<ConsumerPlan>,
        ramp: Option<f64>,
        replay: bool,
    ) -> Result<(ConsumerThreads, PhaseStats, Option<Failure>), Failure> {
        let wanted = self.shared.open.load(Ordering::SeqCst) + plans.len() as u64;
        self.target.publish_marker_for_reference_relay()?;
        if plans.iter().any(|plan| plan.uses_cursor) && self.shared.crowd.get().is_none() {
            self.target.servers().try_for_each(Target::require_cursors)?;
        }

        let resumes = self.shared.restart.get().is_some() || plans.iter().any(|plan| plan.reconnect_every.is_some());
        self.consumers_resume.set(resumes);
        let before = self.snapshot_counters();
        let fleet = ConsumerThreads::start(&self.target, &self.shared, plans, self.common.thread_count(), ramp)?;
        let mut timeline = self.new_timeline_sampler(&before);

        let opened = || {
            let [open, delivered, due] = [&self.shared.open, &self.shared.delivered, &self.shared.due]
                .map(|count| count.load(Ordering::Relaxed) as f64);
            if replay { delivered / due } else { open / wanted as f64 }
        };
        self.common.progress.start_next_phase(Duration::ZERO);
        let watched =
            self.monitor_until_done(&mut timeline, &PhaseProgress("opening", &opened), Duration::ZERO, || {
                let all_open = self.shared.open.load(Ordering::SeqCst) == wanted;
                all_open
                    && (!replay
                        || self.shared.is_delivery_complete()
                        || (!resumes && self.detect_all_disconnected().is_some()))
            });

        let open = self.shared.open.load(Ordering::SeqCst);
        let ended = match watched {
            Err(failure) => Some(failure),
            Ok(()) if open < wanted => {
                Some(Failure::Stuck(format!("the server confirmed only {open} of {wanted} subscriptions")))
            }
            Ok(()) if replay && !resumes && !self.shared.is_delivery_complete() => self.detect_all_disconnected(),
            Ok(()) => None,
        };
        Ok((fleet, self.phase_stats_since(&before, &[], timeline), ended))
    }

    /// Records an interrupt for a partial report, and returns any other failure as an error.
    fn defer_interrupt(&self, ended: Option<Failure>) -> Result<(), Failure> {
        self.defer_failure_if_measured(false, ended)
    }

    /// Records the failure for a partial report if anything was `measured` or the run was interrupted. Otherwise
    /// returns it as an error.
    pub(crate) fn defer_failure_if_measured(&self, measured: bool, ended: Option<Failure>) -> Result<(), Failure> {
        match ended {
            Some(failure) if measured || self.common.is_interrupted() => {
                self.early_failure.borrow_mut().get_or_insert(failure);
                Ok(())
            }
            Some(failure) => Err(failure),
            None => Ok(()),
        }
    }

    /// Returns whether the run ended early, in which case no further phase may start.
    pub(crate) fn has_ended_early(&self) -> bool {
        self.early_failure.borrow().is_some()
    }

    pub(crate) fn connect_publishers(&self, load: &LoadArgs) -> Result<Publishers, Failure> {
        let attributes = load.event_attributes(&self.common.session_prefix);
        let source = match &self.shared.replay {
            Some(replay) => EventSource::Replayed(Arc::clone(replay)),
            None => {
                let generator =
                    EventGenerator::new(self.shared.run, self.sessions, load.pace.size, attributes, &now_rfc3339());
                EventSource::Generated(generator)
            }
        };
        self.connect_publishers_with_source(source, &load.pace, load.publish)
    }

    /// Connects publishers of the events from `source`.
    pub(crate) fn connect_publishers_with_source(
        &self,
        source: EventSource,
        pace: &PaceArgs,
        transport: PublishTransport,
    ) -> Result<Publishers, Failure> {
        // Threads would race for a window, and a recording's first --events cannot be divided among them in advance.
        let needs_one_thread = pace.window.is_some() || (pace.events.is_some() && self.shared.replay.is_some());
        let threads_max = if needs_one_thread { 1 } else { self.common.extra_publisher_threads_max.saturating_add(1) };
        let threads = self.common.thread_count().min(pace.publishers as usize).min(threads_max);
        let plan = PublisherPlan {
            count: pace.publishers as usize,
            threads,
            transport,
            stall_timeout: self.common.stall_timeout,
        };
        Publishers::new(&self.target, &self.shared, source, plan)
    }

    /// Publishes without measuring, and waits for delivery.
    pub(crate) fn publish_unmeasured(
        &self,
        publishers: &mut Publishers,
        pace: &Pace,
        doing: &str,
    ) -> Result<(), Failure> {
        let (_, ended) = self.run_phase(publishers, pace, doing, false);
        self.defer_interrupt(ended)
    }

    /// Measures a publishing phase, until everything is delivered or progress stops.
    pub(crate) fn measure_publishing(
        &self,
        publishers: &mut Publishers,
        pace: &Pace,
        doing: &str,
    ) -> Result<PhaseStats, Failure> {
        let due = self.shared.due.load(Ordering::SeqCst);
        let (span, ended) = self.run_phase(publishers, pace, doing, true);
        self.defer_failure_if_measured(!publishers.stats.response_times.histograms_per_second().is_empty(), ended)?;

        let lacks_deliveries =
            self.shared.mean_consumers_per_session() > 0.0 && self.shared.due.load(Ordering::SeqCst) == due;
        if span.sent == 0 || lacks_deliveries {
            let which = if span.sent == 0 { "" } else { " to a session with consumers" };
            let what =
                format!("nothing was measured, because no event was published{which}; raise --events or --duration");
            self.early_failure.borrow_mut().get_or_insert(Failure::Usage(what));
        }
        Ok(span)
    }

    /// Returns the network's times without load, if `pace` has a schedule to compare them with.
    pub(crate) fn idle_network_times(&self, pace: &Pace) -> Option<IdleNetwork> {
        pace.is_scheduled().then(|| *self.idle_network.get_or_init(|| IdleNetwork::measure(&self.target)))
    }

    /// Runs a publishing phase. Also returns the failure that ended it, if any.
    fn run_phase(
        &self,
        publishers: &mut Publishers,
        pace: &Pace,
        doing: &str,
        is_measured: bool,
    ) -> (PhaseStats, Option<Failure>) {
        publishers.reset_stats();
        if self.common.is_interrupted() {
            self.shared.stop_publishing();
            return (PhaseStats::default(), Some(Failure::Interrupted));
        }

        let network = self.idle_network_times(pace);
        let before = self.snapshot_counters();
        let mut timeline = self.new_timeline_sampler(&before);
        let published = || {
            let sent = self.shared.sent.load(Ordering::Relaxed) - before.sent;
            (sent as f64 / pace.events as f64).max(before.elapsed_fraction(pace.duration))
        };

        // A phase limited only by its event count has no planned duration.
        self.common.progress.start_next_phase(if pace.duration == Duration::MAX {
            Duration::ZERO
        } else {
            pace.duration
        });
        self.shared.longest_read_pass.store(0, Ordering::Relaxed);

        let failed = AtomicBool::new(false);
        let done = AtomicBool::new(false);
        let target = &*self.target;
        let shared = &*self.shared;
        let is_done = &done;
        let round_trip = network.unwrap_or_default().round_trip;

        let (published, congestion) = std::thread::scope(|scope| {
            let watcher = network.map(|idle| {
                scope.spawn(move || Congestion::probe_while_behind_schedule(target, idle, shared, is_done))
            });
            let publishing = scope.spawn(|| {
                // Publishers and consumers must count seconds from the same instant.
                let start = shared.elapsed_ns();
                if is_measured {
                    shared.measured_from.store(start, Ordering::SeqCst);
                }
                let published = publishers.publish_at_pace(pace, start, round_trip);
                failed.store(published.is_err(), Ordering::SeqCst);
                published
            });

            let watched = self.monitor_until_done(&mut timeline, &PhaseProgress(doing, &published), GRACE, || {
                let is_complete = shared.is_delivery_complete() && !shared.is_in_outage();
                publishing.is_finished() && (is_complete || failed.load(Ordering::SeqCst))
            });
            if let Err(failure) = watched {
                self.shared.abort_with_failure(failure);
            }

            let published = publishing.join().unwrap_or_else(|_| Err(thread_panic_failure()));
            done.store(true, Ordering::SeqCst);
            let congestion = watcher.and_then(|watcher| {
                watcher.thread().unpark();
                watcher.join().ok()
            });
            (published, congestion)
        });

        // A consumer's failure also stops publishing, so it takes precedence.
        let ended = self.shared.take_failure().or(published.err());
        let ended = ended.or_else(|| self.shared.is_publishing_stopped().then_some(Failure::Interrupted));
        let ended = ended.or_else(|| self.detect_server_exit());
        if ended.is_some() {
            self.shared.stop_publishing();
        }

        let publisher_times = &publishers.stats.thread_times;
        let mut span = self.phase_stats_since(&before, publisher_times, timeline);
        span.events_limit = Some(pace.events).filter(|events| *events != u64::MAX);
        let is_publishing_saturated =
            publisher_times.iter().any(|time| (time.running + time.waiting).as_secs_f64() >= BUSY * span.seconds);

        publishers.merge_thread_stats();
        let read_pass = Duration::from_nanos(self.shared.longest_read_pass.load(Ordering::Relaxed));
        span.schedule = congestion.map(|congestion| ScheduleStats {
            sent: span.sent,
            planned_seconds: pace.rate.map_or(pace.duration.as_secs_f64(), |rate| span.sent as f64 / rate),
            taken_seconds: span.seconds,
            not_sent: publishers.stats.not_sent,
            is_stalled: ended.is_some() || span.excused > 0 || !self.shared.is_delivery_complete(),
            is_interrupted: ended.as_ref().is_some_and(|end| !end.is_overload() && !matches!(end, Failure::Stuck(_))),
            generator_limit: match ended {
                // More publishers do not help against a server that has hung or died.
                Some(Failure::Stuck(_)) => None,
                _ => publishers.stats.diagnose_publisher_shortage(round_trip),
            },
            reconnects: publishers.stats.reconnects,
            send_delay: p99(&publishers.stats.send_delay),
            runnable: span.runnable,
            server_runnable: span.server_runnable,
            response_time: p99(&publishers.stats.response_times.merged_histogram()),
            read_pass: (!is_publishing_saturated).then_some(read_pass),
            publishers_factor: publishers.stats.publisher_multiplier_to_keep_up(round_trip),
            round_trip,
            congestion,
        });
        (span, ended)
    }

    /// Waits until other threads are `done`. They must fail the run if they get stuck.
    pub(crate) fn wait_until(
        &self,
        doing: &str,
        share: &dyn Fn() -> f64,
        done: &dyn Fn() -> bool,
    ) -> Result<(), Failure> {
        let mut timeline = self.new_timeline_sampler(&self.snapshot_counters());
        self.common.progress.start_next_phase(Duration::ZERO);
        while !done() {
            self.sleep_and_sample_progress(&mut timeline, &PhaseProgress(doing, share), TICK)?;
            self.common.fail_if_interrupted()?;
        }
        Ok(())
    }

    /// Measures a phase of this duration, in which only other threads use the server.
    pub(crate) fn measure_for(&self, doing: &str, time: Duration) -> Result<PhaseStats, Failure> {
        let before = self.snapshot_counters();
        let mut timeline = self.new_timeline_sampler(&before);
        self.common.progress.start_next_phase(time);

        let ended = loop {
            let left = time.saturating_sub(before.at.elapsed());
            if left.is_zero() {
                break None;
            }

            if let Err(failure) = self.sleep_and_sample_progress(
                &mut timeline,
                &PhaseProgress(doing, &|| before.elapsed_fraction(time)),
                left.min(TICK),
            ) {
                break Some(failure);
            }
            if self.common.is_interrupted() {
                break Some(Failure::Interrupted);
            }
            if let Some(failure) = self.detect_all_disconnected() {
                break Some(failure);
            }
        };

        self.defer_failure_if_measured(true, ended)?;
        Ok(self.phase_stats_since(&before, &[], timeline))
    }

    /// Marks the report as incomplete if the run ended early.
    pub(crate) fn mark_report_if_incomplete(&self, report: &mut Report) {
        let ended = self.early_failure.take().or(self.shared.take_failure());
        if let Some(failure) = ended {
            report.incomplete.get_or_insert(failure.to_string());
        }
    }

    /// Publishes the warm-up, if there is one.
    pub(crate) fn warm_up(&self, publishers: &mut Publishers, pace: Pace, time: Duration) -> Result<(), Failure> {
        if !time.is_zero() {
            self.publish_unmeasured(publishers, &Pace { duration: time, events: u64::MAX, ..pace }, "warming up")?;
        }
        Ok(())
    }

    /// Publishes `events` unmeasured events as fast as possible, divided evenly among the sessions.
    pub(crate) fn preload(&self, publishers: &mut Publishers, events: u64) -> Result<(), Failure> {
        let pace = Pace {
            batch: PRELOAD_BATCH,
            rate: None,
            speed: None,
            window: None,
            duration: Duration::MAX,
            events,
            evenly: true,
        };
        self.publish_unmeasured(publishers, &pace, "preloading")
    }

    /// Adds the run's remaining problems to the report. Call it after adding the delivery counts.
    pub(crate) fn report_problems(&self, report: &mut Report) {
        let ended = self.shared.ended.load(Ordering::SeqCst);
        report.add_rare_count("connections_ended_by_server", ended);
        // A consumer that expects no more events loses none, but is missing from the load.
        if ended > 0 && report.sound && !self.consumers_resume.get() {
            report.incomplete.get_or_insert(format!("the server ended {ended} of the consumers' connections"));
        }
        report.notes.extend(self.shared.problems());
        // After an early end, the server may not answer.
        if report.incomplete.is_none() {
            report_evicted_sessions(&self.target, self.metrics_target(), &self.shared, report);
        }
        if let Some(trace) = self.shared.replay.as_ref().map(|replay| replay.trace()) {
            if trace.skipped > 0 {
                report.notes.push(format!(
                    "{} events of the trace have no session or no seq, and were left out",
                    trace.skipped
                ));
            }
            if trace.untimed > 0 {
                report.notes.push(format!(
                    "{} events of the trace have no RFC 3339 time, so their timing is unknown",
                    trace.untimed
                ));
            }
        }
    }

    pub(crate) fn expected_deliveries(&self, seen: &ConsumerStats) -> u64 {
        self.shared.due.load(Ordering::SeqCst).max(seen.tally.delivered)
    }

    /// Returns a failure if deliveries are missing, consumers were disconnected, and no server listens any more.
    fn detect_server_exit(&self) -> Option<Failure> {
        let is_refused = |server: &Target| match server.connect() {
            Err(Failure::Unreachable(_, error)) => {
                matches!(error.kind(), ErrorKind::ConnectionRefused | ErrorKind::NotFound)
            }
            _ => false,
        };
        let is_disconnected = !self.shared.is_delivery_complete() && self.shared.ended.load(Ordering::SeqCst) > 0;
        let is_gone = is_disconnected && self.target.servers().all(is_refused);
        is_gone.then(|| Failure::Stuck("the server stopped listening before it had delivered every event".into()))
    }

    /// Returns a failure if the server has ended every consumer's connection.
    fn detect_all_disconnected(&self) -> Option<Failure> {
        let ended = &self.shared.ended;
        let open = &self.shared.open;
        let all = ended.load(Ordering::SeqCst) >= open.load(Ordering::SeqCst);
        all.then(|| Failure::Stuck("the server ended every connection".into()))
    }

    /// Waits until `done`, or until there is no progress for twice `--patience`. After an interrupt, fails once `grace`
    /// has passed.
    fn monitor_until_done(
        &self,
        timeline: &mut TimelineSampler<'_>,
        doing: &PhaseProgress<'_>,
        grace: Duration,
        mut done: impl FnMut() -> bool,
    ) -> Result<(), Failure> {
        let mut last = (self.progress_counters(), Instant::now());
        let mut interrupted = None;
        while !done() {
            self.sleep_and_sample_progress(timeline, doing, TICK)?;
            if self.common.is_interrupted() {
                self.shared.stop_publishing();
                if interrupted.get_or_insert_with(Instant::now).elapsed() >= grace {
                    return Err(Failure::Interrupted);
                }
            }

            if let Some(restart) = self.shared.restart.get()
                && let Some(since) = restart.outage_start()
            {
                restart.check_timeout(since)?;
            }

            let movement = self.progress_counters();
            if movement != last.0 || self.shared.is_in_outage() {
                last = (movement, Instant::now());
            } else if last.1.elapsed() > self.common.stall_timeout * 2 {
                // Doubling the timeout lets a stuck publisher report its more specific error first.
                return Ok(());
            }
        }
        Ok(())
    }

    fn sleep_and_sample_progress(
        &self,
        timeline: &mut TimelineSampler<'_>,
        doing: &PhaseProgress<'_>,
        tick: Duration,
    ) -> Result<(), Failure> {
        std::thread::sleep(tick);
        if self.shared.is_stopped()
            && let Some(failure) = self.shared.take_failure()
        {
            return Err(failure);
        }
        timeline.sample(self.shared.sent.load(Ordering::Relaxed), self.shared.delivered.load(Ordering::Relaxed));
        let PhaseProgress(doing, share) = doing;
        self.common.progress.update(share(), || {
            let count = |count: &AtomicU64| format_number(count.load(Ordering::Relaxed) as f64);
            let RunState { open, sent, delivered, .. } = &*self.shared;
            let open = count(open);
            let sent = count(sent);
            let delivered = count(delivered);
            format!("{doing}; consumers {open}, events {sent}, deliveries {delivered}")
        });
        Ok(())
    }

    fn progress_counters(&self) -> [u64; 6] {
        let RunState { delivered, unsettled, sent, answered, open, scheduled_waits, .. } = &*self.shared;
        [delivered, unsettled, sent, answered, open, scheduled_waits].map(|count| count.load(Ordering::Relaxed))
    }

    fn snapshot_counters(&self) -> CounterSnapshot {
        // A request for the metrics takes time, which must not count as part of the phase.
        let server_cpu = server_usage::cpu_time(self.common);
        CounterSnapshot {
            at: Instant::now(),
            date: SystemTime::now(),
            sent: self.shared.sent.load(Ordering::SeqCst),
            delivered: self.shared.delivered.load(Ordering::SeqCst),
            wire_bytes: self.shared.wire_bytes.load(Ordering::SeqCst),
            event_bytes: self.shared.event_bytes.load(Ordering::SeqCst),
            foreign_bytes: self.shared.foreign_bytes.load(Ordering::SeqCst),
            excused: self.shared.excused.load(Ordering::SeqCst),
            server_cpu,
            server_threads: process_stats::thread_times(&self.common.pid),
            threads: process_stats::own_thread_times(),
        }
    }

    fn new_timeline_sampler(&self, before: &CounterSnapshot) -> TimelineSampler<'a> {
        let cpu = before.server_cpu.unwrap_or_default();
        TimelineSampler::new(&self.common.pid, before.at, before.sent, before.delivered, cpu)
    }

    fn phase_stats_since(
        &self,
        before: &CounterSnapshot,
        publishers: &[ThreadTime],
        timeline: TimelineSampler<'_>,
    ) -> PhaseStats {
        let seconds = before.at.elapsed().as_secs_f64();
        let server_cpu = server_usage::cpu_time_since(self.common, before.server_cpu);
        let threads: Vec<ThreadTime> = process_stats::own_thread_times()
            .into_iter()
            .map(|(thread, time)| time.since(before.threads.get(&thread).copied().unwrap_or_default()))
            .chain(publishers.iter().copied())
            .collect();
        let share = |time: Option<Duration>| time.unwrap_or_default().as_secs_f64() / seconds;

        PhaseStats {
            began: Some(before.date),
            seconds,
            sent: self.shared.sent.load(Ordering::SeqCst) - before.sent,
            delivered: self.shared.delivered.load(Ordering::SeqCst) - before.delivered,
            wire_bytes: self.shared.wire_bytes.load(Ordering::SeqCst) - before.wire_bytes,
            event_bytes: self.shared.event_bytes.load(Ordering::SeqCst) - before.event_bytes,
            foreign_bytes: self.shared.foreign_bytes.load(Ordering::SeqCst) - before.foreign_bytes,
            excused: self.shared.excused.load(Ordering::SeqCst) - before.excused,
            events_limit: None,
            server_cpu,
            server_memory: self.server_memory_bytes(),
            busiest_thread: share(threads.iter().map(|time| time.running).max()),
            runnable: share(threads.iter().map(|time| time.running + time.waiting).max()),
            server_runnable: process_stats::runnable_share(&self.common.pid, &before.server_threads, seconds),
            generator: share(Some(threads.iter().map(|time| time.running).sum())) / cpu_count() as f64,
            timeline: timeline.slices,
            schedule: None,
        }
    }
}

/// Returns the current time in RFC 3339 format.
pub(crate) fn now_rfc3339() -> String {
    humantime::format_rfc3339_millis(SystemTime::now()).to_string()
}
