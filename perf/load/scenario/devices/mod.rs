//! The `devices` scenario: phones call their desktops and receive timeline updates, through the device relay or
//! `aep-forward`.

mod accounts;
mod device;
mod fleet;
mod receive;
mod template;

use std::time::{Duration, Instant, SystemTime};

use crate::load::arguments::{CommonArgs, DeviceArgs, Frequency, ServerKind};
use crate::load::failure::Failure;
use crate::load::network_probe::Congestion;
use crate::load::phase_stats::{PhaseStats, TimelineSampler};
use crate::load::process_stats;
use crate::load::process_stats::cpu_count;
use crate::load::report::{Report, Verdict};
use crate::load::run_state::new_run_id;
use crate::load::schedule_stats::{ScheduleStats, p99};
use crate::load::server_usage;

use device::DeviceStats;
use fleet::DeviceFleet;

/// The relay's pause between two updates to a phone.
const PAUSE: Duration = Duration::from_millis(250);

pub(super) fn run(common: &CommonArgs, arguments: &DeviceArgs) -> Result<Report, Failure> {
    arguments.validate(common.kind)?;

    let accounts = accounts::create_accounts(common, arguments, new_run_id()?)?;
    let mut report = Report::new("devices");
    let memory = || server_usage::memory_bytes(common);
    let before = memory();

    let mut fleet = DeviceFleet::new(common, arguments, &accounts)?;
    let registering = measure_phase(common, &mut fleet, DeviceFleet::connect_and_register_all)?;
    report.add_figure("registered", fleet.registered as f64);
    report.add_figure("registered_per_s", fleet.registered as f64 / registering.seconds);
    report.add_percentiles("registering", &fleet.seen.registering);

    fleet.schedule_first_actions();
    fleet.run_for(arguments.warmup)?;
    if fleet.is_interrupted() {
        report.incomplete = Some("interrupted".into());
        return Ok(report);
    }

    // Errors during the warm-up still count.
    let early = std::mem::replace(&mut fleet.seen, DeviceStats::new()).tally;
    fleet.devices.iter_mut().for_each(|device| device.updates_seen = 0);

    let mut span = measure_phase(common, &mut fleet, |fleet| fleet.run_for(arguments.duration))?;
    report.add_memory_per_connection(before, memory(), arguments.connection_count());
    let slowest = fleet.fewest_updates_received() as f64 / span.seconds;
    let overrun = fleet.send_overdue_and_await_in_flight()?;
    span.schedule = schedule_stats(&fleet, &span, overrun);

    let mut wrong = 0;
    if fleet.is_interrupted() {
        report.incomplete = Some("interrupted".into());
    } else if common.kind == ServerKind::Aep {
        wrong = accounts::count_wrong_device_lists(&accounts, common.stall_timeout)?;
        report.add_figure("accounts_wrong", wrong as f64);
    }

    report.notes.append(&mut fleet.problems);
    let mut seen = fleet.seen;
    seen.tally.damaged += early.damaged + wrong;
    seen.tally.duplicated += early.duplicated;
    seen.tally.out_of_order += early.out_of_order;
    report.add_delivery_counts(&seen.tally, seen.tally.delivered + seen.tally.lost);
    if arguments.drops > 0.0 {
        report.add_figure("connections_dropped", seen.drops as f64);
        report.add_figure("calls_refused", seen.refused as f64);
    }

    let has_delivered = span.sent > 0 && seen.tally.delivered > 0;
    report.add_phase_stats(span);
    evaluate_each_kind_of_load(&mut report, arguments, &seen, has_delivered);
    if arguments.updates > 0.0 {
        report.add_figure("slowest_phone_updates_per_s", slowest);
        report.add_percentiles("lateness", &seen.lateness);
        report.add_percentiles("outdated", &seen.outdated);
    }
    report.add_latency(&seen.latency, &seen.send_delay);
    Ok(report)
}

/// Checks that each requested kind of load ran, and reached its rate. Nothing is sent while a device is disconnected.
fn evaluate_each_kind_of_load(report: &mut Report, arguments: &DeviceArgs, seen: &DeviceStats, has_delivered: bool) {
    let rate_of = |frequency, senders: f64| match frequency {
        Frequency::Never => None,
        Frequency::Always => Some(0.0),
        Frequency::PerSecond(rate) => Some(rate * senders),
    };
    let accounts = f64::from(arguments.accounts);
    // A desktop without phones sends no updates.
    let updaters = accounts * f64::from(arguments.desktops.min(arguments.phones));
    let updates = (arguments.updates > 0.0).then_some(arguments.updates * updaters);
    // Phones that flood make no calls.
    let calls = rate_of(arguments.calls, 1.0).filter(|_| !arguments.flood);
    let events = rate_of(arguments.events, accounts);

    if calls.or(updates).or(events).is_some() && !has_delivered && report.sound {
        let why = "nothing was measured, because no message was delivered; raise --phones or --duration";
        report.incomplete.get_or_insert_with(|| why.into());
    }
    for (kind, count, rate) in [
        ("calls", seen.calls_answered, calls.filter(|_| arguments.phones > 0)),
        ("updates", seen.updates_sent, updates),
        ("events", seen.events_sent, events),
        ("drops", seen.drops, (arguments.drops > 0.0).then_some(arguments.drops)),
    ] {
        let Some(rate) = rate.filter(|_| report.verdict() == Verdict::Sound) else { continue };
        if count == 0 {
            report.incomplete = Some(format!("no {kind} were measured; raise --{kind} or --duration"));
        } else {
            report.evaluate_message_rate(kind, count, rate, arguments.duration.as_secs_f64());
        }
    }
}

/// Returns how well the run kept to its schedule, if calls or events had a rate. They finished `overrun` after `span`.
fn schedule_stats(fleet: &DeviceFleet<'_>, span: &PhaseStats, overrun: Duration) -> Option<ScheduleStats> {
    let has_rate =
        [fleet.arguments.calls, fleet.arguments.events].iter().any(|it| matches!(it, Frequency::PerSecond(_)));
    let period = fleet.call_period();
    let is_outrun = fleet.seen.round_trip.is_some_and(|round_trip| !period.is_zero() && round_trip > period);
    let too_few =
        "each phone waits for its reply, so too few phones make this many calls; raise --phones or --accounts";
    has_rate.then(|| ScheduleStats {
        generator_limit: is_outrun.then(|| (Duration::MAX, too_few.into())),
        reconnects: 0,
        read_pass: None,
        publishers_factor: None,
        sent: fleet.seen.sent,
        planned_seconds: fleet.arguments.duration.as_secs_f64(),
        taken_seconds: span.seconds + overrun.as_secs_f64(),
        not_sent: fleet.seen.not_sent,
        is_stalled: fleet.seen.tally.lost > 0,
        is_interrupted: fleet.is_interrupted(),
        send_delay: p99(&fleet.seen.send_delay),
        runnable: span.runnable,
        server_runnable: span.server_runnable,
        // A call's time includes the work of the generator's desktop, so it says nothing about the server.
        response_time: Duration::ZERO,
        round_trip: fleet.seen.round_trip.unwrap_or_default(),
        congestion: Congestion::default(),
    })
}

/// Runs `act` and measures its traffic and CPU use.
fn measure_phase<'a>(
    common: &'a CommonArgs,
    fleet: &mut DeviceFleet<'a>,
    act: impl FnOnce(&mut DeviceFleet<'a>) -> Result<(), Failure>,
) -> Result<PhaseStats, Failure> {
    let server = server_usage::cpu_time(common);
    let began = Instant::now();
    let own = process_stats::current_thread_time();
    let server_threads = process_stats::thread_times(&common.pid);
    let sent = fleet.seen.sent;
    let delivered = fleet.seen.tally.delivered;
    fleet.timeline = Some(TimelineSampler::new(&common.pid, began, sent, delivered, server.unwrap_or_default()));

    // The signal may have stopped the server too.
    if let Err(failure) = act(fleet)
        && !common.is_interrupted()
    {
        return Err(failure);
    }

    let seconds = began.elapsed().as_secs_f64();
    let own = process_stats::current_thread_time().since(own);
    let busy = own.running.as_secs_f64() / seconds;
    Ok(PhaseStats {
        began: SystemTime::now().checked_sub(began.elapsed()),
        runnable: (own.running + own.waiting).as_secs_f64() / seconds,
        timeline: fleet.timeline.take().map(|timeline| timeline.slices).unwrap_or_default(),
        seconds,
        sent: fleet.seen.sent - sent,
        delivered: fleet.seen.tally.delivered - delivered,
        server_cpu: server_usage::cpu_time_since(common, server),
        server_runnable: process_stats::runnable_share(&common.pid, &server_threads, seconds),
        busiest_thread: busy,
        generator: busy / cpu_count() as f64,
        ..PhaseStats::default()
    })
}
