//! A run's verdict and its wording. A run without deliveries never claims that nothing was lost.

use std::time::Duration;

use super::Report;
use crate::load::schedule_stats::p99;
use crate::load::unit_format::format_duration;

/// Without `--p99`, a run has fallen behind if its p99 latency exceeds the round trip by more than this.
const ACCEPTABLE_DELAY: Duration = Duration::from_millis(100);

/// The overall result of a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Every event arrived once, intact and in order.
    Sound,
    /// Errors were found.
    Faulty,
    /// No errors were found, but the latency was too high or events that were due were not sent.
    TooSlow,
    /// The run ended early, for this reason.
    Incomplete(String),
}

impl Report {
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
        if main.is_none() && p99_max.is_some() && self.verdict() == Verdict::Sound {
            self.incomplete = Some("--p99 cannot be checked, because this run measured no latency".into());
        }

        let measured = main.max(dashboards);
        self.bottleneck = self.schedule.as_ref().and_then(|schedule| {
            schedule.bottleneck(measured.unwrap_or_default(), p99_max.unwrap_or(schedule.round_trip + ACCEPTABLE_DELAY))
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

    pub(crate) fn verdict(&self) -> Verdict {
        match &self.incomplete {
            Some(why) => Verdict::Incomplete(why.clone()),
            None if !self.sound => Verdict::Faulty,
            None if self.misses.is_empty() => Verdict::Sound,
            None => Verdict::TooSlow,
        }
    }

    /// Returns the verdict's headline and explanation.
    pub(super) fn verdict_text(&self) -> (&'static str, String) {
        let (word, why) = self.verdict_text_without_warning();
        match &self.warning {
            Some(warning) => (word, format!("WARNING: {warning}; {why}")),
            None => (word, why),
        }
    }

    fn verdict_text_without_warning(&self) -> (&'static str, String) {
        let faults = self.faults.join(", ");
        match self.verdict() {
            Verdict::Sound if self.conclusion.is_some() => ("PASSED", self.conclusion.clone().unwrap_or_default()),
            Verdict::Sound if self.delivered == 0 => {
                ("PASSED", "all requests succeeded, and there were no deliveries to check".into())
            }
            Verdict::Sound => ("PASSED", "nothing lost, duplicated, out of order or damaged".into()),
            Verdict::Faulty => ("FAILED", [&self.faults[..], &self.misses].concat().join(", ")),
            Verdict::TooSlow => ("TOO SLOW", self.misses.join(", ")),
            Verdict::Incomplete(why) => {
                let part = "the results cover only part of the run";
                if self.sound {
                    ("INCOMPLETE", format!("{why}; {part}"))
                } else {
                    ("INCOMPLETE and FAILED", format!("{why}; {part}; errors: {faults}"))
                }
            }
        }
    }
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
        let early = "INCOMPLETE: interrupted; the results cover only part of the run";
        assert_eq!(text(DeliveryCounts { lost: 1, ..seen }, Some("interrupted")), early);
        let both = text(DeliveryCounts { duplicated: 1, ..seen }, Some("interrupted"));
        assert!(both.starts_with("INCOMPLETE and FAILED: interrupted;") && both.ends_with("1 duplicated"), "{both}");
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
