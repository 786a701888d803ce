//! Reads the `time` of an activity event, which the default validation allows to be any text
//! (docs/reference/protocol-activity.md §2).
//!
//! Everything that sorts or filters events by time must use this module, so that a text means the same everywhere.
//! Other notations are rewritten to RFC 3339, so only [`rfc3339`] knows the calendar.

use super::rfc3339;

/// A longer text is a time only if it is valid RFC 3339.
const TEXT_BYTES_MAX: usize = 128;

/// Parses an ISO 8601 date or time, or a Unix time, to milliseconds since 1970. A time without a zone counts as UTC.
pub(crate) fn parse_unix_ms(text: &str) -> Option<i64> {
    rfc3339::parse_unix_ms(text).or_else(|| parse_non_rfc3339_as_utc(text))
}

#[cold]
fn parse_non_rfc3339_as_utc(text: &str) -> Option<i64> {
    parse_non_rfc3339(text, "Z")
}

/// Parses a time like [`parse_unix_ms`], but not one without a zone, which may be a local time and so be hours off.
#[cfg(feature = "client")]
pub(crate) fn parse_zoned_unix_ms(text: &str) -> Option<i64> {
    rfc3339::parse_unix_ms(text).or_else(|| parse_non_rfc3339(text, ""))
}

/// Parses a deadline like [`parse_unix_ms`]. One without a zone may be a local time, so it is read in the zone where it passes
/// last.
pub(crate) fn parse_deadline_unix_ms(text: &str) -> Option<i64> {
    rfc3339::parse_unix_ms(text).or_else(|| parse_non_rfc3339(text, "-12:00"))
}

/// Gives `default_zone` to a time that has none. An empty zone makes such a time invalid.
fn parse_non_rfc3339(text: &str, default_zone: &str) -> Option<i64> {
    if text.len() > TEXT_BYTES_MAX {
        return None;
    }
    let text = text.trim_ascii();
    parse_numeric_timestamp(text).or_else(|| rfc3339::parse_unix_ms(&rewrite_as_rfc3339(text, default_zone)?))
}

/// Parses seconds, milliseconds, microseconds or nanoseconds since 1970. From 2001 to 2286, the number of digits
/// shows the unit.
fn parse_numeric_timestamp(text: &str) -> Option<i64> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let digits = || whole.bytes().chain(fraction.bytes());
    let is_time = matches!(whole.len(), 10 | 13 | 16 | 19) && digits().all(|byte| byte.is_ascii_digit());
    is_time.then(|| digits().chain(*b"000").take(13).fold(0, |ms, digit| ms * 10 + i64::from(digit - b'0')))
}

/// Rewrites an ISO 8601 date with an optional time and zone. Does not check the ranges of the numbers.
fn rewrite_as_rfc3339(text: &str, default_zone: &str) -> Option<String> {
    let mut rest = UnreadText(text);
    let year = rest.take_digits("", 4)?;
    let month = rest.take_digits("-", 2)?;
    let day = rest.take_digits("-", 2)?;
    if rest.0.is_empty() {
        return Some(format!("{year}-{month}-{day}T00:00:00{default_zone}"));
    }
    rest.take_one_of(&['T', 't', ' '])?;
    let hour = rest.take_digits("", 2)?;
    let minute = rest.take_digits(":", 2)?;
    let (second, fraction) = match rest.take_digits(":", 2) {
        Some(second) => (second, rest.take_fractional_seconds()?),
        None => ("00", "0"),
    };
    Some(format!("{year}-{month}-{day}T{hour}:{minute}:{second}.{fraction}{}", rest.parse_time_zone(default_zone)?))
}

/// The part of a timestamp that has not been parsed yet.
struct UnreadText<'a>(&'a str);

impl<'a> UnreadText<'a> {
    /// Takes `count` digits, which may follow `separator`.
    fn take_digits(&mut self, separator: &str, count: usize) -> Option<&'a str> {
        let text = self.0.strip_prefix(separator).unwrap_or(self.0);
        let (digits, rest) = text.split_at_checked(count)?;
        if !digits.bytes().all(|byte| byte.is_ascii_digit()) {
            return None;
        }
        self.0 = rest;
        Some(digits)
    }

    fn take_one_of(&mut self, characters: &[char]) -> Option<char> {
        let first = self.0.chars().next()?;
        self.0 = self.0.strip_prefix(characters)?;
        Some(first)
    }

    /// Takes the decimal places of the seconds. Returns `0` if there are none.
    fn take_fractional_seconds(&mut self) -> Option<&'a str> {
        match self.take_one_of(&['.', ',']) {
            Some(_) => self.take_digits("", self.0.bytes().take_while(u8::is_ascii_digit).count()),
            None => Some("0"),
        }
    }

    /// Parses the rest as a zone, and returns it in RFC 3339 notation.
    fn parse_time_zone(mut self, default_zone: &str) -> Option<String> {
        self.0 = self.0.trim_ascii_start();
        let Some(sign) = self.take_one_of(&['+', '-']) else {
            let name = self.0.split('[').next()?;
            let is_utc = ["Z", "UTC", "GMT"].iter().any(|utc| name.eq_ignore_ascii_case(utc));
            return if is_utc { Some("Z".to_owned()) } else { name.is_empty().then(|| default_zone.to_owned()) };
        };
        let hours = self.take_digits("", 2)?;
        let minutes = self.take_digits(":", 2).unwrap_or("00");
        // After the offset, Go writes ` CET` and Java `[Europe/Paris]`. Python's `isoformat() + "Z"` is common too.
        let is_complete = matches!(self.0, "" | "Z") || self.0.starts_with([' ', '[']);
        is_complete.then(|| format!("{sign}{hours}:{minutes}"))
    }
}
