//! The helpers of the database's tests, and the tests of its files: their size, erasure, locks and damage.

mod clocks;
mod damaged_indexes;
mod duplicates;
mod erased_space;
mod eviction_choice;
mod fair_eviction;
mod full_history;
mod indexes;
mod migration;
mod model;
mod prefixes;
mod removal;
mod rollback;
mod turned_off;
mod unclean_stop;
mod work_limits;

use std::collections::BTreeMap;
use std::fs;
use std::ops::ControlFlow::{Break, Continue};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use proptest::strategy::{Strategy, ValueTree};
use proptest::test_runner::TestRunner;

use super::query::AllEventsQuery;
use super::*;

const LIMITS: RetentionLimits = RetentionLimits { bytes: 1 << 30, age: Duration::from_millis(6400) };

/// A directory that is removed on drop.
struct TemporaryDirectory(PathBuf);

impl TemporaryDirectory {
    fn new() -> Self {
        Self(std::env::temp_dir().join(format!("aep-history-{}", uuid::Uuid::new_v4())))
    }

    fn concatenated_file_bytes(&self) -> Vec<u8> {
        fs::read_dir(&self.0).unwrap().flat_map(|file| fs::read(file.unwrap().path()).unwrap()).collect()
    }
}

impl Drop for TemporaryDirectory {
    fn drop(&mut self) {
        let _missing = fs::remove_dir_all(&self.0);
    }
}

/// A query for the sessions and labels that begin with `prefix` and `label`.
#[derive(Debug)]
struct TestQuery {
    prefix: &'static str,
    label: &'static str,
    /// The lower number applies to the sessions whose names end in 0.
    untils: RangeInclusive<u64>,
    times: RangeInclusive<i64>,
}

const ANY: TestQuery = TestQuery { prefix: "", label: "", untils: u64::MAX..=u64::MAX, times: i64::MIN..=i64::MAX };

impl IndexQuery for TestQuery {
    fn last_wanted_arrival(&self, session: &str) -> Option<u64> {
        let until = if session.ends_with('0') { self.untils.start() } else { self.untils.end() };
        session.starts_with(self.prefix).then_some(*until)
    }

    fn last_wanted_arrival_range(&self) -> RangeInclusive<u64> {
        self.untils.clone()
    }

    fn time_range(&self) -> RangeInclusive<i64> {
        self.times.clone()
    }

    fn matches(&self, _session: Option<&str>, label: Option<&str>) -> Option<bool> {
        let label = label.unwrap_or_default();
        let is_match = label.starts_with(self.label);
        (is_match || !self.label.starts_with(label)).then_some(is_match)
    }

    fn session_patterns(&self, _count_max: usize) -> Option<Vec<NamePattern<'_>>> {
        (!self.prefix.is_empty()).then(|| vec![NamePattern::Prefix(self.prefix)])
    }
}

fn event_label(json: &[u8]) -> String {
    (json.len() % 3).to_string()
}

fn open_database(directory: &TemporaryDirectory, limits: RetentionLimits) -> Result<HistoryDatabase, StoreError> {
    HistoryDatabase::open(&directory.0, limits, &mut event_label)
}

fn incoming_event<'a>(session: &'a str, seq: i64, json: &'a str) -> IncomingEvent<'a> {
    let position = Some((0, seq));
    let json = json.as_bytes();
    IncomingEvent { session, position, identity: seq, time_ms: seq, json, ..IncomingEvent::default() }
}

fn append_event(
    database: &mut HistoryDatabase,
    session: &str,
    seq: i64,
    json: &str,
    now_ms: u64,
) -> HistoryResult<bool> {
    database.run_urgent_maintenance()?;
    database.in_write_transaction(|database| database.append(&incoming_event(session, seq, json), now_ms))
}

/// Writes all waiting entries to the indexes.
fn index_everything(database: &mut HistoryDatabase) {
    while database.run_indexing_step().unwrap() {}
}

fn stored_session(database: &HistoryDatabase, name: &str) -> StoredSession {
    database.reader().session(name).unwrap().unwrap()
}

/// Returns `count` values of a strategy, which are the same in every run.
fn seeded_values<S: Strategy>(strategy: S, count: usize) -> Vec<S::Value> {
    let mut runner = TestRunner::deterministic();
    (0..count).map(|_| strategy.new_tree(&mut runner).unwrap().current()).collect()
}

fn count_rows(database: &HistoryDatabase, table: &str) -> i64 {
    database.connection.query_row(&format!("SELECT count(*) FROM {table}"), [], |row| row.get(0)).unwrap()
}

/// Returns the arrival numbers of a session's events, with `None` for each report of damage. Reads in short pages.
fn read_by_position(
    database: &HistoryDatabase,
    name: &str,
    order: fn(Option<IndexKey>) -> ScanOrder,
    query: &dyn IndexQuery,
) -> Vec<Option<u64>> {
    let session = database.reader().session(name).unwrap().unwrap();
    let mut found = Vec::new();
    let mut last = None;

    loop {
        let flow = database.reader().visit_session_events(&session, order(last), query, &mut |item, text| {
            let key = match item {
                ScannedEntry::Wanted(place) => {
                    found.push(matches!(text, StoredText::Intact(..)).then_some(place.arrival));
                    place.key()
                }
                ScannedEntry::Skipped { key, .. } => key,
            };
            assert!(order(last.replace(key)).is_key_past_start(key), "the read went back");
            if key.arrival.is_multiple_of(3) { Break(()) } else { Continue(()) }
        });
        if flow.unwrap().is_continue() {
            return found;
        }
    }
}

/// Returns the arrival numbers above `after`, with `None` for each report of damage. Reads in short pages.
fn read_by_arrival(database: &HistoryDatabase, mut after: u64, query: &dyn IndexQuery) -> Vec<Option<u64>> {
    let mut found = Vec::new();
    loop {
        let flow = database.reader().scan_events_by_arrival(after, query, &mut |event| {
            let item;
            (after, item) = match event {
                ScannedEvent::Wanted(_, place, StoredText::Intact(..)) => (place.arrival, Some(Some(place.arrival))),
                ScannedEvent::Wanted(_, IndexEntry { arrival, .. }, _) | ScannedEvent::Missing(arrival) => {
                    (arrival, Some(None))
                }
                ScannedEvent::Skipped { arrival, .. } => (arrival, None),
            };
            found.extend(item);
            if after.is_multiple_of(3) { Break(()) } else { Continue(()) }
        });
        if flow.unwrap().is_continue() {
            return found;
        }
    }
}

/// Lists the sessions from the newest on, two at a time.
fn list_sessions(database: &HistoryDatabase, query: &dyn IndexQuery) -> Vec<(u64, Arc<str>)> {
    let mut found = Vec::new();
    let mut next = Some(u64::MAX);
    let mut search = None;
    while let Some(before) = next {
        let part;
        (part, next) = database.reader().latest_sessions(before, 2, &mut search, query).unwrap();
        assert!(part.len() <= 2, "{part:?}");
        found.extend(part);
    }
    found
}

#[test]
#[ignore = "slow"]
fn the_files_stay_within_the_size_limit_and_erasure_leaves_no_copy() {
    let directory = TemporaryDirectory::new();
    let limits = RetentionLimits { bytes: 2 << 20, ..LIMITS };
    let mut database = open_database(&directory, limits).unwrap();
    let name = |session: i64| format!("name-{session:03}-of-a-session-{}", "n".repeat(100));
    for seq in 0..3500 {
        let session = seq * 7 % 300;
        let padding = if seq % 97 == 0 { 20_000 } else { seq as usize % 700 };
        let text = format!("secret-{session:03} {} secret-{session:03}", "x".repeat(padding));
        append_event(&mut database, &name(session), seq, &text, 0).unwrap();
        if seq % 100 == 0 {
            assert!(directory.concatenated_file_bytes().len() as u64 <= limits.bytes, "after {seq} events");
        }
    }
    assert!(database.arrival_bounds().removed > 0 && database.file_and_used_bytes().unwrap().1 > limits.bytes / 2);
    let has = |contents: &[u8], text: String| memchr::memmem::find(contents, text.as_bytes()).is_some();
    for session in (0..300).step_by(23) {
        assert!(has(&directory.concatenated_file_bytes(), format!("secret-{session:03}")));
        assert_eq!(database.erase_session_to_completion(&name(session)), Ok(true));
        let contents = directory.concatenated_file_bytes();
        assert!(!has(&contents, format!("secret-{session:03}")) && !has(&contents, format!("name-{session:03}")));
    }
}

#[test]
fn a_lower_size_limit_shrinks_the_file() {
    let directory = TemporaryDirectory::new();
    let mut database = open_database(&directory, RetentionLimits { bytes: 8 << 20, ..LIMITS }).unwrap();
    (0..400).for_each(|seq| _ = append_event(&mut database, "s", seq, &"x".repeat(10_000), 0).unwrap());
    drop(database);
    let mut database = open_database(&directory, RetentionLimits { bytes: 1 << 20, ..LIMITS }).unwrap();
    database.enforce_limits(0).unwrap();
    assert_eq!(database.reader().session("s").unwrap().unwrap().highest, (0, 399));
    database.truncate_wal().unwrap();
    assert!(directory.concatenated_file_bytes().len() <= 1 << 20);
}

#[test]
fn a_locked_newer_or_damaged_database_is_refused_and_left_unchanged() {
    let directory = TemporaryDirectory::new();
    let open = || open_database(&directory, LIMITS);
    let database = open().unwrap();
    assert!(matches!(open(), Err(StoreError::Locked(..))));
    database.connection.pragma_update(None, "user_version", 7).unwrap();
    drop(database);
    assert!(matches!(open(), Err(StoreError::Newer(_, 7, 6))));
    let file = directory.0.join(HISTORY_FILE);
    let damaged = vec![b'x'; 20_000];
    fs::remove_dir_all(&directory.0).and_then(|()| fs::create_dir(&directory.0)).unwrap();
    fs::write(&file, &damaged).unwrap();
    assert!(matches!(open(), Err(StoreError::Damaged(..))));
    assert_eq!(fs::read(file).unwrap(), damaged);
}

#[test]
fn session_lists_with_long_names_return_short_pages_that_can_be_continued() {
    let mut database = HistoryDatabase::in_memory(LIMITS);
    for seq in 0..16 {
        append_event(&mut database, &format!("{seq:x}").repeat(400_000), seq, "{}", 0).unwrap();
    }
    while database.run_idle_maintenance().unwrap() {}
    let mut listed = vec![u64::MAX];
    while listed.len() <= 16 {
        let part =
            database.reader().latest_sessions(listed[listed.len() - 1], 100, &mut None, &AllEventsQuery).unwrap().0;
        assert!((1..=9).contains(&part.len()));
        listed.extend(part.iter().map(|(arrival, _)| arrival));
    }
    assert_eq!(listed[1..], (1..=16).rev().collect::<Vec<u64>>());
}

#[test]
#[ignore = "needs root"]
fn a_history_that_has_filled_its_disk_still_migrates_erases_expires_and_recovers() {
    crate::store::tests::run_on_small_disk(fill_the_disk_and_recover);
}

fn fill_the_disk_and_recover() {
    migration::check_migration_on_a_full_disk();
    let directory = TemporaryDirectory::new();
    let mut database = open_database(&directory, LIMITS).unwrap();
    let text = "x".repeat(50_000);
    let mut seq = 0;
    while database.ensure_disk_space(text.len() as u64).is_ok() {
        append_event(&mut database, &format!("s{}", seq % 3), seq, &text, 0).unwrap();
        seq += 1;
    }
    assert!(seq > 100, "only {seq} events fit");
    assert_eq!(database.erase_session_to_completion("s0"), Ok(true));
    database.enforce_limits(10_000).unwrap();
    assert_eq!(database.ensure_disk_space(text.len() as u64), Ok(()));
    assert_eq!(append_event(&mut database, "s0", seq, &text, 10_000), Ok(true));
}

#[test]
fn an_erasure_blocked_by_a_reader_fails_and_its_retry_reports_the_erased_events() {
    let directory = TemporaryDirectory::new();
    let mut database = open_database(&directory, LIMITS).unwrap();
    append_event(&mut database, "s", 0, "secret", 0).unwrap();
    let reader = Connection::open(directory.0.join(HISTORY_FILE)).unwrap();
    reader.execute_batch("BEGIN; SELECT * FROM state").unwrap();
    assert!(database.erase_session_to_completion("s").is_err() && database.erase_session_to_completion("s").is_err());
    drop(reader);
    assert_eq!(
        [database.erase_session_to_completion("s"), database.erase_session_to_completion("s")],
        [Ok(true), Ok(false)]
    );
    assert_eq!(memchr::memmem::find(&directory.concatenated_file_bytes(), b"secret"), None);
}

#[test]
fn a_retried_erasure_reports_its_events_even_if_another_erasure_completed_it() {
    let directory = TemporaryDirectory::new();
    let mut database = open_database(&directory, LIMITS).unwrap();
    append_event(&mut database, "a", 0, "secret", 0).unwrap();
    append_event(&mut database, "b", 0, "secret", 0).unwrap();
    let reader = Connection::open(directory.0.join(HISTORY_FILE)).unwrap();
    reader.execute_batch("BEGIN; SELECT * FROM state").unwrap();
    assert!(database.erase_session_to_completion("a").is_err());
    drop(reader);
    assert_eq!(["b", "a", "a"].map(|name| database.erase_session_to_completion(name)), [Ok(true), Ok(true), Ok(false)]);
}

#[test]
fn large_events_are_erased_in_several_commits() {
    let directory = TemporaryDirectory::new();
    let mut database = open_database(&directory, RetentionLimits { bytes: 1 << 30, ..LIMITS }).unwrap();
    for seq in 0..4 {
        append_event(&mut database, "s", seq, &"secret".repeat(200_000), 0).unwrap();
    }
    assert_eq!(database.erase_session_to_completion("s"), Ok(true));
    assert_eq!(memchr::memmem::find(&directory.concatenated_file_bytes(), b"secret"), None);
}

#[test]
fn a_database_without_tables_can_be_backed_up() {
    assert_eq!(super::backup::force_gap_notices_in_backup(&Connection::open_in_memory().unwrap()), Ok(()));
}

#[test]
fn damage_to_any_column_of_an_event_is_reported_and_the_others_are_read() {
    let changes = [
        "json = X'7b7d'",
        "json = zeroblob(3), text_sum = zeroblob(4)",
        "text_sum = CAST('gone' AS BLOB)",
        "arrival = 900",
        "arrival = 0",
    ];
    let columns = ["session", "epoch", "seq", "identity", "time_ms", "distance", "label", "outline", "head_sum"];
    let changes = changes.map(String::from).into_iter().chain(columns.map(|name| format!("{name} = {name} + 1")));
    let statements = changes.map(|change| format!("UPDATE event_1 SET {change}")).chain(["DELETE FROM event_1".into()]);
    for (statement, damaged) in statements.flat_map(|statement| [1, 2, 3].map(|row| (statement.clone(), row))) {
        let mut database = HistoryDatabase::in_memory(LIMITS);
        (1..=3).for_each(|seq| _ = append_event(&mut database, "s", seq, "abc", 0).unwrap());
        while database.run_idle_maintenance().unwrap() {}
        database.connection.execute(&format!("{statement} WHERE arrival = {damaged}"), []).unwrap();
        database.discard_memory_state();
        let expected = [1, 2, 3].map(|arrival| if arrival == damaged { None } else { Some(arrival) });
        assert_eq!(read_by_arrival(&database, 0, &AllEventsQuery), expected, "{statement}");
        assert!(database.take_found_damaged_event_flag() && !database.take_found_damaged_event_flag());
        assert_eq!(read_by_arrival(&database, damaged, &AllEventsQuery), expected[damaged as usize..], "{statement}");
        assert!(!database.take_found_damaged_event_flag(), "{statement}");
        assert_eq!(read_by_position(&database, "s", ScanOrder::After, &AllEventsQuery), expected, "{statement}");
        assert!(database.take_found_damaged_event_flag(), "{statement}");
    }
}

#[test]
fn startup_refuses_an_unindexed_event_whose_position_is_damaged() {
    let directory = TemporaryDirectory::new();
    let mut database = open_database(&directory, LIMITS).unwrap();
    (1..=3).for_each(|seq| _ = append_event(&mut database, "s", seq, "abc", 0).unwrap());
    database.connection.execute("UPDATE event_1 SET seq = 9 WHERE arrival = 2", []).unwrap();
    drop(database);
    assert!(matches!(open_database(&directory, LIMITS), Err(StoreError::Damaged(..))));
}

/// Returns a database with three indexed events, after `damage` has been executed.
fn damaged_database(damage: &str) -> HistoryDatabase {
    let mut database = HistoryDatabase::in_memory(LIMITS);
    (1..=3).for_each(|seq| _ = append_event(&mut database, "s", seq, "abc", 0).unwrap());
    while database.run_idle_maintenance().unwrap() {}
    database.connection.execute_batch(damage).unwrap();
    database
}

#[test]
fn startup_refuses_arrival_numbers_that_contradict_each_other() {
    let changes =
        ["removed_until = 8", "removed_until = 1", "indexed_until = 8", "last_arrival = 2", "last_arrival = -1"];
    for change in changes {
        let error = damaged_database(&format!("UPDATE state SET {change}")).load_state_from_file().expect_err(change);
        assert!(matches!(schema::open_error(Path::new(HISTORY_FILE), error), StoreError::Damaged(..)), "{change}");
    }
}

#[test]
fn startup_refuses_a_segment_above_the_last_event_or_an_expired_one_above_the_removed_events() {
    for (first, cause, is_refused) in [(3, "NULL", false), (4, "NULL", true), (3, "0", true)] {
        let mut database = damaged_database(&format!(
            "CREATE TABLE event_{first} AS SELECT * FROM event_1 WHERE arrival >= {first};
             INSERT INTO segment (first_arrival, closes_ms, removal_cause) VALUES ({first}, 0, {cause})"
        ));
        assert_eq!(database.load_state_from_file().is_err(), is_refused, "{first}, {cause}");
    }
}

#[test]
fn idle_maintenance_terminates_although_a_session_has_a_negative_arrival_number() {
    assert_eq!(damaged_database("UPDATE session SET first_arrival = -9").run_idle_maintenance(), Ok(false));
}

#[test]
fn a_clock_that_is_set_back_for_a_while_expires_nothing_early() {
    const NOW_MS: u64 = 1 << 40;
    for age in [LIMITS.age, 1000 * LIMITS.age] {
        let mut database = HistoryDatabase::in_memory(RetentionLimits { age, ..LIMITS });
        append_event(&mut database, "s", 1, "abc", NOW_MS).unwrap();
        database.limits = LIMITS;
        let removed = [0, NOW_MS + 6399, NOW_MS + 6500].map(|now_ms| {
            database.discard_memory_state();
            database.enforce_limits(now_ms).unwrap();
            database.arrival_bounds().removed
        });
        assert_eq!(removed, [0, 0, 1], "stored with an age limit of {age:?}");
    }
}

/// SQLite keeps its log open, so only a sync of our own can notice that the file has another name.
#[test]
fn the_wal_is_synced_even_while_a_reader_blocks_the_checkpoint() {
    let directory = TemporaryDirectory::new();
    let mut database = open_database(&directory, LIMITS).unwrap();
    let reader = Connection::open(directory.0.join(HISTORY_FILE)).unwrap();
    reader.execute_batch("BEGIN; SELECT * FROM state").unwrap();
    append_event(&mut database, "s", 0, "abc", 0).unwrap();
    assert_eq!(database.sync(), Ok(()));
    append_event(&mut database, "s", 1, "abc", 0).unwrap();
    fs::rename(directory.0.join(LOG_FILE), directory.0.join("moved")).unwrap();
    assert!(database.sync().unwrap_err().to_string().contains(LOG_FILE));
}

#[test]
fn loss_from_a_run_without_history_applies_while_commits_fail_and_is_stored_later() {
    let directory = TemporaryDirectory::new();
    append_event(&mut open_database(&directory, LIMITS).unwrap(), "s", 0, "abc", 0).unwrap();
    let file = directory.0.join("history.off");
    fs::write(&file, "").unwrap();
    let mut database = open_database(&directory, LIMITS).unwrap();
    database.set_commits_failing(true);
    assert!(database.record_loss_for_runs_without_history(&[]));
    assert!(!database.record_loss_for_runs_without_history(&[]), "the loss must count once");
    assert_eq!(database.arrival_bounds().unattributed, 2);
    append_event(&mut database, "s", 1, "abc", 0).unwrap_err();
    assert_eq!(database.in_read_transaction(|database| Ok(database.arrival_bounds().unattributed)), Ok(2));
    database.sync().unwrap();
    assert!(file.exists());

    database.set_commits_failing(false);
    append_event(&mut database, "s", 1, "abc", 0).unwrap();
    assert!(file.exists());
    database.sync().unwrap();
    assert!(!file.exists());
    drop(database);
    let bounds = open_database(&directory, LIMITS).unwrap().arrival_bounds();
    assert_eq!((bounds.unattributed, bounds.last), (2, 3));
}
