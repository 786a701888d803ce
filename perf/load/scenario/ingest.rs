//! The `ingest` scenario: measures publishing without consumers.

use crate::load::arguments::{CommonArgs, LoadArgs};
use crate::load::failure::Failure;
use crate::load::harness::Harness;
use crate::load::publishers::Pace;
use crate::load::report::Report;

pub(super) fn run(common: &CommonArgs, load: &LoadArgs) -> Result<Report, Failure> {
    let rig = Harness::from_load_args(common, load, None)?;
    let mut report = Report::new("ingest");
    let mut publishers = rig.connect_publishers(load)?;
    let pace = Pace::from_load_args(load);
    rig.warm_up(&mut publishers, pace, load.pace.warmup)?;
    let span = rig.measure_publishing(&mut publishers, &pace, "publishing")?;
    rig.mark_report_if_incomplete(&mut report);
    report.add_figure("published", span.sent as f64);
    report.add_figure("megabytes_per_s", publishers.stats.bytes as f64 / 1e6 / span.seconds);
    if let Some(cpu) = span.server_cpu.filter(|cpu| !cpu.is_zero()) {
        report.add_server_figure("megabytes_per_server_cpu_s", publishers.stats.bytes as f64 / 1e6 / cpu.as_secs_f64());
    }
    report.add_phase_stats(span);
    report.add_main_latencies("answer", "Response time", &publishers.stats.response_times);
    rig.report_problems(&mut report);
    Ok(report)
}
