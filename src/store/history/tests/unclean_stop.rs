//! The losses that a start records, depending on how the previous relay stopped.

use super::*;

/// Returns a directory in which a relay has stored one event during the boot `a`.
fn directory_after_run(stops_cleanly: bool) -> TemporaryDirectory {
    let directory = TemporaryDirectory::new();
    let mut database = open_database(&directory, LIMITS).unwrap();
    assert_eq!(database.record_start(Some("a"), 1000), Ok(false));
    append_event(&mut database, "s", 0, "abc", 0).unwrap();
    if stops_cleanly {
        database.record_clean_stop().unwrap();
    }
    directory
}

/// Starts and stops uncleanly. Returns whether the start recorded a loss.
fn start_records_loss(directory: &TemporaryDirectory, boot_id: Option<&str>) -> bool {
    let mut database = open_database(directory, LIMITS).unwrap();
    let before = database.arrival_bounds().last;
    let has_loss = database.record_start(boot_id, 2000).unwrap();
    drop(database);

    assert_eq!(open_database(directory, LIMITS).unwrap().arrival_bounds().unattributed > before, has_loss);
    has_loss
}

#[test]
fn an_unclean_stop_is_a_loss_unless_the_boot_id_is_known_to_be_the_same() {
    for (boot_id, is_other_boot) in [(Some("a"), false), (Some("b"), true), (None, true)] {
        assert!(!start_records_loss(&directory_after_run(true), boot_id), "{boot_id:?}");

        let directory = directory_after_run(false);
        assert_eq!(start_records_loss(&directory, boot_id), is_other_boot, "{boot_id:?}");
        assert_eq!(start_records_loss(&directory, boot_id), boot_id.is_none(), "{boot_id:?} again");
    }
}

#[test]
fn an_unclean_stop_is_a_loss_if_the_database_or_its_log_has_been_replaced() {
    for (name, stops_cleanly) in [(HISTORY_FILE, false), (LOG_FILE, false), (HISTORY_FILE, true), (LOG_FILE, true)] {
        let directory = directory_after_run(stops_cleanly);
        fs::copy(directory.0.join(name), directory.0.join("copy")).unwrap();
        fs::rename(directory.0.join("copy"), directory.0.join(name)).unwrap();

        assert_eq!(start_records_loss(&directory, Some("a")), !stops_cleanly, "{name}");
    }
}

#[test]
fn the_loss_applies_while_commits_fail_and_is_stored_with_the_first_that_succeeds() {
    let directory = directory_after_run(false);
    let mut database = open_database(&directory, LIMITS).unwrap();
    database.set_commits_failing(true);

    assert_eq!(database.record_start(Some("b"), 3000), Ok(true));
    assert_eq!(database.in_read_transaction(|database| Ok(database.arrival_bounds().unattributed)), Ok(2));
    assert_eq!(database.recorded_relay_processes().unwrap().last().map(|end| end.began_after), Some(1));

    database.set_commits_failing(false);
    append_event(&mut database, "s", 1, "abc", 0).unwrap();
    drop(database);
    assert!(!start_records_loss(&directory, Some("b")));
    let bounds = open_database(&directory, LIMITS).unwrap().arrival_bounds();
    assert_eq!((bounds.unattributed, bounds.last), (2, 3));
    let end = open_database(&directory, LIMITS).unwrap().last_lost_end().unwrap().unwrap();
    assert_eq!((end.arrival, end.found_ms), (2, Some(3000)));
}

#[test]
fn a_restored_backup_has_a_lost_end_with_the_time_of_its_first_start() {
    let directory = directory_after_run(false);
    let copy = Connection::open(directory.0.join(HISTORY_FILE)).unwrap();
    super::super::backup::force_gap_notices_in_backup(&copy).unwrap();
    drop(copy);

    for now_ms in [3000, 4000] {
        let mut database = open_database(&directory, LIMITS).unwrap();
        assert_eq!(database.record_start(Some("b"), now_ms), Ok(false));
        let end = database.last_lost_end().unwrap().unwrap();
        assert_eq!((end.arrival, end.found_ms), (2, Some(3000)));
    }
}
