//! A run's verdict and its wording. A run without deliveries never claims that nothing was lost.

use std::time::Duration;

use super::Report;
use crate::load::phase_stats::PhaseStats;
use crate::load::schedule_stats::{ScheduleStats, p99};
use crate::load::unit_format::{format_duration, format_number};

/// Without `--p99`, a run has fallen behind if its p99 latency exceeds the round trip by more than this.
const ACCEPTABLE_DELAY: Duration = Duration::from_millis(100);
/// A run that has fallen behind gets a warning if it carried less than this fraction of its rate.
const CARRIED_SHARE_MIN: f64 = 0.9;

/// The overall result of a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The whole load ran and was measured, and every event arrived once, intact and in order.
    Sound,
    /// Errors were found.
    Failed,
    /// No errors were found, but the latency was too high, events that were due were not sent, or a `--fail-if` condition
    /// holds.
    TooSlow,
    /// The run ended early or lacks a measurement, for this reason.
    Incomplete(String),
}

/// The words that start a report's last line. A histogram log repeats them.
pub(super) mod headline {
    pub(crate) const PASSED: &str = "PASSED";
    pub(crate) const FAILED: &str = "FAILED";
    pub(crate) const TOO_SLOW: &str = "TOO SLOW";
    pub(crate) const INCOMPLETE: &str = "INCOMPLETE";
    pub(crate) const INCOMPLETE_AND_FAILED: &str = "INCOMPLETE and FAILED";
}

impl Verdict {
    /// Returns the words that start a report's last line. An incomplete run may also have found errors.
    pub(super) const fn headline(&self, has_errors: bool) -> &'static str {
        match self {
            Self::Sound => headline::PASSED,
            Self::Failed => headline::FAILED,
            Self::TooSlow => headline::TOO_SLOW,
            Self::Incomplete(_) if has_errors => headline::INCOMPLETE_AND_FAILED,
            Self::Incomplete(_) => headline::INCOMPLETE,
        }
    }
}

impl Report {
    pub(super) fn record_event_count(&mut self, span: &PhaseStats) {
        if let Some(limit) = span.events_limit.filter(|limit| span.sent < *limit) {
            self.event_shortfall = Some([span.sent, limit]);
        }
    }

    /// Judges a run that `--duration` ended before its `--events`. That is intended only if the user gave both.
    pub(crate) fn evaluate_event_count(&mut self, has_default_duration: bool) {
        let Some([sent, limit]) = self.event_shortfall.filter(|_| self.incomplete.is_none()) else { return };
        let what = format!("--duration ended the run after {sent} of its {limit} --events");
        if has_default_duration && self.verdict() == Verdict::Sound {
            self.incomplete = Some(format!("the default {what}; give a longer one"));
        } else {
            self.add_warning(&what);
        }
    }

    /// Warns if the run carried far fewer `messages` than `rate` asks for in `seconds`. One may be due just after the end.
    pub(crate) fn evaluate_message_rate(&mut self, messages: &str, count: u64, rate: f64, seconds: f64) {
        if ((count + 1) as f64) < rate * seconds * CARRIED_SHARE_MIN {
            self.add_warning(&describe_rates(messages, count as f64 / seconds, rate));
            self.has_missed_message_rate = true;
        }
    }

    /// Compares the run with its schedule and with the latency limit `p99_max`, and finds its bottleneck.
    pub(crate) fn evaluate_schedule_and_latency(&mut self, p99_max: Option<Duration>) {
        let [main, dashboards] = [&self.times, &self.dashboard_times]
            .map(|times| times.as_ref().map(|times| &times.whole).filter(|whole| !whole.is_empty()).map(p99));
        for (name, p99) in [("p99", main), ("dashboard p99", dashboards)] {
            if let (Some(p99), Some(max)) = (p99, p99_max)
                && p99 > max
            {
                self.mark_too_slow(format!("{name} {} exceeds {}", format_duration(p99), format_duration(max)));
            }
        }

        let measured = main.max(dashboards);
        if measured.is_none() && p99_max.is_some() && self.verdict() == Verdict::Sound {
            self.incomplete = Some("--p99 cannot be checked, because this run measured no latency".into());
        }

        if self.verdict() == Verdict::Sound
            && !self.has_missed_message_rate
            && let Some(warning) = self.schedule.as_ref().and_then(describe_missed_rate)
        {
            // This comes first, because it changes the meaning of every figure.
            let others = self.warning.replace(warning);
            others.iter().for_each(|others| self.add_warning(others));
        }

        self.bottleneck = self.schedule.as_ref().and_then(|schedule| {
            let acceptable = p99_max.unwrap_or(schedule.round_trip + ACCEPTABLE_DELAY);
            let of_viewers = || self.viewer_miss.and_then(|[p99, limit]| schedule.bottleneck(p99, limit));
            schedule.bottleneck(measured.unwrap_or_default(), acceptable).or_else(of_viewers)
        });
    }

    /// Returns whether the run had errors other than lost events.
    pub(crate) fn has_errors_other_than_loss(&self) -> bool {
        self.has_corruption
    }

    /// Returns how many times more publishers the run may have needed, if it was too slow.
    pub(crate) fn publisher_multiplier_to_keep_up(&self) -> Option<f64> {
        match &self.schedule {
            Some(schedule) if self.verdict() == Verdict::TooSlow => schedule.publishers_factor,
            _ => None,
        }
    }

    /// Marks the run as too slow, for this reason.
    pub(crate) fn mark_too_slow(&mut self, what: String) {
        self.misses.push(what);
    }

    /// Adds a finding to the start of the verdict's explanation.
    pub(crate) fn add_warning(&mut self, what: &str) {
        self.warning =
            Some(self.warning.take().map_or_else(|| what.to_owned(), |earlier| format!("{earlier}; {what}")));
    }

    pub(crate) fn verdict(&self) -> Verdict {
        match &self.incomplete {
            Some(why) => Verdict::Incomplete(why.clone()),
            None if !self.sound => Verdict::Failed,
            None if self.misses.is_empty() => Verdict::Sound,
            None => Verdict::TooSlow,
        }
    }

    /// Returns the verdict's headline and explanation.
    pub(super) fn verdict_text(&self) -> (&'static str, String) {
        let why = match self.verdict() {
            Verdict::Sound if let Some(conclusion) = &self.conclusion => conclusion.clone(),
            Verdict::Sound if self.delivered == 0 => {
                "all requests succeeded, and there were no deliveries to check".into()
            }
            Verdict::Sound => "nothing lost, duplicated, out of order or damaged".into(),
            Verdict::Failed => [&self.errors[..], &self.misses].concat().join(", "),
            Verdict::TooSlow => self.misses.join(", "),
            Verdict::Incomplete(why) if self.sound && self.figures.is_empty() && self.steps.is_none() => {
                format!("{why}; there are no results")
            }
            Verdict::Incomplete(why) if self.sound => format!("{why}; the results are partial"),
            Verdict::Incomplete(why) => format!("{why}; the results are partial; errors: {}", self.errors.join(", ")),
        };
        let warning = self.warning.as_ref().map_or(String::new(), |warning| format!("WARNING: {warning}; "));
        (self.verdict().headline(!self.sound), warning + &why)
    }
}

/// Returns a warning if the events took much longer to arrive than their schedule allowed.
fn describe_missed_rate(schedule: &ScheduleStats) -> Option<String> {
    let ScheduleStats { sent, planned_seconds, taken_seconds, round_trip, .. } = *schedule;
    let is_late = taken_seconds > planned_seconds + (round_trip + ACCEPTABLE_DELAY).as_secs_f64();
    let [carried, planned] = [taken_seconds, planned_seconds].map(|seconds| sent as f64 / seconds);

    (is_late && carried < planned * CARRIED_SHARE_MIN).then(|| describe_rates("events", carried, planned))
}

fn describe_rates(messages: &str, carried: f64, planned: f64) -> String {
    let [carried, planned] = [carried, planned].map(format_number);
    format!("the rate was not reached: the run carried {carried} of {planned} {messages}/s")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::delivery_check::DeliveryCounts;

    #[test]
    fn each_verdict_has_a_headline_and_an_explanation() {
        let text = |tally: DeliveryCounts, incomplete: Option<&str>| {
            let mut report = Report::new("fanout");
            report.incomplete = incomplete.map(str::to_owned);
            report.add_delivery_counts(&tally, tally.delivered + tally.lost);
            let (word, why) = report.verdict_text();
            format!("{word}: {why}")
        };
        let seen = DeliveryCounts { delivered: 9, ..DeliveryCounts::default() };
        assert_eq!(text(seen, None), "PASSED: nothing lost, duplicated, out of order or damaged");
        assert_eq!(text(DeliveryCounts { lost: 1, damaged: 2, ..seen }, None), "FAILED: 1 lost, 2 damaged");
        let early = "INCOMPLETE: interrupted; the results are partial";
        assert_eq!(text(DeliveryCounts { lost: 1, ..seen }, Some("interrupted")), early);
        let both = text(DeliveryCounts { duplicated: 1, ..seen }, Some("interrupted"));
        assert!(both.starts_with("INCOMPLETE and FAILED: interrupted;") && both.ends_with("1 duplicated"), "{both}");
    }

    #[test]
    fn a_run_that_the_default_duration_cuts_short_is_incomplete() {
        let verdict = |sent, has_default_duration| {
            let mut report = Report::new("fanout");
            report.record_event_count(&PhaseStats { sent, events_limit: Some(1000), ..PhaseStats::default() });
            report.evaluate_event_count(has_default_duration);
            (report.verdict_text().0, report.warning.is_some())
        };
        assert_eq!(verdict(10, true), ("INCOMPLETE", false));
        assert_eq!(verdict(10, false), ("PASSED", true));
        assert_eq!(verdict(1000, true), ("PASSED", false));
    }

    #[test]
    fn only_a_run_that_ends_late_and_well_below_its_rate_gets_a_warning() {
        let warning = |sent, planned_seconds, taken_seconds| {
            let round_trip = Duration::from_millis(200);
            let schedule =
                ScheduleStats { sent, planned_seconds, taken_seconds, round_trip, ..ScheduleStats::default() };
            describe_missed_rate(&schedule)
        };
        let missed = "the rate was not reached: the run carried 290 of 1 000 events/s";
        assert_eq!(warning(2900, 2.9, 10.0).as_deref(), Some(missed));
        assert_eq!(warning(10_000, 10.0, 11.0), None, "91 % of the rate");
        assert_eq!(warning(100, 0.1, 0.35), None, "a short run over a long distance");
        assert_eq!(warning(0, 0.0, 1.0), None, "no events");
    }

    #[test]
    fn a_late_run_gets_one_warning_which_names_the_kind_of_message_if_that_is_known() {
        for (calls, expected) in [(100, "50 of 100 calls/s"), (200, "25 of 50 events/s")] {
            let mut report = Report::new("devices");
            report.schedule =
                Some(ScheduleStats { sent: 100, planned_seconds: 2.0, taken_seconds: 4.0, ..ScheduleStats::default() });
            report.evaluate_message_rate("calls", calls, 100.0, 2.0);
            report.evaluate_schedule_and_latency(None);
            assert_eq!(report.warning, Some(format!("the rate was not reached: the run carried {expected}")));
        }
    }

    #[test]
    fn report_without_deliveries_does_not_mention_losses() {
        let mut report = Report::new("idle-match");
        report.add_delivery_counts(&DeliveryCounts::default(), 0);
        for text in [report.to_text(), report.to_html(), report.to_json().to_string()] {
            assert!(!text.contains("lost"), "{text}");
        }
        assert!(report.to_text().ends_with("PASSED: all requests succeeded, and there were no deliveries to check\n"));
        report.add_delivery_counts(&DeliveryCounts { lost: 3, ..DeliveryCounts::default() }, 3);
        assert!(report.to_text().ends_with("FAILED: 3 lost\n"), "{}", report.to_text());
    }
}
