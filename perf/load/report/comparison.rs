//! Compares a run's results with `--baseline` and with the conditions of `--fail-if`.

use serde_json::{Map, Value, json};

use super::figure::{Figure, json_number};
use super::{Report, Verdict};
use crate::load::baseline::Baseline;
use crate::load::threshold::ThresholdCheck;
use crate::load::unit_format::format_number;

impl Report {
    /// Adds the baseline, with notes on the differences that make the runs hard to compare.
    pub(crate) fn compare_with(&mut self, baseline: Baseline) {
        if let Some(load) = baseline.load_if_different(&self.parameters) {
            self.notes.push(format!("the baseline ran with other arguments: {load}"));
        }
        if baseline.text("machine") != self.machine {
            self.notes.push(format!("the baseline ran on another machine: {}", baseline.text("machine")));
        }
        self.baseline = Some(baseline);
    }

    /// Marks the run as too slow if a condition holds. A run that would pass is incomplete if one cannot be checked.
    pub(crate) fn evaluate_thresholds(&mut self, checks: &[ThresholdCheck]) {
        let results = self.to_json();
        let mut unchecked = Vec::new();
        for check in checks {
            let ThresholdCheck { text, key, limit, .. } = check;
            let outcome = check.evaluate(&results);
            match outcome {
                Some((value, true)) => {
                    let limit = limit.as_f64().filter(|_| text.contains("baseline"));
                    let limit = limit.map_or(String::new(), |limit| format!(", against {}", format_number(limit)));
                    let value = value.as_f64().map_or_else(|| value.to_string(), format_number);
                    self.mark_too_slow(format!("--fail-if '{text}' holds: {key} is {value}{limit}"));
                }
                Some((_, false)) => {}
                None => unchecked.push(format!(
                    "--fail-if '{text}' cannot be checked, because this run's JSON has no such value for {key}"
                )),
            }
            let (value, holds) = outcome.unzip();
            self.thresholds.push(json!({ "condition": text, "value": value, "limit": limit, "holds": holds }));
        }

        if self.verdict() == Verdict::Sound && !unchecked.is_empty() {
            self.incomplete = Some(unchecked.join("; "));
        } else {
            self.notes.extend(unchecked);
        }
    }

    /// Returns the heading of the comparison, if there is a baseline.
    pub(super) fn baseline_title(&self) -> Option<String> {
        let baseline = self.baseline.as_ref()?;
        Some(format!("Compared with the run of {} (aep-load {})", baseline.text("date"), baseline.text("version")))
    }

    /// Returns the label, the earlier value, the value and the change of each figure that both runs have.
    pub(super) fn baseline_rows(&self) -> impl Iterator<Item = [String; 4]> {
        self.figures.iter().filter_map(|figure| {
            let earlier = self.baseline.as_ref()?.figure_value(&figure.name)?;
            let show = |value: f64| {
                let (value, unit) = Figure { value, ..figure.clone() }.display_value_and_unit();
                format!("{value} {unit}").trim_end().to_owned()
            };
            let change =
                change_in_percent(earlier, figure.value).map_or("–".into(), |change| format!("{change:+.1} %"));
            Some([figure.label(), show(earlier), show(figure.value), change])
        })
    }

    pub(super) fn baseline_to_text(&self) -> String {
        let Some(title) = self.baseline_title() else { return String::new() };
        let width = self.baseline_rows().map(|[label, ..]| label.len()).max().unwrap_or(0);
        let line = |[label, earlier, value, change]: [String; 4]| {
            format!("  {label:width$}  {earlier:>14} → {value:<14} {change:>9}\n")
        };
        format!("{title}:\n{}", self.baseline_rows().map(line).collect::<String>())
    }

    /// Returns the baseline's figures, and the change from each to that in `figures`.
    pub(super) fn baseline_to_json(&self, figures: &Map<String, Value>) -> Option<Value> {
        let baseline = self.baseline.as_ref()?;
        let change = |(name, value): (&String, &Value)| {
            Some((name.clone(), json_number(change_in_percent(baseline.figure_value(name)?, value.as_f64()?)?)))
        };
        Some(json!({
            "date": baseline.text("date"),
            "version": baseline.text("version"),
            "figures": baseline.results["figures"],
            "change_percent": figures.iter().filter_map(change).collect::<Map<_, _>>(),
        }))
    }
}

/// Returns the relative change, unless the value has grown from 0.
fn change_in_percent(earlier: f64, value: f64) -> Option<f64> {
    let change = if value == earlier { 0.0 } else { (value - earlier) / earlier.abs() * 100.0 };
    change.is_finite().then_some(change)
}
