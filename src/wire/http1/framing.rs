//! Interprets `Host`, `Content-Length`, `Transfer-Encoding`, `Connection` and `Expect` (RFC 9112 §6, §9.3; RFC 9110
//! §10.1.1).
//!
//! Where the RFCs allow a choice, this module takes the strict one to prevent request smuggling.

use crate::wire::http1::{HeadError, Version};

/// How a request body is delimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Framing {
    /// No content.
    None,
    /// `Content-Length`, more than 0 bytes.
    Length(u64),
    /// `Transfer-Encoding: chunked`.
    Chunked,
}

/// The framing and connection headers seen so far in one request.
#[derive(Debug, Default)]
pub(super) struct FramingHeaders {
    host: bool,
    content_length: Option<u64>,
    chunked: bool,
    close: bool,
    keep_alive: bool,
    /// Whether `Expect` lists `100-continue`.
    pub(super) expect_continue: bool,
    /// Whether `Expect` lists anything else.
    pub(super) expect_other: bool,
}

impl FramingHeaders {
    /// Records one header line.
    #[inline]
    pub(super) fn record_header(&mut self, name: &str, value: &[u8]) -> Result<(), HeadError> {
        let is = |known: &str| name.eq_ignore_ascii_case(known);
        if is("host") {
            if std::mem::replace(&mut self.host, true) {
                return Err(HeadError::Malformed("repeated Host header"));
            }
        } else if is("content-length") {
            // RFC 9112 §6.3 would allow equal repetitions, but legitimate clients do not send them.
            if self.content_length.is_some() {
                return Err(HeadError::Malformed("repeated Content-Length header"));
            }
            let length = parse_length(value).ok_or(HeadError::Malformed("Content-Length is not a valid number"))?;
            self.content_length = Some(length);
        } else if is("transfer-encoding") {
            if std::mem::replace(&mut self.chunked, true) || !value.eq_ignore_ascii_case(b"chunked") {
                return Err(HeadError::Malformed("Transfer-Encoding must appear once, with the value chunked"));
            }
        } else if is("connection") {
            for option in split_comma_list(value) {
                self.close |= option.eq_ignore_ascii_case(b"close");
                self.keep_alive |= option.eq_ignore_ascii_case(b"keep-alive");
            }
        } else if is("expect") {
            for expectation in split_comma_list(value) {
                let is_continue = expectation.eq_ignore_ascii_case(b"100-continue");
                self.expect_continue |= is_continue;
                self.expect_other |= !is_continue;
            }
        }
        Ok(())
    }

    /// Checks that `Host` is present. Only HTTP/1.0 may omit it (RFC 9112 §3.2).
    pub(super) fn require_host(&self, version: Version) -> Result<(), HeadError> {
        if self.host || version == Version::Http10 { Ok(()) } else { Err(HeadError::Malformed("missing Host header")) }
    }

    /// Returns whether the connection stays open (RFC 9112 §9.3). `close` overrides `keep-alive`.
    pub(super) fn is_keep_alive(&self, version: Version) -> bool {
        !self.close && (self.keep_alive || version == Version::Http11)
    }

    pub(super) fn body_framing(&self, version: Version) -> Result<Framing, HeadError> {
        match (self.chunked, self.content_length) {
            (true, Some(_)) => Err(HeadError::Malformed("send Content-Length or Transfer-Encoding, not both")),
            // RFC 9112 §6.1: an HTTP/1.0 proxy may have forwarded the header without decoding the body.
            (true, None) if version == Version::Http10 => {
                Err(HeadError::Malformed("Transfer-Encoding requires HTTP/1.1"))
            }
            (true, None) => Ok(Framing::Chunked),
            (false, None | Some(0)) => Ok(Framing::None),
            (false, Some(length)) => Ok(Framing::Length(length)),
        }
    }
}

/// Iterates over the non-empty elements of a comma-separated list (RFC 9110 §5.6.1).
fn split_comma_list(value: &[u8]) -> impl Iterator<Item = &[u8]> {
    value.split(|&b| b == b',').map(<[u8]>::trim_ascii).filter(|element| !element.is_empty())
}

/// Parses a 64-bit length that consists only of digits.
fn parse_length(value: &[u8]) -> Option<u64> {
    if value.is_empty() {
        return None;
    }
    value.iter().try_fold(0_u64, |length, &b| {
        let digit = b.is_ascii_digit().then(|| u64::from(b - b'0'))?;
        length.checked_mul(10)?.checked_add(digit)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::http1::RequestHead;

    /// Parses a request with exactly these header lines.
    fn parse_head(version: &str, lines: &str) -> Option<(Framing, bool, bool, bool)> {
        let bytes = format!("POST /events HTTP/{version}\r\n{lines}\r\n");
        RequestHead::decode_whole(bytes.as_bytes())
            .map(|head| (head.framing, head.keep_alive, head.expect_continue, head.expect_other))
    }

    fn parse_framing(lines: &str) -> Option<Framing> {
        parse_head("1.1", &format!("Host: a\r\n{lines}")).map(|(framing, ..)| framing)
    }

    #[test]
    fn content_is_delimited_by_one_length_or_by_chunks() {
        // RFC 9112 §6.2, §6.3
        for (lines, expected) in [
            ("", Framing::None),
            ("Content-Length: 0\r\n", Framing::None),
            ("content-length:5\r\n", Framing::Length(5)),
            ("Content-Length: 007\r\n", Framing::Length(7)),
            ("Content-Length: 18446744073709551615\r\n", Framing::Length(u64::MAX)),
            ("Transfer-Encoding: chunked\r\n", Framing::Chunked),
            ("transfer-encoding: CHUNKED \r\n", Framing::Chunked),
        ] {
            assert_eq!(parse_framing(lines), Some(expected), "{lines:?}");
        }
    }

    #[test]
    fn ambiguous_framing_is_rejected() {
        for (rfc9112, lines) in [
            ("6.1", "Content-Length: 5\r\nTransfer-Encoding: chunked\r\n"),
            ("6.1", "Transfer-Encoding: chunked\r\nContent-Length: 0\r\n"),
            ("6.1", "Transfer-Encoding: gzip, chunked\r\n"),
            ("6.1", "Transfer-Encoding: chunked, chunked\r\n"),
            ("6.1", "Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n"),
            ("6.1", "Transfer-Encoding: chunked\r\nTransfer-Encoding: identity\r\n"),
            ("6.1", "Transfer-Encoding: identity\r\n"),
            ("6.1", "Transfer-Encoding: xchunked\r\n"),
            ("6.1", "Transfer-Encoding: \"chunked\"\r\n"),
            ("6.1", "Transfer-Encoding: chunked;q=1\r\n"),
            ("6.1", "Transfer-Encoding: chunked,\r\n"),
            ("6.1", "Transfer-Encoding: \u{b}chunked\r\n"),
            ("6.1", "Transfer-Encoding:\r\n"),
            ("6.3", "Content-Length: 5\r\nContent-Length: 6\r\n"),
            ("6.3", "Content-Length: 5\r\nContent-Length: 5\r\n"),
            ("6.3", "Content-Length: 5, 6\r\n"),
            ("6.3", "Content-Length: 5, 5\r\n"),
            ("6.3", "Content-Length: 5,\r\n"),
            ("6.3", "Content-Length: +5\r\n"),
            ("6.3", "Content-Length: -5\r\n"),
            ("6.3", "Content-Length: 0x5\r\n"),
            ("6.3", "Content-Length: 5 5\r\n"),
            ("6.3", "Content-Length: 5.0\r\n"),
            ("6.3", "Content-Length: \u{665}\r\n"),
            ("6.3", "Content-Length: 18446744073709551616\r\n"),
            ("6.3", "Content-Length:\r\n"),
        ] {
            assert_eq!(parse_framing(lines), None, "RFC 9112 §{rfc9112}: {lines:?}");
        }
    }

    #[test]
    fn transfer_encoding_is_rejected_in_http_1_0() {
        // RFC 9112 §6.1
        assert_eq!(parse_head("1.0", "Transfer-Encoding: chunked\r\n"), None);
        assert_eq!(parse_head("1.0", "Content-Length: 5\r\n"), Some((Framing::Length(5), false, false, false)));
    }

    #[test]
    fn http_1_1_has_exactly_one_host() {
        // RFC 9112 §3.2
        for (version, lines, good) in [
            ("1.1", "Host: a\r\n", true),
            ("1.1", "Host:\r\n", true),
            ("1.1", "hOST: a b ?\r\n", true),
            ("1.1", "", false),
            ("1.1", "Host: a\r\nhost: a\r\n", false),
            ("1.0", "", true),
            ("1.0", "Host: a\r\nHost: b\r\n", false),
        ] {
            assert_eq!(parse_head(version, lines).is_some(), good, "{version} {lines:?}");
        }
    }

    #[test]
    fn keep_alive_depends_on_http_version_and_connection_header() {
        // RFC 9112 §9.3
        for (version, lines, persists) in [
            ("1.1", "", true),
            ("1.1", "Connection: close\r\n", false),
            ("1.1", "Connection: Upgrade , CLOSE\r\n", false),
            ("1.1", "Connection: upgrade\r\nConnection: close\r\n", false),
            ("1.1", "Connection: closed\r\n", true),
            ("1.1", "Connection: keep-alive, close\r\n", false),
            ("1.0", "", false),
            ("1.0", "Connection: Keep-Alive\r\n", true),
            ("1.0", "Connection: keep-alive, close\r\n", false),
        ] {
            let head = parse_head(version, &format!("Host: a\r\n{lines}"));
            assert_eq!(head.map(|(_, keep_alive, ..)| keep_alive), Some(persists), "{version} {lines:?}");
        }
    }

    #[test]
    fn expect_is_parsed_in_http_1_1_and_ignored_in_http_1_0() {
        // RFC 9110 §10.1.1
        for (version, lines, expected) in [
            ("1.1", "", (false, false)),
            ("1.1", "Expect: 100-continue\r\n", (true, false)),
            ("1.1", "Expect: 100-Continue\r\n", (true, false)),
            ("1.1", "Expect: 200-ok\r\n", (false, true)),
            ("1.1", "Expect: 100-continue, x\r\n", (true, true)),
            ("1.1", "Expect: 100-continue\r\nExpect: y=z\r\n", (true, true)),
            ("1.1", "Expect: 100-continue;q=1\r\n", (false, true)),
            ("1.0", "Expect: 100-continue\r\n", (false, false)),
            ("1.0", "Expect: x\r\n", (false, false)),
        ] {
            let head = parse_head(version, &format!("Host: a\r\n{lines}"));
            assert_eq!(head.map(|(_, _, go_on, other)| (go_on, other)), Some(expected), "{version} {lines:?}");
        }
    }
}
