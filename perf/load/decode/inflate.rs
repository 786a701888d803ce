//! Decompresses what a server sends: a gzip response body, or WebSocket messages with permessage-deflate.

use crc32fast::Hasher;
use flate2::{Decompress, FlushDecompress, Status};

use super::{MESSAGE_BYTES_MAX, ProtocolError};

/// Bytes inflated per call into the library.
const STEP_BYTES: usize = 4096;
/// The start of a gzip header without optional fields, and the length of such a header.
const GZIP_MAGIC: [u8; 4] = [0x1f, 0x8b, 8, 0];
const GZIP_HEADER_BYTES: usize = 10;
/// The end of a sync flush, which the sender removes from each message (RFC 7692 §7.2.1).
const FLUSH_MARKER: [u8; 4] = [0, 0, 0xff, 0xff];

/// Receives inflated bytes.
type Sink<'a> = &'a mut dyn FnMut(&[u8]) -> Result<(), ProtocolError>;

/// Inflates `input` and advances it. Returns true if the deflate stream has ended.
fn inflate(state: &mut Decompress, input: &mut &[u8], sink: Sink<'_>) -> Result<bool, ProtocolError> {
    let mut buffer = [0; STEP_BYTES];
    loop {
        let taken = state.total_in();
        let made = state.total_out();
        let status = state.decompress(input, &mut buffer, FlushDecompress::None);
        let status =
            status.map_err(|error| ProtocolError::new(format!("received corrupt compressed data: {error}")))?;
        let taken = (state.total_in() - taken) as usize;
        let made = (state.total_out() - made) as usize;
        *input = &input[taken..];
        sink(&buffer[..made])?;
        if status == Status::StreamEnd || (made < STEP_BYTES && (input.is_empty() || taken + made == 0)) {
            return Ok(status == Status::StreamEnd);
        }
    }
}

/// A response body that is one gzip member.
#[derive(Debug)]
pub(super) struct GzipBody {
    state: Decompress,
    checksum: Hasher,
    header_bytes: usize,
    /// The bytes after the deflate stream, once it has ended.
    trailer: Option<Vec<u8>>,
}

impl GzipBody {
    pub(super) fn new() -> Self {
        Self { state: Decompress::new(false), checksum: Hasher::new(), header_bytes: 0, trailer: None }
    }

    /// Inflates the next bytes of the body.
    pub(super) fn feed(&mut self, mut input: &[u8], sink: Sink<'_>) -> Result<(), ProtocolError> {
        while self.header_bytes < GZIP_HEADER_BYTES {
            let Some(byte) = input.split_off_first() else { return Ok(()) };
            if GZIP_MAGIC.get(self.header_bytes).is_some_and(|expected| expected != byte) {
                return Err(ProtocolError::new("the response does not start with a plain gzip header"));
            }
            self.header_bytes += 1;
        }
        if self.trailer.is_none() && !input.is_empty() {
            let has_ended = inflate(&mut self.state, &mut input, &mut |text| {
                self.checksum.update(text);
                sink(text)
            })?;
            self.trailer = has_ended.then(Vec::new);
        }
        if let Some(trailer) = &mut self.trailer {
            trailer.extend_from_slice(input);
            let expected = [self.checksum.clone().finalize(), self.state.total_out() as u32].map(u32::to_le_bytes);
            if !expected.as_flattened().starts_with(trailer) {
                return Err(ProtocolError::new("the gzip trailer does not match the stream"));
            }
        }
        Ok(())
    }
}

/// The compressed messages of one WebSocket.
#[derive(Debug)]
pub(super) struct MessageInflater {
    state: Decompress,
    /// Whether a message may refer to earlier ones.
    keeps_history: bool,
    message: Vec<u8>,
}

impl MessageInflater {
    /// Returns an inflater if the `Sec-WebSocket-Extensions` response header accepts permessage-deflate.
    pub(super) fn from_extensions_header(extensions: &str) -> Option<Self> {
        let mut parameters = extensions.split(';').map(str::trim);
        (parameters.next()? == "permessage-deflate").then(|| Self {
            state: Decompress::new(false),
            keeps_history: parameters.all(|parameter| parameter != "server_no_context_takeover"),
            message: Vec::new(),
        })
    }

    pub(super) fn inflate(&mut self, mut payload: &[u8]) -> Result<&[u8], ProtocolError> {
        let Self { state, keeps_history, message } = self;
        message.clear();
        let mut append = |text: &[u8]| {
            message.extend_from_slice(text);
            if message.len() > MESSAGE_BYTES_MAX {
                Err(ProtocolError::too_large("a WebSocket message", MESSAGE_BYTES_MAX))
            } else {
                Ok(())
            }
        };
        let has_ended =
            inflate(state, &mut payload, &mut append)? || inflate(state, &mut &FLUSH_MARKER[..], &mut append)?;
        if has_ended || !*keeps_history {
            state.reset(false);
        }
        Ok(message)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use flate2::Compression;
    use flate2::write::{DeflateEncoder, GzEncoder};

    use super::*;

    fn gunzip(body: &[u8], piece: usize) -> Result<Vec<u8>, ProtocolError> {
        let mut gzip = GzipBody::new();
        let mut text = Vec::new();
        let mut append = |bytes: &[u8]| {
            text.extend_from_slice(bytes);
            Ok(())
        };
        body.chunks(piece).try_for_each(|bytes| gzip.feed(bytes, &mut append))?;
        Ok(text)
    }

    #[test]
    fn gzip_is_decoded_up_to_each_flush_and_its_trailer_is_checked() {
        let text = "data: event\n\n".repeat(1000).into_bytes();
        let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
        encoder.write_all(&text).and_then(|()| encoder.flush()).unwrap();
        let flushed = encoder.get_ref().clone();
        let mut whole = encoder.finish().unwrap();
        for piece in 1..=whole.len() {
            assert_eq!(
                (gunzip(&flushed, piece).unwrap(), gunzip(&whole, piece).unwrap()),
                (text.clone(), text.clone())
            );
        }
        let checksum = whole.len() - 8;
        whole[checksum] ^= 1;
        assert!(gunzip(&whole, 7).is_err() && gunzip(&text, 7).is_err());
    }

    #[test]
    fn messages_may_refer_to_earlier_ones_only_if_that_was_negotiated() {
        let text = b"a message that is sent twice";
        let mut encoder = DeflateEncoder::new(Vec::new(), Compression::default());
        let [first, second] = [(); 2].map(|()| {
            encoder.write_all(text).and_then(|()| encoder.flush()).unwrap();
            std::mem::take(encoder.get_mut()).strip_suffix(&FLUSH_MARKER).unwrap().to_vec()
        });
        for (header, is_allowed) in [("client_no_context_takeover", true), ("server_no_context_takeover", false)] {
            let mut inflater =
                MessageInflater::from_extensions_header(&format!("permessage-deflate; {header}")).unwrap();
            assert_eq!(inflater.inflate(&first).unwrap(), text);
            assert_eq!(inflater.inflate(&second) == Ok(&text[..]), is_allowed, "{header}");
        }
    }
}
