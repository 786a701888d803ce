//! The scenarios, one per subcommand. Each turns its arguments into a report.

mod answers;
mod capacity;
mod connect;
mod container_limit;
mod crowd;
mod devices;
mod fanout;
mod feasibility;
mod idle_subscriptions;
mod ingest;
mod provision;
mod resume;
mod sessions;
mod slow_consumers;

use std::sync::Arc;
use std::time::Duration;

use super::arguments::{Command, CommonArgs, CrowdArgs, PaceArgs, ServerKind};
use super::failure::Failure;
use super::report::{Report, Verdict};
use super::server_processes::ServerProcesses;
use super::server_usage::MetricsEndpoints;
use super::target_server::Target;

use capacity::SearchedLoad;

/// Maximum threads for setup requests.
const SETUP_THREADS_MAX: usize = 32;

/// Returns the total duration of a scenario's timed phases.
pub(crate) fn planned_duration(command: &Command) -> Duration {
    let paced = |pace: &PaceArgs, times: u32| pace.warmup + pace.duration * times;
    match command {
        Command::Capacity { time_limit, .. } => *time_limit,
        Command::Resume { reconnect_every: 0, restart: None, .. } | Command::Merge { .. } | Command::Man => {
            Duration::ZERO
        }
        Command::Fanout { load, .. } | Command::Ingest { load } | Command::Resume { load, .. } => paced(&load.pace, 1),
        Command::Crowd { crowd } => paced(&crowd.load.pace, 1),
        Command::Slow { load, .. } => paced(&load.pace, 1) * 2,
        Command::IdleMatch { load, .. } => paced(&load.pace, 2),
        Command::Sessions { sessions, pace } => paced(pace, if sessions.unmatched > 0 { 2 } else { 1 }),
        Command::Connect { hold, .. } => *hold,
        Command::Answers { answers } => answers.warmup + answers.duration,
        Command::Devices { devices } => devices.warmup + devices.duration,
    }
}

/// Runs and judges a scenario, unless it cannot work. `descriptors` is the limit of file descriptors.
pub(crate) fn run(command: &Command, common: &CommonArgs, descriptors: u64) -> Result<Report, Failure> {
    let server = ServerProcesses::find(&common.pid)?;
    let metrics = MetricsEndpoints::connect(common)?.map(|endpoints| Arc::new(endpoints) as _);
    let common = &CommonArgs { pid: server.pids(), metrics, ..common.clone() };
    let (mut report, problem) = run_against(&server, command, common, descriptors)?;

    report.has_named_server = !common.pid.is_empty() || common.metrics.is_some();
    report.notes.extend(server.describe_descendants());
    if let Some(problem) = problem {
        // An incomplete verdict would hide a failure's exit status, or the reason for an early end.
        match report.verdict() {
            Verdict::Sound | Verdict::TooSlow => {
                report.remove_server_figures();
                report.incomplete = Some(problem);
            }
            Verdict::Failed | Verdict::Incomplete(_) => report.notes.push(problem),
        }
    } else if !common.pid.is_empty()
        && let Ok(target) = Target::parse_list(common)
    {
        let addresses: Vec<_> = target.servers().map(|server| server.address.clone()).collect();
        if let Some(doubt) = server.find_doubt(&addresses, common.kind == ServerKind::Aep) {
            report.add_warning(&doubt);
            report.provision = None;
        }
    }
    Ok(report)
}

/// Runs a scenario, or one step of a search. Also returns why the server was not measured, if it was not.
fn run_against(
    server: &ServerProcesses,
    command: &Command,
    common: &CommonArgs,
    descriptors: u64,
) -> Result<(Report, Option<String>), Failure> {
    feasibility::check(command, common, descriptors)?;
    if !common.session_prefix.is_empty() && matches!(command, Command::Sessions { .. } | Command::Devices { .. }) {
        return Err(Failure::Usage("--session-prefix applies only to the activity relay's scenarios".into()));
    }

    let extra_publisher_threads_max = feasibility::extra_publisher_threads_max(command, common, descriptors);
    let common = &CommonArgs { extra_publisher_threads_max, ..common.clone() };

    let find_measurement_problem =
        || server.find_measurement_problem().or_else(|| common.metrics.as_ref()?.find_measurement_problem());

    let outcome = match command {
        // The search runs and judges each of its steps as a scenario.
        Command::Capacity {
            consumers,
            load,
            dashboards,
            start_rate,
            time_limit,
            answers,
            viewers,
            turns,
            joins,
            jwt,
        } => {
            let crowd = viewers.map(|viewers| {
                let (joins, jwt) = (joins.as_ref().clone(), jwt.as_ref().clone());
                CrowdArgs { viewers, consumers: consumers.clone(), load: load.clone(), joins, jwt }.with_defaults()
            });
            let load = crowd.as_ref().map_or(load, |crowd| &crowd.load);
            let searched = match (*answers, &crowd, load.pace.rate) {
                (Some(start), ..) => SearchedLoad::Answers { start, turns, jwt },
                (None, Some(crowd), _) => SearchedLoad::Viewers(crowd),
                (None, None, Some(_)) => SearchedLoad::Consumers,
                (None, None, None) => SearchedLoad::Rate { start: *start_rate },
            };
            let run_step = |step: &_, common: &_| Ok(run_against(server, step, common, descriptors)?.0);
            let report = capacity::run(common, consumers, load, *dashboards, searched, *time_limit, &run_step)?;
            return Ok((report, find_measurement_problem()));
        }
        Command::Fanout { consumers, load, background, preload } => {
            fanout::run(common, consumers, load, background, *preload)
        }
        Command::Crowd { crowd } => crowd::run(common, &crowd.with_defaults()),
        Command::Answers { answers } => answers::run(common, answers),
        Command::Ingest { load } => ingest::run(common, load),
        Command::Connect { consumers, ramp, hold } => connect::run(common, consumers, *ramp, *hold),
        Command::Resume { consumers, load, preload, reconnect_every, restart } => {
            resume::run(common, consumers, load, *preload, *reconnect_every, *restart)
        }
        Command::Slow { consumers, load, stalled } => slow_consumers::run(common, consumers, load, *stalled),
        Command::Sessions { sessions, pace } => sessions::run(common, sessions, pace),
        Command::Devices { devices } => devices::run(common, devices),
        Command::IdleMatch { load, subscriptions, per_connection, shape } => {
            idle_subscriptions::run(common, load, *subscriptions, *per_connection, *shape)
        }
        Command::Merge { files } => Report::from_histogram_logs(files),
        Command::Man => Err(Failure::Usage("`man` is not a scenario".into())),
    };

    let mut report = match outcome {
        // A signal to the process group also ends the programs that the setup runs.
        Err(_) if common.has_received_signal() => {
            let mut report = Report::new(name(command));
            report.incomplete = Some("interrupted before anything was measured".into());
            report
        }
        outcome => outcome?,
    };
    let problem = find_measurement_problem();
    if problem.is_some() {
        report.remove_server_figures();
    }
    report.evaluate_event_count(common.has_default_duration);
    report.evaluate_schedule_and_latency(common.p99);
    if report.incomplete.is_some() || !report.sound {
        // The server has not carried the load that the amounts would be for.
        report.provision = None;
    }
    Ok((report, problem))
}

pub(crate) fn name(command: &Command) -> &'static str {
    match command {
        Command::Capacity { .. } => "capacity",
        Command::Crowd { .. } => "crowd",
        Command::Answers { .. } => "answers",
        Command::Fanout { .. } => "fanout",
        Command::Ingest { .. } => "ingest",
        Command::Connect { .. } => "connect",
        Command::Resume { .. } => "resume",
        Command::Slow { .. } => "slow",
        Command::Sessions { .. } => "sessions",
        Command::Devices { .. } => "devices",
        Command::IdleMatch { .. } => "idle-match",
        Command::Merge { .. } => "merge",
        Command::Man => "man",
    }
}

/// Calls `act` on every item, in parallel because each request waits for the server's disk.
fn for_each_in_parallel<T: Sync>(
    common: &CommonArgs,
    all: &[T],
    act: impl Fn(&T) -> Result<(), Failure> + Sync,
) -> Result<(), Failure> {
    let act = |item: &T| common.fail_if_interrupted().and_then(|()| act(item));
    std::thread::scope(|scope| {
        let shares = all.chunks(all.len().div_ceil(SETUP_THREADS_MAX).max(1));
        let threads: Vec<_> = shares.map(|share| scope.spawn(|| share.iter().try_for_each(act))).collect();
        let died = |_| Err(Failure::Local("a setup thread", std::io::Error::other("the thread panicked")));
        threads.into_iter().try_for_each(|thread| thread.join().unwrap_or_else(died))
    })
}
