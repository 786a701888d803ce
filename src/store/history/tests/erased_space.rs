//! Erased bytes count for no principal, and their space is reused before any event is removed.

use super::eviction_choice::{begin_eviction, publish_segments};
use super::fair_eviction::{SMALL, check_totals_equal_shares, publish};
use super::*;
use crate::store::history::erased_space::ERASED_KEY;
use crate::store::history::retention::{ThinningStage, next_outdated_segment};

const EVENT_BYTES: usize = 1900;
/// The number of quiet users, and of the customer's sessions.
const USERS: u64 = 20;

/// Returns a user's principal, given its number.
type PrincipalOf = fn(u64) -> u64;

const MAIN_TOKEN: PrincipalOf = |_| 0;
const OWN_TOKENS: PrincipalOf = |user| 1 + user;

/// A history of which a customer's sessions take about half, between the events of quiet users.
struct SharedHistory {
    database: HistoryDatabase,
    quiet_principal: PrincipalOf,
    customer_sessions: Vec<String>,
    /// The arrival numbers of the quiet users' events.
    kept: Vec<Option<u64>>,
}

impl SharedHistory {
    fn new(quiet_principal: PrincipalOf, customer_principal: PrincipalOf, suffix: &str) -> Self {
        let customer_sessions = (0..USERS).map(|user| format!("customer-{user}{suffix}")).collect();
        let database = HistoryDatabase::in_memory(SMALL);
        let mut history = Self { database, quiet_principal, customer_sessions, kept: Vec::new() };
        for number in 0..360 {
            let user = number % USERS;
            let session = (history.customer_sessions[user as usize].as_str(), customer_principal(100 + user));
            publish(&mut history.database, session, EVENT_BYTES, 0);
            history.publish_quiet_events(usize::from(number % 3 == 0));
        }
        history.database.enforce_limits(0).unwrap();
        history
    }

    fn publish_quiet_events(&mut self, count: usize) {
        for _ in 0..count {
            let user = self.kept.len() as u64 % USERS;
            let session = (&*format!("quiet-{user}"), (self.quiet_principal)(user));
            self.kept.push(Some(publish(&mut self.database, session, EVENT_BYTES, 0)));
        }
    }

    fn begin_erasure(&mut self) {
        for name in &self.customer_sessions {
            assert_eq!(self.database.begin_erasure_with_default_owner(name), Ok(true));
        }
    }

    /// Publishes as much as the customer had, which fits only into its space. Calls `between` before every tenth event.
    #[track_caller]
    fn refill_and_check(&mut self, mut between: impl FnMut(&mut HistoryDatabase)) {
        for _ in 0..36 {
            between(&mut self.database);
            self.publish_quiet_events(10);
            assert!(self.database.file_and_used_bytes().unwrap().1 <= SMALL.bytes);
        }
        self.database.enforce_limits(0).unwrap();

        assert_eq!(read_by_arrival(&self.database, 0, &ANY), self.kept);
        assert_eq!(self.database.take_removed_amount(RemovalCause::Size).events, 0);
        assert_eq!((self.database.arrival_bounds().removed, self.database.partly_evicted_range().until), (0, 0));
        assert!(self.database.file_and_used_bytes().unwrap().1 <= SMALL.used_bytes_max());
        assert!(!self.database.take_found_damaged_event_flag());
        check_totals_equal_shares(&mut self.database);
    }
}

/// Checks that measuring every closed segment again changes no share, and that the totals agree with the shares.
#[track_caller]
fn check_shares_are_exact(database: &mut HistoryDatabase) {
    let shares = |database: &HistoryDatabase| -> Vec<[i64; 3]> {
        let mut select = database.connection.prepare("SELECT * FROM share ORDER BY 1, 2").unwrap();
        select.query_map([], |row| Ok([row.get(0)?, row.get(1)?, row.get(2)?])).unwrap().map(Result::unwrap).collect()
    };
    check_totals_equal_shares(database);
    let recorded = shares(database);

    database.connection.execute_batch("UPDATE segment SET is_measured = 0").unwrap();
    while database.measure_next_segment_usage().unwrap() {}

    assert_eq!(recorded, shares(database));
}

#[test]
fn an_erasure_updates_the_shares_without_measuring_a_segment_even_through_failed_commits() {
    let cases: [(PrincipalOf, PrincipalOf, &str); 4] = [
        (OWN_TOKENS, OWN_TOKENS, ""),
        (OWN_TOKENS, |user| 1 + user % USERS, ""),
        (OWN_TOKENS, |user| 1 + user % USERS, "~live"),
        (OWN_TOKENS, MAIN_TOKEN, ""),
    ];
    for (quiet_principal, customer_principal, suffix) in cases {
        let mut history = SharedHistory::new(quiet_principal, customer_principal, suffix);
        history.begin_erasure();
        let database = &mut history.database;

        while database.is_erasing() {
            database.set_commits_failing(true);
            database.run_removal_step().unwrap_err();
            database.set_commits_failing(false);
            database.run_removal_step().unwrap();
        }

        assert_eq!(next_outdated_segment(&database.connection), Ok(None));
        check_shares_are_exact(database);
    }
}

#[test]
fn the_shares_become_exact_after_a_restart_or_a_measurement_during_an_erasure() {
    let disturbances: [fn(&mut HistoryDatabase); 2] = [
        |database| {
            database.retention = Retention::default();
            database.discard_memory_state();
        },
        |database| {
            database.connection.execute_batch("UPDATE segment SET is_measured = 0").unwrap();
            while database.measure_next_segment_usage().unwrap() {}
        },
    ];
    for disturb in disturbances {
        let mut database = history_with_two_sessions_of_one_principal();
        assert_eq!(database.begin_erasure_with_default_owner("erased"), Ok(true));

        disturb(&mut database);
        database.enforce_limits(0).unwrap();

        check_shares_are_exact(&mut database);
    }
}

#[test]
fn an_erasure_that_finds_a_damaged_share_has_the_segment_measured_again() {
    for bytes in [1, i64::MAX] {
        let mut database = history_with_two_sessions_of_one_principal();
        database.connection.execute("UPDATE share SET bytes = ?1", [bytes]).unwrap();
        database.retention = Retention::default();
        database.enforce_limits(0).unwrap();

        assert_eq!(database.erase_session_to_completion("erased"), Ok(true));

        check_shares_are_exact(&mut database);
    }
}

/// Returns a measured history in which every segment has a little of the session `erased`, and more of `kept`.
fn history_with_two_sessions_of_one_principal() -> HistoryDatabase {
    let mut database = HistoryDatabase::in_memory(SMALL);
    for _ in 0..30 {
        publish(&mut database, ("erased", 1), 1000, 0);
        publish(&mut database, ("kept", 1), 9000, 0);
    }
    database.enforce_limits(0).unwrap();
    database
}

#[test]
fn erased_space_is_reused_first_whoever_has_published_the_sessions() {
    let cases: [(PrincipalOf, PrincipalOf, &str); 6] = [
        (OWN_TOKENS, OWN_TOKENS, ""),
        (OWN_TOKENS, |_| 100, ""),
        (OWN_TOKENS, OWN_TOKENS, "~live"),
        (MAIN_TOKEN, MAIN_TOKEN, ""),
        (MAIN_TOKEN, OWN_TOKENS, ""),
        // Each principal has erased sessions and retained ones.
        (OWN_TOKENS, |user| 1 + user % USERS, ""),
    ];
    for (quiet_principal, customer_principal, suffix) in cases {
        let mut history = SharedHistory::new(quiet_principal, customer_principal, suffix);
        history.begin_erasure();
        history.database.enforce_limits(0).unwrap();

        history.refill_and_check(|_| {});
    }
}

#[test]
fn erased_space_is_reused_first_while_the_erasure_is_unfinished_and_through_crashes_and_failed_commits() {
    let disturbances: [fn(&mut HistoryDatabase); 3] = [
        |_| {},
        HistoryDatabase::discard_memory_state,
        |database| {
            database.set_commits_failing(true);
            let _failed = database.run_removal_step();
            database.set_commits_failing(false);
            database.run_removal_step().unwrap();
        },
    ];
    for principal in [OWN_TOKENS, MAIN_TOKEN] {
        for disturb in disturbances {
            let mut history = SharedHistory::new(principal, principal, "");
            history.begin_erasure();

            history.refill_and_check(disturb);

            assert_eq!(history.database.take_removed_amount(RemovalCause::Erasure).events, 360);
        }
    }
}

#[test]
fn space_that_an_earlier_version_has_erased_is_reused_first() {
    for (principal, is_measured) in [(OWN_TOKENS, 1), (MAIN_TOKEN, 0)] {
        let mut history = SharedHistory::new(principal, principal, "");
        history.database.connection.execute_batch("CREATE TEMP TABLE earlier AS SELECT * FROM share").unwrap();
        history.begin_erasure();
        history.database.enforce_limits(0).unwrap();
        // Versions up to 0.11.0 leave the shares as they were before the erasure.
        let restore = format!(
            "DELETE FROM share; INSERT INTO share SELECT * FROM earlier;
             UPDATE segment SET is_measured = min(is_measured, {is_measured})"
        );
        history.database.connection.execute_batch(&restore).unwrap();
        history.database.retention = Retention::default();
        history.database.discard_memory_state();
        history.database.enforce_limits(0).unwrap();

        history.refill_and_check(|_| {});
    }
}

#[test]
fn a_principal_is_no_longer_the_heaviest_after_its_large_session_is_erased() {
    let mut database = HistoryDatabase::in_memory(SMALL);
    publish(&mut database, ("large", 1), 40_000, 0);
    publish(&mut database, ("tiny", 3), 100, 0);
    publish_segments(&mut database, &[&[(1, 1), (2, 10)], &[(2, 1)]], true);
    database.enforce_limits(0).unwrap();
    assert_eq!(database.take_principal_usage().unwrap().len(), 3);

    assert_eq!(["large", "tiny"].map(|name| database.erase_session_to_completion(name)), [Ok(true), Ok(true)]);

    let usage = BTreeMap::from_iter(database.take_principal_usage().unwrap());
    assert_eq!(Vec::from_iter(usage), [(1, 1050), (2, 10_050)]);
    for kept in [&[3, 4, 5][..], &[3, 5]] {
        assert!(begin_eviction(&mut database));
        database.enforce_limits(0).unwrap();
        assert_eq!(Vec::from_iter(read_by_arrival(&database, 0, &ANY).into_iter().flatten()), kept);
    }
}

#[test]
fn a_segment_is_copied_for_its_erased_bytes_only_at_the_size_limit_and_only_if_they_are_a_thirty_second() {
    for (erased_bytes, is_copied) in [(1900, false), (2100, true)] {
        let mut database = HistoryDatabase::in_memory(SMALL);
        publish(&mut database, ("erased", 0), erased_bytes, 0);
        publish_segments(&mut database, &[&[(0, 60)], &[(0, 1)]], true);
        database.erase_session_to_completion("erased").unwrap();
        assert_eq!(count_rows(&database, "event_1"), 2);

        assert!(begin_eviction(&mut database));
        database.enforce_limits(0).unwrap();

        assert_eq!(read_by_arrival(&database, 0, &ANY).contains(&Some(2)), is_copied);
    }
}

#[test]
fn an_erasure_at_any_step_of_reusing_erased_space_leaves_no_copy_and_counts_as_an_erasure() {
    for steps in 0.. {
        let directory = TemporaryDirectory::new();
        let mut database = open_database(&directory, SMALL).unwrap();
        for _ in 0..3 {
            ["first", "secret", "kept"].into_iter().for_each(|name| _ = publish(&mut database, (name, 0), 6000, 0));
        }
        publish(&mut database, ("kept", 0), 1, SMALL.segment_duration_ms());
        database.erase_session_to_completion("first").unwrap();
        assert!(begin_eviction(&mut database));
        (0..steps).for_each(|_| _ = database.run_partial_eviction_step().unwrap());
        let is_last = database.retention.thinning_stage() == Some(ThinningStage::Emptying);

        assert_eq!(database.erase_session_to_completion("secret"), Ok(true));

        assert!(memchr::memmem::find(&directory.concatenated_file_bytes(), b"secret").is_none(), "{steps} steps");
        assert_eq!(read_by_arrival(&database, 0, &ANY), [3, 6, 9, 10].map(Some));
        let removed = [RemovalCause::Erasure, RemovalCause::Size].map(|cause| database.take_removed_amount(cause));
        assert_eq!(removed.map(|amount| amount.events), [6, 0], "{steps} steps");
        if is_last {
            break;
        }
    }
}

#[test]
fn the_size_limit_holds_while_erasures_keep_outdating_every_segment() {
    let mut database = HistoryDatabase::in_memory(SMALL);
    for number in 0..600 {
        publish(&mut database, ("busy", 1), 8000, 0);
        publish(&mut database, (&format!("short-{number}"), 2), 10, 0);
        if number % 10 == 0 {
            database.begin_erasure_with_default_owner(&format!("short-{number}")).unwrap();
        }
        // An erasure has this effect if it overlaps a measurement, and has one small event in each segment.
        database.connection.execute_batch("UPDATE segment SET is_measured = min(is_measured, 1)").unwrap();

        assert!(database.file_and_used_bytes().unwrap().1 <= SMALL.file_bytes_max() + SMALL.bytes / 16);
    }
}

#[test]
fn an_erased_share_without_erased_events_causes_only_one_copy() {
    let mut database = HistoryDatabase::in_memory(SMALL);
    publish_segments(&mut database, &[&[(0, 60)], &[(0, 1)]], true);
    let damage = format!("INSERT INTO share VALUES (1, {ERASED_KEY}, {})", i64::MAX);
    database.connection.execute_batch(&damage).unwrap();

    for kept in [&[Some(1), Some(2)][..], &[Some(2)]] {
        assert!(begin_eviction(&mut database));
        database.enforce_limits(0).unwrap();
        assert_eq!(read_by_arrival(&database, 0, &ANY), kept);
    }
}
