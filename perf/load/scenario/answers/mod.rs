//! The `answers` scenario: users stream answers to their own pages, as the npm package does.

mod checks;
mod event_loop;
mod routes;
mod thread_state;
mod tokens;
mod turn;
mod user;

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::thread::{self, ScopedJoinHandle};
use std::time::Duration;

use super::provision::{self, Scrape};
use crate::load::answer_arguments::AnswerArgs;
use crate::load::arguments::{CommonArgs, ServerKind};
use crate::load::failure::Failure;
use crate::load::harness::Harness;
use crate::load::network_probe::IdleNetwork;
use crate::load::phase_stats::PhaseStats;
use crate::load::publishers::thread_panic_failure;
use crate::load::report::Report;
use crate::load::run_state::RunState;
use crate::load::schedule_stats::{ScheduleStats, p99};
use crate::load::unit_format::format_number;
use crate::load::url::canonical_list;

use event_loop::run_users;
use routes::Routes;
use thread_state::AnswerStats;
use tokens::Tokens;

/// Each answer has a viewer and a publisher. Its reads of the history come between the publisher's connections.
pub(super) const CONNECTIONS_PER_ANSWER: u32 = 2;
/// A run has missed its load if less than this share of its answers was streaming, on average.
const RUNNING_SHARE_MIN: f64 = 0.9;
const LOSS_NOTE: &str = "the relay announced that it had lost events; give it a history, or raise its limits";

/// What all threads of a run share.
#[derive(Debug)]
struct Workload<'a> {
    arguments: &'a AnswerArgs,
    routes: Routes,
    tokens: &'a Tokens<'a>,
    shared: &'a RunState,
    stall_timeout: Duration,
}

impl Workload<'_> {
    /// Returns how long after the start of the measured phase a time of the run is, if it is within that phase.
    fn time_in_measurement(&self, time_ns: u64) -> Option<u64> {
        let since_start = time_ns.checked_sub(self.shared.measured_from.load(Ordering::Relaxed))?;
        (u128::from(since_start) < self.arguments.duration.as_nanos()).then_some(since_start)
    }
}

pub(super) fn run(common: &CommonArgs, arguments: &AnswerArgs) -> Result<Report, Failure> {
    if common.kind != ServerKind::Aep {
        return Err(Failure::Usage("the answers scenario requires --kind aep".into()));
    }
    let tokens = Tokens::new(common, arguments)?;
    // A relay that serves several keys is listed several times, but its metrics must count once.
    let urls = BTreeSet::from_iter(canonical_list(common.target()).map_err(Failure::Usage)?);
    let given_target = Some(Vec::from_iter(urls).join(","));
    let inspector = CommonArgs { token: tokens.inspector(), given_target, ..common.clone() };
    let rig = Harness::new(&inspector, 0).map_err(|failure| match failure {
        Failure::Unauthorized { request, .. } => tokens.failure_from_response(request, 401, String::new()),
        other => other,
    })?;
    let routes = Routes::new(common, &arguments.turns, rig.shared.run)?;
    let shared = &*rig.shared;
    let workload = Workload { arguments, routes, tokens: &tokens, shared, stall_timeout: common.stall_timeout };

    let mut report = Report::new("answers");
    let round_trip = IdleNetwork::measure(&rig.target).round_trip;
    let memory = rig.server_memory_bytes();
    let mut stats = AnswerStats::new();
    let span = thread::scope(|scope| {
        let answers = arguments.answers as usize;
        let count = common.thread_count().min(answers);
        let workload = &workload;
        let spawn = |first| scope.spawn(move || run_users(workload, (first..answers).step_by(count)));
        let threads: Vec<_> = (0..count).map(spawn).collect();

        let has_finished = || threads.iter().all(ScopedJoinHandle::is_finished);
        let span = run_phases(&rig, arguments, memory, &has_finished, &mut report);
        shared.stop.store(true, Ordering::SeqCst);
        for thread in threads {
            stats.add(&thread.join().map_err(|_| thread_panic_failure())?);
        }
        span
    })?;

    rig.mark_report_if_incomplete(&mut report);
    add_results(&mut report, &workload, &stats, span, round_trip, common.p99.is_some());
    Ok(report)
}

/// Waits until all answers stream, measures them, and waits until they have ended. `memory` is the idle server's.
fn run_phases(
    rig: &Harness<'_>,
    arguments: &AnswerArgs,
    memory: Option<u64>,
    has_finished: &dyn Fn() -> bool,
    report: &mut Report,
) -> Result<PhaseStats, Failure> {
    let shared = &rig.shared;
    let started = || shared.open.load(Ordering::SeqCst) as f64 / f64::from(arguments.answers);
    let starting = rig.wait_until("starting", &started, &|| started() >= 1.0 || has_finished());
    rig.defer_failure_if_measured(false, starting.err())?;
    let connections = arguments.answers * CONNECTIONS_PER_ANSWER;
    report.add_memory_per_connection(memory, rig.server_memory_bytes(), connections.into());
    if !rig.has_ended_early() {
        rig.measure_for("warming up", arguments.warmup)?;
    }
    if rig.has_ended_early() {
        return Ok(PhaseStats::default());
    }

    let before = scrape_metrics(rig, arguments);
    shared.measured_from.store(shared.elapsed_ns(), Ordering::SeqCst);
    let mut span = rig.measure_for("streaming", arguments.duration)?;
    if rig.has_ended_early() {
        return Ok(span);
    }
    // The relay's memory must be read while the clients are connected.
    let published_bytes = span.event_bytes;
    report.provision = Some(provision::estimate(&mut span, published_bytes, before, scrape_metrics(rig, arguments)));

    shared.stop_publishing();
    rig.defer_failure_if_measured(true, rig.wait_until("ending", &|| 1.0, has_finished).err())?;
    Ok(span)
}

fn scrape_metrics(rig: &Harness<'_>, arguments: &AnswerArgs) -> Scrape {
    if arguments.turns.proxy && rig.common.metrics.is_none() {
        return Err("the proxy hides the relays' metrics");
    }
    provision::scrape_metrics(rig.metrics_target())
}

fn add_results(
    report: &mut Report,
    Workload { arguments, shared, .. }: &Workload<'_>,
    stats: &AnswerStats,
    mut span: PhaseStats,
    round_trip: Duration,
    has_latency_limit: bool,
) {
    report.add_figure("turns", stats.turns as f64);
    report.add_figure("stored_events_read_back", stats.read_back as f64);
    report.add_delivery_counts(&stats.tally, shared.sent.load(Ordering::SeqCst));
    report.add_rare_count("covered_by_gaps", stats.tally.covered_by_gaps);
    if stats.tally.covered_by_gaps + stats.tally.shed > 0 {
        report.notes.push(LOSS_NOTE.into());
    }
    report.notes.extend(shared.problems());

    if report.incomplete.is_none() && stats.deltas == 0 && report.sound {
        report.incomplete = Some("nothing was measured, because no delta was due; raise --duration".into());
    } else if report.incomplete.is_none() {
        evaluate_running_answers(report, arguments, stats.deltas, &span, has_latency_limit);
    }

    span.schedule = Some(ScheduleStats {
        sent: span.sent,
        planned_seconds: span.seconds,
        taken_seconds: span.seconds,
        is_stalled: report.incomplete.is_some() || stats.tally.lost + stats.tally.covered_by_gaps > 0,
        is_interrupted: shared.has_received_signal(),
        send_delay: p99(&stats.send_delay),
        runnable: span.runnable,
        server_runnable: span.server_runnable,
        response_time: p99(&stats.turn_start),
        round_trip,
        ..ScheduleStats::default()
    });
    report.add_phase_stats(span);
    report.add_latency(&stats.latency, &stats.send_delay);
    if !stats.turn_start.is_empty() {
        report.add_percentiles("turn_start", &stats.turn_start);
    }
}

/// Reports how many answers were streaming on average. A user streams nothing while a turn begins or ends.
fn evaluate_running_answers(
    report: &mut Report,
    arguments: &AnswerArgs,
    deltas: u64,
    span: &PhaseStats,
    has_latency_limit: bool,
) {
    let intervals = arguments.duration.div_duration_f64(arguments.turns.delta_interval);
    let running = deltas as f64 / intervals;
    report.add_headline_figure("running_answers", running);
    if let Some(cpu) = span.server_cpu.filter(|cpu| !cpu.is_zero()) {
        report.add_server_figure("answers_per_server_cpu", running * span.seconds / cpu.as_secs_f64());
    }

    // Each answer may have a delta that is due just after the end.
    let answers = f64::from(arguments.answers);
    if deltas as f64 + answers < answers * intervals * RUNNING_SHARE_MIN {
        let [running, answers] = [running, answers].map(format_number);
        let what = format!("only {running} of {answers} answers were streaming, on average");
        if has_latency_limit { report.mark_too_slow(what) } else { report.add_warning(&what) }
    }
}
