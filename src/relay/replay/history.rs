//! Answers `GET /history` from a store: lists sessions, or reads one session's events from the newest back.
//!
//! Each call examines a limited number of bytes and leaves its progress in the query.
//!
//! Unless an index on disk or in a cluster covers the filter, grants and times, a list examines every event of its
//! sessions. That does not block other clients, and stops when an HTTP/1.1 client disconnects.

use std::ops::ControlFlow;
use std::sync::Arc;

use super::Completion;
use super::event_store::{
    ANY_TIME, EventSelection, EventStore, KeyRange, MatchSummary, ScanItem, SessionBatch, SessionRequirement,
    StoreResult,
};
use super::page_router::CacheGuard;
use super::page_writer::ReplayPageWriter;
use super::visibility::{excludes_type, filter_reveals_session, grants_reveal_session};
use crate::relay::buffer::{EventSortKey, Marks, agent_hash};
use crate::relay::event::{Attribute, Capture, Event, Position};
use crate::relay::filter::Filter;
use crate::relay::mail::history::{
    EventListing, HistoryItems, HistoryQuery, HistoryTarget, SessionListing, SessionSummary, add_item_if_fits,
    render_event,
};
use crate::relay::withheld_keys::is_unowned_session;
use crate::wire::json::ObjectWriter;

/// The most sessions that a listing asks the store for at a time.
const QUEUE_SESSIONS: usize = if cfg!(test) { 3 } else { 256 };
/// The cost of looking up a session, in skipped events.
const SESSION_COST: usize = 16;

/// Continues a query until it is finished or has done the work of one page.
pub(super) fn continue_query(
    store: &dyn EventStore,
    work: &mut ReplayPageWriter<'_>,
    guard: &mut CacheGuard<'_>,
    selection: EventSelection<'_>,
    query: &mut HistoryQuery,
) -> StoreResult<()> {
    let selection = &EventSelection { times: query.times.clone(), ..selection };
    let HistoryQuery { ceiling, limit, bytes_max, .. } = *query;
    let mut reading = HistoryReader { store, work, selection, ceiling, limit, bytes_max, found: &mut query.found };
    let completion = match &mut query.target {
        // No store holds the open questions.
        HistoryTarget::Nothing | HistoryTarget::Questions(_) => Completion::Finished,
        HistoryTarget::Sessions(listing) => reading.list_sessions(listing)?,
        HistoryTarget::Events(listing) => reading.list_events(guard, listing)?,
        HistoryTarget::Names { listing, includes_archive } => {
            store.offer_session_names(listing)?;
            // What a cache has evicted is no loss.
            if *includes_archive {
                listing.describe_sessions(|name| store.marks_without_load(name))?;
            }
            Completion::Finished
        }
    };
    reading.found.is_finished = completion == Completion::Finished;
    Ok(())
}

/// Returns the highest possible position below `position`, unless there is none.
fn position_before(Position { epoch, seq }: Position) -> Option<Position> {
    Some(match seq.checked_sub(1) {
        Some(seq) => Position { epoch, seq },
        None => Position { epoch: epoch.checked_sub(1)?, seq: i64::MAX.unsigned_abs() },
    })
}

struct HistoryReader<'a, 'w> {
    store: &'a dyn EventStore,
    /// Counts the work. The results go to `found` instead of the page.
    work: &'a mut ReplayPageWriter<'w>,
    selection: &'a EventSelection<'a>,
    ceiling: Capture,
    limit: usize,
    bytes_max: usize,
    found: &'a mut HistoryItems,
}

impl HistoryReader<'_, '_> {
    /// Returns the parsed event if it belongs in the response.
    fn parse_if_matching<'e>(&'e mut self, item: ScanItem<'e>) -> Option<Event<'e>> {
        self.work.count_skipped_events(if let ScanItem::Skipped(_, events) = item { events } else { 2 });
        self.found.has_damage |= matches!(item, ScanItem::Damaged(_));
        let EventSelection { filter, times, .. } = self.selection;
        let ScanItem::Event(stored) = item else { return None };
        self.work.count_read_bytes(&stored);
        if excludes_type(filter, &stored) {
            return None;
        }
        self.work.count_scanned_bytes(stored.raw.len());
        let event = self.work.parser().parse(stored.raw).ok()?;
        (filter.matches(&event) && times.contains(&event.time_ms())).then_some(event)
    }

    /// Returns a matching event without the content that the client must not receive.
    fn render_redacted(&mut self, raw: &[u8]) -> Vec<u8> {
        self.work.count_scanned_bytes(raw.len());
        let Ok(event) = self.work.parser().parse(raw) else { return b"null".to_vec() };
        render_event(&event, self.selection.filter, self.ceiling)
    }

    /// Continues a list of sessions.
    fn list_sessions(&mut self, listing: &mut SessionListing) -> StoreResult<Completion> {
        // A search can take a page's worth of time, so there is at most one in a call.
        if listing.queue.is_empty()
            && let Some(before) = listing.before
        {
            // An old copy can have many sessions in a row, which small batches would take long to pass.
            let count =
                if listing.has_met_unowned_key { QUEUE_SESSIONS } else { QUEUE_SESSIONS.min(self.limit.max(16) + 1) };
            SessionBatch { sessions: listing.queue, next: listing.before } =
                self.store.newest_sessions(before, count, &mut listing.search, self.selection)?;
            listing.queue.reverse();

            let found = listing.queue.len();
            listing.queue.retain(|(_, name)| !is_unowned_session(listing.cell.as_deref(), name));
            listing.has_met_unowned_key |= listing.queue.len() < found;
            self.work.count_skipped_events(found - listing.queue.len());
        }

        while let Some((rank, name)) = listing.queue.last() {
            if self.found.items.len() >= self.limit {
                self.found.has_more = true;
                return Ok(Completion::Finished);
            }
            if self.work.is_full() || self.summarize_session(name, &mut listing.summary)? == Completion::Paused {
                return Ok(Completion::Paused);
            }

            let summary = std::mem::take(&mut listing.summary);
            listing.misses += usize::from(summary.after.is_some());
            if summary.count > 0 {
                listing.misses = 0;
                let mut entry = ObjectWriter::with_capacity(summary.first.len() + summary.latest.len() + 128);
                entry.string("session", name);
                entry.number("events", summary.count);
                entry.raw("first", &self.render_redacted(&summary.first));
                entry.raw("latest", &self.render_redacted(&summary.latest));
                // The check costs a query, which a list of all sessions does not need.
                let is_named = self.selection.filter.texts(Attribute::Session).is_some();
                if is_named && self.store.began_after_loss(name, self.selection)? {
                    entry.raw("began_after_loss", b"true");
                }
                if !add_item_if_fits(self.found, *rank, entry.finish(), self.bytes_max) {
                    return Ok(Completion::Finished);
                }
            }
            listing.queue.pop();
        }

        let is_at_end = listing.before.is_none();
        self.found.is_incomplete = is_at_end && self.store.may_omit_sessions(self.selection);
        Ok(if is_at_end { Completion::Finished } else { Completion::Paused })
    }

    /// Continues counting a session's matching events.
    fn summarize_session(&mut self, name: &str, summary: &mut SessionSummary) -> StoreResult<Completion> {
        let store = self.store;
        let selection = self.selection;
        self.work.count_skipped_events(SESSION_COST);

        let known = match summary.after {
            None => store.summarize_session(name, selection)?,
            // The session may have been erased since the last page.
            Some(_) => store.session_metadata(name)?.is_none().then(MatchSummary::default),
        };
        if let Some(MatchSummary { count, first, latest }) = known {
            *summary = SessionSummary { after: None, count, first, latest };
            return Ok(Completion::Finished);
        }

        let scan = store.scan_by_position(name, KeyRange::After(summary.after), selection, &mut |item| {
            if let Some(raw) = self.parse_if_matching(item).map(|event| event.raw()) {
                if summary.count == 0 {
                    summary.first = raw.to_vec();
                }
                summary.count += 1;
                raw.clone_into(&mut summary.latest);
            }
            summary.after = Some(item.key());
            if self.work.is_full() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        Ok(Completion::of_scan(scan))
    }

    /// Continues a page of one session's events.
    fn list_events(&mut self, guard: &mut CacheGuard<'_>, listing: &mut EventListing) -> StoreResult<Completion> {
        let store = self.store;
        let selection = self.selection;
        let name = Arc::clone(&listing.session);

        // Only a store that has the whole session knows which agent began it, and so who else may know of it.
        let needs_only_position = self.limit == 0
            && (store.session_metadata(&name)?.is_none() || self.is_named_by_grants(listing, &Marks::default()));
        let need = match listing.asked_position {
            _ if !needs_only_position => SessionRequirement::Events(None),
            Some(asked) => SessionRequirement::Events(position_before(asked)),
            None => SessionRequirement::HighestPosition,
        };
        let Some(marks) = guard.open_session(store, &name, need)?.map(|facts| facts.marks) else {
            return Ok(Completion::Finished);
        };

        if self.limit > 0 {
            self.check_page_start(listing, &marks)?;
            let scan = store.scan_by_position(&name, KeyRange::Before(listing.before), selection, &mut |item| {
                self.found.has_more = self.found.items.len() >= self.limit;
                if self.found.has_more || self.work.is_full() {
                    return ControlFlow::Break(());
                }

                let ceiling = self.ceiling;
                if let Some(event) = self.parse_if_matching(item) {
                    let (rendered, id) = (render_event(&event, selection.filter, ceiling), agent_hash(event.id()));
                    if !add_item_if_fits(self.found, 0, rendered, self.bytes_max) {
                        return ControlFlow::Break(());
                    }
                    (listing.oldest_item, listing.oldest_id) = (Some(item.key()), id);
                }
                listing.before = Some(item.key());
                ControlFlow::Continue(())
            })?;
            if scan.is_break() && !self.found.has_more {
                return Ok(Completion::Paused);
            }
        }

        if !self.found.items.is_empty() || self.may_reveal_session(listing, &marks)? {
            listing.last = listing.last.max(marks.highest_admitted());
            listing.lost = marks.end_of_losses();
            listing.evicted = self.limit > 0 && !self.found.has_more && marks.has_evicted_any_event();
            if let Some(asked) = listing.asked_position {
                listing.is_position_retained = self.has_event_at(&name, asked)?;
            }
        } else {
            // The notice would confirm that the session exists.
            self.found.has_damage = false;
        }
        Ok(Completion::Finished)
    }

    /// Returns whether the session has an event at `position`, even one that the client may not read.
    fn has_event_at(&mut self, name: &str, position: Position) -> StoreResult<bool> {
        let all = EventSelection { filter: &Filter::everything(), times: ANY_TIME, ..*self.selection };
        let after = position_before(position).map(|before| EventSortKey::new(Some(before), u64::MAX));

        let mut is_found = false;
        _ = self.store.scan_by_position(name, KeyRange::After(after), &all, &mut |item| {
            if let ScanItem::Event(stored) = item {
                self.work.count_read_bytes(&stored);
                is_found = stored.position == Some(position);
            }
            let is_passed = item.key().sort_position() > Some(position);
            if is_found || is_passed { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        Ok(is_found)
    }

    /// Makes a page begin with all events at the position of `before`, unless that key still belongs to the event that
    /// ended the previous page. The page then repeats events instead of skipping any.
    fn check_page_start(&mut self, listing: &mut EventListing, marks: &Marks) -> StoreResult<()> {
        let Some((key, expected_id)) = listing.before.zip(listing.expected_id) else { return Ok(()) };
        let (store, selection) = (self.store, self.selection);
        let up_to_key = KeyRange::Before(Some(key.with_arrival(key.arrival().saturating_add(1))));

        let mut id = None;
        let scan = store.scan_by_position(&listing.session, up_to_key, selection, &mut |item| {
            if item.key() == key {
                id = self.parse_if_matching(item).map(|event| agent_hash(event.id()));
            }
            ControlFlow::Break(())
        })?;

        listing.expected_id = None;
        if id != Some(expected_id) {
            // If an event without `seq` follows a late event, a move places it at the end of the session's losses.
            let has_older_events = scan.is_break();
            let position = key.sort_position().max(marks.end_of_losses().filter(|_| has_older_events));
            listing.before = Some(EventSortKey::new(position, u64::MAX));
        }
        Ok(())
    }

    /// Returns whether the client's grants name the session or the agent that began it.
    fn is_named_by_grants(&self, listing: &EventListing, marks: &Marks) -> bool {
        filter_reveals_session(self.selection.filter, &listing.session, marks.agent())
            || listing
                .publish
                .as_ref()
                .is_some_and(|grants| grants_reveal_session(grants, &listing.session, marks.agent()))
    }

    /// Returns whether the client may know that a session exists, although no event of it is in the page.
    fn may_reveal_session(&mut self, listing: &EventListing, marks: &Marks) -> StoreResult<bool> {
        let filter = self.selection.filter;
        let publish = listing.publish.as_ref();
        let mut is_allowed = self.is_named_by_grants(listing, marks);
        if !is_allowed {
            let all = EventSelection { filter: &Filter::everything(), times: ANY_TIME, ..*self.selection };
            _ = self.store.scan_by_position(&listing.session, KeyRange::Before(None), &all, &mut |item| {
                let ScanItem::Event(stored) = item else { return ControlFlow::Continue(()) };
                self.work.count_read_bytes(&stored);
                let mut grants = filter.grants().into_iter().chain(publish);
                is_allowed = stored.position.is_some()
                    && self
                        .work
                        .parser()
                        .parse(stored.raw)
                        .is_ok_and(|event| grants.any(|grants| grants.allows_event(&event)));
                if stored.position.is_none() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            })?;
        }
        Ok(is_allowed)
    }
}
