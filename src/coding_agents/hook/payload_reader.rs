//! Reads a hook's payload, which is the first JSON value of its standard input.
//!
//! An agent may leave the input open, so reading stops at the end of that value.

use std::io::{BufRead, BufReader};

use serde::Deserialize;
use serde_json::value::RawValue;

use super::HookResult;
use crate::base::text_encoding::DecodingReader;

/// A larger payload is not published.
const PAYLOAD_BYTES_MAX: u64 = 128 << 20;

/// Returns the text of the first JSON value.
pub(super) fn read_payload(input: impl BufRead) -> HookResult<String> {
    let mut input = input.take(PAYLOAD_BYTES_MAX);
    let text = BufReader::new(DecodingReader::new(&mut input));
    let parsed = Box::<RawValue>::deserialize(&mut serde_json::Deserializer::from_reader(text));

    match parsed {
        Ok(payload) => Ok(Box::<str>::from(payload).into_string()),
        Err(_) if input.limit() == 0 => {
            Err(format!("the input is larger than {} MiB and was not published", PAYLOAD_BYTES_MAX >> 20).into())
        }
        Err(error) if error.is_io() => Err(format!("cannot read the input: {error}").into()),
        Err(error) => Err(format!("the input is not valid JSON: {error}").into()),
    }
}

#[cfg(test)]
mod tests {
    use std::io::{self, ErrorKind, Read};

    use super::*;

    /// An input that stays open, where a read would block.
    struct OpenInput;

    impl Read for OpenInput {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            Err(ErrorKind::WouldBlock.into())
        }
    }

    #[test]
    fn reading_stops_at_the_end_of_the_first_value_wherever_the_input_is_split() {
        for payload in [r#"{"a":1}"#, r#" {"a":"}\"]","b":["\\",{"c":"{ü"}]}"#, "{\n  \"a\": []\n}"] {
            for (before, after) in [("", ""), ("\u{feff}", "\r\n"), ("", r#"{"next":1}"#)] {
                let text = format!("{before}{payload}{after}");

                for chunk_bytes in 1..=text.len() {
                    let input = BufReader::with_capacity(chunk_bytes, text.as_bytes().chain(OpenInput));
                    assert_eq!(read_payload(input).unwrap(), payload.trim(), "{text:?} in chunks of {chunk_bytes}");
                }
            }
        }
    }

    #[test]
    fn half_a_surrogate_pair_is_kept_as_an_escape_but_invalid_bytes_are_refused() {
        assert_eq!(read_payload(&br#"{"a":"\ud83d"}"#[..]).unwrap(), r#"{"a":"\ud83d"}"#);
        for bytes in [&b"{\"a\":\"\xFC\"}"[..], b"\xFF\xFE\"\0\x3D\xD8\"\0"] {
            assert!(read_payload(bytes).unwrap_err().to_string().contains("not valid UTF-8"), "{bytes:?}");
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
        let bytes: Vec<u8> = format!("\u{feff}{payload}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(read_payload(BufReader::with_capacity(1, bytes.as_slice().chain(OpenInput))).unwrap(), payload);
    }
}
