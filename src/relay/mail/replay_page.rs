//! The inter-core messages of a replay: page requests and pages.

use std::sync::Arc;

use crate::relay::buffer::{Marks, SessionBuffer};
use crate::relay::cursor::GapReason;
use crate::relay::event::{Outline, Position};
use crate::relay::filter::Filter;
use crate::relay::mail::read_progress::ReadProgress;
use crate::relay::mail::{ByteCharge, SubRef};

/// The recipient of a page, on the core that asked for it.
#[derive(Debug, Clone, Copy)]
pub(crate) enum PageRequester {
    /// A subscription's replay.
    Subscription(SubRef),
    /// The `/history` request with this number.
    History(u32),
}

/// A request for the next page.
#[derive(Debug)]
pub(crate) struct PageRequest {
    /// The recipient of the page.
    pub(crate) requester: PageRequester,
    /// The subscription's filter.
    pub filter: Arc<Filter>,
    /// The point to continue from.
    pub progress: ReadProgress,
    /// The buffers to fill. Another store or owner may have begun to.
    pub memory: PageBuffers,
}

/// What an owner's memory has of a session that it could not serve.
#[derive(Debug, Clone, Copy)]
#[cfg_attr(not(feature = "cluster"), allow(dead_code, reason = "only the cluster thread compares it"))]
pub(crate) struct CachedSession {
    pub(crate) marks: Marks,
    pub(crate) earliest: Option<Position>,
    /// The first and the last arrival number that `marks` certainly covers.
    pub(crate) known_since: u64,
    pub(crate) last_arrival: u64,
    /// Whether memory can serve the read, unless it needs events from before those.
    pub(crate) needs_confirmation: bool,
}

/// A page's buffers. They travel with the request and return with the page, so that a replay allocates only once.
/// Otherwise the allocator would return each page's memory to the system and fetch it again.
#[derive(Debug, Default)]
pub(crate) struct PageBuffers {
    /// The buffer for [`Page::items`].
    pub items: Vec<PageItem>,
    /// The buffer for [`Page::bytes`].
    pub bytes: Vec<u8>,
}

/// One item of a page.
#[derive(Debug, Clone, Copy)]
pub(crate) enum PageItem {
    /// The following items belong to this session.
    Session {
        /// The offset and length of the session's name in the page's bytes.
        name: (u32, u32),
        /// The session's state, for gap checks.
        note: SessionGapState,
    },
    /// Events before the next item were evicted.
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
    /// A new cursor subscription has missed events that only the archive can have.
    Uncached,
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

/// A batch of replayed events and notices, sent from an owner to a consumer's core.
#[derive(Debug)]
pub(crate) struct Page {
    /// The recipient of the page.
    pub(crate) requester: PageRequester,
    /// Where the next page begins. `None` if this owner is finished, in which case any live delivery from it starts
    /// now.
    pub next: Option<ReadProgress>,
    /// The owner's newest arrival number when the page was read.
    pub arrival: u64,
    /// Bytes examined for this page.
    pub(crate) scanned: usize,
    /// The contents, in order.
    pub items: Vec<PageItem>,
    /// The bytes that items refer to.
    pub bytes: Vec<u8>,
    /// Set for a large page (`relay/replay/large_pages.rs`).
    pub(crate) charge: Option<ByteCharge>,
}

impl Page {
    pub(crate) fn new(requester: PageRequester, next: Option<ReadProgress>, memory: PageBuffers) -> Self {
        Self { requester, next, arrival: 0, scanned: 0, items: memory.items, bytes: memory.bytes, charge: None }
    }

    /// Returns the bytes at an item's offset and length.
    #[must_use]
    pub(crate) fn item_bytes(&self, (start, len): (u32, u32)) -> &[u8] {
        self.bytes.get(start as usize..start as usize + len as usize).unwrap_or_default()
    }

    /// Empties the buffers for reuse, but frees a byte buffer that has held more than twice `bytes_max`.
    #[must_use]
    pub(crate) fn into_buffers(self, bytes_max: usize) -> PageBuffers {
        let Self { mut items, mut bytes, .. } = self;
        items.clear();

        // Shrinking in place would leave a hole that is just too small for the next event of this size. With glibc,
        // every waiting request would then keep a whole event's memory resident.
        if bytes.len() > 2 * bytes_max {
            bytes = Vec::new();
        }

        bytes.clear();
        bytes.shrink_to(2 * bytes_max);
        PageBuffers { items, bytes }
    }

    /// Returns the size of the page's contents in bytes.
    #[must_use]
    pub(crate) fn size_bytes(&self) -> usize {
        self.bytes.len() + self.items.len() * size_of::<PageItem>()
    }
}

/// The state of a session that a gap check needs (§3).
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct SessionGapState {
    /// The lowest position ever buffered.
    pub(crate) lowest: Option<Position>,
    /// The earliest position still buffered, which a gap notice names.
    pub(crate) earliest: Option<Position>,
    /// The hash of the agent that began the session, or 0.
    pub agent: u64,
}

impl SessionGapState {
    pub(crate) fn from_buffer(buffer: &SessionBuffer) -> Self {
        Self { lowest: buffer.marks().lowest_admitted(), earliest: buffer.earliest(), agent: buffer.marks().agent() }
    }
}
