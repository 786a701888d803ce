//! What a rollback restores, and what it keeps, in the index, in retention and in erasure.

use super::*;

/// Runs a step whose commit fails, and loads the state again.
fn roll_back<T>(database: &mut HistoryDatabase, step: impl FnOnce(&mut HistoryDatabase) -> HistoryResult<T>) {
    database.set_commits_failing(true);
    assert!(step(database).is_err());
    database.set_commits_failing(false);
    database.reload_if_stale().unwrap();
}

#[test]
fn a_rollback_restores_the_session_count() {
    let mut database = HistoryDatabase::in_memory(LIMITS);
    append_event(&mut database, "stored", 0, "abc", 0).unwrap();
    database.set_commits_failing(true);
    append_event(&mut database, "refused", 0, "abc", 0).unwrap_err();
    assert_eq!(database.session_count(), 1);
    database.set_commits_failing(false);
    append_event(&mut database, "refused", 0, "abc", 0).unwrap();
    assert_eq!(database.session_count(), 2);
}

#[test]
fn a_rollback_restores_the_index_and_keeps_unreported_damage() {
    let mut database = damaged_database("UPDATE event_1 SET json = X'7b7d' WHERE arrival = 2");
    append_event(&mut database, "s", 4, "abc", 0).unwrap();
    let contents = |database: &HistoryDatabase| {
        (database.arrival_bounds(), database.reader().session("s"), read_by_arrival(database, 0, &ANY))
    };
    let before = contents(&database);

    roll_back(&mut database, |database| append_event(database, "s", 5, "abc", 1000));

    assert!(database.take_found_damaged_event_flag());
    assert_eq!(contents(&database), before);
    assert_eq!(append_event(&mut database, "s", 5, "abc", 1000), Ok(true));
}

#[test]
fn a_rollback_restores_the_stage_of_thinning_and_keeps_its_version() {
    let mut database = HistoryDatabase::in_memory(RetentionLimits { bytes: 1 << 19, ..LIMITS });
    let json = "x".repeat(20_000);
    for seq in 0..20 {
        let (name, principal) = if seq == 0 { ("light", 1) } else { ("heavy", 2) };
        let event = IncomingEvent { principal, ..incoming_event(name, seq, &json) };
        database.in_write_transaction(|database| database.append(&event, 0)).unwrap();
    }
    while database.run_indexing_step().unwrap() {}
    while database.retention.thinning_stage().is_none() {
        assert_eq!(database.run_removal_step(), Ok(true));
    }
    let stage = database.retention.thinning_stage();

    roll_back(&mut database, HistoryDatabase::run_removal_step);

    let range = database.partly_evicted_range();
    assert_eq!((database.retention.thinning_stage(), range.until, range.version), (stage, 0, 1));
    assert_eq!(database.heaviest_principal_at_last_eviction(), Some(2));
}

#[test]
fn a_rollback_undoes_an_erasure_and_keeps_the_results_of_earlier_ones() {
    let mut database = HistoryDatabase::in_memory(LIMITS);
    append_event(&mut database, "erased", 0, "abc", 0).unwrap();
    append_event(&mut database, "kept", 0, "abc", 0).unwrap();
    database.erase_session_to_completion("erased").unwrap();
    database.remember_erasure_for_retry("erased");

    roll_back(&mut database, |database| database.begin_erasure_with_default_owner("kept"));

    assert_eq!(read_by_arrival(&database, 0, &ANY), [Some(2)]);
    assert_eq!(database.take_removed_amount(RemovalCause::Erasure).events, 1);
    assert_eq!(database.begin_erasure_with_default_owner("erased"), Ok(true));
    assert_eq!((database.is_erasing(), database.scrub_round_covering_all_erasures()), (false, 1));
}

#[test]
fn a_full_disk_does_not_delete_events_whose_expiry_was_rolled_back() {
    let directory = TemporaryDirectory::new();
    let mut database = open_database(&directory, LIMITS).unwrap();
    append_event(&mut database, "s", 0, "abc", 0).unwrap();
    while database.run_indexing_step().unwrap() {}
    // This closes the segment, so that the commit that fails is that of the expiry.
    database.expire_by_confirmed_age(10_000, 0).unwrap();
    while database.vacuum(0).unwrap() {}

    database.set_commits_failing(true);
    database.expire_by_age(10_000).unwrap_err();
    assert!(database.has_expired_rows());
    database.set_commits_failing(false);

    database.ensure_disk_space(u64::MAX / 8).unwrap_err();

    database.reload_if_stale().unwrap();
    assert_eq!(read_by_arrival(&database, 0, &ANY), [Some(1)]);
}

#[test]
fn bounds_count_as_committed_only_once_a_rollback_has_been_reloaded() {
    let mut database = HistoryDatabase::in_memory(LIMITS);
    append_event(&mut database, "s", 0, "abc", 0).unwrap();
    let committed = database.arrival_bounds();

    database.set_commits_failing(true);
    append_event(&mut database, "s", 1, "abc", 0).unwrap_err();
    assert_eq!(database.committed_arrival_bounds(), None);

    database.reload_if_stale().unwrap();
    assert_eq!(database.committed_arrival_bounds(), Some(committed));
}

#[test]
fn a_scrub_round_that_a_rollback_overestimated_finishes_without_work() {
    let mut database = HistoryDatabase::in_memory(LIMITS);
    database.set_commits_failing(true);
    append_event(&mut database, "s", 0, "abc", 0).unwrap_err();

    let round = database.scrub_round_covering_all_erasures();
    assert!(!database.is_scrub_round_finished(round));

    database.reload_if_stale().unwrap();
    assert!(database.is_scrub_round_finished(round));
}
