//! Decodes request heads: the request line and the headers (RFC 9112 §2–§6).
//!
//! `httparse` does the parsing. To prevent request smuggling, this module adds stricter rules:
//!
//! - Every line ends in CRLF. A bare CR or LF, line folding and whitespace before a colon are errors.
//! - At most one empty line precedes the request line (RFC 9112 §2.2).
//! - There is at most one `Content-Length` or, in HTTP/1.1, one `Transfer-Encoding: chunked`, but not both.
//! - There is one `Host`, which only HTTP/1.0 may omit. Its value is not checked here.
//! - The target is in origin-form or absolute-form, or is `*` with OPTIONS.
//!
//! A head may arrive in pieces. [`HeadSearch`] remembers its progress, so decoding takes linear time and its result
//! does not depend on how the input is split. A syntax error is reported as soon as its line is complete.
//!
//! Invariant: `start ≤ checked ≤ line_start ≤ scanned ≤ input length`.

use std::mem::MaybeUninit;
use std::ops::Range;

use memchr::memchr2;
use smallvec::SmallVec;

use super::framing::{Framing, FramingHeaders};
use super::{HeadError, Version};
use crate::limits::{HEADER_FIELDS_MAX, Limits};
use crate::wire::Decoded;

/// The limits on a request head, in addition to [`HEADER_FIELDS_MAX`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HeadLimits {
    /// The maximum size, including the final blank line and any leading empty line.
    pub(crate) head_bytes_max: usize,
}

impl From<&Limits> for HeadLimits {
    fn from(limits: &Limits) -> Self {
        Self { head_bytes_max: limits.head_bytes_max }
    }
}

/// A request line and headers, borrowed from the input.
#[derive(Debug, PartialEq, Eq)]
pub struct RequestHead<'a> {
    /// Method, case-sensitive.
    pub method: &'a str,
    /// The request target as sent, which [`crate::wire::url`] parses.
    pub target: &'a str,
    /// The HTTP version.
    pub version: Version,
    /// How the body is delimited.
    pub framing: Framing,
    /// Whether the connection may stay open after the response.
    pub(crate) keep_alive: bool,
    /// Whether an HTTP/1.1 client sent `Expect: 100-continue`.
    pub(crate) expect_continue: bool,
    /// Whether an HTTP/1.1 client sent any other expectation, which gets status 417.
    pub(crate) expect_other: bool,
    lines: &'a [u8],
    /// Where each header's name and value are in `lines`. References would make this type invariant in `'a`.
    fields: SmallVec<[[Range<u32>; 2]; INLINE_FIELDS]>,
}

/// A head with up to this many headers needs no allocation.
const INLINE_FIELDS: usize = 16;

impl<'a> RequestHead<'a> {
    /// Returns the trimmed value of the first header named `name`, ignoring case.
    #[must_use]
    #[inline]
    pub(crate) fn field(&self, name: &str) -> Option<&'a [u8]> {
        self.fields_named(name).next()
    }

    /// Iterates over the values of all headers named `name`, ignoring case.
    pub(crate) fn fields_named<'s>(&'s self, name: &'s str) -> impl Iterator<Item = &'a [u8]> + 's {
        self.fields
            .iter()
            .filter(move |[own, _]| self.range_equals_header_name(own, name))
            .map(|[_, value]| self.bytes_in_range(value))
    }

    fn bytes_in_range(&self, range: &Range<u32>) -> &'a [u8] {
        self.lines.get(range.start as usize..range.end as usize).unwrap_or_default()
    }

    #[inline]
    fn range_equals_header_name(&self, range: &Range<u32>, name: &str) -> bool {
        (range.end - range.start) as usize == name.len()
            && self.bytes_in_range(range).eq_ignore_ascii_case(name.as_bytes())
    }

    /// Returns a copy without the headers named `name`.
    pub(crate) fn without_header(&self, name: &str) -> Self {
        let fields = self.fields.iter().filter(|[own, _]| !self.range_equals_header_name(own, name)).cloned().collect();
        Self { fields, ..*self }
    }

    /// Parses complete CRLF-terminated lines, of which the last is blank.
    fn from_lines(lines: &'a [u8]) -> Result<Self, HeadError> {
        let mut headers = [const { MaybeUninit::uninit() }; HEADER_FIELDS_MAX];
        let mut request = httparse::Request::new(&mut []);
        match request.parse_with_uninit_headers(lines, &mut headers) {
            Ok(httparse::Status::Complete(_)) => {}
            Ok(httparse::Status::Partial) => return Err(HeadError::Malformed("incomplete request headers")),
            Err(error) => return Err(syntax_error(error, lines)),
        }

        let (Some(method), Some(target), Some(minor)) = (request.method, request.path, request.version) else {
            return Err(HeadError::Malformed("incomplete request line"));
        };
        if !is_valid_target(method, target) {
            return Err(HeadError::Malformed("the request target must be a path or an absolute URL"));
        }
        let version = if minor == 0 { Version::Http10 } else { Version::Http11 };

        let mut facts = FramingHeaders::default();
        let mut fields = SmallVec::new();
        for header in request.headers.iter() {
            let value = header.value.trim_ascii();
            facts.record_header(header.name, value)?;
            fields.push([subslice_range(lines, header.name.as_bytes()), subslice_range(lines, value)]);
        }
        facts.require_host(version)?;

        // RFC 9110 §10.1.1: ignore an HTTP/1.0 client's expectations.
        let http11 = version == Version::Http11;
        Ok(Self {
            method,
            target,
            version,
            framing: facts.body_framing(version)?,
            keep_alive: facts.is_keep_alive(version),
            expect_continue: http11 && facts.expect_continue,
            expect_other: http11 && facts.expect_other,
            lines,
            fields,
        })
    }
}

/// Returns where `part`, which is empty or a subslice of `whole`, lies in it.
fn subslice_range(whole: &[u8], part: &[u8]) -> Range<u32> {
    let start = if part.is_empty() { 0 } else { part.as_ptr().addr() - whole.as_ptr().addr() };
    start as u32..(start + part.len()) as u32
}

/// An incremental decoder for a connection's request heads. It resets itself after each complete head.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HeadSearch {
    /// The offset of the request line: 2 after a leading empty line, otherwise 0.
    start: usize,
    /// The end of the lines that `httparse` has validated.
    checked: usize,
    /// The start of the incomplete line, or the end of the head once the blank line is found.
    line_start: usize,
    /// The offset at which the search for CR and LF continues.
    scanned: usize,
    /// The number of complete lines, including the request line.
    lines: usize,
}

/// The result of searching for the end of a head.
enum HeadLines {
    Complete,
    Incomplete,
    /// The line at `line_start` is invalid.
    Invalid(HeadError),
}

impl HeadSearch {
    /// Decodes the head that `bytes` begin with. Until it is complete, each call's input must extend the previous
    /// one's. After `Invalid`, the connection cannot be read further.
    pub fn decode<'a>(&mut self, bytes: &'a [u8], limits: &HeadLimits) -> Decoded<RequestHead<'a>, HeadError> {
        // Reject other protocols, usually TLS, at the first byte instead of waiting for a line.
        if bytes.first().is_some_and(|&b| !is_tchar(b) && b != b'\r' && b != b'\n') {
            return Decoded::Invalid(HeadError::Malformed("invalid HTTP method; this port expects plain HTTP"));
        }

        let window = bytes.get(..limits.head_bytes_max).unwrap_or(bytes);
        let error = match self.find_head_end(window) {
            HeadLines::Complete => {
                let consumed = self.line_start;
                let lines = window.get(self.start..consumed).unwrap_or_default();
                *self = Self::default();
                return match RequestHead::from_lines(lines) {
                    Ok(value) => Decoded::Done { value, consumed },
                    Err(error) => Decoded::Invalid(error),
                };
            }
            HeadLines::Invalid(error) => Some(error),
            HeadLines::Incomplete if window.len() < limits.head_bytes_max => None,
            HeadLines::Incomplete if self.lines == 0 => Some(HeadError::UriTooLong),
            HeadLines::Incomplete => Some(HeadError::HeadTooLarge),
        };

        // Report the earliest error in the input, whether `validate_new_lines` or `find_head_end` found it.
        match self.validate_new_lines(window).err().or(error) {
            Some(error) => Decoded::Invalid(error),
            None => Decoded::Need,
        }
    }

    /// Returns whether a request has started. A lone empty line does not count, because it may be left over from the
    /// previous request (RFC 9112 §2.2).
    #[must_use]
    pub(crate) const fn is_begun(&self) -> bool {
        self.scanned > self.start
    }

    /// Scans line endings until the blank line, the end of `window` or an error.
    fn find_head_end(&mut self, window: &[u8]) -> HeadLines {
        while let Some(found) = window.get(self.scanned..).and_then(|rest| memchr2(b'\r', b'\n', rest)) {
            self.scanned += found;
            if window.get(self.scanned) == Some(&b'\n') {
                return HeadLines::Invalid(HeadError::Malformed(
                    "a request or header line ends in LF instead of CR LF",
                ));
            }
            match window.get(self.scanned + 1) {
                None => return HeadLines::Incomplete,
                Some(b'\n') => {}
                Some(_) => return HeadLines::Invalid(HeadError::Malformed("the headers contain a CR without LF")),
            }

            let next_line = self.scanned + 2;
            if self.line_start < self.scanned {
                let first = window.get(self.line_start);
                if self.lines > 0 && matches!(first, Some(b' ' | b'\t')) {
                    return HeadLines::Invalid(HeadError::Malformed("a header line begins with whitespace"));
                }
                if self.lines > HEADER_FIELDS_MAX {
                    return HeadLines::Invalid(HeadError::TooManyFields);
                }
                self.lines += 1;
            } else if self.lines > 0 {
                self.line_start = next_line;
                return HeadLines::Complete;
            } else if self.start > 0 {
                return HeadLines::Invalid(HeadError::Malformed("more than one empty line before the request line"));
            } else {
                self.start = next_line;
                self.checked = next_line;
            }
            self.line_start = next_line;
            self.scanned = next_line;
        }

        self.scanned = window.len();
        HeadLines::Incomplete
    }

    /// Validates the lines completed since the last call, so that an invalid line is rejected before the head ends.
    fn validate_new_lines(&mut self, window: &[u8]) -> Result<(), HeadError> {
        debug_assert!(self.start <= self.checked && self.checked <= self.line_start && self.line_start <= self.scanned);
        let lines = window.get(self.checked..self.line_start).unwrap_or_default();
        if lines.is_empty() {
            return Ok(());
        }
        let result = if self.checked == self.start {
            let mut headers = [const { MaybeUninit::uninit() }; HEADER_FIELDS_MAX];
            httparse::Request::new(&mut []).parse_with_uninit_headers(lines, &mut headers).map(drop)
        } else {
            httparse::parse_headers(lines, &mut [httparse::EMPTY_HEADER; HEADER_FIELDS_MAX]).map(drop)
        };
        self.checked = self.line_start;
        result.map_err(|error| syntax_error(error, lines))
    }
}

/// Returns whether the target has a form that an origin server accepts (RFC 9112 §3.2).
fn is_valid_target(method: &str, target: &str) -> bool {
    let absolute = |scheme: &str| {
        target.get(..scheme.len()).is_some_and(|s| s.eq_ignore_ascii_case(scheme))
            && target.get(scheme.len()..).is_some_and(|rest| !rest.is_empty() && !rest.starts_with(['/', '?', '#']))
    };
    target.starts_with('/') || (target == "*" && method == "OPTIONS") || absolute("http://") || absolute("https://")
}

/// Returns whether a byte is allowed in a token (RFC 9110 §5.6.2).
pub(super) fn is_tchar(b: u8) -> bool {
    b.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&b)
}

fn syntax_error(error: httparse::Error, lines: &[u8]) -> HeadError {
    HeadError::Malformed(match error {
        httparse::Error::TooManyHeaders => return HeadError::TooManyFields,
        httparse::Error::Version if has_http_version(lines) => return HeadError::Version,
        httparse::Error::HeaderName => "a header line must begin with a valid name and a colon",
        httparse::Error::HeaderValue => "a header value contains a control character",
        httparse::Error::NewLine => "a request or header line does not end in CR LF",
        httparse::Error::Version | httparse::Error::Token | httparse::Error::Status => {
            "the request line must have the form METHOD TARGET HTTP/1.1"
        }
    })
}

/// Returns whether the request line has three parts and ends in any HTTP version. `HTTP/2` counts as well as
/// `HTTP/2.0`, so that its sender learns that the version is the problem.
fn has_http_version(lines: &[u8]) -> bool {
    let line = lines.split(|&b| b == b'\r').next().unwrap_or_default();
    let mut parts = line.split(|&b| b == b' ');
    let (Some(_), Some(_), Some(version), None) = (parts.next(), parts.next(), parts.next(), parts.next()) else {
        return false;
    };
    let mut numbers = version.strip_prefix(b"HTTP/").unwrap_or_default().split(|&b| b == b'.');
    let is_number = |n: &[u8]| !n.is_empty() && n.iter().all(u8::is_ascii_digit);
    numbers.next().is_some_and(is_number) && numbers.next().is_none_or(is_number) && numbers.next().is_none()
}

#[cfg(test)]
impl<'a> RequestHead<'a> {
    /// Decodes a complete head with the default limits. Returns `None` if it is incomplete or invalid.
    pub(crate) fn decode_whole(bytes: &'a [u8]) -> Option<Self> {
        match HeadSearch::default().decode(bytes, &HeadLimits::from(&Limits::default())) {
            Decoded::Done { value, .. } => Some(value),
            Decoded::Need | Decoded::Invalid(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const LIMITS: HeadLimits = HeadLimits { head_bytes_max: 400 };

    /// An owned decoding result, so that results from different buffers can be compared.
    #[derive(Debug, PartialEq)]
    enum Outcome {
        Head { line: String, framing: Framing, keep_alive: bool, expect: (bool, bool), fields: String, consumed: usize },
        Need,
        Invalid(HeadError),
    }

    fn to_comparable_outcome(decoded: Decoded<RequestHead<'_>, HeadError>) -> Outcome {
        match decoded {
            Decoded::Done { value, consumed } => Outcome::Head {
                line: format!("{} {} {:?}", value.method, value.target, value.version),
                framing: value.framing,
                keep_alive: value.keep_alive,
                expect: (value.expect_continue, value.expect_other),
                fields: value
                    .fields
                    .iter()
                    .map(|field| field.each_ref().map(|range| String::from_utf8_lossy(value.bytes_in_range(range))))
                    .map(|[name, value]| format!("{name}={value};"))
                    .collect(),
                consumed,
            },
            Decoded::Need => Outcome::Need,
            Decoded::Invalid(error) => Outcome::Invalid(error),
        }
    }

    fn decode_in_one_piece(bytes: &[u8], limits: &HeadLimits) -> Outcome {
        to_comparable_outcome(HeadSearch::default().decode(bytes, limits))
    }

    /// Decodes `bytes` in pieces that end at `splits`, and returns the first definite outcome.
    fn decode_in_pieces(bytes: &[u8], splits: impl IntoIterator<Item = usize>, limits: &HeadLimits) -> Outcome {
        let mut search = HeadSearch::default();
        for split in splits {
            match to_comparable_outcome(search.decode(&bytes[..split], limits)) {
                Outcome::Need => {}
                decided => return decided,
            }
        }
        to_comparable_outcome(search.decode(bytes, limits))
    }

    /// Decodes `bytes`, and checks that splitting the input gives the same outcome.
    fn decode(bytes: impl AsRef<[u8]>) -> Outcome {
        let bytes = bytes.as_ref();
        let whole = decode_in_one_piece(bytes, &LIMITS);
        for split in 0..bytes.len() {
            assert_eq!(
                decode_in_pieces(bytes, [split], &LIMITS),
                whole,
                "split at {split}: {:?}",
                String::from_utf8_lossy(bytes)
            );
        }
        assert_eq!(
            decode_in_pieces(bytes, 0..bytes.len(), &LIMITS),
            whole,
            "byte by byte: {:?}",
            String::from_utf8_lossy(bytes)
        );
        whole
    }

    fn is_malformed(bytes: impl AsRef<[u8]>) -> bool {
        matches!(decode(bytes), Outcome::Invalid(HeadError::Malformed(_)))
    }

    #[test]
    fn head_is_parsed_and_following_bytes_are_not_consumed() {
        let bytes =
            b"POST /events?x=%20 HTTP/1.1\r\nHost: a\r\nContent-Length:  5 \t\r\nX-Empty:\r\nx-b: \xe9\r\n\r\nhello";
        let Decoded::Done { value: head, consumed } = HeadSearch::default().decode(bytes, &LIMITS) else {
            panic!("expected a request head")
        };
        assert_eq!((head.method, head.target, head.version), ("POST", "/events?x=%20", Version::Http11));
        assert_eq!((head.framing, head.keep_alive), (Framing::Length(5), true));
        assert_eq!(&bytes[consumed..], b"hello");
        assert_eq!(head.field("HOST"), Some(&b"a"[..]));
        assert_eq!(head.field("x-empty"), Some(&b""[..]));
        assert_eq!(head.field("X-B"), Some(&b"\xe9"[..]));
        assert_eq!(head.field("absent"), None);
        assert!(matches!(decode(bytes), Outcome::Head { .. }));
    }

    #[test]
    fn repeated_headers_keep_their_order() {
        let head = RequestHead::decode_whole(b"GET / HTTP/1.1\r\nHost: a\r\nX: 1\r\nx: 2\r\n\r\n").unwrap();
        assert_eq!(head.fields_named("X").collect::<Vec<_>>(), [b"1", b"2"]);
        assert_eq!(head.field("x"), Some(&b"1"[..]));
    }

    #[test]
    fn one_decoder_reads_consecutive_heads() {
        let mut search = HeadSearch::default();
        let bytes = b"GET /1 HTTP/1.1\r\nHost: a\r\n\r\nGET /2 HTTP/1.1\r\nHost: a\r\n\r\n";
        let Decoded::Done { value, consumed } = search.decode(bytes, &LIMITS) else {
            panic!("expected a request head")
        };
        assert_eq!(value.target, "/1");
        let Decoded::Done { value, .. } = search.decode(&bytes[consumed..], &LIMITS) else {
            panic!("expected a second request head")
        };
        assert_eq!(value.target, "/2");
    }

    #[test]
    fn every_line_ends_in_cr_lf() {
        // RFC 9112 §2.2 allows accepting a bare LF, but that enables request smuggling.
        for bytes in [
            "GET /x\nHost: a\r\nContent-Length: 5\r\n\r\nhello",
            "GET / HTTP/1.1\nHost: a\r\n\r\n",
            "GET / HTTP/2.0\nHost: a\r\n\r\n",
            "GET / HTTP/1.1\r\nHost: a\n\r\n",
            "GET / HTTP/1.1\r\nHost: a\r\n\n",
            "GET / HTTP/1.1\r\nHost: a\nX: b\r\n\r\n",
            "\nGET / HTTP/1.1\r\nHost: a\r\n\r\n",
            "GET / HTTP/1.1\rHost: a\r\r",
            "GET / HTTP/1.1\r\nHost: a\r\r\n\r\n",
            "POST / HTTP/1.1\r\nHost: r\r\nX-Abc: \rxTransfer-Encoding: chunked\r\n\r\n1\r\nA\r\n0\r\n\r\n",
            "GET / HTTP/1.1\r\nHost: a\r\n\rX",
        ] {
            assert!(is_malformed(bytes), "{bytes:?}");
        }
    }

    #[test]
    fn one_empty_line_may_precede_the_request() {
        // RFC 9112 §2.2
        let Outcome::Head { consumed, .. } = decode("\r\nGET / HTTP/1.1\r\nHost: a\r\n\r\n") else {
            panic!("expected a request head")
        };
        assert_eq!(consumed, 29);
        assert!(is_malformed("\r\n\r\nGET / HTTP/1.1\r\nHost: a\r\n\r\n"));
    }

    #[test]
    fn request_lines_have_exactly_three_parts() {
        // RFC 9112 §3
        for line in [
            "GET /",
            "GET  / HTTP/1.1",
            "GET /  HTTP/1.1",
            "GET / HTTP/1.1 ",
            " GET / HTTP/1.1",
            "GET\t/ HTTP/1.1",
            "GET /a b HTTP/1.1",
            "GET /a b HTTP/2.0",
            "GET / http/1.1",
            "GET / HTTP/1.1x",
            "GET / HTTP/x.1",
            "GET / HTTP/",
            "GET / HTTPS/1.1",
            "GET / HTTP/1.1.1",
            "GET HTTP/1.1",
            "/ HTTP/1.1",
            "G@T / HTTP/1.1",
            "GET /\0 HTTP/1.1",
            "GET /\x7f HTTP/1.1",
            "GET",
            "\x16\x03\x01",
        ] {
            assert!(is_malformed(format!("{line}\r\nHost: a\r\n\r\n")), "{line:?}");
        }

        assert!(is_malformed(b"GET /\xff HTTP/1.1\r\nHost: a\r\n\r\n"), "the target is not UTF-8");
    }

    #[test]
    fn unsupported_version_has_its_own_error() {
        for version in ["HTTP/0.9", "HTTP/1.2", "HTTP/2.0", "HTTP/2", "HTTP/3", "HTTP/11.1"] {
            assert_eq!(
                decode(format!("GET / {version}\r\nHost: a\r\n\r\n")),
                Outcome::Invalid(HeadError::Version),
                "{version}"
            );
        }
        assert_eq!(decode("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"), Outcome::Invalid(HeadError::Version));
    }

    #[test]
    fn targets_are_of_origin_form_or_absolute_form() {
        // RFC 9112 §3.2
        for (method, target, good) in [
            ("GET", "/", true),
            ("GET", "/stream?filter={\"x\":\"é\"}", true),
            ("GET", "http://relay:8787/stream?live=0", true),
            ("GET", "HTTPS://relay", true),
            ("OPTIONS", "*", true),
            ("GET", "*", false),
            ("OPTIONS", "**", false),
            ("GET", "events", false),
            ("GET", "http://", false),
            ("GET", "http:///events", false),
            ("GET", "ftp://relay/", false),
            ("CONNECT", "relay:80", false),
        ] {
            let outcome = decode(format!("{method} {target} HTTP/1.1\r\nHost: a\r\n\r\n"));
            assert_eq!(matches!(outcome, Outcome::Head { .. }), good, "{method} {target}: {outcome:?}");
        }
    }

    #[test]
    fn malformed_header_lines_are_rejected() {
        // RFC 9112 §5.1 (white space before the colon), §5.2 (folding), RFC 9110 §5.5 (values), §5.6.2 (names)
        for line in [
            "Transfer-Encoding : chunked",
            "X\t: a",
            "X: a\r\n b",
            "Transfer-Encoding:\r\n chunked",
            "Transfer-Encoding:\r\n\tchunked",
            " X: a",
            "\tX: a",
            "X",
            ": a",
            "X\0: a",
            "X(y): a",
            "X y: a",
            "é: a",
            "X: a\0b",
            "X: a\x0bb",
            "X: a\x1b[0m",
            "X: \x7f",
        ] {
            assert!(is_malformed(format!("GET / HTTP/1.1\r\nHost: a\r\n{line}\r\n\r\n")), "{line:?}");
        }

        assert!(
            is_malformed("GET / HTTP/1.1\r\n Content-Length: 5\r\nHost: a\r\n\r\n"),
            "the header starts with white space"
        );
    }

    #[test]
    fn a_broken_line_is_refused_before_the_head_ends() {
        for bytes in [
            "GET / HTTP/1.1\r\nHost : a\r\n",
            "GET / HTTP/1.1\r\nHost: a\r\nX: \0\r\n",
            "GET /\r\n",
            "GET / HTTP/1.1\n",
            "GET / HTTP/1.1\r\nHost: a\r\n X: b\r\n",
            "\x16",
        ] {
            assert!(is_malformed(bytes), "{bytes:?}");
        }
        assert_eq!(decode("GET / HTTP/2.0\r\n"), Outcome::Invalid(HeadError::Version));
        assert_eq!(decode("GET / HTTP/1.1\r\nHost: a\r\n"), Outcome::Need);
    }

    #[test]
    fn head_size_is_limited() {
        let head = |padding: usize| format!("GET / HTTP/1.1\r\nHost: a\r\nX: {}\r\n\r\n", "x".repeat(padding));
        let padding = LIMITS.head_bytes_max - head(0).len();
        assert!(matches!(decode(head(padding)), Outcome::Head { .. }), "a head at the limit should be accepted");
        assert_eq!(
            decode(head(padding + 1)),
            Outcome::Invalid(HeadError::HeadTooLarge),
            "a head over the limit should be refused"
        );
        assert_eq!(decode(&head(padding + 1)[..LIMITS.head_bytes_max]), Outcome::Invalid(HeadError::HeadTooLarge));
        assert_eq!(decode(&head(padding + 1)[..LIMITS.head_bytes_max - 1]), Outcome::Need);

        let line = |padding: usize| format!("GET /{} HTTP/1.1\r\n", "x".repeat(padding));
        let padding = LIMITS.head_bytes_max - line(0).len();
        assert_eq!(decode(line(padding)), Outcome::Invalid(HeadError::HeadTooLarge), "a line that fills the head");
        assert_eq!(decode(line(padding + 1)), Outcome::Invalid(HeadError::UriTooLong));
        assert_eq!(decode("x".repeat(LIMITS.head_bytes_max)), Outcome::Invalid(HeadError::UriTooLong));
    }

    #[test]
    fn header_count_is_limited() {
        let limits = HeadLimits { head_bytes_max: 4096 };
        let head = |fields: usize| format!("GET / HTTP/1.0\r\n{}\r\n", "X: a\r\n".repeat(fields));
        assert!(matches!(decode_in_one_piece(head(HEADER_FIELDS_MAX).as_bytes(), &limits), Outcome::Head { .. }));
        let over = head(HEADER_FIELDS_MAX + 1);
        assert_eq!(decode_in_one_piece(over.as_bytes(), &limits), Outcome::Invalid(HeadError::TooManyFields));
        assert_eq!(
            decode_in_pieces(over.as_bytes(), 0..over.len(), &limits),
            Outcome::Invalid(HeadError::TooManyFields)
        );
    }

    /// Generates fragments of valid and invalid heads.
    fn arbitrary_head_fragment() -> impl Strategy<Value = Vec<u8>> {
        const WORDS: [&[u8]; 12] = [
            b"GET / HTTP/1.1\r\nHost: a\r\n",
            b"POST /x HTTP/1.0\r\n",
            b"\r\n",
            b"\r\n\r\n",
            b"\n",
            b"\r",
            b" ",
            b"Host: a\r\n",
            b"Content-Length: 5\r\n",
            b"Transfer-Encoding: chunked\r\n",
            b"Connection: close, x\r\n",
            b"Expect: 100-continue\r\n",
        ];
        prop_oneof![
            6 => proptest::sample::select(&WORDS[..]).prop_map(<[u8]>::to_vec),
            1 => "[ -~]{0,150}".prop_map(String::into_bytes),
            1 => proptest::collection::vec(any::<u8>(), 0..4),
        ]
    }

    proptest! {
        #[test]
        fn any_input_decodes_the_same_however_it_is_split(pieces in proptest::collection::vec(arbitrary_head_fragment(), 0..10)) {
            decode(pieces.concat());
        }
    }
}
