//! The `capacity` scenario: repeats `fanout`, `crowd` or `answers` at different loads, to find the highest that stays
//! within a latency limit.

#[cfg(test)]
mod noise_tests;
mod search;

use std::time::{Duration, Instant};

use super::answers::CONNECTIONS_PER_ANSWER;
use crate::load::answer_arguments::{ANSWERS_MAX, AnswerArgs, TurnArgs};
use crate::load::arguments::{
    BackgroundConsumerArgs, CONSUMERS_MAX, Command, CommonArgs, ConsumerArgs, CrowdArgs, Filter, LoadArgs, RATE_MAX,
};
use crate::load::failure::{Failure, is_out_of_ports};
use crate::load::jwt::JwtArgs;
use crate::load::report::{Report, SearchStep, SearchSteps, Verdict};
use crate::load::schedule_stats::Bottleneck;
use crate::load::server_usage;
use crate::load::target_server::Target;
use crate::load::unit_format::{format_duration, format_number};

use search::{Search, Trial};

const DEFAULT_P99: Duration = Duration::from_millis(50);
const DEFAULT_JOIN_P99: Duration = Duration::from_secs(1);
/// The first rate without `--start-rate`, in batches per second.
const FIRST_RATE: u32 = 10;
/// A confirmation takes this many times `--duration`.
const CONFIRMATION_FACTOR: u32 = 4;
/// The pause in which the server can finish with a step that failed, and close its connections.
const RECOVERY: Duration = Duration::from_millis(250);

/// Publishers are added up to this number.
const PUBLISHERS_MAX: u32 = 256;
/// A repeated step gets this many times the publishers that would just keep up.
const PUBLISHERS_HEADROOM: f64 = 4.0;
/// More publishers have helped if they raise the achieved rate by this factor.
const USEFUL_GAIN: f64 = 1.1;

const MEMORY_NOTE: &str = "memory per connection is from the first step, and the other memory figures include the \
    events of earlier steps; to measure one load, run its scenario against a restarted server";

/// Runs and judges another scenario.
type RunScenario<'a> = &'a dyn Fn(&Command, &CommonArgs) -> Result<Report, Failure>;

/// The quantity that a search raises, and its first value if the user gave one.
#[derive(Debug, Clone, Copy)]
pub(super) enum SearchedLoad<'a> {
    Rate { start: Option<u32> },
    Consumers,
    Viewers(&'a CrowdArgs),
    Answers { start: u32, turns: &'a TurnArgs, jwt: &'a JwtArgs },
}

pub(super) fn run(
    common: &CommonArgs,
    consumers: &ConsumerArgs,
    load: &LoadArgs,
    dashboards: u32,
    searched: SearchedLoad<'_>,
    time_limit: Duration,
    run_scenario: RunScenario<'_>,
) -> Result<Report, Failure> {
    if load.pace.events.is_some() || load.pace.window.is_some() || load.recorded_timing {
        let what = "capacity sets the pace itself; remove --events, --window and --recorded-timing";
        return Err(Failure::Usage(what.into()));
    }
    if load.pace.duration.is_zero() {
        return Err(Failure::Usage("--duration: must be greater than 0, or the steps measure nothing".into()));
    }
    let needed =
        load.pace.duration.saturating_mul(1 + CONFIRMATION_FACTOR).saturating_add(load.pace.warmup.saturating_mul(2));
    if needed >= time_limit {
        let needed = humantime::format_duration(needed);
        return Err(Failure::Usage(format!("--time-limit: one step and its confirmation take {needed}; allow more")));
    }

    let p99 = common.p99.unwrap_or(DEFAULT_P99);
    let common = CommonArgs { p99: Some(p99), deadline: Instant::now().checked_add(time_limit), ..common.clone() };
    let (unit, search) = match searched {
        SearchedLoad::Rate { start } => {
            ("events/s", Search::new(start.unwrap_or(FIRST_RATE * load.pace.batch), RATE_MAX))
        }
        SearchedLoad::Consumers => ("consumers", Search::new(consumers.consumers, CONSUMERS_MAX)),
        SearchedLoad::Viewers(crowd) => ("viewers", Search::new(crowd.viewers, CONSUMERS_MAX)),
        SearchedLoad::Answers { start, .. } => ("answers", Search::new(start, ANSWERS_MAX)),
    };
    let mut capacity = CapacitySearch {
        common: &common,
        consumers,
        load,
        dashboards,
        run_scenario,
        searched,
        search,
        steps: SearchSteps { unit, p99, steps: Vec::new() },
        step_time: load.pace.warmup + load.pace.duration,
        publishers: load.pace.publishers,
        publishers_max: PUBLISHERS_MAX,
        is_saturated: false,
        is_server_gone: false,
        initial_memory: server_usage::memory_bytes(&common).unwrap_or(0),
        memory_per_connection: None,
        best: None,
        interrupted_step: None,
        limit: None,
    };

    let ending = capacity.run_trials()?;
    Ok(capacity.into_report(ending))
}

/// How a search ended.
enum SearchOutcome {
    Finished,
    /// By a signal or the time limit.
    Interrupted,
    /// The server did not recover from this load.
    ServerGone(u32),
    /// At this load, the server damaged, duplicated or reordered events, which no load excuses.
    Corrupt(u32, Box<Report>),
}

/// A search in progress.
struct CapacitySearch<'a> {
    common: &'a CommonArgs,
    consumers: &'a ConsumerArgs,
    load: &'a LoadArgs,
    dashboards: u32,
    run_scenario: RunScenario<'a>,
    searched: SearchedLoad<'a>,
    search: Search,
    steps: SearchSteps,
    /// How long the latest short run took, including its setup.
    step_time: Duration,
    publishers: u32,
    /// Lowered if a step with added publishers ends early, as it does at a connection limit.
    publishers_max: u32,
    /// Set once more publishers have not raised the rate. They will not help at a lower rate either.
    is_saturated: bool,
    /// Set once the server has not answered for `--patience`.
    is_server_gone: bool,
    /// The server's memory use in bytes before the first step, and its growth per idle connection in that step.
    initial_memory: u64,
    memory_per_connection: Option<f64>,
    /// The latest longer run that passed or, without one, the latest short run that passed.
    best: Option<(Trial, Report)>,
    /// The partial results of the step that was interrupted. They are reported if no run has passed.
    interrupted_step: Option<Report>,
    /// The lowest load that failed, what limited it, and the evidence.
    limit: Option<(u32, Bottleneck, String)>,
}

impl CapacitySearch<'_> {
    fn run_trials(&mut self) -> Result<SearchOutcome, Failure> {
        while let Some(trial) = self.search.next_trial(self.is_short_of_time()) {
            if trial.rechecks {
                // A pause may also be why more publishers did not help.
                self.is_saturated = false;
            }

            let Some((step, report)) = self.run_trial(trial)? else { return Ok(SearchOutcome::Interrupted) };
            if report.has_errors_other_than_loss() {
                return Ok(SearchOutcome::Corrupt(trial.load, Box::new(report)));
            }
            self.record_trial_result(trial, &step, report);
            if step.miss.is_some() && !self.await_server_recovery() && !self.common.has_received_signal() {
                return Ok(SearchOutcome::ServerGone(trial.load));
            }
        }
        Ok(SearchOutcome::Finished)
    }

    /// Runs a load, and runs it again if the first failure may not be the server's. Returns `None` if interrupted.
    fn run_trial(&mut self, trial: Trial) -> Result<Option<(SearchStep, Report)>, Failure> {
        let publishers = self.nearest_publisher_count(trial, self.publishers);
        let Some((step, first)) = self.run_step_with_retry(trial, publishers)? else { return Ok(None) };

        // Proxies, and the relay itself, handle a connection's requests one at a time.
        let factor = if self.is_saturated { None } else { first.publisher_multiplier_to_keep_up() };
        let wanted = factor.map_or(publishers, |factor| (f64::from(publishers) * factor * PUBLISHERS_HEADROOM) as u32);
        // One pause of either machine can spoil the p99 of a short run. An overload would delay most events.
        let is_median_fast = step.worst_p50_us().is_some_and(|p50| p50 <= self.steps.p99.as_secs_f64() * 1e6 / 2.0);
        let may_be_noise = first.verdict() == Verdict::TooSlow && is_median_fast && !trial.confirms;

        loop {
            let more = self.nearest_publisher_count(trial, wanted);
            if self.is_server_gone || (more == publishers && !may_be_noise) {
                return Ok(Some((step, first)));
            }

            let Some((repeated, second)) = self.run_step_with_retry(trial, more)? else { return Ok(None) };
            if more > publishers {
                let rate = |report: &Report| report.figure_value("events_per_s").unwrap_or(0.0);
                if second.incomplete.is_some() && !second.has_errors_other_than_loss() {
                    // The server may have refused the added publishers, which says nothing about the load.
                    self.publishers_max = publishers.midpoint(more);
                    if self.is_short_of_time() {
                        return Ok(Some((step, first)));
                    }
                    continue;
                } else if repeated.miss.is_none() || rate(&second) > rate(&first) * USEFUL_GAIN {
                    self.publishers = more;
                } else {
                    // Only a rate search can conclude this. With fewer consumers, publishers can be the limit again.
                    self.is_saturated = self.load.pace.rate.is_none();
                }
            }
            return Ok(Some((repeated, second)));
        }
    }

    /// Runs a step, and repeats it once if it ends early. A limit ends it again, but a restart of the server does not.
    fn run_step_with_retry(&mut self, trial: Trial, publishers: u32) -> Result<Option<(SearchStep, Report)>, Failure> {
        let outcome = self.run_step(trial, publishers)?;
        let ended_early = outcome
            .as_ref()
            .is_some_and(|(_, report)| report.incomplete.is_some() && !report.has_errors_other_than_loss());
        if ended_early && self.await_server_recovery() { self.run_step(trial, publishers) } else { Ok(outcome) }
    }

    /// Runs and prints one step, which connects the whole fleet again. Returns `None` if it was interrupted.
    fn run_step(&mut self, trial: Trial, publishers: u32) -> Result<Option<(SearchStep, Report)>, Failure> {
        let began = Instant::now();
        let outcome = (self.run_scenario)(&self.trial_command(trial, publishers), self.common);
        if self.common.is_interrupted() {
            self.interrupted_step = outcome.ok();
            return Ok(None);
        }
        let mut report = match outcome {
            Ok(report) => report,
            Err(failure) if self.is_fatal_failure(&failure) => return Err(failure),
            Err(failure) => failure_report(&failure),
        };
        self.correct_memory_figures(trial, publishers, &mut report);
        if !trial.confirms {
            self.step_time = began.elapsed();
        }
        let step = SearchStep::from_report(trial.load, publishers, trial.confirms, trial.rechecks, &report);
        self.common.progress.print(&step.format_line(self.steps.unit));
        self.steps.steps.push(step.clone());
        Ok(Some((step, report)))
    }

    /// Measures a step's memory from the start of the search, because the server reuses what earlier steps have freed.
    fn correct_memory_figures(&mut self, trial: Trial, publishers: u32, report: &mut Report) {
        let Some(idle) = report.figure_value("memory_per_connection_bytes") else { return };
        report.set_figure("memory_per_connection_bytes", *self.memory_per_connection.get_or_insert(idle));

        if let Some(loaded) = report.figure_value("final_server_memory_bytes") {
            let growth = (loaded - self.initial_memory as f64).max(0.0);
            let connections = match self.searched {
                SearchedLoad::Answers { .. } => trial.load * CONNECTIONS_PER_ANSWER,
                _ => self.consumer_count(trial) + self.dashboards + publishers,
            };
            let each = growth / f64::from(connections);
            report.add_server_figures(|report| report.set_figure("final_memory_per_connection_bytes", each));
        }
        report.notes.push(MEMORY_NOTE.into());
    }

    /// Returns whether a failure ends the search, because no load has run yet and a lower one would fail too.
    fn is_fatal_failure(&self, failure: &Failure) -> bool {
        let raises_connections = !matches!(self.searched, SearchedLoad::Rate { .. });
        self.steps.steps.is_empty() && !(failure.is_overload() && raises_connections)
    }

    /// Returns whether another run would leave too little time for a confirmation. The search then confirms the best
    /// load so far, and the report says that the server may carry more.
    fn is_short_of_time(&self) -> bool {
        // A run that fails can take twice as long, because its backlog must drain.
        let needed = self.step_time.saturating_mul(3).saturating_add(self.load.pace.duration * CONFIRMATION_FACTOR);
        self.common.deadline.is_some_and(|deadline| deadline.saturating_duration_since(Instant::now()) < needed)
    }

    /// Returns the number of publishers that comes closest to `wanted` in this trial.
    fn nearest_publisher_count(&self, trial: Trial, wanted: u32) -> u32 {
        // Each publisher needs a session, and a session without consumers would change the workload.
        let consumers = self.consumer_count(trial);
        let followed = match self.consumers.filter {
            Filter::Sessions(count) if consumers > 0 => count.saturating_mul(consumers),
            _ => u32::MAX,
        };
        wanted.min(self.publishers_max).min(self.load.sessions.unwrap_or(followed)).max(self.load.pace.publishers)
    }

    fn consumer_count(&self, trial: Trial) -> u32 {
        match self.searched {
            SearchedLoad::Consumers => trial.load,
            SearchedLoad::Viewers(_) => self.consumers.consumers + trial.load,
            SearchedLoad::Rate { .. } | SearchedLoad::Answers { .. } => self.consumers.consumers,
        }
    }

    fn trial_command(&self, trial: Trial, publishers: u32) -> Command {
        let mut load = self.load.clone();
        load.pace.duration *= if trial.confirms { CONFIRMATION_FACTOR } else { 1 };
        if let SearchedLoad::Answers { turns, jwt, .. } = self.searched {
            let (duration, warmup) = (load.pace.duration, load.pace.warmup);
            return Command::Answers {
                answers: AnswerArgs { answers: trial.load, duration, warmup, turns: turns.clone(), jwt: jwt.clone() },
            };
        }

        load.pace.publishers = publishers;
        if let SearchedLoad::Viewers(crowd) = self.searched {
            let mut crowd = CrowdArgs { viewers: trial.load, load, ..crowd.clone() };
            crowd.joins.join_p99.get_or_insert(DEFAULT_JOIN_P99);
            return Command::Crowd { crowd };
        }

        let consumers = ConsumerArgs { consumers: self.consumer_count(trial), ..self.consumers.clone() };
        load.pace.rate.get_or_insert(trial.load.into());
        let background = BackgroundConsumerArgs { dashboards: self.dashboards, ..BackgroundConsumerArgs::default() };
        Command::Fanout { consumers, load, background, preload: 0 }
    }

    fn record_trial_result(&mut self, trial: Trial, step: &SearchStep, report: Report) {
        self.search.record_trial_result(trial, step.miss.is_none());
        if trial.rechecks && step.miss.is_none() {
            self.limit = None;
            self.publishers_max = PUBLISHERS_MAX;
        }

        let has_confirmed = self.best.as_ref().is_some_and(|(best, _)| best.confirms);
        match step.miss.clone().zip(step.bottleneck) {
            Some(_) if trial.rechecks => {}
            Some((miss, bottleneck)) => {
                let evidence = report.bottleneck.map_or(String::new(), |(_, evidence)| format!("; {evidence}"));
                self.limit = Some((trial.load, bottleneck, format!("{miss}{evidence}")));
            }
            None if has_confirmed && !trial.confirms => {}
            None => self.best = Some((trial, report)),
        }
    }

    /// Waits for at most `--patience`, and returns whether the server answers again.
    fn await_server_recovery(&mut self) -> bool {
        let began = Instant::now();
        let target = Target::parse_list(self.common);
        let answers = |server: &Target| match server.check_reachable_and_kind() {
            // The steps of `answers` may sign their own tokens.
            Ok(()) | Err(Failure::Unauthorized { .. }) => true,
            Err(failure) => is_generator_failure(&failure),
        };
        while !self.is_server_gone {
            std::thread::sleep(RECOVERY);
            if target.as_ref().is_ok_and(|target| target.servers().all(answers)) {
                return true;
            }
            self.is_server_gone = began.elapsed() > self.common.stall_timeout || self.common.is_interrupted();
        }
        false
    }

    /// Returns the report of the best run, with the results of the search.
    fn into_report(mut self, ending: SearchOutcome) -> Report {
        // After a failed confirmation, the short run at that load counts for nothing.
        let failed = self.limit.as_ref().map_or(u32::MAX, |(load, ..)| *load);
        let best = self.best.take().filter(|(trial, _)| trial.load < failed);
        let (best, mut report) = match best {
            Some((trial, report)) => (Some(trial), report),
            None => (None, self.interrupted_step.take().unwrap_or_else(|| Report::new(""))),
        };
        report.bottleneck =
            self.limit.take().map(|(load, part, why)| (part, format!("at {}, {why}", self.format_load(load))));

        let passed = self.steps.steps.iter().filter(|step| step.miss.is_none() && step.load < failed);
        let highest_passed = passed.map(|step| step.load).max();
        let unconfirmed = match highest_passed {
            Some(load) => format!("the highest load that passed was {}", self.format_load(load)),
            None => "no load has passed".into(),
        };

        match (ending, best.filter(|trial| trial.confirms)) {
            (SearchOutcome::Corrupt(load, corrupt), _) => {
                report = *corrupt;
                report.notes.extend(report.incomplete.take());
                report.notes.push(format!("the search ended at {}; {unconfirmed}", self.format_load(load)));
            }
            (SearchOutcome::ServerGone(load), _) => {
                report.bottleneck =
                    Some((Bottleneck::Server, "it, or a proxy in front of it, stopped answering".into()));
                report.incomplete =
                    Some(format!("the server stopped answering at {}; {unconfirmed}", self.format_load(load)));
            }
            (SearchOutcome::Interrupted, _) if self.common.has_received_signal() => {
                report.incomplete = Some(format!("interrupted; {unconfirmed}"));
            }
            (_, Some(trial)) => self.add_confirmed_load(trial.load, highest_passed, &mut report),
            (SearchOutcome::Interrupted, None) => {
                report.incomplete = Some(format!("--time-limit was reached before a confirmation; {unconfirmed}"));
            }
            (SearchOutcome::Finished, None) => {
                report.mark_too_slow(format!(
                    "no load stayed within a p99 of {} without losing events",
                    format_duration(self.steps.p99)
                ));
            }
        }

        report.scenario = "capacity";
        report.steps = Some(self.steps);
        report
    }

    /// Adds the confirmed load to its report.
    fn add_confirmed_load(&self, load: u32, highest_passed: Option<u32>, report: &mut Report) {
        let bound = match report.bottleneck {
            Some((Bottleneck::Generator, _)) => "; aep-load was the limit, so the server may carry more",
            _ if self.search.has_found_limit() => "",
            _ if self.search.is_unsteady() => "; loads that had failed kept passing, so the server may carry more",
            _ => "; --time-limit ended the search early, so the server may carry more",
        };

        // After a recheck, the confirmed load can be far below the loads that have passed since.
        let unconfirmed = match highest_passed.filter(|&highest| highest > load && !self.search.has_found_limit()) {
            Some(highest) => format!("; a short run passed at {}", self.format_load(highest)),
            None => String::new(),
        };

        let figure = match self.searched {
            SearchedLoad::Rate { .. } => "capacity_events_per_s",
            SearchedLoad::Consumers => "capacity_consumers",
            SearchedLoad::Viewers(_) => "capacity_viewers",
            SearchedLoad::Answers { .. } => "capacity_answers",
        };
        report.add_headline_figure(figure, load.into());
        let amount = self.format_load(load);
        let p99 = format_duration(self.steps.p99);
        report.conclusion = Some(format!("the capacity is {amount} within a p99 of {p99}{bound}{unconfirmed}"));
    }

    fn format_load(&self, load: u32) -> String {
        let unit = match (load, self.searched) {
            (1, SearchedLoad::Consumers) => "consumer",
            (1, SearchedLoad::Viewers(_)) => "viewer",
            (1, SearchedLoad::Answers { .. }) => "answer",
            _ => self.steps.unit,
        };
        format!("{} {unit}", format_number(load.into()))
    }
}

/// Returns the report of a run that measured nothing.
fn failure_report(failure: &Failure) -> Report {
    let mut report = Report::new("fanout");
    report.incomplete = Some(failure.to_string());
    report.bottleneck = if is_generator_failure(failure) {
        Some((Bottleneck::Generator, "aep-load could not produce this load".into()))
    } else if failure.is_overload() || matches!(failure, Failure::Stuck(_)) {
        Some((Bottleneck::Server, "it, or a proxy in front of it, refused this load or stopped answering".into()))
    } else {
        None
    };
    report
}

/// Returns whether a failure comes from the limits of the generator or its machine.
fn is_generator_failure(failure: &Failure) -> bool {
    matches!(failure, Failure::Usage(_) | Failure::Local(..))
        || matches!(failure, Failure::Unreachable(_, error) if is_out_of_ports(error))
}
