//! Checks that consumers decode exactly their uncompressed streams, and that they share the work.

use std::io::Read;

use flate2::read::GzDecoder;
use flate2::{Decompress, FlushDecompress};
use proptest::prelude::*;

use super::*;
use crate::engine::service::OutputBuffer;
use crate::limits::LONG_FRAMES_BYTES_MAX;
use crate::wire::http1::StreamFraming::{Chunked, UntilClose};
use crate::wire::http1::chunk::chunk_len;
use crate::wire::websocket::frame::{encode_ping, encode_text, frame_len};

const MESSAGE_BYTES_MAX: usize = LONG_FRAMES_BYTES_MAX / 2;
const HEARTBEAT: &str = ": ping\n\n";
const CODINGS: [Coding; 4] = [
    Coding::Gzip { input: Chunked, output: Chunked },
    Coding::Gzip { input: UntilClose, output: UntilClose },
    Coding::WebSocket { takeover: true },
    Coding::WebSocket { takeover: false },
];
/// The mark of bytes that are queued for one consumer.
const PRIVATE: u64 = 1 << 63;

struct TestConsumer {
    group: usize,
    state: Box<CompressionState>,
    queue: WriteQueue,
    /// What the consumer would receive without compression, and what it has received.
    plain: Vec<u8>,
    wire: Vec<u8>,
    is_open: bool,
}

/// A core with two groups of consumers.
struct TestCore {
    coding: Coding,
    compressors: Compressors,
    blocks: DeliveryBlocks,
    groups: [(Option<StreamKey>, u64); 2],
    consumers: Vec<TestConsumer>,
    events: u64,
}

impl TestCore {
    fn new(coding: Coding, compressors_max: usize) -> Self {
        let settings = Limits { compressors_max, ..Limits::default() };
        let compressors = Compressors::new(&settings);
        let blocks = DeliveryBlocks::default();
        Self { coding, compressors, blocks, groups: Default::default(), consumers: Vec::new(), events: 0 }
    }

    fn frame_text(&self, text: &str) -> Vec<u8> {
        let mut out = Vec::new();
        match self.coding {
            Coding::Gzip { input, .. } => input.encode(&mut out, text.as_bytes()),
            Coding::WebSocket { .. } if text == HEARTBEAT => encode_ping(&mut out, b""),
            Coding::WebSocket { .. } => encode_text(&mut out, text.as_bytes()),
        }
        out
    }

    /// Returns a framed event of `len` bytes that resembles earlier events, but differs from each.
    fn next_event(&mut self, len: usize) -> Vec<u8> {
        self.events += 1;
        let mut text = format!("data: {} ", self.events);
        for word in 0..len as u64 / 8 {
            let salt = if word % 16 == 0 { self.events } else { 0 };
            text += &format!("{:08x}", (word + (salt << 20)).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32);
        }
        self.frame_text(&(text + "\n\n"))
    }

    fn add_consumer(&mut self, group: usize) {
        let mut wire = Vec::new();
        let mut checksum = GzipChecksum::default();
        if let Coding::Gzip { output, .. } = self.coding {
            checksum = GzipChecksum::write_gzip_header(output, b": open\n\n", &mut wire);
            assert!(ends_with_sync_flush(self.coding, &wire), "an inflater may hold back the first message");
        }
        let plain = if wire.is_empty() { Vec::new() } else { self.frame_text(": open\n\n") };
        let mut state = CompressionState::new(self.coding, checksum);
        self.compressors.join_shared_stream(&mut self.groups[group].0, &mut state);
        self.consumers.push(TestConsumer { group, state, queue: WriteQueue::default(), plain, wire, is_open: true });
    }

    /// Sends an event to the groups in the bit set `groups`, except to the consumer `dropped`.
    fn publish(&mut self, len: usize, groups: u8, dropped: Option<usize>) {
        let event = self.next_event(len);
        let run = self.blocks.append_shared(OutputBuffer(0), &event);
        for (group, (key, end)) in self.groups.iter_mut().enumerate().filter(|(group, _)| groups >> group & 1 == 1) {
            *end += event.len() as u64;
            key.iter().for_each(|key| self.compressors.set_stream_end_offset(*key, *end));
            for (index, consumer) in self.consumers.iter_mut().enumerate() {
                if consumer.group == group && consumer.is_open && Some(index) != dropped {
                    assert!(consumer.queue.push(&mut self.blocks, run, *end));
                    consumer.plain.extend(&event);
                }
            }
        }
    }

    fn push_to_one_consumer(&mut self, index: usize, bytes: &[u8], mark: u64) {
        let run = self.blocks.append_for_one_connection(bytes);
        assert!(self.consumers[index].queue.push(&mut self.blocks, run, mark));
        self.consumers[index].plain.extend(bytes);
    }

    fn send_heartbeat(&mut self, index: usize) {
        if self.consumers[index].queue.is_empty() {
            self.push_to_one_consumer(index, &self.frame_text(HEARTBEAT), 0);
        }
    }

    /// Makes one write. Returns its length and the work spent on a shared stream.
    fn write_once_to_consumer(&mut self, index: usize) -> (usize, usize) {
        let TestConsumer { state, queue, wire, .. } = &mut self.consumers[index];
        let mut out = Vec::new();
        let job = EncodeJob { state, queue, heartbeat: HEARTBEAT.as_bytes(), now: Now(0) };
        let work = self.compressors.encode_queue_front(job, &mut self.blocks, &mut out);
        assert!(out.len() <= crate::engine::socket::tls::PLAINTEXT_BYTES_MAX);
        assert!(work <= WRITE_WORK_BYTES + PIECE_BYTES_MAX + 2 * PIECE_WORK_BYTES, "one write stalls the core");
        assert!(self.compressors.long_frames.bytes_toward_memory_limit() <= LONG_FRAMES_BYTES_MAX);
        assert!(state.is_finished() || ends_with_sync_flush(self.coding, &out), "an inflater may hold back this write");
        wire.extend(&out);
        (out.len(), work)
    }

    /// Empties all queues. Returns the bytes written to each consumer, and the work spent on shared streams.
    fn flush(&mut self) -> (Vec<usize>, usize) {
        let mut lens = vec![0; self.consumers.len()];
        let mut total_work = 0;
        while self.consumers.iter().any(|consumer| !consumer.queue.is_empty()) {
            self.compressors.begin_flush();
            for (index, total) in lens.iter_mut().enumerate() {
                let (len, work) = self.write_once_to_consumer(index);
                *total += len;
                total_work += work;
            }
        }
        self.blocks.end_iteration();
        (lens, total_work)
    }

    fn end_consumer(&mut self, index: usize, disconnects: bool) {
        let consumer = &mut self.consumers[index];
        consumer.is_open = false;
        if disconnects {
            let before = consumer.queue.bytes();
            let message_len: fn(&[u8]) -> Option<usize> = match self.coding {
                Coding::Gzip { input: Chunked, .. } => chunk_len,
                Coding::Gzip { .. } => |bytes| memchr::memmem::find(bytes, b"\n\n").map(|end| end + 2),
                Coding::WebSocket { .. } => frame_len,
            };
            consumer.queue.truncate_at_message_boundary(&mut self.blocks, message_len);
            consumer.plain.truncate(consumer.plain.len() - (before - consumer.queue.bytes()));
            self.compressors.leave_shared_stream(&mut consumer.state);
        }
        if matches!(self.coding, Coding::Gzip { .. }) {
            let run = self.blocks.append_for_one_connection(END_MARKER);
            assert!(consumer.queue.push(&mut self.blocks, run, 0));
            consumer.state.on_end_marker_queued();
        }
    }

    /// Ends all consumers and checks what they received. Returns the number of heartbeats that came early.
    fn finish_and_verify(mut self) -> usize {
        for index in 0..self.consumers.len() {
            if self.consumers[index].is_open {
                self.end_consumer(index, false);
            }
        }
        self.flush();
        let mut early = 0;
        for TestConsumer { plain, wire, state, .. } in &mut self.consumers {
            let mut expected = decode_messages(self.coding, plain, false).into_iter().peekable();
            for message in decode_messages(self.coding, wire, true) {
                if expected.next_if_eq(&message).is_none() {
                    assert!(message == HEARTBEAT && matches!(self.coding, Coding::Gzip { .. }), "{message:.60}");
                    early += 1;
                }
            }
            assert_eq!(expected.count(), 0, "messages are missing");
            self.compressors.leave_shared_stream(state);
        }
        assert_eq!(self.compressors.active_compressor_count(), 0);
        early
    }
}

/// Returns whether a write to a gzip body is empty or ends with a sync flush. Some inflaters yield nothing before one.
fn ends_with_sync_flush(coding: Coding, write: &[u8]) -> bool {
    match coding {
        Coding::Gzip { output: Chunked, .. } => write.is_empty() || write.ends_with(b"\0\0\xff\xff\r\n"),
        Coding::Gzip { output: UntilClose, .. } => write.is_empty() || write.ends_with(b"\0\0\xff\xff"),
        Coding::WebSocket { .. } => true,
    }
}

/// Decodes a connection's bytes as a client does.
fn decode_messages(coding: Coding, mut bytes: &[u8], is_compressed: bool) -> Vec<String> {
    let Coding::Gzip { output, .. } = coding else {
        return decode_websocket_messages(bytes, coding == Coding::WebSocket { takeover: true });
    };
    let mut body = if output == Chunked { Vec::new() } else { std::mem::take(&mut bytes).to_vec() };
    assert!(output == UntilClose || !is_compressed || bytes.ends_with(b"\r\n0\r\n\r\n"));
    while !bytes.is_empty() {
        let (chunk, rest) = bytes.split_at(chunk_len(bytes).unwrap());
        body.extend(chunk[chunk.iter().position(|byte| *byte == b'\n').unwrap() + 1..].strip_suffix(b"\r\n").unwrap());
        bytes = rest;
    }
    let mut text = String::new();
    // The decoder verifies the CRC and the length.
    if is_compressed {
        GzDecoder::new(&body[..]).read_to_string(&mut text)
    } else {
        (&body[..]).read_to_string(&mut text)
    }
    .unwrap();
    text.split_inclusive("\n\n").map(str::to_owned).collect()
}

fn decode_websocket_messages(mut bytes: &[u8], takeover: bool) -> Vec<String> {
    let mut inflater = Decompress::new(false);
    let mut messages = Vec::new();
    while !bytes.is_empty() {
        let (frame, rest) = bytes.split_at(frame_len(bytes).unwrap());
        bytes = rest;
        let first = frame[0];
        assert!(first & 0x80 != 0 && first & 0x0f != 0, "a message is fragmented");
        let mut payload = frame[[2, 4, 10][usize::from(frame[1].saturating_sub(125))]..].to_vec();
        if first & 0x40 != 0 {
            if !takeover {
                inflater.reset(false);
            }
            let deflated = [&payload[..], &[0, 0, 0xff, 0xff]].concat();
            payload = Vec::with_capacity(MESSAGE_BYTES_MAX.min(1100 * deflated.len()));
            inflater.decompress_vec(&deflated, &mut payload, FlushDecompress::Sync).unwrap();
        }
        messages.push(format!("{} {}", first & 0x0f, String::from_utf8(payload).unwrap()));
    }
    messages
}

#[derive(Debug, Clone)]
enum TestStep {
    Join(usize),
    Publish { len: usize, groups: u8, dropped: Option<usize> },
    Replay { index: usize, events: usize },
    Reply(usize),
    Heartbeat(usize),
    AllHeartbeats,
    Write(usize),
    Flush,
    Detach(usize),
    Move(usize),
    End { index: usize, disconnects: bool },
}

fn arbitrary_step() -> impl Strategy<Value = TestStep> {
    let index = || 0..6_usize;
    // Some lengths put the end of a message near the end of a piece.
    let len = prop_oneof![16 => 0..3000_usize, 1 => 32_740..32_770_usize, 1 => 60_000..100_000_usize];
    prop_oneof![
        3 => (0..2_usize).prop_map(TestStep::Join),
        14 => (len, 1..4_u8, prop::option::weighted(0.1, index()))
            .prop_map(|(len, groups, dropped)| TestStep::Publish { len, groups, dropped }),
        2 => (index(), 1..80_usize).prop_map(|(index, events)| TestStep::Replay { index, events }),
        2 => index().prop_map(TestStep::Reply),
        3 => index().prop_map(TestStep::Heartbeat),
        1 => Just(TestStep::AllHeartbeats),
        8 => index().prop_map(TestStep::Write),
        6 => Just(TestStep::Flush),
        1 => index().prop_map(TestStep::Detach),
        1 => index().prop_map(TestStep::Move),
        1 => (index(), any::<bool>()).prop_map(|(index, disconnects)| TestStep::End { index, disconnects }),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// The only difference allowed is a heartbeat that another member of the group has had, and that comes early.
    #[test]
    fn each_consumer_inflates_to_its_uncompressed_stream(
        coding in prop::sample::select(&CODINGS[..]),
        compressors in 0..3_usize,
        steps in prop::collection::vec(arbitrary_step(), 1..120),
    ) {
        let mut core = TestCore::new(coding, compressors);
        let mut has_lone_heartbeats = false;
        core.add_consumer(0);
        core.add_consumer(0);

        for step in steps {
            let is_open = |index: usize| core.consumers.get(index).is_some_and(|consumer| consumer.is_open);
            match step {
                TestStep::Join(group) if core.consumers.len() < 6 => core.add_consumer(group),
                TestStep::Publish { len, groups, dropped } => core.publish(len, groups, dropped),
                TestStep::Replay { index, events } if is_open(index) => {
                    let page: Vec<u8> = (0..events).flat_map(|_| core.next_event(500)).collect();
                    core.push_to_one_consumer(index, &page, PRIVATE);
                }
                TestStep::Reply(index) if is_open(index) => core.push_to_one_consumer(index, &core.frame_text(": x\n\n"), PRIVATE),
                TestStep::Heartbeat(index) if is_open(index) => {
                    has_lone_heartbeats = true;
                    core.send_heartbeat(index);
                }
                TestStep::AllHeartbeats => {
                    core.flush();
                    let open: Vec<usize> = (0..core.consumers.len()).filter(|at| core.consumers[*at].is_open).collect();
                    open.into_iter().for_each(|index| core.send_heartbeat(index));
                }
                TestStep::Write(index) if index < core.consumers.len() => drop(core.write_once_to_consumer(index)),
                TestStep::Flush => drop(core.flush()),
                TestStep::Detach(index) if is_open(index) => {
                    core.consumers[index].queue.move_to_backlog(&mut core.blocks, u64::MAX);
                }
                TestStep::Move(index) if is_open(index) => {
                    let consumer = &mut core.consumers[index];
                    consumer.group ^= 1;
                    core.compressors.join_shared_stream(&mut core.groups[consumer.group].0, &mut consumer.state);
                }
                TestStep::End { index, disconnects } if is_open(index) => core.end_consumer(index, disconnects),
                _ => {}
            }
        }

        let early_heartbeats = core.finish_and_verify();
        prop_assert!(has_lone_heartbeats || early_heartbeats == 0);
    }
}

/// Publishes an event of 500 bytes to `groups`, and returns what [`TestCore::flush`] returns.
fn publish_and_flush(core: &mut TestCore, groups: u8) -> (Vec<usize>, usize) {
    core.publish(500, groups, None);
    core.flush()
}

/// An event of 500 bytes is shorter than this if it was compressed with history, and longer otherwise.
const WITH_HISTORY: usize = 120;

#[test]
fn event_is_compressed_once_and_new_consumer_joins_shared_stream_after_one_reset() {
    for coding in &CODINGS[..3] {
        let mut core = TestCore::new(*coding, 1);
        (0..20).for_each(|_| core.add_consumer(0));
        publish_and_flush(&mut core, 1);
        let (lens, work) = publish_and_flush(&mut core, 1);
        assert!(lens.iter().all(|len| *len < WITH_HISTORY), "{lens:?}");
        assert!(work < 600 + PIECE_WORK_BYTES);
        core.add_consumer(0);
        let rounds: Vec<Vec<usize>> = (0..200).map(|_| publish_and_flush(&mut core, 1).0).collect();
        assert_eq!(rounds.iter().filter(|lens| lens[0] > 250).count(), 1, "expected exactly one reset");
        assert!(rounds[0][20] > WITH_HISTORY && rounds[0][20] < 500, "the joiner is compressed without history");
        assert!(rounds[100..].iter().all(|lens| lens[20] == lens[0]), "the joiner is in step");
        core.finish_and_verify();
    }
}

#[test]
fn heartbeats_and_short_websocket_replies_keep_consumers_on_the_shared_stream() {
    for coding in &CODINGS[..3] {
        let mut core = TestCore::new(*coding, 1);
        (0..4).for_each(|_| core.add_consumer(0));
        publish_and_flush(&mut core, 1);
        for index in [0, 1, 0] {
            core.send_heartbeat(index);
            core.flush();
        }
        if matches!(coding, Coding::WebSocket { .. }) {
            core.push_to_one_consumer(2, &core.frame_text(r#"{"type":"pong"}"#), PRIVATE);
        }
        let (lens, _) = publish_and_flush(&mut core, 1);
        assert!(lens.iter().all(|len| *len < WITH_HISTORY), "{lens:?}");
        core.finish_and_verify();
    }
}

#[test]
fn a_long_websocket_message_is_compressed_once_for_all_groups() {
    let mut core = TestCore::new(CODINGS[2], 2);
    (0..4).for_each(|index| core.add_consumer(index % 2));
    publish_and_flush(&mut core, 3);
    core.publish(1 << 20, 3, None);
    let (lens, work) = core.flush();
    assert!((1 << 20..5 << 18).contains(&work) && lens.iter().all(|len| *len < 3 << 18), "{work} {lens:?}");
    publish_and_flush(&mut core, 3);
    let (lens, _) = publish_and_flush(&mut core, 3);
    assert!(lens.iter().all(|len| *len < WITH_HISTORY), "the consumers are in step again: {lens:?}");
    core.finish_and_verify();
}

#[test]
fn disconnect_drops_a_long_websocket_message_unless_its_frame_has_begun() {
    for has_begun in [false, true] {
        let mut core = TestCore::new(CODINGS[2], 1);
        core.add_consumer(0);
        core.publish(300_000, 1, None);
        while core.write_once_to_consumer(0).0 == 0 && has_begun {}
        core.end_consumer(0, true);
        assert_eq!(core.consumers[0].queue.is_empty(), !has_begun);
        // A `closing` message can be long too.
        let closing = core.next_event(200_000);
        core.push_to_one_consumer(0, &closing, PRIVATE);
        core.finish_and_verify();
    }
}

#[test]
fn a_long_websocket_message_goes_uncompressed_beyond_the_size_or_memory_limit() {
    let mut core = TestCore::new(CODINGS[3], 0);
    let lens = [MESSAGE_BYTES_MAX, MESSAGE_BYTES_MAX - 10, MESSAGE_BYTES_MAX - 10, 100_000];
    for (index, len) in lens.into_iter().enumerate() {
        core.add_consumer(0);
        core.push_to_one_consumer(index, &core.frame_text(&"x".repeat(len)), PRIVATE);
    }
    let (sent, _) = core.flush();
    let is_compressed: Vec<bool> = sent.iter().zip(lens).map(|(sent, len)| *sent < len).collect();
    assert_eq!(is_compressed, [false, true, true, false], "{sent:?}");
    core.push_to_one_consumer(3, &core.frame_text(&"x".repeat(100_000)), PRIVATE);
    assert!(core.flush().0[3] < 1000, "the memory is free again");
    core.finish_and_verify();
}

#[test]
fn long_websocket_messages_of_replays_share_the_work_limit() {
    let mut core = TestCore::new(CODINGS[2], 1);
    for index in 0..10 {
        core.add_consumer(0);
        let event = core.next_event(60_000);
        core.push_to_one_consumer(index, &event, PRIVATE);
    }
    assert_eq!((0..10).filter(|index| core.write_once_to_consumer(*index).0 > 0).count(), 1);
    core.finish_and_verify();
}

#[test]
fn the_last_compressor_moves_to_the_group_that_saves_most() {
    let mut core = TestCore::new(CODINGS[0], 1);
    core.add_consumer(0);
    publish_and_flush(&mut core, 1);
    (0..10).for_each(|_| core.add_consumer(1));
    let (lens, _) = publish_and_flush(&mut core, 3);
    assert!(lens[0] < WITH_HISTORY && lens[1] > WITH_HISTORY, "{lens:?}");
    let lens = (0..20).map(|_| publish_and_flush(&mut core, 3).0).last().unwrap();
    assert!(lens[0] > WITH_HISTORY && lens[10] < WITH_HISTORY, "{lens:?}");
    assert_eq!(core.compressors.active_compressor_count(), 1);
    core.finish_and_verify();
}

#[test]
fn beyond_the_work_limit_replays_wait_and_live_events_go_uncompressed() {
    let mut core = TestCore::new(CODINGS[0], 0);
    for index in 0..20 {
        core.add_consumer(0);
        let page: Vec<u8> = (0..40).flat_map(|_| core.next_event(500)).collect();
        core.push_to_one_consumer(index, &page, PRIVATE);
    }
    let written = (0..20).filter(|index| core.write_once_to_consumer(*index).0 > 0).count();
    assert_eq!(written, 4, "64 KiB of replays per flush, in pages of 20 KiB");
    core.flush();
    let lens: Vec<usize> = (0..100)
        .map(|_| {
            core.publish(500, 1, None);
            core.write_once_to_consumer(0).0
        })
        .collect();
    assert!(lens[0] < 500 && lens[99] > 500, "{lens:?}");
    core.finish_and_verify();
}

#[test]
fn a_compressed_consumer_takes_little_memory() {
    assert!(crate::base::memory_footprint::allocation_bytes(size_of::<CompressionState>()) <= 112);
}
