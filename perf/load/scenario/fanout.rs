//! The `fanout` scenario: measures delivery from publishers to many consumers.

use std::sync::atomic::Ordering;

use crate::load::arguments::{BackgroundConsumerArgs, Common, ConsumerArgs, LoadArgs};
use crate::load::consumers::{Fleet, numbered_plans, plans, quiet_plans};
use crate::load::failure::Failure;
use crate::load::publishers::Pace;
use crate::load::report::Report;
use crate::load::rig::Rig;

pub(super) fn run(
    common: &Common,
    consumers: &ConsumerArgs,
    load: &LoadArgs,
    background: &BackgroundConsumerArgs,
) -> Result<Report, Failure> {
    let rig = Rig::for_load(common, load, Some(consumers))?;
    let mut report = Report::new("fanout");
    let memory = rig.server_memory();
    let fleet =
        rig.open([plans(consumers, &rig.shared), quiet_plans(consumers, &rig.shared, background.quiet)].concat())?;
    report.memory(memory, rig.server_memory(), (consumers.consumers + background.quiet).into());
    let mut publishers = rig.publishers(load)?;
    let pace = Pace::of_load(load);
    rig.warm_up(&mut publishers, pace, load.pace.warmup)?;
    let joining = consumers.consumers..consumers.consumers.saturating_add(background.joining(&load.pace));
    let late = background.joins.map(|rate| rig.join_gradually(numbered_plans(consumers, &rig.shared, joining), rate));
    let late = late.transpose()?;
    let span = rig.publish(&mut publishers, &pace, "publishing")?;
    // A server may allocate a connection's compressor only when it first sends to it.
    if let (Some(before), Some(after)) = (memory, rig.server_memory()) {
        let connections = rig.shared.open.load(Ordering::SeqCst) as f64;
        report.figure("final_memory_per_connection_bytes", after.saturating_sub(before) as f64 / connections);
    }
    let late = late.map(Fleet::finish);
    let mut seen = fleet.finish();
    if let Some(late) = late {
        report.figure("joined", late.opening.whole().len() as f64);
        seen.add(&late);
    }
    rig.finish(&mut report);
    report.figure("published", rig.shared.published().iter().sum::<u64>() as f64);
    report.seen(&seen, rig.expected(&seen));
    report.span(span);
    report.delivery_latency(&seen.latency, &publishers.stats);
    rig.report_problems(&mut report);
    Ok(report)
}
