//! Copies a [`MemoryExcerpt`] from an owner's memory.

use std::ops::ControlFlow;

use super::PageReader;
use super::event_store::{ANY_TIME, EventSelection, KeyRange, ReadScope, ScanItem, StoreResult, StoreUnavailable};
use super::gap::has_gap_after_position;
use super::jump_check::{has_suspect_jump_after, position_after_missing_end};
use super::session_order::unread_range;
use crate::relay::event::Parser;
use crate::relay::mail::history::HistoryTarget;
use crate::relay::mail::memory_excerpt::{CopiedEvent, MemoryExcerpt};
use crate::relay::mail::read_progress::{NewestStage, ReplayPhase, ResumePosition};
use crate::relay::mail::replay_page::PageRequest;

impl PageReader<'_> {
    /// Copies the next events of the session that a request names. Fails if it names none.
    pub(super) fn read_excerpt(self, parser: &mut Parser, request: &PageRequest) -> StoreResult<MemoryExcerpt> {
        let PageRequest { filter, progress, .. } = request;
        let name = progress.requested_session().ok_or(StoreUnavailable)?;
        let scope = ReadScope::Owner(self.owner, progress.until);
        let selection = EventSelection { filter, owners: &self.shared.owners, scope, times: ANY_TIME };

        let (range, has_gap) = match &progress.phase {
            ReplayPhase::Positions { asked, at } => {
                let range = unread_range(asked[0].position, at.and_then(|at| at.last));
                (range, self.would_send_notice(&selection, &asked[0])?)
            }
            ReplayPhase::Newest(newest) => match newest.current.as_ref().ok_or(StoreUnavailable)?.1 {
                NewestStage::Searching(search) => (KeyRange::Before(search.before), false),
                NewestStage::Sending(at) => (unread_range(None, at.and_then(|at| at.last)), false),
            },
            ReplayPhase::History(query) => match &query.target {
                HistoryTarget::Events(listing) => (KeyRange::Before(listing.before), false),
                _ => return Err(StoreUnavailable),
            },
            ReplayPhase::Sessions(_) | ReplayPhase::Arrivals(_) => return Err(StoreUnavailable),
        };

        let mut events = Vec::new();
        let (mut bytes, mut read_bytes) = (0, 0);
        let scan = self.store.scan_by_position(name, range, &selection, &mut |item| {
            let ScanItem::Event(stored) = item else { return ControlFlow::Continue(()) };
            bytes += size_of::<CopiedEvent>() + stored.raw.len();
            read_bytes += stored.read_bytes;
            if bytes.max(read_bytes) > self.shared.limits.page_bytes() && !events.is_empty() {
                return ControlFlow::Break(());
            }

            events.push(CopiedEvent {
                key: stored.sort_key(),
                position: stored.position,
                fingerprint: parser.parse(stored.raw).map_or(0, |event| event.fingerprint()),
                outline: stored.outline,
                raw: stored.raw.into(),
            });
            ControlFlow::Continue(())
        })?;

        let facts = self.store.session_metadata(name)?;
        let highest = facts.and_then(|facts| facts.marks.highest_admitted());
        Ok(MemoryExcerpt {
            limit: events.last().map(|last| last.key).filter(|_| scan.is_break()),
            events,
            earliest: facts.and_then(|facts| facts.earliest).filter(|earliest| Some(*earliest) <= highest),
            highest,
            complete_after: facts.map_or(u64::MAX, |facts| facts.known_since.max(facts.marks.evicted_arrival())),
            has_gap,
        })
    }

    /// Returns whether a resume would get a gap notice if this store were the only one.
    fn would_send_notice(self, selection: &EventSelection<'_>, asked: &ResumePosition) -> StoreResult<bool> {
        let Some(seen) = asked.last_seen_position() else { return Ok(false) };
        let name = &*asked.session;
        let facts = self.store.session_metadata(name)?;
        let highest = facts.and_then(|facts| facts.marks.highest_admitted());
        Ok(has_gap_after_position(self.store, selection, (name, facts.as_ref()), seen)?
            || position_after_missing_end(self.store, asked, highest).is_some()
            || has_suspect_jump_after(self.store, selection, asked, Some(seen))?)
    }
}
