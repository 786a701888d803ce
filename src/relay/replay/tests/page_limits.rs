//! Tests where a page ends, and when large pages pause their reader.

use super::reader::Start::{All, CatchUp, Cursor, Resume};
use super::reader::{SUBSCRIPTION, read};
use super::script::EVENT_BYTES;
use super::{AGENT_Y, PREFIX_A};
use crate::limits::Limits;
use crate::relay::mail::replay_page::{Page, PageBuffers, PageRequester};
use crate::relay::replay::large_pages::LargePages;

#[test]
fn a_page_is_limited_by_its_size_and_by_the_bytes_examined() {
    let bytes = 5 * EVENT_BYTES / 2;
    read(Resume("a")).page_bytes(bytes).check(&[("a1 a2 a3 /", "a1 a2 / a3")]);
    read(Resume("a")).scan_bytes(bytes).grants(AGENT_Y).check(&[("a1 agent=y a2 a3 /", "a2 / a3")]);
    read(Resume("a b")).one_event_per_page().check(&[("a1 b1 /", "a1 / b1")]);
}

#[test]
fn an_event_that_is_larger_than_a_page_is_sent_alone() {
    read(Resume("a")).page_bytes(EVENT_BYTES / 2).check(&[("a1 a2 /", "a1 / a2")]);
}

#[test]
fn a_page_ends_when_it_has_skipped_many_sessions() {
    read(All).grants(PREFIX_A).check(&[("b1 a1 /", "a1 /"), ("b1 c1 a1 /", "/ a1")]);
}

#[test]
fn only_a_cursor_lets_other_owners_read_after_a_round_of_several_pages() {
    let script = "a1 a2 a3 / a4 /";
    let bytes = 2 * EVENT_BYTES;
    read(Cursor(0)).live().scan_bytes(bytes).check(&[(script, "a1 @1 a2 @2 / a3 @3 / a4 @4")]);
    read(CatchUp).live().scan_bytes(bytes).check(&[(script, "a1 a2 / a3 a4 /")]);
    read(Cursor(0)).live().check(&[("a1 subscribe a2 /", "a1 @1 a2 @2 /")]);
}

#[test]
fn only_a_large_page_of_a_replay_pauses_its_reader_until_it_is_delivered() {
    let limits = Limits { write_queue_bytes_max: 100, body_bytes_max: 100, ..Limits::default() };
    let ordinary = 2 * limits.page_bytes();
    let history = PageRequester::History(0);

    for (requester, bytes, pauses) in
        [(SUBSCRIPTION, ordinary, false), (SUBSCRIPTION, ordinary + 1, true), (history, ordinary + 1, false)]
    {
        let large_pages = LargePages::default();
        let mut page = Page::new(requester, None, PageBuffers { items: Vec::new(), bytes: vec![0; bytes] });

        large_pages.count(&mut page, &limits);
        assert_eq!(large_pages.is_full(&limits), pauses, "{requester:?} with {bytes} bytes");

        drop(page);
        assert!(!large_pages.is_full(&limits));
    }
}
