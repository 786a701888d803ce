//! Compresses framed output: chunks of an HTTP body into gzip (RFC 1952), and WebSocket frames into permessage-deflate
//! (RFC 7692).
//!
//! The input is the bytes that an uncompressed connection would receive. It is encoded one *piece* at a time. A piece
//! ends with a sync flush, so it ends on a byte boundary and the client can decode it at once. An SSE message that is
//! longer than [`PIECE_BYTES_MAX`] spans several pieces. A WebSocket piece consists of whole messages, and the caller
//! encodes longer ones itself ([`Coding::oversized_websocket_frame_len`]).

pub(crate) mod negotiation;

use flate2::{Compress, Compression, FlushCompress};

use crate::wire::http1::StreamFraming;
use crate::wire::http1::chunk::{CHUNK_END, chunk_len};
use crate::wire::websocket::frame::{self, frame_len};

/// The maximum input bytes of one piece. A piece may exceed this by a chunk's line ending.
pub(crate) const PIECE_BYTES_MAX: usize = 32 << 10;
/// A WebSocket frame that is shorter than this is sent uncompressed.
const FRAME_BYTES_MIN: usize = 48;
/// The first piece of a long message has at least this many bytes, so that it includes the message's header.
const FIRST_PIECE_BYTES_MIN: usize = 64;
/// A gzip header without a name or a time.
const GZIP_HEADER: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff];
/// An empty deflate block that is marked as the last one.
const LAST_BLOCK: [u8; 2] = [3, 0];
/// The header of a stored block that is not the last one, padded to a byte.
const STORED_BLOCK: u8 = 0;
/// The bytes that end a sync flush. A WebSocket message omits them.
pub(crate) const SYNC_TAIL: [u8; 4] = [0, 0, 0xff, 0xff];

/// How a connection's output is framed and compressed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Coding {
    /// One gzip member. The uncompressed bytes are framed as `input`, and the compressed bytes as `output`.
    Gzip { input: StreamFraming, output: StreamFraming },
    /// permessage-deflate. With `takeover`, a message may refer to earlier messages.
    WebSocket { takeover: bool },
}

/// The effect of an encoded piece on the client's decoder.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct PieceSummary {
    /// The input bytes that remain of a message that the piece did not finish.
    pub(crate) message_left: u32,
    /// The length of the gzip content, without framing.
    pub(crate) content_bytes: u32,
    /// The CRC-32 after the gzip content.
    pub(crate) crc: u32,
    /// Whether the piece adds text to the decoder's window. Uncompressed WebSocket frames do not.
    pub(crate) enters_window: bool,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct PieceInput<'a> {
    pub(crate) coding: Coding,
    /// A prefix of the unsent bytes, of the length that [`Coding::next_compression_piece_len`] returned.
    pub(crate) bytes: &'a [u8],
    /// The bytes that remain of a message that an earlier piece began.
    pub(crate) message_left: u32,
}

/// Returns a raw deflate compressor with a 32 KiB window.
pub(crate) fn new_compressor() -> Compress {
    Compress::new(Compression::new(6), false)
}

impl Coding {
    /// Returns the length of the next piece of `bytes`, which end with a whole message. The piece is at most `wanted`
    /// bytes long if it can end there.
    pub(crate) fn next_compression_piece_len(self, bytes: &[u8], message_left: u32, wanted: usize) -> usize {
        let wanted = wanted.clamp(1, PIECE_BYTES_MAX);
        // A piece never ends inside a chunk's line ending.
        let part_of = |message: usize, wanted: usize| if message > wanted + CHUNK_END.len() { wanted } else { message };
        if matches!(self, Self::Gzip { input: StreamFraming::UntilClose, .. }) {
            return bytes.len().min(wanted);
        }
        if message_left > 0 {
            return part_of(message_left as usize, wanted).min(bytes.len());
        }
        let mut end = self.framed_message_len(bytes);
        if end > PIECE_BYTES_MAX {
            return part_of(end, wanted.max(FIRST_PIECE_BYTES_MIN)).min(bytes.len());
        }
        while let Some(rest) = bytes.get(end..).filter(|rest| !rest.is_empty())
            && let longer = end + self.framed_message_len(rest)
            && longer <= wanted
        {
            end = longer;
        }
        end.min(bytes.len())
    }

    /// Returns the length of the WebSocket frame that `bytes` begin with, if it is too long for a piece.
    pub(crate) fn oversized_websocket_frame_len(self, bytes: &[u8]) -> Option<usize> {
        match self {
            Self::Gzip { .. } => None,
            Self::WebSocket { .. } => frame_len(bytes).filter(|len| *len > PIECE_BYTES_MAX),
        }
    }

    /// Returns whether `bytes` are exactly the SSE message `content`.
    pub(crate) fn equals_sse_message(self, bytes: &[u8], content: &[u8]) -> bool {
        match self {
            Self::Gzip { input: StreamFraming::UntilClose, .. } => bytes == content,
            Self::Gzip { input: StreamFraming::Chunked, .. } => {
                bytes.get(self.framing_header_len(bytes)..).and_then(|rest| rest.strip_suffix(CHUNK_END))
                    == Some(content)
            }
            Self::WebSocket { .. } => false,
        }
    }

    /// Returns the length of the message that `bytes` begin with, including its framing.
    fn framed_message_len(self, bytes: &[u8]) -> usize {
        let len = match self {
            Self::Gzip { input: StreamFraming::Chunked, .. } => chunk_len(bytes),
            Self::Gzip { input: StreamFraming::UntilClose, .. } => None,
            Self::WebSocket { .. } => frame_len(bytes),
        };
        len.unwrap_or(bytes.len())
    }

    /// Returns the length of the framing before the content of the message that `bytes` begin with.
    fn framing_header_len(self, bytes: &[u8]) -> usize {
        match self {
            Self::Gzip { input: StreamFraming::Chunked, .. } => memchr::memchr(b'\n', bytes).map_or(0, |at| at + 1),
            Self::Gzip { input: StreamFraming::UntilClose, .. } => 0,
            Self::WebSocket { .. } => frame::head_len(bytes),
        }
    }
}

/// The part of one message that a piece contains.
struct MessagePart<'a> {
    framed: &'a [u8],
    content: &'a [u8],
}

impl<'a> PieceInput<'a> {
    /// Calls `visit` for each message, or part of one. Returns the bytes that remain of the last message.
    fn for_each_message(self, mut visit: impl FnMut(MessagePart<'a>)) -> u32 {
        let is_chunked = matches!(self.coding, Coding::Gzip { input: StreamFraming::Chunked, .. });
        let mut rest = self.bytes;
        let mut left = self.message_left as usize;
        while !rest.is_empty() {
            let is_first = left == 0;
            if is_first {
                left = self.coding.framed_message_len(rest);
            }
            let (framed, after) = rest.split_at(left.min(rest.len()));
            rest = after;
            left -= framed.len();
            let start = if is_first { self.coding.framing_header_len(framed) } else { 0 };
            let end = framed.len().saturating_sub(if is_chunked && left == 0 { CHUNK_END.len() } else { 0 });
            let content = framed.get(start..end).unwrap_or_default();
            visit(MessagePart { framed, content });
        }
        left as u32
    }
}

/// A piece encoder with reusable buffers.
#[derive(Debug, Default)]
pub(crate) struct PieceEncoder {
    content: Vec<u8>,
    deflated: Vec<u8>,
}

impl PieceEncoder {
    /// Appends an encoded piece to `out`. The piece may refer to whatever `compressor` has seen since its last reset.
    /// Without a compressor, the content is stored uncompressed. The summary's CRC continues from `crc`.
    pub(crate) fn encode(
        &mut self,
        input: PieceInput<'_>,
        mut compressor: Option<&mut Compress>,
        crc: u32,
        out: &mut Vec<u8>,
    ) -> PieceSummary {
        let Self { content, deflated } = self;
        match input.coding {
            Coding::Gzip { output, .. } => {
                content.clear();
                let message_left = input.for_each_message(|part| content.extend_from_slice(part.content));
                deflate(compressor, content, deflated);
                output.encode(out, deflated);

                let mut hasher = crc32fast::Hasher::new_with_initial(crc);
                hasher.update(content);
                let content_bytes = content.len() as u32;
                PieceSummary { message_left, content_bytes, crc: hasher.finalize(), enters_window: true }
            }
            Coding::WebSocket { takeover } => {
                let mut enters_window = false;
                let message_left = input.for_each_message(|part| {
                    let is_eligible =
                        part.framed.len() >= FRAME_BYTES_MIN && frame::starts_with_text_frame(part.framed);
                    let compressor = match compressor.as_deref_mut() {
                        Some(compressor) if is_eligible => compressor,
                        _ => return out.extend_from_slice(part.framed),
                    };

                    if enters_window && !takeover {
                        compressor.reset();
                    }
                    deflate(Some(compressor), part.content, deflated);
                    frame::encode_deflated_frame(out, deflated.strip_suffix(&SYNC_TAIL).unwrap_or(deflated));
                    enters_window = true;
                });
                PieceSummary { message_left, enters_window, ..PieceSummary::default() }
            }
        }
    }
}

/// Replaces `out` with `content` as deflate blocks that end with a sync flush.
pub(crate) fn deflate(compressor: Option<&mut Compress>, mut content: &[u8], out: &mut Vec<u8>) {
    out.clear();
    let Some(compressor) = compressor else { return append_uncompressed_blocks(content, out) };
    loop {
        out.reserve(content.len() + content.len() / 8 + 64);
        let before = compressor.total_in();
        let result = compressor.compress_vec(content, out, FlushCompress::Sync);
        assert!(result.is_ok(), "a deflate stream that is never finished accepts any input");
        content = &content[(compressor.total_in() - before) as usize..];
        // Spare capacity shows that the flush is complete.
        if content.is_empty() && out.len() < out.capacity() {
            return;
        }
    }
}

/// Appends `content` as stored deflate blocks, and then the empty block of a sync flush. Go's inflater, which Caddy and
/// Traefik use, holds back its output until it reads that block.
fn append_uncompressed_blocks(content: &[u8], out: &mut Vec<u8>) {
    for block in content.chunks(usize::from(u16::MAX)) {
        let len = block.len() as u16;
        out.push(STORED_BLOCK);
        out.extend_from_slice(&len.to_le_bytes());
        out.extend_from_slice(&(!len).to_le_bytes());
        out.extend_from_slice(block);
    }
    out.push(STORED_BLOCK);
    out.extend_from_slice(&SYNC_TAIL);
}

/// The CRC-32 and length of a gzip member whose pieces come from shared streams.
///
/// Following consecutive pieces of one stream needs no pass over their content. CRCs are linear, so the difference
/// between the member's CRC and the stream's CRC can be carried over all those pieces at once, when they end.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct GzipChecksum {
    /// The member's CRC xor the stream's CRC, before the pieces that are being followed.
    difference: u32,
    /// The stream's CRC after those pieces.
    stream_crc: u32,
    /// The content length of those pieces.
    stream_bytes: u64,
    /// The member's content length modulo 2^32.
    total_bytes: u32,
}

impl GzipChecksum {
    /// Appends the start of a gzip member to `out`, with `first` as its first content.
    pub(crate) fn write_gzip_header(framing: StreamFraming, first: &[u8], out: &mut Vec<u8>) -> Self {
        let mut start = GZIP_HEADER.to_vec();
        append_uncompressed_blocks(first, &mut start);
        framing.encode(out, &start);
        Self { difference: crc32fast::hash(first), total_bytes: first.len() as u32, ..Self::default() }
    }

    /// Adds a piece whose CRC continued from `crc_before`.
    pub(crate) fn add_piece(&mut self, crc_before: u32, piece: PieceSummary) {
        if piece.content_bytes == 0 {
            return;
        }
        if self.stream_bytes == 0 || self.stream_crc != crc_before {
            self.difference = self.crc() ^ crc_before;
            self.stream_bytes = 0;
        }
        self.stream_crc = piece.crc;
        self.stream_bytes += u64::from(piece.content_bytes);
        self.total_bytes = self.total_bytes.wrapping_add(piece.content_bytes);
    }

    /// Appends the end of the gzip member and of the HTTP body to `out`.
    pub(crate) fn finish(self, framing: StreamFraming, out: &mut Vec<u8>) {
        framing.encode(out, &[&LAST_BLOCK[..], &self.crc().to_le_bytes(), &self.total_bytes.to_le_bytes()].concat());
        out.extend_from_slice(framing.terminator());
    }

    fn crc(self) -> u32 {
        if self.stream_bytes == 0 {
            return self.difference;
        }
        let mut hasher = crc32fast::Hasher::new_with_initial(self.difference);
        hasher.combine(&crc32fast::Hasher::new_with_initial_len(self.stream_crc, self.stream_bytes));
        hasher.finalize()
    }
}
