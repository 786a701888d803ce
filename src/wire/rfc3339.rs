//! Validates, parses and formats RFC 3339 timestamps.

/// Returns whether `text` is a `date-time` with a real calendar date and a zone. Allows `t`, `z` and second 60.
#[must_use]
pub(crate) fn is_date_time(text: &str) -> bool {
    parse_date_time(text.as_bytes()).is_some()
}

/// Parses a `date-time` to milliseconds since 1970, truncating finer digits. A leap second equals the next second.
#[must_use]
pub(crate) fn parse_unix_ms(text: &str) -> Option<i64> {
    let DateTime { year, month, day, second, fraction } = parse_date_time(text.as_bytes())?;
    // Count from 1 March of the year 0, so that a leap day is the last day of its year.
    let (year, month) = if month > 2 { (year, month - 3) } else { (year - 1, month + 9) };
    let leap_days = year.div_euclid(4) - year.div_euclid(100) + year.div_euclid(400);
    let days = year * 365 + leap_days + (month * 153 + 2) / 5 + day - 1 - DAYS_TO_1970;
    let digits = fraction.iter().map(|digit| i64::from(digit - b'0')).chain(std::iter::repeat(0));
    Some(digits.take(3).fold(days * 86_400 + second, |time, digit| time * 10 + digit))
}

/// Formats milliseconds since 1970 in UTC. Returns `None` outside the years 1970 to 9999.
pub(crate) fn format_unix_ms(ms: i64) -> Option<String> {
    const YEAR_10000_MS: u64 = 253_402_300_800_000;
    let ms = u64::try_from(ms).ok().filter(|ms| *ms < YEAR_10000_MS)?;
    Some(humantime::format_rfc3339_millis(std::time::UNIX_EPOCH + std::time::Duration::from_millis(ms)).to_string())
}

/// The days from 1 March of the year 0 to 1 January 1970.
const DAYS_TO_1970: i64 = 719_468;

struct DateTime<'a> {
    year: i64,
    month: i64,
    day: i64,
    /// Seconds since the start of that date in UTC. The zone offset can make this negative or more than a day.
    second: i64,
    /// The digits after the decimal point.
    fraction: &'a [u8],
}

/// Parses a `date-time`. Always inlined, so that validation, which runs for every event, skips the unused arithmetic.
#[inline(always)]
fn parse_date_time(text: &[u8]) -> Option<DateTime<'_>> {
    let (head, rest) = text.split_first_chunk::<19>()?;
    let [y1, y2, y3, y4, b'-', m1, m2, b'-', d1, d2, b'T' | b't', h1, h2, b':', n1, n2, b':', s1, s2] = *head else {
        return None;
    };
    let year = parse_two_digits(y1, y2)? * 100 + parse_two_digits(y3, y4)?;
    let month = parse_two_digits(m1, m2)?;
    let day = parse_two_digits(d1, d2)?;
    if day == 0 || day > days_in_month(year, month)? {
        return None;
    }
    let second = parse_two_digits(s1, s2).filter(|second| *second <= 60)?;
    let (fraction, zone) = parse_fractional_seconds(rest)?;
    let offset = match *zone {
        [b'Z' | b'z'] => 0,
        [sign @ (b'+' | b'-'), h1, h2, b':', m1, m2] => {
            parse_hhmm_to_minutes(h1, h2, m1, m2)? * if sign == b'+' { 1 } else { -1 }
        }
        _ => return None,
    };
    let second = (parse_hhmm_to_minutes(h1, h2, n1, n2)? - offset) * 60 + i64::from(second);
    Some(DateTime { year: year.into(), month: month.into(), day: day.into(), second, fraction })
}

/// Parses an optional `"." 1*DIGIT`. Returns its digits and the remaining input.
fn parse_fractional_seconds(rest: &[u8]) -> Option<(&[u8], &[u8])> {
    let Some(after) = rest.strip_prefix(b".") else {
        return Some((&[], rest));
    };
    let digits = after.iter().take_while(|byte| byte.is_ascii_digit()).count();
    if digits == 0 { None } else { after.split_at_checked(digits) }
}

/// Converts the `HH` and `MM` digits of a time or an offset to minutes.
fn parse_hhmm_to_minutes(h1: u8, h2: u8, m1: u8, m2: u8) -> Option<i64> {
    let hours = parse_two_digits(h1, h2)?;
    let minutes = parse_two_digits(m1, m2)?;
    (hours <= 23 && minutes <= 59).then(|| i64::from(hours * 60 + minutes))
}

fn parse_two_digits(tens: u8, ones: u8) -> Option<u32> {
    (tens.is_ascii_digit() && ones.is_ascii_digit()).then(|| u32::from(tens - b'0') * 10 + u32::from(ones - b'0'))
}

/// Returns a month's length in the Gregorian calendar, or `None` for an invalid month.
fn days_in_month(year: u32, month: u32) -> Option<u32> {
    Some(match month {
        1 | 3 | 5 | 7 | 8 | 10 | 12 => 31,
        4 | 6 | 9 | 11 => 30,
        2 if year.is_multiple_of(4) && (!year.is_multiple_of(100) || year.is_multiple_of(400)) => 29,
        2 => 28,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;
    use proptest::prelude::*;

    #[test]
    fn only_valid_date_times_are_accepted() {
        for good in [
            "2026-07-03T10:00:00Z",
            "2026-07-03t10:00:00z",
            "2026-07-03T10:15:05.400Z",
            "2026-07-03T10:15:05.1234567890123+05:30",
            "2016-12-31T23:59:60Z",
            "2026-07-03T10:59:60+00:00",
            "2024-02-29T00:00:00-00:00",
            "2000-02-29T00:00:00Z",
            "0000-02-29T00:00:00Z",
            "9999-12-31T23:59:59+23:59",
        ] {
            assert!(is_date_time(good), "{good}");
        }

        for bad in [
            "",
            "2026-07-03",
            "2026-07-03T10:00:00",
            "2026-07-03 10:00:00Z",
            "2026-07-03T10:00Z",
            "2026-07-03T10:00:00.Z",
            "2026-07-03T10:00:00,5Z",
            "2026-07-03T10:00:00ZZ",
            "2026-07-03T10:00:00Z ",
            " 2026-07-03T10:00:00Z",
            "2026-07-03T24:00:00Z",
            "2026-07-03T10:60:00Z",
            "2026-07-03T10:00:61Z",
            "2026-00-03T10:00:00Z",
            "2026-13-03T10:00:00Z",
            "2026-07-00T10:00:00Z",
            "2026-07-32T10:00:00Z",
            "2026-04-31T10:00:00Z",
            "2023-02-29T10:00:00Z",
            "1900-02-29T10:00:00Z",
            "2026-07-03T10:00:00+24:00",
            "2026-07-03T10:00:00+05:60",
            "2026-07-03T10:00:00+0530",
            "2026-07-03T10:00:00+05",
            "2026-7-3T10:00:00Z",
            "20260703T100000Z",
            "２026-07-03T10:00:00Z",
            "-026-07-03T10:00:00Z",
        ] {
            assert!(!is_date_time(bad), "{bad}");
        }
    }

    #[test]
    fn date_times_convert_to_unix_milliseconds() {
        for (text, ms) in [
            ("1970-01-01T00:00:00Z", 0),
            ("1969-12-31T23:59:59.999Z", -1),
            ("1970-01-01T00:00:00.0019+00:01", -59_999),
            ("1969-12-31T23:00:00.5-01:00", 500),
            ("2000-02-29T12:00:00Z", 951_825_600_000),
            ("2000-03-01T00:00:00Z", 951_868_800_000),
            ("2016-12-31T23:59:60Z", 1_483_228_800_000),
            ("0000-01-01T00:00:00Z", -62_167_219_200_000),
            ("9999-12-31T23:59:59.999999Z", 253_402_300_799_999),
        ] {
            assert_eq!(parse_unix_ms(text), Some(ms), "{text}");
        }
        assert_eq!(parse_unix_ms("1970-01-01"), None);
    }

    proptest! {
        #[test]
        fn formatted_times_round_trip(ms in 0..253_402_300_800_000_u64) {
            let text = humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(ms)).to_string();
            prop_assert_eq!(parse_unix_ms(&text), i64::try_from(ms).ok());
        }
    }
}
