//! Parses switches, numbers, sizes and durations as people type them. Letter case never changes a value.

use std::time::Duration;

/// Parses `on`, `true`, `yes` or `1`, and their opposites.
pub(crate) fn parse_switch(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "on" | "true" | "yes" | "1" => Some(true),
        "off" | "false" | "no" | "0" => Some(false),
        _ => None,
    }
}

/// Parses decimal digits and nothing else.
pub(crate) fn parse_integer(text: &str) -> Option<usize> {
    let digits = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    digits.then(|| text.parse().ok()).flatten()
}

/// Parses a size. `kB`, `MB` and so on are decimal. `KiB`, `Ki` and a lone `K` are binary, as in GNU tools.
pub fn parse_bytes(text: &str) -> Option<usize> {
    let (number, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let number = number.trim_end();
    let unit = unit.to_ascii_lowercase();
    if matches!(unit.as_str(), "" | "b") {
        return parse_integer(number);
    }
    let (suffix, power) =
        "kmgt".chars().zip(1..).find_map(|(prefix, power)| Some((unit.strip_prefix(prefix)?, power)))?;
    let base: u128 = match suffix {
        "b" => 1000,
        "" | "i" | "ib" => 1024,
        _ => return None,
    };
    let (whole, billionths) = parse_decimal(number)?;
    let unit = base.pow(power);
    usize::try_from(u128::from(whole) * unit + u128::from(billionths) * unit / 1_000_000_000).ok()
}

/// Parses a number of seconds, or a duration with units such as `250ms`, `10s` or `1h 30m`. Returns `None` for other
/// text.
///
/// # Errors
/// The unit `M` means minutes in some programs and months in others. It is clear only after hours, as in `1H30M`.
pub fn parse_duration(text: &str) -> Result<Option<Duration>, &'static str> {
    let units = text.split(|character: char| !character.is_alphabetic());
    if units.take_while(|unit| !unit.starts_with(['h', 'H'])).any(|unit| unit == "M") {
        return Err("the unit M is ambiguous; write m for minutes, or months");
    }
    let seconds = parse_decimal(text).map(|(seconds, nanoseconds)| Duration::new(seconds, nanoseconds));
    Ok(seconds.or_else(|| humantime::parse_duration(&text.to_ascii_lowercase()).ok()))
}

/// Parses a number with at most nine decimals into its whole part and billionths. Unlike a float, it is exact and
/// cannot be `1e3` or `inf`.
fn parse_decimal(text: &str) -> Option<(u64, u32)> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, "0"));
    if !(1..=9).contains(&fraction.len()) {
        return None;
    }
    Some((parse_integer(whole)?.try_into().ok()?, parse_integer(&format!("{fraction:0<9}"))?.try_into().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn integers_are_digits_only() {
        assert_eq!(parse_integer("0"), Some(0));
        assert_eq!(parse_integer("08787"), Some(8787));
        for text in ["", "+5", "-5", " 5", "5 ", "0x10", "1_000", "1.0", "1e3", "٣", "99999999999999999999999"] {
            assert_eq!(parse_integer(text), None, "{text}");
        }
    }

    #[test]
    fn sizes_take_binary_and_decimal_units() {
        for (text, bytes) in [
            ("16777216", 16 << 20),
            ("512B", 512),
            ("64KiB", 64 << 10),
            ("16 mib", 16 << 20),
            ("512Mi", 512 << 20),
            ("2G", 2 << 30),
            ("1.5GiB", 3 << 29),
            ("1GB", 1_000_000_000),
            ("0.5kb", 500),
        ] {
            assert_eq!(parse_bytes(text), Some(bytes), "{text}");
        }
        for text in ["", "KiB", "1.5", "1,5GB", "1Gbit", "1e3", "-1KiB", "99999999999999999GiB"] {
            assert_eq!(parse_bytes(text), None, "{text}");
        }
    }

    #[test]
    fn durations_are_seconds_unless_they_have_a_unit() {
        for (text, milliseconds) in [
            ("15", 15_000),
            ("0.25", 250),
            ("250ms", 250),
            ("1.5s", 1500),
            ("5MIN", 300_000),
            ("5000MS", 5000),
            ("1H30M", 5_400_000),
            ("1h 30m", 5_400_000),
            ("7 days", 604_800_000),
        ] {
            assert_eq!(parse_duration(text), Ok(Some(Duration::from_millis(milliseconds))), "{text}");
        }
        assert_eq!(parse_duration("1.000000001"), Ok(Some(Duration::new(1, 1))));
        for text in ["1M", "6 M", "1y 6M", "1M 12h", "1M30S"] {
            assert!(parse_duration(text).unwrap_err().contains("M is ambiguous"), "{text}");
        }
        for text in ["", ".", ".5", "5.", "1.-5", "-1", "1e3", "inf", "nan", "1,5", "1.0000000001", "-1s", "1m30"] {
            assert_eq!(parse_duration(text), Ok(None), "{text}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_text_never_causes_a_panic(text in ".*|[0-9]{1,21}(\\.[0-9]{1,12})?(s|ms|h|y|T|TB)") {
            let _ = (parse_bytes(&text), parse_duration(&text));
        }
    }
}
