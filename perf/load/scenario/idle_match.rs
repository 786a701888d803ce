//! The `idle-match` scenario: compares the cost of publishing without and with many non-matching subscriptions.

use crate::load::arguments::{Common, LoadArgs, Shape};
use crate::load::check::Follows;
use crate::load::consumers::Plan;
use crate::load::failure::Failure;
use crate::load::publishers::Pace;
use crate::load::report::Report;
use crate::load::rig::Rig;

pub(super) fn run(
    common: &Common,
    load: &LoadArgs,
    subscriptions: u32,
    per_connection: u32,
    shape: Shape,
) -> Result<Report, Failure> {
    let rig = Rig::for_load(common, load, None)?;
    if !rig.target.is_relay() {
        return Err(Failure::Usage("the idle-match scenario uses filters, so it requires an AEP relay".into()));
    }
    let mut report = Report::new("idle-match");
    let mut publishers = rig.publishers(load)?;
    let pace = Pace::of_load(load);
    rig.warm_up(&mut publishers, pace, load.pace.warmup)?;
    let without = rig.publish(&mut publishers, &pace, "without subscriptions")?;
    report.run = "without subscriptions";
    report.curve("Response time", &publishers.stats.response_times.whole());
    if rig.has_ended_early() {
        rig.finish(&mut report);
        report.figure("events_per_s_without", without.whole().events_per_s());
        report.baseline(without);
        return Ok(report);
    }
    let memory = rig.server_memory();
    let fleet = rig.open(plans(subscriptions, per_connection, shape))?;
    let after = rig.server_memory();
    report.memory(memory, after, subscriptions.div_ceil(per_connection).into());
    if let (Some(before), Some(after)) = (memory, after) {
        let bytes = after.saturating_sub(before) as f64;
        report.figure("memory_per_subscription_bytes", bytes / f64::from(subscriptions));
    }
    let with = rig.publish(&mut publishers, &pace, "with subscriptions")?;
    let seen = fleet.finish();
    rig.finish(&mut report);
    report.seen(&seen, 0);
    report.compare_spans(&without, &with);
    report.baseline(without);
    report.run = "with subscriptions";
    report.span(with);
    report.times("answer", "Response time", &publishers.stats.response_times);
    rig.report_problems(&mut report);
    Ok(report)
}

fn plans(subscriptions: u32, per_connection: u32, shape: Shape) -> Vec<Plan> {
    let filter = |number: u32| format!("{{\"{}\":\"tool.nobody.n{number}\"}}", shape.attribute());
    let plan = |first: u32| {
        let filters = (first..subscriptions.min(first + per_connection)).map(filter).collect();
        Plan { websocket: true, ..Plan::new(Follows::none(), filters) }
    };
    (0..subscriptions).step_by(per_connection as usize).map(plan).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subscriptions_are_spread_over_connections() {
        let plans = plans(25, 10, Shape::Agent);
        let counts: Vec<usize> = plans.iter().map(|plan| plan.filters.len()).collect();
        assert_eq!(counts, [10, 10, 5]);
        assert_eq!(plans[2].filters[4], r#"{"agent":"tool.nobody.n24"}"#);
    }
}
