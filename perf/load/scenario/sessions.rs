//! The `sessions` scenario: sessions subscribe to events and acknowledge tracked ones, skipping some to force retries.

use std::sync::Arc;

use super::{at_once, expected, troubles, warm_up};
use crate::load::arguments::{Common, Kind, PaceArgs, Publishing, SessionArgs};
use crate::load::check::Follows;
use crate::load::consumers::{Plan, Watched};
use crate::load::event::session::{Course, posted, publishing_session};
use crate::load::event::{Author, EventSource, session_name};
use crate::load::failure::Failure;
use crate::load::publishers::Pace;
use crate::load::report::Report;
use crate::load::rig::{Rig, now};
use crate::load::target::Target;

/// Non-matching subscriptions per session.
const UNMATCHED_EACH: u32 = 200;

pub(super) fn run(common: &Common, arguments: &SessionArgs, load: &PaceArgs) -> Result<Report, Failure> {
    arguments.check(load)?;
    let common = Common { kind: Kind::Sessions, ..common.clone() };
    let course = |run| Arc::new(Course::new(run, load.publishers, arguments.tracking()));
    let rig = Rig::new(&common, course(0).strands())?;
    let course = course(rig.shared.run);
    let mut report = Report::new("sessions");
    let (pending, memory) = (rig.target.pending()?, rig.server_memory());
    open_sessions(&rig, &course, arguments.subscribers)?;
    let fleet = rig.open(plans(&rig, &course, arguments))?;
    let author = Author::of(rig.shared.run, load.size, course.frames(&now()));
    let mut press = rig.press_of(EventSource::Generated(author), load.publishers, Publishing::Http)?;
    let pace = Pace::new(load);
    warm_up(&rig, &mut press, pace, load.warmup)?;
    let mut without = None;
    if arguments.unmatched > 0 {
        without = Some(rig.publish(&mut press, &pace, "without non-matching subscriptions")?);
        open_unmatched(&rig, arguments.unmatched)?;
    }
    let span = rig.publish(&mut press, &pace, "publishing")?;
    if let (Some(before), Some(after)) = (memory, rig.server_memory()) {
        let sessions = f64::from(arguments.subscribers.max(1));
        report.figure("memory_per_session_bytes", after.saturating_sub(before) as f64 / sessions);
    }
    let seen = fleet.finish();
    rig.finish(&mut report);
    let published = rig.shared.published();
    report.figure("published", published.iter().sum::<u64>() as f64);
    report.seen(&seen, expected(&rig, &seen));
    if course.tracks() {
        // Without streams, nothing is acknowledged and all tracked events stay pending.
        let tracked = (0..).zip(&published).filter(|(strand, _)| course.is_tracked(*strand)).map(|(_, count)| count);
        let kept = if arguments.streams == 0 { tracked.sum() } else { 0 } * u64::from(arguments.subscribers.max(1));
        report.outcomes(&seen, rig.target.pending()?.abs_diff(pending + kept));
    }
    if let Some(without) = without {
        report.beside(&without, &span);
        report.run = "without non-matching subscriptions";
        report.timeline(without.timeline);
        report.run = "with non-matching subscriptions";
    }
    report.span(span);
    report.percentiles("answer", &press.answering);
    report.latency(&seen.latency.whole(), &press.own_lag);
    troubles(&mut report, &rig);
    Ok(report)
}

/// Opens the publishing session and its subscribers.
fn open_sessions(rig: &Rig<'_>, course: &Course, subscribers: u32) -> Result<(), Failure> {
    let run = rig.shared.run;
    let own = if subscribers == 0 && course.tracks() { course.filters() } else { Vec::new() };
    let subscribing = (0..subscribers).map(|number| (session_name(run, number), course.filters()));
    open(&rig.target, &std::iter::once((publishing_session(run), own)).chain(subscribing).collect::<Vec<_>>())
}

/// Opens sessions with non-matching subscriptions.
fn open_unmatched(rig: &Rig<'_>, subscriptions: u32) -> Result<(), Failure> {
    let session = |first: u32| {
        let numbers = first..subscriptions.min(first + UNMATCHED_EACH);
        let filters = numbers.map(|number| format!("{{\"source\":\"nobody-{number}\"}}")).collect();
        (format!("idle-{:08x}-{first}", rig.shared.run), filters)
    };
    open(&rig.target, &(0..subscriptions).step_by(UNMATCHED_EACH as usize).map(session).collect::<Vec<_>>())
}

/// Opens each session with its subscriptions.
fn open(target: &Target, sessions: &[(String, Vec<String>)]) -> Result<(), Failure> {
    at_once(sessions, |(session, filters)| {
        let requested = filters.iter().map(|filter| posted("subscription.requested", filter));
        let events: Vec<Vec<u8>> = std::iter::once(posted("session.opened", "{}")).chain(requested).collect();
        target.post(session, &events)
    })
}

/// Plans the streams. The first stream of each session acknowledges.
fn plans(rig: &Rig<'_>, course: &Arc<Course>, arguments: &SessionArgs) -> Vec<Plan> {
    let run = rig.shared.run;
    let watched: Vec<Arc<str>> = match arguments.subscribers {
        0 => vec![publishing_session(run).into()],
        subscribers => (0..subscribers).map(|number| session_name(run, number).into()).collect(),
    };
    let plan = |stream: u32, session: &Arc<str>| Plan {
        watches: Some(Watched {
            course: Arc::clone(course),
            session: Arc::clone(session),
            acknowledges: stream == 0 && course.tracks(),
        }),
        ..Plan::new(Follows::all(rig.sessions), Arc::new([]))
    };
    (0..arguments.streams).flat_map(|stream| watched.iter().map(move |session| plan(stream, session))).collect()
}
