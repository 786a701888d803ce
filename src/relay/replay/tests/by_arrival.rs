//! Tests the events, gap notices and cursors of a read in order of arrival.

use super::reader::Start::{CatchUp, Cursor, JointCursor, OldestCursor, Resume, UnevenCursor};
use super::reader::read;
use super::script::EVENT_BYTES;
use super::{AGENT_Y, ONLY_A, PREFIX_A};

#[test]
fn a_session_evicted_after_its_replay_causes_no_gap() {
    read(CatchUp).live().one_event_per_page().check(&[("a1 b1 c1 / evict=a / evict=b b2", "a1 / b1 / c1 b2")]);
}

#[test]
fn a_session_evicted_before_its_replay_causes_a_gap() {
    read(CatchUp).live().one_event_per_page().check(&[("a1 b1 c1 d1 / evict=b evict=c c2", "a1 / b!2 c!2 d1 c2")]);
}

#[test]
fn a_session_evicted_during_its_replay_causes_a_gap() {
    let reader = read(CatchUp).live().one_event_per_page();
    reader.check(&[("b1 b2 c1 / evict=b", "b1 / b!3 c1"), ("b1 b2 c1 / evict=b b3", "b1 / b!3 c1 b3")]);
}

#[test]
fn an_event_evicted_between_replay_rounds_causes_a_gap_in_the_next_round() {
    read(CatchUp).live().one_event_per_page().check(&[("a1 b1 / a2 evict=a", "a1 / b1 a!3")]);
}

#[test]
fn a_catch_up_must_reconnect_after_a_loss_without_a_session() {
    read(CatchUp).check(&[("a1 b1 erase=a", "reconnect")]);
    read(CatchUp).archive().check(&[("a1 b1 restore=1", "reconnect")]);
}

#[test]
fn a_catch_up_in_the_archive_reports_each_watched_session_with_a_loss_once() {
    let reader = read(CatchUp).archive().one_event_per_page();
    reader.check(&[
        ("b1 a1 c1 expire=2", "b!2 a!2 c1"),
        ("b1 b2 a1 evict=a", "a!2 b1 b2"),
        ("a1 a2 a3 damage=2", "a1 a!3 a3"),
        ("a1 b1 c1 expire=2 busy=b", "a!2 retry b!2 c1"),
        ("a1 b1 c1 a2 b2 expire=2 busy=b / expire=3", "a!2 retry / c!2 b!2 a2 b2"),
    ]);

    reader.filter(r#"{"session":["a","b"]}"#).check(&[("a1 b1 c1 expire=3", "a!2 b!2")]);
    reader.filter(ONLY_A).grants(AGENT_Y).check(&[("a1 b1 expire=2", "a!2")]);
}

#[test]
fn a_cursor_gets_one_notice_before_it_passes_unread_losses() {
    let reader = read(Cursor(1)).one_event_per_page();
    for reader in [reader, reader.archive()] {
        reader.check(&[
            ("a1 b1 expire=1", "b1 @2"),
            ("a1 b1 c1 d1 expire=3", "gap d1 @4"),
            ("a1 b1 erase=a ownerless", "b1 @2"),
            ("a1 b1 b2 a2 erase=a", "gap b1 @2 b2 @3 @4"),
            ("a1 b1 c1 / evict=c", "b1 @2 / gap @3"),
            ("a1 b1 b2 b3 / expire=3", "b1 @2 / gap b3 @4"),
        ]);

        reader.grants(PREFIX_A).check(&[("a1 b1 a2 evict=b", "a2 @3")]);
        reader.filter(ONLY_A).check(&[("a1 b1 a2 erase=b", "a2 @3")]);
    }
}

#[test]
fn a_cursor_in_the_archive_gets_another_notice_only_for_a_loss_that_the_last_did_not_cover() {
    read(Cursor(0)).archive().one_event_per_page().check(&[
        // A notice of retention covers only what retention has removed.
        ("a1 a2 a3 a4 expire=1 / expire=3", "gap a2 @2 / gap a4 @4"),
        ("a1 c1 b1 expire=1 evict=b", "gap gap c1 @2 @3"),
        // Any other notice covers the whole round, apart from later thinning.
        ("a1 a2 a3 a4 restore=4 expire=1 / expire=3", "gap a2 @2 / a4 @4"),
        ("a1 b1 restore=2 evict=b", "gap a1 @1 @2"),
        ("b1 b2 a1 c1 evict=a / evict=c", "gap b1 @1 / gap b2 @2 @4"),
    ]);
}

#[test]
fn an_unattributed_loss_counts_for_a_listed_session_if_it_is_above_the_cursor() {
    let reader = read(Cursor(2)).archive().filter(ONLY_A);
    reader.check(&[("a1 a2 a3 restore=3", "gap a3 @3"), ("a1 a2 a3 restore=2", "a3 @3")]);
}

#[test]
fn events_and_losses_are_compared_with_the_cursor_entry_of_their_owner() {
    for reader in [read(UnevenCursor(2)), read(UnevenCursor(2)).archive(), read(JointCursor(2)).archive()] {
        reader.check(&[
            ("a1 a2 a3", "a3 @3"),
            ("a1 a2 b1 evict=a", "b1 @3"),
            ("a1 a2 b1 erase=a", "b1 @3"),
            ("a1 a2 b1 erased-before-restart=a", "gap b1 @3"),
        ]);
        reader.filter(ONLY_A).check(&[("b1 b2 a1 forget=2", "a1 @3"), ("b1 b2 a1 forget=3", "gap a1 @3")]);
    }
}

#[test]
fn a_cursor_from_the_start_gets_notices_only_for_losses_after_its_first_event() {
    let reader = read(OldestCursor).one_event_per_page();
    for reader in [reader, reader.archive()] {
        reader.check(&[
            ("a1 a2 b1 evict=b", "a1 @1 a2 @2 @3"),
            ("a1 a2 b1 erase=b", "a1 @1 a2 @2 @3"),
            ("a1 a2 b1 / erase=b", "a1 @1 / gap a2 @2 @3"),
        ]);
    }
}

#[test]
fn a_cursor_from_the_start_goes_by_session_unless_one_merge_keeps_positions_in_order() {
    read(OldestCursor).check(&[
        ("a1 b1 a2", "a1 @1 b1 @2 a2 @3"),
        ("a2 b1 a1", "b1 a1 a2 @3"),
        ("a1 lose=a2 b1 a3", "b1 a1 a3 @4"),
        // `MERGED_SESSIONS_MAX` is 4 in test builds.
        ("a1 b1 c1 d1 e1 a2", "b1 c1 d1 e1 a1 a2 @6"),
    ]);

    read(Cursor(0)).check(&[("a2 a1", "a2 @1 a1 @2")]);
    read(OldestCursor).grants(PREFIX_A).check(&[("b2 b1 a1 a2", "a1 @3 a2 @4")]);
    read(OldestCursor).scan_bytes(1).check(&[("a1 b1 / a0", "/ a1 @1 b1 @2")]);
    read(OldestCursor).archive().check(&[("a1 a3 a2 expire=1 unlisted", "a3 @2 a2 @3")]);
}

#[test]
fn a_cursor_advances_past_events_that_do_not_match() {
    read(Cursor(0)).grants(AGENT_Y).check(&[("a1 a2 agent=y a3", "a3 @3")]);
    read(Cursor(0)).grants(AGENT_Y).one_event_per_page().check(&[("a1 a2 agent=y a3", "@1 @2 a3 @3")]);
}

#[test]
fn a_cursor_passes_a_shared_arrival_number_only_after_all_its_events() {
    let script = "c1 a1 rewind b1";
    read(Cursor(0)).check(&[(script, "c1 @1 a1 b1 @2")]);
    read(Cursor(0)).scan_bytes(2 * EVENT_BYTES).check(&[(script, "c1 @1 a1 b1 @2")]);
}

#[test]
fn sessions_are_merged_in_order_of_arrival_whatever_the_page_size() {
    let all = "f1 e1 d1 c1 b1 a1 f2 a2 d2";
    for scan_bytes in [1, EVENT_BYTES, 64 << 10] {
        let reader = read(CatchUp).scan_bytes(scan_bytes);
        reader.check(&[(all, all), ("c1 b1 a1 c2", "c1 b1 a1 c2"), ("b1 a1 subscribe c1 a2", "b1 a1")]);
        reader.filter(r#"{"session":["a","d"]}"#).check(&[(all, "d1 a1 a2 d2")]);
    }
}

#[test]
fn only_memory_ends_a_live_replay_and_only_at_its_newest_event() {
    let script = "a1 subscribe a2";
    read(Resume("a")).check(&[(script, "a1")]);
    read(Resume("a")).live().check(&[(script, "a1 a2")]);
    read(Resume("a")).archive().check(&[(script, "a1")]);
    read(Resume("a")).archive().live().check(&[(script, "a1 to-memory")]);
}
