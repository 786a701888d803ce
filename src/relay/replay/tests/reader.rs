//! Reads a scripted store page by page, as a consumer's core does, and compares the result with a table.

use std::sync::Arc;

use super::fake_archive::FakeArchive;
use super::history_query::Query;
use super::parse_grants;
use super::script::{EVENT_BYTES, ScriptedStore, parse_label};
use super::summary::Summary;
use crate::engine::service::CoreId;
use crate::limits::Limits;
use crate::protocol::core_ownership::{CoreMask, PerCoreNumbers};
use crate::relay::cursor::ResumePoint;
use crate::relay::event::{Capture, Fingerprinter, Parser};
use crate::relay::filter::Filter;
use crate::relay::mail::SubRef;
use crate::relay::mail::read_progress::{
    ArrivalRound, GapNoticeMode, MultiOwnerRange, PageSource, ReadProgress, ReplayPhase, ResumePosition,
};
use crate::relay::mail::replay_page::{PageBuffers, PageRequest, PageRequester};
use crate::relay::replay::memory::MemoryStore;
use crate::relay::replay::page_router::PageRouter;
use crate::relay::replay::{ReadOutcome, read_page_from_archive};

pub(super) const SUBSCRIPTION: PageRequester = PageRequester::Subscription(SubRef { slot: 0, generation: 0 });
const OWNER: CoreId = CoreId(0);
/// A read with more pages than this fails, because it would never end.
const PAGES_MAX: usize = 200;

#[derive(Debug, Clone, Copy)]
pub(super) enum Start {
    /// Resumes after positions such as `a3 b1`. A name alone asks for the whole session.
    Resume(&'static str),
    /// Reads the events that have arrived during a resume.
    CatchUp,
    /// `from=all`.
    All,
    /// A cursor at this arrival number.
    Cursor(u64),
    /// A cursor with this entry for the owner, and with 0 for another that may have had the same sessions.
    UnevenCursor(u64),
    /// A joint read for a cursor with this entry for the owner, and with 0 for another owner.
    JointCursor(u64),
    /// `cursor=start`.
    OldestCursor,
    History(Query),
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Store {
    Memory,
    /// Memory in front of an archive whose last event out of order has the arrival number `disorder`.
    Cache {
        source: PageSource,
        disorder: u64,
    },
    Archive,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Reader {
    start: Start,
    store: Store,
    filter: &'static str,
    grants: &'static str,
    is_live: bool,
    scan_bytes: usize,
    page_bytes: usize,
}

/// Returns a reader of all events in memory, with large pages and without live delivery.
pub(super) fn read(start: Start) -> Reader {
    Reader {
        start,
        store: Store::Memory,
        filter: "{}",
        grants: "true",
        is_live: false,
        scan_bytes: 64 << 10,
        page_bytes: 64 << 10,
    }
}

impl Reader {
    pub(super) fn store(self, store: Store) -> Self {
        Self { store, ..self }
    }

    pub(super) fn archive(self) -> Self {
        self.store(Store::Archive)
    }

    pub(super) fn cache(self, source: PageSource) -> Self {
        self.store(Store::Cache { source, disorder: 0 })
    }

    pub(super) fn filter(self, filter: &'static str) -> Self {
        Self { filter, ..self }
    }

    pub(super) fn grants(self, grants: &'static str) -> Self {
        Self { grants, ..self }
    }

    pub(super) fn live(self) -> Self {
        Self { is_live: true, ..self }
    }

    /// Limits the bytes examined for a page.
    pub(super) fn scan_bytes(self, scan_bytes: usize) -> Self {
        Self { scan_bytes, ..self }
    }

    /// Limits the bytes in a page.
    pub(super) fn page_bytes(self, page_bytes: usize) -> Self {
        Self { page_bytes, ..self }
    }

    pub(super) fn one_event_per_page(self) -> Self {
        self.scan_bytes(EVENT_BYTES)
    }

    /// Checks that each row's script gives the row's summary.
    #[track_caller]
    pub(super) fn check(self, rows: &[(&str, &str)]) {
        for (script, expected) in rows {
            assert_eq!(self.read_all_pages(script), *expected, "{script:?} with {self:?}");
        }
    }

    /// Checks what each row's store replies to the registration of a cursor, before any page is read.
    #[track_caller]
    pub(super) fn check_registration(self, rows: &[(&str, &str)]) {
        let Start::Cursor(arrival) = self.start else { panic!("{self:?} has no cursor") };
        for (script, expected) in rows {
            let store = self.prepare_store(script);
            let item = self.router(&store).check_cursor_for_gap(&self.parse_filter(), &resume_point(&store, arrival));

            let mut summary = Summary::default();
            summary.add_items(item.as_slice(), &[], GapNoticeMode::ForCursor);
            assert_eq!(summary.text(), *expected, "{script:?} with {self:?}");
        }
    }

    fn read_all_pages(self, script: &str) -> String {
        let mut parts = script.split('/');
        let mut store = self.prepare_store(parts.next().unwrap());
        let mut summary = Summary::default();
        let mut next = Some(self.request(self.first_progress(&store)));

        for _ in 0..PAGES_MAX {
            let Some(request) = next else { return summary.text() };
            next = self.read_page(&store, request, &mut summary);

            if let Some(part) = parts.next() {
                summary.add("/");
                store.run(part);
            }
        }
        panic!("{script:?} does not end with {self:?}: {}", summary.text());
    }

    /// Reads one page into `summary`. Returns the next request, unless the read has ended or left this store.
    fn read_page(self, store: &ScriptedStore, request: PageRequest, summary: &mut Summary) -> Option<PageRequest> {
        let parser = &mut Parser::new(Fingerprinter::new());
        let notices = request.progress.notices;
        let is_archive = matches!(self.store, Store::Archive);

        let (outcome, cached) = if is_archive {
            let memory = MemoryStore { directory: &store.directory, replaces_live: false, suspect_jumps: None };
            let archive = FakeArchive { memory, state: &store.archive };
            (read_page_from_archive(&archive, &store.shared, OWNER, parser, request), None)
        } else {
            self.router(store).read_page_from_memory(parser, request)
        };

        match outcome {
            ReadOutcome::Page(page) => {
                summary.add_items(&page.items, &page.bytes, notices);
                let next = page.next?;
                if let ReplayPhase::History(query) = &next.phase {
                    summary.add_history(query);
                    return (!query.found.is_finished).then(|| self.request(next));
                }
                if is_archive && next.source == PageSource::Any {
                    summary.add("to-memory");
                    return None;
                }
                Some(self.request(next))
            }
            ReadOutcome::Missed(request) => {
                summary.add_items(&request.memory.items, &request.memory.bytes, notices);
                if is_archive {
                    summary.add("retry");
                    return Some(self.request(request.progress));
                }
                summary.add_miss(&request.progress, cached);
                None
            }
            ReadOutcome::Reconnect(_) => {
                summary.add("reconnect");
                None
            }
        }
    }

    fn prepare_store(self, script: &str) -> ScriptedStore {
        let mut store = ScriptedStore::new(Limits { write_queue_bytes_max: 2 * self.page_bytes, ..Limits::default() });
        store.shared.budgets.page_scan_bytes = self.scan_bytes;
        store.run(script);
        store
    }

    fn router(self, store: &ScriptedStore) -> PageRouter<'_> {
        PageRouter {
            shared: &store.shared,
            owner: OWNER,
            directory: &store.directory,
            newest: store.newest,
            archive_disorder: if let Store::Cache { disorder, .. } = self.store { Some(disorder) } else { None },
            suspect_jumps: Some(&store.suspect_jumps),
        }
    }

    fn parse_filter(self) -> Filter {
        let mut filter = Filter::parse(self.filter.as_bytes(), 1024).unwrap();
        parse_grants(self.grants).restrict_filter_and_ceiling(&mut filter, &mut Capture::Full);
        filter
    }

    fn request(self, progress: ReadProgress) -> PageRequest {
        let filter = Arc::new(self.parse_filter());
        PageRequest { requester: SUBSCRIPTION, filter, progress, memory: PageBuffers::default() }
    }

    fn first_progress(self, store: &ScriptedStore) -> ReadProgress {
        let arrivals = |after, point, is_start| {
            ReplayPhase::Arrivals(Box::new(ArrivalRound { after, point, is_start, ..ArrivalRound::default() }))
        };
        let (phase, notices) = match self.start {
            Start::Resume(labels) => {
                let asked = labels.split(' ').map(parse_label);
                let asked = asked.map(|(name, position)| ResumePosition { session: name.into(), position }).collect();
                (ReplayPhase::Positions { asked, at: None }, GapNoticeMode::BySession)
            }
            Start::CatchUp => (arrivals(0, None, false), GapNoticeMode::BySession),
            Start::All => (ReplayPhase::Sessions(Box::default()), GapNoticeMode::None),
            Start::Cursor(after) => (arrivals(after, None, false), GapNoticeMode::ForCursor),
            Start::UnevenCursor(own) => (arrivals(0, Some(resume_point(store, own)), false), GapNoticeMode::ForCursor),
            Start::JointCursor(_) => (arrivals(0, None, false), GapNoticeMode::ForCursor),
            Start::OldestCursor => (arrivals(0, None, true), GapNoticeMode::ForCursor),
            Start::History(query) => (ReplayPhase::History(Box::new(query.build())), GapNoticeMode::None),
        };

        let until = store.subscribed_at.unwrap_or(store.newest);
        let mut progress = ReadProgress::new(phase, until, notices, self.is_live);
        if let Start::JointCursor(own) = self.start {
            let [after, until] = [own, until].map(|arrival| PerCoreNumbers::new(CoreMask::single(OWNER), arrival));
            progress.joint = Some(Box::new(MultiOwnerRange { after, until, unchecked: None }));
        }

        progress.source = match self.store {
            Store::Memory => PageSource::Any,
            Store::Cache { source, .. } => source,
            Store::Archive => PageSource::Archive,
        };
        progress
    }
}

fn resume_point(store: &ScriptedStore, arrival: u64) -> Arc<ResumePoint> {
    let cursor = store.timeline.cursor_after_arrivals(std::iter::once(arrival));
    store.timeline.resolve_to_resume_point(&cursor).unwrap()
}
