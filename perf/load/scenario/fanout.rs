//! The `fanout` scenario: measures delivery from publishers to many consumers.

use std::sync::atomic::Ordering;

use super::provision;
use crate::load::arguments::{BackgroundConsumerArgs, CommonArgs, ConsumerArgs, LoadArgs, PaceArgs};
use crate::load::consumers::{
    ConsumerThreads, plan_consumers, plan_dashboards, plan_numbered_consumers, plan_quiet_consumers,
};
use crate::load::failure::Failure;
use crate::load::harness::Harness;
use crate::load::publishers::Pace;
use crate::load::report::Report;
use crate::load::schedule_stats::OVERDUE_GRACE;

pub(super) fn run(
    common: &CommonArgs,
    consumers: &ConsumerArgs,
    load: &LoadArgs,
    background: &BackgroundConsumerArgs,
    preload: u64,
) -> Result<Report, Failure> {
    if consumers.consumers == 0 && background.dashboards == 0 {
        return Err(Failure::Usage("--consumers: must be at least 1 without --dashboards; or run `ingest`".into()));
    }

    let rig = Harness::from_load_args(common, load, Some(consumers))?;
    consumers.validate(rig.sessions, background.dashboards)?;
    let mut report = Report::new("fanout");

    // These publishers disconnect again, so that the measured ones start as they would without a preload.
    if preload > 0 {
        rig.preload(&mut rig.connect_publishers(load)?, preload)?;
    }

    let memory = rig.server_memory_bytes();
    let mut plans = plan_consumers(consumers, &rig.shared);
    plans.extend(plan_dashboards(consumers, &rig.shared, background.dashboards));
    plans.extend(plan_quiet_consumers(consumers, &rig.shared, background.quiet));
    let connections = plans.len() as u64;
    let fleet = rig.start_consumers(plans)?;
    report.add_memory_per_connection(memory, rig.server_memory_bytes(), connections);

    let mut publishers = rig.connect_publishers(load)?;
    let pace = Pace::from_load_args(load);
    rig.warm_up(&mut publishers, pace, load.pace.warmup)?;

    let metrics_before = (!rig.has_ended_early()).then(|| provision::scrape_metrics(rig.metrics_target()));

    let joining =
        consumers.consumers..consumers.consumers.saturating_add(background.joining_consumer_count(&load.pace));
    let late = background
        .joins
        .map(|rate| rig.start_consumers_gradually(plan_numbered_consumers(consumers, &rig.shared, joining), rate));
    let late = late.transpose()?;

    let mut span = rig.measure_publishing(&mut publishers, &pace, "publishing")?;
    // A server may allocate a connection's compressor only when it first sends to it.
    if let (Some(before), Some(after)) = (memory, rig.server_memory_bytes()) {
        let connections = rig.shared.open.load(Ordering::SeqCst) as f64 + f64::from(load.pace.publishers);
        let growth = after.saturating_sub(before) as f64;
        report.add_server_figure("final_memory_per_connection_bytes", growth / connections);
    }

    // The relay's memory must be read while the clients are connected. After an early end, it may not answer.
    if let Some(before) = metrics_before.filter(|_| !rig.has_ended_early()) {
        let after = provision::scrape_metrics(rig.metrics_target());
        report.provision = Some(provision::estimate(&mut span, publishers.stats.bytes, before, after));
    }

    let late = late.map(ConsumerThreads::finish);
    let mut seen = fleet.finish();
    if let Some(late) = late {
        let joined = late.opening.merged_histogram().len();
        report.add_figure("joined", joined as f64);
        let missing = due_join_count(background, &load.pace, span.seconds).saturating_sub(joined);
        if missing > 0 {
            report.mark_too_slow(format!("{missing} consumers were due to join but did not"));
        }
        seen.add(&late);
    }

    rig.mark_report_if_incomplete(&mut report);
    report.add_figure("published", rig.shared.published_counts().iter().sum::<u64>() as f64);
    report.add_consumer_stats(&seen, rig.expected_deliveries(&seen));
    report.add_phase_stats(span);
    report.add_delivery_latency(&seen.latency, &publishers.stats);
    report.add_dashboard_latency(&seen.dashboard_latency, &publishers.stats);
    rig.report_problems(&mut report);
    Ok(report)
}

/// Returns how many consumers must have joined in a phase of `seconds`. The latest may still be connecting.
fn due_join_count(background: &BackgroundConsumerArgs, pace: &PaceArgs, seconds: f64) -> u64 {
    let seconds = seconds.min(pace.duration.as_secs_f64()) - OVERDUE_GRACE.as_secs_f64();
    (background.joins.unwrap_or(0.0) * seconds.max(0.0)) as u64
}
