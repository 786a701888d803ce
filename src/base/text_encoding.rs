//! Decodes text files and secrets as editors and shells save them: with a byte order mark (BOM), with CRLF line
//! endings, with trailing blank lines, or as UTF-16 with a BOM (the default of Windows PowerShell).
//!
//! Invalid bytes are an error. So is a NUL character, because UTF-32, and UTF-16 without a BOM, would otherwise pass
//! as other text.
//!
//! Errors never quote the text, because it may be a secret.

use std::borrow::Cow;
use std::io::{self, BufRead, Cursor, ErrorKind, Read};

use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8};

/// Reads and [decodes](decode) a whole file. Fails if it is larger than `bytes_max`, without reading the rest.
pub fn read_and_decode(file: impl Read, bytes_max: u64) -> io::Result<String> {
    decode(&read_limited(file, bytes_max)?)
}

/// Reads a whole file. Fails if it is larger than `bytes_max`, without reading the rest.
pub fn read_limited(file: impl Read, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    file.take(bytes_max.saturating_add(1)).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > bytes_max {
        return Err(io::Error::new(ErrorKind::InvalidData, format!("the file is larger than {bytes_max} bytes")));
    }
    Ok(bytes)
}

/// Decodes UTF-8 or UTF-16. The result has LF line endings, no BOM and no trailing whitespace. Line numbers are
/// preserved.
pub fn decode(bytes: &[u8]) -> io::Result<String> {
    Ok(decode_verbatim(bytes)?.trim_end().replace("\r\n", "\n").replace('\r', "\n"))
}

/// Decodes UTF-8 or UTF-16. The text loses only its BOM.
pub fn decode_verbatim(bytes: &[u8]) -> io::Result<Cow<'_, str>> {
    let (encoding, bom_bytes) = Encoding::for_bom(bytes).unwrap_or((UTF_8, 0));
    let text = encoding.decode_without_bom_handling_and_without_replacement(&bytes[bom_bytes..]);
    text.filter(|text| !text.contains('\0')).ok_or_else(invalid_text_error)
}

/// Removes a BOM and surrounding whitespace from a single value, such as a token or a URL.
pub fn trim_bom_and_whitespace(value: &str) -> &str {
    value.trim_start_matches('\u{feff}').trim()
}

/// Applies [`decode_verbatim`] to a stream as it arrives. The text before an invalid byte is returned before the error.
///
/// `encoding_rs_io` has such a reader, but it replaces invalid UTF-16 without an error.
#[cfg_attr(not(feature = "client"), allow(dead_code, reason = "only client commands read streams"))]
pub(crate) struct DecodingReader<R> {
    source: R,
    decoder: Decoder,
    text: Cursor<String>,
    has_ended: bool,
    is_invalid: bool,
}

#[cfg_attr(not(feature = "client"), allow(dead_code, reason = "only client commands read streams"))]
impl<R: BufRead> DecodingReader<R> {
    pub(crate) fn new(source: R) -> Self {
        Self { source, decoder: UTF_8.new_decoder(), text: Cursor::default(), has_ended: false, is_invalid: false }
    }

    fn decode_next_chunk(&mut self) -> io::Result<()> {
        let bytes = self.source.fill_buf()?;
        self.has_ended = bytes.is_empty();
        let capacity = self.decoder.max_utf8_buffer_length_without_replacement(bytes.len());
        let mut text = String::with_capacity(capacity.ok_or(ErrorKind::OutOfMemory)?);
        let (result, count) = self.decoder.decode_to_string_without_replacement(bytes, &mut text, self.has_ended);
        self.source.consume(count);

        let nul = text.find('\0');
        self.is_invalid = nul.is_some() || result != DecoderResult::InputEmpty;
        text.truncate(nul.unwrap_or(text.len()));
        self.text = Cursor::new(text);
        Ok(())
    }
}

impl<R: BufRead> Read for DecodingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.text.fill_buf()?.is_empty() {
            if self.is_invalid {
                return Err(invalid_text_error());
            }
            if self.has_ended {
                break;
            }
            self.decode_next_chunk()?;
        }
        self.text.read(buffer)
    }
}

fn invalid_text_error() -> io::Error {
    let reason = "the text is not valid UTF-8, or UTF-16 with a byte order mark, or it has a NUL character";
    io::Error::new(ErrorKind::InvalidData, format!("{reason}; save the file as UTF-8 without NUL"))
}

#[cfg(test)]
mod tests {
    use std::io::BufReader;

    use super::*;

    /// Returns the text that a [`DecodingReader`] yields, and how it ends.
    fn decode_in_chunks(bytes: &[u8], chunk_bytes: usize) -> (String, io::Result<usize>) {
        let mut text = String::new();
        let result = DecodingReader::new(BufReader::with_capacity(chunk_bytes, bytes)).read_to_string(&mut text);
        (text, result)
    }

    #[test]
    fn every_encoding_and_line_ending_decodes_to_the_same_text() {
        for saved in ["\na\nü😀", "\r\na\r\nü😀\r\n \r\n", "\ra\rü😀\r"] {
            let marked = format!("\u{feff}{saved}");
            let little: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let big: Vec<u8> = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
            for bytes in [saved.as_bytes(), marked.as_bytes(), &little, &big] {
                assert_eq!(decode(bytes).unwrap(), "\na\nü😀", "{bytes:?}");
                assert_eq!(decode_verbatim(bytes).unwrap(), saved, "{bytes:?}");
                for chunk_bytes in 1..=bytes.len() {
                    let (text, result) = decode_in_chunks(bytes, chunk_bytes);
                    assert_eq!((&*text, result.unwrap()), (saved, saved.len()), "{bytes:?} by {chunk_bytes}");
                }
            }
        }
        assert_eq!(decode(b"").unwrap(), "");
        assert_eq!(trim_bom_and_whitespace("\u{feff} a b\r\n"), "a b");
    }

    #[test]
    fn undecodable_text_is_refused_with_the_accepted_encodings() {
        for (bytes, valid_start) in [
            (&b"a\n\xFCb"[..], "a\n"),
            (b"a\xC3", "a"),
            (b"\xEF\xBB", ""),
            (b"\xFF\xFEa\0b", "a"),
            (b"\xFF\xFE\x00\xD8a\0", ""),
            (b"a\0b\0", "a"),
            (b"\xFF\xFE\0\0a\0\0\0", ""),
        ] {
            let error = decode(bytes).unwrap_err().to_string();
            assert!(error.contains("not valid UTF-8, or UTF-16 with a byte order mark"), "{bytes:?}");
            for chunk_bytes in 1..=bytes.len() {
                let (text, result) = decode_in_chunks(bytes, chunk_bytes);
                assert_eq!((&*text, &result.unwrap_err().to_string()), (valid_start, &error), "{bytes:?}");
            }
        }
    }

    #[test]
    fn reading_stops_at_the_size_limit() {
        assert_eq!(read_and_decode(&b"abcd"[..], 4).unwrap(), "abcd");
        assert_eq!(read_and_decode(io::repeat(b'a'), 4).unwrap_err().to_string(), "the file is larger than 4 bytes");
    }
}
