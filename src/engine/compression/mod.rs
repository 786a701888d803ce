//! Compresses write queues when they are flushed, once for all consumers that receive the same bytes.
//!
//! Write queues hold uncompressed bytes, so protocols, queue limits and marks are unaware of compression. As with TLS,
//! bytes leave the queue when they are encoded, and count as handed to the consumer from then on.
//!
//! The members of a protocol's group of consumers share one deflate stream (`compression/shared_stream.rs`). The first member
//! to be flushed compresses the new bytes and adds the piece to the stream's log. The other members copy the piece.
//!
//! A consumer is *in step* if it has received every piece since the stream's last reset, and nothing else has entered
//! its decoder's window. Other consumers, and private bytes such as replays, get pieces without history. Those pieces
//! are cached by content, so they too are usually compressed once. A WebSocket message that is longer than a piece
//! bypasses the shared stream (`compression/long_messages.rs`).
//!
//! Invariant: a consumer gets a logged piece only in place of the very bytes, in the same delivery block, that the
//! piece was made from. Marks serve only to find the piece. The one exception is a logged heartbeat, which a consumer
//! may get before its own heartbeat is due.
//!
//! The device relay's WebSockets are never compressed, because they carry secrets.

mod long_messages;
mod shared_stream;
mod standalone_pieces;
#[cfg(test)]
mod tests;

use self::long_messages::{FrameTicket, LongFrames};
use self::shared_stream::{SharedCompressedPiece, SharedStream, SharedStreams, StreamKey};
use self::standalone_pieces::StandalonePieces;
use crate::base::time::Now;
use crate::engine::delivery_blocks::DeliveryBlocks;
use crate::engine::write_queue::{FrontOrigin, WriteQueue};
use crate::limits::Limits;
use crate::wire::deflate::{Coding, GzipChecksum, PIECE_BYTES_MAX, PieceEncoder, PieceInput, PieceSummary};
use crate::wire::websocket::frame;

/// One write takes no further piece once it has this many encoded bytes. With the last piece, it still fits in one
/// TLS write. The limit also keeps the members of a stream close enough together for its log.
const WRITE_BYTES: usize = 20 << 10;
/// One write compresses no further piece once it has added this many input bytes to a shared stream.
const WRITE_WORK_BYTES: usize = 64 << 10;
/// The input bytes that one flush may compress without history (about a millisecond of work), counted separately for
/// live events and for replays. Beyond the limit, live events are sent uncompressed and replays wait for the next
/// flush.
const FLUSH_WORK_BYTES: usize = 64 << 10;
/// The fixed cost of compressing a piece, as input bytes.
const PIECE_WORK_BYTES: usize = 512;
/// A piece without history that is shorter than this is not compressed. Short WebSocket replies therefore leave a
/// consumer in step.
const STANDALONE_BYTES_MIN: usize = 200;
/// The queue sizes that suggest a page of a replay, whose private bytes may wait for the compressor. A smaller queue
/// probably holds live events. A larger one belongs to a consumer that is behind, and waiting would cause backpressure.
const PAGE_BYTES: std::ops::Range<usize> = 2 << 10..256 << 10;
/// Queued after the last content of a gzip body, where the trailer will be sent.
pub(super) const END_MARKER: &[u8] = b"\0";

#[derive(Debug)]
pub(super) struct CompressionState {
    coding: Coding,
    stage: BodyStage,
    /// The queued bytes that remain of a partly encoded message.
    message_left: u32,
    /// The compressed frame of the long WebSocket message that the queue begins with.
    long_frame: Option<FrameTicket>,
    stream: Option<StreamKey>,
    /// The serial number of the stream's piece that the decoder's window ends with, or 0 when out of step.
    last_piece: u64,
    checksum: GzipChecksum,
    /// Encoded bytes that the socket has not taken. A TLS session keeps them instead, as ciphertext.
    unsent: Box<[u8]>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BodyStage {
    Open,
    /// The queue ends with [`END_MARKER`].
    Ending,
    /// The gzip trailer has been encoded.
    Finished,
}

impl CompressionState {
    /// Creates the state of a connection. For gzip, `checksum` covers the content that was sent with the headers.
    pub(super) fn new(coding: Coding, checksum: GzipChecksum) -> Box<Self> {
        let stage = BodyStage::Open;
        let unsent = Box::default();
        Box::new(Self {
            coding,
            stage,
            message_left: 0,
            long_frame: None,
            stream: None,
            last_piece: 0,
            checksum,
            unsent,
        })
    }

    /// Records that [`END_MARKER`] has been queued. Nothing more may be queued until the body is finished.
    pub(super) const fn on_end_marker_queued(&mut self) {
        self.stage = BodyStage::Ending;
    }

    /// Returns whether the whole gzip body has been encoded.
    pub(super) fn is_finished(&self) -> bool {
        self.stage == BodyStage::Finished
    }

    pub(super) fn unsent_output(&self) -> &[u8] {
        &self.unsent
    }

    pub(super) fn set_unsent_output(&mut self, bytes: Box<[u8]>) {
        self.unsent = bytes;
    }

    fn record_encoded_piece(&mut self, crc_before: u32, summary: PieceSummary) {
        self.message_left = summary.message_left;
        self.checksum.add_piece(crc_before, summary);
        if summary.enters_window {
            self.last_piece = 0;
        }
    }

    fn append_shared_stream_piece(&mut self, serial: u64, piece: &SharedCompressedPiece, out: &mut Vec<u8>) {
        out.extend_from_slice(&piece.encoded);
        self.record_encoded_piece(piece.crc_before, piece.summary);
        self.last_piece = serial;
    }
}

/// The connection whose queue is being encoded.
#[derive(Debug)]
pub(super) struct EncodeJob<'a> {
    pub(super) state: &'a mut CompressionState,
    pub(super) queue: &'a mut WriteQueue,
    /// The heartbeat of an SSE stream, or nothing.
    pub(super) heartbeat: &'a [u8],
    pub(super) now: Now,
}

#[derive(Debug, Default)]
pub(super) struct Compressors {
    streams: SharedStreams,
    standalone: StandalonePieces,
    long_frames: LongFrames,
    encoder: PieceEncoder,
    /// The input bytes that this flush has compressed without history, for live events and for replays.
    live_work: usize,
    replay_work: usize,
}

/// The first unsent bytes of a queue, if they are in a delivery block.
struct QueueFront<'a> {
    bytes: &'a [u8],
    origin: FrontOrigin,
    heartbeat: &'a [u8],
    now: Now,
}

/// The result of looking for the queue's next bytes in a shared stream.
enum SharedStep {
    /// A logged piece was appended in place of this many queued bytes.
    Encoded(usize),
    /// The consumer needs a piece without history, of at most this many bytes.
    Standalone(usize),
    /// The bytes are not part of the stream.
    Private,
}

impl Compressors {
    pub(super) fn new(settings: &Limits) -> Self {
        let streams = SharedStreams::new(settings.compressors_max);
        Self { streams, long_frames: LongFrames::new(settings.long_frames_bytes_max), ..Self::default() }
    }

    /// Renews the limits on the work of one flush.
    pub(super) const fn begin_flush(&mut self) {
        self.live_work = 0;
        self.replay_work = 0;
    }

    /// Returns whether this flush may compress more of a replay.
    pub(super) const fn can_compress_replay(&self) -> bool {
        self.replay_work < FLUSH_WORK_BYTES
    }

    /// Returns the number of shared streams that have a compressor.
    pub(super) fn active_compressor_count(&self) -> usize {
        self.streams.compressor_count()
    }

    /// Adds a connection to the stream `key`. Creates the stream and sets `key` if there is none. Does nothing for a
    /// WebSocket without context takeover.
    pub(super) fn join_shared_stream(&mut self, key: &mut Option<StreamKey>, state: &mut CompressionState) {
        if state.coding != (Coding::WebSocket { takeover: false }) && (key.is_none() || state.stream != *key) {
            self.leave_shared_stream(state);
            state.stream = Some(self.streams.join(key));
        }
    }

    /// Removes a connection from its stream, if it has one. Call this after its queue has been truncated.
    pub(super) fn leave_shared_stream(&mut self, state: &mut CompressionState) {
        // A truncation keeps only a message that is partly sent.
        if state.message_left == 0 {
            state.long_frame = None;
        }
        state.last_piece = 0;
        if let Some(key) = state.stream.take() {
            self.streams.leave(key);
        }
    }

    /// Records the offset at which the bytes pushed to a stream's members end.
    pub(super) fn set_stream_end_offset(&mut self, key: StreamKey, end: u64) {
        if let Some(stream) = self.streams.get_mut(key) {
            stream.set_end_offset(end);
        }
    }

    /// Moves the start of a queue into `out` in encoded form, for one write. Appends nothing if the queue must wait for
    /// the next flush. Returns the work that was spent on a shared stream, as input bytes.
    pub(super) fn encode_queue_front(
        &mut self,
        mut job: EncodeJob<'_>,
        blocks: &mut DeliveryBlocks,
        out: &mut Vec<u8>,
    ) -> usize {
        let mut work = 0;
        while !job.queue.is_empty() && out.len() < WRITE_BYTES && work < WRITE_WORK_BYTES {
            let Some(used) = self.encode_piece(&mut job, blocks, &mut work, out) else { break };
            job.queue.discard_sent_bytes(blocks, used);
        }
        work
    }

    /// Appends one piece to `out`. Returns the queued bytes that it replaces, or `None` if the queue must wait.
    fn encode_piece(
        &mut self,
        job: &mut EncodeJob<'_>,
        blocks: &DeliveryBlocks,
        work: &mut usize,
        out: &mut Vec<u8>,
    ) -> Option<usize> {
        let mut bytes = job.queue.first_unsent_slice(blocks);
        if job.queue.unsent_head_bytes() > 0 {
            let len = bytes.len().min(job.queue.unsent_head_bytes()).min(PIECE_BYTES_MAX);
            out.extend_from_slice(&bytes[..len]);
            return Some(len);
        }

        if job.state.stage == BodyStage::Ending
            && let Coding::Gzip { output, .. } = job.state.coding
        {
            bytes = &bytes[..bytes.len().min(job.queue.bytes() - END_MARKER.len())];
            if bytes.is_empty() {
                job.state.checksum.finish(output, out);
                job.state.stage = BodyStage::Finished;
                return Some(END_MARKER.len());
            }
        }

        if job.state.message_left > 0 && matches!(job.state.coding, Coding::WebSocket { .. }) {
            let left = job.state.message_left as usize;
            return Some(self.append_long_message_part(job.state, bytes, left, out));
        }
        if let Some(len) = job.state.coding.oversized_websocket_frame_len(bytes) {
            let origin = job.queue.front_position_in_block(blocks);
            let stream = job.state.stream.and_then(|key| self.streams.get_mut(key));
            let is_shared =
                stream.zip(origin).is_some_and(|(stream, at)| stream.offset_of_queued_bytes(at.mark, len).is_some());
            let message = bytes.get(..len).filter(|message| frame::starts_with_text_frame(message));
            let is_ready =
                message.is_none_or(|message| self.compress_long_message(job.state, message, origin, is_shared, work));
            return is_ready.then(|| self.append_long_message_part(job.state, bytes, len, out));
        }

        let step = match (job.state.stream, job.queue.front_position_in_block(blocks)) {
            (Some(key), Some(origin)) => {
                let front = QueueFront { bytes, origin, heartbeat: job.heartbeat, now: job.now };
                self.encode_shared_stream_piece(key, job.state, front, work, out)
            }
            _ => SharedStep::Private,
        };
        match step {
            SharedStep::Encoded(used) => Some(used),
            SharedStep::Standalone(wanted) => self.encode_piece_without_history(job.state, bytes, wanted, false, out),
            SharedStep::Private => {
                let may_wait = job.state.stage == BodyStage::Ending || PAGE_BYTES.contains(&job.queue.bytes());
                self.encode_piece_without_history(job.state, bytes, PIECE_BYTES_MAX, may_wait, out)
            }
        }
    }

    /// Continues compressing a long WebSocket message. Returns whether it can be sent now, compressed or not. A live
    /// event counts as work on a shared stream, and any other message as part of a replay.
    fn compress_long_message(
        &mut self,
        state: &mut CompressionState,
        message: &[u8],
        origin: Option<FrontOrigin>,
        is_shared: bool,
        work: &mut usize,
    ) -> bool {
        if state.long_frame.is_none() {
            state.long_frame =
                self.long_frames.try_acquire_frame_ticket(origin.map(|at| (at.block_age, at.start)), message.len());
        }
        let ticket = state.long_frame.as_ref();
        let Some((long, is_live)) = ticket.and_then(|ticket| self.long_frames.get_mut(ticket, is_shared)) else {
            return true;
        };
        let (work, work_max) =
            if is_live { (work, WRITE_WORK_BYTES) } else { (&mut self.replay_work, FLUSH_WORK_BYTES) };
        while long.is_pending() && *work < work_max {
            *work += long.compress_next_piece(message, &mut self.standalone) + PIECE_WORK_BYTES;
        }
        !long.is_pending()
    }

    /// Appends the next part of a long WebSocket message, of which `left` bytes remain at the start of `queued`.
    /// Returns how many of those it replaces. The queue keeps some until the last part, so that a truncation finishes
    /// the frame.
    fn append_long_message_part(
        &mut self,
        state: &mut CompressionState,
        queued: &[u8],
        left: usize,
        out: &mut Vec<u8>,
    ) -> usize {
        let long = state.long_frame.as_ref().and_then(|ticket| self.long_frames.get_mut(ticket, false));
        let compressed = long.and_then(|(long, _)| long.unsent_bytes(left));
        let rest = compressed.unwrap_or(&queued[..left.min(queued.len())]);
        let len = rest.len().min(PIECE_BYTES_MAX);
        out.extend_from_slice(&rest[..len]);
        let used = if compressed.is_some() && len == rest.len() { left } else { len };
        let message_left = (left - used) as u32;
        state.record_encoded_piece(
            0,
            PieceSummary { message_left, enters_window: compressed.is_some(), ..PieceSummary::default() },
        );
        if message_left == 0 {
            state.long_frame = None;
        }
        used
    }

    /// Appends the shared stream's piece for the start of `bytes`, and makes that piece if no other member has.
    fn encode_shared_stream_piece(
        &mut self,
        key: StreamKey,
        state: &mut CompressionState,
        QueueFront { bytes, origin, heartbeat, now }: QueueFront<'_>,
        work: &mut usize,
        out: &mut Vec<u8>,
    ) -> SharedStep {
        let Some(stream) = self.streams.get_mut(key) else { return SharedStep::Private };
        let Some(offset) = stream.offset_of_queued_bytes(origin.mark, bytes.len()) else {
            let is_heartbeat = state.message_left == 0 && state.coding.equals_sse_message(bytes, heartbeat);
            return if is_heartbeat {
                encode_heartbeat(stream, &mut self.encoder, state, bytes, out)
            } else {
                SharedStep::Private
            };
        };

        if let Some((serial, piece)) = stream.piece_after(state.last_piece)
            && (piece.is_heartbeat() || piece.matches_queue_front(origin, bytes.len()))
        {
            let used = piece.input_bytes();
            state.append_shared_stream_piece(serial, piece, out);
            stream.record_delivered_bytes(used, now);
            return SharedStep::Encoded(used);
        }

        if stream.is_offset_not_yet_compressed(offset) {
            let len = state.coding.next_compression_piece_len(bytes, state.message_left, PIECE_BYTES_MAX);
            let input = PieceInput { coding: state.coding, bytes: &bytes[..len], message_left: state.message_left };
            if self.streams.compress_next_piece(key, &mut self.encoder, input, (origin, offset), state.last_piece, now)
            {
                *work += len + PIECE_WORK_BYTES;
            }
        }

        let Some(stream) = self.streams.get_mut(key) else { return SharedStep::Private };
        match stream.piece_at_offset(offset) {
            Some((serial, piece))
                if piece.matches_queue_front(origin, bytes.len())
                    && piece.is_decodable_after(serial, state.last_piece) =>
            {
                let used = piece.input_bytes();
                state.append_shared_stream_piece(serial, piece, out);
                stream.record_delivered_bytes(used, now);
                SharedStep::Encoded(used)
            }
            Some((_, piece)) => {
                let wanted = piece.distance_to_start_or_end(offset).min(bytes.len());
                stream.record_standalone_bytes(offset, wanted, now);
                SharedStep::Standalone(wanted)
            }
            None => SharedStep::Standalone(PIECE_BYTES_MAX),
        }
    }

    /// Appends a piece without history. Returns `None` if the work limit is reached and the piece `may_wait`.
    fn encode_piece_without_history(
        &mut self,
        state: &mut CompressionState,
        bytes: &[u8],
        wanted: usize,
        may_wait: bool,
        out: &mut Vec<u8>,
    ) -> Option<usize> {
        let len = state.coding.next_compression_piece_len(bytes, state.message_left, wanted);
        let input = PieceInput { coding: state.coding, bytes: &bytes[..len], message_left: state.message_left };

        let work = if may_wait { &mut self.replay_work } else { &mut self.live_work };
        let summary = if len < STANDALONE_BYTES_MIN {
            self.encoder.encode(input, None, 0, out)
        } else if let Some(summary) = self.standalone.append_piece_if_cached(input, out) {
            summary
        } else if *work < FLUSH_WORK_BYTES {
            *work += len + PIECE_WORK_BYTES;
            self.standalone.compress_and_cache(&mut self.encoder, input, out)
        } else if may_wait {
            return None;
        } else {
            self.encoder.encode(input, None, 0, out)
        };

        state.record_encoded_piece(0, summary);
        Some(len)
    }
}

/// Sends a heartbeat through the shared stream, so that a quiet consumer stays in step.
fn encode_heartbeat(
    stream: &mut SharedStream,
    encoder: &mut PieceEncoder,
    state: &mut CompressionState,
    bytes: &[u8],
    out: &mut Vec<u8>,
) -> SharedStep {
    stream.add_heartbeat(encoder, PieceInput { coding: state.coding, bytes, message_left: 0 }, state.last_piece);
    match stream.piece_after(state.last_piece) {
        Some((serial, piece)) if piece.is_heartbeat() => {
            state.append_shared_stream_piece(serial, piece, out);
            SharedStep::Encoded(bytes.len())
        }
        _ => SharedStep::Private,
    }
}
