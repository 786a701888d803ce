//! The `sessions` scenario: sessions subscribe to events and acknowledge tracked ones, skipping some to force retries.
//!
//! Its streams check every event, so they do not use `worker_events=own`.

use std::sync::Arc;

use super::for_each_in_parallel;
use crate::load::arguments::{CommonArgs, PaceArgs, PublishTransport, ServerKind, SessionArgs};
use crate::load::consumers::{ConsumerPlan, SessionStream};
use crate::load::delivery_check::FollowedSessions;
use crate::load::event::session_workload::{SessionWorkload, control_event, publishing_session_name};
use crate::load::event::{EventGenerator, EventSource, session_name};
use crate::load::failure::Failure;
use crate::load::harness::{Harness, now_rfc3339};
use crate::load::publishers::Pace;
use crate::load::report::Report;

/// Non-matching subscriptions per session.
const UNMATCHED_PER_SESSION: u32 = 200;

pub(super) fn run(common: &CommonArgs, arguments: &SessionArgs, load: &PaceArgs) -> Result<Report, Failure> {
    arguments.validate(load)?;
    let common = CommonArgs { kind: ServerKind::Sessions, ..common.clone() };
    let workload = |run| Arc::new(SessionWorkload::new(run, load.publishers, arguments.tracking_options()));
    let rig = Harness::new(&common, workload(0).event_sequence_count())?;
    let workload = workload(rig.shared.run);

    let mut report = Report::new("sessions");
    let pending = rig.target.pending_delivery_count()?;
    let memory = rig.server_memory_bytes();

    open_sessions(&rig, &workload, arguments.subscribers)?;
    let fleet = rig.start_consumers(plan_stream_consumers(&rig, &workload, arguments))?;
    let generator =
        EventGenerator::from_fixed_text(rig.shared.run, load.size, workload.constant_event_texts(&now_rfc3339()));
    let mut publishers =
        rig.connect_publishers_with_source(EventSource::Generated(generator), load, PublishTransport::Http)?;

    let pace = Pace::new(load);
    rig.warm_up(&mut publishers, pace, load.warmup)?;

    let mut without = None;
    if arguments.unmatched > 0 {
        without = Some(rig.measure_publishing(&mut publishers, &pace, "without non-matching subscriptions")?);
        rig.defer_failure_if_measured(rig.has_ended_early(), open_unmatched_sessions(&rig, arguments.unmatched).err())?;
    }

    let span = rig.measure_publishing(&mut publishers, &pace, "publishing")?;
    if let (Some(before), Some(after)) = (memory, rig.server_memory_bytes()) {
        let sessions = f64::from(arguments.subscribers.max(1));
        report.add_server_figure("memory_per_session_bytes", after.saturating_sub(before) as f64 / sessions);
    }

    let seen = fleet.finish();
    rig.mark_report_if_incomplete(&mut report);
    let published = rig.shared.published_counts();
    report.add_figure("published", published.iter().sum::<u64>() as f64);
    report.add_consumer_stats(&seen, rig.expected_deliveries(&seen));
    if workload.has_tracked_events() {
        // Without streams, nothing is acknowledged and all tracked events stay pending.
        let tracked = (0..).zip(&published).filter(|(strand, _)| workload.is_tracked(*strand)).map(|(_, count)| count);
        let kept = if arguments.streams == 0 { tracked.sum() } else { 0 } * u64::from(arguments.subscribers.max(1));
        let left_pending = match rig.target.pending_delivery_count() {
            Err(_) if report.incomplete.is_some() => None,
            count => Some(count?.abs_diff(pending + kept)),
        };
        report.add_delivery_outcomes(&seen, left_pending);
    }

    if let Some(without) = without {
        report.add_idle_subscription_comparison(&without, &span);
        report.run = "without non-matching subscriptions";
        report.add_baseline_phase(without);
        report.run = "with non-matching subscriptions";
    }
    report.add_phase_stats(span);
    report.add_percentiles("answer", &publishers.stats.response_times.merged_histogram());
    report.add_delivery_latency(&seen.latency, &publishers.stats);
    rig.report_problems(&mut report);
    Ok(report)
}

fn open_sessions(rig: &Harness<'_>, workload: &SessionWorkload, subscribers: u32) -> Result<(), Failure> {
    let run = rig.shared.run;
    let own =
        if subscribers == 0 && workload.has_tracked_events() { workload.subscription_payloads() } else { Vec::new() };
    let subscribing = (0..subscribers).map(|number| (session_name(run, number), workload.subscription_payloads()));
    open_with_subscriptions(
        rig,
        &std::iter::once((publishing_session_name(run), own)).chain(subscribing).collect::<Vec<_>>(),
    )
}

/// Opens sessions with non-matching subscriptions.
fn open_unmatched_sessions(rig: &Harness<'_>, subscriptions: u32) -> Result<(), Failure> {
    let session = |first: u32| {
        let numbers = first..subscriptions.min(first + UNMATCHED_PER_SESSION);
        let filters = numbers.map(|number| format!("{{\"source\":\"nobody-{number}\"}}")).collect();
        (format!("idle-{:08x}-{first}", rig.shared.run), filters)
    };
    open_with_subscriptions(
        rig,
        &(0..subscriptions).step_by(UNMATCHED_PER_SESSION as usize).map(session).collect::<Vec<_>>(),
    )
}

/// Opens each session with its subscriptions.
fn open_with_subscriptions(rig: &Harness<'_>, sessions: &[(String, Vec<String>)]) -> Result<(), Failure> {
    let target = &rig.target;
    for_each_in_parallel(rig.common, sessions, |(session, filters)| {
        let requested = filters.iter().map(|filter| control_event("subscription.requested", filter));
        let events: Vec<Vec<u8>> = std::iter::once(control_event("session.opened", "{}")).chain(requested).collect();
        target.post_session_events(session, &events)
    })
}

/// Plans the streams. The first stream of each session acknowledges.
fn plan_stream_consumers(
    rig: &Harness<'_>,
    workload: &Arc<SessionWorkload>,
    arguments: &SessionArgs,
) -> Vec<ConsumerPlan> {
    let run = rig.shared.run;
    let watched: Vec<Arc<str>> = match arguments.subscribers {
        0 => vec![publishing_session_name(run).into()],
        subscribers => (0..subscribers).map(|number| session_name(run, number).into()).collect(),
    };
    let plan = |stream: u32, session: &Arc<str>| ConsumerPlan {
        session_stream: Some(SessionStream {
            workload: Arc::clone(workload),
            session: Arc::clone(session),
            acknowledges: stream == 0 && workload.has_tracked_events(),
        }),
        ..ConsumerPlan::new(FollowedSessions::all(rig.sessions), Arc::new([]))
    };
    (0..arguments.streams).flat_map(|stream| watched.iter().map(move |session| plan(stream, session))).collect()
}
