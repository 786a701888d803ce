//! The limits on dead letters, on both databases.

use std::ops::Range;

use proptest::prelude::{Rng, RngExt};

use super::backends::{LoadableBackend, TestStore, on_both_databases, seeded_rng};
use super::*;
use crate::store::leased::tests::ScratchStore;
use crate::store::rows::no_subscriber::counted_bytes;
use LetterOutcome::{Added, Known, Refused};

on_both_databases! {
    the_tenant_with_the_most_letters_loses_them_however_small_its_sessions_are
    tenants_with_equally_many_letters_lose_their_oldest_in_turn
    the_heaviest_tenant_is_refused_and_loses_its_oldest_until_the_shares_are_equal
    one_commit_has_the_outcomes_of_single_commits
    a_large_letter_pushes_out_several_but_none_that_had_a_subscriber
    a_store_above_the_byte_limit_keeps_its_size_until_letters_are_dropped
    a_letter_with_an_older_id_is_pushed_out_first
    random_edits_keep_both_limits_and_leave_the_counts_that_a_restart_finds
}

/// What a letter of size 1 counts toward the byte limit.
const UNIT: u64 = 1000;

/// Returns the first character of a letter's id. `-` stands for no tenant, and `_` for the tenant with the empty name.
fn tenant_of(id: &str) -> Option<&str> {
    match &id[..1] {
        "-" => None,
        "_" => Some(""),
        name => Some(name),
    }
}

/// Returns a letter without a subscriber that counts `size` units.
fn sized_letter(id: &str, size: u64) -> Edit {
    let tenant = tenant_of(id);
    let payload = b" ".repeat((size * UNIT - counted_bytes(0, "s", tenant)) as usize);
    let row = DeadLetterRow {
        subscription_id: String::new(),
        event_id: DeadLetterRow::no_subscriber_key([0, 0]) + id,
        ..dead_letter_row(id, tenant, &payload)
    };
    Edit::SaveNoSubscriberLetter { row: Box::new(row), may_exist: true, outcome: SharedLetterOutcome::default() }
}

/// Commits edits together, and returns the outcome of each letter without a subscriber.
fn commit(store: &mut impl LoadableBackend, edits: &[Edit]) -> Vec<LetterOutcome> {
    store.write(edits.iter()).unwrap();
    let outcome = |edit: &Edit| match edit {
        Edit::SaveNoSubscriberLetter { outcome, .. } => Some(outcome.get()),
        _ => None,
    };
    edits.iter().filter_map(outcome).collect()
}

/// Commits a letter of size 1 for each of the space-separated ids.
fn commit_letters(store: &mut impl LoadableBackend, ids: &str) -> Vec<LetterOutcome> {
    commit(store, &ids.split(' ').map(|id| sized_letter(id, 1)).collect::<Vec<_>>())
}

fn stored_ids(store: &mut impl LoadableBackend) -> String {
    let (ids, _) = dead_letter_ids(store.query(&dead_letters_query(None, 4000, usize::MAX)).unwrap());
    assert_eq!(store.letter_limits().count().held, ids.len() as u64);
    ids.join(" ")
}

fn open_with_byte_limit(place: &impl TestStore, units: u64) -> impl LoadableBackend {
    let mut store = place.open(DEAD_LETTERS_MAX);
    store.letter_limits().set_bytes_max(units * UNIT);
    store
}

/// Returns ordinary dead letters of a tenant, `per_session` in each session.
fn failed_deliveries(tenant: &str, numbers: Range<u64>, per_session: u64) -> Vec<Edit> {
    let row = |number| DeadLetterRow {
        session: format!("{tenant}{}", number / per_session),
        ..dead_letter_row(&format!("{tenant}{number:04}"), Some(tenant), b"{}")
    };
    numbers.map(row).map(Edit::SaveDeadLetter).collect()
}

fn the_tenant_with_the_most_letters_loses_them_however_small_its_sessions_are(place: &impl TestStore) {
    commit(&mut place.open(1000), &failed_deliveries("a", 0..1000, 10));

    let mut store = place.open(1000);
    for edits in failed_deliveries("b", 0..200, 1000).chunks(40) {
        commit(&mut store, edits);
    }
    commit(&mut store, &failed_deliveries("a", 1000..1100, 10));

    let count = |tenant: &str| store.query(&StoreQuery::DeadLetterCount(tenant.to_owned())).unwrap();
    assert_eq!(["a", "b"].map(count), [800, 200].map(QueryResult::Count));
}

fn tenants_with_equally_many_letters_lose_their_oldest_in_turn(place: &impl TestStore) {
    let mut store = place.open(100);
    commit(&mut store, &[failed_deliveries("a", 0..50, 50), failed_deliveries("b", 0..50, 50)].concat());
    commit(&mut store, &failed_deliveries("c", 0..4, 1));

    let ids = stored_ids(&mut store);
    assert!(ids.starts_with("a0002 ") && ids.contains("a0049 b0002 ") && ids.contains("b0049 c0000 "), "{ids}");
}

fn the_heaviest_tenant_is_refused_and_loses_its_oldest_until_the_shares_are_equal(place: &impl TestStore) {
    let mut store = open_with_byte_limit(place, 6);
    assert_eq!(commit_letters(&mut store, "-1 -2 -3 -4 -5 -6"), [Added; 6]);
    assert_eq!(commit_letters(&mut store, "-7 -1"), [Refused, Known]);
    assert_eq!(commit_letters(&mut store, "b1"), [Added]);
    assert_eq!(stored_ids(&mut store), "-2 -3 -4 -5 -6 b1");
    drop(store);

    let mut store = open_with_byte_limit(place, 6);
    assert_eq!(commit_letters(&mut store, "-7 b2 b3 b4 -7"), [Refused, Added, Added, Refused, Refused]);
    assert_eq!(stored_ids(&mut store), "-4 -5 -6 b1 b2 b3");
    let count = store.letter_limits().count();
    assert_eq!((count.pushed_out.count(), count.refused.count()), (2, 3));

    commit(&mut store, &[Edit::DropDeadLetter("b1".to_owned())]);
    assert_eq!(commit_letters(&mut store, "-7 -8"), [Added, Refused]);
}

fn one_commit_has_the_outcomes_of_single_commits(place: &impl TestStore) {
    let mut store = open_with_byte_limit(place, 4);
    commit_letters(&mut store, "a1");

    let outcomes = commit_letters(&mut store, "a2 a3 a4 a4 a5 b1 c1 d1");
    assert_eq!(outcomes, [Added, Added, Added, Known, Refused, Added, Added, Added]);
    assert_eq!(stored_ids(&mut store), "a4 b1 c1 d1");

    assert_eq!(commit_letters(&mut store, "e1"), [Added], "a tenant's first letter should be stored among equals");
    assert_eq!(stored_ids(&mut store).split(' ').count(), 4);
}

fn a_large_letter_pushes_out_several_but_none_that_had_a_subscriber(place: &impl TestStore) {
    let mut store = open_with_byte_limit(place, 9);
    commit(&mut store, &[Edit::SaveDeadLetter(dead_letter_row("a0", Some("a"), &[b' '; 20_000]))]);
    assert_eq!(commit_letters(&mut store, "a1 a2 a3 a4 a5 b1 b2 b3 b4"), [Added; 9]);

    assert_eq!(commit(&mut store, &[sized_letter("c1", 10), sized_letter("c2", 5)]), [Refused, Added]);
    assert_eq!(stored_ids(&mut store), "a0 a4 a5 b3 b4 c2");
}

fn a_store_above_the_byte_limit_keeps_its_size_until_letters_are_dropped(place: &impl TestStore) {
    commit(&mut place.open(DEAD_LETTERS_MAX), &["a1", "a2", "a3", "a4"].map(|id| sized_letter(id, 3)));

    let mut store = open_with_byte_limit(place, 6);
    assert_eq!(commit_letters(&mut store, "a5"), [Refused]);
    assert_eq!(stored_ids(&mut store), "a1 a2 a3 a4");

    for id in ["b1", "b2", "b3"] {
        assert_eq!(commit_letters(&mut store, id), [Added]);
        assert_eq!(commit_letters(&mut store, "a5"), [Refused]);
    }
    assert_eq!(stored_ids(&mut store), "a2 a3 a4 b1 b2 b3");

    commit(&mut store, &["a2", "a3", "a4"].map(|id| Edit::DropDeadLetter(id.to_owned())));
    assert_eq!(commit_letters(&mut store, "b4 b5 b6 b7 c1"), [Added, Added, Added, Refused, Added]);
    assert_eq!(stored_ids(&mut store), "b2 b3 b4 b5 b6 c1");
}

fn a_letter_with_an_older_id_is_pushed_out_first(place: &impl TestStore) {
    let mut store = open_with_byte_limit(place, 4);
    commit_letters(&mut store, "a5 a6 a7 a8");
    commit_letters(&mut store, "b1");
    commit(&mut store, &[Edit::DropDeadLetter("b1".to_owned())]);

    commit_letters(&mut store, "a1");
    commit_letters(&mut store, "b2");
    assert_eq!(stored_ids(&mut store), "a6 a7 a8 b2");
}

/// Returns an edit that adds or deletes one of a few letters of four tenants.
fn random_letter_edit(random: &mut impl Rng) -> Edit {
    let owner = ["-", "_", "a", "b"][random.random_range(0..4)];
    let tenant = tenant_of(owner);
    let number = random.random_range(0..10);
    let unmatched = format!("{owner}{number}");
    let failed = format!("{unmatched}f");

    match random.random_range(0..12) {
        0..6 => sized_letter(&unmatched, random.random_range(1..4)),
        6..9 => Edit::SaveDeadLetter(DeadLetterRow {
            event_id: failed.clone(),
            ..dead_letter_row(&failed, tenant, br#"{"attempts":1}"#)
        }),
        9 => Edit::DropDeadLetter(if random.random() { unmatched } else { failed }),
        10 => Edit::DropNoSubscriberLetter {
            session: "s".to_owned(),
            tenant: tenant.map(str::to_owned),
            key: DeadLetterRow::no_subscriber_key([0, 0]) + &unmatched,
        },
        _ => Edit::AcknowledgeDeadLetters {
            session: "s".into(),
            tenant: tenant.map(Arc::from),
            event_id: failed,
            sequence: None,
        },
    }
}

fn random_edits_keep_both_limits_and_leave_the_counts_that_a_restart_finds(place: &impl TestStore) {
    const LETTERS_MAX: u64 = 24;
    const BYTES_MAX: u64 = 16 * UNIT;
    let mut random = seeded_rng(2);
    let mut usage = Vec::new();

    for restart in 0..20 {
        let mut store = place.open(LETTERS_MAX);
        store.letter_limits().set_bytes_max(BYTES_MAX);
        assert_eq!(store.letter_limits().usage_of_tenants(), usage, "restart {restart}");

        for _ in 0..10 {
            let edits: Vec<_> = (0..random.random_range(1..12)).map(|_| random_letter_edit(&mut random)).collect();
            commit(&mut store, &edits);

            usage = store.letter_limits().usage_of_tenants();
            let bytes: u64 = usage.iter().map(|(_, _, bytes)| bytes).sum();
            let letters = stored_ids(&mut store).split(' ').count() as u64;
            assert!(bytes <= BYTES_MAX && letters <= LETTERS_MAX, "{letters} letters, {usage:?}");
        }
    }
}

#[test]
fn a_failed_commit_pushes_out_nothing_and_frees_no_bytes() {
    let scratch = ScratchDirectory::new();
    let mut store = open_with_byte_limit(&scratch, 3);
    commit_letters(&mut store, "a1 a2 a3");

    let operator = Connection::open(scratch.database_path()).unwrap();
    let refuse = "CREATE TRIGGER refuse BEFORE DELETE ON dead_letter WHEN old.id = 'a2'
                  BEGIN SELECT RAISE(ABORT, 'no'); END";
    operator.execute_batch(refuse).unwrap();
    store.write([sized_letter("b1", 2)].iter()).unwrap_err();
    assert_eq!(stored_ids(&mut store), "a1 a2 a3");

    assert_eq!(commit_letters(&mut store, "a4 c1"), [Refused, Added]);
    assert_eq!(stored_ids(&mut store), "a2 a3 c1");
}

#[test]
fn the_filter_forgets_the_keys_of_deleted_and_refused_letters() {
    let scratch = ScratchDirectory::new();
    let mut store = scratch.open().0;
    store.limit_unmatched_bytes(2 * UNIT as usize);
    let running = RunningStore::start(store);

    let ids = ["a1", "a2", "a3", "b1", "c1", "d1", "e1", "f1", "g1"];
    for (id, ticket) in ids.into_iter().zip(1..) {
        running.commit(ticket, vec![sized_letter(id, 1)], Vec::new());
    }

    let (stored, _) = dead_letter_ids(running.query(dead_letters_query(None, 9, usize::MAX)));
    let is_known =
        |id: &&str| running.handle.may_have_no_subscriber_letter(|| DeadLetterRow::no_subscriber_key([0, 0]) + id);
    assert_eq!(ids.into_iter().filter(is_known).collect::<Vec<_>>(), stored);
    running.stop();
}
