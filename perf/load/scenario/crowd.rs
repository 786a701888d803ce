//! The `crowd` scenario: viewers join live sessions with their newest events, while other consumers are watching.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::json;

use super::provision;
use crate::load::arguments::{Binding, CommonArgs, CrowdArgs, ServerKind};
use crate::load::consumers::{ConsumerPlan, ConsumerThreads, JoinPlan, SlowLink, plan_named_session_consumers};
use crate::load::crowd_state::CrowdState;
use crate::load::failure::Failure;
use crate::load::harness::Harness;
use crate::load::jwt::{JwtSigner, refused_jwt_failure};
use crate::load::phase_stats::PhaseStats;
use crate::load::publishers::{Pace, Publishers};
use crate::load::report::Report;
use crate::load::server_usage;
use crate::load::target_server::Identity;

/// How often a thread checks whether all viewers are live.
const WATCH_INTERVAL: Duration = Duration::from_millis(5);

/// The time until the last viewer was live, and the server's CPU time in it.
type JoiningCost = (Duration, Option<Duration>);

/// Runs a crowd whose options [have their defaults](CrowdArgs::with_defaults).
pub(super) fn run(common: &CommonArgs, crowd: &CrowdArgs) -> Result<Report, Failure> {
    if !matches!((common.kind, crowd.consumers.binding), (ServerKind::Aep, _) | (ServerKind::Bare, Binding::Sse)) {
        return Err(Failure::Usage("the crowd scenario requires --kind aep, or --kind bare with --binding sse".into()));
    }
    if crowd.consumers.consumers == 0 {
        return Err(Failure::Usage("--consumers: must be at least 1 in a crowd".into()));
    }

    let signer = JwtSigner::new(&crowd.jwt)?;
    let publisher_jwt = signer.as_ref().filter(|_| common.token.is_none()).map(|signer| {
        signer.sign("aep-load", &json!({ "publish": true, "read": true, "inspect": true }), run_time(crowd))
    });
    let common = &CommonArgs { token: publisher_jwt.clone().or_else(|| common.token.clone()), ..common.clone() };
    measure(common, crowd, signer.as_ref()).map_err(|failure| match failure {
        Failure::Unauthorized { request, .. } if publisher_jwt.is_some() => refused_jwt_failure(request),
        other => other,
    })
}

fn run_time(crowd: &CrowdArgs) -> Duration {
    crowd.load.pace.warmup.saturating_add(crowd.load.pace.duration)
}

fn measure(common: &CommonArgs, crowd: &CrowdArgs, signer: Option<&JwtSigner<'_>>) -> Result<Report, Failure> {
    let load = &crowd.load;
    let pace = Pace::from_load_args(load);
    let rig = Harness::from_load_args(common, load, Some(&crowd.all_consumers()))?;
    let is_cluster = rig.target.servers().count() > 1;
    rig.shared.crowd.get_or_init(|| CrowdState::new(rig.sessions, is_cluster));
    let mut report = Report::new("crowd");

    let preload = crowd.preloaded_event_count(rig.sessions);
    if preload > 0 {
        rig.preload(&mut rig.connect_publishers(load)?, preload)?;
    }

    let memory = rig.server_memory_bytes();
    let (watchers, viewers) = plan_crowd(&rig, crowd, signer);
    let watchers = rig.start_consumers(watchers)?;
    let mut publishers = rig.connect_publishers(load)?;
    rig.warm_up(&mut publishers, pace, load.pace.warmup)?;

    let viewers = ConsumerThreads::start(&rig.target, &rig.shared, viewers, common.thread_count(), None)?;
    let metrics_before = (!rig.has_ended_early()).then(|| provision::scrape_metrics(rig.metrics_target()));
    let (mut span, joining) = measure_joins(&rig, crowd, &mut publishers, &pace)?;
    report.add_memory_per_connection(memory, span.server_memory, rig.shared.open.load(Ordering::SeqCst));

    // The relay's memory must be read while the clients are connected. After an early end, it may not answer.
    if let Some(before) = metrics_before.filter(|_| !rig.has_ended_early()) {
        let after = provision::scrape_metrics(rig.metrics_target());
        report.provision = Some(provision::estimate(&mut span, publishers.stats.bytes, before, after));
    }

    let mut seen = viewers.finish();
    seen.add(&watchers.finish());
    rig.mark_report_if_incomplete(&mut report);
    let missing = rig.shared.unsettled.load(Ordering::SeqCst);
    if missing > 0 {
        report.incomplete.get_or_insert(format!("{missing} of the {} viewers never became live", crowd.viewers));
    }

    report.add_join_stats(&seen.viewers, joining);
    report.add_figure("published", rig.shared.published_counts().iter().sum::<u64>() as f64);
    report.add_consumer_stats(&seen, rig.expected_deliveries(&seen));
    if seen.gaps + seen.tally.shed > 0 {
        report.add_warning("the server announced that viewers missed events");
        report.conclusion = Some("nothing else was lost, duplicated, out of order or damaged".into());
    }
    report.add_phase_stats(span);
    report.add_delivery_latency(&seen.latency, &publishers.stats);
    report.add_viewer_latency(&seen.viewers);
    report.evaluate_viewers(&seen.viewers, common.p99, &crowd.joins);
    rig.report_problems(&mut report);
    Ok(report)
}

/// Plans the consumers that watch from the start, and the viewers that join.
fn plan_crowd(
    rig: &Harness<'_>,
    crowd: &CrowdArgs,
    signer: Option<&JwtSigner<'_>>,
) -> (Vec<ConsumerPlan>, Vec<ConsumerPlan>) {
    let mut watchers = plan_named_session_consumers(&crowd.all_consumers(), &rig.shared);
    for (number, plan) in watchers.iter_mut().enumerate() {
        if let Some(signer) = signer {
            let sessions: Vec<_> = plan.follows.session_numbers().map(|it| rig.shared.session_name(it)).collect();
            let grants = json!({ "read": [{ "filter": { "session": sessions }, "capture": "full" }] });
            let subject = format!("viewer-{:08x}-{number}", rig.shared.run);
            plan.identity = Identity::Jwt(signer.sign(&subject, &grants, run_time(crowd)));
        } else if crowd.joins.anonymous {
            plan.identity = Identity::Anonymous;
        }
    }

    let joins = &crowd.joins;
    let mut viewers = watchers.split_off(crowd.consumers.consumers as usize);
    let slow_count = |viewers: u32| (f64::from(viewers) * joins.slow_share).round();
    for (number, plan) in (0..).zip(&mut viewers) {
        let at = joins.join_within.unwrap_or_default().mul_f64(f64::from(number) / f64::from(crowd.viewers));
        let is_slow = slow_count(number + 1) > slow_count(number);
        let slow_link = is_slow.then_some(SlowLink { bytes_per_s: joins.slow_rate, until: crowd.load.pace.duration });
        plan.join = Some(JoinPlan { at, last: joins.last, slow_link });
    }
    (watchers, viewers)
}

/// Measures the phase in which the viewers join. Also returns the cost of the joins, if all viewers became live.
fn measure_joins(
    rig: &Harness<'_>,
    crowd: &CrowdArgs,
    publishers: &mut Publishers,
    pace: &Pace,
) -> Result<(PhaseStats, Option<JoiningCost>), Failure> {
    let (common, shared) = (rig.common, &*rig.shared);
    // The phase must not end before every viewer is live.
    shared.unsettled.fetch_add(crowd.viewers.into(), Ordering::SeqCst);
    // The requests that probe the network must not count as a cost of the joins.
    rig.idle_network_times(pace);

    let has_ended = AtomicBool::new(false);
    let cpu_before = server_usage::cpu_time(common);
    let began = Instant::now();
    let await_joins = || {
        let are_all_live = || shared.unsettled.load(Ordering::SeqCst) == 0;
        while !are_all_live() && !has_ended.load(Ordering::SeqCst) {
            thread::sleep(WATCH_INTERVAL);
        }
        are_all_live().then(|| (began.elapsed(), server_usage::cpu_time_since(common, cpu_before)))
    };

    thread::scope(|scope| {
        let joining = scope.spawn(await_joins);
        let span = rig.measure_publishing(publishers, pace, "joining");
        has_ended.store(true, Ordering::SeqCst);
        Ok((span?, joining.join().ok().flatten()))
    })
}
