//! Incrementally decodes a client's bytes into messages and control frames (RFC 6455 §5.4–§5.6, §8.1).
//!
//! An unfragmented message that is complete in the input is unmasked in place and borrowed. Only messages that are
//! fragmented, compressed or split across reads are copied, so a decoder holds no memory between messages.
//!
//! No protocol accepts binary messages, so they are errors. The first message may have a lower size limit. Exceeding it
//! yields [`Incoming::TooLarge`] instead of an error, so that the protocol can reply in its own format.
//!
//! - A call consumes all input unless it returns an [`Incoming`] first. The exception is compressed input: inflating is
//!   costly, so the decoder pauses after a limited amount of work, and the caller must pass the rest again.
//! - The result does not depend on how the input is split, and each error is reported at the earliest possible byte.
//! - `partial` is `Some` exactly while a header, frame or message is incomplete. It holds at most `message_bytes_max`
//!   bytes and one control frame.
//! - Once the decoder discards messages, it returns only control frames.
//! - Nothing is decoded after [`Incoming::Invalid`], which loses the framing, or after [`Incoming::Close`] (§5.5.1).

use std::ops::{Deref, DerefMut, Range};

use super::close::{CloseCode, WebSocketError, decode_close_code};
use super::frame::{FrameHead, HEAD_BYTES_MAX, Opcode, decode_head, starts_compressed_message};
use super::mask::unmask;
use super::reassembly::{NOT_UTF8, ReassemblyBuffer};
use crate::wire::Decoded;
use crate::wire::deflate::SYNC_TAIL;

const TOO_BIG: &str = "message too big; the limit is AEP_MAX_BODY, or for a device AEP_DEVICE_FRAME_BYTES";
const TOO_MANY_FRAGMENTS: &str = "message has too many fragments; for a device, the limit is AEP_DEVICE_MAX_FRAGMENTS";

/// Compressed bytes that are inflated at once. They yield at most about 128 KiB.
const INFLATE_STEP_BYTES: usize = 128;
/// The decoder pauses after this much work, counted as bytes read and written by the decompressor.
const PAUSE_WORK: u32 = 128 << 10;
/// The work of setting up the decompressor for a message.
const MESSAGE_WORK: u32 = 1 << 10;

/// A decoded message, control frame or error.
#[derive(Debug)]
pub(crate) enum Incoming<'a> {
    /// A text message, valid UTF-8.
    Text(Payload<'a>),
    /// A ping, to be answered with a pong of the same payload.
    Ping(Payload<'a>),
    /// A pong.
    Pong,
    /// The first message's actual or declared size exceeds its limit. This and all later messages are discarded.
    TooLarge,
    /// A close frame, with the code to echo.
    Close(Option<CloseCode>),
    /// A protocol error. No further input can be decoded.
    Invalid(WebSocketError),
}

/// A message's bytes, borrowed or owned. The receiver may overwrite them.
#[derive(Debug)]
pub enum Payload<'a> {
    /// Borrowed from the input.
    Lent(&'a mut [u8]),
    /// Reassembled in a separate buffer.
    Joined(Vec<u8>),
}

impl Payload<'_> {
    /// Returns the bytes as a vector, copying them only if they are borrowed.
    #[must_use]
    pub(crate) fn into_vec(self) -> Vec<u8> {
        match self {
            Self::Lent(bytes) => bytes.to_vec(),
            Self::Joined(bytes) => bytes,
        }
    }
}

impl Deref for Payload<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::Lent(bytes) => bytes,
            Self::Joined(bytes) => bytes,
        }
    }
}

impl DerefMut for Payload<'_> {
    fn deref_mut(&mut self) -> &mut [u8] {
        match self {
            Self::Lent(bytes) => bytes,
            Self::Joined(bytes) => bytes,
        }
    }
}

/// The decoder for one WebSocket's input.
#[derive(Debug)]
pub(crate) struct MessageDecoder {
    /// The general size limit. `next_bytes_max` applies to the next message, and may be lower for the first.
    message_bytes_max: u32,
    next_bytes_max: u32,
    fragments_max: u32,
    discards_messages: bool,
    ended: bool,
    /// Whether permessage-deflate was negotiated.
    accepts_compressed: bool,
    /// Whether to pause before a compressed message takes any memory.
    is_memory_scarce: bool,
    /// The work of inflating since the last pause.
    inflate_work: u32,
    /// Boxed, because most connections are between messages most of the time.
    partial: Option<Box<PartialInput>>,
}

/// The incomplete input that is kept between calls.
#[derive(Debug, Default)]
struct PartialInput {
    head: PartialHead,
    frame: Option<OpenFrame>,
    /// A message that is fragmented, compressed or split across reads.
    message: Option<ReassemblyBuffer>,
    /// The unmasked payload of an incomplete control frame.
    control: Vec<u8>,
}

/// The bytes of an incomplete frame header.
#[derive(Debug, Default)]
struct PartialHead {
    bytes: [u8; HEAD_BYTES_MAX],
    len: usize,
}

/// A frame whose payload is being read.
#[derive(Debug, Clone, Copy)]
struct OpenFrame {
    opcode: Opcode,
    fin: bool,
    mask: [u8; 4],
    /// The payload bytes consumed. `left` counts the remaining ones.
    taken: usize,
    left: usize,
}

/// A whole message or control frame.
struct FoundFrame {
    kind: FrameKind,
    place: PayloadLocation,
}

enum FrameKind {
    Text,
    Ping,
    Pong,
    Close,
}

enum PayloadLocation {
    Input(Range<usize>),
    Own(Vec<u8>),
}

/// Why decoding cannot continue normally.
enum DecodeStop {
    Invalid(WebSocketError),
    TooLarge,
}

impl From<WebSocketError> for DecodeStop {
    fn from(error: WebSocketError) -> Self {
        Self::Invalid(error)
    }
}

/// The state and limits that the next frame is checked against.
#[derive(Debug, Clone, Copy)]
struct FrameRules {
    discards_messages: bool,
    accepts_compressed: bool,
    /// The incomplete message's size so far, and whether it is compressed.
    open: Option<(usize, bool)>,
    message_bytes_max: u32,
    next_bytes_max: u32,
}

/// The input buffer and the read position.
struct Input<'a> {
    bytes: &'a mut [u8],
    at: usize,
}

impl MessageDecoder {
    /// Creates a decoder. A message above `message_bytes_max` bytes or `fragments_max` frames is an error with close
    /// code 1009. A first message above only `first_bytes_max` yields [`Incoming::TooLarge`].
    #[must_use]
    pub(crate) fn new(message_bytes_max: usize, first_bytes_max: usize, fragments_max: usize) -> Self {
        let bound = |bytes: usize| u32::try_from(bytes).unwrap_or(u32::MAX);
        Self {
            message_bytes_max: bound(message_bytes_max),
            next_bytes_max: bound(first_bytes_max.min(message_bytes_max)),
            fragments_max: bound(fragments_max),
            discards_messages: false,
            ended: false,
            accepts_compressed: false,
            is_memory_scarce: false,
            inflate_work: 0,
            partial: None,
        }
    }

    /// Accepts messages that are compressed without context takeover. The size limits apply to their inflated size.
    pub(crate) const fn allow_compressed_messages(&mut self) {
        self.accepts_compressed = true;
    }

    /// Sets whether the decoder pauses at the start of each compressed message, so that the caller can wait for memory.
    pub(crate) const fn set_pause_before_inflating(&mut self, is_scarce: bool) {
        self.is_memory_scarce = is_scarce;
    }

    /// Returns whether the last call of [`Self::decode`] used up its budget for inflating. The next call renews it.
    pub(crate) const fn is_inflation_paused(&self) -> bool {
        self.inflate_work >= PAUSE_WORK
    }

    /// Returns whether a compressed message has begun and not ended.
    pub(crate) fn has_partial_compressed_message(&self) -> bool {
        self.partial_message().is_some_and(ReassemblyBuffer::is_compressed)
    }

    /// Returns the declared payload length of the frame that is being read, if it is the last of its message.
    pub(crate) fn final_frame_bytes(&self) -> Option<usize> {
        let frame = self.partial.as_ref()?.frame?;
        frame.fin.then(|| frame.taken.saturating_add(frame.left))
    }

    /// Discards the incomplete message and all later ones. Control frames are still decoded.
    pub(crate) fn start_discarding_messages(&mut self) {
        self.discards_messages = true;
        if let Some(partial) = &mut self.partial {
            partial.message = None;
        }
        self.drop_partial_input_if_empty();
    }

    /// Decodes the next message or control frame, if it is complete. Also returns the number of bytes consumed.
    ///
    /// Without a result, all input is consumed unless inflating has paused. Input after a close or an error is
    /// discarded.
    pub(crate) fn decode<'a>(&mut self, input: &'a mut [u8]) -> (usize, Option<Incoming<'a>>) {
        if self.ended {
            return (input.len(), None);
        }
        if self.is_inflation_paused() {
            self.inflate_work = 0;
        }

        let all = input.len();
        let mut cursor = Input { bytes: input, at: 0 };
        let found = self.decode_next_message_or_control(&mut cursor);
        let at = cursor.at;
        let incoming = match found {
            Ok(found) => found.map(|found| frame_to_incoming_message(found, cursor.bytes)),
            Err(DecodeStop::TooLarge) => Some(Incoming::TooLarge),
            Err(DecodeStop::Invalid(error)) => Some(Incoming::Invalid(error)),
        };

        match &incoming {
            Some(Incoming::Text(_)) => self.next_bytes_max = self.message_bytes_max,
            // The frame's header may not have been consumed. If so, it is decoded again and the frame is skipped.
            Some(Incoming::TooLarge) => self.start_discarding_messages(),
            Some(Incoming::Close(_) | Incoming::Invalid(_)) => {
                self.ended = true;
                self.inflate_work = 0;
                self.partial = None;
            }
            _ => {}
        }
        self.drop_partial_input_if_empty();

        match incoming {
            Some(Incoming::Invalid(_)) => (all, incoming),
            _ => (at, incoming),
        }
    }

    /// Returns whether a header, frame or message is incomplete.
    #[must_use]
    pub(crate) const fn is_open(&self) -> bool {
        self.partial.is_some()
    }

    /// Returns the size so far of the incomplete message, after inflating, and excluding framing and control frames.
    #[must_use]
    pub(crate) fn message_bytes(&self) -> usize {
        self.partial_message().map_or(0, ReassemblyBuffer::len)
    }

    /// Returns the memory held for an incomplete message and control frame, in bytes.
    #[must_use]
    pub(crate) fn held_bytes(&self) -> usize {
        self.partial.as_ref().map_or(0, |partial| {
            partial.control.capacity() + partial.message.as_ref().map_or(0, ReassemblyBuffer::allocated_bytes)
        })
    }

    fn partial_message(&self) -> Option<&ReassemblyBuffer> {
        self.partial.as_ref().and_then(|partial| partial.message.as_ref())
    }

    fn drop_partial_input_if_empty(&mut self) {
        if self.partial.as_ref().is_some_and(|partial| partial.is_empty()) {
            self.partial = None;
        }
    }

    fn current_frame_rules(&self) -> FrameRules {
        FrameRules {
            discards_messages: self.discards_messages,
            accepts_compressed: self.accepts_compressed,
            open: self.partial_message().map(|message| (message.len(), message.is_compressed())),
            message_bytes_max: self.message_bytes_max,
            next_bytes_max: self.next_bytes_max,
        }
    }

    fn decode_next_message_or_control(&mut self, input: &mut Input<'_>) -> Result<Option<FoundFrame>, DecodeStop> {
        while let Some(frame) = self.current_or_next_frame(input)? {
            let found = if frame.opcode.is_control() {
                self.read_control_payload(frame, input)
            } else if self.has_partial_compressed_message() {
                self.read_compressed_payload(frame, input)?
            } else {
                self.read_data_payload(frame, input)?
            };
            if found.is_some() || self.is_inflation_paused() {
                return Ok(found);
            }
        }
        Ok(None)
    }

    /// Returns the current frame, decoding a header if necessary. Returns `None` if more input is needed.
    fn current_or_next_frame(&mut self, input: &mut Input<'_>) -> Result<Option<OpenFrame>, DecodeStop> {
        let open = self.partial.as_mut().and_then(|partial| partial.frame.take());
        let frame = match open {
            Some(frame) => frame,
            None => match self.read_frame_head(input)? {
                Some((head, is_compressed)) => self.begin_frame(&head, is_compressed)?,
                None => return Ok(None),
            },
        };
        if frame.left > 0 && input.is_empty() {
            self.get_or_create_partial_input().frame = Some(frame);
            return Ok(None);
        }
        Ok(Some(frame))
    }

    /// Returns the next header, and whether it begins a compressed message.
    fn read_frame_head(&mut self, input: &mut Input<'_>) -> Result<Option<(FrameHead, bool)>, DecodeStop> {
        let rules = self.current_frame_rules();
        let kept = self.partial.as_mut().map(|partial| &mut partial.head).filter(|head| head.len > 0);
        if let Some(kept) = kept {
            return kept.try_complete_from_input(input, rules);
        }
        match rules.decode_head(input.unread_bytes()) {
            Decoded::Done { value, consumed } => {
                input.at += consumed;
                Ok(Some(value))
            }
            Decoded::Need if input.is_empty() => Ok(None),
            Decoded::Need => self.get_or_create_partial_input().head.try_complete_from_input(input, rules),
            Decoded::Invalid(stop) => Err(stop),
        }
    }

    /// Starts a frame whose header has passed [`FrameRules::check_frame`].
    fn begin_frame(&mut self, head: &FrameHead, is_compressed: bool) -> Result<OpenFrame, DecodeStop> {
        if is_compressed && !self.discards_messages {
            self.get_or_create_partial_input().message = Some(ReassemblyBuffer::new_compressed());
            self.inflate_work += if self.is_memory_scarce { PAUSE_WORK } else { MESSAGE_WORK };
        }
        let message = self.partial.as_mut().and_then(|partial| partial.message.as_mut());
        if let (Opcode::Continuation, Some(message)) = (head.opcode, message)
            && message.increment_fragment_count() > self.fragments_max
        {
            return Err(WebSocketError::message_too_big(TOO_MANY_FRAGMENTS).into());
        }
        let left = usize::try_from(head.payload_bytes).unwrap_or(usize::MAX);
        Ok(OpenFrame { opcode: head.opcode, fin: head.fin, mask: head.mask, taken: 0, left })
    }

    fn read_control_payload(&mut self, mut frame: OpenFrame, input: &mut Input<'_>) -> Option<FoundFrame> {
        let kind = match frame.opcode {
            Opcode::Ping => FrameKind::Ping,
            Opcode::Close => FrameKind::Close,
            _ => FrameKind::Pong,
        };
        let is_fresh = frame.taken == 0;
        let piece = frame.take_payload(input);
        if is_fresh && frame.left == 0 {
            return Some(FoundFrame { kind, place: PayloadLocation::Input(piece) });
        }
        let partial = self.get_or_create_partial_input();
        partial.control.extend_from_slice(input.bytes_in_range(piece));
        if frame.left > 0 {
            partial.frame = Some(frame);
            return None;
        }
        Some(FoundFrame { kind, place: PayloadLocation::Own(std::mem::take(&mut partial.control)) })
    }

    fn read_data_payload(
        &mut self,
        mut frame: OpenFrame,
        input: &mut Input<'_>,
    ) -> Result<Option<FoundFrame>, WebSocketError> {
        let is_fresh = frame.taken == 0 && frame.opcode != Opcode::Continuation;
        let piece = frame.take_payload(input);
        if self.discards_messages {
            if frame.left > 0 {
                self.get_or_create_partial_input().frame = Some(frame);
            }
            return Ok(None);
        }
        if is_fresh && frame.left == 0 && frame.fin {
            return validate_unfragmented_text(piece, input).map(Some);
        }

        let message_bytes_max = self.next_bytes_max as usize;
        let partial = self.get_or_create_partial_input();
        let message = partial.message.get_or_insert_with(ReassemblyBuffer::new);
        let still = if frame.fin { piece.len() + frame.left + message.len() } else { message_bytes_max };
        message.push(input.bytes_in_range(piece), still)?;

        if frame.left > 0 {
            partial.frame = Some(frame);
            return Ok(None);
        }
        if !frame.fin {
            return Ok(None);
        }
        let Some(message) = partial.message.take() else { return Ok(None) };
        Ok(Some(FoundFrame { kind: FrameKind::Text, place: PayloadLocation::Own(message.finish()?) }))
    }

    /// Inflates the next few bytes of a compressed message's frame, unless the decoder must pause.
    fn read_compressed_payload(
        &mut self,
        mut frame: OpenFrame,
        input: &mut Input<'_>,
    ) -> Result<Option<FoundFrame>, DecodeStop> {
        if self.is_inflation_paused() && frame.left > 0 {
            self.get_or_create_partial_input().frame = Some(frame);
            return Ok(None);
        }

        let piece = frame.take_payload_up_to(input, INFLATE_STEP_BYTES);
        let bytes_max = self.next_bytes_max as usize;
        let ends = frame.fin && frame.left == 0;
        let partial = self.partial.get_or_insert_default();
        partial.frame = (frame.left > 0).then_some(frame);
        let Some(message) = &mut partial.message else { return Ok(None) };

        let before = message.len();
        let fits = message.inflate(input.bytes_in_range(piece.clone()), bytes_max)?
            && (!ends || message.inflate(&SYNC_TAIL, bytes_max)?);
        self.inflate_work += (piece.len() + message.len() - before) as u32;
        if !fits {
            let is_first = self.next_bytes_max < self.message_bytes_max;
            return Err(if is_first { DecodeStop::TooLarge } else { WebSocketError::message_too_big(TOO_BIG).into() });
        }

        if !ends {
            return Ok(None);
        }
        let Some(message) = partial.message.take() else { return Ok(None) };
        Ok(Some(FoundFrame { kind: FrameKind::Text, place: PayloadLocation::Own(message.finish()?) }))
    }

    fn get_or_create_partial_input(&mut self) -> &mut PartialInput {
        self.partial.get_or_insert_default()
    }
}

fn validate_unfragmented_text(piece: Range<usize>, input: &Input<'_>) -> Result<FoundFrame, WebSocketError> {
    match simdutf8::basic::from_utf8(input.bytes_in_range(piece.clone())) {
        Ok(_) => Ok(FoundFrame { kind: FrameKind::Text, place: PayloadLocation::Input(piece) }),
        Err(_) => Err(NOT_UTF8),
    }
}

fn frame_to_incoming_message(found: FoundFrame, input: &mut [u8]) -> Incoming<'_> {
    let payload = match found.place {
        PayloadLocation::Input(piece) => Payload::Lent(input.get_mut(piece).unwrap_or_default()),
        PayloadLocation::Own(bytes) => Payload::Joined(bytes),
    };
    match found.kind {
        FrameKind::Text => Incoming::Text(payload),
        FrameKind::Ping => Incoming::Ping(payload),
        FrameKind::Pong => Incoming::Pong,
        FrameKind::Close => match decode_close_code(&payload) {
            Ok(code) => Incoming::Close(code),
            Err(error) => Incoming::Invalid(error),
        },
    }
}

impl FrameRules {
    /// Decodes and checks a header. Also returns whether the frame begins a compressed message.
    #[inline]
    fn decode_head(self, bytes: &[u8]) -> Decoded<(FrameHead, bool), DecodeStop> {
        let is_compressed = self.accepts_compressed && starts_compressed_message(bytes);
        match decode_head(bytes, is_compressed, |opcode, bytes| self.check_frame(opcode, bytes, is_compressed)) {
            Decoded::Done { value, consumed } => Decoded::Done { value: (value, is_compressed), consumed },
            Decoded::Need => Decoded::Need,
            Decoded::Invalid(stop) => Decoded::Invalid(stop),
        }
    }

    /// Checks that a frame may follow here (§5.4), and that it is not too large.
    fn check_frame(self, opcode: Opcode, payload_bytes: u64, is_compressed: bool) -> Result<(), DecodeStop> {
        if opcode.is_control() || self.discards_messages {
            return Ok(());
        }
        let (before, is_compressed) = match (opcode, self.open) {
            (Opcode::Continuation, Some((bytes, is_compressed))) => (bytes as u64, is_compressed),
            (Opcode::Continuation, None) => {
                return Err(WebSocketError::protocol_violation("continuation frame without a first frame").into());
            }
            (_, Some(_)) => {
                return Err(WebSocketError::protocol_violation("a message began before the previous one ended").into());
            }
            (Opcode::Binary, None) => return Err(WebSocketError::non_text_message().into()),
            (_, None) => (0, is_compressed),
        };
        // Deflate may enlarge its input slightly, so this is only a lower bound for a compressed message. Its exact
        // size is checked while inflating. The sum cannot overflow, because both terms are below 2^63.
        let bytes = if is_compressed { (payload_bytes / 8 * 7).saturating_sub(16) } else { before + payload_bytes };
        if bytes > self.message_bytes_max.into() {
            return Err(WebSocketError::message_too_big(TOO_BIG).into());
        }
        if bytes > self.next_bytes_max.into() { Err(DecodeStop::TooLarge) } else { Ok(()) }
    }
}

impl PartialInput {
    fn is_empty(&self) -> bool {
        self.head.len == 0 && self.frame.is_none() && self.message.is_none() && self.control.is_empty()
    }
}

impl PartialHead {
    /// Adds input byte by byte until the header is complete or invalid, in at most [`HEAD_BYTES_MAX`] steps.
    fn try_complete_from_input(
        &mut self,
        input: &mut Input<'_>,
        rules: FrameRules,
    ) -> Result<Option<(FrameHead, bool)>, DecodeStop> {
        while let Some(&byte) = input.unread_bytes().first() {
            let Some(free) = self.bytes.get_mut(self.len) else { break };
            *free = byte;
            self.len += 1;
            input.at += 1;
            let bytes = self.bytes.get(..self.len).unwrap_or_default();
            match rules.decode_head(bytes) {
                Decoded::Done { value, .. } => {
                    self.len = 0;
                    return Ok(Some(value));
                }
                Decoded::Need => {}
                Decoded::Invalid(stop) => return Err(stop),
            }
        }
        debug_assert!(self.len < HEAD_BYTES_MAX, "a frame header of the maximum length must be complete");
        Ok(None)
    }
}

impl OpenFrame {
    /// Consumes the available payload and unmasks it in place. Returns its range in the input.
    fn take_payload(&mut self, input: &mut Input<'_>) -> Range<usize> {
        self.take_payload_up_to(input, usize::MAX)
    }

    /// Takes at most `bytes_max` bytes of the payload, like [`Self::take_payload`].
    fn take_payload_up_to(&mut self, input: &mut Input<'_>, bytes_max: usize) -> Range<usize> {
        let piece = input.at..input.at + self.left.min(input.unread_bytes().len()).min(bytes_max);
        if let Some(bytes) = input.bytes.get_mut(piece.clone()) {
            unmask(bytes, self.mask, self.taken);
        }
        self.taken += piece.len();
        self.left -= piece.len();
        input.at = piece.end;
        piece
    }
}

impl Input<'_> {
    fn unread_bytes(&self) -> &[u8] {
        self.bytes.get(self.at..).unwrap_or_default()
    }

    fn is_empty(&self) -> bool {
        self.unread_bytes().is_empty()
    }

    fn bytes_in_range(&self, piece: Range<usize>) -> &[u8] {
        self.bytes.get(piece).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests;
