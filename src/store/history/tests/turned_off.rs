//! What a relay without a history records beside an unused `history.db`, and what a later start makes of that.

use super::*;

fn directory_with_unused_history() -> TemporaryDirectory {
    let directory = TemporaryDirectory::new();
    append_event(&mut open_database(&directory, LIMITS).unwrap(), "s", 0, "abc", 0).unwrap();
    directory
}

fn off_file(directory: &TemporaryDirectory) -> Option<String> {
    fs::read_to_string(directory.0.join("history.off")).ok()
}

#[test]
fn a_missing_or_locked_history_is_neither_marked_nor_searched() {
    let directory = TemporaryDirectory::new();
    let is_marked_and_searched = || {
        let run = RunWithoutHistory::record_in_off_file(&directory.0, 1).unwrap();
        (run.is_some(), unused_history_has_session(&directory.0, "s").unwrap())
    };
    assert_eq!(is_marked_and_searched(), (false, false));

    let mut database = open_database(&directory, LIMITS).unwrap();
    append_event(&mut database, "s", 0, "abc", 0).unwrap();
    assert_eq!(is_marked_and_searched(), (false, false));

    drop(database);
    assert_eq!(is_marked_and_searched(), (true, true));
}

#[test]
fn an_unused_history_without_tables_has_no_session() {
    let directory = TemporaryDirectory::new();
    fs::create_dir(&directory.0).unwrap();
    fs::write(directory.0.join(HISTORY_FILE), "").unwrap();

    assert!(!unused_history_has_session(&directory.0, "s").unwrap());
}

#[test]
fn a_run_removes_its_entry_only_if_no_other_follows() {
    let directory = directory_with_unused_history();
    let [_, second, third] =
        [1, 2, 3].map(|process| RunWithoutHistory::record_in_off_file(&directory.0, process).unwrap().unwrap());

    second.remove_from_off_file().unwrap();
    third.remove_from_off_file().unwrap();

    assert_eq!(off_file(&directory).unwrap(), "000000000001\n000000000002\n");
}

#[test]
fn a_start_records_a_loss_unless_every_listed_run_was_imported() {
    let directory = directory_with_unused_history();
    for (listed, is_loss) in [("a\nb\n", false), ("a\nc\n", true), ("a\n?\n", true), ("", true)] {
        fs::write(directory.0.join("history.off"), listed).unwrap();
        let mut database = open_database(&directory, LIMITS).unwrap();
        let before = database.arrival_bounds();

        // The file must outlast the commits that precede its reading.
        database.in_write_transaction(|_| Ok(())).and_then(|()| database.sync()).unwrap();

        assert_eq!(database.record_loss_for_runs_without_history(&[0xa, 0xb]), is_loss, "{listed:?}");
        assert_eq!(database.arrival_bounds().unattributed > before.last, is_loss, "{listed:?}");
        assert_eq!(off_file(&directory), None);
    }
}
