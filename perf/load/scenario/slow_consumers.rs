//! The `slow` scenario: compares latency without and with consumers that stop reading. With `--cursor`, it also
//! checks that those consumers catch up.

use hdrhistogram::Histogram;

use crate::load::arguments::{CommonArgs, ConsumerArgs, LoadArgs};
use crate::load::consumers::{CatchUpStats, ConsumerStats, plan_consumers};
use crate::load::failure::Failure;
use crate::load::harness::Harness;
use crate::load::publishers::Pace;
use crate::load::report::Report;

const TOO_LIGHT: &str = "the load was too light to fill a stalled consumer's queue; raise --duration, --rate or --size, \
    or lower the relay's AEP_QUEUE_BYTES and AEP_MAX_BODY";
const NO_METRICS: &str = "GET /metrics failed, so it is unknown whether the load filled a stalled consumer's queue";

pub(super) fn run(
    common: &CommonArgs,
    consumers: &ConsumerArgs,
    load: &LoadArgs,
    share: f64,
) -> Result<Report, Failure> {
    let stalled = (f64::from(consumers.consumers) * share).round();
    if !(stalled >= 1.0 && stalled < f64::from(consumers.consumers)) {
        return Err(Failure::Usage("--stalled: must leave at least one consumer stalled and one reading".into()));
    }
    let stalled = stalled as u32;

    let mut report = Report::new("slow");
    let without = run_load_once(common, consumers, load, 0, &mut report)?.latency;
    report.add_percentiles("latency_without_stalled", &without.merged_histogram());
    if report.incomplete.is_some() {
        return Ok(report);
    }

    let with = run_load_once(common, consumers, load, stalled, &mut report)?;
    if report.incomplete.is_some() && with.latency.merged_histogram().is_empty() {
        return Ok(report);
    }

    report.add_figure("stalled", f64::from(stalled));
    if consumers.cursor {
        report_catch_up(&with.caught_up, &mut report);
    } else {
        report_drops(&with, &mut report);
    }

    let p99 = |times: &Histogram<u64>| times.value_at_percentile(99.0).max(1) as f64;
    let parts = with.latency.interleaved_histograms().iter().zip(without.interleaved_histograms());
    let parts = parts.filter(|(with, without)| !with.is_empty() && !without.is_empty());
    let parts = parts.map(|(with, without)| [p99(with), p99(without)]);
    report.add_ratio(
        "p99_with_to_without",
        [p99(&with.latency.merged_histogram()), p99(&without.merged_histogram())],
        parts,
    );
    Ok(report)
}

/// Adds what the server did to stalled consumers that have no cursor.
fn report_drops(with: &ConsumerStats, report: &mut Report) {
    report.add_figure("stalled_cut_by_server", with.stalled_disconnects as f64);
    report.add_figure("stalled_shed_announced", with.stalled_shed as f64);
    if with.stalled_disconnects + with.stalled_shed == 0 {
        report_light_load(report);
    }
}

fn report_light_load(report: &mut Report) {
    report.add_warning("slow-consumer handling was not tested");
    report.notes.push(TOO_LIGHT.into());
}

/// Adds what stalled consumers with a cursor received once they read again. Any delivery error fails the run.
fn report_catch_up(CatchUpStats { tally, gaps, disconnects, shed }: &CatchUpStats, report: &mut Report) {
    report.add_figure("stalled_cut_by_server", *disconnects as f64);
    report.add_figure("stalled_shed_announced", *shed as f64);
    report.add_figure("stalled_delivered", tally.delivered as f64);
    report.add_figure("stalled_gap_notices", *gaps as f64);
    report.add_figure("stalled_evicted", tally.covered_by_gaps as f64);
    report.add_figure("stalled_lost", tally.lost as f64);
    for (what, count) in tally.error_counts().into_iter().filter(|(_, count)| *count > 0) {
        report.add_error(format!("{count} {what} for stalled consumers"));
    }
}

/// Runs the load with `stalled` of the consumers not reading. Only a run with stalled consumers adds the main figures.
fn run_load_once(
    common: &CommonArgs,
    consumers: &ConsumerArgs,
    load: &LoadArgs,
    stalled: u32,
    report: &mut Report,
) -> Result<ConsumerStats, Failure> {
    let rig = Harness::from_load_args(common, load, Some(consumers))?;
    let mut plans = plan_consumers(consumers, &rig.shared);
    for plan in plans.iter_mut().take(stalled as usize) {
        plan.stalls = true;
        plan.catch_up_timeout = plan.uses_cursor.then_some(common.stall_timeout);
    }

    let memory = rig.server_memory_bytes();
    let fleet = rig.start_consumers(plans)?;
    if stalled == 0 {
        report.add_memory_per_connection(memory, rig.server_memory_bytes(), consumers.consumers.into());
    }

    // A catch-up is invisible to its consumer, so only the relay can show that there was one.
    let replays_before = (stalled > 0 && consumers.cursor && !rig.has_ended_early())
        .then(|| rig.metrics_target().fetch_started_replay_count());
    let mut publishers = rig.connect_publishers(load)?;
    let pace = Pace::from_load_args(load);
    rig.warm_up(&mut publishers, pace, load.pace.warmup)?;

    report.run = if stalled > 0 { "some stalled" } else { "none stalled" };
    let span = rig.measure_publishing(&mut publishers, &pace, report.run)?;
    let seen = fleet.finish();

    rig.mark_report_if_incomplete(report);
    if let Some(before) = replays_before
        && report.incomplete.is_none()
        && seen.caught_up.disconnects + seen.caught_up.shed == 0
    {
        match before.zip(rig.metrics_target().fetch_started_replay_count()) {
            Some((before, after)) if after > before => {}
            Some(_) => report_light_load(report),
            None => report.notes.push(NO_METRICS.into()),
        }
    }

    if stalled == 0 {
        report.update_verdict(&seen.tally);
        report.add_baseline_phase(span);
        report.add_percentile_curve("Latency", &seen.latency.merged_histogram());
    } else {
        report.add_consumer_stats(&seen, rig.expected_deliveries(&seen));
        report.add_phase_stats(span);
        report.add_delivery_latency(&seen.latency, &publishers.stats);
    }
    rig.report_problems(report);
    Ok(seen)
}
