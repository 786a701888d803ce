//! A connection's unsent output: references to delivery blocks and, for a slow consumer, a private backlog.
//!
//! Each push must consist of whole messages (WebSocket frames or HTTP chunks). A *piece* is one or more merged pushes,
//! and therefore begins with a message.
//!
//! Invariants:
//! - The pieces are ordered: the backlog, then `first`, then `more`. `more` is empty if `first` is.
//! - Only the front piece can be partly sent. `sent` is less than its length, or 0 if there is none.
//! - `bytes` = lengths of all pieces − `sent` + the encrypted or compressed bytes that the socket has not taken.
//! - Pushes are not merged while an HTTP head is unsent (`head_left`), so a head never shares a piece with later
//!   messages.
//!
//! An empty queue holds heap memory for at most [`SLICES_KEPT`] slices.

mod backlog;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;

use crate::engine::delivery_blocks::{BlockSlice, DeliveryBlocks};
use crate::engine::service::{Run, Unsent};
use crate::engine::write_queue::backlog::{Backlog, QueuedPiece};

/// The capacity that `more` keeps when the queue empties, so that consumers of a few buffers do not allocate.
const SLICES_KEPT: usize = 8;

/// The mark of the messages that may overtake others. No stream reaches this offset.
pub(super) const PRIORITY_MARK: u64 = u64::MAX;

#[derive(Debug, Default)]
pub(super) struct WriteQueue {
    bytes: usize,
    backlog: Option<Box<Backlog>>,
    /// Inline, because most consumers never have two slices. A length of 0 means that there is none.
    first: BlockSlice,
    more: VecDeque<BlockSlice>,
    sent: u32,
    head_left: u32,
}

/// Where the first unsent byte of a queue is stored. No other byte that a core ever queues has the same place.
#[derive(Debug, Clone, Copy)]
pub(super) struct FrontOrigin {
    pub(super) block_age: u64,
    /// The byte's position in its block.
    pub(super) start: u32,
    /// The mark of the piece that the byte belongs to.
    pub(super) mark: u64,
}

impl WriteQueue {
    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    /// Returns the bytes in private memory rather than in delivery blocks.
    pub(super) fn backlog_bytes(&self) -> usize {
        self.backlog.as_ref().map_or(0, |backlog| backlog.bytes() + backlog.encoded_bytes())
    }

    /// Returns the unsent bytes of an HTTP head, and of anything before it.
    pub(super) const fn unsent_head_bytes(&self) -> usize {
        self.head_left as usize
    }

    /// Returns where [`Self::first_unsent_slice`] begins, or `None` if it is not in a delivery block.
    pub(super) fn front_position_in_block(&self, blocks: &DeliveryBlocks) -> Option<FrontOrigin> {
        let is_in_block = self.first.len > 0 && self.backlog.as_ref().is_none_or(|backlog| backlog.bytes() == 0);
        let BlockSlice { start, mark, .. } = self.first;
        is_in_block.then(|| FrontOrigin {
            block_age: blocks.block_creation_order(&self.first),
            start: start + self.sent,
            mark,
        })
    }

    /// Searches the first `slices_max` slices for one to lend. Returns its index and its unsent part.
    pub(super) fn first_slice_to_lend(
        &self,
        blocks: &DeliveryBlocks,
        slices_max: usize,
    ) -> Option<(usize, BlockSlice)> {
        if self.backlog.is_some() {
            return None;
        }

        let first = BlockSlice { start: self.first.start + self.sent, len: self.first.len - self.sent, ..self.first };
        let slices = std::iter::once(first).chain(self.more.iter().copied());
        slices.take(slices_max).enumerate().find(|(_, slice)| blocks.is_worth_lending(*slice))
    }

    /// Returns how many of [`Self::bytes`] are already encrypted or compressed, and are stored with the connection.
    pub(super) fn encrypted_or_compressed_bytes(&self) -> usize {
        self.backlog.as_ref().map_or(0, |backlog| backlog.encoded_bytes())
    }

    /// Records how many encrypted or compressed bytes are stored with the connection.
    pub(super) fn set_encrypted_or_compressed_bytes(&mut self, bytes: usize) {
        self.bytes = self.bytes - self.encrypted_or_compressed_bytes() + bytes;
        self.backlog.get_or_insert_default().set_encoded_bytes(bytes);
        self.backlog.take_if(|backlog| backlog.is_empty());
    }

    /// Queues a run. Returns false, and queues nothing, if the run is stale.
    #[must_use]
    pub(super) fn push(&mut self, blocks: &mut DeliveryBlocks, run: Run, mark: u64) -> bool {
        let Some(slice) = blocks.acquire_slice(run, mark) else { return false };
        if slice.len == 0 {
            blocks.release_slice(slice);
            return true;
        }

        self.bytes += slice.len as usize;
        if self.first.len == 0 {
            self.first = slice;
            return true;
        }

        let last = self.more.back_mut().unwrap_or(&mut self.first);
        let adjacent = last.block == slice.block && last.start + last.len == slice.start;
        // Marks that are offsets in one stream grow by the pushed length. Different streams must not be merged, or
        // `for_each_unsent` could not report their positions.
        let one_stream = slice.mark == last.mark || slice.mark == last.mark.wrapping_add(u64::from(slice.len));
        if adjacent && one_stream && self.head_left == 0 {
            last.len += slice.len;
            last.mark = slice.mark;
            blocks.release_slice(slice);
        } else {
            self.more.push_back(slice);
        }
        true
    }

    /// Inserts a message after the front piece, which may be partly sent, and after all pieces with [`PRIORITY_MARK`].
    /// The queue must have a piece, and no unsent HTTP head.
    pub(super) fn insert_with_priority(&mut self, blocks: &mut DeliveryBlocks, message: &[u8]) {
        let mut pieces = 0;
        let mut after = 0;
        self.for_each_unsent(&mut |piece| {
            after = if piece.mark == PRIORITY_MARK { pieces } else { after };
            pieces += 1;
        });
        let in_backlog = pieces - self.block_slices().count();
        if let Some(backlog) = &mut self.backlog
            && after < in_backlog
        {
            backlog.insert_copy_after_piece(after, message, PRIORITY_MARK);
            self.bytes += message.len();
        } else {
            let run = blocks.append_for_one_connection(message);
            let slice = blocks.acquire_slice(run, PRIORITY_MARK);
            debug_assert!(slice.is_some(), "a run cannot be stale in the iteration that wrote it");
            if let Some(slice) = slice {
                self.more.insert(after - in_backlog, slice);
                self.bytes += message.len();
            }
        }
    }

    /// Queues an HTTP head and any content in the same run. Bytes that are already queued count as part of the head.
    pub(super) fn push_http_head(&mut self, blocks: &mut DeliveryBlocks, run: Run) {
        let queued = self.push(blocks, run, 0);
        debug_assert!(queued, "an HTTP head must be queued in the iteration that wrote it");
        self.head_left = u32::try_from(self.bytes - self.encrypted_or_compressed_bytes()).unwrap_or(u32::MAX);
    }

    /// Visits the unsent pieces in order.
    pub(super) fn for_each_unsent(&self, visit: &mut dyn FnMut(Unsent)) {
        let mut sent = self.sent;
        let backlog = self.backlog.iter().flat_map(|backlog| backlog.queued_pieces());
        let slices = self.block_slices().map(|slice| QueuedPiece { len: slice.len, mark: slice.mark });
        for piece in backlog.chain(slices) {
            visit(Unsent { mark: piece.mark, bytes: (piece.len - std::mem::take(&mut sent)) as usize });
        }
    }

    /// Returns the unsent bytes in order, as contiguous parts.
    pub(super) fn unsent_byte_slices<'a>(&'a self, blocks: &'a DeliveryBlocks) -> impl Iterator<Item = &'a [u8]> {
        let mut sent = self.sent as usize;
        let backlog = self.backlog.iter().flat_map(|backlog| backlog.byte_slices());
        let slices = self.block_slices().map(|slice| blocks.slice_bytes(slice));
        backlog.chain(slices).map(move |part| part.get(std::mem::take(&mut sent)..).unwrap_or_default())
    }

    /// Returns the unsent bytes of the first piece.
    pub(super) fn first_unsent_slice<'a>(&'a self, blocks: &'a DeliveryBlocks) -> &'a [u8] {
        self.front(blocks).get(self.sent as usize..).unwrap_or_default()
    }

    /// Returns up to `bytes_max` unsent bytes as one slice. They are copied into `scratch` if they span several parts.
    pub(super) fn contiguous_prefix<'a>(
        &'a self,
        blocks: &'a DeliveryBlocks,
        bytes_max: usize,
        scratch: &'a mut Vec<u8>,
    ) -> &'a [u8] {
        let len = self.bytes.min(bytes_max);
        if let Some(whole) = self.first_unsent_slice(blocks).get(..len) {
            return whole;
        }
        scratch.clear();
        for part in self.unsent_byte_slices(blocks) {
            scratch.extend_from_slice(&part[..part.len().min(len - scratch.len())]);
            if scratch.len() == len {
                break;
            }
        }
        scratch
    }

    /// Removes `taken` bytes from the front.
    pub(super) fn discard_sent_bytes(&mut self, blocks: &mut DeliveryBlocks, taken: usize) {
        debug_assert!(taken <= self.bytes, "the socket accepted more bytes than were queued");
        self.bytes = self.bytes.saturating_sub(taken);
        let had_head = self.head_left > 0;
        self.head_left = self.head_left.saturating_sub(u32::try_from(taken).unwrap_or(u32::MAX));
        let left = self.sent as usize + taken;
        self.sent = 0;
        // Nearly every write to a consumer ends the queue's only slice.
        if left > 0 && left == self.first.len as usize && self.backlog.is_none() && self.more.is_empty() {
            blocks.release_slice(std::mem::take(&mut self.first));
        } else if !self.pop_sent_pieces(blocks, left) {
            return;
        }
        self.shrink(if had_head { 0 } else { SLICES_KEPT });
    }

    /// Removes the pieces that the first `left` bytes cover, and records how much of the next is sent. Returns whether
    /// no piece remains.
    #[inline(never)]
    fn pop_sent_pieces(&mut self, blocks: &mut DeliveryBlocks, mut left: usize) -> bool {
        while let Some(len) = self.front_len() {
            if left < len as usize {
                self.sent = left as u32;
                return false;
            }
            left -= len as usize;
            self.pop_front(blocks);
        }
        true
    }

    /// Drops the unsent bytes, except the rest of a partly sent message or of an HTTP head. If `message_len` cannot
    /// measure a message, the rest of its piece is kept.
    pub(super) fn truncate_at_message_boundary(
        &mut self,
        blocks: &mut DeliveryBlocks,
        message_len: fn(&[u8]) -> Option<usize>,
    ) {
        let keep = if self.head_left > 0 {
            self.head_left as usize
        } else {
            next_message_boundary(self.front(blocks), self.sent as usize, message_len) - self.sent as usize
        };
        self.truncate(blocks, keep);
    }

    pub(super) fn clear(&mut self, blocks: &mut DeliveryBlocks) {
        for slice in self.block_slices() {
            blocks.release_slice(*slice);
        }
        *self = Self::default();
    }

    /// Moves all slices up to the last one in a block older than `age` into the backlog. A large block that only this
    /// queue refers to is moved without copying. Returns the bytes moved.
    pub(super) fn move_to_backlog(&mut self, blocks: &mut DeliveryBlocks, age: u64) -> usize {
        let old = self.block_slices().enumerate().filter(|(_, slice)| blocks.block_creation_order(slice) < age);
        let Some((last, _)) = old.last() else { return 0 };
        let backlog = self.backlog.get_or_insert_default();
        let before = backlog.bytes();
        for _ in 0..=last {
            let slice = std::mem::replace(&mut self.first, self.more.pop_front().unwrap_or_default());
            if let Some(memory) = blocks.take_unshared_memory(slice) {
                backlog.push_owned(memory, slice.len, slice.mark);
            } else {
                backlog.push_copy(blocks.slice_bytes(&slice), slice.mark);
                blocks.release_slice(slice);
            }
        }
        backlog.bytes() - before
    }

    fn block_slices(&self) -> impl Iterator<Item = &BlockSlice> {
        (self.first.len > 0).then_some(&self.first).into_iter().chain(&self.more)
    }

    fn front_len(&self) -> Option<u32> {
        match &self.backlog {
            Some(backlog) if backlog.bytes() > 0 => backlog.queued_pieces().next().map(|piece| piece.len),
            _ => (self.first.len > 0).then_some(self.first.len),
        }
    }

    fn front<'a>(&'a self, blocks: &'a DeliveryBlocks) -> &'a [u8] {
        match &self.backlog {
            Some(backlog) if backlog.bytes() > 0 => backlog.front(),
            _ if self.first.len > 0 => blocks.slice_bytes(&self.first),
            _ => &[],
        }
    }

    fn pop_front(&mut self, blocks: &mut DeliveryBlocks) {
        let Some(backlog) = self.backlog.as_mut().filter(|backlog| backlog.bytes() > 0) else {
            blocks.release_slice(std::mem::replace(&mut self.first, self.more.pop_front().unwrap_or_default()));
            return;
        };
        backlog.pop_front();
        if backlog.is_empty() {
            self.backlog = None;
        }
    }

    /// Keeps the first `keep` unsent bytes.
    fn truncate(&mut self, blocks: &mut DeliveryBlocks, keep: usize) {
        let mut left = self.sent as usize + keep;
        if let Some(backlog) = &mut self.backlog {
            backlog.truncate(left);
            left -= backlog.bytes();
            if backlog.is_empty() {
                self.backlog = None;
            }
        }

        let mut shorten = |len: &mut u32| {
            *len = (*len).min(u32::try_from(left).unwrap_or(u32::MAX));
            left -= *len as usize;
            *len > 0
        };
        if self.first.len > 0 && !shorten(&mut self.first.len) {
            blocks.release_slice(std::mem::take(&mut self.first));
        }
        self.more.retain_mut(|slice| {
            let kept = shorten(&mut slice.len);
            if !kept {
                blocks.release_slice(*slice);
            }
            kept
        });

        self.bytes = keep + self.encrypted_or_compressed_bytes();
        // The front piece may end exactly where the socket stopped.
        self.discard_sent_bytes(blocks, 0);
    }

    /// Frees an empty queue's capacity if it exceeds `kept` slices. After an HTTP head, `kept` is 0, because the slices
    /// that could not be merged with the head do not predict later use.
    fn shrink(&mut self, kept: usize) {
        if self.more.capacity() > kept {
            self.more = VecDeque::new();
        }
    }
}

/// Returns the first message boundary in `piece` at or after `sent`.
fn next_message_boundary(piece: &[u8], sent: usize, message_len: fn(&[u8]) -> Option<usize>) -> usize {
    let mut end = 0;
    while end < sent {
        let rest = piece.get(end..).unwrap_or_default();
        end += message_len(rest).filter(|len| (1..=rest.len()).contains(len)).unwrap_or(rest.len().max(1));
    }
    end
}
