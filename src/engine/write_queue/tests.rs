//! Tests of the write queue.

use proptest::prelude::*;

use super::*;
use crate::engine::delivery_blocks::BLOCK_BYTES;
use crate::engine::service::OutputBuffer;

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

fn push(queue: &mut WriteQueue, blocks: &mut DeliveryBlocks, buffer: u8, bytes: &[u8], mark: u64) {
    let run = blocks.append_shared(OutputBuffer(buffer), bytes);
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
    for (buffer, between, expected) in [(0, "", &[(7, 6)][..]), (0, "gap", &[(7, 3); 2]), (1, "gap", &[(7, 3); 2])] {
        let mut queue = WriteQueue::default();
        let mut blocks = DeliveryBlocks::default();
        push(&mut queue, &mut blocks, 0, b"one", 7);
        blocks.append_shared(OutputBuffer(buffer), between.as_bytes());
        push(&mut queue, &mut blocks, buffer, b"two", 7);

        assert_eq!(unsent_pieces(&queue), expected);
        assert_eq!(queued_bytes(&queue, &blocks), b"onetwo");
    }
}

#[test]
fn an_empty_or_stale_run_adds_no_piece() {
    let mut queue = WriteQueue::default();
    let mut blocks = DeliveryBlocks::default();
    let stale = blocks.append_shared(OutputBuffer(1), b"old");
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
    let head = blocks.append_shared(OutputBuffer(0), b"head");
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
        for (buffer, mark) in [(0, 1), (0, 2), (1, 3)] {
            push(&mut queue, &mut blocks, buffer, &length_prefixed_message(2, b'x'), mark);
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
    Push { buffer: u8, len: u8 },
    PushLong,
    InsertAhead(u8),
    Advance(usize),
    SendFirstPiece,
    SetEncoded(usize),
    Detach(usize),
    Truncate,
    EndIteration,
}

fn arbitrary_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (0..3_u8, any::<u8>()).prop_map(|(buffer, len)| Step::Push { buffer, len }),
        1 => Just(Step::PushLong),
        2 => any::<u8>().prop_map(Step::InsertAhead),
        3 => (0..600_usize).prop_map(Step::Advance),
        1 => (0..300_000_usize).prop_map(Step::Advance),
        1 => (0..3_usize).prop_map(Step::Detach),
        1 => Just(Step::SendFirstPiece),
        1 => (0..2_usize).prop_map(Step::SetEncoded),
        1 => Just(Step::Truncate),
        1 => Just(Step::EndIteration),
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
                Step::Push { buffer, len } => {
                    mark += 1;
                    push(&mut queue, &mut blocks, buffer, &length_prefixed_message(len, mark as u8), mark);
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
                Step::Truncate => {
                    queue.truncate_at_message_boundary(&mut blocks, message_len);
                    model.truncate(begun);
                    inserted_end = inserted_end.min(begun);
                }
                Step::EndIteration => blocks.end_iteration(),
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
        // Each of the three buffers keeps its open block, and so do private messages.
        prop_assert!(blocks.bytes_in_use() <= 4 * BLOCK_BYTES);
        prop_assert!(!has_held_slices(&mut blocks));
    }
}
