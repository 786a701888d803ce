//! The `Date` response header (RFC 9110 §6.6.1) in IMF-fixdate format (§5.6.7). The caller supplies the time, and
//! caches the result.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The length of an IMF-fixdate in bytes.
const LEN: usize = 29;
/// The last representable time, the end of the year 9999, in seconds since 1970.
const LAST: u64 = 253_402_300_799;

/// A formatted `Date` header value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Date([u8; LEN]);

impl Date {
    /// Formats a time to the second, clamped to the years 1970 to 9999.
    #[must_use]
    pub fn at(moment: SystemTime) -> Self {
        let seconds = moment.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs()).min(LAST);
        let text = httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_secs(seconds));
        let mut bytes = [b' '; LEN];
        for (byte, of_text) in bytes.iter_mut().zip(text.bytes()) {
            *byte = of_text;
        }
        Self(bytes)
    }

    pub(super) const fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn format_unix_seconds(seconds: u64) -> String {
        String::from_utf8(Date::at(UNIX_EPOCH + Duration::from_secs(seconds)).as_bytes().to_vec()).unwrap()
    }

    #[test]
    fn time_is_formatted_as_imf_fixdate() {
        // RFC 9110 §5.6.7
        assert_eq!(format_unix_seconds(784_111_777), "Sun, 06 Nov 1994 08:49:37 GMT");
        assert_eq!(format_unix_seconds(951_782_400), "Tue, 29 Feb 2000 00:00:00 GMT");
        assert_eq!(format_unix_seconds(0), "Thu, 01 Jan 1970 00:00:00 GMT");
    }

    #[test]
    fn out_of_range_time_is_clamped() {
        assert_eq!(format_unix_seconds(LAST), "Fri, 31 Dec 9999 23:59:59 GMT");
        assert_eq!(format_unix_seconds(LAST + 1), format_unix_seconds(LAST));
        assert_eq!(Date::at(UNIX_EPOCH - Duration::from_secs(1)), Date::at(UNIX_EPOCH));
    }
}
