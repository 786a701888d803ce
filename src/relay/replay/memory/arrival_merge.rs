//! Reads memory in order of arrival, for which it has no index.
//!
//! A merge first lists the next event of each session that has changed, and then takes the earliest again and again.
//! Its cost therefore depends on what a consumer has missed, and not on what is buffered.
//!
//! For example, session `a` has the arrival numbers 1, 2 and 5, and `b` has 3 and 4. The list begins as `a` at 1 and
//! `b` at 3. The merge reads `a` until it would pass 3, lists it again at 5, and turns to `b`.
//!
//! Invariant: the visitor is not advanced past an evicted event before it has been notified of the loss. Evictions go
//! on between pages, so a session is checked when it is listed, and again each time that it is read.
//!
//! A cursor's replay from memory slows down with the number of sessions that have events to replay: on one core, an
//! event takes about 1 µs of CPU time with 2,000 such sessions, 3 µs with 20,000 and 18 µs with 100,000.

use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

use super::{MemoryStore, session_metadata_from_entry};
use crate::relay::buffer::{ScanOrder, SessionBuffer};
use crate::relay::directory::{BufferOrTombstone, SessionId};
use crate::relay::event::Attribute;
use crate::relay::mail::scan_state::{ArrivalMerge, MergeQueue, MergeStage, NextEvent};
use crate::relay::replay::Completion;
use crate::relay::replay::event_store::{ArrivalVisitor, EventSelection, ScanItem};

/// If more sessions than this have changed, a merge walks over all sessions instead of sorting the changed ones.
const CHANGED_SESSIONS_MAX: usize = if cfg!(test) { 3 } else { 256 };
/// Maximum sessions in one merge. If more have events to send, the merge ends earlier and another follows.
pub(super) const MERGED_SESSIONS_MAX: usize = if cfg!(test) { 4 } else { 2048 };
/// The cost of finding a session's next event, in skipped events.
const LOOKUP_COST: usize = 4;

type RetainedSessions<'a> = Box<dyn Iterator<Item = (&'a str, BufferOrTombstone<'a>)> + 'a>;

fn is_within_start_bound(from: Bound<&str>, name: &str) -> bool {
    RangeBounds::<str>::contains(&(from, Bound::Unbounded), name)
}

impl MemoryStore<'_> {
    /// Returns, in name order, at least the sessions that have or had an event with an arrival number above `after`.
    pub(super) fn sessions_changed_after<'a>(&'a self, after: u64, from: Bound<&'a str>) -> RetainedSessions<'a> {
        let Some(mut names) = self.directory.sessions_changed_since(after, CHANGED_SESSIONS_MAX) else {
            return Box::new(self.directory.sessions_and_tombstones(from).map(|(name, kept)| (&**name, kept)));
        };
        names.retain(|name| is_within_start_bound(from, name));
        names.sort_unstable();
        Box::new(names.into_iter().filter_map(|name| Some((name, self.directory.find_buffer_or_tombstone(name)?))))
    }

    /// Returns at least the changed sessions that the filter admits. One that lists sessions costs a lookup for each.
    pub(super) fn candidate_sessions<'a>(
        &'a self,
        selection: &EventSelection<'a>,
        after: u64,
        from: Bound<&'a str>,
    ) -> RetainedSessions<'a> {
        let Some(names) = selection.filter.texts(Attribute::Session) else {
            return self.sessions_changed_after(after, from);
        };
        let ahead = &names[names.partition_point(|name| !is_within_start_bound(from, name))..];
        Box::new(ahead.iter().filter_map(|name| Some((&**name, self.directory.find_buffer_or_tombstone(name)?))))
    }

    /// Runs merges until the visitor stops or the selection's last event has been visited.
    pub(super) fn merge_sessions_by_arrival(
        &self,
        mut after: u64,
        selection: &EventSelection<'_>,
        merge: &mut ArrivalMerge,
        visitor: &mut dyn ArrivalVisitor,
    ) {
        let until = selection.last_wanted_arrival();
        while after < until {
            if self.queue_next_event_of_each_session(after, selection, merge, visitor) == Completion::Paused {
                return;
            }
            let Some(end) = self.visit_queued_events(until, &mut merge.pending, visitor) else { return };
            after = end;
            *merge = ArrivalMerge::default();
            if visitor.mark_visited_up_to(end, 0).is_break() {
                return;
            }
        }
    }

    /// Continues listing each session's next event, and reports evictions.
    fn queue_next_event_of_each_session(
        &self,
        after: u64,
        selection: &EventSelection<'_>,
        ArrivalMerge { stage, pending }: &mut ArrivalMerge,
        visitor: &mut dyn ArrivalVisitor,
    ) -> Completion {
        let begun = std::mem::replace(stage, MergeStage::Merging);
        let from = match &begun {
            MergeStage::New => Bound::Unbounded,
            MergeStage::Listing(done) => Bound::Excluded(&**done),
            MergeStage::Merging => return Completion::Finished,
        };

        for (name, kept) in self.candidate_sessions(selection, after, from) {
            let mut cost = 1;
            if selection.filter.admits_session(name) {
                self.report_evictions(name, &kept, after, visitor);
                if let BufferOrTombstone::Held(session, buffer) = kept
                    && buffer.last_arrival() > after
                {
                    cost += LOOKUP_COST;
                    self.queue_next_event(session, buffer, (after, selection.last_wanted_arrival()), pending);
                }
            }

            if pending.len() > MERGED_SESSIONS_MAX {
                pending.limit_sessions(MERGED_SESSIONS_MAX / 2);
            }
            if visitor.mark_visited_up_to(after, cost).is_break() {
                *stage = MergeStage::Listing(Arc::from(name));
                return Completion::Paused;
            }
        }

        Completion::Finished
    }

    fn report_evictions(&self, name: &str, kept: &BufferOrTombstone<'_>, after: u64, visitor: &mut dyn ArrivalVisitor) {
        let evicted = kept.watermarks().evicted_arrival();
        if evicted > after {
            visitor.on_loss(Some((name, &session_metadata_from_entry(self.directory, kept))), evicted);
        }
    }

    fn queue_next_event(
        &self,
        session: SessionId,
        buffer: &SessionBuffer,
        range: (u64, u64),
        pending: &mut MergeQueue,
    ) {
        let (after, until) = range;
        if let Some(arrival) = buffer
            .next_arrival_number(after, self.replaces_live)
            .filter(|next| *next <= pending.merge_end_arrival(until))
        {
            pending.push(NextEvent { arrival, session: session.parts() });
        }
    }

    /// Visits the listed sessions' events. Returns the arrival number at which the merge has ended, if it has.
    fn visit_queued_events(
        &self,
        until: u64,
        pending: &mut MergeQueue,
        visitor: &mut dyn ArrivalVisitor,
    ) -> Option<u64> {
        while let Some(NextEvent { arrival: first, session }) = pending.pop() {
            let session = SessionId::from_parts(session);
            let Some((name, buffer)) = self.directory.name_and_buffer(session) else {
                // The whole session was evicted after it was listed.
                if self.replaces_live {
                    // A new list finds the session's name in its tombstone.
                    return Some(first - 1);
                }
                visitor.on_loss(None, pending.merge_end_arrival(until));
                continue;
            };
            self.report_evictions(name, &BufferOrTombstone::Held(session, buffer), first - 1, visitor);

            let other = pending.next_arrival().unwrap_or(u64::MAX);
            let order = ScanOrder::ArrivedBetween {
                after: first - 1,
                until: other.min(pending.merge_end_arrival(until)),
                with_duplicates: self.replaces_live,
            };

            let mut last = first;
            let mut cost = LOOKUP_COST;
            let scan = self.directory.scan_session_events(session, order, &mut |event| {
                last = event.arrival;
                visitor.on_item(name, ScanItem::Event(event));
                // Restored sessions that had different owners can share an arrival number, which then covers them all.
                visitor.mark_visited_up_to(last.min(other - 1), std::mem::take(&mut cost))
            });

            self.queue_next_event(session, buffer, (last, until), pending);
            if scan.is_break() && pending.next_arrival().is_some() {
                return None;
            }
        }

        Some(pending.merge_end_arrival(until))
    }
}
