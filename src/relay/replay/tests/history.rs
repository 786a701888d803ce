//! Tests the results of `/history` queries.

use super::history_query::Query;
use super::reader::Start::History;
use super::reader::read;
use super::script::EVENT_BYTES;
use super::{AGENT_X, AGENT_Y, PREFIX_A, PROGRESS};
use crate::relay::mail::read_progress::PageSource;

/// A page can end while sessions that the store has returned are still queued.
#[test]
fn a_list_has_every_session_whatever_the_page_size() {
    let script = "a1 b1 c1 d1 e1 f1 g1 d2 d3";
    let expected = "d1..d3(3) g1..g1(1) f1..f1(1) e1..e1(1) c1..c1(1) b1..b1(1) a1..a1(1)";

    for scan_bytes in [EVENT_BYTES, 3 * EVENT_BYTES, 64 << 10] {
        let reader = read(History(Query::sessions(10))).scan_bytes(scan_bytes);
        reader.check(&[(script, expected)]);
        reader.filter(PROGRESS).check(&[(script, expected)]);
    }
}

#[test]
fn a_response_ends_at_its_limit_of_items_or_bytes_and_says_whether_more_follow() {
    for query in [Query::sessions(2), Query { bytes_max: 5 * EVENT_BYTES, ..Query::sessions(10) }] {
        let rows = [("a1 b1", "b1..b1(1) a1..a1(1)"), ("a1 b1 c1 d1", "d1..d1(1) c1..c1(1) more")];
        read(History(query)).check(&rows);
    }

    for query in [Query::events(2), Query { bytes_max: 2 * EVENT_BYTES, ..Query::events(10) }] {
        let rows = [("a1 a2", "a2 a1 last=2"), ("a1 a2 a3", "a3 a2 more last=3")];
        read(History(query)).check(&rows);
        read(History(query)).one_event_per_page().check(&rows);
    }
}

#[test]
fn a_response_does_not_skip_a_large_item_for_a_smaller_one() {
    let sessions = Query { bytes_max: 5 * EVENT_BYTES, ..Query::sessions(10) };
    read(History(sessions)).check(&[("a1 bytes=3000 b1 bytes=1000 c1", "c1..c1(1) more")]);

    let events = Query { bytes_max: 2 * EVENT_BYTES, ..Query::events(10) };
    read(History(events)).check(&[("a1 bytes=3000 a2 bytes=1000 a3", "a3 more last=3")]);
}

#[test]
fn a_query_pauses_when_it_has_examined_a_page_of_bytes() {
    let sessions = read(History(Query::sessions(10))).one_event_per_page();
    sessions.check(&[("a1 b1 /", "b1..b1(1) / a1..a1(1)")]);
    sessions.filter(PROGRESS).check(&[("a1 a2 /", "/ a1..a2(2)")]);
    read(History(Query::sessions(10))).filter(PROGRESS).check(&[("a1 a2 /", "a1..a2(2) /")]);

    read(History(Query::events(10))).one_event_per_page().check(&[("a1 a2 /", "a2 / a1 last=2")]);
}

#[test]
fn only_events_that_match_and_precede_the_query_count() {
    let sessions = read(History(Query::sessions(10)));
    sessions.check(&[("a1 subscribe a2", "a1..a1(1)")]);
    sessions.filter(PROGRESS).check(&[("a1 a2 a- b-", "a1..a2(2)")]);
    sessions.grants(AGENT_Y).check(&[("b1 a1 agent=y a2", "a2..a2(1)")]);
    sessions.grants(PREFIX_A).check(&[("a1 b1", "a1..a1(1)")]);

    for (query, expected) in [(Query::sessions(10), "a2..a3(2)"), (Query::events(10), "a3 a2 last=4")] {
        read(History(Query { seconds: Some((2, 3)), ..query })).check(&[("a1 a2 a3 a4", expected)]);
    }
}

#[test]
fn a_list_leaves_out_a_session_that_is_removed_between_pages() {
    let reader = read(History(Query::sessions(10))).one_event_per_page();
    reader.check(&[("a1 b1 / evict=a", "b1..b1(1) /")]);
    reader.filter(PROGRESS).check(&[("a1 b1 b2 / erase=b", "/ a1..a1(1)")]);
}

#[test]
fn only_the_end_of_a_list_says_that_the_archive_may_omit_sessions() {
    read(History(Query::sessions(3))).archive().check(&[
        ("a1", "a1..a1(1)"),
        ("a1 unlisted", "a1..a1(1) incomplete"),
        ("a1 b1 c1 d1 unlisted", "d1..d1(1) c1..c1(1) b1..b1(1) more"),
    ]);
}

#[test]
fn only_the_last_page_of_events_says_that_older_ones_were_evicted() {
    let script = "a1 a2 a3 expire=1";
    read(History(Query::events(2))).check(&[(script, "a3 a2 evicted last=3")]);
    read(History(Query::events(1))).check(&[(script, "a3 more last=3")]);
    read(History(Query::events(0))).check(&[(script, "last=3")]);
}

#[test]
fn a_token_learns_the_last_position_if_it_may_see_the_first_agent_or_the_last_event() {
    let rows = [
        ("a1", ""),
        ("agent=y a1 agent=x a2", "last=2"),
        ("a1 agent=y a2", "last=2"),
        ("a1 agent=y a2 agent=x a-", "last=2"),
        ("a1 agent=y a2 agent=x a3", ""),
        ("a1 agent=y a- expire=1", ""),
    ];

    read(History(Query::events(0))).grants(AGENT_Y).check(&rows);
    read(History(Query { publish_grants: Some(AGENT_Y), ..Query::events(0) })).grants("false").check(&rows);
}

#[test]
fn a_token_learns_of_damage_and_evictions_only_in_a_session_that_it_may_know_of() {
    read(History(Query::events(10))).archive().grants(AGENT_Y).check(&[
        ("a1 a2 a3 a4 expire=1 damage=2", ""),
        ("a1 a2 agent=y a3 agent=x a4 expire=1 damage=2", "a3 damaged evicted last=4"),
    ]);
}

#[test]
fn a_cache_that_has_evicted_events_serves_only_the_last_position_of_a_named_session() {
    let script = "a1 a2 expire=1";
    let position = read(History(Query::events(0))).cache(PageSource::Any);
    position.check(&[(script, "last=2"), ("a1 evict=a", "missed")]);
    position.grants(AGENT_X).check(&[(script, "missed")]);

    read(History(Query::events(1))).cache(PageSource::Any).check(&[(script, "missed")]);
}
