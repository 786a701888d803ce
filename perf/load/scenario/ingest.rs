//! The `ingest` scenario: measures publishing without consumers.

use crate::load::arguments::{Common, LoadArgs};
use crate::load::failure::Failure;
use crate::load::publishers::Pace;
use crate::load::report::Report;
use crate::load::rig::Rig;

pub(super) fn run(common: &Common, load: &LoadArgs) -> Result<Report, Failure> {
    let rig = Rig::for_load(common, load, None)?;
    let mut report = Report::new("ingest");
    let mut publishers = rig.publishers(load)?;
    let pace = Pace::of_load(load);
    rig.warm_up(&mut publishers, pace, load.pace.warmup)?;
    let span = rig.publish(&mut publishers, &pace, "publishing")?;
    rig.finish(&mut report);
    report.figure("published", span.sent as f64);
    report.figure("megabytes_per_s", publishers.stats.bytes as f64 / 1e6 / span.seconds);
    if let Some(cpu) = span.server_cpu.filter(|cpu| !cpu.is_zero()) {
        report.figure("megabytes_per_server_cpu_s", publishers.stats.bytes as f64 / 1e6 / cpu.as_secs_f64());
    }
    report.span(span);
    report.times("answer", "Response time", &publishers.stats.response_times);
    rig.report_problems(&mut report);
    Ok(report)
}
