//! One suite for both databases, and a comparison of the two under random edits.

use proptest::prelude::{Rng, RngExt};
use proptest::test_runner::{RngAlgorithm, TestRng};

use super::*;
use crate::store::leased::OfflineStore;
use crate::store::leased::tests::{PostgresBackend, ScratchStore};

/// A backend whose contents can be loaded, through the methods that the server calls at startup.
pub(super) trait LoadableBackend: StoreBackend {
    fn load_sessions(&mut self, sequence_block: u64) -> RecoveredState;
    fn load_pending(&mut self) -> Vec<PendingRow>;
    fn load_recovered_state(&mut self, recent_max: usize) -> RecoveredState;
}

macro_rules! loadable {
    ($($backend:ty),+) => {$(
        impl LoadableBackend for $backend {
            fn load_sessions(&mut self, sequence_block: u64) -> RecoveredState {
                self.recover(sequence_block, usize::MAX).unwrap()
            }

            fn load_pending(&mut self) -> Vec<PendingRow> {
                let mut rows = Vec::new();
                self.for_each_pending_delivery(&mut |row| rows.push(row)).unwrap();
                rows
            }

            fn load_recovered_state(&mut self, recent_max: usize) -> RecoveredState {
                self.recover(0, recent_max).unwrap()
            }
        }
    )+};
}

loadable!(SqliteBackend, PostgresBackend);

/// A temporary store that can be opened repeatedly, as by successive processes.
pub(super) trait TestStore {
    fn open(&self, dead_letters_max: u64) -> impl LoadableBackend + Send + 'static;
}

impl TestStore for ScratchDirectory {
    fn open(&self, dead_letters_max: u64) -> impl LoadableBackend + Send + 'static {
        SqliteBackend::open(DataDirectory::create_and_lock(self.path(), LOCK).unwrap(), dead_letters_max).unwrap()
    }
}

impl TestStore for ScratchStore {
    fn open(&self, dead_letters_max: u64) -> impl LoadableBackend + Send + 'static {
        self.take_over(dead_letters_max)
    }
}

macro_rules! on_both_databases {
    ($($name:ident)+) => {
        mod on_sqlite {
            $(#[test]
            fn $name() {
                super::$name(&super::ScratchDirectory::new());
            })+
        }
        mod on_postgres {
            $(#[test]
            #[ignore = "needs PostgreSQL"]
            fn $name() {
                super::$name(&super::ScratchStore::new());
            })+
        }
    };
}
pub(super) use on_both_databases;

on_both_databases! {
    committed_rows_survive_a_restart
    queries_see_earlier_commits_and_return_pages
    an_event_stays_while_a_delivery_of_it_is_pending
    the_oldest_dead_letters_are_evicted_above_the_limit
    the_session_with_the_most_dead_letters_loses_its_oldest
    letters_without_a_subscriber_are_unique_limited_and_found_after_a_restart
    dead_letters_of_a_session_are_paged_for_one_tenant_or_all
    recent_events_are_deleted_after_their_window
    cleanup_deletes_the_events_of_ended_sessions_even_after_a_restart
    names_and_ids_are_stored_byte_for_byte
}

fn run_query(store: &mut impl LoadableBackend, query: StoreQuery) -> QueryResult {
    store.query(&query).unwrap()
}

fn stored_events(store: &mut impl LoadableBackend, session: u64) -> Vec<EventRow> {
    match run_query(
        store,
        StoreQuery::Events { session, sequences: 0..1 << 40, bytes_max: 1 << 20, only_if_small: false },
    ) {
        QueryResult::Events { rows, more: false } => rows,
        other => panic!("{other:?}"),
    }
}

fn committed_rows_survive_a_restart(place: &impl TestStore) {
    let mut store = place.open(DEAD_LETTERS_MAX);
    let recovered = store.load_sessions(100);
    assert!(recovered.sessions.is_empty() && recovered.subscriptions.is_empty());
    let running = RunningStore::with_backend(store);
    let first = session_row(3);
    let second = SessionRow { replayable_since: Some(5), ..session_row(u64::MAX) };
    let policy =
        PolicyRow { max_attempts: 7, backoff_ms: 1, backoff_multiplier: 1.5, max_backoff_ms: 2, ack_timeout_ms: 10 };
    let third = pending_row(3, 1);
    let fourth = PendingRow { policy: Some(policy), ..pending_row(3, 2) };
    let edits = vec![
        Edit::SaveSession(SessionRow { tenant: Some("t".to_owned()), ..first.clone() }),
        Edit::SaveSession(first.clone()),
        Edit::SaveSession(second.clone()),
        Edit::SaveSubscription(subscription_row(3, 1)),
        Edit::SaveSubscription(subscription_row(3, 2)),
        Edit::Track(fourth.clone()),
        Edit::Track(third.clone()),
        Edit::Track(PendingRow { subscription: 2, ..pending_row(3, 1) }),
    ];
    assert_eq!(running.commit(1, edits, Vec::new()), committed_response(1));
    let attempt = Edit::Attempt { session: 3, sequence: 1, subscription: 1, attempts: 2, at_ms: 5 };
    let reach = Edit::Reach { session: 3, subscription: 1, sequence: 2 };
    let drop = Edit::DropSubscription { session: 3, subscription: 2 };
    assert_eq!(running.commit(2, vec![reach, drop], vec![attempt]), committed_response(2));
    running.stop();

    for restart in 0..2 {
        let mut store = place.open(DEAD_LETTERS_MAX);
        let recovered = store.load_sessions(100);
        let goes_on = |row: &SessionRow| SessionRow { sequence_reserved: 1000 + restart * 100, ..row.clone() };
        assert_eq!(
            recovered.sessions,
            [goes_on(&second), goes_on(&first)],
            "sessions should be ordered by incarnation as a signed number"
        );
        assert_eq!(recovered.subscriptions, [SubscriptionRow { last_sequence: 2, ..subscription_row(3, 1) }]);
        let third = PendingRow { attempts: 2, last_attempt_at_ms: Some(5), ..third.clone() };
        assert_eq!(store.load_pending(), [third, fourth.clone()]);
    }
}

fn queries_see_earlier_commits_and_return_pages(place: &impl TestStore) {
    let running = RunningStore::with_backend(place.open(DEAD_LETTERS_MAX));
    let named = |sequence, id: &str| EventRow {
        event_id: id.to_owned(),
        replayable: true,
        ..event_row(7, sequence, b"0123456789")
    };
    let events = [named(5, "b"), named(6, "a"), named(9, "b"), EventRow { session: 8, ..named(1, "b") }];
    let letters = [("1", None), ("2", Some("t")), ("3", None), ("4", Some("t"))];
    let letters = letters.map(|(id, tenant)| Edit::SaveDeadLetter(dead_letter_row(id, tenant, b"0123456789")));
    running.handle.commit(CORE, 1, events.clone().map(Edit::SaveEvent).into(), letters.into(), Vec::new());
    running.handle.send_query(CORE, 5, StoreQuery::SequenceOf { session: 7, event_id: "b".to_owned() });
    let answers: Vec<_> = running.answers.iter().take(2).map(|(_, answer)| answer).collect();
    assert_eq!(
        answers,
        [committed_response(1), StoreResponse::Answered { token: 5, found: Some(QueryResult::Sequence(Some(5))) }]
    );

    let page = |sequences, bytes_max| {
        running.query(StoreQuery::Events { session: 7, sequences, bytes_max, only_if_small: false })
    };
    assert_eq!(page(0..100, 22), QueryResult::Events { rows: events[..2].to_vec(), more: true });
    assert_eq!(page(6..9, 0), QueryResult::Events { rows: events[1..2].to_vec(), more: false });
    assert_eq!(page(7..9, 0), QueryResult::Events { rows: Vec::new(), more: false });
    assert_eq!(
        running.query(StoreQuery::SequenceOf { session: 7, event_id: "c".to_owned() }),
        QueryResult::Sequence(None)
    );

    let found = |query| {
        let (ids, more) = dead_letter_ids(running.query(query));
        (ids.concat(), more)
    };
    assert_eq!(found(dead_letters_query(None, 3, 999)), ("123".to_owned(), true));
    assert_eq!(found(dead_letters_query(Some("3"), 3, 999)), ("4".to_owned(), false));
    assert_eq!(found(dead_letters_query(Some("1"), 3, 20)), ("2".to_owned(), true));
    let of_tenant = |after: &str| StoreQuery::DeadLetters {
        tenant: Some("t".to_owned()),
        after: Some(after.to_owned()),
        limit: 1,
        bytes_max: 0,
    };
    assert_eq!(found(of_tenant("")), ("2".to_owned(), true));
    assert_eq!(found(of_tenant("2")), ("4".to_owned(), false));
    assert_eq!(found(StoreQuery::DeadLetter("3".to_owned())), ("3".to_owned(), false));
    assert_eq!(running.commit(2, vec![Edit::DropDeadLetter("3".to_owned())], Vec::new()), committed_response(2));
    assert_eq!(found(StoreQuery::DeadLetter("3".to_owned())), (String::new(), false));
    assert_eq!(running.handle.dead_letters(), 3);
    running.stop();
}

fn an_event_stays_while_a_delivery_of_it_is_pending(place: &impl TestStore) {
    let running = RunningStore::with_backend(place.open(DEAD_LETTERS_MAX));
    let mut edits: Vec<_> = (1..=4).map(|n| Edit::SaveEvent(event_row(7, n, b"{}"))).collect();
    edits.extend([Edit::Track(pending_row(7, 2)), Edit::DropEvents { session: 7, sequences: 1..4 }]);
    assert_eq!(running.commit(1, edits, Vec::new()), committed_response(1));
    let QueryResult::Events { rows, .. } =
        running.query(StoreQuery::Events { session: 7, sequences: 0..9, bytes_max: 999, only_if_small: false })
    else {
        panic!("expected events");
    };
    assert_eq!(rows.iter().map(|row| row.sequence).collect::<Vec<_>>(), [2, 4]);
    running.stop();
}

fn the_oldest_dead_letters_are_evicted_above_the_limit(place: &impl TestStore) {
    let mut database = place.open(2);
    let letters = ["2", "1", "3", "3", "4"].map(|id| Edit::SaveDeadLetter(dead_letter_row(id, None, b"{}")));
    database.write(letters.iter()).unwrap();
    let count = database.letter_limits().count();
    assert_eq!((count.held, count.evicted.count()), (2, 2));
    assert_eq!(dead_letter_ids(run_query(&mut database, dead_letters_query(None, 9, 99))).0, ["3", "4"]);
}

fn the_session_with_the_most_dead_letters_loses_its_oldest(place: &impl TestStore) {
    let mut database = place.open(4);
    let letter = |id, session: &str, tenant| {
        Edit::SaveDeadLetter(DeadLetterRow { session: session.to_owned(), ..dead_letter_row(id, tenant, b"{}") })
    };
    let held = |database: &mut _| dead_letter_ids(run_query(database, dead_letters_query(None, 9, 999))).0;
    database.write([letter("1", "careful", None), letter("2", "forgotten", Some("other"))].iter()).unwrap();
    database.write(["3", "4", "5", "6"].map(|id| letter(id, "forgotten", None)).iter()).unwrap();
    assert_eq!(held(&mut database), ["1", "2", "5", "6"]);
    assert_eq!(database.letter_limits().count().evicted.last_owner(), r#"session "forgotten""#);
    database.write([Edit::DropDeadLetter("5".to_owned())].iter()).unwrap();
    database.write(["7", "8"].map(|id| letter(id, "careful", None)).iter()).unwrap();
    assert_eq!(held(&mut database), ["2", "6", "7", "8"]);
}

fn letters_without_a_subscriber_are_unique_limited_and_found_after_a_restart(place: &impl TestStore) {
    let key = |number| DeadLetterRow::no_subscriber_key([0, number]);
    let letter = |id, number| {
        let row = DeadLetterRow {
            session: "boss".to_owned(),
            subscription_id: String::new(),
            event_id: key(number),
            ..dead_letter_row(id, None, b"{}")
        };
        Edit::SaveNoSubscriberLetter { row: Box::new(row), may_exist: true, outcome: SharedLetterOutcome::default() }
    };
    let mut database = place.open(5);
    database.write([Edit::SaveDeadLetter(dead_letter_row("0", None, b"{}"))].iter()).unwrap();
    let letters = [("1", 1), ("2", 2), ("3", 2), ("4", 3), ("5", 4), ("6", 5)].map(|(id, number)| letter(id, number));
    database.write(letters.iter()).unwrap();
    assert_eq!(
        dead_letter_ids(run_query(&mut database, dead_letters_query(None, 9, 999))).0,
        ["0", "2", "4", "5", "6"]
    );
    drop(database);

    let mut keys = Vec::new();
    place.open(5).for_each_no_subscriber_key(&mut |key| keys.push(key.to_owned())).unwrap();
    keys.sort();
    assert_eq!(keys, [2, 3, 4, 5].map(key));
}

fn dead_letters_of_a_session_are_paged_for_one_tenant_or_all(place: &impl TestStore) {
    let mut database = place.open(9);
    let letters = [("1", "w", Some("b")), ("2", "x", None), ("3", "w", None), ("4", "w", Some("b"))];
    let edits = letters.map(|(id, session, tenant)| {
        Edit::SaveDeadLetter(DeadLetterRow { session: session.to_owned(), ..dead_letter_row(id, tenant, b"{}") })
    });
    database.write(edits.iter()).unwrap();
    let wanted = |tenant: Option<&str>, after: &str| {
        let session = "w".to_owned();
        let tenant = tenant.map(str::to_owned);
        let after = after.to_owned();
        SessionDeadLetterQuery { session, tenant, after, limit: 2, bytes_max: 999 }
    };
    let mut page = |tenant, after| {
        let (ids, more) = dead_letter_ids(database.query(&StoreQuery::SessionLetters(wanted(tenant, after))).unwrap());
        (ids.concat(), more)
    };
    assert_eq!(page(None, ""), ("13".to_owned(), true));
    assert_eq!(page(None, "1"), ("34".to_owned(), false));
    assert_eq!(page(Some("b"), ""), ("14".to_owned(), false));
    assert_eq!(database.query(&StoreQuery::SessionLetterCount(wanted(None, ""))).unwrap(), QueryResult::Count(3));
}

fn recent_events_are_deleted_after_their_window(place: &impl TestStore) {
    let mut database = place.open(4);
    for time in 0..100 {
        let mut row = RecentEventsRow::new(time, 10);
        row.push_fingerprint(7, [time, u64::MAX]);
        database.write([Edit::SaveRecentEvents(row)].iter()).unwrap();
    }
    let mut loaded = |most| {
        let rows = database.load_recovered_state(most).recent;
        rows.iter().flat_map(RecentEventsRow::sessions_and_fingerprints).collect::<Vec<_>>()
    };
    assert_eq!(loaded(usize::MAX).len(), 11);
    assert_eq!(loaded(2), [(7, [98, u64::MAX]), (7, [99, u64::MAX])]);
}

fn cleanup_deletes_the_events_of_ended_sessions_even_after_a_restart(place: &impl TestStore) {
    let mut store = place.open(9);
    let rows = |id, count| {
        (1..=count).map(move |n| Edit::SaveEvent(event_row(id, n, b"{}"))).chain([Edit::SaveSession(session_row(id))])
    };
    let edits: Vec<_> = rows(1, 2500).chain(rows(2, 3)).chain(rows(u64::MAX, 3)).collect();
    store.write(edits.iter().chain(&[Edit::EndSession(1)])).unwrap();
    while store.run_cleanup_step().unwrap() {}
    assert_eq!([1, 2, u64::MAX].map(|id| stored_events(&mut store, id).len()), [0, 3, 3]);
    store.write([Edit::EndSession(u64::MAX)].iter()).unwrap();
    drop(store);
    let mut store = place.open(9);
    while store.run_cleanup_step().unwrap() {}
    assert_eq!([1, 2, u64::MAX].map(|id| stored_events(&mut store, id).len()), [0, 3, 0]);
}

fn names_and_ids_are_stored_byte_for_byte(place: &impl TestStore) {
    let text = "a\0b'; DROP TABLE event; -- \\x00 \u{1f980}";
    let stored = EventRow { event_id: text.to_owned(), replayable: true, ..event_row(7, 1, text.as_bytes()) };
    let subscribed = SubscriptionRow { source: text.to_owned(), ..subscription_row(7, 1) };
    let edits = [
        Edit::SaveSession(session_row(7)),
        Edit::SaveSubscription(subscribed.clone()),
        Edit::SaveEvent(stored.clone()),
    ];
    let mut store = place.open(9);
    store.write(edits.iter()).unwrap();
    assert_eq!(stored_events(&mut store, 7), [stored]);
    assert_eq!(store.load_sessions(0).subscriptions, [subscribed]);
    assert_eq!(
        run_query(&mut store, StoreQuery::SequenceOf { session: 7, event_id: text.to_owned() }),
        QueryResult::Sequence(Some(1))
    );
}

const SESSIONS: [u64; 2] = [1, u64::MAX];

/// Returns a commit whose edits often change the same few rows, in any order.
fn random_commit(random: &mut impl Rng) -> Vec<Edit> {
    let mut below = |bound: u64| random.random_range(0..bound);
    let mut edits = Vec::new();
    let mut trailing = Vec::new();
    for _ in 0..below(40) {
        let id = SESSIONS[below(2) as usize];
        let sequence = 1 + below(4);
        let number = 1 + below(2) as u32;
        let value = below(1000);
        let attempt = below(3) as u32;
        let tenant = [None, Some("t")][below(2) as usize];
        let letter = format!("dl_{}", below(6));
        let event_id = format!("e{}", below(2));
        let policy = PolicyRow {
            max_attempts: 3,
            backoff_ms: value,
            backoff_multiplier: 1.1,
            max_backoff_ms: 9,
            ack_timeout_ms: 8,
        };
        let payload = format!(r#"{{"attempts":{attempt},"sequence":{sequence}}}"#);

        edits.extend(match below(33) {
            0..=2 => Some(Edit::SaveSession(SessionRow {
                replayable_since: tenant.map(|_| value),
                heartbeat_ms: value,
                ..session_row(id)
            })),
            3 => Some(Edit::SaveSessionState(SessionStateRow {
                session: id,
                is_ready: attempt > 0,
                dormant_since_ms: tenant.map(|_| value),
            })),
            4 | 5 => Some(Edit::SaveSubscription(SubscriptionRow {
                last_sequence: sequence,
                ..subscription_row(id, number)
            })),
            6 => Some(Edit::Reach { session: id, subscription: number, sequence: value }),
            7..=9 => Some(Edit::SaveEvent(EventRow {
                replayable: attempt > 0,
                ..event_row(id, sequence, &b"x".repeat(3 * value as usize))
            })),
            10..=13 => Some(Edit::Track(PendingRow {
                subscription: number,
                attempts: attempt,
                policy: tenant.map(|_| policy),
                ..pending_row(id, sequence)
            })),
            14 => Some(Edit::Attempt { session: id, sequence, subscription: number, attempts: attempt, at_ms: value }),
            15 | 16 => Some(Edit::Reject(RejectionRow {
                session: id,
                sequence,
                subscription: number,
                attempt,
                at_ms: value,
                error: letter,
                retryable: tenant.is_some(),
            })),
            17 | 18 => Some(Edit::Settle { session: id, sequence, subscription: number }),
            19 => Some(Edit::DropEvents { session: id, sequences: sequence..sequence + 1 + below(2) }),
            20 => [Edit::DropSubscription { session: id, subscription: number }, Edit::EndSession(id)]
                .get(below(4) as usize)
                .cloned(),
            21 => Some(Edit::SaveEndedSession(EndedSessionRow {
                name: letter,
                is_closed: attempt > 0,
                ended_at_ms: 1_790_000_000_000 + value,
            })),
            22 | 23 => Some(Edit::SaveDeadLetter(DeadLetterRow {
                event_id,
                ..dead_letter_row(&letter, tenant, payload.as_bytes())
            })),
            24 => Some(Edit::DropDeadLetter(letter)),
            25 => Some(Edit::AcknowledgeDeadLetters {
                session: "s".into(),
                tenant: tenant.map(Arc::from),
                event_id,
                sequence: None,
            }),
            30 | 31 => Some(Edit::SaveNoSubscriberLetter {
                row: Box::new(DeadLetterRow {
                    session: format!("s{attempt}"),
                    subscription_id: String::new(),
                    event_id,
                    ..dead_letter_row(&format!("dl_{}", below(u64::MAX)), tenant, payload.as_bytes())
                }),
                may_exist: true,
                outcome: SharedLetterOutcome::default(),
            }),
            32 => Some(Edit::DropNoSubscriberLetter {
                session: format!("s{attempt}"),
                tenant: tenant.map(str::to_owned),
                key: event_id,
            }),
            kind => {
                trailing.push(match kind {
                    26 | 27 => Edit::SaveLease(LeaseRow {
                        session: id,
                        sequence,
                        subscription: number,
                        attempt,
                        worker: letter.into(),
                        task_hash: u32::MAX,
                        timeout_ms: value,
                    }),
                    28 => Edit::ReleaseLease(ReleaseRow {
                        session: id,
                        sequence,
                        subscription: number,
                        worker_failures: attempt as u8,
                    }),
                    _ => Edit::AcknowledgeDeadLetters {
                        session: "s".into(),
                        tenant: tenant.map(Arc::from),
                        event_id,
                        sequence: Some(sequence),
                    },
                });
                None
            }
        });
    }
    [edits, trailing].concat()
}

/// Describes everything in a store, one sorted line per row.
fn describe_all_rows(store: &mut impl LoadableBackend) -> Vec<String> {
    fn debug_lines<T: std::fmt::Debug>(rows: Vec<T>) -> Vec<String> {
        rows.iter().map(|row| format!("{row:?}")).collect()
    }
    let pending = debug_lines(store.load_pending());
    let state = store.load_recovered_state(usize::MAX);
    let queries = [dead_letters_query(None, 99, usize::MAX), StoreQuery::DeadLetterCount("t".to_owned())];

    let mut all = [
        pending,
        debug_lines(state.sessions),
        debug_lines(state.subscriptions),
        debug_lines(state.session_states),
        debug_lines(state.ended),
        debug_lines(state.rejections),
        debug_lines(state.leases),
        debug_lines(state.suspects),
        debug_lines(state.recent),
        debug_lines(state.history),
        debug_lines(state.arrivals),
        debug_lines(SESSIONS.iter().flat_map(|id| stored_events(store, *id)).collect()),
        debug_lines(queries.map(|query| run_query(store, query)).into()),
        vec![store.letter_limits().count().held.to_string()],
    ]
    .concat();
    all.sort();
    all
}

pub(super) fn seeded_rng(seed: u8) -> TestRng {
    TestRng::from_seed(RngAlgorithm::ChaCha, &[seed; 32])
}

#[test]
#[ignore = "needs PostgreSQL"]
fn postgres_batches_have_the_same_effect_as_single_edits_on_sqlite() {
    let file = ScratchDirectory::new();
    let database = ScratchStore::new();
    let mut sqlite = TestStore::open(&file, 99);
    let mut postgres = database.open(99);
    let mut random = seeded_rng(1);
    for commit in 0..150 {
        let mut edits = random_commit(&mut random);
        if commit % 2 == 0 {
            // Commits without dead letters take another path.
            edits.retain(|edit| !format!("{edit:?}").contains("DeadLetter"));
        }
        sqlite.write(edits.iter()).unwrap();
        postgres.write(edits.iter()).unwrap();
        assert_eq!(describe_all_rows(&mut postgres), describe_all_rows(&mut sqlite), "commit {commit}: {edits:?}");
        assert_eq!(postgres.letter_limits().count(), sqlite.letter_limits().count());
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn copying_from_sqlite_transfers_every_row_and_needs_an_empty_target() {
    for seed in 0..4 {
        let file = ScratchDirectory::new();
        let database = ScratchStore::new();
        let mut sqlite = TestStore::open(&file, 99);
        let mut random = seeded_rng(seed);
        for time in 0..8 {
            let mut edits = random_commit(&mut random);
            let mut recent = RecentEventsRow::new(time, 1000);
            recent.push_fingerprint(1, [time, u64::MAX]);
            edits.push(Edit::SaveRecentEvents(recent));
            sqlite.write(edits.iter()).unwrap();
        }
        sqlite.load_sessions(0);
        let expected = describe_all_rows(&mut sqlite);
        drop(sqlite);
        let source = OpenStore::existing(file.path()).unwrap();
        let copy = || OfflineStore::create(&database.location("default")).unwrap().copy_from_sqlite(&source);
        assert!(copy().unwrap().contains(&("recent_events", 8)));
        assert!(copy().unwrap_err().to_string().contains("not empty"));
        assert_eq!(describe_all_rows(&mut database.open(99)), expected);
        assert!(copy().unwrap_err().to_string().contains("a relay is active"));
    }
}
