//! A minimal HTTP/1.1 response parser: headers, and bodies delimited by length, chunks or close.

use memchr::{memchr, memmem};

use super::ProtocolError;

const HEAD_BYTES_MAX: usize = 64 << 10;
const SIZE_LINE_BYTES_MAX: usize = 256;

/// A response's status and headers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ResponseHead {
    pub(crate) status: u16,
    /// Headers, with lowercase names.
    pub(crate) headers: Vec<(String, String)>,
}

impl ResponseHead {
    fn parse(bytes: &[u8]) -> Result<Self, ProtocolError> {
        let text = std::str::from_utf8(bytes).map_err(|_| ProtocolError::new("the response headers are not UTF-8"))?;
        let mut lines = text.split("\r\n");
        let status = lines
            .next()
            .and_then(|line| line.strip_prefix("HTTP/1."))
            .and_then(|line| line.get(2..5))
            .and_then(|code| code.parse().ok())
            .ok_or_else(|| ProtocolError::new("the response is not HTTP"))?;
        let headers = lines
            .filter_map(|line| line.split_once(':'))
            .map(|(name, value)| (name.to_ascii_lowercase(), value.trim().to_owned()))
            .collect();
        Ok(Self { status, headers })
    }

    /// Returns a header's value. `name` must be lowercase.
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str())
    }

    /// Fails if a successful response is AWS WAF's challenge or an HTML page, so that the server never saw the request.
    /// `body` is the body's start. A proxy may label JSON or an empty body as HTML.
    pub(crate) fn check_not_intercepted(&self, body: &[u8]) -> Result<(), ProtocolError> {
        let is_html = |kind: &str| kind.get(..9).is_some_and(|kind| kind.eq_ignore_ascii_case("text/html"));
        let is_page = match body.trim_ascii_start().first() {
            None | Some(b'{') => false,
            Some(first) => *first == b'<' || self.header("content-type").is_some_and(is_html),
        };
        if is_page || self.header("x-amzn-waf-action").is_some() {
            return Err(ProtocolError::new("a firewall's challenge or an HTML page answered in place of the server"));
        }
        Ok(())
    }

    pub(crate) fn body_decoder(&self) -> Result<BodyDecoder, ProtocolError> {
        if self.header("transfer-encoding").is_some_and(|coding| coding.eq_ignore_ascii_case("chunked")) {
            return Ok(BodyDecoder::Chunked(ChunkedDecoder { line: Vec::new(), left: 0, place: ChunkPart::Size }));
        }
        match self.header("content-length") {
            Some(length) => length
                .parse()
                .map(BodyDecoder::Length)
                .map_err(|_| ProtocolError::new("the response has an invalid Content-Length")),
            None if self.status == 204 => Ok(BodyDecoder::Length(0)),
            None => Ok(BodyDecoder::UntilClose),
        }
    }
}

/// Buffers a response's headers until they are complete.
#[derive(Debug, Default)]
pub(crate) struct HeadReader(Vec<u8>);

impl HeadReader {
    /// Adds input. Once the headers are complete, returns them and the rest of `input`.
    pub(crate) fn feed<'a>(&mut self, input: &'a [u8]) -> Result<Option<(ResponseHead, &'a [u8])>, ProtocolError> {
        let known = self.0.len();
        self.0.extend_from_slice(input);
        let Some(end) = memmem::find(&self.0, b"\r\n\r\n") else {
            if self.0.len() > HEAD_BYTES_MAX {
                return Err(ProtocolError::too_large("the head of a response", HEAD_BYTES_MAX));
            }
            return Ok(None);
        };
        let head = ResponseHead::parse(self.0.get(..end).unwrap_or_default())?;
        self.0.clear();
        Ok(Some((head, input.get((end + 4).saturating_sub(known)..).unwrap_or_default())))
    }
}

/// The framing state of a response body.
#[derive(Debug)]
pub(crate) enum BodyDecoder {
    /// The number of bytes remaining.
    Length(u64),
    Chunked(ChunkedDecoder),
    UntilClose,
}

/// The state of a chunked body.
#[derive(Debug)]
pub(crate) struct ChunkedDecoder {
    /// An incomplete size or trailer line.
    line: Vec<u8>,
    /// Bytes remaining in the chunk, including its CRLF.
    left: u64,
    place: ChunkPart,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ChunkPart {
    Size,
    Data,
    Trailer,
    End,
}

impl BodyDecoder {
    /// Advances `input` and returns the next piece of content, which is empty if `input` has no more.
    pub(crate) fn next_content<'a>(&mut self, input: &mut &'a [u8]) -> Result<&'a [u8], ProtocolError> {
        match self {
            Self::Length(left) => {
                let (piece, rest) = input.split_at(min_of_remaining_and_available(*left, input.len()));
                *left -= piece.len() as u64;
                *input = rest;
                Ok(piece)
            }
            Self::UntilClose => Ok(std::mem::take(input)),
            Self::Chunked(chunked) => chunked.next_content(input),
        }
    }

    /// Returns whether a chunk or the trailer is partly received.
    pub(crate) fn is_mid_message(&self) -> bool {
        match self {
            Self::Chunked(chunked) => match chunked.place {
                ChunkPart::Size => !chunked.line.is_empty(),
                ChunkPart::Data | ChunkPart::Trailer => true,
                ChunkPart::End => false,
            },
            Self::Length(_) | Self::UntilClose => false,
        }
    }

    pub(crate) fn is_done(&self) -> bool {
        match self {
            Self::Length(left) => *left == 0,
            Self::Chunked(chunked) => chunked.place == ChunkPart::End,
            Self::UntilClose => false,
        }
    }
}

impl ChunkedDecoder {
    fn next_content<'a>(&mut self, input: &mut &'a [u8]) -> Result<&'a [u8], ProtocolError> {
        loop {
            match self.place {
                ChunkPart::End => return Ok(&[]),
                ChunkPart::Data => {
                    // The last two bytes of `left` are the chunk's CRLF.
                    let (taken, rest) = input.split_at(min_of_remaining_and_available(self.left, input.len()));
                    let content = min_of_remaining_and_available(self.left.saturating_sub(2), taken.len());
                    let (piece, end) = taken.split_at(content);
                    if !is_chunk_terminator(end, self.left - content as u64) {
                        return Err(ProtocolError::new("an HTTP chunk's size differs from its declared length"));
                    }

                    self.left -= taken.len() as u64;
                    if self.left == 0 {
                        self.place = ChunkPart::Size;
                    }
                    *input = rest;
                    if !piece.is_empty() || rest.is_empty() {
                        return Ok(piece);
                    }
                }
                ChunkPart::Size | ChunkPart::Trailer => {
                    let Some(end) = memchr(b'\n', input) else {
                        self.line.extend_from_slice(input);
                        *input = &[];
                        if self.line.len() > SIZE_LINE_BYTES_MAX {
                            return Err(ProtocolError::too_large("an HTTP chunk header", SIZE_LINE_BYTES_MAX));
                        }
                        return Ok(&[]);
                    };

                    let (line, rest) = input.split_at(end + 1);
                    *input = rest;
                    if self.line.is_empty() {
                        self.on_size_or_trailer_line(line)?;
                    } else {
                        let mut whole = std::mem::take(&mut self.line);
                        whole.extend_from_slice(line);
                        self.on_size_or_trailer_line(&whole)?;
                        whole.clear();
                        self.line = whole;
                    }
                }
            }
        }
    }

    fn on_size_or_trailer_line(&mut self, line: &[u8]) -> Result<(), ProtocolError> {
        let line =
            line.strip_suffix(b"\r\n").ok_or_else(|| ProtocolError::new("an HTTP chunk line does not end in CR LF"))?;
        if self.place == ChunkPart::Trailer {
            if line.is_empty() {
                self.place = ChunkPart::End;
            }
            return Ok(());
        }
        let digits = line.split(|&byte| byte == b';').next().unwrap_or_default();
        let size = std::str::from_utf8(digits)
            .ok()
            .filter(|digits| !digits.starts_with('+'))
            .and_then(|digits| u64::from_str_radix(digits, 16).ok())
            .filter(|&size| size < u64::MAX - 2)
            .ok_or_else(|| ProtocolError::new("an HTTP chunk size is invalid"))?;
        (self.place, self.left) = if size == 0 { (ChunkPart::Trailer, 0) } else { (ChunkPart::Data, size + 2) };
        Ok(())
    }
}

/// Returns whether `bytes` continue a chunk's CRLF, of which `left` bytes remain.
fn is_chunk_terminator(bytes: &[u8], left: u64) -> bool {
    bytes.is_empty()
        || (2 - min_of_remaining_and_available(left, 2)..)
            .zip(bytes)
            .all(|(place, byte)| b"\r\n".get(place) == Some(byte))
}

fn min_of_remaining_and_available(left: u64, have: usize) -> usize {
    usize::try_from(left).map_or(have, |left| left.min(have))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Decodes a response in pieces of `piece` bytes. Returns the content and whether it is complete.
    fn decode_body(response: &[u8], piece: usize) -> Result<(Vec<u8>, bool), ProtocolError> {
        let mut reader = HeadReader::default();
        let mut body = None;
        let mut all = Vec::new();
        for chunk in response.chunks(piece) {
            let mut rest = chunk;
            if body.is_none() {
                let Some((head, after)) = reader.feed(chunk)? else { continue };
                body = Some(head.body_decoder()?);
                rest = after;
            }
            let body = body.as_mut().unwrap();
            while !rest.is_empty() && !body.is_done() {
                all.extend_from_slice(body.next_content(&mut rest)?);
            }
        }
        Ok((all, body.is_some_and(|body| body.is_done())))
    }

    #[test]
    fn bodies_decode_at_any_split() {
        let cases: [(&[u8], &[u8], bool); 4] = [
            (b"HTTP/1.1 202 Accepted\r\nContent-Length: 5\r\n\r\nhello", b"hello", true),
            (
                b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\nA;x=y\r\n0123456789\r\n",
                b"abc0123456789",
                false,
            ),
            (b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n1\r\na\r\n0\r\nx: y\r\n\r\n", b"a", true),
            (b"HTTP/1.0 200 OK\r\n\r\nuntil the end", b"until the end", false),
        ];
        for (response, expected, done) in cases {
            for piece in 1..=response.len() {
                assert_eq!(decode_body(response, piece).unwrap(), (expected.to_vec(), done), "pieces of {piece}");
            }
        }
    }

    #[test]
    fn malformed_http_is_an_error() {
        for bad in ["+OK hello\r\n\r\n", "HTTP/1.1 two hundred\r\n\r\n"] {
            assert!(HeadReader::default().feed(bad.as_bytes()).is_err(), "{bad:?}");
        }
        assert!(HeadReader::default().feed(&[b'x'; HEAD_BYTES_MAX + 1]).is_err());
        for body in ["xyz\r\n", "+1\r\na\r\n", "1\na\r\n", "1\r\naa\r\n", "1\r\na\rx", "2\r\na\r\n0\r\n"] {
            let response = format!("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n{body}");
            for piece in 1..=response.len() {
                assert!(decode_body(response.as_bytes(), piece).is_err(), "{body:?}");
            }
        }
    }
}
