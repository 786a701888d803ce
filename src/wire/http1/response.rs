//! Encodes HTTP responses (RFC 9112 §4, §6).
//!
//! The encoder adds `Content-Length`, `Transfer-Encoding`, `Connection` and `Date`. The status line always says
//! HTTP/1.1 (RFC 9110 §2.5), but [`ReplyTo::version`] turns off features that an HTTP/1.0 client lacks.
//!
//! Invariant: an encoded header value never contains CR, LF or NUL.

use std::borrow::Cow;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use memchr::memchr3;

use super::status;
use crate::wire::digits::push_decimal;
use crate::wire::http1::Version;

/// The length of an IMF-fixdate in bytes.
const DATE_BYTES: usize = 29;
/// The last representable time, the end of the year 9999, in seconds since 1970.
const DATE_SECONDS_MAX: u64 = 253_402_300_799;

/// The value of the `Date` header (RFC 9110 §6.6.1) in IMF-fixdate format (§5.6.7). The caller caches it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Date([u8; DATE_BYTES]);

impl Date {
    /// Formats a time to the second, clamped to the years 1970 to 9999.
    #[must_use]
    pub(crate) fn at(moment: SystemTime) -> Self {
        let seconds = moment.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs()).min(DATE_SECONDS_MAX);
        let text = httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_secs(seconds));
        let mut bytes = [b' '; DATE_BYTES];
        for (byte, of_text) in bytes.iter_mut().zip(text.bytes()) {
            *byte = of_text;
        }
        Self(bytes)
    }

    const fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

/// The properties of a request that affect how its response is encoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ReplyTo {
    /// The request's version.
    pub version: Version,
    /// Whether the connection stays open after the response.
    pub(crate) keep_alive: bool,
    /// Whether the method was HEAD, so that only the body's length is sent.
    pub head: bool,
}

/// A response header's name and value.
pub(crate) type Field = (&'static str, Cow<'static, str>);

/// Appends a complete response, with the headers of both lists in order.
pub(crate) fn encode_response(
    out: &mut Vec<u8>,
    to: ReplyTo,
    date: Date,
    status: u16,
    fields: [&[Field]; 2],
    content: &[u8],
) {
    let has_content = !status::is_without_content(status);
    out.reserve(256 + content.len());
    encode_status_line(out, status);
    encode_date(out, date);
    encode_headers(out, fields);
    if has_content {
        out.extend_from_slice(b"Content-Length: ");
        push_decimal(out, content.len() as u64);
        out.extend_from_slice(b"\r\n");
    }
    // RFC 9110 §7.8: a sender of `Upgrade` must also list it in `Connection`.
    let upgrade = fields.into_iter().flatten().any(|(name, _)| name.eq_ignore_ascii_case("upgrade"));
    encode_connection_header(out, to, upgrade);
    out.extend_from_slice(b"\r\n");
    if has_content && !to.head {
        out.extend_from_slice(content);
    }
}

/// The bytes with which every response begins.
pub(crate) const STATUS_LINE_START: &[u8] = b"HTTP/1.1 ";

/// Appends `100 Continue`, which needs no `Date` (RFC 9110 §6.6.1).
pub(crate) fn encode_interim_continue(out: &mut Vec<u8>) {
    encode_status_line(out, 100);
    out.extend_from_slice(b"\r\n");
}

/// Appends the status line and headers of an SSE response, framed as [`super::chunk::StreamFraming`] describes.
pub(crate) fn encode_event_stream_head(out: &mut Vec<u8>, to: ReplyTo, date: Date, fields: [&[Field]; 2]) {
    encode_status_line(out, 200);
    encode_date(out, date);
    encode_headers(out, fields);
    match to.version {
        Version::Http11 => out.extend_from_slice(b"Transfer-Encoding: chunked\r\n"),
        Version::Http10 => {}
    }
    encode_connection_header(out, ReplyTo { keep_alive: to.keep_alive && to.version == Version::Http11, ..to }, false);
    out.extend_from_slice(b"\r\n");
}

/// Appends the 101 response to a WebSocket handshake (RFC 6455 §4.2.2).
pub(crate) fn encode_switch_to_websocket(out: &mut Vec<u8>, accept: &[u8; 28], date: Date, fields: &[Field]) {
    encode_status_line(out, 101);
    encode_date(out, date);
    out.extend_from_slice(b"Upgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Accept: ");
    push_header_value(out, accept);
    out.extend_from_slice(b"\r\n");
    encode_headers(out, [fields, &[]]);
    out.extend_from_slice(b"\r\n");
}

fn encode_status_line(out: &mut Vec<u8>, status: u16) {
    out.extend_from_slice(STATUS_LINE_START);
    push_decimal(out, u64::from(status));
    out.push(b' ');
    out.extend_from_slice(status::reason(status).as_bytes());
    out.extend_from_slice(b"\r\n");
}

fn encode_date(out: &mut Vec<u8>, date: Date) {
    out.extend_from_slice(b"Date: ");
    out.extend_from_slice(date.as_bytes());
    out.extend_from_slice(b"\r\n");
}

fn encode_headers(out: &mut Vec<u8>, fields: [&[Field]; 2]) {
    for (name, value) in fields.into_iter().flatten() {
        out.extend_from_slice(name.as_bytes());
        out.extend_from_slice(b": ");
        push_header_value(out, value.as_bytes());
        out.extend_from_slice(b"\r\n");
    }
}

fn encode_connection_header(out: &mut Vec<u8>, to: ReplyTo, upgrade: bool) {
    out.extend_from_slice(match (to.keep_alive, to.version, upgrade) {
        (true, Version::Http11, false) => b"".as_slice(),
        (true, Version::Http11, true) => b"Connection: Upgrade\r\n",
        (true, Version::Http10, _) => b"Connection: keep-alive\r\n",
        (false, _, false) => b"Connection: close\r\n",
        (false, _, true) => b"Connection: Upgrade, close\r\n",
    });
}

/// Appends a header value, replacing CR, LF and NUL with spaces to prevent header injection.
fn push_header_value(out: &mut Vec<u8>, value: &[u8]) {
    let start = out.len();
    out.extend_from_slice(value);
    if memchr3(b'\r', b'\n', 0, value).is_some() {
        for b in out.iter_mut().skip(start).filter(|b| matches!(b, b'\r' | b'\n' | 0)) {
            *b = b' ';
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEPT: ReplyTo = ReplyTo { version: Version::Http11, keep_alive: true, head: false };
    const JSON: Field = ("Content-Type", Cow::Borrowed("application/json"));

    /// The first header of every final response.
    const DATE: &str = "Date: Sun, 06 Nov 1994 08:49:37 GMT\r\n";

    fn test_date() -> Date {
        Date::at(std::time::UNIX_EPOCH + std::time::Duration::from_secs(784_111_777))
    }

    /// Returns the encoded response without its `Date`, which must follow the status line.
    fn encode_and_strip_date(write: impl FnOnce(&mut Vec<u8>)) -> String {
        let text = encode_to_string(write);
        let (status_line, rest) = text.split_once("\r\n").unwrap();
        format!("{status_line}\r\n{}", rest.strip_prefix(DATE).unwrap())
    }

    fn encode_to_string(write: impl FnOnce(&mut Vec<u8>)) -> String {
        let mut out = Vec::new();
        write(&mut out);
        String::from_utf8(out).unwrap()
    }

    fn encoded_response(to: ReplyTo, status: u16, fields: &[Field], content: &[u8]) -> String {
        encode_and_strip_date(|out| encode_response(out, to, test_date(), status, [&[], fields], content))
    }

    #[test]
    fn response_has_content_length() {
        assert_eq!(
            encoded_response(KEPT, 202, &[JSON], br#"{"accepted":1}"#),
            "HTTP/1.1 202 Accepted\r\nContent-Type: application/json\r\nContent-Length: 14\r\n\r\n{\"accepted\":1}"
        );
        assert_eq!(encoded_response(KEPT, 404, &[], b""), "HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n");
    }

    #[test]
    fn response_to_head_omits_the_body() {
        // RFC 9110 §9.3.2
        assert_eq!(
            encoded_response(ReplyTo { head: true, ..KEPT }, 200, &[], b"0123456789"),
            "HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\n"
        );
    }

    #[test]
    fn a_response_without_content_has_no_length() {
        // RFC 9110 §8.6
        assert_eq!(encoded_response(KEPT, 204, &[], b"not sent"), "HTTP/1.1 204 No Content\r\n\r\n");
    }

    #[test]
    fn connection_header_is_sent_only_when_needed() {
        // RFC 9112 §9.3, RFC 9110 §7.8
        let upgrade: Field = ("Upgrade", "websocket".into());
        for (version, keep_alive, fields, expected) in [
            (Version::Http11, true, &[][..], ""),
            (Version::Http11, false, &[], "Connection: close\r\n"),
            (Version::Http10, true, &[], "Connection: keep-alive\r\n"),
            (Version::Http10, false, &[], "Connection: close\r\n"),
            (Version::Http11, true, std::slice::from_ref(&upgrade), "Connection: Upgrade\r\n"),
            (Version::Http11, false, std::slice::from_ref(&upgrade), "Connection: Upgrade, close\r\n"),
        ] {
            let text = encoded_response(ReplyTo { version, keep_alive, head: false }, 426, fields, b"");
            let connection: String = text.split_inclusive('\n').filter(|line| line.starts_with("Connection")).collect();
            assert_eq!(connection, expected, "{version:?} {keep_alive} {fields:?}");
        }
    }

    #[test]
    fn header_value_cannot_inject_headers() {
        let hostile: Field = ("Allow", "GET\r\nX-Injected: 1\0\n\r\n".into());
        assert_eq!(
            encoded_response(KEPT, 405, &[hostile], b""),
            "HTTP/1.1 405 Method Not Allowed\r\nAllow: GET  X-Injected: 1    \r\nContent-Length: 0\r\n\r\n"
        );
    }

    #[test]
    fn statuses_100_and_101_have_no_body() {
        assert_eq!(encode_to_string(encode_interim_continue), "HTTP/1.1 100 Continue\r\n\r\n");
        assert_eq!(
            encode_and_strip_date(|out| encode_switch_to_websocket(
                out,
                b"s3pPLMBiTxaQ9kYGzzhZRbK+xOo=",
                test_date(),
                &[("X", "y".into())]
            )),
            "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
             Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\nX: y\r\n\r\n"
        );
    }

    #[test]
    fn an_event_stream_is_chunked_or_lasts_until_close() {
        let head = |version, keep_alive| {
            encode_and_strip_date(|out| {
                encode_event_stream_head(out, ReplyTo { version, keep_alive, head: false }, test_date(), [&[], &[JSON]])
            })
        };
        const START: &str = "HTTP/1.1 200 OK\r\nContent-Type: application/json\r\n";
        assert_eq!(head(Version::Http11, true), format!("{START}Transfer-Encoding: chunked\r\n\r\n"));
        assert_eq!(
            head(Version::Http11, false),
            format!("{START}Transfer-Encoding: chunked\r\nConnection: close\r\n\r\n")
        );
        assert_eq!(head(Version::Http10, true), format!("{START}Connection: close\r\n\r\n"));
    }

    #[test]
    fn every_status_the_relay_sends_has_a_reason() {
        for code in [100, 101, 200, 202, 204, 400, 401, 403, 404, 405, 408, 413, 414, 415, 417, 421, 426, 431, 503, 505]
        {
            assert!(!status::reason(code).is_empty(), "{code}");
        }
        assert_eq!(encoded_response(KEPT, 299, &[], b""), "HTTP/1.1 299 \r\nContent-Length: 0\r\n\r\n", "RFC 9112 §4");
    }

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
        assert_eq!(format_unix_seconds(DATE_SECONDS_MAX), "Fri, 31 Dec 9999 23:59:59 GMT");
        assert_eq!(format_unix_seconds(DATE_SECONDS_MAX + 1), format_unix_seconds(DATE_SECONDS_MAX));
        assert_eq!(Date::at(UNIX_EPOCH - Duration::from_secs(1)), Date::at(UNIX_EPOCH));
    }
}
