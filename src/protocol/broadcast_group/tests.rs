//! Tests [`BroadcastGroup`] against an outbox that records each push.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, SystemTime};

use super::*;
use crate::base::time::{Deadline, Now};
use crate::engine::service::{
    Admits, CoreId, Ending, EventStreamOpen, Group, Lane, Response, UnprocessedBytes, Unsent, WebSocketClose,
    WebSocketUpgrade,
};

/// A queue's capacity in bytes, without its reserve.
const UNRESERVED: usize = 8;
/// A queue's capacity in bytes, with its reserve.
const WHOLE: usize = 12;

/// The write queue of a client that never reads.
#[derive(Debug, Default)]
struct StalledQueue {
    queued: usize,
    /// The accepted pushes and their marks.
    pushes: Vec<(String, u64)>,
    /// Results that the next pushes return instead of being accepted.
    refusals: VecDeque<Pushed>,
}

/// An outbox that implements only what a group calls.
#[derive(Debug, Default)]
struct RecordingOutbox {
    limits: crate::limits::Limits,
    lanes: BTreeMap<u8, String>,
    queues: BTreeMap<ConnId, StalledQueue>,
}

impl RecordingOutbox {
    fn write(&mut self, lane: u8, frame: &str) -> Run {
        self.write_run(Lane(lane), frame.as_bytes())
    }

    fn queue(&mut self, slot: u32) -> &mut StalledQueue {
        self.queues.entry(conn(slot)).or_default()
    }

    /// Empties a connection's queue, and returns its recorded pushes.
    fn take_pushes(&mut self, slot: u32) -> Vec<(String, u64)> {
        std::mem::take(self.queue(slot)).pushes
    }
}

impl Outbox for RecordingOutbox {
    fn limits(&self) -> &crate::limits::Limits {
        &self.limits
    }

    fn metrics(&self) -> &crate::ops::metrics::CoreMetrics {
        unreachable!()
    }

    fn write_run(&mut self, lane: Lane, bytes: &[u8]) -> Run {
        let written = self.lanes.entry(lane.0).or_default();
        let start = u32::try_from(written.len()).unwrap();
        written.push_str(std::str::from_utf8(bytes).unwrap());
        Run { block: lane.0.into(), start, len: u32::try_from(bytes.len()).unwrap() }
    }

    fn push_run(&mut self, conn: ConnId, run: Run, room: QueueShare, mark: u64) -> Pushed {
        let queue = self.queues.entry(conn).or_default();
        if let Some(refusal) = queue.refusals.pop_front() {
            return refusal;
        }
        let most = if room == QueueShare::Unreserved { UNRESERVED } else { WHOLE };
        if queue.queued > 0 && queue.queued + run.len as usize > most {
            return Pushed::Full;
        }
        queue.queued += run.len as usize;
        let lane = &self.lanes[&u8::try_from(run.block).unwrap()];
        queue.pushes.push((lane[run.start as usize..][..run.len as usize].into(), mark));
        Pushed::Queued
    }

    fn now(&self) -> Now {
        unreachable!()
    }
    fn time_of_day(&self) -> SystemTime {
        unreachable!()
    }
    fn core(&self) -> CoreId {
        unreachable!()
    }
    fn cores(&self) -> usize {
        unreachable!()
    }
    fn respond(&mut self, _: ConnId, _: Response) {
        unreachable!()
    }
    fn open_event_stream(&mut self, _: ConnId, _: EventStreamOpen) {
        unreachable!()
    }
    fn upgrade(&mut self, _: ConnId, _: WebSocketUpgrade) {
        unreachable!()
    }
    fn set_heartbeat(&mut self, _: ConnId, _: Duration) {
        unreachable!()
    }
    fn end_event_stream(&mut self, _: ConnId, _: &[u8]) {
        unreachable!()
    }
    fn close_websocket(&mut self, _: ConnId, _: WebSocketClose<'_>) {
        unreachable!()
    }
    fn cut(&mut self, _: ConnId, _: &[u8], _: WebSocketClose<'_>, _: Ending) {
        unreachable!()
    }
    fn write_text_run(&mut self, _: Lane, _: &[u8]) -> Run {
        unreachable!()
    }
    fn push_text(&mut self, _: ConnId, _: &[u8], _: u64) -> Pushed {
        unreachable!()
    }
    fn push(&mut self, _: ConnId, _: &[u8], _: u64) -> Pushed {
        unreachable!()
    }
    fn push_always(&mut self, _: ConnId, _: &[u8], _: u64) -> Pushed {
        unreachable!()
    }
    fn queued_bytes(&self, _: ConnId) -> usize {
        unreachable!()
    }
    fn unsent(&self, _: ConnId, _: &mut dyn FnMut(Unsent)) {
        unreachable!()
    }
    fn notify_drained(&mut self, _: ConnId) {
        unreachable!()
    }
    fn resume(&mut self, _: ConnId) {
        unreachable!()
    }
    fn arm(&mut self, _: ConnId, _: Deadline) {
        unreachable!()
    }
    fn disarm(&mut self, _: ConnId) {
        unreachable!()
    }
    fn admits(&self, _: Group) -> Admits {
        unreachable!()
    }
    fn tell_undone(&mut self, _: Group, _: UnprocessedBytes) {
        unreachable!()
    }
    fn admitted(&mut self, _: Group, _: usize) {
        unreachable!()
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
    let mut out = RecordingOutbox::default();
    let mut group = group_with_members(&[7, 8, 9]);
    for (turn, mark) in [["one", "2", "iii"], ["4", "five", "vi"]].into_iter().zip([7, 14]) {
        for frame in turn {
            let run = out.write(0, frame);
            group.add_frame(run, QueueShare::Unreserved);
        }
        assert!(!group.is_flushed());
        let settled = group.flush(&mut out);
        assert_eq!((settled.queued, settled.behind), (9, vec![]));
        for slot in [7, 8, 9] {
            assert_eq!(out.take_pushes(slot), expected_pushes([(&turn.concat(), mark)]), "{slot}");
        }
        group.recycle_frame_vector(settled.pieces);
        assert!(group.is_flushed(), "frames must not be pushed twice");
    }
}

#[test]
fn non_adjacent_frames_are_pushed_in_order() {
    let mut out = RecordingOutbox::default();
    let mut group = group_with_members(&[7]);
    for (lane, frame) in [(0, "a"), (1, "b"), (0, "c"), (0, "d"), (1, "e")] {
        let run = out.write(lane, frame);
        group.add_frame(run, QueueShare::Unreserved);
    }
    assert_eq!(group.flush(&mut out).queued, 5);
    assert_eq!(out.take_pushes(7), expected_pushes([("a", 1), ("b", 2), ("cd", 4), ("e", 5)]));
}

#[test]
fn stream_offsets_follow_the_added_frames() {
    let mut out = RecordingOutbox::default();
    let mut group = group_with_members(&[7]);
    let run = out.write(0, "one");
    assert_eq!((group.add_frame(run, QueueShare::Whole), group.flushed_offset(), group.end_offset()), (0..3, 0, 3));
    let run = out.write(1, "four");
    assert_eq!((group.add_frame(run, QueueShare::Whole), group.flushed_offset(), group.end_offset()), (3..7, 0, 7));
    let settled = group.flush(&mut out);
    assert_eq!(settled.pieces.iter().map(|piece| piece.start()..piece.end).collect::<Vec<_>>(), [0..3, 3..7]);
    assert_eq!((group.flushed_offset(), group.end_offset()), (7, 7));
    let run = out.write(0, "x");
    assert_eq!((group.add_frame(run, QueueShare::Whole), group.flushed_offset(), group.end_offset()), (7..8, 7, 8));
}

#[test]
fn full_members_are_reported_and_others_get_every_frame() {
    let mut out = RecordingOutbox::default();
    let mut group = group_with_members(&[6, 7, 8, 9]);
    out.queue(7).queued = UNRESERVED - 4;
    out.queue(9).queued = UNRESERVED;
    for frame in ["aaa", "bbb", "c"] {
        let run = out.write(0, frame);
        group.add_frame(run, QueueShare::Unreserved);
    }

    let settled = group.flush(&mut out);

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
    let mut out = RecordingOutbox::default();
    let mut group = group_with_members(&[7, 8]);
    out.queue(7).queued = UNRESERVED - 3;
    out.queue(8).queued = UNRESERVED - 2;
    for (frame, room) in [("aaa", QueueShare::Unreserved), ("bbb", QueueShare::Whole)] {
        let run = out.write(0, frame);
        group.add_frame(run, room);
    }
    let settled = group.flush(&mut out);
    assert_eq!(out.take_pushes(7), expected_pushes([("aaa", 3), ("bbb", 6)]), "the second frame may use the reserve");
    assert_eq!(out.take_pushes(8), expected_pushes([]), "the first frame must not use the reserve");
    assert_eq!(settled.behind, [BackloggedMember { member: GroupMember { conn: conn(8), key: 'b' }, first: 0 }]);
    assert_eq!(settled.queued, 2);
}

#[test]
fn full_member_is_reported_with_its_progress_across_separate_runs() {
    let mut out = RecordingOutbox::default();
    let mut group = group_with_members(&[7]);
    for (lane, frame) in [(0, "aa"), (0, "aa"), (1, "bb"), (1, "bb"), (1, "bb")] {
        let run = out.write(lane, frame);
        group.add_frame(run, QueueShare::Unreserved);
    }
    let settled = group.flush(&mut out);
    assert_eq!((settled.behind[0].first, settled.queued), (4, 4));
    assert_eq!(
        out.take_pushes(7),
        expected_pushes([("aaaa", 4), ("bb", 6), ("bb", 8)]),
        "no frame may be pushed twice"
    );
}

#[test]
fn closed_member_is_skipped_and_not_reported() {
    let mut out = RecordingOutbox::default();
    let mut group = group_with_members(&[7, 8, 9]);
    out.queue(7).refusals = [Pushed::Gone].into();
    out.queue(8).refusals = [Pushed::Full, Pushed::Gone].into();
    for lane in [0, 1] {
        let run = out.write(lane, "x");
        group.add_frame(run, QueueShare::Unreserved);
    }
    let settled = group.flush(&mut out);
    assert_eq!((settled.queued, settled.behind), (2, vec![]));
    assert_eq!((out.take_pushes(7), out.take_pushes(8)), (vec![], vec![]));
    assert_eq!(out.take_pushes(9), expected_pushes([("x", 1), ("x", 2)]));
}

#[test]
fn member_gets_only_frames_added_between_joining_and_leaving() {
    let mut out = RecordingOutbox::default();
    let mut group = group_with_members(&[6, 7, 8]);
    let run = out.write(0, "one");
    group.add_frame(run, QueueShare::Unreserved);
    group.flush(&mut out);
    assert_eq!(group.leave(0), Some('c'), "the last member should move to the free position");
    assert_eq!(group.join(conn(9), 'd'), 2);
    let run = out.write(0, "two");
    group.add_frame(run, QueueShare::Unreserved);
    assert_eq!(group.flush(&mut out).queued, 3);
    assert_eq!(out.take_pushes(6), expected_pushes([("one", 3)]));
    assert_eq!(out.take_pushes(7), expected_pushes([("one", 3), ("two", 6)]));
    assert_eq!(out.take_pushes(8), expected_pushes([("one", 3), ("two", 6)]));
    assert_eq!(out.take_pushes(9), expected_pushes([("two", 6)]));
    assert_eq!(group.leave(2), None, "no member moves when the last one leaves");
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "an assertion of debug builds")]
#[should_panic(expected = "a member joined while frames were pending")]
fn joining_with_pending_frames_panics() {
    let mut out = RecordingOutbox::default();
    let mut group = group_with_members(&[7]);
    let run = out.write(0, "x");
    group.add_frame(run, QueueShare::Unreserved);
    group.join(conn(8), 'b');
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "an assertion of debug builds")]
#[should_panic(expected = "a member left while frames were pending")]
fn leaving_with_pending_frames_panics() {
    let mut out = RecordingOutbox::default();
    let mut group = group_with_members(&[7]);
    let run = out.write(0, "x");
    group.add_frame(run, QueueShare::Unreserved);
    group.leave(0);
}

#[test]
fn a_group_without_members_or_without_frames_pushes_nothing() {
    let mut out = RecordingOutbox::default();
    let mut group = group_with_members(&[]);
    let run = out.write(0, "x");
    group.add_frame(run, QueueShare::Unreserved);
    let settled = group.flush(&mut out);
    assert_eq!((settled.queued, settled.behind, group.end_offset()), (0, vec![], 1));
    group.join(conn(7), 'a');
    let settled = group.flush(&mut out);
    assert_eq!((settled.queued, settled.pieces, out.take_pushes(7)), (0, vec![], vec![]));
}
