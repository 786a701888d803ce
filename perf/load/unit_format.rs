//! Formats numbers, times and sizes for people.

use std::time::Duration;

/// For each base unit, the larger units and their factors, largest first.
const LARGER: [(&str, &[(f64, &str)]); 2] =
    [("µs", &[(1e6, "s"), (1e3, "ms")]), ("bytes", &[(1_073_741_824.0, "GiB"), (1_048_576.0, "MiB"), (1024.0, "KiB")])];

/// Returns the factor and name of the largest unit in which `value` is at least 1, or else the base unit.
pub(crate) fn best_unit(value: f64, unit: &'static str) -> (f64, &'static str) {
    let larger = LARGER.iter().find(|(of, _)| *of == unit).map_or(&[][..], |(_, larger)| larger);
    larger.iter().copied().find(|(from, _)| value.abs() >= *from).unwrap_or((1.0, unit))
}

/// Formats microseconds, for example as "1.23 ms".
pub(crate) fn format_micros(micros: f64) -> String {
    let (scale, unit) = best_unit(micros, "µs");
    format!("{} {unit}", format_number(micros / scale))
}

pub(crate) fn format_bytes(bytes: f64) -> String {
    let (scale, unit) = best_unit(bytes, "bytes");
    format!("{} {unit}", format_number(bytes / scale))
}

pub(crate) fn format_duration(duration: Duration) -> String {
    format_micros(duration.as_nanos() as f64 / 1e3)
}

/// Formats a number: fractions below 100 with three digits, others rounded and in groups of three.
pub(crate) fn format_number(value: f64) -> String {
    if value.fract() != 0.0 && value.abs() < 100.0 {
        let places = if value.abs() < 1.0 { 3 } else { 1 + usize::from(value.abs() < 10.0) };
        return format!("{value:.places$}");
    }
    let digits = format!("{value:.0}");
    let mut grouped = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index) % 3 == 0 {
            grouped.push(' ');
        }
        grouped.push(digit);
    }
    grouped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_rounded_and_grouped() {
        for (value, expected) in [
            (0.0, "0"),
            (1_234_567.0, "1 234 567"),
            (999.0, "999"),
            (0.25, "0.250"),
            (12.345, "12.3"),
            (123.45, "123"),
            (1234.5, "1 234"),
        ] {
            assert_eq!(format_number(value), expected);
        }
    }
}
