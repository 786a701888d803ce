//! The `devices` scenario: phones call their desktops and receive timeline updates, through the device relay or
//! `aep-forward`.

mod accounts;
mod device;
mod fleet;
mod receive;
mod template;

use std::time::{Duration, Instant, SystemTime};

use crate::load::arguments::{Common, DeviceArgs, Frequency, Kind};
use crate::load::failure::Failure;
use crate::load::network::Congestion;
use crate::load::process;
use crate::load::report::Report;
use crate::load::rig::processors;
use crate::load::schedule::{Schedule, p99};
use crate::load::shared::new_run_id;
use crate::load::span::{Span, Timeline};

use fleet::Fleet;

/// The relay's pause between two updates to a phone.
const PAUSE: Duration = Duration::from_millis(250);

pub(super) fn run(common: &Common, arguments: &DeviceArgs) -> Result<Report, Failure> {
    arguments.check(common.kind)?;
    if let Some(pid) = process::first_absent(&common.pid) {
        return Err(Failure::Usage(format!("--pid: there is no process {pid}")));
    }
    let accounts = accounts::make(common, arguments, new_run_id()?)?;
    let mut report = Report::new("devices");
    let memory = || (!common.pid.is_empty()).then(|| process::memory(&common.pid));
    let before = memory();
    let mut fleet = Fleet::new(common, arguments, &accounts)?;
    let registering = measured(common, &mut fleet, Fleet::register)?;
    report.figure("registered", fleet.registered as f64);
    report.figure("registered_per_s", fleet.registered as f64 / registering.seconds);
    report.percentiles("registering", &fleet.seen.registering);
    fleet.begin();
    fleet.run_for(arguments.warmup)?;
    // Errors during the warm-up still count.
    let early = std::mem::replace(&mut fleet.seen, device::DeviceStats::new()).tally;
    fleet.devices.iter_mut().for_each(|device| device.updates_seen = 0);
    let mut span = measured(common, &mut fleet, |fleet| fleet.run_for(arguments.duration))?;
    report.memory(before, memory(), arguments.connections());
    let slowest = fleet.slowest() as f64 / span.seconds;
    fleet.finish()?;
    span.schedule = schedule(&fleet, span.runnable);
    let mut wrong = 0;
    if fleet.is_interrupted() {
        report.incomplete = Some("interrupted".into());
    } else if common.kind == Kind::Aep {
        wrong = accounts::wrong(&accounts, common.patience)?;
        report.figure("accounts_wrong", wrong as f64);
    }
    report.notes.append(&mut fleet.problems);
    let mut seen = fleet.seen;
    seen.tally.damaged += early.damaged + wrong;
    seen.tally.duplicated += early.duplicated;
    seen.tally.out_of_order += early.out_of_order;
    report.tally(&seen.tally, seen.tally.delivered + seen.tally.lost);
    if arguments.drops > 0.0 {
        report.figure("connections_dropped", seen.drops as f64);
        report.figure("calls_refused", seen.refused as f64);
    }
    report.span(span);
    if arguments.updates > 0.0 {
        report.figure("slowest_phone_updates_per_s", slowest);
        report.percentiles("lateness", &seen.lateness);
        report.percentiles("outdated", &seen.outdated);
    }
    report.latency(&seen.latency, &seen.send_delay);
    Ok(report)
}

/// Returns how well the run kept to its schedule, if calls or events had a rate.
fn schedule(fleet: &Fleet<'_>, runnable: f64) -> Option<Schedule> {
    let has_rate =
        [fleet.arguments.calls, fleet.arguments.events].iter().any(|it| matches!(it, Frequency::PerSecond(_)));
    let period = fleet.call_period();
    let is_outrun = fleet.seen.round_trip.is_some_and(|round_trip| !period.is_zero() && round_trip > period);
    let too_few =
        "each phone waits for its reply, so too few phones make this many calls; raise --phones or --accounts";
    has_rate.then(|| Schedule {
        generator_limit: is_outrun.then(|| (Duration::MAX, too_few.into())),
        reconnects: 0,
        read_pass: None,
        publishers_factor: None,
        not_sent: fleet.seen.not_sent,
        is_stalled: fleet.seen.tally.lost > 0,
        is_interrupted: fleet.is_interrupted(),
        send_delay: p99(&fleet.seen.send_delay),
        runnable,
        round_trip: fleet.seen.round_trip.unwrap_or_default(),
        congestion: Congestion::default(),
    })
}

/// Runs `act` and measures its traffic and CPU use.
fn measured<'a>(
    common: &'a Common,
    fleet: &mut Fleet<'a>,
    act: impl FnOnce(&mut Fleet<'a>) -> Result<(), Failure>,
) -> Result<Span, Failure> {
    let cpu = || ((!common.pid.is_empty()).then(|| process::cpu(&common.pid)), process::this_thread());
    let (began, (server, own)) = (Instant::now(), cpu());
    let (sent, delivered) = (fleet.seen.sent, fleet.seen.tally.delivered);
    fleet.timeline = Some(Timeline::new(&common.pid, began, sent, delivered, server.unwrap_or_default()));
    act(fleet)?;
    let (seconds, (server_now, own_now)) = (began.elapsed().as_secs_f64(), cpu());
    let own = own_now.since(own);
    let busy = own.running.as_secs_f64() / seconds;
    Ok(Span {
        began: SystemTime::now().checked_sub(began.elapsed()),
        runnable: (own.running + own.waiting).as_secs_f64() / seconds,
        timeline: fleet.timeline.take().map(|timeline| timeline.slices).unwrap_or_default(),
        seconds,
        sent: fleet.seen.sent - sent,
        delivered: fleet.seen.tally.delivered - delivered,
        server_cpu: server_now.zip(server).map(|(now, before)| now.saturating_sub(before)),
        busiest_thread: busy,
        generator: busy / processors() as f64,
        ..Span::default()
    })
}
