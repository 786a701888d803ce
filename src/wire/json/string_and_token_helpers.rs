//! Low-level operations on JSON strings, numbers and whitespace.
//!
//! The `skip_*` and `*_end` functions expect validated text, but stay in bounds on any input.

use std::borrow::Cow;

use memchr::{memchr, memchr2};

use crate::wire::digits::push_decimal;

/// Repeats a byte eight times.
const fn repeat_byte_in_u64(byte: u8) -> u64 {
    u64::from_ne_bytes([byte; 8])
}

const HIGH_BITS: u64 = repeat_byte_in_u64(0x80);

/// Sets the high bit of every zero byte. Bytes above the lowest zero byte may be false positives.
const fn zero_byte_mask(word: u64) -> u64 {
    word.wrapping_sub(repeat_byte_in_u64(0x01)) & !word & HIGH_BITS
}

/// Returns the offset of the first quote, backslash or control character from `at` on, or the length of `bytes` if
/// there is none.
#[inline]
pub(super) fn skip_plain_string_bytes(bytes: &[u8], mut at: usize) -> usize {
    let long_from = at + BLOCK_BYTES;
    loop {
        if at == long_from {
            at = skip_plain_string_blocks(bytes, at);
        }
        let Some(chunk) = bytes.get(at..).and_then(<[u8]>::first_chunk::<8>) else { break };
        let word = u64::from_le_bytes(*chunk);
        let control = word.wrapping_sub(repeat_byte_in_u64(0x20)) & !word & HIGH_BITS;
        let special = zero_byte_mask(word ^ repeat_byte_in_u64(b'"'))
            | zero_byte_mask(word ^ repeat_byte_in_u64(b'\\'))
            | control;
        if special != 0 {
            return at + (special.trailing_zeros() / 8) as usize;
        }
        at += 8;
    }
    while bytes.get(at).is_some_and(|&byte| !matches!(byte, b'"' | b'\\' | 0..0x20)) {
        at += 1;
    }
    at
}

/// The block size in bytes for scanning long strings.
const BLOCK_BYTES: usize = 64;

/// Skips whole blocks that contain no special byte. Kept separate because most strings are too short to benefit.
#[inline(never)]
fn skip_plain_string_blocks(bytes: &[u8], mut at: usize) -> usize {
    // Byte-sized flags and no early exit let the compiler vectorize this.
    let marks = |byte: u8| u8::from(byte == b'"') | u8::from(byte == b'\\') | u8::from(byte < 0x20);
    let is_plain = |chunk: &[u8; BLOCK_BYTES]| chunk.iter().fold(0, |special, &byte| special | marks(byte)) == 0;
    while bytes.get(at..).and_then(<[u8]>::first_chunk).is_some_and(is_plain) {
        at += BLOCK_BYTES;
    }
    at
}

/// Returns the first offset from `at` on that is not whitespace.
#[inline]
#[must_use]
pub(crate) fn skip_white_space(bytes: &[u8], mut at: usize) -> usize {
    while bytes.get(at).is_some_and(|byte| matches!(byte, b' ' | b'\t' | b'\n' | b'\r')) {
        at += 1;
    }
    at
}

/// Returns the offset after the closing quote of the string whose content begins at `at`.
#[inline]
#[must_use]
pub(crate) fn string_end(bytes: &[u8], mut at: usize) -> Option<usize> {
    loop {
        at = skip_plain_string_bytes(bytes, at);
        match bytes.get(at)? {
            b'"' => return Some(at + 1),
            b'\\' => at += 2,
            _ => at += 1,
        }
    }
}

/// Returns the end of the value that begins at `at`.
pub(super) fn find_value_end(bytes: &[u8], at: usize) -> Option<usize> {
    let mut walk = ValueWalk::from(at);
    walk.advance_toward_value_end(bytes, usize::MAX).then_some(walk.at)
}

/// An incremental search for the end of one value in validated text.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ValueWalk {
    at: usize,
    depth: usize,
}

impl ValueWalk {
    /// Starts at the value that begins at `at`.
    #[must_use]
    pub(crate) const fn from(at: usize) -> Self {
        Self { at, depth: 0 }
    }

    /// Returns the current offset, which is the value's end once the walk is complete.
    #[must_use]
    pub(crate) const fn at(&self) -> usize {
        self.at
    }

    /// Advances by about `bytes` bytes, always finishing a token that it starts. Returns whether the value has ended.
    ///
    /// If there is no value, the walk stops at the end of the text and keeps returning false.
    pub(crate) fn advance_toward_value_end(&mut self, text: &[u8], bytes: usize) -> bool {
        let stop = self.at.saturating_add(bytes);
        while self.at < stop {
            let Some(byte) = text.get(self.at) else { return false };
            match byte {
                b'"' => self.at = string_end(text, self.at + 1).unwrap_or(text.len()),
                b'{' | b'[' => {
                    self.depth += 1;
                    self.at += 1;
                }
                b'}' | b']' => {
                    let Some(depth) = self.depth.checked_sub(1) else {
                        self.at = text.len();
                        return false;
                    };
                    self.depth = depth;
                    self.at += 1;
                }
                b',' | b':' | b' ' | b'\t' | b'\n' | b'\r' => self.at += 1,
                _ => self.at = find_number_or_literal_end(text, self.at),
            }

            if self.depth == 0 {
                return true;
            }
        }
        false
    }
}

/// Returns the end of the number or literal that contains `at`.
fn find_number_or_literal_end(bytes: &[u8], mut at: usize) -> usize {
    while bytes.get(at).is_some_and(|byte| {
        !matches!(byte, b',' | b':' | b'}' | b']' | b'"' | b'{' | b'[' | b' ' | b'\t' | b'\n' | b'\r')
    }) {
        at += 1;
    }
    at
}

/// An escape for half of a surrogate pair, which is valid JSON but not valid Unicode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LoneSurrogate;

/// Unescapes a string's content. Borrows it if there are no escapes.
///
/// # Errors
/// [`LoneSurrogate`], which a Rust string cannot hold.
pub(crate) fn unescape(raw: &str) -> Result<Cow<'_, str>, LoneSurrogate> {
    if memchr(b'\\', raw.as_bytes()).is_none() {
        return Ok(Cow::Borrowed(raw));
    }
    let mut text = String::with_capacity(raw.len());
    unescape_into(raw, &mut text)?;
    Ok(Cow::Owned(text))
}

/// Unescapes like [`unescape`], appending to `out`.
///
/// # Errors
/// As for [`unescape`]. `out` may then hold partial output.
pub(crate) fn unescape_into(raw: &str, out: &mut String) -> Result<(), LoneSurrogate> {
    unescape_until_lone_surrogate(raw, out).map_or(Ok(()), |_| Err(LoneSurrogate))
}

/// Unescapes like [`unescape`], but replaces each lone surrogate with U+FFFD.
pub(super) fn unescape_lossy(raw: &str) -> Cow<'_, str> {
    if memchr(b'\\', raw.as_bytes()).is_none() {
        return Cow::Borrowed(raw);
    }
    let mut text = String::with_capacity(raw.len());
    let mut rest = raw;
    while let Some(after) = unescape_until_lone_surrogate(rest, &mut text) {
        text.push(char::REPLACEMENT_CHARACTER);
        rest = after;
    }
    Cow::Owned(text)
}

/// Appends the unescaped text to `out`. Stops at a lone surrogate, and returns the text after it.
#[inline]
fn unescape_until_lone_surrogate<'a>(raw: &'a str, out: &mut String) -> Option<&'a str> {
    let mut rest = raw;
    while let Some((plain, escape)) = rest.split_once('\\') {
        out.push_str(plain);

        let mut characters = escape.chars();
        let character = match characters.next() {
            Some('b') => '\u{8}',
            Some('f') => '\u{c}',
            Some('n') => '\n',
            Some('r') => '\r',
            Some('t') => '\t',
            Some('u') => {
                let digits = characters.as_str();
                let Ok((character, after)) = decode_unicode_escape(digits) else {
                    return Some(digits.get(4..).unwrap_or_default());
                };
                out.push(character);
                rest = after;
                continue;
            }
            // In validated text, this is a quote, a backslash or a slash.
            Some(other) => other,
            None => break,
        };
        out.push(character);
        rest = characters.as_str();
    }

    out.push_str(rest);
    None
}

/// Decodes a `\u` escape or surrogate pair from its first digit. Returns the character and the remaining text.
fn decode_unicode_escape(digits: &str) -> Result<(char, &str), LoneSurrogate> {
    let (first, rest) = parse_utf16_code_unit(digits).ok_or(LoneSurrogate)?;
    if let Some(character) = char::from_u32(first) {
        return Ok((character, rest));
    }
    let (second, rest) = rest.strip_prefix("\\u").and_then(parse_utf16_code_unit).ok_or(LoneSurrogate)?;
    if first >= 0xDC00 || !(0xDC00..0xE000).contains(&second) {
        return Err(LoneSurrogate);
    }
    let scalar = 0x1_0000 + ((first - 0xD800) << 10) + (second - 0xDC00);
    char::from_u32(scalar).map(|character| (character, rest)).ok_or(LoneSurrogate)
}

fn parse_utf16_code_unit(digits: &str) -> Option<(u32, &str)> {
    let (unit, rest) = digits.split_at_checked(4)?;
    Some((u32::from_str_radix(unit, 16).ok()?, rest))
}

/// Parses a validated number that has no fraction or exponent and fits in `i64`.
#[must_use]
pub(crate) fn integer(text: &str) -> Option<i64> {
    text.parse().ok()
}

/// Appends an integer.
pub(crate) fn write_number(out: &mut Vec<u8>, value: u64) {
    push_decimal(out, value);
}

/// Returns `text` as a quoted and escaped JSON string.
#[must_use]
pub(crate) fn quoted(text: &str) -> Vec<u8> {
    let mut out = Vec::with_capacity(text.len() + 2);
    write_string(&mut out, text);
    out
}

/// Appends `text` as a quoted and escaped JSON string.
pub(crate) fn write_string(out: &mut Vec<u8>, text: &str) {
    const HEX: &[u8; 16] = b"0123456789abcdef";
    let mut rest = text.as_bytes();
    out.push(b'"');
    loop {
        let (plain, special) = rest.split_at(skip_plain_string_bytes(rest, 0));
        out.extend_from_slice(plain);

        let Some((&byte, after)) = special.split_first() else {
            break;
        };
        match byte {
            b'"' => out.extend_from_slice(b"\\\""),
            b'\\' => out.extend_from_slice(b"\\\\"),
            b'\n' => out.extend_from_slice(b"\\n"),
            b'\r' => out.extend_from_slice(b"\\r"),
            b'\t' => out.extend_from_slice(b"\\t"),
            control => {
                out.extend_from_slice(b"\\u00");
                out.push(HEX[usize::from(control >> 4)]);
                out.push(HEX[usize::from(control & 0xF)]);
            }
        }
        rest = after;
    }
    out.push(b'"');
}

/// Returns whether validated text contains CR or LF, which can only be between tokens.
#[must_use]
pub(crate) fn has_line_break(text: &[u8]) -> bool {
    memchr2(b'\r', b'\n', text).is_some()
}

/// Appends validated text without the whitespace between its tokens.
pub(crate) fn compact(text: &[u8], out: &mut Vec<u8>) {
    compact_some(text, 0, usize::MAX, out);
}

/// Compacts about `bytes` bytes like [`compact`], always finishing a string that it starts.
///
/// `at` must be 0 or the result of an earlier call. Returns the offset at which to continue.
pub(crate) fn compact_some(text: &[u8], at: usize, bytes: usize, out: &mut Vec<u8>) -> usize {
    let some = text.get(..at.saturating_add(bytes)).unwrap_or(text);
    let mut kept = skip_white_space(some, at);
    let mut at = kept;
    while let Some(byte) = some.get(at) {
        match byte {
            b'"' => at = string_end(text, at + 1).unwrap_or(text.len()),
            b' ' | b'\t' | b'\n' | b'\r' => {
                out.extend_from_slice(some.get(kept..at).unwrap_or_default());
                kept = skip_white_space(some, at);
                at = kept;
            }
            _ => at += 1,
        }
    }
    out.extend_from_slice(text.get(kept..at).unwrap_or_default());
    at
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn quotes_backslashes_and_control_bytes_are_found_at_every_alignment() {
        for special in (0..0x20).chain([b'"', b'\\']) {
            for length in (0..40).chain(120..200) {
                for place in 0..length {
                    let mut bytes = vec![b'a'; length];
                    bytes[place] = special;
                    assert_eq!(skip_plain_string_bytes(&bytes, 0), place);
                    assert_eq!(skip_plain_string_bytes(&bytes, place), place);
                    assert_eq!(skip_plain_string_bytes(&bytes, place + 1), length);
                }
            }
        }
        // Bytes whose values are next to a special byte's must not be mistaken for it.
        let plain: Vec<u8> = (0x20..=0xFF).filter(|byte| !matches!(byte, b'"' | b'\\')).collect();
        assert_eq!(skip_plain_string_bytes(&plain, 0), plain.len());
    }

    #[test]
    fn unescapes_every_escape() {
        assert!(matches!(unescape("plain é"), Ok(Cow::Borrowed("plain é"))));
        assert_eq!(unescape(r#"\"\\\/\b\f\n\r\t"#).unwrap(), "\"\\/\u{8}\u{c}\n\r\t");
        assert_eq!(unescape(r"a\u00e9\u20AC\ud83d\ude00z\u0000").unwrap(), "aé€😀z\0");
        assert_eq!(unescape(r"\udbff\udfff").unwrap(), "\u{10FFFF}");
    }

    #[test]
    fn lone_surrogates_fail_to_unescape() {
        for raw in [r"\ud800", r"\udc00", r"\ud800\ud800", r"\ud800x", r"\ud800\n", r"\udc00\ud800", r"\ud800\u0041"] {
            assert_eq!(unescape(raw), Err(LoneSurrogate), "{raw}");
        }
    }

    #[test]
    fn unescaping_unchecked_text_does_not_panic() {
        for raw in ["\\", "\\u", "\\u12", "\\u12é", "\\q", "\\ud800\\", "\\ud800\\u", "\\ué000"] {
            let _ = unescape(raw);
        }
    }

    #[test]
    fn integer_parses_only_exact_i64_values() {
        assert_eq!(integer("9007199254740993"), Some(9_007_199_254_740_993));
        assert_eq!(integer("9223372036854775807"), Some(i64::MAX));
        assert_eq!(integer("-9223372036854775808"), Some(i64::MIN));
        assert_eq!(integer("-0"), Some(0));
        for text in ["9223372036854775808", "-9223372036854775809", "1.0", "1e2", "1E2", "0.5"] {
            assert_eq!(integer(text), None, "{text}");
        }
    }

    #[test]
    fn compact_removes_only_whitespace_between_tokens() {
        let mut out = Vec::new();
        compact(b" {\r\n \"a b\" :\t[ 1 , \" \\\" \" ] ,\r\"c\": { } }\n", &mut out);
        assert_eq!(out, b"{\"a b\":[1,\" \\\" \"],\"c\":{}}");
    }

    #[test]
    fn line_breaks_are_detected() {
        assert!(has_line_break(b"{\n}"));
        assert!(has_line_break(b"{\r}"));
        assert!(!has_line_break("{\"a\":\"\\n\u{2028}\u{85}\"}".as_bytes()));
    }

    proptest! {
        #[test]
        fn written_strings_round_trip(text in any::<String>()) {
            let mut out = Vec::new();
            write_string(&mut out, &text);
            let theirs: String = serde_json::from_slice(&out).unwrap();
            prop_assert_eq!(&theirs, &text);
            let raw = std::str::from_utf8(&out[1..out.len() - 1]).unwrap();
            prop_assert_eq!(unescape(raw).unwrap(), text);
        }

        #[test]
        fn compacting_keeps_the_value(spaces in prop::collection::vec("[ \t\r\n]{0,3}", 12), text in any::<String>()) {
            let string = serde_json::to_string(&text).unwrap();
            let tokens = ["{", "\"a \\n\"", ":", "[", "1", ",", string.as_str(), ",", "null", "]", "}"];
            let source: String =
                spaces.iter().zip(tokens.iter().chain([&""])).flat_map(|(s, t)| [s.as_str(), t]).collect();
            let mut out = Vec::new();
            compact(source.as_bytes(), &mut out);
            prop_assert_eq!(String::from_utf8(out).unwrap(), tokens.concat());
            let mut out = Vec::new();
            let mut at = 0;
            while at < source.len() {
                at = compact_some(source.as_bytes(), at, 3, &mut out);
            }
            prop_assert_eq!(String::from_utf8(out).unwrap(), tokens.concat());
        }
    }
}
