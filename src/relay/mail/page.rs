//! The inter-core messages of a replay: cursors, page requests and pages. `owner/replay.rs` describes the phases.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::relay::buffer::{CatchUpCursor, PageEnd, ReplayCursor, SessionBuffer};
use crate::relay::cursor::GapReason;
use crate::relay::event::{Outline, Position};
use crate::relay::filter::Filter;
use crate::relay::mail::SubRef;
use crate::relay::mail::history::HistoryQuery;
use crate::relay::mail::resume::ResumeWalk;

/// A requested resume position in one session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Asked {
    /// The session's name.
    pub session: Arc<str>,
    /// The replay begins after this position, or at the session's first event if it is `None`.
    pub position: Option<Position>,
}

impl Asked {
    /// Returns the position just before an epoch's first event. No event has it, since `seq` is at most 2^63-1.
    #[must_use]
    pub fn before_epoch(epoch: u64) -> Option<Position> {
        epoch.checked_sub(1).map(|epoch| Position { epoch, seq: u64::MAX })
    }

    /// Returns the position of the last event that the client saw. A client that starts at the beginning of a session
    /// or an epoch has none, and gets no gap notice for events that were evicted before it subscribed.
    #[must_use]
    pub fn last_seen(&self) -> Option<Position> {
        self.position.filter(|position| position.seq != u64::MAX)
    }
}

/// A replay's progress on one owner. Unrelated to the cursors that clients see.
#[derive(Debug)]
pub struct Cursor {
    /// The owner's arrival number at registration, up to which the first phase reads.
    pub snapshot: u64,
    /// Whether gaps are reported. They are not for `from=all`, nor for `live=0` without positions (§3).
    pub announce: bool,
    /// Whether live delivery follows the replay.
    pub live: bool,
    /// The current phase.
    pub phase: ReplayPhase,
    /// In a cluster or with a stored history, the source of the current session's events.
    pub source: HistorySource,
}

/// Where a resume reads a session's history. With `AEP_HISTORY`, the disk takes the place of the stream.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum HistorySource {
    /// The owner has not checked yet.
    #[default]
    Undecided,
    /// The owner's buffer, because the stream has nothing older.
    Memory,
    /// The owner's buffer, because the stream has nothing of the session but may have discarded its events.
    Discarded,
    /// A copy from the stream that begins at this position.
    Stream(Option<Position>),
}

/// A phase of a replay, with its progress.
#[derive(Debug)]
pub enum ReplayPhase {
    /// Reading the sessions for which positions were requested.
    Positions {
        /// The unfinished sessions, the current one first.
        asked: VecDeque<Asked>,
        /// The progress in the current session, or `None` if it has not begun.
        at: Option<ReplayCursor>,
    },
    /// Reading all buffered sessions.
    Everything(SessionWalk<ReplayCursor>),
    /// Reading one round of the events that arrived during the replay: those in `(after, until]`.
    CatchingUp {
        /// The arrival number at which the previous round ended.
        after: u64,
        /// The arrival number at which this round ends.
        until: u64,
        /// The progress in this round.
        walk: SessionWalk<CatchUpCursor>,
    },
    /// The replay of a cursor subscription.
    Resume(Box<ResumeWalk>),
    /// Not a replay, but a `/history` query.
    History(Box<HistoryQuery>),
}

/// The progress of a walk over an owner's sessions in name order. It stays valid when sessions are evicted or
/// recreated.
#[derive(Debug)]
pub struct SessionWalk<C> {
    /// The last session visited.
    pub name: Option<Arc<str>>,
    /// The progress in that session, or `None` if it is finished.
    pub at: Option<C>,
}

impl<C: Copy> SessionWalk<C> {
    /// Before the first session.
    pub const BEGINNING: Self = Self { name: None, at: None };

    /// Returns the state after finishing a session.
    #[must_use]
    pub fn behind(name: Arc<str>) -> Self {
        Self { name: Some(name), at: None }
    }

    /// Returns the state after reading a page of a session.
    #[must_use]
    pub fn behind_page(name: Arc<str>, end: &PageEnd<C>) -> Self {
        Self { name: Some(name), at: (!end.finished).then_some(end.next) }
    }
}

impl ReplayPhase {
    /// Returns the phase that reads all sessions from the beginning.
    #[must_use]
    pub fn everything() -> Self {
        Self::Everything(SessionWalk::BEGINNING)
    }
}

/// The recipient of a page, on the core that asked for it.
#[derive(Debug, Clone, Copy)]
pub enum PageRequester {
    /// A subscription's replay.
    Subscription(SubRef),
    /// The `/history` request with this number.
    History(u32),
}

/// A request for the next page.
#[derive(Debug)]
pub struct PageRequest {
    /// The recipient of the page.
    pub requester: PageRequester,
    /// The subscription's filter.
    pub filter: Arc<Filter>,
    /// The point to continue from.
    pub cursor: Cursor,
    /// The buffers to fill.
    pub memory: PageMemory,
}

/// A page's buffers. They travel with the request and return with the page, so that a replay allocates only once.
/// Otherwise the allocator would return each page's memory to the system and fetch it again.
#[derive(Debug, Default)]
pub struct PageMemory {
    /// The buffer for [`Page::items`].
    pub items: Vec<PageItem>,
    /// The buffer for [`Page::bytes`].
    pub bytes: Vec<u8>,
}

/// One item of a page.
#[derive(Debug, Clone, Copy)]
pub enum PageItem {
    /// The following items belong to this session.
    Session {
        /// The offset and length of the session's name in the page's bytes.
        name: (u32, u32),
        /// The session's state, for gap checks.
        note: SessionNote,
    },
    /// Events between the cursor and the next item were evicted.
    Exhausted {
        /// The position at which the session continues.
        earliest: Position,
    },
    /// The requested session has no known position, so the gap check must wait for its first event that has one.
    Unknown {
        /// The requested position.
        asked: Position,
    },
    /// A cursor subscription may have missed events.
    Gap(GapReason),
    /// The items so far are exactly those of a cursor subscription's events up to this arrival number.
    Covered(u64),
    /// An event.
    Event {
        /// The offset and length of the event in the page's bytes.
        raw: (u32, u32),
        /// The event's arrival number.
        arrival: u64,
        /// The event's position, if it has one.
        position: Option<Position>,
        /// The event's position or, if it has none, the position that it was placed after.
        placement: Option<Position>,
        /// The attributes needed to frame the event without parsing it.
        outline: Outline,
    },
}

/// A batch of replayed events and notices, sent from an owner to a reader.
#[derive(Debug)]
pub struct Page {
    /// The recipient of the page.
    pub requester: PageRequester,
    /// The cursor for the next page. `None` if this owner is finished, in which case any live delivery from it starts
    /// now.
    pub next: Option<Cursor>,
    /// The owner's newest arrival number when the page was read.
    pub arrival: u64,
    /// Bytes examined for this page.
    pub scanned: usize,
    /// The contents, in order.
    pub items: Vec<PageItem>,
    /// The bytes that items refer to.
    pub bytes: Vec<u8>,
}

impl Page {
    /// Returns the bytes at an item's offset and length.
    #[must_use]
    pub fn slice(&self, (start, len): (u32, u32)) -> &[u8] {
        self.bytes.get(start as usize..start as usize + len as usize).unwrap_or_default()
    }

    /// Empties the buffers for reuse, and shrinks the byte buffer to at most twice `bytes_max`.
    #[must_use]
    pub fn into_memory(self, bytes_max: usize) -> PageMemory {
        let Self { mut items, mut bytes, .. } = self;
        items.clear();
        bytes.clear();
        bytes.shrink_to(2 * bytes_max);
        PageMemory { items, bytes }
    }

    /// Returns the size of the page's contents in bytes.
    #[must_use]
    pub fn weight(&self) -> usize {
        self.bytes.len() + self.items.len() * size_of::<PageItem>()
    }
}

/// The state of a session that a gap check needs (§3).
#[derive(Debug, Clone, Copy, Default)]
pub struct SessionNote {
    /// The lowest position ever buffered.
    pub lowest: Option<Position>,
    /// The earliest position still buffered, which a gap notice names.
    pub earliest: Option<Position>,
    /// The hash of the agent that began the session, or 0.
    pub agent: u64,
}

impl SessionNote {
    pub(crate) fn of(buffer: &SessionBuffer) -> Self {
        Self { lowest: buffer.marks().lowest_admitted(), earliest: buffer.earliest(), agent: buffer.marks().agent() }
    }
}
