//! The `sessions` scenario: sessions subscribe to events and acknowledge tracked ones, skipping some to force retries.

use std::sync::Arc;

use super::in_parallel;
use crate::load::arguments::{Common, Kind, PaceArgs, Publishing, SessionArgs};
use crate::load::check::Follows;
use crate::load::consumers::{Plan, SessionStream};
use crate::load::event::session::{SessionWorkload, posted, publishing_session};
use crate::load::event::{EventGenerator, EventSource, session_name};
use crate::load::failure::Failure;
use crate::load::publishers::Pace;
use crate::load::report::Report;
use crate::load::rig::{Rig, now};
use crate::load::target::Target;

/// Non-matching subscriptions per session.
const UNMATCHED_PER_SESSION: u32 = 200;

pub(super) fn run(common: &Common, arguments: &SessionArgs, load: &PaceArgs) -> Result<Report, Failure> {
    arguments.check(load)?;
    let common = Common { kind: Kind::Sessions, ..common.clone() };
    let workload = |run| Arc::new(SessionWorkload::new(run, load.publishers, arguments.tracking()));
    let rig = Rig::new(&common, workload(0).strands())?;
    let workload = workload(rig.shared.run);
    let mut report = Report::new("sessions");
    let (pending, memory) = (rig.target.pending()?, rig.server_memory());
    open_sessions(&rig, &workload, arguments.subscribers)?;
    let fleet = rig.open(plans(&rig, &workload, arguments))?;
    let generator = EventGenerator::of(rig.shared.run, load.size, workload.frames(&now()));
    let mut publishers = rig.publishers_for(EventSource::Generated(generator), load.publishers, Publishing::Http)?;
    let pace = Pace::new(load);
    rig.warm_up(&mut publishers, pace, load.warmup)?;
    let mut without = None;
    if arguments.unmatched > 0 {
        without = Some(rig.publish(&mut publishers, &pace, "without non-matching subscriptions")?);
        open_unmatched(&rig, arguments.unmatched)?;
    }
    let span = rig.publish(&mut publishers, &pace, "publishing")?;
    if let (Some(before), Some(after)) = (memory, rig.server_memory()) {
        let sessions = f64::from(arguments.subscribers.max(1));
        report.figure("memory_per_session_bytes", after.saturating_sub(before) as f64 / sessions);
    }
    let seen = fleet.finish();
    rig.finish(&mut report);
    let published = rig.shared.published();
    report.figure("published", published.iter().sum::<u64>() as f64);
    report.seen(&seen, rig.expected(&seen));
    if workload.tracks() {
        // Without streams, nothing is acknowledged and all tracked events stay pending.
        let tracked = (0..).zip(&published).filter(|(strand, _)| workload.is_tracked(*strand)).map(|(_, count)| count);
        let kept = if arguments.streams == 0 { tracked.sum() } else { 0 } * u64::from(arguments.subscribers.max(1));
        report.outcomes(&seen, rig.target.pending()?.abs_diff(pending + kept));
    }
    if let Some(without) = without {
        report.compare_spans(&without, &span);
        report.run = "without non-matching subscriptions";
        report.baseline(without);
        report.run = "with non-matching subscriptions";
    }
    report.span(span);
    report.percentiles("answer", &publishers.stats.response_times.whole());
    report.delivery_latency(&seen.latency, &publishers.stats);
    rig.report_problems(&mut report);
    Ok(report)
}

fn open_sessions(rig: &Rig<'_>, workload: &SessionWorkload, subscribers: u32) -> Result<(), Failure> {
    let run = rig.shared.run;
    let own = if subscribers == 0 && workload.tracks() { workload.filters() } else { Vec::new() };
    let subscribing = (0..subscribers).map(|number| (session_name(run, number), workload.filters()));
    open(&rig.target, &std::iter::once((publishing_session(run), own)).chain(subscribing).collect::<Vec<_>>())
}

/// Opens sessions with non-matching subscriptions.
fn open_unmatched(rig: &Rig<'_>, subscriptions: u32) -> Result<(), Failure> {
    let session = |first: u32| {
        let numbers = first..subscriptions.min(first + UNMATCHED_PER_SESSION);
        let filters = numbers.map(|number| format!("{{\"source\":\"nobody-{number}\"}}")).collect();
        (format!("idle-{:08x}-{first}", rig.shared.run), filters)
    };
    open(&rig.target, &(0..subscriptions).step_by(UNMATCHED_PER_SESSION as usize).map(session).collect::<Vec<_>>())
}

/// Opens each session with its subscriptions.
fn open(target: &Target, sessions: &[(String, Vec<String>)]) -> Result<(), Failure> {
    in_parallel(sessions, |(session, filters)| {
        let requested = filters.iter().map(|filter| posted("subscription.requested", filter));
        let events: Vec<Vec<u8>> = std::iter::once(posted("session.opened", "{}")).chain(requested).collect();
        target.post(session, &events)
    })
}

/// Plans the streams. The first stream of each session acknowledges.
fn plans(rig: &Rig<'_>, workload: &Arc<SessionWorkload>, arguments: &SessionArgs) -> Vec<Plan> {
    let run = rig.shared.run;
    let watched: Vec<Arc<str>> = match arguments.subscribers {
        0 => vec![publishing_session(run).into()],
        subscribers => (0..subscribers).map(|number| session_name(run, number).into()).collect(),
    };
    let plan = |stream: u32, session: &Arc<str>| Plan {
        session_stream: Some(SessionStream {
            workload: Arc::clone(workload),
            session: Arc::clone(session),
            acknowledges: stream == 0 && workload.tracks(),
        }),
        ..Plan::new(Follows::all(rig.sessions), Arc::new([]))
    };
    (0..arguments.streams).flat_map(|stream| watched.iter().map(move |session| plan(stream, session))).collect()
}
