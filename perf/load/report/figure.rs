//! Formats a measured value, deriving its label and unit from its JSON key.

use serde_json::{Value, json};

use crate::load::phase_stats::ValueRange;
use crate::load::unit_format::{best_unit, format_number};

/// Name suffixes and their units. The first match applies.
const UNITS: [(&str, &str); 11] = [
    ("_per_server_cpu_s", "/s of server CPU"),
    ("_per_s", "/s"),
    ("_us", "µs"),
    ("_s", "s"),
    ("_bytes", "bytes"),
    ("capacity_consumers", "consumers"),
    ("capacity_answers", "answers"),
    ("capacity_viewers", "viewers"),
    ("generator_share", "of all processors"),
    ("_share", "processors"),
    ("_share_held", "processors"),
];
/// Parts of JSON keys, and the words that replace them in labels.
const WORDING: [(&str, &str); 30] = [
    ("final_server_memory", "server memory after the load"),
    ("final_memory_per_connection", "memory per connection after the load"),
    ("server_memory", "server memory after connecting"),
    ("capacity_events", "capacity"),
    ("capacity_consumers", "capacity"),
    ("capacity_answers", "capacity"),
    ("capacity_viewers", "capacity"),
    ("join_lag", "aep-load connect delay"),
    ("join_p", "time until live p"),
    ("join_max", "time until live max"),
    ("not_sent", "due but not sent"),
    ("round_trip", "round trip without load"),
    ("wire_to_event_ratio", "bytes on the wire / bytes of events"),
    ("mean_event", "mean event size"),
    ("wire_per", "on the wire, per"),
    ("p99_9", "p99.9"),
    ("_with_to_without", ", with / without"),
    ("shed_announced", "dropped with notice"),
    ("misannounced", "reported as dropped but not missing"),
    ("cuts_and_resumes", "reconnects"),
    ("cut_by_server", "disconnected by server"),
    ("latencies", "latency samples"),
    ("answer_", "response time "),
    ("generator_share", "aep-load cpu share"),
    ("generator_busiest_thread_share", "cpu share of aep-load's busiest thread"),
    ("generator_lag", "aep-load send delay"),
    ("share_held", "share while idle"),
    ("opening", "connection setup"),
    ("registering", "registration time"),
    ("accounts_wrong", "accounts whose devices are not all listed as connected"),
];

/// A named measurement.
#[derive(Debug, Clone)]
pub(super) struct Figure {
    /// The JSON key, with the unit at the end or before `per`.
    pub(super) name: String,
    pub(super) value: f64,
    /// The minimum and maximum over parts of the run.
    pub(super) spread: Option<ValueRange>,
    /// Whether it comes from the server's CPU time or memory.
    pub(super) is_of_server: bool,
}

impl Figure {
    /// Returns the human-readable name, without the unit.
    pub(super) fn label(&self) -> String {
        let name = self.name.as_str();
        let quotient = name.replace("_us_per_", "_per_");
        let end = UNITS.iter().map(|(end, _)| *end).find(|end| name.ends_with(end));
        let short = match end {
            Some(end) if end.starts_with('_') && !end.contains("share") => name.strip_suffix(end).unwrap_or(name),
            _ => &quotient,
        };
        let short = if short == "wire" { "on the wire" } else { short };
        WORDING.iter().fold(short.to_owned(), |label, (key, words)| label.replace(key, words)).replace('_', " ")
    }

    /// Returns the formatted value and its unit, which is empty for a count.
    pub(super) fn display_value_and_unit(&self) -> (String, &'static str) {
        (self.format_value(self.value), best_unit(self.value, unit_from_name(&self.name)).1)
    }

    /// Returns the range in the value's unit, such as "0.97–1.10", or an empty string if it is unknown.
    pub(super) fn format_range(&self) -> String {
        let range =
            |spread: ValueRange| format!("{}–{}", self.format_value(spread.least), self.format_value(spread.greatest));
        self.spread.map(range).unwrap_or_default()
    }

    /// Formats `value` in this figure's display unit. Ratios have two decimals.
    fn format_value(&self, value: f64) -> String {
        match best_unit(self.value, unit_from_name(&self.name)) {
            (_, "×") => format!("{value:.2}"),
            (scale, _) => format_number(value / scale),
        }
    }

    /// Returns the JSON members for the value and its range, if any.
    pub(super) fn json_members(&self) -> impl Iterator<Item = (String, Value)> {
        let spread = self.spread.map(|ValueRange { least, greatest }| [("_least", least), ("_greatest", greatest)]);
        std::iter::once(("", self.value))
            .chain(spread.into_iter().flatten())
            .map(|(end, value)| (format!("{}{end}", self.name), json_number(value)))
    }
}

fn unit_from_name(name: &str) -> &'static str {
    if name.contains("_us_per_") {
        return "µs";
    }
    if name.contains("_to_without") {
        return "×";
    }
    UNITS.iter().find(|(end, _)| name.ends_with(end)).map_or("", |(_, unit)| unit)
}

/// Converts a value to JSON, as an integer if it is whole.
pub(super) fn json_number(value: f64) -> Value {
    if value.fract() == 0.0 && value.abs() < 9e15 { json!(value as i64) } else { json!(value) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::unit_format::format_micros;

    fn figure_without_range(name: &str, value: f64) -> Figure {
        Figure { name: name.into(), value, spread: None, is_of_server: false }
    }

    #[test]
    fn display_labels_and_units_are_derived_from_json_keys() {
        for (name, expected) in [
            ("delivered", ("delivered", "")),
            ("events_per_s", ("events", "/s")),
            ("events_per_s_without", ("events per s without", "")),
            ("megabytes_per_server_cpu_s", ("megabytes", "/s of server CPU")),
            ("latency_p99_99_us", ("latency p99.99", "µs")),
            ("measured_s", ("measured", "s")),
            ("stalled_shed_announced", ("stalled dropped with notice", "")),
            ("answer_p50_us", ("response time p50", "µs")),
            ("memory_per_connection_bytes", ("memory per connection", "bytes")),
            ("server_cpu_us_per_delivery", ("server cpu per delivery", "µs")),
            ("server_cpu_us_per_event_without", ("server cpu per event without", "µs")),
            ("server_cpu_share", ("server cpu share", "processors")),
            ("generator_share", ("aep-load cpu share", "of all processors")),
            ("p99_with_to_without", ("p99, with / without", "×")),
        ] {
            let figure = figure_without_range(name, 1.0);
            assert_eq!((figure.label().as_str(), figure.display_value_and_unit().1), expected, "{name}");
        }
    }

    #[test]
    fn display_units_are_scaled_to_their_values() {
        for (name, value, expected) in [
            ("latency_p50_us", 999.0, ("999", "µs")),
            ("latency_p99_us", 1250.0, ("1.25", "ms")),
            ("latency_max_us", 2_500_000.0, ("2.50", "s")),
            ("memory_per_connection_bytes", 557.0, ("557", "bytes")),
            ("memory_per_connection_bytes", 10_240.0, ("10", "KiB")),
            ("server_memory_bytes", 6_815_744.0, ("6.50", "MiB")),
            ("measured_s", 10.0, ("10", "s")),
        ] {
            let (shown, unit) = figure_without_range(name, value).display_value_and_unit();
            assert_eq!((shown.as_str(), unit), expected, "{name}");
        }
        assert_eq!([100.0, 1000.0, 2_500.0].map(format_micros), ["100 µs", "1 ms", "2.50 ms"]);
    }

    #[test]
    fn a_range_is_shown_in_the_unit_of_its_value() {
        let spread = Some(ValueRange { least: 900.0, greatest: 3100.0 });
        let figure = Figure { spread, ..figure_without_range("latency_p99_us", 1250.0) };
        assert_eq!(figure.format_range(), "0.900–3.10");
        let members: Vec<(String, Value)> = figure.json_members().collect();
        let expected = [("latency_p99_us", 1250), ("latency_p99_us_least", 900), ("latency_p99_us_greatest", 3100)];
        assert_eq!(members, expected.map(|(name, value)| (name.to_owned(), json!(value))));
    }
}
