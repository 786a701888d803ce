//! The `idle-match` scenario: compares the cost of publishing without and with many non-matching subscriptions.

use crate::load::arguments::{CommonArgs, FilterAttribute, LoadArgs};
use crate::load::consumers::ConsumerPlan;
use crate::load::delivery_check::FollowedSessions;
use crate::load::failure::Failure;
use crate::load::harness::Harness;
use crate::load::publishers::Pace;
use crate::load::report::Report;

pub(super) fn run(
    common: &CommonArgs,
    load: &LoadArgs,
    subscriptions: u32,
    per_connection: u32,
    shape: FilterAttribute,
) -> Result<Report, Failure> {
    let rig = Harness::from_load_args(common, load, None)?;
    if !rig.target.is_relay() {
        return Err(Failure::Usage("the idle-match scenario uses filters, so it requires an AEP relay".into()));
    }

    let mut report = Report::new("idle-match");
    let mut publishers = rig.connect_publishers(load)?;
    let pace = Pace::from_load_args(load);
    rig.warm_up(&mut publishers, pace, load.pace.warmup)?;

    let without = rig.measure_publishing(&mut publishers, &pace, "without subscriptions")?;
    report.run = "without subscriptions";
    report.add_percentile_curve("Response time", &publishers.stats.response_times.merged_histogram());
    if rig.has_ended_early() {
        rig.mark_report_if_incomplete(&mut report);
        report.add_figure("events_per_s_without", without.totals().events_per_s());
        report.add_baseline_phase(without);
        return Ok(report);
    }

    let memory = rig.server_memory_bytes();
    let fleet = rig.start_consumers(plan_idle_consumers(subscriptions, per_connection, shape))?;
    let after = rig.server_memory_bytes();
    report.add_memory_per_connection(memory, after, subscriptions.div_ceil(per_connection).into());
    if let (Some(before), Some(after)) = (memory, after) {
        let bytes = after.saturating_sub(before) as f64;
        report.add_server_figure("memory_per_subscription_bytes", bytes / f64::from(subscriptions));
    }

    let with = rig.measure_publishing(&mut publishers, &pace, "with subscriptions")?;
    let seen = fleet.finish();

    rig.mark_report_if_incomplete(&mut report);
    report.add_consumer_stats(&seen, 0);
    report.add_idle_subscription_comparison(&without, &with);
    report.add_baseline_phase(without);
    report.run = "with subscriptions";
    report.add_phase_stats(with);
    report.add_main_latencies("answer", "Response time", &publishers.stats.response_times);
    rig.report_problems(&mut report);
    Ok(report)
}

fn plan_idle_consumers(subscriptions: u32, per_connection: u32, shape: FilterAttribute) -> Vec<ConsumerPlan> {
    let filter = |number: u32| format!("{{\"{}\":\"tool.nobody.n{number}\"}}", shape.name());
    let plan = |first: u32| {
        let filters = (first..subscriptions.min(first + per_connection)).map(filter).collect();
        ConsumerPlan { websocket: true, ..ConsumerPlan::new(FollowedSessions::none(), filters) }
    };
    (0..subscriptions).step_by(per_connection as usize).map(plan).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subscriptions_are_spread_over_connections() {
        let plans = plan_idle_consumers(25, 10, FilterAttribute::Agent);
        let counts: Vec<usize> = plans.iter().map(|plan| plan.filters.len()).collect();
        assert_eq!(counts, [10, 10, 5]);
        assert_eq!(plans[2].filters[4], r#"{"agent":"tool.nobody.n24"}"#);
    }
}
