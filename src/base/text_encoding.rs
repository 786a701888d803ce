//! Decodes text files and secrets as editors and shells save them: with a byte order mark (BOM), with CRLF line
//! endings, with trailing blank lines, or as UTF-16 (the default of Windows PowerShell).
//!
//! Errors never quote the text, because it may be a secret.

use std::io::{self, ErrorKind, Read};

/// The byte order mark of UTF-8.
pub(crate) const UTF8_BOM: &[u8] = b"\xEF\xBB\xBF";

/// The encoding of a text file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Encoding {
    Utf8,
    Utf16Le,
    Utf16Be,
    /// Recognized only so that an error can name it.
    Utf32,
}

impl Encoding {
    /// Detects the encoding from the first four bytes. Without a BOM, the zero bytes of an ASCII character reveal it.
    pub(crate) const fn detect(start: &[u8]) -> Self {
        match start {
            [0xFF, 0xFE, 0, 0, ..] | [0, 0, 0xFE, 0xFF, ..] | [1..=0x7F, 0, 0, 0, ..] | [0, 0, 0, 1..=0x7F, ..] => {
                Self::Utf32
            }
            [0xFF, 0xFE, ..] | [1..=0x7F, 0, ..] => Self::Utf16Le,
            [0xFE, 0xFF, ..] | [0, 1..=0x7F, ..] => Self::Utf16Be,
            _ => Self::Utf8,
        }
    }
}

/// Reads and [decodes](decode) a whole file. Fails if it is larger than `bytes_max`, without reading the rest.
pub(crate) fn read_and_decode(file: impl Read, bytes_max: u64) -> io::Result<String> {
    decode(&read_limited(file, bytes_max)?)
}

/// Reads a whole file. Fails if it is larger than `bytes_max`, without reading the rest.
pub(crate) fn read_limited(file: impl Read, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    file.take(bytes_max.saturating_add(1)).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > bytes_max {
        return Err(io::Error::new(ErrorKind::InvalidData, format!("the file is larger than {bytes_max} bytes")));
    }
    Ok(bytes)
}

/// Decodes UTF-8 or UTF-16. The result has LF line endings, no BOM and no trailing whitespace. Line numbers are
/// preserved.
pub(crate) fn decode(bytes: &[u8]) -> io::Result<String> {
    let text = match Encoding::detect(bytes) {
        Encoding::Utf8 => decode_utf8(bytes.strip_prefix(UTF8_BOM).unwrap_or(bytes))?,
        Encoding::Utf16Le => decode_utf16(bytes, u16::from_le_bytes)?,
        Encoding::Utf16Be => decode_utf16(bytes, u16::from_be_bytes)?,
        Encoding::Utf32 => return Err(invalid_encoding_error("the UTF-32 encoding is not supported")),
    };
    Ok(text.trim_start_matches('\u{feff}').trim_end().replace("\r\n", "\n").replace('\r', "\n"))
}

/// Removes a BOM and surrounding whitespace from a single value, such as a token or a URL.
pub(crate) fn trim_bom_and_whitespace(value: &str) -> &str {
    value.trim_start_matches('\u{feff}').trim()
}

fn decode_utf8(bytes: &[u8]) -> io::Result<String> {
    str::from_utf8(bytes).map(str::to_owned).map_err(|error| {
        let line = bytes.iter().take(error.valid_up_to()).filter(|byte| **byte == b'\n').count() + 1;
        invalid_encoding_error(&format!("line {line} is not valid UTF-8"))
    })
}

fn decode_utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> io::Result<String> {
    let (pairs, rest) = bytes.as_chunks();
    let text: Result<String, _> = char::decode_utf16(pairs.iter().copied().map(unit)).collect();
    match text {
        Ok(text) if rest.is_empty() => Ok(text),
        _ => Err(invalid_encoding_error("the text has a UTF-16 byte order mark but is not valid UTF-16")),
    }
}

fn invalid_encoding_error(reason: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, format!("{reason}; save the file as UTF-8"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_encoding_and_line_ending_decodes_to_the_same_text() {
        for saved in ["\na\nü😀", "\u{feff}\r\na\r\nü😀\r\n \r\n", "\ra\rü😀\r"] {
            let little: Vec<u8> = saved.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let big: Vec<u8> = saved.encode_utf16().flat_map(u16::to_be_bytes).collect();
            for bytes in [saved.as_bytes(), &little, &big] {
                assert_eq!(decode(bytes).unwrap(), "\na\nü😀", "{bytes:?}");
            }
        }
        assert_eq!(decode(b"").unwrap(), "");
        assert_eq!(trim_bom_and_whitespace("\u{feff} a b\r\n"), "a b");
    }

    #[test]
    fn undecodable_text_is_refused_with_its_encoding() {
        for (bytes, reason) in [
            (&b"a\n\xFC"[..], "line 2 is not valid UTF-8"),
            (b"\xFF\xFEa\0b", "UTF-16"),
            (b"\xFF\xFE\x00\xD8", "UTF-16"),
            (b"\xFF\xFE\0\0a\0\0\0", "UTF-32"),
        ] {
            assert!(decode(bytes).unwrap_err().to_string().contains(reason), "{bytes:?}");
        }
    }

    #[test]
    fn reading_stops_at_the_size_limit() {
        assert_eq!(read_and_decode(&b"abcd"[..], 4).unwrap(), "abcd");
        assert_eq!(read_and_decode(io::repeat(b'a'), 4).unwrap_err().to_string(), "the file is larger than 4 bytes");
    }
}
