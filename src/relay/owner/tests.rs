//! Tests that all replays on a core share one scan budget per event loop iteration, and one limit on large pages.

use super::*;
use crate::limits::Limits;
use crate::relay::event::Fingerprinter;
use crate::relay::event::testing::with_parsed_event;
use crate::relay::filter::Filter;
use crate::relay::mail::SubRef;
use crate::relay::mail::read_progress::{GapNoticeMode, ReadProgress, ReplayPhase};
use crate::relay::mail::replay_page::{Page, PageBuffers, PageItem, PageRequest, PageRequester};

const BUDGETS: Budgets = Budgets::tiny_for_simulation();
const HERE: CoreId = CoreId(0);
const EVENTS: usize = 400;
const REPLAYS: u32 = 20;

fn owner_with_events() -> (Owner, Parser) {
    let mut shared = Shared::new(Limits::default(), 1, false);
    shared.budgets = BUDGETS;
    let mut owner = Owner::new(HERE, Arc::new(shared), Arc::default());
    for seq in 0..EVENTS {
        let text = format!(
            r#"{{"aep":"0.1","id":"e{seq}","type":"run.started","time":"2026-01-01T00:00:00Z","source":"s","agent":"a","session":"s{}","seq":{seq}}}"#,
            seq % 7
        );
        let mut batch = OwnerBatch::default();
        with_parsed_event(text.as_bytes(), |event| batch.batch.push(event));
        owner.push(HERE, OwnerInput::Events(Box::new(batch)));
    }
    let mut parser = Parser::new(Fingerprinter::new());
    while owner.has_work() {
        owner.run(&mut parser, &mut RelayMailQueue::new());
    }
    (owner, parser)
}

fn request_page(owner: &mut Owner, filter: &Arc<Filter>, sub: SubRef, progress: ReadProgress) {
    let requester = PageRequester::Subscription(sub);
    let request = PageRequest { requester, filter: Arc::clone(filter), progress, memory: PageBuffers::default() };
    owner.push(HERE, OwnerInput::ReadPage(Box::new(request)));
}

fn run_and_collect_pages(owner: &mut Owner, parser: &mut Parser) -> Vec<Page> {
    let mut sent = RelayMailQueue::new();
    owner.run(parser, &mut sent);
    sent.into_iter().filter_map(|(_, mail)| if let RelayMail::Page(page) = mail { Some(*page) } else { None }).collect()
}

#[test]
fn replays_that_match_nothing_share_the_scan_budget() {
    let (mut owner, mut parser) = owner_with_events();
    let filter = Arc::new(Filter::parse(br#"{"run":"nothing"}"#, 10).unwrap());
    for slot in 0..REPLAYS {
        let progress =
            ReadProgress::new(ReplayPhase::Sessions(Box::default()), owner.arrival, GapNoticeMode::None, false);
        request_page(&mut owner, &filter, SubRef { slot, generation: 0 }, progress);
    }

    let mut served = vec![0_usize; REPLAYS as usize];
    let mut open = REPLAYS;
    while owner.has_work() {
        let pages = run_and_collect_pages(&mut owner, &mut parser);
        let scanned: usize = pages.iter().map(|page| page.scanned).sum();
        // The last page may add a full page budget and one more block of 4 KiB.
        assert!(
            scanned < BUDGETS.scan_bytes + BUDGETS.page_scan_bytes + 4096,
            "{scanned} bytes were scanned in one step"
        );

        for page in pages {
            assert!(page.items.iter().all(|item| matches!(item, PageItem::Session { .. })));
            let PageRequester::Subscription(sub) = page.requester else { panic!("only replays asked for pages") };
            served[sub.slot as usize] += page.scanned;
            match page.next {
                Some(progress) => request_page(&mut owner, &filter, sub, progress),
                None => open -= 1,
            }
        }

        let least = served.iter().min().unwrap();
        let most = served.iter().max().unwrap();
        assert!(most - least <= 2 * BUDGETS.page_scan_bytes, "replays should be served in turn: {served:?}");
    }

    assert_eq!(open, 0);
    assert!(served.iter().all(|bytes| *bytes > EVENTS * 100), "{served:?}");
}

#[test]
fn decompression_counts_as_work_even_if_no_event_is_examined() {
    let names = Vec::from_iter((0..7).map(|number| format!(r#""s{number}""#))).join(",");
    let filter = format!(r#"{{"type":"run.finished","session":[{names}]}}"#);
    let filter = Arc::new(Filter::parse(filter.as_bytes(), 10).unwrap());

    for phase in [ReplayPhase::Sessions(Box::default()), ReplayPhase::Arrivals(Box::default())] {
        let (mut owner, mut parser) = owner_with_events();
        let mut next = Some(ReadProgress::new(phase, owner.arrival, GapNoticeMode::None, false));
        let mut scanned = 0;
        while let Some(progress) = next.take() {
            request_page(&mut owner, &filter, SubRef { slot: 0, generation: 0 }, progress);
            let page = run_and_collect_pages(&mut owner, &mut parser).remove(0);
            assert!(page.scanned < BUDGETS.page_scan_bytes + 4096);
            scanned += page.scanned;
            next = page.next;
        }

        // Each session has one compressed block of nearly 4 KiB, and a tail.
        assert!(scanned > 7 * 3900, "{scanned}");
    }
}

#[test]
fn undelivered_large_pages_pause_replays_but_not_publishers() {
    let limits = Limits { body_bytes_max: 500_000, ..Limits::default() };
    let mut owner = Owner::new(HERE, Arc::new(Shared::new(limits, 1, false)), Arc::default());
    let mut parser = Parser::new(Fingerprinter::new());
    let publish = |owner: &mut Owner, seq: u64| {
        let padding = "a".repeat(200_000);
        let text = format!(
            r#"{{"aep":"0.1","id":"e{seq}","type":"run.started","time":"2026-01-01T00:00:00Z","source":"s","agent":"a","session":"s","seq":{seq},"data":{{"text":"{padding}"}}}}"#
        );
        let mut batch = OwnerBatch::default();
        with_parsed_event(text.as_bytes(), |event| batch.batch.push(event));
        owner.push(HERE, OwnerInput::Events(Box::new(batch)));
    };

    publish(&mut owner, 1);
    owner.run(&mut parser, &mut RelayMailQueue::new());
    let first = owner.arrival;

    let filter = Arc::new(Filter::parse(b"{}", 10).unwrap());
    for slot in 0..9 {
        let progress = ReadProgress::new(ReplayPhase::Sessions(Box::default()), first, GapNoticeMode::None, false);
        request_page(&mut owner, &filter, SubRef { slot, generation: 0 }, progress);
    }
    publish(&mut owner, 2);

    // Each round drops its pages, as their delivery does.
    for expected in [[0, 1, 2], [3, 4, 5], [6, 7, 8]] {
        assert!(!owner.is_idle());
        let mut pages = Vec::new();
        while owner.has_work() {
            pages.extend(run_and_collect_pages(&mut owner, &mut parser));
        }

        let slot_of = |page: &Page| match page.requester {
            PageRequester::Subscription(sub) => sub.slot,
            PageRequester::History(_) => panic!("only replays asked for pages"),
        };
        assert_eq!(pages.iter().map(slot_of).collect::<Vec<_>>(), expected);
        assert!(owner.arrival > first, "the second event waits behind the replays");
    }
    assert!(owner.is_idle());
}
