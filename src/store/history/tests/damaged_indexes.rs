//! Reads, counts and erasures in a database that lacks rows of its indexes, or has them in the wrong place.

use super::*;

/// Returns 18 indexed events after `damage`, six in each segment. The session `a` has the odd ones, and `b` the others.
fn two_sessions_after(damage: &str) -> HistoryDatabase {
    let mut database = HistoryDatabase::in_memory(LIMITS);
    for seq in 1..=18 {
        let now_ms = (seq as u64 - 1) / 6 * 1000;
        append_event(&mut database, ["b", "a"][seq as usize % 2], seq, "abc", now_ms).unwrap();
    }
    index_everything(&mut database);

    database.connection.execute_batch(damage).unwrap();
    database.discard_memory_state();
    database
}

#[test]
fn a_scan_without_some_chunks_returns_every_event_and_reports_each_missing_row() {
    // The chunks begin after 0, 5, 10 and 15.
    for chunks in ["0", "5", "15", "10, 15"] {
        for (segment, missing) in [(1, 0), (1, 3), (7, 10), (13, 15), (13, 18)] {
            let mut database = two_sessions_after(&format!(
                "DELETE FROM chunk WHERE follows IN ({chunks}); DELETE FROM event_{segment} WHERE arrival = {missing}"
            ));

            for last in [18, 19] {
                let expected = Vec::from_iter((1..=last).map(|arrival| (arrival != missing).then_some(arrival)));
                assert_eq!(read_by_arrival(&database, 0, &ANY), expected, "without {chunks}");
                append_event(&mut database, "a", 19, "abc", 2000).unwrap();
            }
        }
    }
}

#[test]
fn a_scan_reports_the_events_of_a_session_without_a_name_as_missing() {
    let database = two_sessions_after("DELETE FROM name WHERE name = 'b'");

    assert_eq!(read_by_arrival(&database, 14, &ANY), [Some(15), None, Some(17), None]);
}

#[test]
fn a_block_in_the_wrong_session_reveals_no_event_whether_or_not_it_is_cached() {
    let database = two_sessions_after("DELETE FROM block WHERE session = 2; UPDATE block SET session = 2");
    assert_eq!(read_by_position(&database, "b", ScanOrder::After, &ANY), [None; 9]);

    assert!(read_by_arrival(&database, 0, &ANY).iter().all(Option::is_some));
    assert_eq!(read_by_position(&database, "b", ScanOrder::After, &ANY), [None; 9]);
}

#[test]
fn a_read_by_time_reports_a_block_whose_digest_and_entries_are_damaged() {
    let database = two_sessions_after("UPDATE block SET digest = X''; DELETE FROM block_content");

    assert!(read_by_position(&database, "a", ScanOrder::After, &TestQuery { times: 1..=1, ..ANY }).contains(&None));
}

#[test]
fn a_count_that_depends_on_a_damaged_row_is_unknown() {
    let cases = [
        ("", ANY, Some(9)),
        ("UPDATE session SET digest = X''", ANY, None),
        ("", TestQuery { times: 3..=18, ..ANY }, Some(8)),
        ("DELETE FROM block_content", TestQuery { times: 3..=18, ..ANY }, None),
    ];
    for (damage, query, count) in cases {
        let database = two_sessions_after(damage);
        let session = stored_session(&database, "a");

        assert_eq!(database.reader().count_matching_events(&session, &query), Ok(count), "{damage}");
    }
}

#[test]
fn an_erasure_searches_every_retained_segment_for_events_that_the_index_lacks() {
    let mut database = two_sessions_after("DELETE FROM block WHERE session = 1");
    database.expire_by_age(6500).unwrap();
    // Without blocks, the session's summary would show no event to erase.
    append_event(&mut database, "a", 19, "abc", 6500).unwrap();

    assert_eq!(database.erase_session_to_completion("a"), Ok(true));

    assert_eq!(database.take_removed_amount(RemovalCause::Erasure).events, 7);
    assert_eq!(read_by_arrival(&database, 0, &ANY), [8, 10, 12, 14, 16, 18].map(Some));
}

#[test]
fn an_erasure_also_removes_the_name_of_a_session_whose_row_was_lost() {
    let mut database = two_sessions_after("DELETE FROM session WHERE id = 1");
    append_event(&mut database, "a", 19, "abc", 2000).unwrap();

    assert_eq!(database.erase_session_to_completion("a"), Ok(true));

    assert_eq!(count_rows(&database, "name WHERE name = 'a'"), 0);
}
