//! Fills a page with the events that match a filter, and counts the work that this takes.

use super::event_store::{ScanItem, SessionMetadata};
use super::visibility::excludes_type;
use crate::relay::buffer::{EventSortKey, StoredEvent};
use crate::relay::cursor::GapReason;
use crate::relay::event::{Parser, Position};
use crate::relay::filter::Filter;
use crate::relay::filter::partial_attribute_match::{GroupMatch, KnownAttributes};
use crate::relay::mail::read_progress::GapNoticeMode;
use crate::relay::mail::replay_page::{PageBuffers, PageItem, SessionGapState};
use crate::relay::shared::Shared;

/// The cost of skipping an event, in bytes examined.
const SKIP_COST: usize = 16;

pub(super) struct ReplayPageWriter<'a> {
    parser: &'a mut Parser,
    filter: &'a Filter,
    notices: GapNoticeMode,
    is_unfiltered: bool,
    /// Whether the filter matches all events of the current session, so that none needs parsing.
    takes_session: bool,
    memory: PageBuffers,
    bytes_max: usize,
    /// Bytes of events examined, whether or not they match.
    scanned: usize,
    /// Bytes that the store has read or decompressed. They are mostly the examined ones, so only the larger sum counts.
    read: usize,
    scanned_max: usize,
    /// The offset and length of the current session's name.
    named: Option<(u32, u32)>,
}

impl<'a> ReplayPageWriter<'a> {
    /// Creates a writer that continues after the items in `memory`.
    pub(super) fn new(
        parser: &'a mut Parser,
        filter: &'a Filter,
        notices: GapNoticeMode,
        memory: PageBuffers,
        shared: &Shared,
    ) -> Self {
        Self {
            parser,
            filter,
            notices,
            is_unfiltered: filter.is_everything(),
            takes_session: false,
            memory,
            bytes_max: shared.limits.page_bytes(),
            scanned: 0,
            read: 0,
            scanned_max: shared.budgets.page_scan_bytes,
            named: None,
        }
    }

    /// Returns the page's contents, and the bytes examined or read, whichever are more.
    pub(super) fn finish(self) -> (PageBuffers, usize) {
        (self.memory, self.scanned.max(self.read))
    }

    pub(super) fn filter(&self) -> &'a Filter {
        self.filter
    }

    pub(super) fn gap_notice_mode(&self) -> GapNoticeMode {
        self.notices
    }

    pub(super) fn parser(&mut self) -> &mut Parser {
        self.parser
    }

    pub(super) fn push_item(&mut self, item: PageItem) {
        self.memory.items.push(item);
    }

    pub(super) fn is_full(&self) -> bool {
        !self.has_capacity(1)
    }

    pub(super) fn has_capacity(&self, bytes: usize) -> bool {
        self.memory.bytes.len() + bytes <= self.bytes_max
            && self.scanned + bytes <= self.scanned_max
            && self.read < self.scanned_max
    }

    pub(super) fn count_scanned_bytes(&mut self, bytes: usize) {
        self.scanned += bytes;
    }

    pub(super) fn count_skipped_events(&mut self, events: usize) {
        self.scanned += SKIP_COST * events;
    }

    /// Counts the store's work of supplying an event.
    pub(super) fn count_read_bytes(&mut self, stored: &StoredEvent<'_>) {
        self.read += stored.read_bytes;
    }

    /// Counts the work of reading an item that is not examined.
    pub(super) fn count_skipped_item(&mut self, item: &ScanItem<'_>) {
        self.count_skipped_events(1);
        if let ScanItem::Event(stored) = item {
            self.count_read_bytes(stored);
        }
    }

    fn append_bytes(&mut self, bytes: &[u8]) -> (u32, u32) {
        let span = (offset_as_u32(self.memory.bytes.len()), offset_as_u32(bytes.len()));
        self.memory.bytes.extend_from_slice(bytes);
        span
    }

    pub(super) fn is_current_session(&self, name: &str) -> bool {
        self.named.is_some_and(|(start, len)| self.memory.bytes[start as usize..][..len as usize] == *name.as_bytes())
    }

    /// Begins a session's items, unless it is already the current session.
    pub(super) fn begin_session(&mut self, name: &str, facts: Option<&SessionMetadata>) {
        if self.is_current_session(name) {
            return;
        }
        let note = facts.map_or_else(SessionGapState::default, |SessionMetadata { marks, earliest, .. }| {
            SessionGapState { lowest: marks.lowest_admitted(), earliest: *earliest, agent: marks.agent() }
        });
        let known = KnownAttributes { session: Some(name), ..KnownAttributes::default() };
        self.takes_session = self.is_unfiltered || self.filter.match_known_attributes(known) == GroupMatch::All;
        let name = self.append_bytes(name.as_bytes());
        self.named = Some(name);
        self.push_item(PageItem::Session { name, note });
    }

    /// Returns whether an event of the current session matches the filter.
    pub(super) fn check_event_without_adding(&mut self, stored: &StoredEvent<'_>) -> bool {
        self.count_read_bytes(stored);
        if self.takes_session {
            self.count_skipped_events(1);
        }
        self.takes_session || self.parse_and_match(stored)
    }

    fn parse_and_match(&mut self, stored: &StoredEvent<'_>) -> bool {
        if excludes_type(self.filter, stored) {
            self.count_skipped_events(2);
            return false;
        }
        self.scanned += stored.raw.len();
        self.parser.parse(stored.raw).is_ok_and(|event| self.filter.matches(&event))
    }

    /// Adds an event of the current session if it matches the filter. Returns whether it does.
    pub(super) fn add_event_if_matching(&mut self, stored: &StoredEvent<'_>) -> bool {
        self.count_read_bytes(stored);
        if self.takes_session {
            self.scanned += stored.raw.len();
        }
        let wanted = self.takes_session || self.parse_and_match(stored);
        if wanted {
            let raw = self.append_bytes(stored.raw);
            let StoredEvent { position, placement, arrival, outline, .. } = *stored;
            self.push_item(PageItem::Event { raw, arrival, position, placement, outline });
        }
        wanted
    }

    /// Adds a notice that the current session has lost events and continues at `earliest`.
    pub(super) fn add_gap_notice(&mut self, earliest: Option<Position>) {
        self.push_item(match self.notices {
            GapNoticeMode::ForCursor => PageItem::Gap(GapReason::Evicted),
            GapNoticeMode::BySession | GapNoticeMode::None => {
                PageItem::Exhausted { earliest: earliest.unwrap_or(Position { epoch: 0, seq: 0 }) }
            }
        });
    }

    /// Adds a notice in place of the current session's event with this key.
    pub(super) fn add_gap_for_damaged_event(&mut self, key: EventSortKey) {
        self.count_skipped_events(1);
        self.add_gap_notice(key.sort_position().map(next_position));
    }
}

/// Returns the position that a consumer expects after this one.
pub(crate) fn next_position(Position { epoch, seq }: Position) -> Position {
    seq.checked_add(1).map_or(Position { epoch: epoch.saturating_add(1), seq: 0 }, |seq| Position { epoch, seq })
}

/// Converts an offset in a page. A page exceeds its limit by little more than one event, so it stays far below 4 GiB.
fn offset_as_u32(at: usize) -> u32 {
    debug_assert!(u32::try_from(at).is_ok(), "a page must be shorter than 4 GiB");
    u32::try_from(at).unwrap_or(u32::MAX)
}
