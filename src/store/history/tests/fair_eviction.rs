//! Compares a history that principals share with a plain list of events, through crashes, erasures and failed commits.

use proptest::prelude::*;

use super::*;
use crate::store::history::erased_space::ERASED_KEY;
use crate::store::history::rows::read_u64_column;

pub(super) const SMALL: RetentionLimits = RetentionLimits { bytes: 2 << 20, age: Duration::from_secs(86_400) };
/// Each session with its principal. Principal 9 publishes little, and 0 stands for the main token.
const SESSIONS: [(&str, u64); 7] =
    [("a0", 1), ("a1", 1), ("late", 1), ("b", u64::MAX), ("main", 0), ("light0", 9), ("light1", 9)];

/// Appends an event of about `bytes` bytes that repeats its session's name, and returns its arrival number.
pub(super) fn publish(
    database: &mut HistoryDatabase,
    (name, principal): (&str, u64),
    bytes: usize,
    now_ms: u64,
) -> u64 {
    let arrival = database.arrival_bounds().last.cast_signed() + 1;
    let seq = if name == "late" { arrival % 17 } else { arrival };
    let json = name.repeat(bytes / name.len() + 1);
    let event = IncomingEvent { principal, identity: arrival, label: name, ..incoming_event(name, seq, &json) };
    database.run_urgent_maintenance().unwrap();
    assert_eq!(database.in_write_transaction(|database| database.append(&event, now_ms)), Ok(true));
    arrival.cast_unsigned()
}

/// Checks that each session has lost only its oldest events, that it reports the loss, and that the rest is readable.
fn check_losses_and_remaining_events(database: &mut HistoryDatabase, published: &BTreeMap<&str, Vec<u64>>) {
    let mut retained = Vec::new();
    let mut losers = Vec::new();
    let mut reported = Vec::new();

    for (name, arrivals) in published {
        let session = database.reader().session(name).unwrap().unwrap();
        let mut found: Vec<u64> =
            read_by_position(database, name, ScanOrder::After, &ANY).into_iter().map(Option::unwrap).collect();
        found.sort_unstable();
        let last_lost = arrivals.iter().rfind(|arrival| !found.contains(arrival)).copied().unwrap_or(0);
        assert_eq!(session.removed_arrival, last_lost, "{name}");
        assert!(last_lost <= database.arrival_bounds().removed.max(database.partly_evicted_range().until));
        assert!(last_lost == 0 || !name.starts_with("light"), "{name} has lost an event");
        assert!(database.retention.thinning_stage().is_some() || arrivals.ends_with(&found), "{name}");
        losers.extend((last_lost > 0).then(|| name.to_string()));
        retained.extend(found);
    }

    let mut collect = |session: &StoredSession| {
        reported.push(session.name.to_string());
        Ok(Continue(()))
    };
    database.reader().visit_sessions_with_losses(0, &ANY, &mut collect).unwrap();
    reported.sort();
    assert_eq!(reported, losers);

    let mut scanned: Vec<u64> = read_by_arrival(database, 0, &ANY).into_iter().map(Option::unwrap).collect();
    // Until its segment is replaced, a scan can still find an event whose loss has been recorded.
    scanned.retain(|arrival| database.retention.thinning_stage().is_none() || retained.contains(arrival));
    retained.sort_unstable();
    assert_eq!(scanned, retained);
    assert!(!database.take_found_damaged_event_flag());
    check_totals_equal_shares(database);
}

/// Checks that the sums in memory are those of the table `share`, once every segment has been counted.
pub(super) fn check_totals_equal_shares(database: &mut HistoryDatabase) {
    while database.retention.count_next_segment(&database.connection, database.index.segments()).unwrap() {}

    let mut select = database
        .connection
        .prepare("SELECT principal, sum(bytes) FROM share WHERE principal != ?1 GROUP BY 1")
        .unwrap();
    let sums = select
        .query_map([ERASED_KEY.cast_signed()], |row| Ok((read_u64_column(row, 0)?, read_u64_column(row, 1)?)))
        .unwrap();
    assert_eq!(database.retention.bytes_by_group(), sums.map(Result::unwrap).collect());
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 4, max_shrink_iters: 0, ..ProptestConfig::default() })]

    #[test]
    #[ignore = "slow"]
    fn only_heavy_principals_lose_events_and_every_loss_is_reported(
        steps in prop::collection::vec((0..40_u8, 0..SESSIONS.len(), 1..40_000_usize), 400..500),
    ) {
        let mut database = HistoryDatabase::in_memory(SMALL);
        let mut published = BTreeMap::<_, Vec<_>>::new();

        for (now_ms, (action, session, number)) in (0..).zip(steps) {
            let session @ (name, principal) = SESSIONS[session];
            match action {
                0 | 1 => database.discard_memory_state(),
                2 => _ = database.run_idle_maintenance().unwrap(),
                3..=10 => (0..=number % 8).for_each(|_| _ = database.run_removal_step().unwrap()),
                11 if number % 4 == 0 => {
                    database.begin_erasure_with_default_owner(name).unwrap();
                    published.remove(name);
                }
                12 => {
                    // Counting a segment needs no commit.
                    check_totals_equal_shares(&mut database);
                    database.set_commits_failing(true);
                    prop_assert_ne!(database.run_removal_step(), Ok(true));
                    database.set_commits_failing(false);
                }
                _ => {
                    let bytes = if principal == 9 { number % 300 } else { number };
                    published.entry(name).or_default().push(publish(&mut database, session, bytes, now_ms));
                }
            }

            database.reload_if_stale().unwrap();
            if action <= 12 && number % 2 == 0 {
                check_losses_and_remaining_events(&mut database, &published);
            }
        }

        check_losses_and_remaining_events(&mut database, &published);
        database.enforce_limits(500).unwrap();
        prop_assert!(database.partly_evicted_range().version > 0 && database.file_and_used_bytes().unwrap().1 <= SMALL.used_bytes_max());

        database.enforce_limits(2 * SMALL.max_age_ms()).unwrap();
        for table in ["segment", "block", "label", "share", "thinning"] {
            prop_assert_eq!(count_rows(&database, table), 0, "{}", table);
        }
    }
}

#[test]
fn tables_stay_bounded_when_one_principal_floods_and_another_keeps_old_events() {
    let mut database = HistoryDatabase::in_memory(SMALL);
    let mut published = BTreeMap::<_, Vec<_>>::new();
    for number in 0..2000 {
        let (session, bytes) = if number % 30 == 0 { (SESSIONS[5], 10) } else { (SESSIONS[0], 8000) };
        published.entry(session.0).or_default().push(publish(&mut database, session, bytes, number));
    }
    database.enforce_limits(3000).unwrap();
    check_losses_and_remaining_events(&mut database, &published);
    let flood = database
        .reader()
        .count_matching_events(&database.reader().session("a0").unwrap().unwrap(), &AllEventsQuery)
        .unwrap()
        .unwrap();
    assert!(flood * 8000 > SMALL.used_bytes_max() / 2, "only {flood} events of the flood are left");
    let rows = ["segment", "chunk", "zone"].map(|table| count_rows(&database, table));
    assert!(rows[0] < 30 && rows[1] < 100 && rows[2] < 40, "{rows:?}");
}

#[test]
fn an_erasure_at_any_step_of_partial_eviction_leaves_no_copy_in_the_files() {
    for (steps, erased) in (0..24).zip([("light-secret", 9), ("heavy-secret", 1)].into_iter().cycle()) {
        let directory = TemporaryDirectory::new();
        let mut database = open_database(&directory, SMALL).unwrap();
        (0..4).for_each(|_| _ = publish(&mut database, erased, 6000, 0));
        publish(&mut database, SESSIONS[5], 100, 0);
        (0..20).for_each(|_| _ = publish(&mut database, SESSIONS[0], 20_000, 0));
        database.limits.bytes = 1 << 19;
        while database.retention.thinning_stage().is_none() {
            assert_eq!(database.run_removal_step(), Ok(true));
        }
        (0..steps / 2).for_each(|_| _ = database.run_partial_eviction_step().unwrap());
        drop(database);
        assert!(open_database(&directory, SMALL).unwrap().erase_session_to_completion(erased.0).is_ok());
        assert!(
            memchr::memmem::find(&directory.concatenated_file_bytes(), b"secret").is_none(),
            "after {} steps",
            steps / 2
        );
    }
}

#[test]
fn a_burst_after_light_traffic_spreads_segment_rewrites_over_many_writes() {
    let limits = RetentionLimits { bytes: 8 << 20, ..SMALL };
    let mut database = HistoryDatabase::in_memory(limits);
    let mut most = 0;
    // Each old segment has a few bytes of principal 1 among the events of twenty others.
    for number in 0..500 {
        let principal = 2 + number % 20;
        publish(&mut database, (&format!("p{principal}"), principal), 8000, 0);
        publish(&mut database, SESSIONS[0], 10, 0);
    }
    for _ in 0..600 {
        let before = database.partly_evicted_range().until;
        publish(&mut database, SESSIONS[0], 8000, 0);
        most = most.max(database.partly_evicted_range().until - before);
        assert!(database.file_and_used_bytes().unwrap().1 <= limits.file_bytes_max() + limits.bytes / 32);
    }
    assert!(database.partly_evicted_range().until > 1000 && most < 400, "one write waited for a copy of {most} events");
}
