//! Migrates the files that `tests/relay/stored_history/schema_upgrade.rs` describes.

use std::io::Read;

use flate2::read::GzDecoder;

use super::*;

const DOWNGRADE_TO_SCHEMA_4: &str = "
    DROP TABLE question;
    DROP TABLE question_state;
    DROP TABLE spent_call;
    DROP INDEX erasure_by_last_arrival;
    ALTER TABLE erasure DROP COLUMN owner_key;
    ALTER TABLE erasure DROP COLUMN owner_core;
    PRAGMA user_version = 4
";

/// Unpacks the released files, and executes `change` on them.
fn unpack_released_database_fixture(change: &str) -> TemporaryDirectory {
    let directory = TemporaryDirectory::new();
    fs::create_dir(&directory.0).unwrap();
    for name in [HISTORY_FILE, LOG_FILE] {
        let packed =
            fs::read(format!("{}/tests/relay/stored_history/5752bb7/{name}.gz", env!("CARGO_MANIFEST_DIR"))).unwrap();
        std::io::copy(&mut GzDecoder::new(&packed[..]), &mut fs::File::create(directory.0.join(name)).unwrap())
            .unwrap();
    }
    Connection::open(directory.0.join(HISTORY_FILE)).unwrap().execute_batch(change).unwrap();
    directory
}

fn comparable_database_contents(database: &HistoryDatabase) -> impl PartialEq + std::fmt::Debug + use<> {
    let read =
        |name| (database.reader().session(name), read_by_position(database, name, ScanOrder::After, &AllEventsQuery));
    let sessions = ["long", "unordered", "newest"].map(read);
    (
        database.arrival_bounds(),
        read_by_arrival(database, 0, &AllEventsQuery),
        list_sessions(database, &AllEventsQuery),
        sessions,
    )
}

#[test]
fn a_migration_continues_after_a_crash_at_any_step() {
    let expected = comparable_database_contents(&open_database(&unpack_released_database_fixture(""), LIMITS).unwrap());
    for steps in 0.. {
        let directory = unpack_released_database_fixture("");
        let connection = schema::open(&directory.0.join(HISTORY_FILE), LIMITS.wal_checkpoint_bytes()).unwrap();
        let mut database = HistoryDatabase::new(connection, DataDirectory::in_memory_placeholder(), LIMITS);
        database.load_state_from_file().unwrap();
        if !(0..steps).all(|_| database.migrate_step(&mut event_label).unwrap()) {
            return assert!(steps > 10);
        }
        drop(database);
        assert_eq!(
            comparable_database_contents(&open_database(&directory, LIMITS).unwrap()),
            expected,
            "after {steps} steps"
        );
    }
}

#[test]
fn schema_1_is_migrated_with_its_events() {
    let directory =
        unpack_released_database_fixture("ALTER TABLE segment DROP COLUMN opened_ms; PRAGMA user_version = 1");
    assert_eq!(
        comparable_database_contents(&open_database(&directory, LIMITS).unwrap()),
        comparable_database_contents(&open_database(&unpack_released_database_fixture(""), LIMITS).unwrap())
    );
}

#[test]
fn an_event_that_was_damaged_before_the_migration_is_still_reported() {
    let intact = open_database(&unpack_released_database_fixture(""), LIMITS).unwrap();
    let first = *intact.index.segments().tables().keys().next().unwrap();
    let directory = unpack_released_database_fixture(&format!(
        "UPDATE event_{first} SET seq = 999 WHERE arrival - {first} IN (1, 3);
         UPDATE event_{first} SET json = X'7b7d' WHERE arrival - {first} = 5"
    ));
    let database = open_database(&directory, LIMITS).unwrap();
    let expected = [Some(first), None, Some(first + 2), None, Some(first + 4), None];
    assert_eq!(read_by_arrival(&database, 0, &AllEventsQuery)[..6], expected);
    assert_eq!(read_by_position(&database, "long", ScanOrder::After, &AllEventsQuery)[..6], expected);
}

pub(super) fn check_migration_on_a_full_disk() {
    let expected = comparable_database_contents(&open_database(&unpack_released_database_fixture(""), LIMITS).unwrap());
    let directory = unpack_released_database_fixture("");
    let (mut database, errors) = open_on_a_full_disk(&directory);
    assert!(errors.iter().any(|error| error.contains("start again to continue")), "{errors:?}");
    assert_eq!(comparable_database_contents(&database), expected);

    database.connection.execute_batch(DOWNGRADE_TO_SCHEMA_4).unwrap();
    database.truncate_wal().unwrap();
    drop(database);
    let (database, errors) = open_on_a_full_disk(&directory);
    assert!(!errors.is_empty());
    assert_eq!(comparable_database_contents(&database), expected);
}

/// Fills the small file system of `TMPDIR`, and frees a page after each start that fails. Returns their errors too.
fn open_on_a_full_disk(directory: &TemporaryDirectory) -> (HistoryDatabase, Vec<String>) {
    let mut errors = Vec::new();
    let mut filler = fs::File::create(directory.0.join("filler")).unwrap();
    std::io::copy(&mut std::io::repeat(1).take(64 << 20), &mut filler).expect_err("the file system is too large");
    let database = loop {
        match open_database(directory, LIMITS) {
            Ok(database) => break database,
            Err(error) => errors.push(error.to_string()),
        }
        filler.set_len(filler.metadata().unwrap().len() - schema::PAGE_BYTES).unwrap();
    };
    errors.dedup();
    assert!(errors.iter().all(|error| error.contains("check the free space")), "{errors:?}");
    filler.set_len(0).unwrap();
    (database, errors)
}

#[test]
fn erasures_migrated_from_schema_4_count_as_losses_for_every_owner() {
    let directory = unpack_released_database_fixture("");
    let mut database = open_database(&directory, LIMITS).unwrap();
    assert_eq!(database.erase_session_to_completion("newest"), Ok(true));
    let contents =
        |database: &HistoryDatabase| (database.arrival_bounds(), read_by_arrival(database, 0, &AllEventsQuery));
    let expected = contents(&database);
    let erased = database.arrival_bounds().forgotten;
    assert_eq!(database.may_have_dropped_unread_events(erased - 1, &|_| erased), Ok(false));
    database.connection.execute_batch(DOWNGRADE_TO_SCHEMA_4).unwrap();
    drop(database);
    let database = open_database(&directory, LIMITS).unwrap();
    assert_eq!(contents(&database), expected);
    assert_eq!(database.may_have_dropped_unread_events(erased - 1, &|_| erased), Ok(true));
}

#[test]
fn a_migrated_session_keeps_its_losses_including_those_that_were_not_yet_swept() {
    let unswept = "INSERT INTO place VALUES (2, 0, 20, 22, 0, 0, 0)";
    for (change, is_unsequenced) in [("", false), (unswept, true)] {
        let database = open_database(&unpack_released_database_fixture(change), LIMITS).unwrap();

        let losses = ["long", "unordered"].map(|name| stored_session(&database, name));
        let losses = losses.map(|session| (session.removed, session.removed_arrival));
        assert_eq!(losses, [(Some(((0, 20), is_unsequenced)), 22), (None, 0)]);
    }
}

#[test]
fn a_segment_of_schema_2_takes_neither_new_events_nor_those_of_a_thinned_segment() {
    /// When the fixture's newest segment was opened. Its last event is 89.
    const OPENED_MS: u64 = 1_798_373_381_200;
    let directory = unpack_released_database_fixture("");
    let mut database = open_database(&directory, fair_eviction::SMALL).unwrap();

    for (session, bytes) in [(("light", 2), 10), (("heavy", 1), 1_000_000), (("light", 2), 10)] {
        fair_eviction::publish(&mut database, session, bytes, OPENED_MS);
    }
    assert!(eviction_choice::begin_eviction(&mut database));
    while database.run_removal_step().unwrap() {}

    assert_eq!(read_by_arrival(&database, 88, &ANY), [89, 90, 92].map(Some));
}

#[test]
fn questions_of_an_earlier_schema_are_listed_only_once() {
    let directory = unpack_released_database_fixture("");
    let mut database = open_database(&directory, LIMITS).unwrap();
    let backfill = |database: &mut HistoryDatabase| {
        database.backfill_questions(&TestQuery { prefix: "newest", ..ANY }).unwrap();
        Vec::from_iter(database.question_rows().unwrap().iter().map(|row| row.arrival))
    };
    assert_eq!(backfill(&mut database), [81, 83, 85, 87, 89]);

    database.in_write_transaction(|database| database.apply_question_change(&QuestionChange::Closed(81))).unwrap();

    assert_eq!(backfill(&mut database), [83, 85, 87, 89]);
}
