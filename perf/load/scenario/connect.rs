//! The `connect` scenario: measures the connection rate and the cost of idle connections.

use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::load::arguments::{CommonArgs, ConsumerArgs, Filter};
use crate::load::consumers::plan_consumers;
use crate::load::failure::Failure;
use crate::load::harness::Harness;
use crate::load::report::Report;

pub(super) fn run(
    common: &CommonArgs,
    consumers: &ConsumerArgs,
    ramp: Option<u32>,
    hold: Duration,
) -> Result<Report, Failure> {
    // With `--filter all`, use a single session. Otherwise `--distinct-filters` would list one session per consumer in
    // every filter.
    let rig = Harness::new(common, if consumers.filter == Filter::All { 1 } else { consumers.consumers })?;
    let mut report = Report::new("connect");
    let memory = rig.server_memory_bytes();

    let mut plans = plan_consumers(consumers, &rig.shared);
    for plan in &mut plans {
        // Nothing is published, so the checkers need no per-session state.
        plan.follows = crate::load::delivery_check::FollowedSessions::none();
    }

    let (fleet, opening) = rig.measure_consumer_startup(plans, ramp.map(f64::from), false)?;
    let connections = rig.shared.open.load(Ordering::SeqCst);
    report.add_figure("opened", connections as f64);
    report.add_figure("opened_per_s", connections as f64 / opening.seconds);
    if let Some(cpu) = opening.server_cpu {
        report.add_server_figure("server_cpu_us_per_opening", cpu.as_secs_f64() * 1e6 / connections as f64);
    }

    let held = if rig.has_ended_early() { None } else { Some(rig.measure_for("holding", hold)?) };
    report.add_memory_per_connection(memory, rig.server_memory_bytes(), connections);
    if let Some((cpu, seconds)) = held.and_then(|held| Some((held.server_cpu?, held.seconds))) {
        report.add_server_figure("server_cpu_share_held", cpu.as_secs_f64() / seconds);
    }

    let seen = fleet.finish();
    rig.mark_report_if_incomplete(&mut report);
    report.add_compression_stats(&seen);
    report.add_main_latencies("opening", "Time to open", &seen.opening);

    // If every connection ended, the server has stopped: the run is incomplete rather than failed.
    let ended = rig.shared.ended.load(Ordering::SeqCst);
    if ended > 0 && ended != connections {
        report.add_error(format!("{ended} connections ended by the server"));
    }
    rig.report_problems(&mut report);
    Ok(report)
}
