//! Warns of a duration or size whose unit is probably not the intended one, such as `--history-age 30`.
//!
//! A plain number is suspect if it is far from the default, and a unit silences the warning.

use std::time::Duration;

use super::setting::value::{parse_bytes, parse_duration};
use super::setting::{Setting, Settings, Source};
use super::table::{ValueType, all_setting_rows};

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);
pub(crate) const DAY: Duration = Duration::from_secs(86_400);

/// Checks every duration and size that the operator has set.
pub(super) fn unitless_duration_warnings(settings: &Settings<'_>) -> Vec<String> {
    let warnings = all_setting_rows().filter_map(|row| {
        let Setting { name, value, .. } =
            settings.find_by_precedence(row.flag).filter(|given| given.source != Source::Default)?;
        let value = value.trim();
        let default_text = row.default_text();
        let default = default_text.strip_prefix("default ").unwrap_or_default();
        let problem = match row.value_type() {
            ValueType::Seconds => duration_problem(value, parse_duration(default).ok().flatten().unwrap_or_default()),
            ValueType::BytesPerSecond => byte_rate_problem(value),
            ValueType::Bytes => size_problem(value, parse_bytes(default).unwrap_or_default()),
            _ => None,
        };
        Some(format!("{name} is {}, {}", value.escape_debug(), problem?))
    });
    warnings.collect()
}

/// Checks a threshold of `check`, the only durations in which a plain number means milliseconds.
pub(crate) fn threshold_problem(value: &str) -> Option<String> {
    let is_too_small = value.parse::<f64>().is_ok_and(|number| number > 0.0 && number <= 10.0);
    is_too_small.then(|| format!("which means {value} milliseconds; write {value}s or {value}ms"))
}

/// Finds a plain number that is so far from the default that it was probably meant in another unit. `default` is zero
/// if there is none.
pub(crate) fn duration_problem(value: &str, default: Duration) -> Option<String> {
    let duration = parse_duration(value).ok()??;
    if units(value).next().is_some() || duration.is_zero() || default.is_zero() {
        return None;
    }
    let is_too_short = (default >= DAY && duration < HOUR) || (default >= 10 * MINUTE && duration < MINUTE);
    if is_too_short {
        return Some(format!("which means {value} seconds; add a unit: s, m, h or d"));
    }
    // 30000 is a round number of milliseconds, but 36000 is a round number of hours.
    let is_round = duration.as_secs().is_multiple_of(1000) && !duration.as_secs().is_multiple_of(HOUR.as_secs());
    let is_milliseconds = duration >= default * 100 && (is_round || default < Duration::from_secs(1));
    is_milliseconds.then(|| format!("which means {value} seconds, not milliseconds; write {value}ms or {value}s"))
}

/// Finds a plain number that was probably meant as kilobytes or megabytes.
fn size_problem(value: &str, default: usize) -> Option<String> {
    let plausible = (default >> 14).max(1024);
    let is_too_small = (1..plausible).contains(&value.parse().ok()?);
    is_too_small.then(|| format!("which means {value} bytes; add a unit: B, KiB, MiB or GiB"))
}

/// Checks a number of bytes per second, which people may write like a bit rate.
pub(super) fn byte_rate_problem(value: &str) -> Option<String> {
    if units(value).any(|unit| matches!(unit, "Kb" | "Mb" | "Gb")) {
        return Some("in which b means bytes, not bits; write B, and divide a number of bits by 8".to_owned());
    }
    size_problem(value, 0)
}

fn units(value: &str) -> impl Iterator<Item = &str> {
    value.split(|character: char| !character.is_alphabetic()).filter(|unit| !unit.is_empty())
}
