//! Compresses WebSocket messages that are longer than one piece, each into a single frame.
//!
//! A frame begins with its length, and Safari is reported to fail on compressed fragments, so nothing of such a message
//! can be sent until all of it is compressed. That takes several flushes. The message stays in the write queue
//! meanwhile, and every connection that waits for it continues the work. Its pieces have no history, so any consumer
//! can decode the frame.
//!
//! Invariant: a frame is kept while a [`FrameTicket`] for it exists.
//!
//! The frames of a core share a limit, 8 MiB unless the memory budget is small. A message is sent uncompressed if it
//! exceeds half of that limit, or while the limit is reached. SSE needs no length in advance, so it compresses events
//! of any size.

use std::sync::Arc;

use super::standalone_pieces::StandalonePieces;
use crate::wire::deflate::{PIECE_BYTES_MAX, SYNC_TAIL};
use crate::wire::websocket::frame;

/// The age of a message's delivery block, and the message's position in that block.
pub(super) type MessageLocation = (u64, u32);

/// A connection's hold on a compressed frame.
#[derive(Debug, Clone, Default)]
pub(super) struct FrameTicket(Arc<()>);

/// The compressed form of one message.
#[derive(Debug)]
pub(super) struct LongFrame {
    ticket: FrameTicket,
    /// `None` for a message in a consumer's backlog, which no other consumer can share.
    place: Option<MessageLocation>,
    /// Whether the message was compressed as a live event.
    is_live: bool,
    stage: FrameStage,
    /// The payload so far, and then the whole frame.
    bytes: Vec<u8>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FrameStage {
    /// This many bytes of the message's content have been compressed.
    Compressing(usize),
    /// The frame is shorter than its message, which has `message_len` bytes including its header.
    Complete { message_len: usize },
    /// Compression does not make the message shorter.
    Incompressible,
}

impl LongFrame {
    /// Returns whether some of the message has yet to be compressed.
    pub(super) fn is_pending(&self) -> bool {
        matches!(self.stage, FrameStage::Compressing(_))
    }

    /// Returns the rest of the frame, for a connection that has `message_left` bytes of the message in its queue. Each
    /// byte that was sent has replaced one queued byte. Returns `None` unless the frame is complete.
    pub(super) fn unsent_bytes(&self, message_left: usize) -> Option<&[u8]> {
        let FrameStage::Complete { message_len } = self.stage else { return None };
        self.bytes.get(message_len - message_left..)
    }

    /// Compresses the next piece of `message`. Returns the piece's length.
    pub(super) fn compress_next_piece(&mut self, message: &[u8], pieces: &mut StandalonePieces) -> usize {
        let FrameStage::Compressing(done) = self.stage else { return 0 };
        let content = &message[frame::head_len(message)..];
        let end = content.len().min(done + PIECE_BYTES_MAX);
        let deflated = pieces.deflate_uncached(&content[done..end]);
        if self.bytes.len() + deflated.len() >= content.len() {
            self.stage = FrameStage::Incompressible;
            self.bytes = Vec::new();
            return end - done;
        }
        self.bytes.extend_from_slice(deflated);
        self.stage = FrameStage::Compressing(end);
        if end == content.len() {
            self.bytes.truncate(self.bytes.len() - SYNC_TAIL.len());
            let mut head = Vec::new();
            frame::encode_deflated_head(&mut head, self.bytes.len());
            self.bytes.splice(..0, head);
            self.bytes.shrink_to_fit();
            self.stage = FrameStage::Complete { message_len: message.len() };
        }
        end - done
    }

    /// Returns the bytes that count towards the memory limit. The minimum keeps the list of frames short.
    fn bytes_toward_memory_limit(&self) -> usize {
        self.bytes.capacity().max(PIECE_BYTES_MAX)
    }
}

/// A core's long frames: those that are being compressed or sent, and recent ones that other consumers may need.
#[derive(Debug, Default)]
pub(super) struct LongFrames {
    /// Oldest first.
    frames: Vec<LongFrame>,
    /// The newest live message whose frame has been evicted.
    evicted: Option<MessageLocation>,
    bytes_max: usize,
}

impl LongFrames {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { bytes_max, ..Self::default() }
    }

    /// Returns a ticket for the frame of the message at `place`, which is `len` bytes long. Returns `None` if the
    /// message is too long, or if the frames in use leave no memory for it.
    pub(super) fn try_acquire_frame_ticket(
        &mut self,
        place: Option<MessageLocation>,
        len: usize,
    ) -> Option<FrameTicket> {
        if let Some(frame) = self.frames.iter().rfind(|frame| place.is_some() && frame.place == place) {
            return Some(frame.ticket.clone());
        }
        // The consumer would wait too long for the first byte, and the frame would leave too little memory for others.
        if len > self.bytes_max / 2 {
            return None;
        }

        let mut excess = (self.bytes_toward_memory_limit() + len).saturating_sub(self.bytes_max);
        self.frames.retain(|frame| {
            let is_kept = excess == 0 || Arc::strong_count(&frame.ticket.0) > 1;
            if !is_kept {
                excess = excess.saturating_sub(frame.bytes_toward_memory_limit());
                if frame.is_live {
                    self.evicted = self.evicted.max(frame.place);
                }
            }
            is_kept
        });
        if excess > 0 {
            return None;
        }

        let ticket = FrameTicket::default();
        let stage = FrameStage::Compressing(0);
        let bytes = Vec::with_capacity(len);
        self.frames.push(LongFrame { ticket: ticket.clone(), place, is_live: false, stage, bytes });
        Some(ticket)
    }

    /// Returns a ticket's frame, and whether work on it counts as work for live events. It does if the message
    /// `is_shared` by a group of consumers, unless the others have long since been sent it.
    pub(super) fn get_mut(&mut self, ticket: &FrameTicket, is_shared: bool) -> Option<(&mut LongFrame, bool)> {
        let frame = self.frames.iter_mut().rfind(|frame| Arc::ptr_eq(&frame.ticket.0, &ticket.0))?;
        let is_live = is_shared && frame.place > self.evicted;
        frame.is_live |= is_live;
        Some((frame, is_live))
    }

    /// Returns the bytes that count towards the memory limit.
    pub(super) fn bytes_toward_memory_limit(&self) -> usize {
        self.frames.iter().map(LongFrame::bytes_toward_memory_limit).sum()
    }
}
