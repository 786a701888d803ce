//! The limits on what waits in memory, and on the work of one step or query. Test builds have smaller ones.

use super::*;

#[test]
fn at_most_24_events_or_5_segments_or_5_events_of_a_session_wait_to_be_indexed() {
    for (sessions, step_ms, waiting_max) in [(40, 0, 24), (40, 100, 5), (1, 0, 5)] {
        let mut database = HistoryDatabase::in_memory(LIMITS);
        let mut most = 0;

        for seq in 1..=40 {
            append_event(&mut database, &format!("s{}", seq % sessions), seq, "{}", seq as u64 * step_ms).unwrap();
            database.run_urgent_maintenance().unwrap();
            most = most.max(database.arrival_bounds().last - database.index.last_indexed_arrival());
        }

        assert_eq!(most, waiting_max, "{sessions} sessions, {step_ms} ms apart");
    }
}

#[test]
fn one_step_indexes_one_session_and_sweeps_two() {
    let mut database = HistoryDatabase::in_memory(LIMITS);
    (1..=9).for_each(|number| _ = append_event(&mut database, &format!("s{number}"), 0, "{}", 0).unwrap());

    assert_eq!(database.run_indexing_step(), Ok(true));
    assert_eq!(database.index.last_indexed_arrival(), 1);

    index_everything(&mut database);
    database.expire_by_age(10_000).unwrap();
    assert_eq!(database.sweep_expired_entries(0), Ok(true));
    assert_eq!(database.session_count(), 7);
}

#[test]
fn one_step_sweeps_three_blocks_of_a_long_session() {
    let mut database = HistoryDatabase::in_memory(LIMITS);
    (1..=30).for_each(|seq| _ = append_event(&mut database, "s", seq, "{}", 0).unwrap());
    let blocks = count_rows(&database, "block");
    database.expire_by_age(10_000).unwrap();

    assert_eq!(database.sweep_expired_entries(0), Ok(true));

    assert_eq!(count_rows(&database, "block"), blocks - 3);
}

#[test]
fn one_step_of_an_erasure_overwrites_one_large_event_or_several_small_ones() {
    for (bytes, events) in [(20_000, 1), (10, 4)] {
        let mut database = HistoryDatabase::in_memory(LIMITS);
        (1..=4).for_each(|seq| _ = append_event(&mut database, "s", seq, &"x".repeat(bytes), 0).unwrap());
        database.begin_erasure_with_default_owner("s").unwrap();

        assert_eq!(database.run_removal_step(), Ok(true));

        assert_eq!(database.take_removed_amount(RemovalCause::Erasure).events, events);
    }
}

#[test]
fn short_sessions_share_a_step_of_an_erasure_until_it_is_full() {
    for (bytes, events) in [(10, 8), (20_000, 1)] {
        let mut database = HistoryDatabase::in_memory(LIMITS);
        let names: Vec<_> = (0..20).map(|number| format!("s{number}")).collect();
        names.iter().for_each(|name| _ = append_event(&mut database, name, 0, &"x".repeat(bytes), 0).unwrap());
        names.iter().for_each(|name| _ = database.begin_erasure_with_default_owner(name).unwrap());

        assert_eq!(database.run_removal_step(), Ok(true));
        assert_eq!(database.take_removed_amount(RemovalCause::Erasure).events, events);

        while database.run_removal_step().unwrap() {}
        assert_eq!(database.take_removed_amount(RemovalCause::Erasure).events, 20 - events);
    }
}

#[test]
fn one_step_of_a_scrub_copies_16_names_or_8_kib_of_them() {
    for (bytes, copied) in [(2, 16), (5000, 2)] {
        let mut database = HistoryDatabase::in_memory(LIMITS);
        (0..20).for_each(|number| _ = append_event(&mut database, &format!("{number:0bytes$}"), 0, "{}", 0).unwrap());
        database.begin_erasure_with_default_owner("unknown").unwrap();

        // The first step creates the tables.
        (0..2).for_each(|_| _ = database.run_removal_step().unwrap());

        assert_eq!(count_rows(&database, "new_name"), copied);
    }
}

#[test]
fn a_count_gives_up_after_decoding_512_blocks() {
    let mut database = HistoryDatabase::in_memory(LIMITS);
    // Each block has three events, of which a query for the time 0 wants one.
    let fill = |database: &mut HistoryDatabase| {
        (0..1536).try_for_each(|seq| {
            database.append(&IncomingEvent { time_ms: seq % 3, ..incoming_event("s", seq, "{}") }, 0).map(drop)
        })
    };
    database.in_write_transaction(fill).unwrap();
    let session = stored_session(&database, "s");

    let count = |until| {
        database.reader().count_matching_events(&session, &TestQuery { times: 0..=0, untils: until..=until, ..ANY })
    };
    assert_eq!([1530, 1536].map(count), [Ok(Some(510)), Ok(None)]);
}

#[test]
fn a_search_for_sessions_pauses_after_many_zones_without_a_match() {
    let before_every_event = TestQuery { times: -9..=-1, ..ANY };

    for (events, pauses) in [(40, false), (400, true)] {
        let mut database = HistoryDatabase::in_memory(LIMITS);
        (0..events).for_each(|seq| _ = append_event(&mut database, &format!("s{}", seq / 4), seq, "{}", 0).unwrap());
        index_everything(&mut database);

        let (found, next) = database.reader().latest_sessions(u64::MAX, 2, &mut None, &before_every_event).unwrap();

        assert_eq!((found.len(), next.is_some()), (0, pauses), "{events} events");
    }
}

#[test]
fn a_read_of_a_sparse_session_can_pause_between_blocks_but_not_at_its_start() {
    let mut database = HistoryDatabase::in_memory(LIMITS);
    (1..=60)
        .for_each(|seq| _ = append_event(&mut database, if seq % 5 == 1 { "a" } else { "b" }, seq, "{}", 0).unwrap());
    index_everything(&mut database);

    let mut pauses = Vec::new();
    let flow = database.reader().scan_events_by_arrival(0, &TestQuery { prefix: "a", ..ANY }, &mut |event| {
        if let ScannedEvent::Skipped { arrival, .. } = event {
            pauses.push(arrival);
        }
        Continue(())
    });

    assert_eq!(flow, Ok(Continue(())));
    assert!(!pauses.is_empty() && !pauses.contains(&0), "{pauses:?}");
}
