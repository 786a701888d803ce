//! The `resume` scenario: consumers replay buffered events, or resume after disconnects and restarts.

use std::time::Duration;

use crate::load::arguments::{CommonArgs, ConsumerArgs, LoadArgs, ServerKind};
use crate::load::consumers::plan_consumers;
use crate::load::failure::Failure;
use crate::load::harness::Harness;
use crate::load::history_check::HistoryCheck;
use crate::load::phase_stats::PhaseStats;
use crate::load::publishers::Pace;
use crate::load::report::Report;
use crate::load::restart::RestartState;

pub(super) fn run(
    common: &CommonArgs,
    consumers: &ConsumerArgs,
    load: &LoadArgs,
    preload: u64,
    reconnect_every: u64,
    restart_timeout: Option<Duration>,
) -> Result<Report, Failure> {
    let usage = |what: String| Err(Failure::Usage(what));
    if restart_timeout.is_some() && (!common.pid.is_empty() || common.metrics.is_some()) {
        let flag = if common.metrics.is_some() { "--metrics-url" } else { "--pid" };
        return usage(format!("{flag} cannot be used with --restart, because the restart ends that process"));
    }
    let reconnects = reconnect_every > 0 || restart_timeout.is_some();
    if preload == 0 && !reconnects {
        return usage(
            "nothing to measure: reconnects are off (--cut-every 0) and no events are stored for replay; add \
             --preload N to store N events"
                .into(),
        );
    }

    let rig = Harness::from_load_args(common, load, Some(consumers))?;
    let replays = rig.target.kind == ServerKind::Bare && !reconnects;
    if !rig.target.is_relay() && !replays {
        return usage(
            "the resume scenario requires an AEP relay; the baseline server (--kind bare) works only \
             without reconnects (--cut-every 0)"
                .into(),
        );
    }

    let kept = rig.target.replay_events_max()?.unwrap_or(u64::MAX);
    if preload.div_ceil(rig.sessions.into()) > kept {
        let most = kept.saturating_mul(rig.sessions.into());
        return usage(format!(
            "--preload: use at most {most} events, because the server keeps only {kept} events for each of the {} \
             sessions (--sessions)",
            rig.sessions
        ));
    }

    let session_names = (0..rig.shared.session_count()).map(|number| rig.shared.session_name(number));
    let restart =
        restart_timeout.map(|timeout| rig.shared.restart.get_or_init(|| RestartState::new(session_names, timeout)));
    let history_check = restart.map(|_| HistoryCheck::start(&rig.target, &rig.shared));
    let mut report = Report::new("resume");
    let mut publishers = rig.connect_publishers(load)?;
    let pace = Pace::from_load_args(load);
    if preload > 0 {
        rig.preload(&mut publishers, preload)?;
    }

    let mut plans = plan_consumers(consumers, &rig.shared);
    for plan in &mut plans {
        plan.from_beginning = preload > 0;
        plan.reconnect_every = (reconnect_every > 0).then_some(reconnect_every);
    }

    let memory = rig.server_memory_bytes();
    let (fleet, replay) = if preload > 0 {
        rig.measure_consumer_startup(plans, None, true)?
    } else {
        (rig.start_consumers(plans)?, PhaseStats::default())
    };

    report.add_memory_per_connection(memory, rig.server_memory_bytes(), consumers.consumers.into());
    if preload > 0 {
        report.add_figure("replayed", replay.delivered as f64);
        report.add_figure("replayed_per_s", replay.delivered as f64 / replay.seconds);
        if let Some(cpu) = replay.server_cpu {
            report.add_server_figure("server_cpu_us_per_replayed", cpu.as_secs_f64() * 1e6 / replay.delivered as f64);
        }
    }

    let live = reconnects && !rig.has_ended_early();
    let mut span = replay;
    if live {
        rig.warm_up(&mut publishers, pace, load.pace.warmup)?;
        span = rig.measure_publishing(&mut publishers, &pace, "publishing")?;
    }

    let seen = fleet.finish();
    rig.mark_report_if_incomplete(&mut report);
    report.add_figure("published", rig.shared.published_counts().iter().sum::<u64>() as f64);
    report.add_consumer_stats(&seen, rig.expected_deliveries(&seen));
    report.add_phase_stats(span);
    report.add_percentiles("opening", &seen.opening.merged_histogram());
    if live {
        // These latencies include the time that a consumer was disconnected.
        report.add_delivery_latency(&seen.latency, &publishers.stats);
    }
    if let Some(restart) = restart {
        // After an early end, the server may not answer.
        let is_back = report.incomplete.is_none() && restart.longest_outage().is_some();
        let history = history_check.filter(|_| is_back).map(|check| check.finish(&seen, consumers.cursor));
        report.add_restart_stats(restart, &seen.tally, history);
    } else if reconnects && seen.disconnects == 0 && report.incomplete.is_none() {
        report.add_warning("no consumer received --cut-every events, so resuming was not tested");
    }
    rig.report_problems(&mut report);
    Ok(report)
}
