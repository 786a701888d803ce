//! Parses sizes and durations with the relay's parsers. A value that earlier versions accepted keeps its meaning.

use std::io::Write as _;
use std::time::Duration;

use crate::relay_values;

pub(crate) fn parse_size(text: &str) -> Result<usize, &'static str> {
    // Only the standard parser accepts a plus sign.
    let size = relay_values::parse_bytes(text).or_else(|| text.parse().ok());
    size.ok_or("expected a number of bytes, or a size such as 4KiB or 1MB")
}

pub(crate) fn parse_duration(text: &str) -> Result<Duration, &'static str> {
    let shared = relay_values::parse_duration(text);
    match humantime::parse_duration(text) {
        Ok(released) if Some(released) != shared => {
            let warning = format!("M in {text} means months; write min for minutes");
            let _unread = writeln!(std::io::stderr(), "aep-load: warning: {warning}");
            Ok(released)
        }
        _ => shared.ok_or("expected seconds, or a duration such as 500ms, 2s or 1m30s"),
    }
}

/// Parses a latency limit. It needs a unit, because every run would pass if `50` meant 50 seconds.
pub(crate) fn parse_latency(text: &str) -> Result<Duration, &'static str> {
    let latency = parse_duration(text).ok().filter(|latency| latency.is_zero() || text.contains(char::is_alphabetic));
    latency.ok_or("expected a duration with a unit, such as 50ms or 2s")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_values_keep_their_meaning() {
        for text in ["0", "5ns", "7us", "500ms", "1.5s", "1m30s", "1h 30min", "2h", "3days", "1w", "1M", "1month", "1y"]
        {
            let released = humantime::parse_duration(text).unwrap();
            assert_eq!([parse_duration(text), parse_latency(text)], [Ok(released); 2], "{text}");
        }
        assert_eq!(["300", "+300", "0300"].map(parse_size), [Ok(300); 3]);
    }

    #[test]
    fn the_relays_values_are_accepted_except_a_latency_without_a_unit() {
        assert_eq!(["4KiB", "4k", "4.096kB"].map(parse_size), [Ok(4096); 3]);
        assert_eq!(["2", "2.0", "2S"].map(parse_duration), [Ok(Duration::from_secs(2)); 3]);
        assert!(parse_latency("50").is_err());
    }
}
