//! What the indexes let a query skip, their limits, and damage to them.

use super::*;

/// Returns 300 events of three sessions, among which the session `rare` has the 100th and the 200th.
fn database_with_one_low_volume_session() -> HistoryDatabase {
    let mut database = HistoryDatabase::in_memory(LIMITS);
    for seq in 1..=300 {
        let name = if matches!(seq, 100 | 200) { "rare" } else { ["a", "b", "c"][seq as usize % 3] };
        let event =
            IncomingEvent { label: if seq == 150 { "failed" } else { "other" }, ..incoming_event(name, seq, "{}") };
        database.in_write_transaction(|database| database.append(&event, 0)).unwrap();
    }
    while database.run_idle_maintenance().unwrap() {}
    database
}

/// Reading any of the deleted rows would be reported as damage.
#[test]
fn queries_read_no_events_or_index_entries_that_they_can_skip() {
    let mut database = database_with_one_low_volume_session();
    let delete = "DELETE FROM event_1 WHERE arrival NOT IN (100, 150, 200);
        DELETE FROM chunk_content WHERE follows != 145;
        DELETE FROM block_content WHERE id IN (SELECT content FROM block WHERE arrival NOT BETWEEN 140 AND 200);";
    database.connection.execute_batch(delete).unwrap();
    let by_label = TestQuery { label: "failed", ..ANY };
    let by_time = TestQuery { times: 150..=150, ..ANY };
    assert_eq!(read_by_arrival(&database, 0, &by_label), [Some(150)]);
    assert_eq!(read_by_arrival(&database, 0, &TestQuery { prefix: "r", ..ANY }), [Some(100), Some(200)]);
    assert_eq!(list_sessions(&database, &by_label), [(300, "a".into())]);
    for query in [&by_label, &by_time] {
        assert_eq!(read_by_position(&database, "a", ScanOrder::Before, query), [Some(150)]);
    }
    let session = database.reader().session("a").unwrap().unwrap();
    assert_eq!(
        database.reader().count_matching_events(&session, &TestQuery { times: 0..=153, label: "other", ..ANY }),
        Ok(Some(50))
    );
    assert!(!database.take_found_damaged_event_flag());
}

#[test]
fn listing_sessions_skips_whole_arrival_ranges_that_cannot_match() {
    let mut database = HistoryDatabase::in_memory(LIMITS);
    (1..=120).for_each(|seq| _ = append_event(&mut database, &format!("s{seq}"), seq, "{}", 0).unwrap());
    while database.run_idle_maintenance().unwrap() {}
    // One search examines at most six sessions.
    for query in [TestQuery { times: 0..=15, ..ANY }, TestQuery { prefix: "s15", ..ANY }] {
        assert_eq!(database.reader().latest_sessions(u64::MAX, 1, &mut None, &query).unwrap().0, [(15, "s15".into())]);
    }
}

#[test]
fn events_are_still_found_when_the_label_table_is_full() {
    let mut database = HistoryDatabase::in_memory(LIMITS);
    for seq in 1..=40 {
        let label = format!("{seq:02}\nagent");
        database
            .in_write_transaction(|database| {
                database.append(&IncomingEvent { label: &label, ..incoming_event("s", seq, "{}") }, 0)
            })
            .unwrap();
    }
    assert_eq!(count_rows(&database, "label"), 12);
    let query = TestQuery { label: "11\nagent", ..ANY };
    assert_eq!(read_by_arrival(&database, 0, &query), Vec::from_iter([11].into_iter().chain(13..=40).map(Some)));
    assert_eq!(
        database.reader().count_matching_events(&database.reader().session("s").unwrap().unwrap(), &query),
        Ok(None)
    );
}

#[test]
fn damage_to_an_index_is_bypassed_or_reported() {
    let query = TestQuery { label: "failed", times: 100..=200, ..ANY };
    let columns = [
        "chunk SET digest",
        "chunk_content SET entries",
        "zone SET digest",
        "session SET digest",
        "block SET digest",
        "label SET content",
        "block_content SET places",
    ];
    for column in columns {
        let mut database = database_with_one_low_volume_session();
        database.connection.execute(&format!("UPDATE {column} = zeroblob(9)"), []).unwrap();
        database.discard_memory_state();
        assert!(read_by_arrival(&database, 0, &query).contains(&Some(150)), "{column}");
        assert!(list_sessions(&database, &query).contains(&(300, "a".into())), "{column}");
        let expected = if column.ends_with("places") { None } else { Some(150) };
        assert!(read_by_position(&database, "a", ScanOrder::After, &query).contains(&expected), "{column}");
        assert_eq!(append_event(&mut database, "a", 301, "{}", 0), Ok(true), "{column}");
        assert_eq!(database.erase_session_to_completion("a"), Ok(true), "{column}");
        assert_eq!(database.take_removed_amount(RemovalCause::Erasure).events, 101, "{column}");
    }
}

#[test]
fn unindexed_event_with_a_missing_label_is_not_given_another_label() {
    let mut database = HistoryDatabase::in_memory(LIMITS);
    for (seq, label) in [(1, "lost"), (2, "new")] {
        database.connection.execute("DELETE FROM label", []).unwrap();
        database.discard_memory_state();
        let event = IncomingEvent { label, ..incoming_event("s", seq, "{}") };
        database.in_write_transaction(|database| database.append(&event, 0)).unwrap();
    }
    while database.run_idle_maintenance().unwrap() {}
    assert_eq!(read_by_arrival(&database, 0, &TestQuery { label: "lost", ..ANY }), [Some(1)]);
}

/// Reading one of the other sessions would fail, because their names are not UTF-8.
#[test]
fn a_search_for_losses_skips_the_tombstones_that_it_does_not_need() {
    let mut database = HistoryDatabase::in_memory(LIMITS);
    for seq in 1..=40 {
        append_event(&mut database, &format!("{}{seq}", if seq % 5 == 0 { "own" } else { "x" }), seq, "{}", 0).unwrap();
    }
    database.enforce_limits(10_000).unwrap();
    database.connection.execute("UPDATE name SET name = CAST(X'ff' AS TEXT) WHERE id % 5 > 0", []).unwrap();
    let count = |prefix| {
        let mut count = 0;
        let result = database.reader().visit_sessions_with_losses(0, &TestQuery { prefix, ..ANY }, &mut |_| {
            count += 1;
            Ok(Continue(()))
        });
        result.ok().map(|()| count)
    };
    assert_eq!(["own", ""].map(count), [Some(8), None]);
}

#[test]
fn only_labels_of_1_to_256_bytes_are_stored() {
    for (bytes, rows) in [(0, 0), (1, 1), (256, 1), (257, 0)] {
        let mut database = HistoryDatabase::in_memory(LIMITS);
        let event = IncomingEvent { label: &"x".repeat(bytes), ..incoming_event("s", 1, "{}") };

        database.in_write_transaction(|database| database.append(&event, 0)).unwrap();

        assert_eq!(count_rows(&database, "label"), rows, "{bytes} bytes");
    }
}

#[test]
fn only_queries_that_include_a_retained_late_event_are_out_of_position_order() {
    let are_in_order = |database: &HistoryDatabase| {
        ["", "s", "s-late", "s-ordered"]
            .map(|prefix| database.reader().did_events_arrive_in_position_order(&TestQuery { prefix, ..ANY }).unwrap())
    };
    let mut database = HistoryDatabase::in_memory(LIMITS);
    let unsequenced = IncomingEvent { position: None, ..incoming_event("s-ordered", 2, "{}") };

    append_event(&mut database, "s-late", 2, "{}", 0).unwrap();
    append_event(&mut database, "s-ordered", 1, "{}", 0).unwrap();
    database.in_write_transaction(|database| database.append(&unsequenced, 0)).unwrap();
    assert_eq!(are_in_order(&database), [true; 4]);
    database.discard_memory_state();
    assert_eq!(are_in_order(&database), [true; 4]);

    append_event(&mut database, "s-late", 1, "{}", 0).unwrap();
    assert_eq!(are_in_order(&database), [false, false, false, true]);
    database.discard_memory_state();
    assert_eq!(are_in_order(&database), [false, false, false, true]);

    database.expire_by_age(10_000).unwrap();
    assert_eq!(are_in_order(&database), [true; 4]);
}

#[test]
fn a_disordered_session_ranks_by_its_last_wanted_event_in_any_block() {
    let mut database = HistoryDatabase::in_memory(LIMITS);
    (1..=12).rev().for_each(|seq| _ = append_event(&mut database, "s", seq, "{}", 0).unwrap());
    index_everything(&mut database);

    for until in 1..=12 {
        let query = TestQuery { prefix: "s", untils: until..=until, ..ANY };
        let mut found = Vec::new();
        assert!(database.reader().oldest_sessions(0, None, &mut found, &query).unwrap().is_none());
        assert_eq!(found, [(until, "s".into())]);
    }
}

#[test]
fn a_disordered_session_reports_expired_events_that_sort_after_retained_ones() {
    let mut database = HistoryDatabase::in_memory(LIMITS);
    (21..=26).for_each(|seq| _ = append_event(&mut database, "s", seq, "{}", 0).unwrap());
    (1..=12).for_each(|seq| _ = append_event(&mut database, "s", seq, "{}", 5000).unwrap());
    index_everything(&mut database);

    database.expire_by_age(7000).unwrap();

    let session = stored_session(&database, "s");
    assert_eq!((session.removed, session.removed_arrival), (Some(((0, 26), false)), 6));
    assert_eq!(database.reader().earliest_position(&session), Ok(Some((0, 1))));
}
