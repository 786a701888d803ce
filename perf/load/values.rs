//! Parses sizes and durations with the relay's parsers.

use std::time::Duration;

use aep_relay::internals;

pub(crate) fn parse_size(text: &str) -> Result<usize, &'static str> {
    internals::parse_bytes(text).ok_or("expected a number of bytes, or a size such as 4KiB or 1MB")
}

pub(crate) fn parse_duration(text: &str) -> Result<Duration, &'static str> {
    internals::parse_duration(text)?.ok_or("expected seconds, or a duration such as 500ms, 2s or 1m30s")
}

/// Parses a latency limit. It needs a unit, because every run would pass if `50` meant 50 seconds.
pub(crate) fn parse_latency(text: &str) -> Result<Duration, &'static str> {
    let latency = internals::parse_duration(text)?;
    let latency = latency.filter(|latency| latency.is_zero() || text.contains(char::is_alphabetic));
    latency.ok_or("expected a duration with a unit, such as 50ms or 2s")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_and_sizes_have_their_usual_meaning() {
        for text in ["0", "5ns", "7us", "500ms", "1.5s", "1m30s", "1h 30min", "2h", "3days", "1w", "1month", "1y"] {
            let expected = humantime::parse_duration(text).unwrap();
            assert_eq!([parse_duration(text), parse_latency(text)], [Ok(expected); 2], "{text}");
        }
        assert_eq!(["300", "0300"].map(parse_size), [Ok(300); 2]);
    }

    #[test]
    fn a_plus_sign_and_the_unit_capital_m_are_refused() {
        assert!(parse_size("+300").is_err());
        for result in [parse_duration("1M"), parse_duration("1d 30M"), parse_latency("1M")] {
            assert!(result.unwrap_err().contains("M is ambiguous"));
        }
    }

    #[test]
    fn the_relays_values_are_accepted_except_a_latency_without_a_unit() {
        assert_eq!(["4KiB", "4k", "4.096kB"].map(parse_size), [Ok(4096); 3]);
        assert_eq!(["2", "2.0", "2S"].map(parse_duration), [Ok(Duration::from_secs(2)); 3]);
        assert!(parse_latency("50").is_err());
    }
}
