//! Checks the database against a list of what was appended, through crashes, failed commits, retention and erasure.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use proptest::prelude::*;

use super::*;

const LIMITS: RetentionLimits = RetentionLimits { bytes: 1 << 30, age: Duration::from_millis(6400) };

/// A directory that is removed on drop.
struct TemporaryDirectory(PathBuf);

impl TemporaryDirectory {
    fn new() -> Self {
        Self(std::env::temp_dir().join(format!("aep-history-{}", uuid::Uuid::new_v4())))
    }

    fn contents(&self) -> Vec<u8> {
        fs::read_dir(&self.0).unwrap().flat_map(|file| fs::read(file.unwrap().path()).unwrap()).collect()
    }
}

impl Drop for TemporaryDirectory {
    fn drop(&mut self) {
        let _missing = fs::remove_dir_all(&self.0);
    }
}

fn append(database: &mut HistoryDatabase, session: &str, seq: i64, json: &str, now_ms: u64) -> HistoryResult<bool> {
    let position = Some((0, seq));
    let event = IncomingEvent { session, agent: 1, position, identity: seq, time_ms: seq, json: json.as_bytes() };
    database.keep_up(now_ms)?;
    database.write(|database| database.append(&event, now_ms))
}

/// Returns the `seq` of a session's events, read two at a time.
fn seqs(
    database: &HistoryDatabase,
    session: &StoredSession,
    order: fn(Option<(Placement, u64)>) -> PlaceOrder,
) -> Vec<i64> {
    let (mut seqs, mut last) = (Vec::new(), None);
    loop {
        let places = database.places(session, order(last), 2).unwrap();
        let Some(place) = places.last() else { return seqs };
        last = Some(place.key());
        for place in places {
            let expected = format!("{}:{}", session.name, place.placement.1);
            database.event(session, place, |text| assert_eq!(text, StoredText::Intact(expected.as_bytes()))).unwrap();
            seqs.push(place.placement.1);
        }
    }
}

/// Returns the arrival numbers of the intact events in a range, with `None` for each report of damage.
fn scanned(database: &HistoryDatabase, range: (u64, u64)) -> HistoryResult<Vec<Option<u64>>> {
    let mut found = Vec::new();
    database.scan(range, &|_| true, &mut |event| {
        match event {
            ScannedEvent::Wanted(_, place, StoredText::Intact(_)) => found.push(Some(place.arrival)),
            ScannedEvent::Wanted(..) | ScannedEvent::Missing => found.push(None),
            ScannedEvent::Skipped { .. } => {}
        }
        true
    })?;
    Ok(found)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(8))]

    #[test]
    fn queries_return_what_was_committed_and_not_removed(
        steps in prop::collection::vec((0..40_u8, 0..4_usize, 0..60_i64), 1..200),
    ) {
        let (mut database, mut now_ms) = (HistoryDatabase::in_memory(LIMITS), 0);
        // The arrival number of each stored event, by session and `seq`.
        let mut model: BTreeMap<(String, i64), u64> = BTreeMap::new();
        for (next, (action, session, seq)) in (1..).zip(steps) {
            let name = format!("s{session}");
            // Two of the sessions stay in order.
            let seq = if session < 2 { next } else { seq };
            now_ms += 60;
            match action {
                0 => database.forget_memory(),
                1 => _ = database.tidy().unwrap(),
                2..=4 => database.enforce_limits(now_ms).unwrap(),
                5 => {
                    let had_events = model.extract_if(.., |(of, _), _| *of == name).count() > 0;
                    prop_assert_eq!(database.erase(&name), Ok(had_events));
                }
                6 => {
                    database.fail_commits(true);
                    prop_assert!(append(&mut database, &name, seq, "lost", now_ms).is_err());
                    database.fail_commits(false);
                }
                // A repeat of a removed event may or may not be recognized.
                _ if append(&mut database, &name, seq, &format!("{name}:{seq}"), now_ms).unwrap() => {
                    prop_assert_eq!(model.insert((name, seq), database.bounds().last), None);
                }
                _ => prop_assert!(model.contains_key(&(name, seq)) || database.bounds().removed > 0),
            }
            database.read(|database| {
                model.retain(|_, arrival| *arrival > database.bounds().removed);
                let mut latest = Vec::new();
                for name in (0..4).map(|session| format!("s{session}")) {
                    let own = || model.iter().filter(|((of, _), _)| *of == name);
                    let mut expected: Vec<i64> = own().map(|((_, seq), _)| *seq).collect();
                    latest.extend(own().map(|(_, arrival)| (*arrival, Arc::from(&*name))).max());
                    let Some(session) = database.session(&name)? else {
                        assert_eq!(expected, [0_i64; 0]);
                        continue;
                    };
                    assert_eq!(session.events, expected.len() as u64);
                    assert_eq!(seqs(database, &session, PlaceOrder::After), expected);
                    expected.reverse();
                    assert_eq!(seqs(database, &session, PlaceOrder::Before), expected);
                }
                let mut arrivals: Vec<Option<u64>> = model.values().copied().map(Some).collect();
                arrivals.sort_unstable();
                assert_eq!(scanned(database, (0, u64::MAX))?, arrivals);
                latest.sort_unstable_by(|one, other| other.cmp(one));
                let mut listed = database.latest_sessions(u64::MAX, i64::MAX, 9, &mut |_| true)?.0;
                listed.retain(|(arrival, _)| *arrival > database.bounds().removed);
                assert_eq!(listed, latest);
                Ok(())
            }).unwrap();
        }
    }
}

#[test]
fn the_files_stay_within_the_size_limit_and_erasure_leaves_no_copy() {
    let (directory, limits) = (TemporaryDirectory::new(), RetentionLimits { bytes: 2 << 20, ..LIMITS });
    let mut database = HistoryDatabase::open(&directory.0, limits).unwrap();
    let name = |session: i64| format!("name-{session:03}-of-a-session-{}", "n".repeat(100));
    for seq in 0..3500 {
        let session = seq * 7 % 300;
        let padding = if seq % 97 == 0 { 20_000 } else { seq as usize % 700 };
        let text = format!("secret-{session:03} {} secret-{session:03}", "x".repeat(padding));
        append(&mut database, &name(session), seq, &text, 0).unwrap();
        if seq % 100 == 0 {
            assert!(directory.contents().len() as u64 <= limits.bytes, "after {seq} events");
        }
    }
    assert!(database.bounds().removed > 0 && database.size().unwrap().1 > limits.bytes / 2);
    let has = |contents: &[u8], text: String| memchr::memmem::find(contents, text.as_bytes()).is_some();
    for session in (0..300).step_by(23) {
        assert!(has(&directory.contents(), format!("secret-{session:03}")));
        assert_eq!(database.erase(&name(session)), Ok(true));
        let contents = directory.contents();
        assert!(!has(&contents, format!("secret-{session:03}")) && !has(&contents, format!("name-{session:03}")));
    }
}

#[test]
fn a_lower_size_limit_shrinks_the_file() {
    let directory = TemporaryDirectory::new();
    let mut database = HistoryDatabase::open(&directory.0, RetentionLimits { bytes: 8 << 20, ..LIMITS }).unwrap();
    (0..400).for_each(|seq| _ = append(&mut database, "s", seq, &"x".repeat(10_000), 0).unwrap());
    drop(database);
    let mut database = HistoryDatabase::open(&directory.0, RetentionLimits { bytes: 1 << 20, ..LIMITS }).unwrap();
    database.enforce_limits(0).unwrap();
    assert_eq!(database.session("s").unwrap().unwrap().highest, (0, 399));
    database.empty_log().unwrap();
    assert!(directory.contents().len() <= 1 << 20);
}

#[test]
fn a_locked_newer_or_damaged_database_is_refused_and_left_unchanged() {
    let directory = TemporaryDirectory::new();
    let open = || HistoryDatabase::open(&directory.0, LIMITS);
    let database = open().unwrap();
    assert!(matches!(open(), Err(StoreError::Locked(..))));
    database.connection.pragma_update(None, "user_version", 3).unwrap();
    drop(database);
    assert!(matches!(open(), Err(StoreError::Newer(_, 3, 2))));
    let (file, damaged) = (directory.0.join(HISTORY_FILE), vec![b'x'; 20_000]);
    fs::remove_dir_all(&directory.0).and_then(|()| fs::create_dir(&directory.0)).unwrap();
    fs::write(&file, &damaged).unwrap();
    assert!(matches!(open(), Err(StoreError::Damaged(..))));
    assert_eq!(fs::read(file).unwrap(), damaged);
}

#[test]
fn lists_of_long_names_end_early_and_can_be_continued() {
    let mut database = HistoryDatabase::in_memory(LIMITS);
    for seq in 0..16 {
        append(&mut database, &format!("{seq:x}").repeat(400_000), seq, "{}", 0).unwrap();
    }
    assert_eq!(database.names(std::ops::Bound::Unbounded, 100).unwrap().len(), 3);
    let mut listed = vec![u64::MAX];
    while listed.len() <= 16 {
        let part = database.latest_sessions(listed[listed.len() - 1], i64::MAX, 100, &mut |_| true).unwrap().0;
        assert!((1..=9).contains(&part.len()));
        listed.extend(part.iter().map(|(arrival, _)| arrival));
    }
    assert_eq!(listed[1..], (1..=16).rev().collect::<Vec<u64>>());
}

/// `TMPDIR` must be on a file system of about 40 MB, which CI mounts.
#[test]
#[ignore = "needs a small file system"]
fn a_history_that_has_filled_its_disk_still_erases_expires_and_recovers() {
    let directory = TemporaryDirectory::new();
    let mut database = HistoryDatabase::open(&directory.0, LIMITS).unwrap();
    let (text, mut seq) = ("x".repeat(50_000), 0);
    while database.make_room(text.len() as u64).is_ok() {
        append(&mut database, &format!("s{}", seq % 3), seq, &text, 0).unwrap();
        seq += 1;
    }
    assert!(seq > 100, "only {seq} events fit");
    assert_eq!(database.erase("s0"), Ok(true));
    database.enforce_limits(10_000).unwrap();
    assert_eq!(database.make_room(text.len() as u64), Ok(()));
    assert_eq!(append(&mut database, "s0", seq, &text, 10_000), Ok(true));
}

#[test]
fn an_erasure_that_a_reader_blocks_is_reported_when_it_is_repeated() {
    let directory = TemporaryDirectory::new();
    let mut database = HistoryDatabase::open(&directory.0, LIMITS).unwrap();
    append(&mut database, "s", 0, "secret", 0).unwrap();
    let reader = Connection::open(directory.0.join(HISTORY_FILE)).unwrap();
    reader.execute_batch("BEGIN; SELECT * FROM state").unwrap();
    assert!(database.erase("s").is_err() && database.erase("s").is_err());
    drop(reader);
    assert_eq!([database.erase("s"), database.erase("s")], [Ok(true), Ok(false)]);
    assert_eq!(memchr::memmem::find(&directory.contents(), b"secret"), None);
}

#[test]
fn an_erasure_is_reported_when_another_one_has_finished_it() {
    let directory = TemporaryDirectory::new();
    let mut database = HistoryDatabase::open(&directory.0, LIMITS).unwrap();
    append(&mut database, "a", 0, "secret", 0).unwrap();
    append(&mut database, "b", 0, "secret", 0).unwrap();
    let reader = Connection::open(directory.0.join(HISTORY_FILE)).unwrap();
    reader.execute_batch("BEGIN; SELECT * FROM state").unwrap();
    assert!(database.erase("a").is_err());
    drop(reader);
    assert_eq!(["b", "a", "a"].map(|name| database.erase(name)), [Ok(true), Ok(true), Ok(false)]);
}

#[test]
fn large_events_are_erased_in_several_commits() {
    let directory = TemporaryDirectory::new();
    let mut database = HistoryDatabase::open(&directory.0, RetentionLimits { bytes: 1 << 30, ..LIMITS }).unwrap();
    for seq in 0..4 {
        append(&mut database, "s", seq, &"secret".repeat(200_000), 0).unwrap();
    }
    assert_eq!(database.erase("s"), Ok(true));
    assert_eq!(memchr::memmem::find(&directory.contents(), b"secret"), None);
}

#[test]
fn a_database_without_tables_can_be_backed_up() {
    assert_eq!(super::backup::mark_copy(&Connection::open_in_memory().unwrap()), Ok(()));
}

#[test]
fn damage_to_any_column_of_an_event_is_reported_and_the_others_are_read() {
    let changes = ["json = X'7b7d'", "json = zeroblob(3), text_sum = zeroblob(4)", "arrival = 900", "arrival = 0"];
    let columns = ["session", "epoch", "seq", "identity", "time_ms", "distance", "head_sum"];
    let changes = changes.map(String::from).into_iter().chain(columns.map(|name| format!("{name} = {name} + 1")));
    let statements = changes.map(|change| format!("UPDATE event_1 SET {change}")).chain(["DELETE FROM event_1".into()]);
    for (statement, damaged) in statements.flat_map(|statement| [1, 2, 3].map(|row| (statement.clone(), row))) {
        let mut database = HistoryDatabase::in_memory(LIMITS);
        (1..=3).for_each(|seq| _ = append(&mut database, "s", seq, "abc", 0).unwrap());
        while database.tidy().unwrap() {}
        database.connection.execute(&format!("{statement} WHERE arrival = {damaged}"), []).unwrap();
        database.forget_memory();
        let expected = [1, 2, 3].map(|arrival| Some(arrival).filter(|_| arrival != damaged));
        assert_eq!(scanned(&database, (0, 3)).unwrap(), expected, "{statement}");
        assert!(database.take_damage() && !database.take_damage());
        assert_eq!(scanned(&database, (damaged, 3)).unwrap(), expected[damaged as usize..], "{statement}");
        let session = database.session("s").unwrap().unwrap();
        for place in database.places(&session, PlaceOrder::After(None), 9).unwrap() {
            let is_damaged = database.event(&session, place, |text| text == StoredText::Damaged).unwrap();
            assert_eq!(is_damaged, place.arrival == damaged, "{statement}");
        }
    }
}

#[test]
fn startup_refuses_an_unindexed_event_whose_position_is_damaged() {
    let directory = TemporaryDirectory::new();
    let mut database = HistoryDatabase::open(&directory.0, LIMITS).unwrap();
    (1..=3).for_each(|seq| _ = append(&mut database, "s", seq, "abc", 0).unwrap());
    database.connection.execute("UPDATE event_1 SET seq = 9 WHERE arrival = 2", []).unwrap();
    drop(database);
    assert!(matches!(HistoryDatabase::open(&directory.0, LIMITS), Err(StoreError::Damaged(..))));
}

/// Returns a database with three indexed events, after `damage` has been executed.
fn damaged_by(damage: &str) -> HistoryDatabase {
    let mut database = HistoryDatabase::in_memory(LIMITS);
    (1..=3).for_each(|seq| _ = append(&mut database, "s", seq, "abc", 0).unwrap());
    while database.tidy().unwrap() {}
    database.connection.execute(damage, []).unwrap();
    database
}

#[test]
fn startup_refuses_arrival_numbers_that_contradict_each_other() {
    let changes =
        ["removed_until = 8", "removed_until = 1", "indexed_until = 8", "last_arrival = 2", "last_arrival = -1"];
    for change in changes {
        let error = damaged_by(&format!("UPDATE state SET {change}")).load().expect_err(change);
        assert!(matches!(schema::open_error(Path::new(HISTORY_FILE), error), StoreError::Damaged(..)), "{change}");
    }
}

#[test]
fn sweeping_ends_although_a_session_has_a_negative_arrival_number() {
    assert_eq!(damaged_by("UPDATE session SET first_arrival = -9").tidy(), Ok(false));
}

#[test]
fn a_clock_that_is_set_back_for_a_while_expires_nothing_early() {
    const NOW_MS: u64 = 1 << 40;
    for age in [LIMITS.age, 1000 * LIMITS.age] {
        let mut database = HistoryDatabase::in_memory(RetentionLimits { age, ..LIMITS });
        append(&mut database, "s", 1, "abc", NOW_MS).unwrap();
        database.limits = LIMITS;
        let removed = [0, NOW_MS + 6399, NOW_MS + 6500].map(|now_ms| {
            database.forget_memory();
            database.enforce_limits(now_ms).unwrap();
            database.bounds().removed
        });
        assert_eq!(removed, [0, 0, 1], "stored with an age limit of {age:?}");
    }
}

#[test]
fn schema_1_is_migrated_with_its_events() {
    let directory = TemporaryDirectory::new();
    let mut database = HistoryDatabase::open(&directory.0, LIMITS).unwrap();
    append(&mut database, "s", 1, "abc", 1000).unwrap();
    database.connection.execute_batch("ALTER TABLE segment DROP COLUMN opened_ms; PRAGMA user_version = 1").unwrap();
    drop(database);
    let mut database = HistoryDatabase::open(&directory.0, LIMITS).unwrap();
    append(&mut database, "s", 2, "abc", 2000).unwrap();
    database.enforce_limits(2000).unwrap();
    assert_eq!(scanned(&database, (0, 2)), Ok(vec![Some(1), Some(2)]));
}
