//! The `capacity` scenario: repeats `fanout` at different loads, to find the highest that stays within a latency limit.

mod search;

use std::time::{Duration, Instant};

use crate::load::arguments::{BackgroundConsumerArgs, CONSUMERS_MAX, Command, Common, ConsumerArgs, LoadArgs};
use crate::load::failure::{Failure, is_out_of_ports};
use crate::load::report::{Report, Step, Steps, Verdict, shown};
use crate::load::schedule::Bottleneck;
use crate::load::target::Target;

use search::{Search, Trial};

const DEFAULT_P99: Duration = Duration::from_millis(50);
/// The first rate, in batches per second, and the highest, in events per second.
const FIRST_RATE: u32 = 10;
const RATE_MAX: u32 = 100_000_000;
/// A confirmation takes this many times `--duration`.
const CONFIRMATION_FACTOR: u32 = 4;
/// The pause in which the server can finish with a step that failed, and close its connections.
const RECOVERY: Duration = Duration::from_millis(250);

/// Runs and judges another scenario.
type RunScenario<'a> = &'a dyn Fn(&Command, &Common) -> Result<Report, Failure>;

pub(super) fn run(
    common: &Common,
    consumers: &ConsumerArgs,
    load: &LoadArgs,
    time_limit: Duration,
    run_scenario: RunScenario<'_>,
) -> Result<Report, Failure> {
    if load.pace.events.is_some() || load.pace.window.is_some() || load.recorded_timing {
        let what = "capacity sets the pace itself; remove --events, --window and --recorded-timing";
        return Err(Failure::Usage(what.into()));
    }
    let p99 = common.p99.unwrap_or(DEFAULT_P99);
    let common = Common { p99: Some(p99), deadline: Instant::now().checked_add(time_limit), ..common.clone() };
    let (unit, search) = match load.pace.rate {
        Some(_) => ("consumers", Search::new(consumers.consumers, CONSUMERS_MAX)),
        None => ("events/s", Search::new(FIRST_RATE * load.pace.batch, RATE_MAX)),
    };
    let mut capacity = Capacity {
        common: &common,
        consumers,
        load,
        run_scenario,
        search,
        steps: Steps { unit, p99, steps: Vec::new() },
        step_time: load.pace.warmup + load.pace.duration,
        best: None,
        limit: None,
    };
    let is_finished = capacity.search()?;
    Ok(capacity.report(is_finished))
}

/// A search in progress.
struct Capacity<'a> {
    common: &'a Common,
    consumers: &'a ConsumerArgs,
    load: &'a LoadArgs,
    run_scenario: RunScenario<'a>,
    search: Search,
    steps: Steps,
    /// How long the latest short run took, including its setup.
    step_time: Duration,
    /// The latest run that passed.
    best: Option<(Trial, Report)>,
    /// The lowest load that failed, what limited it, and the evidence.
    limit: Option<(u32, Bottleneck, String)>,
}

impl Capacity<'_> {
    /// Runs the steps. Returns whether the search came to its end.
    fn search(&mut self) -> Result<bool, Failure> {
        let mut repeated = None;
        while let Some(trial) = self.search.next(self.must_hurry()) {
            let began = Instant::now();
            let outcome = (self.run_scenario)(&self.scenario(trial), self.common);
            if self.common.is_interrupted() {
                return Ok(false);
            }
            let report = match outcome {
                Ok(report) => report,
                // At the first load, an error is more likely a mistake than a limit.
                Err(failure) if self.steps.steps.is_empty() => return Err(failure),
                Err(failure) => failed_run(&failure),
            };
            if !trial.confirms {
                self.step_time = began.elapsed();
            }
            let step = Step::of(trial.load, trial.confirms, &report);
            self.common.progress.print(&step.line(self.steps.unit));
            // One pause of either machine can spoil the p99 of a short run. An overload would delay most events.
            let is_median_fast = step.p50_us.is_some_and(|p50| p50 <= self.steps.p99.as_secs_f64() * 1e6 / 2.0);
            let may_be_noise = report.verdict() == Verdict::TooSlow && is_median_fast && !trial.confirms;
            if !may_be_noise || repeated.replace(trial) == Some(trial) {
                self.record(trial, &step, report);
            }
            if step.miss.is_some() {
                self.await_recovery();
            }
            self.steps.steps.push(step);
        }
        Ok(true)
    }

    /// Returns whether another short run would leave too little time for a confirmation.
    fn must_hurry(&self) -> bool {
        // A run that fails can take twice as long, because its backlog must drain.
        let needed = self.step_time * 3 + self.load.pace.duration * CONFIRMATION_FACTOR;
        self.common.deadline.is_some_and(|deadline| deadline.saturating_duration_since(Instant::now()) < needed)
    }

    fn scenario(&self, trial: Trial) -> Command {
        let (mut consumers, mut load) = (self.consumers.clone(), self.load.clone());
        match load.pace.rate {
            Some(_) => consumers.consumers = trial.load,
            None => load.pace.rate = Some(trial.load.into()),
        }
        load.pace.duration *= if trial.confirms { CONFIRMATION_FACTOR } else { 1 };
        Command::Fanout { consumers, load, background: BackgroundConsumerArgs::default() }
    }

    fn record(&mut self, trial: Trial, step: &Step, report: Report) {
        self.search.record(trial, step.miss.is_none());
        match step.miss.clone().zip(step.bottleneck) {
            Some((miss, bottleneck)) => {
                let evidence = report.bottleneck.map_or(String::new(), |(_, evidence)| format!("; {evidence}"));
                self.limit = Some((trial.load, bottleneck, format!("{miss}{evidence}")));
            }
            None => self.best = Some((trial, report)),
        }
    }

    /// Waits until the server answers again, for at most `--patience`.
    fn await_recovery(&self) {
        let Common { target, kind, source, patience, .. } = self.common;
        let (began, target) = (Instant::now(), Target::list(target, *kind, source));
        loop {
            std::thread::sleep(RECOVERY);
            let is_answering = target.as_ref().is_ok_and(|it| it.servers().all(|server| server.preflight().is_ok()));
            if is_answering || began.elapsed() > *patience || self.common.is_interrupted() {
                return;
            }
        }
    }

    /// Returns the report of the best run, with the results of the search.
    fn report(self, is_finished: bool) -> Report {
        let Steps { unit, p99, .. } = self.steps;
        let amount = |load: u32| format!("{} {unit}", shown(load.into()));
        // After a failed confirmation, the short run at that load counts for nothing.
        let best = self.best.filter(|(trial, _)| self.limit.as_ref().is_none_or(|(failed, ..)| trial.load < *failed));
        let (best, mut report) = best.map_or((None, Report::new("")), |(trial, report)| (Some(trial), report));
        report.scenario = "capacity";
        report.bottleneck = self.limit.map(|(load, part, why)| (part, format!("at {}, {why}", amount(load))));
        let ended_by = if self.common.is_signalled() { "interrupted" } else { "--time-limit was reached" };
        match best {
            Some(Trial { load, confirms: true }) => {
                let is_generator = matches!(report.bottleneck, Some((Bottleneck::Generator, _)));
                let bound = match (is_generator, self.search.is_precise()) {
                    (true, _) => "; aep-load gave out first, so the server may carry more",
                    (false, false) => "; --time-limit ended the search early, so the server may carry more",
                    (false, true) => "",
                };
                let (figure, fixed) = match self.load.pace.rate {
                    Some(rate) => ("capacity_consumers", format!("at {} events/s", shown(rate))),
                    None => {
                        ("capacity_events_per_s", format!("with {} consumers", shown(self.consumers.consumers.into())))
                    }
                };
                report.headline_figure(figure, load.into());
                report.conclusion = Some(format!("{} {fixed} stay within a p99 of {p99:?}{bound}", amount(load)));
            }
            _ if is_finished => report.miss(format!("no load stayed within a p99 of {p99:?} without losing events")),
            Some(Trial { load, .. }) => {
                report.incomplete = Some(format!("{ended_by}; {} passed, but were not confirmed", amount(load)));
            }
            None => report.incomplete = Some(format!("{ended_by} before any load was confirmed")),
        }
        report.steps = Some(self.steps);
        report
    }
}

/// Returns the report of a run that measured nothing.
fn failed_run(failure: &Failure) -> Report {
    let mut report = Report::new("fanout");
    report.incomplete = Some(failure.to_string());
    let is_local = matches!(failure, Failure::Usage(_) | Failure::Local(..))
        || matches!(failure, Failure::Unreachable(_, error) if is_out_of_ports(error));
    report.bottleneck = is_local.then(|| (Bottleneck::Generator, "aep-load could not produce this load".into()));
    report
}
