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

use std::collections::VecDeque;

use crate::engine::delivery_blocks::{BlockSlice, DeliveryBlocks};
use crate::engine::service::{Run, Unsent};
use crate::engine::write_queue::backlog::{Backlog, QueuedPiece};

/// The capacity that `more` keeps when the queue empties, so that consumers of a few lanes do not allocate.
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

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::engine::delivery_blocks::BLOCK_BYTES;
    use crate::engine::service::Lane;

    /// Returns the total length of a test message, whose first byte is the length of its payload.
    fn message_len(bytes: &[u8]) -> Option<usize> {
        bytes.first().map(|len| 1 + usize::from(*len))
    }

    fn length_prefixed_message(len: u8, filler: u8) -> Vec<u8> {
        let mut message = vec![filler; usize::from(len) + 1];
        message[0] = len;
        message
    }

    fn unsent_pieces(queue: &WriteQueue) -> Vec<(u64, usize)> {
        let mut pieces = Vec::new();
        queue.for_each_unsent(&mut |piece| pieces.push((piece.mark, piece.bytes)));
        pieces
    }

    fn queued_bytes(queue: &WriteQueue, blocks: &DeliveryBlocks) -> Vec<u8> {
        queue.unsent_byte_slices(blocks).collect::<Vec<_>>().concat()
    }

    fn has_held_slices(blocks: &mut DeliveryBlocks) -> bool {
        blocks.seal_oldest_blocks_over_limit(0) > 0
    }

    fn push(queue: &mut WriteQueue, blocks: &mut DeliveryBlocks, lane: u8, bytes: &[u8], mark: u64) {
        let run = blocks.append_shared(Lane(lane), bytes);
        assert!(queue.push(blocks, run, mark));
    }

    #[test]
    fn adjacent_bytes_with_unrelated_stream_offsets_stay_separate_pieces() {
        let mut queue = WriteQueue::default();
        let mut blocks = DeliveryBlocks::default();
        push(&mut queue, &mut blocks, 0, b"one", 103);
        push(&mut queue, &mut blocks, 0, b"two", 7);
        assert_eq!(unsent_pieces(&queue), [(103, 3), (7, 3)]);
    }

    #[test]
    fn adjacent_bytes_of_one_stream_merge_and_keep_the_newest_offset() {
        let mut queue = WriteQueue::default();
        let mut blocks = DeliveryBlocks::default();
        push(&mut queue, &mut blocks, 0, b"one", 103);
        push(&mut queue, &mut blocks, 0, b"two", 106);
        push(&mut queue, &mut blocks, 1, b"three", 3);
        assert_eq!(unsent_pieces(&queue), [(106, 6), (3, 5)]);
        queue.discard_sent_bytes(&mut blocks, 4);
        assert_eq!(unsent_pieces(&queue), [(106, 2), (3, 5)]);
        assert_eq!(queued_bytes(&queue, &blocks), b"wothree");
        queue.discard_sent_bytes(&mut blocks, 7);
        assert!(queue.is_empty());
        assert_eq!(unsent_pieces(&queue), []);
    }

    #[test]
    fn bytes_with_the_same_mark_merge_only_if_they_are_adjacent_in_one_block() {
        for (lane, between, expected) in [(0, "", &[(7, 6)][..]), (0, "gap", &[(7, 3); 2]), (1, "gap", &[(7, 3); 2])] {
            let mut queue = WriteQueue::default();
            let mut blocks = DeliveryBlocks::default();
            push(&mut queue, &mut blocks, 0, b"one", 7);
            blocks.append_shared(Lane(lane), between.as_bytes());
            push(&mut queue, &mut blocks, lane, b"two", 7);

            assert_eq!(unsent_pieces(&queue), expected);
            assert_eq!(queued_bytes(&queue, &blocks), b"onetwo");
        }
    }

    #[test]
    fn an_empty_or_stale_run_adds_no_piece() {
        let mut queue = WriteQueue::default();
        let mut blocks = DeliveryBlocks::default();
        let stale = blocks.append_shared(Lane(1), b"old");
        blocks.end_iteration();
        push(&mut queue, &mut blocks, 0, b"one", 1);

        push(&mut queue, &mut blocks, 1, b"", 2);
        assert!(!queue.push(&mut blocks, stale, 3));
        assert_eq!(unsent_pieces(&queue), [(1, 3)]);
    }

    #[test]
    fn the_front_has_a_block_position_only_while_no_piece_is_in_the_backlog() {
        let mut queue = WriteQueue::default();
        let mut blocks = DeliveryBlocks::default();
        let front = |queue: &WriteQueue, blocks: &DeliveryBlocks| {
            queue.front_position_in_block(blocks).map(|origin| (origin.mark, origin.start))
        };
        assert_eq!(front(&queue, &blocks), None);

        push(&mut queue, &mut blocks, 0, b"one", 1);
        queue.move_to_backlog(&mut blocks, u64::MAX);
        push(&mut queue, &mut blocks, 1, b"two", 2);
        assert_eq!(front(&queue, &blocks), None);

        queue.discard_sent_bytes(&mut blocks, 3);
        assert_eq!(front(&queue, &blocks), Some((2, 0)));

        queue.discard_sent_bytes(&mut blocks, 1);
        queue.set_encrypted_or_compressed_bytes(20);
        assert_eq!(front(&queue, &blocks), Some((2, 1)));
    }

    #[test]
    fn an_emptied_queue_keeps_memory_for_few_slices_and_none_after_a_head() {
        for (has_head, pieces, keeps_memory) in [(false, 3, true), (false, SLICES_KEPT + 2, false), (true, 3, false)] {
            let mut queue = WriteQueue::default();
            let mut blocks = DeliveryBlocks::default();
            if has_head {
                let head = blocks.append_for_one_connection(b"head");
                queue.push_http_head(&mut blocks, head);
            }
            (0..pieces).for_each(|piece| push(&mut queue, &mut blocks, piece as u8 % 2, b"message", 1));

            queue.discard_sent_bytes(&mut blocks, queue.bytes());
            assert_eq!(queue.more.capacity() > 0, keeps_memory, "{has_head} {pieces}");
        }
    }

    #[test]
    fn truncation_after_a_sent_head_finds_the_end_of_the_next_message() {
        let mut queue = WriteQueue::default();
        let mut blocks = DeliveryBlocks::default();
        let head = blocks.append_shared(Lane(0), b"head");
        queue.push_http_head(&mut blocks, head);
        push(&mut queue, &mut blocks, 0, &length_prefixed_message(2, b'x').repeat(2), 0);

        queue.discard_sent_bytes(&mut blocks, 5);
        queue.truncate_at_message_boundary(&mut blocks, message_len);
        assert_eq!(queued_bytes(&queue, &blocks), b"xx");
    }

    #[test]
    fn truncation_keeps_everything_up_to_the_end_of_an_unsent_head() {
        let mut queue = WriteQueue::default();
        let mut blocks = DeliveryBlocks::default();
        push(&mut queue, &mut blocks, 0, b"earlier ", 0);
        let head = blocks.append_for_one_connection(b"head");
        queue.push_http_head(&mut blocks, head);
        push(&mut queue, &mut blocks, 0, b" later", 0);

        queue.truncate_at_message_boundary(&mut blocks, message_len);
        assert_eq!(queued_bytes(&queue, &blocks), b"earlier head");

        queue.clear(&mut blocks);
        assert!(!has_held_slices(&mut blocks));
    }

    #[test]
    fn truncation_leaves_only_whole_messages() {
        for sent in 0..=9 {
            let mut queue = WriteQueue::default();
            let mut blocks = DeliveryBlocks::default();
            for (lane, mark) in [(0, 1), (0, 2), (1, 3)] {
                push(&mut queue, &mut blocks, lane, &length_prefixed_message(2, b'x'), mark);
            }
            queue.discard_sent_bytes(&mut blocks, sent);
            queue.truncate_at_message_boundary(&mut blocks, message_len);
            assert_eq!(queue.bytes(), (3 - sent % 3) % 3, "sent {sent}");
            assert_eq!(queued_bytes(&queue, &blocks).len(), queue.bytes());
            queue.clear(&mut blocks);
            blocks.end_iteration();
        }
    }

    #[test]
    fn truncation_keeps_a_partly_sent_head_and_drops_the_rest() {
        let mut queue = WriteQueue::default();
        let mut blocks = DeliveryBlocks::default();
        let head = blocks.append_for_one_connection(b"HTTP/1.1 101\r\n\r\n");
        queue.push_http_head(&mut blocks, head);
        let run = blocks.append_for_one_connection(&length_prefixed_message(5, b'x'));
        assert!(queue.push(&mut blocks, run, 1));
        queue.discard_sent_bytes(&mut blocks, 4);
        queue.truncate_at_message_boundary(&mut blocks, message_len);
        assert_eq!(queued_bytes(&queue, &blocks), b"/1.1 101\r\n\r\n");
    }

    #[test]
    fn truncation_keeps_a_message_of_unknown_length_whole() {
        for unusable_len in [|_: &[u8]| None, |_: &[u8]| Some(7), |_: &[u8]| Some(0)] {
            let mut queue = WriteQueue::default();
            let mut blocks = DeliveryBlocks::default();
            push(&mut queue, &mut blocks, 0, b"abcdef", 1);
            push(&mut queue, &mut blocks, 1, b"next", 2);
            queue.discard_sent_bytes(&mut blocks, 2);
            queue.truncate_at_message_boundary(&mut blocks, unusable_len);
            assert_eq!(queued_bytes(&queue, &blocks), b"cdef");
        }
    }

    #[test]
    fn moving_to_the_backlog_frees_the_delivery_blocks_and_keeps_stream_offsets() {
        let mut queue = WriteQueue::default();
        let mut blocks = DeliveryBlocks::default();
        for mark in 1..=3 {
            push(&mut queue, &mut blocks, 0, &[mark as u8; BLOCK_BYTES], mark);
        }
        queue.discard_sent_bytes(&mut blocks, 10);
        let before = queued_bytes(&queue, &blocks);
        let age = blocks.seal_oldest_blocks_over_limit(BLOCK_BYTES);
        assert_eq!(queue.move_to_backlog(&mut blocks, age), 2 * BLOCK_BYTES);
        blocks.end_iteration();
        assert_eq!(blocks.bytes_in_use(), BLOCK_BYTES);
        assert_eq!(unsent_pieces(&queue), [(1, BLOCK_BYTES - 10), (2, BLOCK_BYTES), (3, BLOCK_BYTES)]);
        assert_eq!(queued_bytes(&queue, &blocks), before);
        queue.discard_sent_bytes(&mut blocks, BLOCK_BYTES);
        assert_eq!(queued_bytes(&queue, &blocks), before[BLOCK_BYTES..]);
        assert!(queue.backlog_bytes() <= 2 * BLOCK_BYTES);
        queue.discard_sent_bytes(&mut blocks, 2 * BLOCK_BYTES - 10);
        assert_eq!((queue.bytes(), queue.backlog_bytes()), (0, 0));
    }

    #[test]
    fn large_unshared_piece_moves_to_the_backlog_without_copying() {
        let large = vec![7; 2 * BLOCK_BYTES];
        for shared in [false, true] {
            let mut queue = WriteQueue::default();
            let mut other = WriteQueue::default();
            let mut blocks = DeliveryBlocks::default();
            push(&mut queue, &mut blocks, 0, b"small", 1);
            let run = blocks.append_for_one_connection(&large);
            assert!(queue.push(&mut blocks, run, 2));
            if shared {
                assert!(other.push(&mut blocks, run, 2));
            }
            push(&mut queue, &mut blocks, 0, b"behind", 3);

            let place = |queue: &WriteQueue, blocks: &DeliveryBlocks| {
                let part = queue.unsent_byte_slices(blocks).find(|part| part.len() >= large.len()).map(<[u8]>::as_ptr);
                part.expect("the large message should be in one part")
            };
            let before = place(&queue, &blocks);
            let all = queued_bytes(&queue, &blocks);

            let age = blocks.seal_oldest_blocks_over_limit(0);
            assert_eq!(queue.move_to_backlog(&mut blocks, age), all.len());
            assert_eq!(place(&queue, &blocks) == before, !shared);
            assert_eq!(unsent_pieces(&queue), [(1, 5), (2, large.len()), (3, 6)]);

            blocks.end_iteration();
            assert_eq!(queued_bytes(&queue, &blocks), all);
            assert_eq!(blocks.bytes_in_use(), if shared { large.len() } else { 0 });

            queue.discard_sent_bytes(&mut blocks, 5 + large.len());
            assert_eq!(queue.backlog_bytes(), 6);
        }
    }

    #[derive(Debug, Clone)]
    enum Step {
        Push { lane: u8, len: u8 },
        PushLong,
        InsertAhead(u8),
        Advance(usize),
        SendFirstPiece,
        SetEncoded(usize),
        Detach(usize),
        Cut,
        EndTurn,
    }

    fn arbitrary_step() -> impl Strategy<Value = Step> {
        prop_oneof![
            4 => (0..3_u8, any::<u8>()).prop_map(|(lane, len)| Step::Push { lane, len }),
            1 => Just(Step::PushLong),
            2 => any::<u8>().prop_map(Step::InsertAhead),
            3 => (0..600_usize).prop_map(Step::Advance),
            1 => (0..300_000_usize).prop_map(Step::Advance),
            1 => (0..3_usize).prop_map(Step::Detach),
            1 => Just(Step::SendFirstPiece),
            1 => (0..2_usize).prop_map(Step::SetEncoded),
            1 => Just(Step::Cut),
            1 => Just(Step::EndTurn),
        ]
    }

    proptest! {
        /// After any sequence of operations, the unsent bytes equal those of a plain vector.
        #[test]
        fn write_queue_behaves_like_a_plain_vector(steps in proptest::collection::vec(arbitrary_step(), 1..80)) {
            let mut queue = WriteQueue::default();
            let mut blocks = DeliveryBlocks::default();
            let mut model: Vec<u8> = Vec::new();
            // The bytes at the front of the model that belong to a partly sent message.
            let mut begun = 0;
            let mut mark = 0;
            // Where the last inserted message ends in the model.
            let mut inserted_end = 0_usize;
            // The encrypted or compressed bytes, which are counted but not stored.
            let mut encoded = 0;

            for step in steps {
                match step {
                    Step::Push { lane, len } => {
                        mark += 1;
                        push(&mut queue, &mut blocks, lane, &length_prefixed_message(len, mark as u8), mark);
                        model.extend(length_prefixed_message(len, mark as u8));
                    }
                    Step::PushLong => {
                        mark += 1;
                        let long = length_prefixed_message(255, mark as u8).repeat(BLOCK_BYTES / 256 + 1);
                        push(&mut queue, &mut blocks, 0, &long, mark);
                        model.extend(long);
                    }
                    Step::InsertAhead(_) if model.is_empty() => {}
                    Step::InsertAhead(len) => {
                        mark += 1;
                        let at = inserted_end.max(queue.first_unsent_slice(&blocks).len());
                        let inserted = length_prefixed_message(len, mark as u8);
                        queue.insert_with_priority(&mut blocks, &inserted);
                        inserted_end = at + inserted.len();
                        model.splice(at..at, inserted);
                    }
                    Step::Advance(_) | Step::SendFirstPiece => {
                        let taken = match step {
                            Step::Advance(taken) => taken.min(model.len()),
                            _ => queue.first_unsent_slice(&blocks).len(),
                        };
                        queue.discard_sent_bytes(&mut blocks, taken);
                        let mut boundary = begun;
                        while boundary < taken {
                            boundary += 1 + usize::from(model[boundary]);
                        }
                        begun = boundary - taken;
                        model.drain(..taken);
                        inserted_end = inserted_end.saturating_sub(taken);
                    }
                    Step::SetEncoded(bytes) => {
                        queue.set_encrypted_or_compressed_bytes(bytes);
                        encoded = bytes;
                    }
                    Step::Detach(keep) => {
                        let age = blocks.seal_oldest_blocks_over_limit(keep * BLOCK_BYTES);
                        queue.move_to_backlog(&mut blocks, age);
                    }
                    Step::Cut => {
                        queue.truncate_at_message_boundary(&mut blocks, message_len);
                        model.truncate(begun);
                        inserted_end = inserted_end.min(begun);
                    }
                    Step::EndTurn => blocks.end_iteration(),
                }

                prop_assert_eq!(queue.bytes(), model.len() + encoded);
                prop_assert_eq!(&queued_bytes(&queue, &blocks), &model);
                let mut sum = 0;
                queue.for_each_unsent(&mut |piece| sum += piece.bytes);
                prop_assert_eq!(sum, model.len());

                let mut scratch = Vec::new();
                prop_assert_eq!(queue.contiguous_prefix(&blocks, 400, &mut scratch), &model[..model.len().min(400)]);
                prop_assert_eq!(queue.first_unsent_slice(&blocks).is_empty(), model.is_empty());
                prop_assert_eq!(queue.encrypted_or_compressed_bytes(), encoded);
                prop_assert_eq!(queue.backlog.is_none(), queue.backlog_bytes() == 0);
            }

            queue.clear(&mut blocks);
            blocks.end_iteration();
            // Each of the three lanes keeps its open block, and so do private messages.
            prop_assert!(blocks.bytes_in_use() <= 4 * BLOCK_BYTES);
            prop_assert!(!has_held_slices(&mut blocks));
        }
    }
}
