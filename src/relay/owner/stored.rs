//! The owner's side of `AEP_HISTORY`: events are stored before they are buffered, and memory is a cache of the disk.
//!
//! A batch goes to the history thread when it reaches the owner, and joins the owner's queue when it comes back with
//! its arrival numbers. No consumer therefore sees an event that a crash could lose. Other inputs overtake the waiting
//! batches, unless a WebSocket's messages must stay in order.
//!
//! A replay reads memory while that certainly has what the consumer needs, and otherwise the disk. Both have the same
//! arrival numbers and sort keys, so it can change between them from page to page. Its last page is always read here,
//! which keeps the switch to live delivery free of gaps.

use std::collections::VecDeque;
use std::sync::Arc;

use super::directory::Directory;
use super::{Owner, cold, replay, resume};
use crate::engine::service::CoreId;
use crate::relay::cursor::CursorTimeline;
use crate::relay::event::Parser;
use crate::relay::mail::archive::{ArchiveLink, ArchiveRequest};
use crate::relay::mail::history::HistoryTarget;
use crate::relay::mail::notice::RelayNotice;
use crate::relay::mail::page::{
    Asked, Cursor, HistorySource, Page, PageItem, PageMemory, PageRequest, ReplayPhase, SessionWalk,
};
use crate::relay::mail::resume::{ResumeStage, ResumeWalk, begin_round};
use crate::relay::mail::{OwnedBatch, OwnerInput, Receipt, RelayMailQueue};
use crate::relay::shared::owner_status::OwnerProgress;

/// An entry in the queue in front of the owner's own.
#[derive(Debug)]
enum HeldInput {
    /// A batch or an erasure that the history thread has not answered.
    Sent { from: CoreId, bytes: usize, keeps_order: bool },
    /// An input that must not overtake an earlier entry.
    Waiting(CoreId, OwnerInput),
}

/// One owner's inputs that wait for the disk.
#[derive(Debug)]
pub(super) struct OwnerArchive {
    link: ArchiveLink,
    /// The first entry is never `Waiting`.
    held: VecDeque<HeldInput>,
    /// The entries of `held` that later inputs must not overtake.
    ordered: usize,
    /// The batches that were sent to the thread and have not begun to be buffered.
    unbuffered: usize,
}

impl OwnerArchive {
    pub(super) fn is_idle(&self) -> bool {
        self.held.is_empty()
    }

    /// Returns the highest arrival number that is certainly below those of all batches still to be buffered.
    pub(super) fn level(&self) -> u64 {
        if self.unbuffered == 0 { self.link.status.committed() } else { 0 }
    }

    pub(super) fn lost(&self, owner: CoreId) -> u64 {
        self.link.status.lost(owner)
    }

    pub(super) fn on_begin(&mut self) {
        self.unbuffered -= 1;
    }

    fn send(&self, owner: CoreId, request: ArchiveRequest) {
        // The thread outlives the cores, or its panic stops the relay.
        let _stopping = self.link.requests.send((owner, request));
    }

    #[cfg(test)]
    pub(super) fn bytes(&self) -> usize {
        let bytes = |held: &HeldInput| match held {
            HeldInput::Sent { bytes, .. } => *bytes,
            HeldInput::Waiting(_, input) => input.weight(),
        };
        self.held.iter().map(bytes).sum()
    }
}

/// Who reads the next page.
enum PageRoute {
    Read(Page),
    Disk(PageRequest),
}

impl Owner {
    /// Makes the owner continue the stored history. Memory has none of its events yet.
    pub(in crate::relay) fn attach_archive(&mut self, link: ArchiveLink, timeline: Arc<CursorTimeline>) {
        let arrival = link.status.committed();
        (self.arrival, self.timeline) = (arrival, timeline);
        self.directory.forget_until(arrival);
        self.shared.status(self.core).publish(OwnerProgress { arrival, newest_event: arrival });
        self.archive = Some(Box::new(OwnerArchive { link, held: VecDeque::new(), ordered: 0, unbuffered: 0 }));
    }

    pub(in crate::relay) fn has_archive(&self) -> bool {
        self.archive.is_some()
    }

    /// Sends an input to the history thread, holds it back, or queues it.
    #[inline(never)]
    pub(super) fn push_to_archive(&mut self, from: CoreId, input: OwnerInput) {
        let Some(archive) = &mut self.archive else { return };
        let (from, input) = match input {
            // The command is stored now, so that it precedes the agent's reply.
            OwnerInput::HandedOver { token, taken: true } => {
                let Some((from, batch)) = self.commands.handed_over(&mut RelayMailQueue::new(), token, true) else {
                    return;
                };
                (from, OwnerInput::Events(Box::new(batch)))
            }
            input => (from, input),
        };
        let bytes = input.weight();
        self.waiting_bytes += bytes;
        let (keeps_order, request) = match input {
            OwnerInput::Events(batch) => {
                archive.unbuffered += 1;
                (!matches!(batch.acknowledge, Some(Receipt::Post(_))), ArchiveRequest::Write(batch))
            }
            OwnerInput::Erase(erasure) => (false, ArchiveRequest::Erase(erasure)),
            OwnerInput::ReadPage(_) | OwnerInput::ReportArrival => return self.inputs.push_back((from, input)),
            _ if archive.ordered == 0 => return self.inputs.push_back((from, input)),
            _ => {
                archive.ordered += 1;
                return archive.held.push_back(HeldInput::Waiting(from, input));
            }
        };
        archive.ordered += usize::from(keeps_order);
        archive.held.push_back(HeldInput::Sent { from, bytes, keeps_order });
        archive.send(self.core, request);
    }

    /// Queues the answer to the oldest request that was sent to the history thread, and the inputs that waited for it.
    pub(in crate::relay) fn on_archived(&mut self, answer: OwnerInput) {
        let Some(archive) = &mut self.archive else { return };
        let Some(HeldInput::Sent { from, bytes, keeps_order }) = archive.held.pop_front() else {
            return debug_assert!(false, "the history thread answered a request that was not sent");
        };
        archive.ordered -= usize::from(keeps_order);
        self.waiting_bytes = self.waiting_bytes - bytes + answer.weight();
        self.inputs.push_back((from, answer));
        while let Some(HeldInput::Waiting(from, input)) =
            archive.held.pop_front_if(|held| matches!(held, HeldInput::Waiting(..)))
        {
            archive.ordered -= 1;
            self.inputs.push_back((from, input));
        }
    }

    /// Drops the events of a batch that could not be stored, and tells the publisher's core before acknowledging it.
    #[cold]
    pub(super) fn drop_unstored(&mut self, sent: &mut RelayMailQueue, from: CoreId, owned: &OwnedBatch) {
        // The publisher's core has already begun and ended these claims.
        for (index, event) in owned.batch.events().enumerate() {
            self.commands.claim(from, &owned.claims, index, &event);
        }
        sent.extend(owned.acknowledge.map(|receipt| (from, RelayNotice::Unstored(receipt).into())));
        let OwnedBatch { acknowledge, routed, .. } = *owned;
        self.begin(from, Box::new(OwnedBatch { acknowledge, routed, ..OwnedBatch::default() }));
    }

    /// Reads a page from memory. Returns `None` if it passed the request to the history thread instead.
    #[inline(never)]
    pub(super) fn read_with_archive(
        &mut self,
        parser: &mut Parser,
        reader: CoreId,
        mut request: PageRequest,
    ) -> Option<Page> {
        let route = match &mut request.cursor.phase {
            ReplayPhase::History(query) => {
                if query.until.is_none() {
                    self.raise_arrival();
                    query.until = Some(self.arrival);
                }
                query.found.is_finished = matches!(query.target, HistoryTarget::Nothing);
                if query.found.is_finished {
                    let PageRequest { requester, cursor, memory: PageMemory { items, bytes }, .. } = request;
                    PageRoute::Read(Page { requester, next: Some(cursor), arrival: 0, scanned: 0, items, bytes })
                } else {
                    PageRoute::Disk(request)
                }
            }
            ReplayPhase::Everything(_) => PageRoute::Disk(request),
            ReplayPhase::Positions { asked, .. } if !asked.is_empty() => self.route_positions(parser, request),
            ReplayPhase::Positions { .. } | ReplayPhase::CatchingUp { .. } => self.route_catch_up(parser, request),
            ReplayPhase::Resume(_) => self.route_resume(parser, request),
        };
        match route {
            PageRoute::Read(page) => Some(page),
            PageRoute::Disk(request) => {
                self.archive.as_ref()?.send(self.core, ArchiveRequest::Read(reader, Box::new(request)));
                None
            }
        }
    }

    fn route_positions(&mut self, parser: &mut Parser, request: PageRequest) -> PageRoute {
        let disordered = self.archive.as_ref().map_or(0, |archive| archive.link.status.disordered());
        let count = match (&request.cursor.phase, request.cursor.source) {
            (ReplayPhase::Positions { asked, .. }, HistorySource::Undecided) => {
                let next = asked.iter().take(cold::SESSIONS_PER_PAGE);
                next.take_while(|asked| holds(&self.directory, asked, disordered)).count()
            }
            _ => 0,
        };
        if count == 0 {
            return PageRoute::Disk(request);
        }
        PageRoute::Read(cold::read_sessions(&mut self.directory, parser, &self.shared, request, count))
    }

    fn route_catch_up(&mut self, parser: &mut Parser, mut request: PageRequest) -> PageRoute {
        let Cursor { snapshot, announce, live, .. } = request.cursor;
        let (mut after, until) = match request.cursor.phase {
            ReplayPhase::CatchingUp { after, until, .. } => (after, until),
            _ => (snapshot, snapshot),
        };
        if after >= until {
            if !live || until >= self.arrival {
                return PageRoute::Read(self.last_page(request, None));
            }
            after = until;
            request.cursor.phase = ReplayPhase::CatchingUp { after, until: self.arrival, walk: SessionWalk::BEGINNING };
            request.cursor.source = HistorySource::Undecided;
        }
        if request.cursor.source != HistorySource::Undecided || self.directory.forgotten_arrival() > after {
            return PageRoute::Disk(request);
        }
        // The page ends where it would announce a gap, and continues on disk.
        request.cursor.announce = true;
        let mut page = cold::catch_up(&mut self.directory, parser, &self.shared, request, self.arrival);
        page.next.iter_mut().for_each(|next| next.announce = announce);
        PageRoute::Read(page)
    }

    fn route_resume(&mut self, parser: &mut Parser, mut request: PageRequest) -> PageRoute {
        let Cursor { snapshot, announce, live, source, .. } = request.cursor;
        let end = if live { self.arrival } else { snapshot };
        let ReplayPhase::Resume(walk) = &mut request.cursor.phase else { return PageRoute::Disk(request) };
        if walk.after >= walk.until {
            if walk.until >= end {
                let covered = PageItem::Covered(walk.until);
                return PageRoute::Read(self.last_page(request, Some(covered)));
            }
            begin_round(walk, end);
            request.cursor.source = HistorySource::Undecided;
        } else if walk.is_start || source != HistorySource::Undecided {
            return PageRoute::Disk(request);
        }
        let walk = std::mem::replace(&mut **walk, ResumeWalk::new(0, 0));
        let (point, reported) = (walk.point.clone(), walk.reported);
        let merged = walk.pending.peek().filter(|_| matches!(walk.stage, ResumeStage::Merging));
        let begun = merged.map_or(walk.after, |next| next.arrival - 1);
        let limits = cold::page_limits(&self.shared);
        let mut writer = replay::ReplayPageWriter::new(parser, &request.filter, request.memory, limits);
        // An earlier notice was about the disk, so it excuses no eviction from memory.
        let next = resume::read(self.view(&request.filter), &mut writer, ResumeWalk { reported: 0, ..walk }, Some(end));
        let cursor = |source, walk| {
            let phase = ReplayPhase::Resume(Box::new(ResumeWalk { reported, ..walk }));
            Cursor { snapshot, announce, live, source, phase }
        };
        let next = next.map(|walk| cursor(HistorySource::Undecided, walk));
        let mut page = writer.into_page(request.requester, next, self.arrival);
        if let Some(gap) = page.items.iter().position(|item| matches!(item, PageItem::Gap(_))) {
            page.items.truncate(gap);
            let covered = |item: &PageItem| if let PageItem::Covered(arrival) = item { Some(*arrival) } else { None };
            let after = page.items.iter().filter_map(covered).fold(begun, u64::max);
            page.next = Some(cursor(HistorySource::Stream(None), ResumeWalk { point, ..ResumeWalk::new(after, end) }));
        }
        PageRoute::Read(page)
    }

    /// Returns the page that ends a replay on this owner.
    fn last_page(&self, request: PageRequest, item: Option<PageItem>) -> Page {
        let PageMemory { mut items, bytes } = request.memory;
        items.extend(item);
        Page { requester: request.requester, next: None, arrival: self.arrival, scanned: 0, items, bytes }
    }
}

/// Returns whether memory has every stored event after the requested position. That is certain if the buffer reaches
/// back to the position, and its events arrived in order: after the arrival number `disordered`.
fn holds(directory: &Directory, asked: &Asked, disordered: u64) -> bool {
    cold::buffer(directory, &asked.session).zip(asked.position).is_some_and(|(buffer, position)| {
        let marks = buffer.marks();
        marks.lowest_admitted().is_some_and(|lowest| lowest <= position)
            && buffer.earliest().is_some_and(|earliest| earliest <= position)
            && !marks.is_exhausted(position)
            && buffer.first_arrival() > Some(disordered)
    })
}
