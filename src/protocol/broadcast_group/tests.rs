//! Tests [`BroadcastGroup`] against an outbox that records each push.

use super::*;
use crate::engine::service::OutputBuffer;
use crate::protocol::simulation::outbox::SimOutbox;
use crate::protocol::simulation::socket::Socket;

/// A queue's capacity in bytes, without its reserve.
const UNRESERVED: usize = 8;

/// The outbox of the streams in slots 6 to 9, whose clients never read.
struct StalledStreams(SimOutbox<()>);

impl StalledStreams {
    fn new() -> Self {
        let mut streams = Self(SimOutbox::standalone());
        (6..=9).for_each(|slot| streams.queue(slot).queue_bytes_max = Some(2 * UNRESERVED));
        streams
    }

    fn write(&mut self, buffer: u8, frame: &str) -> Run {
        self.0.write_run(OutputBuffer(buffer), frame.as_bytes())
    }

    fn queue(&mut self, slot: u32) -> &mut Socket {
        self.0.socket_or_new_stream(conn(slot))
    }

    /// Empties a connection's queue, and returns its recorded pushes.
    fn take_pushes(&mut self, slot: u32) -> Vec<(String, u64)> {
        self.queue(slot).discard_unsent();
        let pushes = self.0.calls.as_mut().unwrap().pushed_runs.extract_if(.., |(to, ..)| to.slot == slot);
        pushes.map(|(_, bytes, mark)| (String::from_utf8(bytes).unwrap(), mark)).collect()
    }
}

fn conn(slot: u32) -> ConnId {
    ConnId { slot, generation: 0 }
}

/// Creates a group of the connections in `slots`, with the keys `a`, `b` and so on.
fn group_with_members(slots: &[u32]) -> BroadcastGroup<char> {
    let mut group = BroadcastGroup::default();
    for (place, (slot, key)) in (0..).zip(slots.iter().zip('a'..)) {
        assert_eq!(group.join(conn(*slot), key), place);
    }
    group
}

fn expected_pushes<const N: usize>(pushes: [(&str, u64); N]) -> Vec<(String, u64)> {
    pushes.map(|(text, mark)| (text.into(), mark)).into()
}

#[test]
fn adjacent_frames_are_queued_with_one_push_per_member() {
    let mut out = StalledStreams::new();
    let mut group = group_with_members(&[7, 8, 9]);
    for (frames, mark) in [["one", "2", "iii"], ["4", "five", "vi"]].into_iter().zip([7, 14]) {
        for frame in frames {
            let run = out.write(0, frame);
            group.add_frame(run, QueueShare::Unreserved);
        }
        assert!(!group.is_flushed());
        let settled = group.flush(&mut out.0);
        assert_eq!((settled.queued, settled.behind), (9, vec![]));
        for slot in [7, 8, 9] {
            assert_eq!(out.take_pushes(slot), expected_pushes([(&frames.concat(), mark)]), "{slot}");
        }
        group.recycle_frame_vector(settled.pieces);
        assert!(group.is_flushed(), "frames must not be pushed twice");
    }
}

#[test]
fn non_adjacent_frames_are_pushed_in_order() {
    let mut out = StalledStreams::new();
    let mut group = group_with_members(&[7]);
    for (buffer, frame) in [(0, "a"), (1, "b"), (0, "c"), (0, "d"), (1, "e")] {
        let run = out.write(buffer, frame);
        group.add_frame(run, QueueShare::Unreserved);
    }
    assert_eq!(group.flush(&mut out.0).queued, 5);
    assert_eq!(out.take_pushes(7), expected_pushes([("a", 1), ("b", 2), ("cd", 4), ("e", 5)]));
}

#[test]
fn stream_offsets_follow_the_added_frames() {
    let mut out = StalledStreams::new();
    let mut group = group_with_members(&[7]);
    let run = out.write(0, "one");
    assert_eq!((group.add_frame(run, QueueShare::Whole), group.flushed_offset(), group.end_offset()), (0..3, 0, 3));
    let run = out.write(1, "four");
    assert_eq!((group.add_frame(run, QueueShare::Whole), group.flushed_offset(), group.end_offset()), (3..7, 0, 7));
    let settled = group.flush(&mut out.0);
    assert_eq!(settled.pieces.iter().map(|piece| piece.start()..piece.end).collect::<Vec<_>>(), [0..3, 3..7]);
    assert_eq!((group.flushed_offset(), group.end_offset()), (7, 7));
    let run = out.write(0, "x");
    assert_eq!((group.add_frame(run, QueueShare::Whole), group.flushed_offset(), group.end_offset()), (7..8, 7, 8));
}

#[test]
fn full_members_are_reported_and_others_get_every_frame() {
    let mut out = StalledStreams::new();
    let mut group = group_with_members(&[6, 7, 8, 9]);
    out.queue(7).queued = UNRESERVED - 4;
    out.queue(9).queued = UNRESERVED;
    for frame in ["aaa", "bbb", "c"] {
        let run = out.write(0, frame);
        group.add_frame(run, QueueShare::Unreserved);
    }

    let settled = group.flush(&mut out.0);

    let behind = [(7, 'b', 1), (9, 'd', 0)];
    assert_eq!(
        settled.behind,
        behind.map(|(slot, key, first)| BackloggedMember { member: GroupMember { conn: conn(slot), key }, first })
    );
    assert_eq!(settled.queued, 7);
    assert_eq!(out.take_pushes(7), expected_pushes([("aaa", 3)]), "no frame may follow one that did not fit");
    assert_eq!(out.take_pushes(9), expected_pushes([]));
    for slot in [6, 8] {
        assert_eq!(out.take_pushes(slot), expected_pushes([("aaabbbc", 7)]), "{slot}");
    }
    assert_eq!(
        group.members().iter().map(|member| member.key).collect::<String>(),
        "abcd",
        "full members should stay in the group"
    );
}

#[test]
fn frame_uses_the_queue_reserve_only_if_allowed() {
    let mut out = StalledStreams::new();
    let mut group = group_with_members(&[7, 8]);
    out.queue(7).queued = UNRESERVED - 3;
    out.queue(8).queued = UNRESERVED - 2;
    for (frame, share) in [("aaa", QueueShare::Unreserved), ("bbb", QueueShare::Whole)] {
        let run = out.write(0, frame);
        group.add_frame(run, share);
    }
    let settled = group.flush(&mut out.0);
    assert_eq!(out.take_pushes(7), expected_pushes([("aaa", 3), ("bbb", 6)]), "the second frame may use the reserve");
    assert_eq!(out.take_pushes(8), expected_pushes([]), "the first frame must not use the reserve");
    assert_eq!(settled.behind, [BackloggedMember { member: GroupMember { conn: conn(8), key: 'b' }, first: 0 }]);
    assert_eq!(settled.queued, 2);
}

#[test]
fn full_member_is_reported_with_its_progress_across_separate_runs() {
    let mut out = StalledStreams::new();
    let mut group = group_with_members(&[7]);
    for (buffer, frame) in [(0, "aa"), (0, "aa"), (1, "bb"), (1, "bb"), (1, "bb")] {
        let run = out.write(buffer, frame);
        group.add_frame(run, QueueShare::Unreserved);
    }
    let settled = group.flush(&mut out.0);
    assert_eq!((settled.behind[0].first, settled.queued), (4, 4));
    assert_eq!(
        out.take_pushes(7),
        expected_pushes([("aaaa", 4), ("bb", 6), ("bb", 8)]),
        "no frame may be pushed twice"
    );
}

#[test]
fn closed_member_is_skipped_and_not_reported() {
    let mut out = StalledStreams::new();
    let mut group = group_with_members(&[7, 8, 9]);
    out.queue(7).refusals = [Pushed::Gone].into();
    out.queue(8).refusals = [Pushed::Full, Pushed::Gone].into();
    for buffer in [0, 1] {
        let run = out.write(buffer, "x");
        group.add_frame(run, QueueShare::Unreserved);
    }
    let settled = group.flush(&mut out.0);
    assert_eq!((settled.queued, settled.behind), (2, vec![]));
    assert_eq!((out.take_pushes(7), out.take_pushes(8)), (vec![], vec![]));
    assert_eq!(out.take_pushes(9), expected_pushes([("x", 1), ("x", 2)]));
}

#[test]
fn member_gets_only_frames_added_between_joining_and_leaving() {
    let mut out = StalledStreams::new();
    let mut group = group_with_members(&[6, 7, 8]);
    let run = out.write(0, "one");
    group.add_frame(run, QueueShare::Unreserved);
    group.flush(&mut out.0);
    assert_eq!(group.leave(0), Some('c'), "the last member should move to the free position");
    assert_eq!(group.join(conn(9), 'd'), 2);
    let run = out.write(0, "two");
    group.add_frame(run, QueueShare::Unreserved);
    assert_eq!(group.flush(&mut out.0).queued, 3);
    assert_eq!(out.take_pushes(6), expected_pushes([("one", 3)]));
    assert_eq!(out.take_pushes(7), expected_pushes([("one", 3), ("two", 6)]));
    assert_eq!(out.take_pushes(8), expected_pushes([("one", 3), ("two", 6)]));
    assert_eq!(out.take_pushes(9), expected_pushes([("two", 6)]));
    assert_eq!(group.leave(2), None, "no member moves when the last one leaves");
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "needs a debug build")]
#[should_panic(expected = "a member joined while frames were pending")]
fn joining_with_pending_frames_panics() {
    let mut out = StalledStreams::new();
    let mut group = group_with_members(&[7]);
    let run = out.write(0, "x");
    group.add_frame(run, QueueShare::Unreserved);
    group.join(conn(8), 'b');
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "needs a debug build")]
#[should_panic(expected = "a member left while frames were pending")]
fn leaving_with_pending_frames_panics() {
    let mut out = StalledStreams::new();
    let mut group = group_with_members(&[7]);
    let run = out.write(0, "x");
    group.add_frame(run, QueueShare::Unreserved);
    group.leave(0);
}

#[test]
fn a_group_without_members_or_without_frames_pushes_nothing() {
    let mut out = StalledStreams::new();
    let mut group = group_with_members(&[]);
    let run = out.write(0, "x");
    group.add_frame(run, QueueShare::Unreserved);
    let settled = group.flush(&mut out.0);
    assert_eq!((settled.queued, settled.behind, group.end_offset()), (0, vec![], 1));
    group.join(conn(7), 'a');
    let settled = group.flush(&mut out.0);
    assert_eq!((settled.queued, settled.pieces, out.take_pushes(7)), (0, vec![], vec![]));
}
