//! Warns of a duration without a unit that was probably meant as days or hours, such as `--history-age 30`.

use std::time::Duration;

use super::setting::value::parse_duration;
use super::setting::{Setting, Settings};
use super::table::rows;

/// Only settings whose default is at least this long are checked.
const LONG_DEFAULT: Duration = Duration::from_secs(86_400);
/// From this value on, a plain number was probably meant as seconds.
const PLAUSIBLE_VALUE: Duration = Duration::from_secs(3600);

pub(super) fn warnings(settings: &Settings<'_>) -> Vec<String> {
    let durations = rows().filter(|row| row.placeholder() == "SECONDS");
    let warnings = durations.filter_map(|row| {
        let Setting { name, value, .. } = settings.find(row.flag)?;
        let default = parse_duration(row.default_text().strip_prefix("default ")?)?;
        let value = value.trim();
        let duration = parse_duration(value)?;
        let has_unit = value.contains(char::is_alphabetic);
        (default >= LONG_DEFAULT && !has_unit && !duration.is_zero() && duration < PLAUSIBLE_VALUE)
            .then(|| format!("{name} is {value}, which means {value} seconds; add a unit: s, m, h or d"))
    });
    warnings.collect()
}
