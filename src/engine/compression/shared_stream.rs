//! Shared deflate streams: the log of each stream's recent pieces, when a stream is reset, and which streams get one of
//! the core's limited number of compressors.
//!
//! An *offset* counts the uncompressed bytes that a protocol has pushed to a group of consumers. The marks of those
//! pushes are offsets (`protocol/broadcast_group/mod.rs`).
//!
//! Events compress well only by referring to earlier events, which normally takes one compressor per consumer. Here,
//! consumers on one core with the same filter, grants, ceiling and framing share a compressor, so each event is
//! compressed once. A core has `AEP_COMPRESSORS` of them, for the subscriptions that recently sent the most bytes.
//! The achieved ratio is `aep_relay_compression_output_bytes_total` over `aep_relay_compression_input_bytes_total`.

use std::collections::VecDeque;

use flate2::Compress;

use crate::base::memory_footprint;
use crate::base::slab::Slab;
use crate::base::time::Now;
use crate::engine::write_queue::FrontOrigin;
use crate::wire::deflate::{PieceEncoder, PieceInput, PieceSummary, new_compressor};

/// The memory limit of one log. A consumer that needs an evicted piece gets pieces without history until it catches up.
const LOG_BYTES_MAX: usize = 256 << 10;
/// A consumer that is out of step waits for a reset for at most this many bytes of the stream.
const RESET_INTERVAL_BYTES: u64 = 64 << 10;
/// What a reset costs each member, expressed as input bytes compressed without history. The stream is reset early once
/// the out-of-step consumers have been sent this many such bytes per other member.
const RESET_COST_BYTES: u64 = 2 << 10;
/// A stream's usage is halved after this many milliseconds.
const USAGE_HALF_LIFE_MS: u64 = 10_000;
/// A stream without a compressor competes for one each time its usage has grown by this many bytes.
const COMPETE_BYTES: u64 = 16 << 10;

/// Identifies a shared stream on its core.
pub(in crate::engine) type StreamKey = (u32, u32);

/// A compressed piece that the members of a stream can copy.
#[derive(Debug)]
pub(super) struct SharedCompressedPiece {
    /// The offset of the piece's input.
    start: u64,
    /// The length of the input. A heartbeat has no place among the offsets, and has length 0.
    len: u32,
    /// The age of the input's delivery block, and the input's position in that block.
    place: (u64, u32),
    /// Whether the compressor was reset before this piece, so that the piece can follow anything.
    is_reset: bool,
    pub(super) crc_before: u32,
    pub(super) summary: PieceSummary,
    pub(super) encoded: Box<[u8]>,
}

impl SharedCompressedPiece {
    pub(super) const fn is_heartbeat(&self) -> bool {
        self.len == 0
    }

    pub(super) const fn input_bytes(&self) -> usize {
        self.len as usize
    }

    /// Returns whether the piece was made from the first of the `len` queued bytes at `origin`.
    pub(super) fn matches_queue_front(&self, origin: FrontOrigin, len: usize) -> bool {
        !self.is_heartbeat() && self.place == (origin.block_age, origin.start) && self.input_bytes() <= len
    }

    /// Returns whether a consumer whose window ends with the piece `last` can decode this piece, number `serial`.
    pub(super) const fn is_decodable_after(&self, serial: u64, last: u64) -> bool {
        self.is_reset || (last != 0 && last + 1 == serial)
    }

    /// Returns the distance from `offset` to the piece's start, or to its end if the piece contains `offset`.
    pub(super) fn distance_to_start_or_end(&self, offset: u64) -> usize {
        let boundary = if offset < self.start { self.start } else { self.end_offset() };
        usize::try_from(boundary - offset).unwrap_or(usize::MAX)
    }

    const fn end_offset(&self) -> u64 {
        self.start + self.len as u64
    }

    /// Counts the entry twice, because the log's capacity may be twice its length.
    const fn memory_bytes(&self) -> usize {
        2 * size_of::<Self>() + memory_footprint::allocation_bytes(self.encoded.len())
    }
}

/// A compressor and its recent pieces, in order of their offsets.
#[derive(Debug)]
struct DeflateLog {
    compressor: Compress,
    pieces: VecDeque<SharedCompressedPiece>,
    bytes: usize,
    /// The offset at which the last piece ends.
    head: u64,
    /// The offset of the last reset.
    reset_at: u64,
    /// The input bytes that consumers have received without history since the last reset.
    waiting_bytes: u64,
    crc: u32,
}

/// The compression state that a group of consumers shares.
#[derive(Debug, Default)]
pub(super) struct SharedStream {
    members: u64,
    /// The offset at which the pushed bytes end.
    end: u64,
    /// The serial number of the last piece. The first piece has number 1.
    last_serial: u64,
    /// The bytes recently sent to all members together, which is proportional to what a compressor saves.
    usage: u64,
    /// The half-life period in which `usage` was last updated.
    usage_period: u64,
    /// `None` while the stream has no compressor.
    log: Option<Box<DeflateLog>>,
}

impl SharedStream {
    pub(super) const fn set_end_offset(&mut self, end: u64) {
        self.end = end;
    }

    /// Returns the offset of `len` queued bytes that have `mark`, or `None` if they are not part of the stream.
    pub(super) fn offset_of_queued_bytes(&self, mark: u64, len: usize) -> Option<u64> {
        if mark <= self.end { mark.checked_sub(len as u64) } else { None }
    }

    /// Returns whether no piece has been made for `offset` or a later one.
    pub(super) fn is_offset_not_yet_compressed(&self, offset: u64) -> bool {
        self.log.as_ref().is_none_or(|log| offset >= log.head)
    }

    /// Returns the piece after piece number `last`, and its number.
    pub(super) fn piece_after(&self, last: u64) -> Option<(u64, &SharedCompressedPiece)> {
        if last == 0 {
            return None;
        }
        let pieces = &self.log.as_ref()?.pieces;
        let index = pieces.len().checked_sub(usize::try_from(self.last_serial - last).ok()?)?;
        Some((last + 1, pieces.get(index)?))
    }

    /// Returns the first piece that ends after `offset`, and its number.
    pub(super) fn piece_at_offset(&self, offset: u64) -> Option<(u64, &SharedCompressedPiece)> {
        let pieces = &self.log.as_ref()?.pieces;
        let index = pieces.partition_point(|piece| piece.end_offset() <= offset);
        pieces.get(index).map(|piece| (self.last_serial - (pieces.len() - 1 - index) as u64, piece))
    }

    /// Counts input bytes that a member was sent.
    pub(super) fn record_delivered_bytes(&mut self, bytes: usize, now: Now) {
        self.usage = self.decayed_delivered_bytes(now) + bytes as u64;
        self.usage_period = now.0 / USAGE_HALF_LIFE_MS;
    }

    /// Counts input bytes at `offset` that a member was sent without history. They lead to a reset, unless the member
    /// has a reset ahead of it already or is too far behind to reach one.
    pub(super) fn record_standalone_bytes(&mut self, offset: u64, bytes: usize, now: Now) {
        self.record_delivered_bytes(bytes, now);
        if let Some(log) = &mut self.log
            && offset >= log.reset_at
            && log.pieces.front().is_some_and(|oldest| offset >= oldest.start)
        {
            log.waiting_bytes += bytes as u64;
        }
    }

    /// Adds a heartbeat to the log if `last`, the last piece of the member that needs it, is the newest piece.
    pub(super) fn add_heartbeat(&mut self, encoder: &mut PieceEncoder, input: PieceInput<'_>, last: u64) {
        if let Some(log) = &mut self.log
            && last == self.last_serial
        {
            log.compress_and_append(encoder, input, (log.head, 0), (0, 0), false);
            self.last_serial += 1;
        }
    }

    fn decayed_delivered_bytes(&self, now: Now) -> u64 {
        self.usage >> (now.0 / USAGE_HALF_LIFE_MS).saturating_sub(self.usage_period).min(63)
    }
}

impl DeflateLog {
    fn compress_and_append(
        &mut self,
        encoder: &mut PieceEncoder,
        input: PieceInput<'_>,
        (start, len): (u64, u32),
        place: (u64, u32),
        is_reset: bool,
    ) {
        if is_reset {
            self.compressor.reset();
            self.reset_at = start;
            self.waiting_bytes = 0;
        }

        let mut encoded = Vec::new();
        let summary = encoder.encode(input, Some(&mut self.compressor), self.crc, &mut encoded);
        let crc_before = std::mem::replace(&mut self.crc, summary.crc);
        let piece = SharedCompressedPiece { start, len, place, is_reset, crc_before, summary, encoded: encoded.into() };

        self.head = piece.end_offset();
        self.bytes += piece.memory_bytes();
        while self.bytes > LOG_BYTES_MAX
            && let Some(oldest) = self.pieces.pop_front()
        {
            self.bytes -= oldest.memory_bytes();
        }
        self.pieces.push_back(piece);
    }
}

#[derive(Debug, Default)]
pub(super) struct SharedStreams {
    all: Slab<StreamKey, SharedStream>,
    /// The streams that have a compressor.
    holders: Vec<StreamKey>,
    holders_max: usize,
    /// The compressors of streams that have ended. Freeing and allocating them would fragment glibc's heap without
    /// limit. Together with those of the holders, there are at most `holders_max`.
    spare: Vec<Compress>,
}

impl SharedStreams {
    pub(super) fn new(holders_max: usize) -> Self {
        Self { holders_max, ..Self::default() }
    }

    pub(super) const fn compressor_count(&self) -> usize {
        self.holders.len()
    }

    pub(super) fn get_mut(&mut self, key: StreamKey) -> Option<&mut SharedStream> {
        self.all.get_mut(key)
    }

    /// Adds a member to the stream `key`. Creates the stream and sets `key` if there is none.
    pub(super) fn join(&mut self, key: &mut Option<StreamKey>) -> StreamKey {
        let existing = key.filter(|key| self.all.get(*key).is_some());
        let key = *key.insert(existing.unwrap_or_else(|| self.all.insert(SharedStream::default())));
        if let Some(stream) = self.all.get_mut(key) {
            stream.members += 1;
        }
        key
    }

    /// Removes a member. With the last one, the stream ends and its compressor becomes free for another.
    pub(super) fn leave(&mut self, key: StreamKey) {
        let Some(stream) = self.all.get_mut(key) else { return };
        stream.members -= 1;
        if stream.members == 0
            && let Some(log) = self.all.remove(key).and_then(|stream| stream.log)
        {
            self.holders.retain(|holder| *holder != key);
            self.spare.push(log.compressor);
        }
    }

    /// Compresses `input`, which starts at or after the end of the log, for a member whose last piece is `last`.
    /// Returns false if the stream has no compressor, or if `input` would leave a gap and no reset is due.
    pub(super) fn compress_next_piece(
        &mut self,
        key: StreamKey,
        encoder: &mut PieceEncoder,
        input: PieceInput<'_>,
        (origin, offset): (FrontOrigin, u64),
        last: u64,
        now: Now,
    ) -> bool {
        let len = input.bytes.len();
        let is_new =
            self.all.get(key).is_some_and(|stream| stream.log.is_none()) && self.try_acquire_compressor(key, len, now);
        let Some(stream) = self.all.get_mut(key) else { return false };
        let Some(log) = &mut stream.log else { return false };

        let is_next = offset == log.head;
        let own_bytes = if is_next && last == stream.last_serial { 0 } else { len as u64 };
        let waiting_bytes = log.waiting_bytes + own_bytes;
        let is_worthwhile = waiting_bytes >= RESET_COST_BYTES * (stream.members - 1);
        let is_overdue = offset - log.reset_at >= RESET_INTERVAL_BYTES;
        let is_reset = is_new || (waiting_bytes > 0 && (is_worthwhile || is_overdue));
        if !is_next && !is_reset {
            log.waiting_bytes = waiting_bytes;
            return false;
        }

        log.compress_and_append(encoder, input, (offset, len as u32), (origin.block_age, origin.start), is_reset);
        stream.last_serial += 1;
        true
    }

    /// Counts `len` bytes for a stream without a compressor. Gives the stream one if one is free, or if another stream
    /// uses its compressor less than half as much. Returns whether the stream has a compressor now.
    fn try_acquire_compressor(&mut self, key: StreamKey, len: usize, now: Now) -> bool {
        let Some(stream) = self.all.get_mut(key) else { return false };
        let before = stream.decayed_delivered_bytes(now);
        stream.record_delivered_bytes(len, now);
        let usage = stream.usage;

        let compressor = if self.holders.len() < self.holders_max {
            self.spare.pop().unwrap_or_else(new_compressor)
        } else {
            if usage / COMPETE_BYTES == before / COMPETE_BYTES {
                return false;
            }
            let usages = self
                .holders
                .iter()
                .map(|holder| self.all.get(*holder).map_or(0, |stream| stream.decayed_delivered_bytes(now)));
            let Some((least, index)) = usages.zip(0..).min() else { return false };
            if least >= usage / 2 {
                return false;
            }

            let loser = self.holders.swap_remove(index);
            self.all.get_mut(loser).and_then(|loser| loser.log.take()).map_or_else(new_compressor, |log| log.compressor)
        };

        let pieces = VecDeque::new();
        let log = DeflateLog { compressor, pieces, bytes: 0, head: 0, reset_at: 0, waiting_bytes: 0, crc: 0 };
        if let Some(stream) = self.all.get_mut(key) {
            stream.log = Some(Box::new(log));
            self.holders.push(key);
        }
        true
    }
}
