//! A run's results, rendered as text, JSON or an HTML page ([`html`]).
//!
//! A [`Figure`]'s name includes its unit, at the end or before `per`. An incomplete run reports missing events as
//! `undelivered` rather than `lost`, because they may still have been in flight.

mod capacity_steps;
mod chart;
mod comparison;
mod crowd;
mod figure;
mod histogram_log;
mod html;
mod merge;
mod per_second;
mod provision;
mod restart;
mod verdict;

use std::io::Write as _;
use std::time::{Duration, SystemTime};

use hdrhistogram::Histogram;
use serde_json::{Map, Value, json};

use super::baseline::Baseline;
use super::command_line;
use super::consumers::ConsumerStats;
use super::delivery_check::DeliveryCounts;
use super::failure::Failure;
use super::latencies::Latencies;
use super::phase_stats::{IntervalStats, PhaseStats, ValueRange};
use super::process_stats;
use super::publishers::PublisherStats;
use super::schedule_stats::{BUSY, Bottleneck, ScheduleStats};
use super::unit_format::format_micros;

pub(crate) use capacity_steps::{SearchStep, SearchSteps};
use chart::NamedRun;
use figure::{Figure, json_number};
use per_second::Timings;
pub(crate) use provision::{Amount, Provision};
pub(crate) use verdict::Verdict;

/// The report warns if the generator's p99 send delay exceeds this fraction of the p99 latency.
const SEND_DELAY_WARNING_FRACTION: f64 = 0.2;
const GAP_NOTE: &str = "the server reported gaps, so the events they cover were not checked; to avoid evictions, raise \
    the relay's AEP_BUFFER and AEP_MAX_SESSIONS";
const VERSION: &str = env!("CARGO_PKG_VERSION");
const PERCENTILES: [(&str, f64); 5] = [("p50", 50.0), ("p90", 90.0), ("p99", 99.0), ("p99_9", 99.9), ("p99_99", 99.99)];

/// The results of a run.
#[derive(Debug, Default)]
pub(crate) struct Report {
    pub(crate) scenario: &'static str,
    /// The command-line arguments.
    pub(crate) parameters: Vec<String>,
    /// The URLs of the servers, unless the report merges logs.
    pub(crate) target: Option<String>,
    /// Whether `--pid` or `--metrics-url` names the server.
    pub(crate) has_named_server: bool,
    /// In output order.
    figures: Vec<Figure>,
    /// The names of the counts that are 0, and that only the JSON lists.
    zero_counts: Vec<&'static str>,
    /// Warnings and caveats.
    pub(crate) notes: Vec<String>,
    /// Whether every event arrived once, intact and in order. An incomplete run ignores missing events.
    pub(crate) sound: bool,
    /// Descriptions of the errors found.
    errors: Vec<String>,
    /// The ways in which the run was too slow.
    misses: Vec<String>,
    /// Replaces the usual explanation if the run passes.
    pub(crate) conclusion: Option<String>,
    /// The findings that start the explanation of any verdict, but do not change the exit status.
    warning: Option<String>,
    /// Whether `warning` names a kind of message whose rate was not reached.
    has_missed_message_rate: bool,
    /// The events that a phase published and its `--events`, if it ended before it had published them all.
    event_shortfall: Option<[u64; 2]>,
    /// Whether the relay kept its history through a restart, if that is known.
    history_kept: Option<bool>,
    /// What limited the run, and the evidence.
    pub(crate) bottleneck: Option<(Bottleneck, String)>,
    schedule: Option<ScheduleStats>,
    delivered: u64,
    /// Deliveries that the server left out with a notice.
    dropped: u64,
    /// Whether a delivery error other than a loss was found.
    has_corruption: bool,
    /// The label for the next curves and timelines, if a scenario compares several runs.
    pub(crate) run: &'static str,
    /// Why the run ended early, if it did. Set it before calling `add_delivery_counts` or `update_verdict`.
    pub(crate) incomplete: Option<String>,
    /// When the run began, UTC.
    date: String,
    /// A description of the generator's machine.
    machine: String,
    /// Titled histograms to plot by percentile.
    curves: Vec<(&'static str, NamedRun<Histogram<u64>>)>,
    timelines: Vec<NamedRun<Vec<IntervalStats>>>,
    /// When the measured phase began, its latencies, and its events and deliveries in each second.
    began: Option<SystemTime>,
    times: Option<Timings>,
    counts_by_second: Vec<[u64; 2]>,
    dashboard_times: Option<Timings>,
    pub(crate) steps: Option<SearchSteps>,
    pub(crate) provision: Option<Provision>,
    /// A p99 of a crowd's viewers that exceeded its limit, and that limit.
    viewer_miss: Option<[Duration; 2]>,
    baseline: Option<Baseline>,
    /// The outcome of each `--fail-if`.
    thresholds: Vec<Value>,
}

impl Report {
    pub(crate) fn new(scenario: &'static str) -> Self {
        Self {
            scenario,
            parameters: command_line::shown_arguments(),
            sound: true,
            date: humantime::format_rfc3339_seconds(SystemTime::now()).to_string(),
            machine: process_stats::describe_machine(),
            began: Some(SystemTime::now()),
            ..Self::default()
        }
    }

    /// Creates the incomplete report of a run that has no results. It omits the arguments, because a wrong one may be a
    /// misplaced secret.
    pub(crate) fn without_results(scenario: &'static str, why: String) -> Self {
        Self { parameters: Vec::new(), incomplete: Some(why), ..Self::new(scenario) }
    }

    /// Adds a count that the text and the HTML report omit if it is 0.
    pub(crate) fn add_rare_count(&mut self, name: &'static str, count: u64) {
        if count > 0 { self.set_figure(name, count as f64) } else { self.zero_counts.push(name) }
    }

    pub(crate) fn add_figure(&mut self, name: impl Into<String>, value: f64) {
        self.add_figure_with_range(name, value, None);
    }

    /// Adds a figure that comes from the server's CPU time or memory.
    pub(crate) fn add_server_figure(&mut self, name: &str, value: f64) {
        self.add_server_figures(|report| report.add_figure(name, value));
    }

    /// Runs `add`, all of whose figures come from the server's CPU time or memory.
    pub(crate) fn add_server_figures(&mut self, add: impl FnOnce(&mut Self)) {
        let first = self.figures.len();
        add(self);
        self.figures.iter_mut().skip(first).for_each(|figure| figure.is_of_server = true);
    }

    pub(crate) fn figure_value(&self, name: &str) -> Option<f64> {
        self.figures.iter().find(|figure| figure.name == name).map(|figure| figure.value)
    }

    /// Returns whether the run got beyond its setup and warm-up.
    pub(crate) fn has_measurements(&self) -> bool {
        self.figure_value("measured_s").is_some()
            || self.curves.iter().any(|(_, (_, times))| !times.is_empty())
            || self.steps.as_ref().is_some_and(|search| !search.steps.is_empty())
    }

    /// Removes all that was derived from the server's CPU time and memory.
    pub(crate) fn remove_server_figures(&mut self) {
        self.figures.retain(|figure| !figure.is_of_server);
        self.provision = None;
        if let Some(schedule) = &mut self.schedule {
            schedule.server_runnable = None;
        }
    }

    /// Replaces the value of a figure, or adds the figure.
    pub(crate) fn set_figure(&mut self, name: &str, value: f64) {
        match self.figures.iter_mut().find(|figure| figure.name == name) {
            Some(figure) => figure.value = value,
            None => self.add_figure(name, value),
        }
    }

    /// Adds a figure before all others.
    pub(crate) fn add_headline_figure(&mut self, name: &str, value: f64) {
        self.figures.insert(0, Figure { name: name.into(), value, spread: None, is_of_server: false });
    }

    /// Adds a figure that `measure` calculates for a whole phase, with its minimum and maximum over the phase's parts.
    fn add_phase_figure(&mut self, name: &str, span: &PhaseStats, measure: fn(&IntervalStats) -> f64) {
        self.add_figure_with_range(name, measure(&span.totals()), span.value_range_over_subsamples(measure));
    }

    /// Adds a figure of the server's CPU time in a phase, with its range if that time is known for the phase's parts.
    fn add_cpu_figure(&mut self, name: &str, span: &PhaseStats, measure: fn(&IntervalStats) -> f64) {
        let spread = span.value_range_over_subsamples(measure).filter(|_| span.has_cpu_timeline());
        self.add_figure_with_range(name, measure(&span.totals()), spread);
    }

    /// Adds a figure with its minimum and maximum over parts of the run.
    fn add_figure_with_range(&mut self, name: impl Into<String>, value: f64, spread: Option<ValueRange>) {
        // An early end can leave nothing to divide by.
        if !value.is_finite() && self.incomplete.is_some() {
            return;
        }

        // The parts omit the time after the last full slice, so the value may be outside their range.
        let spread = spread.map(|ValueRange { least, greatest }| ValueRange {
            least: least.min(value),
            greatest: greatest.max(value),
        });
        self.figures.push(Figure { name: name.into(), value, spread, is_of_server: false });
    }

    /// Adds the ratio of two runs' values, and its range over their `parts`.
    pub(crate) fn add_ratio(&mut self, name: &str, with_without: [f64; 2], parts: impl Iterator<Item = [f64; 2]>) {
        let ratio = |[with, without]: [f64; 2]| with / without;
        let spread = ValueRange::from_values(parts.map(ratio));
        if spread.is_none() {
            self.notes.push(
                "the runs were too short to estimate how much the result varies; use --duration 1s or more".into(),
            );
        }
        self.add_figure_with_range(name, ratio(with_without), spread);
    }

    /// Adds the delivery counts as figures, and updates the verdict.
    pub(crate) fn add_delivery_counts(&mut self, tally: &DeliveryCounts, expected: u64) {
        self.add_figure("expected", expected as f64);
        self.add_figure("delivered", tally.delivered as f64);
        if tally.delivered + tally.lost > 0 {
            let lost = if self.incomplete.is_some() { "undelivered" } else { "lost" };
            self.add_figure(lost, tally.lost as f64);
        }
        for (name, count) in [
            ("duplicated", tally.duplicated),
            ("out_of_order", tally.out_of_order),
            ("damaged", tally.damaged),
            ("shed_announced", tally.shed),
            ("misannounced", tally.misannounced),
        ] {
            self.add_figure(name, count as f64);
        }
        self.update_verdict(tally);
    }

    /// Updates the verdict from the delivery counts.
    pub(crate) fn update_verdict(&mut self, tally: &DeliveryCounts) {
        let lost = if self.incomplete.is_some() { 0 } else { tally.lost };
        let tally = DeliveryCounts { lost, ..*tally };
        self.delivered += tally.delivered;
        self.dropped += tally.shed + tally.covered_by_gaps;
        self.sound &= tally.is_error_free();
        self.has_corruption |= !DeliveryCounts { lost: 0, ..tally }.is_error_free();
        let found = tally.error_counts().into_iter().filter(|(_, count)| *count > 0);
        self.errors.extend(found.map(|(what, count)| format!("{count} {what}")));
    }

    /// Fails the run with an error other than a delivery count.
    pub(crate) fn add_error(&mut self, what: String) {
        self.sound = false;
        self.errors.push(what);
    }

    /// Compares the cost of publishing without and with non-matching subscriptions.
    pub(crate) fn add_idle_subscription_comparison(&mut self, without: &PhaseStats, with: &PhaseStats) {
        if without.server_cpu.is_some() && with.server_cpu.is_some() {
            let cpu = IntervalStats::cpu_us_per_event;
            let parts = with
                .round_robin_subsamples()
                .into_iter()
                .zip(without.round_robin_subsamples())
                .map(|(with, without)| [cpu(&with), cpu(&without)]);
            self.add_server_figures(|report| {
                report.add_cpu_figure("server_cpu_us_per_event_without", without, cpu);
                let totals = [cpu(&with.totals()), cpu(&without.totals())];
                if with.timeline.is_empty() || with.has_cpu_timeline() {
                    report.add_ratio("cpu_with_to_without", totals, parts);
                } else {
                    report.add_figure("cpu_with_to_without", totals[0] / totals[1]);
                }
            });
        }
        self.add_phase_figure("events_per_s_without", without, IntervalStats::events_per_s);
    }

    /// Adds a span's rates, CPU and timeline.
    pub(crate) fn add_phase_stats(&mut self, span: PhaseStats) {
        // A phase that an interrupt has skipped has no figures.
        if span.seconds == 0.0 {
            return;
        }

        self.began = span.began.or(self.began);
        self.counts_by_second = span.counts_by_second();

        if let Some(schedule) = &span.schedule {
            self.add_figure("due", span.sent.saturating_add(schedule.not_sent) as f64);
            self.add_figure("not_sent", schedule.not_sent as f64);
            self.add_figure("round_trip_us", schedule.round_trip.as_nanos() as f64 / 1e3);
            self.add_rare_count("publisher_reconnects", schedule.reconnects);
            if schedule.not_sent > 0 {
                self.mark_too_slow(format!("{} events were due but not sent", schedule.not_sent));
            }
        }
        self.schedule.clone_from(&span.schedule);
        self.record_event_count(&span);

        self.add_figure("measured_s", span.seconds);
        self.add_phase_figure("events_per_s", &span, IntervalStats::events_per_s);
        if span.delivered > 0 {
            self.add_phase_figure("deliveries_per_s", &span, IntervalStats::deliveries_per_s);
        }

        if span.event_bytes > 0 {
            let received = span.delivered.saturating_sub(span.excused).max(1);
            let [wire, events, deliveries] = [span.wire_bytes, span.event_bytes, received].map(|sum| sum as f64);
            let wire = (wire * (events / (events + span.foreign_bytes as f64))).round();
            self.add_figure("wire_bytes", wire);
            self.add_figure("wire_per_delivery_bytes", wire / deliveries);
            self.add_figure("mean_event_bytes", events / deliveries);
            self.add_figure("wire_to_event_ratio", wire / events);
        }
        if span.foreign_bytes > 0 {
            self.notes.push(format!(
                "consumers also received {} bytes of events from other publishers; their share of the bytes on the \
                 wire is left out, but they add to the server's load",
                span.foreign_bytes
            ));
        }

        if let Some(cpu) = span.server_cpu {
            self.add_server_figures(|report| {
                report.add_figure("server_cpu_s", cpu.as_secs_f64());
                report.add_figure("server_cpu_share", cpu.as_secs_f64() / span.seconds);
                if span.sent > 0 {
                    report.add_cpu_figure("server_cpu_us_per_event", &span, IntervalStats::cpu_us_per_event);
                }
                if span.delivered > 0 {
                    report.add_cpu_figure("server_cpu_us_per_delivery", &span, IntervalStats::cpu_us_per_delivery);
                }
            });
        }

        if let Some(bytes) = span.server_memory {
            self.add_server_figure("final_server_memory_bytes", bytes as f64);
        }

        self.add_figure("generator_busiest_thread_share", span.busiest_thread);
        self.add_figure("generator_share", span.generator);
        if span.busiest_thread >= BUSY || span.generator >= BUSY {
            self.notes.push(
                "aep-load was near its CPU limit and may have been the bottleneck; server CPU per delivery \
                 is still valid, but rates and latencies may not be"
                    .into(),
            );
        }

        self.add_timeline(span.timeline);
    }

    /// Adds the first of two runs, with which the second is compared.
    pub(crate) fn add_baseline_phase(&mut self, span: PhaseStats) {
        self.record_event_count(&span);
        if let Some(ScheduleStats { not_sent: count @ 1.., .. }) = span.schedule {
            self.mark_too_slow(format!("{count} events were due but not sent in the first run"));
        }
        self.add_timeline(span.timeline);
    }

    /// Adds a run to the throughput chart.
    fn add_timeline(&mut self, timeline: Vec<IntervalStats>) {
        if !timeline.is_empty() {
            self.timelines.push((self.run, timeline));
        }
    }

    /// Adds a run to the percentile chart.
    pub(crate) fn add_percentile_curve(&mut self, of: &'static str, times: &Histogram<u64>) {
        self.curves.push((of, (self.run, times.clone())));
    }

    /// Adds the latencies and the generator's send delay.
    pub(crate) fn add_latency(&mut self, latencies: &Latencies, send_delay: &Histogram<u64>) {
        let latency = &latencies.merged_histogram();
        if !send_delay.is_empty() {
            let lag = p99_us(send_delay);
            self.add_figure("generator_lag_p99_us", lag);
            if !latency.is_empty() && lag > SEND_DELAY_WARNING_FRACTION * p99_us(latency) {
                self.notes.push(format!(
                    "aep-load sent events late, which inflates the latencies: its p99 send delay was {}, and the \
                     measured p99 latency was {}",
                    format_micros(lag),
                    format_micros(p99_us(latency))
                ));
            }
        }
        if !latency.is_empty() {
            self.add_figure("latencies", latency.len() as f64);
            self.add_main_latencies("latency", "Latency", latencies);
        }
    }

    /// Adds the latencies of a run's deliveries. Events that a silent server never answered count with their age.
    pub(crate) fn add_delivery_latency(&mut self, delivered: &Latencies, publishers: &PublisherStats) {
        let mut latencies = Latencies::new();
        latencies.add(delivered);
        latencies.add(&publishers.unanswered_deliveries);
        self.add_latency(&latencies, &publishers.send_delay);
    }

    /// Adds the times that `--p99`, `--histograms` and the results for each second refer to.
    pub(crate) fn add_main_latencies(&mut self, what: &str, title: &'static str, latencies: &Latencies) {
        self.set_main_timings(what, Timings::new(title, latencies));
    }

    /// Adds the dashboards' latencies, if there are any. Call it after adding those of the other consumers.
    pub(crate) fn add_dashboard_latency(&mut self, delivered: &Latencies, publishers: &PublisherStats) {
        let mut latencies = Latencies::new();
        latencies.add(delivered);
        latencies.add(&publishers.unanswered_dashboard_deliveries);
        self.set_dashboard_timings(Timings::new("Latency", &latencies));
    }

    fn set_dashboard_timings(&mut self, times: Timings) {
        if times.whole.is_empty() {
            return;
        }
        self.add_figure("dashboard_latencies", times.whole.len() as f64);
        self.add_percentiles("dashboard_latency", &times.whole);

        if let Some((_, (label, _))) = self.curves.last_mut() {
            *label = "consumers";
        }
        // The last curve is drawn as the main one.
        self.curves.insert(0, (times.title, ("dashboards", times.whole.clone())));
        self.dashboard_times = Some(times);
    }

    fn set_main_timings(&mut self, what: &str, times: Timings) {
        self.add_percentiles(what, &times.whole);
        self.add_percentile_curve(times.title, &times.whole);
        self.times = Some(times);
    }

    /// Adds the percentiles of a histogram of nanoseconds.
    pub(crate) fn add_percentiles(&mut self, what: &str, histogram: &Histogram<u64>) {
        if histogram.is_empty() && self.incomplete.is_some() {
            return;
        }
        for (name, percentile) in PERCENTILES {
            self.add_figure(format!("{what}_{name}_us"), histogram.value_at_percentile(percentile) as f64 / 1e3);
        }
        self.add_figure(format!("{what}_max_us"), histogram.max() as f64 / 1e3);
    }

    /// Adds the consumers' delivery counts, compression, reconnects and gaps.
    pub(crate) fn add_consumer_stats(&mut self, seen: &ConsumerStats, expected: u64) {
        self.add_delivery_counts(&seen.tally, expected);
        self.add_compression_stats(seen);
        for (name, count) in [
            ("cuts_and_resumes", seen.disconnects),
            ("replay_exhausted", seen.exhausted),
            ("repeated_after_resume", seen.tally.repeated),
            ("gap_notices", seen.gaps),
            ("covered_by_gaps", seen.tally.covered_by_gaps),
        ] {
            self.add_rare_count(name, count);
        }
        if seen.gaps > 0 {
            self.notes.push(GAP_NOTE.into());
        }
    }

    /// Adds how many connections were compressed, if consumers offered compression.
    pub(crate) fn add_compression_stats(&mut self, seen: &ConsumerStats) {
        if seen.compressed + seen.compression_declined > 0 {
            self.add_figure("compressed_connections", seen.compressed as f64);
        }
        if seen.compression_declined > 0 {
            self.notes.push(format!(
                "the server declined compression on {} connections; start aep-relay with AEP_COMPRESSION=on",
                seen.compression_declined
            ));
        }
    }

    /// Adds the outcomes of tracked deliveries. `pending` is the number that the server unexpectedly still holds.
    pub(crate) fn add_delivery_outcomes(&mut self, seen: &ConsumerStats, pending: Option<u64>) {
        let outcomes = &seen.outcomes;
        for (name, count) in [
            ("acknowledged", outcomes.acknowledged),
            ("acks_lost", outcomes.acks_lost),
            ("redelivered", outcomes.redelivered),
            ("dead_lettered", outcomes.dead_lettered),
        ] {
            self.add_figure(name, count as f64);
        }
        if let Some(pending) = pending {
            self.add_figure("left_pending", pending as f64);
        }
        if let Some(pending @ 1..) = pending
            && self.incomplete.is_none()
        {
            self.add_error(format!("{pending} tracked deliveries left pending"));
        }
        self.add_percentiles("ack", &seen.acknowledging);
    }

    /// Adds memory per connection, from the server's memory before and after connecting.
    pub(crate) fn add_memory_per_connection(&mut self, before: Option<u64>, after: Option<u64>, connections: u64) {
        if let (Some(before), Some(after)) = (before, after) {
            self.add_server_figure("server_memory_bytes", after as f64);
            let growth = after.saturating_sub(before) as f64;
            self.add_server_figure("memory_per_connection_bytes", growth / connections as f64);
        }
    }

    /// Prints the report, as text or JSON.
    pub(crate) fn print(&self, as_json: bool) -> Result<(), Failure> {
        let text = if as_json { format!("{:#}\n", self.to_json()) } else { self.to_text() };
        match std::io::stdout().write_all(text.as_bytes()) {
            // The reader, such as `head`, has exited.
            Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(()),
            written => written.map_err(|error| Failure::Local("writing to standard output", error)),
        }
    }

    fn to_text(&self) -> String {
        let width = self.figures.iter().map(|figure| figure.label().len()).max().unwrap_or(0);
        let mut text = format!("aep-load {}\n", self.command_line());
        text.extend(self.target.iter().map(|target| format!("Target: {target}\n")));
        for figure in &self.figures {
            let (value, unit) = figure.display_value_and_unit();
            let range = figure.format_range();
            let range = if range.is_empty() { range } else { format!("({range})") };
            let line = format!("  {:width$}  {value:>14} {unit:5} {range}", figure.label());
            text.push_str(line.trim_end());
            text.push('\n');
        }
        text.push_str(&self.baseline_to_text());
        for note in self.notes_and_bottleneck() {
            text.push_str(&format!("note: {note}\n"));
        }
        text.extend(self.provision.iter().map(Provision::to_text));
        let (word, why) = self.verdict_text();
        text.push_str(&format!("{word}: {why}\n"));
        text
    }

    fn command_line(&self) -> String {
        if self.parameters.is_empty() { self.scenario.into() } else { self.parameters.join(" ") }
    }

    /// Returns the notes, and last the bottleneck.
    fn notes_and_bottleneck(&self) -> impl Iterator<Item = String> {
        let bottleneck = self.bottleneck.iter().map(|(part, why)| match part {
            Bottleneck::Unknown => format!("aep-load does not know what the limit was: {why}"),
            _ => format!("the {} was the limit: {why}", part.name()),
        });
        self.notes.iter().cloned().chain(bottleneck)
    }

    /// Returns every measured number, including those that the other formats omit or give only within a sentence.
    fn figures_to_json(&self) -> Map<String, Value> {
        let zeros = self.zero_counts.iter().map(|name| (*name, 0.0));
        let evidence = self.schedule.iter().flat_map(ScheduleStats::evidence_figures);
        let inputs = self.provision.iter().flat_map(|provision| provision.inputs.iter().copied());
        let unlisted = zeros.chain(evidence).chain(inputs).map(|(name, value)| (name.to_owned(), json_number(value)));
        unlisted.chain(self.figures.iter().flat_map(Figure::json_members)).collect()
    }

    fn to_json(&self) -> Value {
        let figures = self.figures_to_json();
        let (verdict, explanation) = self.verdict_text();
        json!({
            "scenario": self.scenario,
            "arguments": self.parameters,
            "target": self.target,
            "date": self.date,
            "version": VERSION,
            "machine": self.machine,
            "sound": if self.incomplete.is_some() && self.sound { Value::Null } else { json!(self.sound) },
            "verdict": verdict,
            "explanation": explanation,
            "history_kept": self.history_kept,
            "faults": self.errors,
            "incomplete": self.incomplete,
            "baseline": self.baseline_to_json(&figures),
            "fail_if": self.thresholds,
            "figures": figures,
            "notes": self.notes_and_bottleneck().collect::<Vec<_>>(),
            "too_slow": self.misses,
            "bottleneck": self.bottleneck.as_ref().map(|(part, _)| part),
            "seconds": self.per_second_stats(),
            "steps": self.steps.as_ref().map(|search| &search.steps),
            "provision": self.provision.as_ref().map(Provision::to_json),
        })
    }
}

fn p99_us(nanoseconds: &Histogram<u64>) -> f64 {
    nanoseconds.value_at_percentile(99.0) as f64 / 1e3
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_json_and_html_reports_agree() {
        let mut report = Report::new("fanout");
        report.add_delivery_counts(&DeliveryCounts { delivered: 9, lost: 1, ..DeliveryCounts::default() }, 10);
        let mut latency = Latencies::new();
        (0..90).for_each(|_| latency.record(0, 50_000));
        let send_delay = crate::load::phase_stats::nanosecond_histogram();
        report.add_latency(&latency, &send_delay);
        let slice = |at, sent| IntervalStats { at, seconds: 0.5, sent, delivered: 45, ..IntervalStats::default() };
        report.add_phase_stats(PhaseStats {
            seconds: 1.0,
            sent: 10,
            delivered: 9,
            timeline: vec![slice(0.5, 4), slice(1.0, 6)],
            ..PhaseStats::default()
        });

        assert!(!report.sound);
        assert!(report.to_text().ends_with("FAILED: 1 lost\n"));
        let json = report.to_json();
        assert_eq!((&json["sound"], &json["figures"]["lost"]), (&json!(false), &json!(1)));

        let page = report.to_html();
        assert!(page.starts_with("<!doctype html>"));
        assert_eq!(page.matches("<svg").count(), 2);
        assert!(page.contains("<strong>FAILED</strong> <span>1 lost</span>"), "{page}");
        assert!(page.contains("<td>lost</td><td>1</td><td></td>"), "{page}");
        assert!(page.contains("<td>latency p99</td><td>50.0</td><td>µs</td>"), "{page}");
        assert!(page.contains("<td>events</td><td>10</td><td>/s</td><td>8–12</td>"), "{page}");

        assert_eq!(json["figures"]["events_per_s_least"], 8);
        for about in [VERSION, &report.date[..10], report.machine.as_str()] {
            assert!(!about.is_empty() && page.contains(about) && json.to_string().contains(about), "{about}");
        }
        assert!(!page.contains("src=") && !page.contains("href="), "self-contained");
    }

    #[test]
    fn an_incomplete_report_is_marked_in_every_format_and_reports_no_loss() {
        let mut report = Report::new("fanout");
        report.incomplete = Some("interrupted".into());
        report.add_delivery_counts(&DeliveryCounts { delivered: 9, lost: 1, ..DeliveryCounts::default() }, 10);
        assert_eq!(report.verdict(), Verdict::Incomplete("interrupted".into()));
        assert!(report.to_text().contains("INCOMPLETE: interrupted"), "{}", report.to_text());
        assert!(report.to_html().contains("<strong>INCOMPLETE</strong> <span>interrupted"));
        let json = report.to_json();
        assert_eq!((&json["sound"], &json["incomplete"]), (&Value::Null, &json!("interrupted")));
        assert_eq!((&json["figures"]["undelivered"], &json["figures"]["lost"]), (&json!(1), &Value::Null));
        report.add_delivery_counts(&DeliveryCounts { duplicated: 1, ..DeliveryCounts::default() }, 10);
        assert_eq!(report.to_json()["sound"], false);
    }

    #[test]
    fn the_html_report_always_has_four_headline_tiles() {
        let mut report = Report::new("ingest");
        for (figure, text) in [(None, "requires --pid"), (Some("server_cpu_share"), "nothing was delivered")] {
            figure.into_iter().for_each(|figure| report.add_server_figure(figure, 0.5));
            let page = report.to_html();
            assert_eq!(page.matches("<dt>").count(), 4);
            assert!(page.contains(text), "{page}");
        }
        report.add_server_figure("memory_per_connection_bytes", 2048.0);
        assert!(report.to_html().contains("<dt>Memory per connection</dt><dd>2<small> KiB</small></dd>"));
    }

    #[test]
    fn a_ratio_states_its_range_or_why_it_has_none() {
        let mut report = Report::new("slow");
        report.add_ratio("p99_with_to_without", [6.0, 5.0], [[4.0, 4.0], [3.0, 2.0]].into_iter());
        assert!(report.to_text().contains("1.20 ×     (1.00–1.50)") && report.notes.is_empty(), "{}", report.to_text());
        report.add_ratio("cpu_with_to_without", [6.0, 5.0], std::iter::once([4.0, 4.0]));
        assert!(report.notes[0].contains("too short"));
    }

    #[test]
    fn only_a_significant_send_delay_gets_a_note() {
        let histogram = |nanoseconds| {
            let mut histogram = crate::load::phase_stats::nanosecond_histogram();
            histogram.record(nanoseconds).unwrap();
            histogram
        };
        for (latency, lag, notes) in [(10_000_000, 1_300_000, 0), (10_000_000, 2_500_000, 1), (100_000, 50_000, 1)] {
            let mut report = Report::new("fanout");
            let mut latencies = Latencies::new();
            latencies.record(0, latency);
            report.add_latency(&latencies, &histogram(lag));
            assert_eq!(report.notes.len(), notes, "{lag} of {latency}");
        }
    }
}
