//! What a desktop has to tell and has not sent yet.
//!
//! A snapshot makes every older one of its thread redundant, so the queue keeps one for each and may drop the oldest.
//! Other events are never dropped: where one finds no room, the queue closes, and the connection has to end.

use std::collections::BTreeMap;

/// The longest frame of a desktop, in bytes: 16 KiB below what the relay takes.
pub const FRAME_MAX: usize = (32 << 20) - (16 << 10);
/// Bytes that wait at most. A single snapshot that is larger waits beside them.
pub const PENDING_MAX: usize = 4 << 20;
const SNAPSHOTS_MAX: usize = 64;
const OTHERS_MAX: usize = 64;

/// What a frame with a snapshot is about.
#[derive(Debug)]
pub struct Snapshot {
    /// The base session.
    pub session: String,
    pub thread: Option<String>,
    /// Settlement epoch and revision: the greater one is newer.
    pub version: (u64, u64),
    /// Where the snapshot itself begins in the frame; it reaches to the end.
    pub at: usize,
}

/// What became of an event.
#[derive(Debug, PartialEq, Eq)]
pub enum QueueOutcome {
    Waits,
    /// A snapshot that is older than the waiting one, or the same.
    Ignored,
    /// A snapshot that no frame can hold. The next one may be smaller.
    Dropped,
    /// Nobody watches the session.
    Unwatched,
    /// The queue is empty and takes nothing more.
    Closed,
}

#[derive(Debug)]
struct QueuedFrame {
    frame: String,
    snapshot: Option<Snapshot>,
}

impl QueuedFrame {
    fn is_oversized(&self) -> bool {
        self.frame.len() > PENDING_MAX
    }
}

/// The events of one connection.
#[derive(Debug, Default)]
pub struct EventQueue {
    /// By their turn.
    waiting: BTreeMap<u64, QueuedFrame>,
    next_turn: u64,
    closed: bool,
}

impl EventQueue {
    pub fn is_closed(&self) -> bool {
        self.closed
    }

    /// Takes an event that must not be lost.
    pub fn push(&mut self, frame: String) -> QueueOutcome {
        let others = self.waiting.values().filter(|waiting| waiting.snapshot.is_none()).count();
        if self.closed || others == OTHERS_MAX || !self.evict_until_fits(frame.len(), 0) {
            return self.close();
        }
        self.insert_at_position(self.next_turn, QueuedFrame { frame, snapshot: None })
    }

    /// Takes a snapshot. It has the turn of the one that it replaces.
    pub fn push_snapshot(&mut self, snapshot: Snapshot, frame: String) -> QueueOutcome {
        if self.closed {
            return QueueOutcome::Closed;
        }
        if frame.len() > FRAME_MAX {
            return QueueOutcome::Dropped;
        }
        let mut turn = self.next_turn;
        if let Some((at, version, same)) = self.find_queued_snapshot(&snapshot, &frame) {
            if version > snapshot.version || same {
                return QueueOutcome::Ignored;
            }
            if version == snapshot.version {
                return self.close();
            }
            self.waiting.remove(&at);
            turn = at;
        }
        let newest = QueuedFrame { frame, snapshot: Some(snapshot) };
        if newest.is_oversized() {
            self.waiting.retain(|_, waiting| !waiting.is_oversized());
        } else if !self.evict_until_fits(newest.frame.len(), 1) {
            return self.close();
        }
        self.insert_at_position(turn, newest)
    }

    /// Turn and version of the snapshot that waits for the same thread, and whether it is this one.
    fn find_queued_snapshot(&self, newest: &Snapshot, frame: &str) -> Option<(u64, (u64, u64), bool)> {
        self.waiting.iter().find_map(|(turn, waiting)| {
            let snapshot = waiting.snapshot.as_ref()?;
            let same_thread = (&snapshot.session, &snapshot.thread) == (&newest.session, &newest.thread);
            let same = snapshot.version == newest.version && waiting.frame[snapshot.at..] == frame[newest.at..];
            same_thread.then_some((*turn, snapshot.version, same))
        })
    }

    /// Drops the oldest snapshots until so much more fits; false if it never does.
    fn evict_until_fits(&mut self, bytes: usize, snapshots: usize) -> bool {
        loop {
            let regular = || self.waiting.iter().filter(|(_, waiting)| !waiting.is_oversized());
            let mut droppable = regular().filter(|(_, waiting)| waiting.snapshot.is_some()).map(|(turn, _)| *turn);
            let pending: usize = regular().map(|(_, waiting)| waiting.frame.len()).sum();
            if pending + bytes <= PENDING_MAX && droppable.clone().count() + snapshots <= SNAPSHOTS_MAX {
                return true;
            }
            let Some(oldest) = droppable.next() else { return false };
            self.waiting.remove(&oldest);
        }
    }

    fn insert_at_position(&mut self, turn: u64, waiting: QueuedFrame) -> QueueOutcome {
        self.waiting.insert(turn, waiting);
        self.next_turn += 1;
        QueueOutcome::Waits
    }

    fn close(&mut self) -> QueueOutcome {
        self.waiting.clear();
        self.closed = true;
        QueueOutcome::Closed
    }

    /// The frame whose turn it is.
    pub fn pop(&mut self) -> Option<String> {
        self.waiting.pop_first().map(|(_, waiting)| waiting.frame)
    }

    /// Nobody may have what waits for this session any more.
    pub fn discard_session_frames(&mut self, session: &str) {
        self.waiting.retain(|_, waiting| waiting.snapshot.as_ref().is_none_or(|snapshot| snapshot.session != session));
    }
}
