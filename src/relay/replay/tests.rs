//! Tests of the gap notices in a catch-up while sessions are evicted and recreated between pages.

use std::collections::VecDeque;
use std::sync::Arc;

use super::page_router::PageRouter;
use super::*;
use crate::base::segment_pool::{PoolBudget, SegmentPool};
use crate::limits::Limits;
use crate::relay::buffer::NewEvent;
use crate::relay::directory::Directory;
use crate::relay::event::{Fingerprinter, Outline, Position};
use crate::relay::filter::Filter;
use crate::relay::mail::SubRef;
use crate::relay::mail::replay_page::PageBuffers;

/// An event that fills a page.
static EVENT: [u8; 64 << 10] = [b' '; 64 << 10];

/// A directory and the progress of a reader that is catching up with it.
struct CatchUpFixture {
    directory: Directory,
    arrival: u64,
    progress: Option<ReadProgress>,
}

impl CatchUpFixture {
    fn with_events_in_sessions(writes: &[&str]) -> Self {
        let directory = Directory::new(SegmentPool::new(PoolBudget::new(8 << 20)), 100, 1);
        let phase = ReplayPhase::Positions { asked: VecDeque::new(), at: None };
        let progress = Some(ReadProgress::new(phase, 0, GapNoticeMode::BySession, true));
        let mut catching_up = Self { directory, arrival: 0, progress };
        writes.iter().for_each(|name| catching_up.write(name));
        catching_up
    }

    fn write(&mut self, name: &str) {
        self.arrival += 1;
        let position = Some(Position { epoch: 0, seq: self.arrival });
        let fingerprint = u128::from(self.arrival);
        let arrival = self.arrival;
        let event = NewEvent { raw: &EVENT, position, fingerprint, arrival, outline: Outline::NONE };
        self.directory.write(name, &event, arrival).unwrap();
    }

    fn evict(&mut self, name: &str) {
        let session = self.directory.session(name).unwrap();
        self.directory.evict(session).unwrap();
    }

    /// Summarizes the next page: `a3` is the event of session `a` with arrival number 3, and `a!` is a gap in `a`.
    fn summarize_next_page(&mut self) -> String {
        let requester = PageRequester::Subscription(SubRef { slot: 0, generation: 0 });
        let filter = Arc::new(Filter::everything());
        let progress = self.progress.take().unwrap();
        let request = PageRequest { requester, filter, progress, memory: PageBuffers::default() };

        let mut parser = Parser::new(Fingerprinter::new());
        let shared = &Shared::new(Limits::default(), 1, false);
        let directory = &self.directory;
        let router = PageRouter {
            shared,
            owner: CoreId(0),
            directory,
            newest: self.arrival,
            archive_disorder: None,
            suspect_jumps: None,
        };
        let ReadOutcome::Page(mut page) = router.read_page_from_memory(&mut parser, request).0 else {
            panic!("no page was read")
        };
        self.progress = page.next.take();

        let mut name = "";
        let mut summaries = Vec::new();
        for item in &page.items {
            match item {
                PageItem::Session { name: span, .. } => name = std::str::from_utf8(page.item_bytes(*span)).unwrap(),
                PageItem::Event { arrival, .. } => summaries.push(format!("{name}{arrival}")),
                PageItem::Exhausted { .. } => summaries.push(format!("{name}!")),
                PageItem::Unknown { .. } | PageItem::Gap(_) | PageItem::Covered(_) | PageItem::Uncached => {
                    panic!("unexpected item: {item:?}")
                }
            }
        }
        summaries.join(" ")
    }

    /// Summarizes all remaining pages.
    fn summarize_remaining_pages(&mut self) -> String {
        let mut summaries = Vec::new();
        while self.progress.is_some() {
            summaries.push(self.summarize_next_page());
        }
        summaries.retain(|page| !page.is_empty());
        summaries.join(" ")
    }
}

#[test]
fn a_session_evicted_after_its_replay_causes_no_gap() {
    let mut catching_up = CatchUpFixture::with_events_in_sessions(&["a", "b", "c"]);
    assert_eq!(catching_up.summarize_next_page(), "a1");
    catching_up.evict("a");
    assert_eq!(catching_up.summarize_next_page(), "b2");
    catching_up.evict("b");
    catching_up.write("b");
    assert_eq!(catching_up.summarize_remaining_pages(), "c3 b4");
}

#[test]
fn a_session_evicted_before_its_replay_causes_a_gap() {
    let mut catching_up = CatchUpFixture::with_events_in_sessions(&["a", "b", "c", "d"]);
    assert_eq!(catching_up.summarize_next_page(), "a1");
    catching_up.evict("b");
    catching_up.evict("c");
    catching_up.write("c");
    assert_eq!(catching_up.summarize_remaining_pages(), "b! c! d4 c5");
}

#[test]
fn a_session_evicted_during_its_replay_causes_a_gap() {
    for comes_back in [false, true] {
        let mut catching_up = CatchUpFixture::with_events_in_sessions(&["b", "b", "c"]);
        assert_eq!(catching_up.summarize_next_page(), "b1");
        catching_up.evict("b");
        if comes_back {
            catching_up.write("b");
        }
        let rest = catching_up.summarize_remaining_pages();
        assert_eq!(rest, if comes_back { "b! c3 b4" } else { "b! c3" });
    }
}

#[test]
fn an_event_evicted_between_replay_rounds_causes_a_gap_in_the_next_round() {
    let mut catching_up = CatchUpFixture::with_events_in_sessions(&["a", "b"]);
    assert_eq!(catching_up.summarize_next_page(), "a1");
    catching_up.write("a");
    catching_up.evict("a");
    assert_eq!(catching_up.summarize_remaining_pages(), "b2 a!");
}
