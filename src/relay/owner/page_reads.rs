//! The owner's side of replays and `/history`: reads pages from memory, or passes their requests to the archive.

use std::sync::atomic::Ordering;

use super::{Owner, OwnerWork};
use crate::engine::service::CoreId;
use crate::relay::event::{Attribute, Parser};
use crate::relay::filter::Filter;
use crate::relay::mail::cluster::StreamPageRequest;
use crate::relay::mail::history::HistoryTarget;
use crate::relay::mail::notice::RelayNotice;
use crate::relay::mail::read_progress::ReplayPhase;
use crate::relay::mail::replay_page::{Page, PageBuffers, PageItem, PageRequest, PageRequester};
use crate::relay::mail::{CursorRegistration, RelayMail, RelayMailQueue, SubRef};
use crate::relay::replay::ReadOutcome;
use crate::relay::replay::page_router::PageRouter;
use crate::relay::shared::Shared;

impl Owner {
    fn page_router(&self) -> PageRouter<'_> {
        PageRouter {
            shared: &self.shared,
            owner: self.core,
            directory: &self.directory,
            newest: self.arrival,
            archive_disorder: self.store.last_out_of_order_arrival(),
            suspect_jumps: self.store.suspect_jumps(),
        }
    }

    /// Reports whether a new cursor subscription has missed events that memory lacks, or has missed nothing.
    pub(super) fn report_cursor_gap_status(
        &mut self,
        sent: &mut RelayMailQueue,
        (consumer_core, sub): (CoreId, SubRef),
        CursorRegistration { filter, point }: &CursorRegistration,
        spent: &mut OwnerWork,
    ) {
        self.raise_arrival_to_latest();
        let Some(point) = point else { return };
        // A token's grants can make the check walk over all sessions.
        let listed = if filter.grants().is_some() { None } else { sessions_named_by_filter_count(filter) };
        spent.add_lookup_cost(listed, 0);
        if let Some(item) = self.page_router().check_cursor_for_gap(filter, point) {
            let memory = PageBuffers { items: vec![item], bytes: Vec::new() };
            let page = Page { arrival: self.arrival, ..Page::new(PageRequester::Subscription(sub), None, memory) };
            send_page(&self.shared, sent, consumer_core, page);
        }
    }

    /// Reads a page, unless it is for a replay and must wait until large pages have been delivered.
    pub(super) fn read_page_or_pause(
        &mut self,
        parser: &mut Parser,
        sent: &mut RelayMailQueue,
        consumer_core: CoreId,
        request: Box<PageRequest>,
        spent: &mut OwnerWork,
    ) {
        let is_replay = matches!(request.requester, PageRequester::Subscription(_));
        if is_replay && (self.has_paused_reads() || self.large_pages.is_full(&self.shared.limits)) {
            self.paused_reads.push_back((consumer_core, request));
        } else {
            self.read_page(parser, sent, consumer_core, *request, spent);
        }
    }

    pub(in crate::relay) fn has_paused_reads(&self) -> bool {
        !self.paused_reads.is_empty()
    }

    pub(super) fn can_resume_reads(&self) -> bool {
        // A page that is read in the middle of a batch would repeat the events that the batch then delivers live.
        let is_between_batches = self.current.is_none();
        self.has_paused_reads() && is_between_batches && !self.large_pages.is_full(&self.shared.limits)
    }

    /// Serves paused page requests. They have a separate budget, so that publishers cannot starve them.
    #[cold]
    pub(super) fn resume_reads(&mut self, parser: &mut Parser, sent: &mut RelayMailQueue, spent: &mut OwnerWork) {
        let mut reading = OwnerWork::default();
        while self.can_resume_reads()
            && reading.is_within_budget(&self.shared.budgets, self.shared.limits.stage_bytes())
            && let Some((consumer_core, request)) = self.paused_reads.pop_front()
        {
            self.read_page(parser, sent, consumer_core, *request, &mut reading);
        }

        spent.largest = spent.largest.max(reading.largest);
    }

    #[inline(never)]
    fn read_page(
        &mut self,
        parser: &mut Parser,
        sent: &mut RelayMailQueue,
        consumer_core: CoreId,
        mut request: PageRequest,
        spent: &mut OwnerWork,
    ) {
        let mut listed = sessions_named_by_filter_count(&request.filter);
        if let ReplayPhase::History(query) = &mut request.progress.phase {
            listed = None;
            if query.until.is_none() {
                self.raise_arrival_to_latest();
                query.until = Some(self.arrival);
                request.progress.until = self.arrival;
                query.cached_after = query.cached_after.map(|_| self.directory.highest_evicted_arrival());
                if let HistoryTarget::Events(listing) = &mut query.target {
                    listing.last = self.last_question_position(listing, &request.filter);
                } else if let HistoryTarget::Names { listing, .. } = &mut query.target {
                    // A question can outlive every other trace of its session.
                    for (_, question) in self.questions.questions_before_arrival(u64::MAX) {
                        listing.offer(question.request_event().session().unwrap_or_default());
                    }
                }
            }
            if matches!(query.target, HistoryTarget::Questions(_)) {
                return self.list_questions(sent, consumer_core, request, spent);
            }
        }

        match self.page_router().read_page_from_memory(parser, request) {
            (ReadOutcome::Page(mut page), _) => {
                self.large_pages.count(&mut page, &self.shared.limits);
                spent.add_lookup_cost(listed, page.scanned);
                spent.scanned += page.scanned;
                spent.largest = page.scanned.max(spent.largest);
                send_page(&self.shared, sent, consumer_core, page);
            }
            // A miss is not a loss: the archive may have what memory lacks.
            (ReadOutcome::Missed(request), cached) => {
                spent.add_lookup_cost(listed, request.memory.bytes.len());
                self.store.request_page(self.core, StreamPageRequest { consumer_core, request, cached });
            }
            (ReadOutcome::Reconnect(requester), _) => {
                sent.push_back((consumer_core, RelayNotice::PageFailed(requester).into()))
            }
        }
    }
}

fn sessions_named_by_filter_count(filter: &Filter) -> Option<usize> {
    filter.texts(Attribute::Session).map(<[_]>::len)
}

/// Sends a page to the consumer's core, and counts the positions in it that must be checked later.
pub(in crate::relay) fn send_page(shared: &Shared, sent: &mut RelayMailQueue, to: CoreId, page: Page) {
    let unknown = page.items.iter().filter(|item| matches!(item, PageItem::Unknown { .. })).count();
    if unknown > 0 {
        shared.counts.gap_checks.fetch_add(unknown, Ordering::Relaxed);
    }
    sent.push_back((to, RelayMail::Page(Box::new(page))));
}
