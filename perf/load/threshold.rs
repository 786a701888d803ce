//! The conditions of `--fail-if`: a JSON key, a comparison, and a value that may refer to the baseline.

use std::cmp::Ordering::{self, Equal, Greater, Less};

use serde_json::Value;

use super::baseline::Baseline;
use super::failure::Failure;
use super::values::{parse_duration, parse_size};

/// Each operator, and the orderings for which it holds. An operator precedes those that it starts with.
const OPERATORS: [(&str, &[Ordering]); 6] = [
    (">=", &[Greater, Equal]),
    ("<=", &[Less, Equal]),
    ("==", &[Equal]),
    ("!=", &[Less, Greater]),
    (">", &[Greater]),
    ("<", &[Less]),
];
const BAD_FORM: &str = "expected a JSON key, one of > >= < <= == !=, and a value, as in 'latency_p99_us>50ms'; \
    quote it for the shell";
const BAD_VALUE: &str = "expected a value such as 0.5 or baseline+10%; a key with `us`, `s` or `bytes` as its unit also \
    takes one such as 50ms or 2MiB";

/// A condition, as the command line gives it.
#[derive(Debug, Clone)]
pub(crate) struct Threshold {
    text: String,
    key: String,
    holds_for: &'static [Ordering],
    limit: Limit,
}

#[derive(Debug, Clone, PartialEq)]
enum Limit {
    Number(f64),
    /// The baseline's value, changed by `percent` and by `offset`.
    Baseline {
        percent: f64,
        offset: f64,
    },
    /// A string, `true`, `false` or `null`.
    Word(String),
}

/// A condition whose limit is known.
#[derive(Debug)]
pub(crate) struct ThresholdCheck {
    pub(crate) text: String,
    pub(crate) key: String,
    holds_for: &'static [Ordering],
    pub(crate) limit: Value,
}

impl Threshold {
    pub(crate) fn parse(text: &str) -> Result<Self, &'static str> {
        let (key, rest) = text.split_at(text.find(['<', '>', '=', '!']).ok_or(BAD_FORM)?);
        let with_operator = |(operator, holds_for): (&str, _)| Some((holds_for, rest.strip_prefix(operator)?.trim()));
        let (holds_for, value) = OPERATORS.into_iter().find_map(with_operator).ok_or(BAD_FORM)?;
        let key = key.trim();
        if key.is_empty() {
            return Err(BAD_FORM);
        }

        let is_equality = holds_for.contains(&Less) == holds_for.contains(&Greater);
        let limit = match value.strip_prefix("baseline") {
            Some(change) => parse_change(key, &change.replace(' ', "")),
            None if is_equality && value.starts_with(char::is_alphabetic) => Some(Limit::Word(value.into())),
            None => parse_amount(key, value).map(Limit::Number),
        };
        Ok(Self { text: text.into(), key: key.into(), holds_for, limit: limit.ok_or(BAD_VALUE)? })
    }

    /// Calculates the limit. Fails if it refers to a number that the baseline lacks.
    pub(crate) fn resolve(&self, baseline: Option<&Baseline>) -> Result<ThresholdCheck, Failure> {
        let Self { text, key, holds_for, limit } = self.clone();
        let usage = |why: &str| Failure::Usage(format!("--fail-if '{text}': {why}"));
        let limit = match limit {
            Limit::Number(number) => number.into(),
            Limit::Word(word) => serde_json::from_str(&word).unwrap_or(Value::String(word)),
            Limit::Baseline { percent, offset } => {
                let baseline = baseline.ok_or_else(|| usage("it needs --baseline"))?;
                let earlier = find_value(&baseline.results, &key).and_then(Value::as_f64);
                let earlier = earlier.ok_or_else(|| usage(&format!("the baseline has no number for {key}")))?;
                (earlier + earlier.abs() * percent / 100.0 + offset).into()
            }
        };
        Ok(ThresholdCheck { text, key, holds_for, limit })
    }
}

impl ThresholdCheck {
    /// Returns the key's value in `results` and whether the condition holds, or `None` if they cannot be compared.
    pub(crate) fn evaluate<'a>(&self, results: &'a Value) -> Option<(&'a Value, bool)> {
        let value = find_value(results, &self.key)?;
        let ordering = match (value, &self.limit) {
            (_, Value::Number(limit)) => value.as_f64()?.partial_cmp(&limit.as_f64()?)?,
            (value, limit) if value == limit => Equal,
            // A flag is null if it is unknown.
            (Value::Null, Value::Bool(_)) => return None,
            (Value::Null, _)
            | (_, Value::Null)
            | (Value::Bool(_), Value::Bool(_))
            | (Value::String(_), Value::String(_)) => Less,
            _ => return None,
        };
        Some((value, self.holds_for.contains(&ordering)))
    }
}

/// Returns the figure `key`, or else the value at a path such as `provision.cpus.value`.
fn find_value<'a>(results: &'a Value, key: &str) -> Option<&'a Value> {
    results["figures"].get(key).or_else(|| results.pointer(&format!("/{}", key.replace('.', "/"))))
}

/// Parses what follows `baseline`: nothing, or a sign and a percentage or an amount.
fn parse_change(key: &str, change: &str) -> Option<Limit> {
    let (sign, amount) = match change.split_at_checked(1) {
        Some(("+", amount)) => (1.0, amount),
        Some(("-", amount)) => (-1.0, amount),
        _ => return change.is_empty().then_some(Limit::Baseline { percent: 0.0, offset: 0.0 }),
    };
    Some(match amount.strip_suffix('%') {
        Some(percent) => Limit::Baseline { percent: sign * parse_number(percent)?, offset: 0.0 },
        None => Limit::Baseline { percent: 0.0, offset: sign * parse_amount(key, amount)? },
    })
}

/// Parses a number, or a time or size that it converts to the unit of `key`.
fn parse_amount(key: &str, text: &str) -> Option<f64> {
    let has_word = |word: &str| key.split(['_', '.']).any(|part| part == word);
    let nanoseconds = || parse_duration(text).ok().map(|time| time.as_nanos() as f64);
    parse_number(text).or_else(|| match key {
        _ if has_word("us") => Some(nanoseconds()? / 1e3),
        _ if has_word("bytes") => parse_size(text).ok().map(|bytes| bytes as f64),
        _ if has_word("s") && !has_word("per") => Some(nanoseconds()? / 1e9),
        _ => None,
    })
}

fn parse_number(text: &str) -> Option<f64> {
    text.parse().ok().filter(|number: &f64| number.is_finite())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn conditions_compare_numbers_in_the_unit_of_their_key_and_other_values_by_equality() {
        let baseline = Baseline { results: json!({ "figures": { "cpu_us_per_join": 100, "memory_bytes": 1024 } }) };
        let results = json!({
            "figures": { "cpu_us_per_join": 110, "memory_bytes": 2048, "measured_s": 1.5, "lost": 0 },
            "history_kept": null, "bottleneck": "server", "sound": true, "seconds": [{ "p99_us": 7 }],
        });
        for (condition, holds) in [
            ("cpu_us_per_join>baseline+10%", Some(false)),
            ("cpu_us_per_join >= baseline + 10 %", Some(true)),
            ("cpu_us_per_join<baseline-5%", Some(false)),
            ("cpu_us_per_join>baseline", Some(true)),
            ("cpu_us_per_join==0.11ms", Some(true)),
            ("memory_bytes==baseline+1KiB", Some(true)),
            ("measured_s<=1500ms", Some(true)),
            ("figures.lost!=0", Some(false)),
            ("seconds.0.p99_us>6.5", Some(true)),
            ("bottleneck==server", Some(true)),
            ("sound==false", Some(false)),
            ("history_kept==false", None),
            ("history_kept!=true", None),
            ("history_kept==null", Some(true)),
            ("history_kept>0", None),
            ("sound==no", None),
            ("lost==none", None),
            ("lots>0", None),
        ] {
            let check = Threshold::parse(condition).unwrap().resolve(Some(&baseline)).unwrap();
            assert_eq!(check.evaluate(&results).map(|(_, holds)| holds), holds, "{condition}");
        }
    }

    #[test]
    fn malformed_conditions_are_refused() {
        for condition in [
            "lost",
            ">1",
            "lost=1",
            "lost>",
            "lost>1,5",
            "lost>nan",
            "lost>+10%",
            "lost>5ms",
            "events_per_s<5s",
            "lost>baseline*2",
            "lost>baseline+",
        ] {
            assert!(Threshold::parse(condition).is_err(), "{condition}");
        }
    }
}
