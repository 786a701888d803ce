//! Erasure and expiry in steps, tombstones, and clocks that are wrong.

use proptest::prelude::*;

use super::*;

fn files_contain(directory: &TemporaryDirectory, text: &str) -> bool {
    memchr::memmem::find(&directory.concatenated_file_bytes(), text.as_bytes()).is_some()
}

#[test]
fn an_erasure_is_atomic_and_continues_after_a_crash_at_every_step() {
    let directory = TemporaryDirectory::new();
    let mut database = open_database(&directory, LIMITS).unwrap();
    for seq in 0..40 {
        let event =
            IncomingEvent { label: "secret-type\nsecret-agent", ..incoming_event("secret-name", seq, "secret-text") };
        database.in_write_transaction(|database| database.append(&event, 0)).unwrap();
        append_event(&mut database, &format!("old-{seq}"), 0, "{}", 0).unwrap();
    }
    let mut kept: Vec<_> = (1..=40).map(|number| Some(2 * number)).collect();

    assert_eq!(database.begin_erasure_with_default_owner("secret-name"), Ok(true));
    while database.is_erasing() {
        drop(database);
        database = open_database(&directory, LIMITS).unwrap();
        assert_eq!(
            (database.reader().session("secret-name"), &read_by_arrival(&database, 0, &AllEventsQuery)),
            (Ok(None), &kept)
        );
        append_event(&mut database, &format!("new-{}", kept.len()), 0, "{}", 0).unwrap();
        kept.push(Some(database.arrival_bounds().last));
        assert_eq!(database.run_removal_step(), Ok(true));
    }
    database.finish_erasures().unwrap();

    assert!(kept.len() > 55 && !files_contain(&directory, "secret"));
    assert_eq!(list_sessions(&database, &AllEventsQuery).len(), kept.len());
    let has_row = |name: &str| index::session_row(&database.connection, name).unwrap().is_some();
    assert!(list_sessions(&database, &AllEventsQuery).iter().all(|(_, name)| has_row(name)));
}

#[test]
fn an_erasure_also_wipes_expired_events_and_names_copied_by_another_erasure() {
    let directory = TemporaryDirectory::new();
    let mut database = open_database(&directory, LIMITS).unwrap();
    append_event(&mut database, "secret-name", 0, "secret-text", 0).unwrap();
    (0..60).for_each(|number| _ = append_event(&mut database, &format!("s{number}"), 0, "{}", 5000).unwrap());
    database.begin_erasure_with_default_owner("s9").unwrap();
    while !database.index.names().is_scrubbing() || count_rows(&database, "new_name") == 0 {
        database.run_removal_step().unwrap();
    }
    database.expire_by_age(7000).unwrap();
    assert_eq!(database.begin_erasure_with_default_owner("secret-name"), Ok(false));
    while database.is_erasing() {
        database.run_removal_step().unwrap();
    }
    database.finish_erasures().unwrap();
    assert!(!files_contain(&directory, "secret"));
}

#[test]
fn an_erasure_overwrites_its_events_while_expired_ones_wait_to_be_deleted() {
    let mut database = HistoryDatabase::in_memory(LIMITS);
    (0..100).for_each(|seq| _ = append_event(&mut database, "old", seq, &"x".repeat(3000), 0).unwrap());
    append_event(&mut database, "secret-name", 0, "secret-text", 5000).unwrap();
    database.expire_by_age(7000).unwrap();
    assert_eq!(database.begin_erasure_with_default_owner("secret-name"), Ok(true));
    assert_eq!(database.run_removal_step(), Ok(true));
    assert_eq!(database.take_removed_amount(RemovalCause::Erasure).events, 1);
    assert!(database.has_expired_rows());
}

#[test]
fn each_removal_step_writes_a_limited_amount() {
    for cause in [RemovalCause::Age, RemovalCause::Erasure] {
        let directory = TemporaryDirectory::new();
        let mut database = open_database(&directory, LIMITS).unwrap();
        (0..400).for_each(|seq| _ = append_event(&mut database, "s", seq, &"x".repeat(3000), 0).unwrap());
        database.truncate_wal().unwrap();
        match cause {
            RemovalCause::Erasure => _ = database.begin_erasure_with_default_owner("s").unwrap(),
            _ => database.expire_by_age(10_000).unwrap(),
        }
        assert_eq!(read_by_arrival(&database, 0, &AllEventsQuery), []);
        while database.run_removal_step().unwrap() {
            assert!(database.directory.file_bytes(LOG_FILE) < 256 << 10, "{cause:?}");
            database.truncate_wal().unwrap();
        }
        assert_eq!(database.take_removed_amount(cause), RemovedAmount { events: 400, bytes: 1_200_000 });
    }
}

#[test]
fn the_oldest_tombstones_are_forgotten_beyond_their_limit() {
    let mut database = HistoryDatabase::in_memory(RetentionLimits { bytes: 1 << 20, ..LIMITS });
    // A tombstone then takes 1 KiB of the 32 that the limit allows.
    let name = |number: i64| format!("{number:0448}");
    for (numbers, now_ms) in [(1..=32, 0), (33..=40, 10_000)] {
        assert_eq!(database.arrival_bounds().forgotten, 0);
        numbers.for_each(|number| _ = append_event(&mut database, &name(number), 7, "{}", now_ms).unwrap());
        database.enforce_limits(now_ms + 10_000).unwrap();
        database.discard_memory_state();
    }
    assert_eq!((database.arrival_bounds().forgotten, database.reader().session(&name(8))), (8, Ok(None)));
    let kept = database.reader().session(&name(9)).unwrap().unwrap();
    assert_eq!((kept.highest, kept.removed_arrival), ((0, 7), 9));
}

#[test]
fn one_start_with_a_wrong_clock_neither_stops_nor_hastens_later_expiry() {
    const NOW_MS: u64 = 1 << 40;
    for wrong_ms in [0, 2 * NOW_MS] {
        let mut database = HistoryDatabase::in_memory(LIMITS);
        for (seq, now_ms) in [(1, NOW_MS), (2, wrong_ms), (3, NOW_MS + 1000)] {
            database.discard_memory_state();
            database.enforce_limits(now_ms).unwrap();
            append_event(&mut database, "s", seq, "abc", now_ms).unwrap();
        }
        let removed = [1000..=6000, 6000..=7400, 7400..=7500].map(|run| {
            database.discard_memory_state();
            run.step_by(100).for_each(|later_ms| database.enforce_limits(NOW_MS + later_ms).unwrap());
            database.arrival_bounds().removed
        });
        assert_eq!(removed, [u64::from(wrong_ms > 0), 2, 3]);
    }
}

#[test]
fn an_expired_event_is_stored_again_whether_or_not_it_was_indexed() {
    for is_indexed in [false, true] {
        let mut database = HistoryDatabase::in_memory(LIMITS);
        append_event(&mut database, "s", 1, "abc", 0).unwrap();
        while is_indexed && database.run_idle_maintenance().unwrap() {}
        append_event(&mut database, "s", 2, "abc", 5000).unwrap();
        database.expire_by_age(7000).unwrap();
        assert_eq!([1, 2].map(|seq| append_event(&mut database, "s", seq, "abc", 7000)), [Ok(true), Ok(false)]);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// Each run has a clock that is right or some days behind, and begins with a restart or a jump.
    #[test]
    fn event_expires_eventually_but_not_early_when_the_clock_is_behind(
        runs in prop::collection::vec((0..5_u64, any::<bool>(), 0..25_u64), 1..12),
    ) {
        const STORED_MS: u64 = 1 << 40;
        let mut database = HistoryDatabase::in_memory(LIMITS);
        append_event(&mut database, "s", 0, "abc", STORED_MS).unwrap();

        let mut age_ms = 0;
        let mut behind_for_ms = 0;
        for (seq, (days, restarts, ticks)) in (1..).zip(runs) {
            if restarts {
                database.discard_memory_state();
            }
            let origin_ms = STORED_MS - days * 86_400_000;
            for tick in 0..=ticks {
                database.enforce_limits(origin_ms + age_ms + 100 * tick).unwrap();
            }
            age_ms += 100 * ticks;
            behind_for_ms += if days > 0 { 100 * ticks } else { 0 };

            if database.arrival_bounds().removed > 0 {
                prop_assert!(age_ms >= 6400, "expired after {} ms", age_ms);
            } else {
                prop_assert!(behind_for_ms < 6400 && (days > 0 || age_ms < 6500), "kept for {} ms", age_ms);
            }

            append_event(&mut database, "s", seq, "abc", origin_ms + age_ms).unwrap();
        }
    }
}

#[test]
fn an_erasure_among_many_unsorted_session_names_writes_fewer_pages_than_names() {
    const SESSIONS: u64 = 3000;
    let directory = TemporaryDirectory::new();
    let mut database = open_database(&directory, LIMITS).unwrap();
    let name = |number: u64| format!("{:0100}", number.reverse_bits());
    let fill = |database: &mut HistoryDatabase| {
        (0..SESSIONS).try_for_each(|number| database.append(&incoming_event(&name(number), 0, "{}"), 0).map(drop))
    };
    database.in_write_transaction(fill).unwrap();
    database.truncate_wal().unwrap();
    database.connection.execute_batch("PRAGMA wal_autocheckpoint = 0").unwrap();
    assert_eq!(database.begin_erasure_with_default_owner(&name(7)), Ok(true));
    while database.run_removal_step().unwrap() {}
    // Copying and deleting in random order would each write about one page per name.
    let pages = database.directory.file_bytes(LOG_FILE) / schema::PAGE_BYTES;
    assert!(pages < SESSIONS, "{pages} pages");
    assert!(
        (0..SESSIONS)
            .all(|number| index::session_row(&database.connection, &name(number)).unwrap().is_some() == (number != 7))
    );
}

#[test]
fn an_erasure_finishes_while_later_ones_keep_beginning() {
    let directory = TemporaryDirectory::new();
    let mut database = open_database(&directory, LIMITS).unwrap();
    let name = |number: usize| format!("secret-{number:02}");
    (0..60).for_each(|number| _ = append_event(&mut database, &name(number), 0, &name(number), 0).unwrap());
    let mut rounds = Vec::new();
    let mut finished = 0;
    while finished < 12 {
        if rounds.is_empty() || database.index.names().is_scrubbing() {
            assert_eq!(database.begin_erasure_with_default_owner(&name(rounds.len())), Ok(true));
            rounds.push(database.scrub_round_covering_all_erasures());
        }
        database.set_commits_failing(true);
        assert!(database.run_removal_step().is_err() && !database.is_scrub_round_finished(rounds[finished]));
        database.set_commits_failing(false);
        assert!(database.run_removal_step().unwrap() && database.is_erasing());
        while database.is_scrub_round_finished(rounds[finished]) {
            database.finish_erasures().unwrap();
            assert!(!files_contain(&directory, &name(finished)), "{finished}");
            finished += 1;
        }
    }
}

#[test]
fn erasing_an_unknown_name_scrubs_only_if_retention_may_have_left_it() {
    let needs_scrub = |database: &mut HistoryDatabase| {
        assert_eq!(database.begin_erasure_with_default_owner("unknown"), Ok(false));
        let is_erasing = database.is_erasing();
        while database.run_removal_step().unwrap() {}
        is_erasing
    };
    let mut database = HistoryDatabase::in_memory(LIMITS);
    append_event(&mut database, "s", 0, "abc", 0).unwrap();

    assert!(needs_scrub(&mut database), "an earlier process may have left the name");
    assert!(!needs_scrub(&mut database));

    database.enforce_limits(10_000).unwrap();
    assert!(needs_scrub(&mut database));
}

#[test]
fn each_removed_event_counts_for_the_cause_that_came_first() {
    let mut database = HistoryDatabase::in_memory(LIMITS);
    for (name, seq, now_ms) in [("erased", 1, 0), ("erased", 2, 5000), ("other", 1, 5000)] {
        append_event(&mut database, name, seq, "abc", now_ms).unwrap();
    }

    database.expire_by_age(7000).unwrap();
    database.erase_session_to_completion("erased").unwrap();
    database.enforce_limits(20_000).unwrap();

    let events = [RemovalCause::Age, RemovalCause::Erasure].map(|cause| database.take_removed_amount(cause).events);
    assert_eq!(events, [2, 1]);
}

#[test]
fn an_expiry_reports_its_cause_and_keeps_it_through_a_restart() {
    let for_size = StoreRemoval { is_for_size: true, aged_out_ms: 6500 };
    for (cause, removal) in [(RemovalCause::Age, StoreRemoval::default()), (RemovalCause::Size, for_size)] {
        let mut database = HistoryDatabase::in_memory(RetentionLimits { bytes: 0, ..LIMITS });
        append_event(&mut database, "s", 1, "abc", 0).unwrap();
        append_event(&mut database, "s", 2, "abc", 5000).unwrap();
        assert!(!database.has_expired_rows());

        match cause {
            RemovalCause::Age => database.expire_by_age(7000).unwrap(),
            _ => assert_eq!(database.expire_by_size(), Ok(true)),
        }
        assert_eq!(database.last_removal(), removal);

        database.discard_memory_state();
        while database.delete_expired().unwrap() {}
        assert_eq!(database.take_removed_amount(cause), RemovedAmount { events: 1, bytes: 3 });
    }
}

#[test]
fn a_forgotten_session_counts_as_a_loss_only_for_readers_that_had_not_reached_its_last_event() {
    let mut database = HistoryDatabase::in_memory(LIMITS);
    for (name, now_ms) in [("expired", 0), ("kept", 5000), ("erased", 5000)] {
        append_event(&mut database, name, 0, "abc", now_ms).unwrap();
    }
    database.enforce_limits(7000).unwrap();
    database.erase_session_to_completion("erased").unwrap();

    for (lowest, owner_read_until, is_loss) in [(0, 3, true), (1, 3, false), (1, 2, true), (3, 3, false)] {
        let found = database.may_have_dropped_unread_events(lowest, &|_| owner_read_until);
        assert_eq!(found, Ok(is_loss), "{lowest}, {owner_read_until}");
    }
}

#[test]
fn the_oldest_tombstone_is_kept_if_its_session_has_begun_again() {
    let mut database = HistoryDatabase::in_memory(RetentionLimits { bytes: 1 << 20, ..LIMITS });
    let name = |number: i64| format!("{number:0448}");
    (1..=34).for_each(|number| _ = append_event(&mut database, &name(number), 7, "{}", 0).unwrap());
    database.expire_by_age(10_000).unwrap();
    while database.delete_expired().unwrap() || database.sweep_expired_entries(0).unwrap() {}

    append_event(&mut database, &name(1), 8, "{}", 10_000).unwrap();
    database.enforce_limits(10_000).unwrap();
    database.discard_memory_state();

    assert_eq!(database.reader().session(&name(2)), Ok(None));
    assert_eq!(stored_session(&database, &name(1)).removed_arrival, 1);
    assert_eq!(read_by_arrival(&database, 0, &ANY), [Some(35)]);
}

#[test]
fn idle_maintenance_sweeps_expired_sessions_and_keeps_two_segments_of_free_space() {
    let limits = RetentionLimits { bytes: 4 << 20, ..LIMITS };
    let mut database = HistoryDatabase::in_memory(limits);
    (0..10).for_each(|seq| _ = append_event(&mut database, "s", seq, &"x".repeat(40_000), 0).unwrap());
    database.expire_by_age(10_000).unwrap();
    while database.delete_expired().unwrap() {}
    assert_eq!(database.session_count(), 1);

    while database.run_idle_maintenance().unwrap() {}
    assert_eq!(database.run_removal_step(), Ok(false));

    let (file, used) = database.file_and_used_bytes().unwrap();
    assert_eq!(database.session_count(), 0);
    assert_eq!((file - used).div_ceil(limits.target_segment_bytes()), 2);
}

#[test]
fn a_write_is_refused_for_disk_space_only_after_all_unused_space_is_returned() {
    let directory = TemporaryDirectory::new();
    let mut database = open_database(&directory, fair_eviction::SMALL).unwrap();
    eviction_choice::publish_segments(&mut database, &[&[(1, 1)], &[(1, 30), (2, 1)], &[(2, 1)]], true);
    assert!(eviction_choice::begin_eviction(&mut database));
    while database.delete_expired().unwrap() {}
    assert!(eviction_choice::begin_eviction(&mut database));

    assert_eq!(database.ensure_disk_space(1000), Ok(()));
    assert!(database.retention.thinning_stage().is_some());

    assert_eq!(database.ensure_disk_space(u64::MAX / 8), Err(HistoryError::new("the disk is nearly full")));
    assert_eq!(read_by_arrival(&database, 0, &ANY), [Some(3), Some(4)]);

    database.expire_by_age(u64::MAX / 8).unwrap();
    database.ensure_disk_space(u64::MAX / 8).unwrap_err();
    let (file, used) = database.file_and_used_bytes().unwrap();
    assert_eq!((count_rows(&database, "segment"), file - used), (0, 0));
}
