//! Reads a hook's payload, which is the first JSON value of its standard input.
//!
//! An agent may leave the input open, so reading stops at the end of that value.

use std::io::{BufRead, ErrorKind};

use memchr::memchr2;

use super::HookResult;
use crate::base::text_encoding::{self, Encoding};
use crate::client::print_notice;

/// A larger payload is not published.
const PAYLOAD_BYTES_MAX: usize = 128 << 20;
/// The number of bytes that [`Encoding::detect`] needs.
const ENCODING_BYTES: usize = 4;

/// Returns the text of the first object or array. Other input, and UTF-16, is read to its end.
pub(super) fn read_payload(mut input: impl BufRead) -> HookResult<String> {
    let mut bytes = Vec::new();
    let mut search = EndSearch::default();
    let mut end = None;

    while end.is_none() && bytes.len() <= PAYLOAD_BYTES_MAX {
        let count = match input.fill_buf() {
            Ok([]) => break,
            Ok(chunk) => {
                bytes.extend_from_slice(chunk);
                chunk.len()
            }
            Err(error) if error.kind() == ErrorKind::Interrupted => continue,
            Err(error) => return Err(error.into()),
        };
        input.consume(count);

        if bytes.len() >= ENCODING_BYTES && Encoding::detect(&bytes) == Encoding::Utf8 {
            end = search.resume(&bytes);
        }
    }

    let (payload, rest) = bytes.split_at(end.unwrap_or(bytes.len()));
    if payload.len() > PAYLOAD_BYTES_MAX {
        return Err(format!("the input is larger than {} MiB and was not published", PAYLOAD_BYTES_MAX >> 20).into());
    }
    if !String::from_utf8_lossy(rest).trim().is_empty() {
        print_notice("hook: ignored the input after the first JSON value");
    }

    Ok(text_encoding::decode(payload).map_err(|error| format!("cannot read the input: {error}"))?)
}

/// A search for the bracket that closes the first object or array. It does not validate the text.
#[derive(Default)]
struct EndSearch {
    /// The next byte to examine. After a backslash, it can lie beyond the bytes that have arrived.
    at: usize,
    depth: usize,
    is_in_string: bool,
}

impl EndSearch {
    /// Continues in `bytes`, which have grown since the last call. Returns the offset after the closing bracket.
    fn resume(&mut self, bytes: &[u8]) -> Option<usize> {
        loop {
            if self.is_in_string {
                let rest = bytes.get(self.at..)?;
                self.at += memchr2(b'"', b'\\', rest).unwrap_or(rest.len());
            }

            let byte = *bytes.get(self.at)?;
            self.at += 1;

            match byte {
                b'"' => self.is_in_string = !self.is_in_string,
                b'\\' => self.at += 1,
                b'{' | b'[' => self.depth += 1,
                b'}' | b']' if self.depth <= 1 => return Some(self.at),
                b'}' | b']' => self.depth -= 1,
                _ => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{self, BufReader, Read};

    use super::*;

    /// An input that stays open, where a read would block.
    struct OpenInput;

    impl Read for OpenInput {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            Err(ErrorKind::WouldBlock.into())
        }
    }

    #[test]
    fn reading_stops_at_the_end_of_the_first_value_wherever_the_input_is_cut() {
        for payload in [r#"{"a":1}"#, r#" {"a":"}\"]","b":["\\",{"c":"{ü"}]}"#, "{\n  \"a\": []\n}"] {
            for (before, after) in [("", ""), ("\u{feff}", "\r\n"), ("", r#"{"next":1}"#)] {
                let text = format!("{before}{payload}{after}");

                for chunk_bytes in 1..=text.len() {
                    let input = BufReader::with_capacity(chunk_bytes, text.as_bytes().chain(OpenInput));
                    assert_eq!(read_payload(input).unwrap(), payload, "{text:?} in chunks of {chunk_bytes}");
                }
            }
        }
    }

    #[test]
    fn an_incomplete_value_is_not_taken_for_a_payload() {
        for start in [r#"{"a":"}"#, r#"{"a":"\"}"#, r#"{"a":{}"#] {
            assert!(read_payload(BufReader::new(start.as_bytes().chain(OpenInput))).is_err(), "{start}");
        }
    }

    #[test]
    fn a_bracket_byte_within_a_utf16_character_does_not_end_the_value() {
        let payload = "{\"a\":\"\u{7d22}\u{227d}\"}";
        let bytes: Vec<u8> = payload.encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(read_payload(BufReader::with_capacity(1, bytes.as_slice())).unwrap(), payload);
    }
}
