//! Released names and functions that only other programs use.

#![allow(missing_docs, reason = "each method is documented under its current name")]

use std::ops::Bound;
use std::sync::Arc;

use crate::base::time::Now;
use crate::engine::service::CoreId;
use crate::ops::metrics::CoreMetrics;
use crate::relay::buffer::{Admission, CatchUpCursor, Marks, NewEvent, ReplayCursor, SessionBuffer};
use crate::relay::directory::{BufferOrTombstone, SessionId, WriteOutcome};
use crate::relay::event::Position;
use crate::relay::{Directory, RelayMail, Shared};

pub(super) mod buffer {
    pub use crate::relay::buffer::StoredEvent as Stored;
}

pub(super) mod capture {
    pub use crate::relay::capture::FieldRewrite as Below;
    pub use crate::relay::capture::sensitive_fields as fields;

    /// Returns the registered event types in sorted order.
    pub fn registered_types() -> impl Iterator<Item = &'static str> {
        crate::relay::capture::TYPES.iter().map(|(kind, _)| *kind)
    }
}

pub(super) mod event {
    pub use crate::relay::event::EventError as EventFault;
    pub use crate::relay::event::IncrementalParse as SlicedParse;
}

pub(super) mod filter {
    pub use crate::relay::filter::FilterError as FilterFault;
    pub use crate::relay::filter::NamePatterns as Kinds;
}

impl Marks {
    #[must_use]
    pub fn is_exhausted(&self, from: Position) -> bool {
        self.may_have_gap_after(from)
    }

    #[must_use]
    pub fn earliest_to_come(&self) -> Option<Position> {
        self.next_expected_position()
    }

    #[must_use]
    pub fn exhausted(&self, from: Position) -> Option<Position> {
        self.next_position_if_gap(from)
    }

    #[must_use]
    pub fn evictions(&self) -> u64 {
        self.eviction_count()
    }
}

impl SessionBuffer {
    pub fn admit_unkept(&mut self, event: &NewEvent<'_>) -> Admission {
        self.record_as_evicted_unless_duplicate(event)
    }

    #[must_use]
    pub fn exhausted(&self, from: Position) -> Option<Position> {
        self.earliest_position_if_gap(from)
    }

    #[must_use]
    pub fn overtaken(&self, cursor: &ReplayCursor) -> Option<Position> {
        self.replay_position_if_gap(cursor)
    }

    #[must_use]
    pub fn catch_up_overtaken(&self, cursor: &CatchUpCursor) -> Option<Position> {
        self.catch_up_position_if_gap(cursor)
    }
}

impl ReplayCursor {
    #[must_use]
    pub fn is_overtaken(&self, marks: &Marks) -> bool {
        self.has_missed_events(marks)
    }
}

impl CatchUpCursor {
    #[must_use]
    pub fn overtaken(&self, marks: &Marks) -> Option<Position> {
        self.resume_position_if_gap(marks)
    }
}

impl Directory {
    pub fn keep_at_most(&mut self, events_max: usize) {
        self.set_events_per_session_max(events_max);
    }

    pub fn write_unkept(&mut self, name: &str, event: &NewEvent<'_>, tick: u64) -> WriteOutcome {
        self.record_event_as_evicted(name, event, tick)
    }

    pub fn newest(&self) -> impl Iterator<Item = (u64, &str, &SessionBuffer)> {
        self.sessions_newest_first()
    }

    pub fn held(&self) -> impl Iterator<Item = (u64, SessionId)> {
        self.session_ids_oldest_first()
    }

    #[must_use]
    pub fn find_held(&self, id: SessionId) -> Option<(&str, &SessionBuffer)> {
        self.name_and_buffer(id)
    }

    pub fn remembered(&self) -> impl Iterator<Item = (&str, &Marks)> {
        self.all_tombstones()
    }

    pub fn remember(&mut self, name: &str, marks: Marks) {
        self.add_tombstone(name, marks);
    }

    pub fn kept(&self, from: Bound<&str>) -> impl Iterator<Item = (&Arc<str>, BufferOrTombstone<'_>)> {
        self.sessions_and_tombstones(from)
    }
}

impl RelayMail {
    #[must_use]
    pub fn is_for_reader(&self) -> bool {
        self.is_for_fanout()
    }
}

impl Shared {
    pub fn remember(&self, metrics: &CoreMetrics, before: usize, after: usize) {
        self.update_reserved_bytes(metrics, before, after);
    }

    #[must_use]
    pub fn remembers_too_much(&self, more: usize) -> bool {
        self.would_exceed_subscription_limit(more)
    }

    #[must_use]
    pub fn refuses_to_remember(&self, more: usize, now: Now) -> bool {
        self.should_reject_memory_reservation(more, now)
    }
}

impl Shared {
    /// Returns the core that has the least recently written session, and that session's tick.
    #[must_use]
    pub fn oldest(&self) -> Option<(CoreId, u64)> {
        self.oldest_session_of_principal(None, None)
    }

    /// Returns the core and tick of the least recently written session on any core but `except`.
    #[must_use]
    pub fn oldest_elsewhere(&self, except: CoreId) -> Option<(CoreId, u64)> {
        self.oldest_session_of_principal(None, Some(except))
    }
}
