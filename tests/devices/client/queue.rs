//! A desktop's queue of unsent events.
//!
//! A snapshot supersedes the older ones of its thread, so the queue keeps one per thread. A full queue evicts the
//! oldest snapshots. Other events are never evicted: if one does not fit, the queue closes and the desktop must
//! disconnect.

use std::collections::BTreeMap;

/// The maximum size of a desktop's frame in bytes, which is 16 KiB below the relay's limit.
pub const FRAME_MAX: usize = (32 << 20) - (16 << 10);
/// The maximum total of queued bytes. One snapshot above this size may be queued in addition.
pub const PENDING_MAX: usize = 4 << 20;
const SNAPSHOTS_MAX: usize = 64;
const OTHERS_MAX: usize = 64;

/// The metadata of a frame that carries a snapshot.
#[derive(Debug)]
pub struct Snapshot {
    /// The normalized session id.
    pub session: String,
    pub thread: Option<String>,
    /// The settlement epoch and the revision. A greater pair is newer.
    pub version: (u64, u64),
    /// The byte offset of the snapshot, which extends to the end of the frame.
    pub at: usize,
}

/// The result of queueing an event.
#[derive(Debug, PartialEq, Eq)]
pub enum QueueOutcome {
    Waits,
    /// The snapshot is older than the queued one, or identical to it.
    Ignored,
    /// The snapshot's frame exceeds [`FRAME_MAX`]. The queue stays open.
    Dropped,
    /// No phone watches the session.
    Unwatched,
    /// The queue has discarded its contents and accepts no more events.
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

/// The unsent events of one connection.
#[derive(Debug, Default)]
pub struct EventQueue {
    /// The frames, keyed by their position in the sending order.
    waiting: BTreeMap<u64, QueuedFrame>,
    next_position: u64,
    closed: bool,
}

impl EventQueue {
    pub fn is_closed(&self) -> bool {
        self.closed
    }

    /// Queues an event that must not be evicted. Closes the queue if the event does not fit.
    pub fn push(&mut self, frame: String) -> QueueOutcome {
        let others = self.waiting.values().filter(|waiting| waiting.snapshot.is_none()).count();
        if self.closed || others == OTHERS_MAX || !self.evict_until_fits(frame.len(), 0) {
            return self.close();
        }
        self.insert_at_position(self.next_position, QueuedFrame { frame, snapshot: None })
    }

    /// Queues a snapshot. If it replaces an older one, it takes that one's position.
    pub fn push_snapshot(&mut self, snapshot: Snapshot, frame: String) -> QueueOutcome {
        if self.closed {
            return QueueOutcome::Closed;
        }
        if frame.len() > FRAME_MAX {
            return QueueOutcome::Dropped;
        }
        let mut position = self.next_position;
        if let Some((at, version, same)) = self.find_queued_snapshot(&snapshot, &frame) {
            if version > snapshot.version || same {
                return QueueOutcome::Ignored;
            }
            if version == snapshot.version {
                return self.close();
            }
            self.waiting.remove(&at);
            position = at;
        }
        let newest = QueuedFrame { frame, snapshot: Some(snapshot) };
        if newest.is_oversized() {
            self.waiting.retain(|_, waiting| !waiting.is_oversized());
        } else if !self.evict_until_fits(newest.frame.len(), 1) {
            return self.close();
        }
        self.insert_at_position(position, newest)
    }

    /// Returns the position and version of the same thread's queued snapshot, and whether it is identical to `newest`.
    fn find_queued_snapshot(&self, newest: &Snapshot, frame: &str) -> Option<(u64, (u64, u64), bool)> {
        self.waiting.iter().find_map(|(position, waiting)| {
            let snapshot = waiting.snapshot.as_ref()?;
            let same_thread = (&snapshot.session, &snapshot.thread) == (&newest.session, &newest.thread);
            let same = snapshot.version == newest.version && waiting.frame[snapshot.at..] == frame[newest.at..];
            same_thread.then_some((*position, snapshot.version, same))
        })
    }

    /// Evicts the oldest snapshots until `bytes` more bytes and `snapshots` more snapshots fit. Returns whether they
    /// do.
    fn evict_until_fits(&mut self, bytes: usize, snapshots: usize) -> bool {
        loop {
            let regular = || self.waiting.iter().filter(|(_, waiting)| !waiting.is_oversized());
            let mut droppable =
                regular().filter(|(_, waiting)| waiting.snapshot.is_some()).map(|(position, _)| *position);
            let pending: usize = regular().map(|(_, waiting)| waiting.frame.len()).sum();
            if pending + bytes <= PENDING_MAX && droppable.clone().count() + snapshots <= SNAPSHOTS_MAX {
                return true;
            }
            let Some(oldest) = droppable.next() else { return false };
            self.waiting.remove(&oldest);
        }
    }

    fn insert_at_position(&mut self, position: u64, waiting: QueuedFrame) -> QueueOutcome {
        self.waiting.insert(position, waiting);
        self.next_position += 1;
        QueueOutcome::Waits
    }

    fn close(&mut self) -> QueueOutcome {
        self.waiting.clear();
        self.closed = true;
        QueueOutcome::Closed
    }

    /// Removes and returns the next frame to send.
    pub fn pop(&mut self) -> Option<String> {
        self.waiting.pop_first().map(|(_, waiting)| waiting.frame)
    }

    /// Discards a session's queued snapshots, which are no longer authorized.
    pub fn discard_session_frames(&mut self, session: &str) {
        self.waiting.retain(|_, waiting| waiting.snapshot.as_ref().is_none_or(|snapshot| snapshot.session != session));
    }
}
