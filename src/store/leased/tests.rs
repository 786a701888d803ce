//! Tests of the lease and of commits under it. `store/tests/backends.rs` tests the rows.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::unbounded;

pub(in crate::store) use super::backend::PostgresBackend;
use super::{LeaseGrant, StoreLease, StoreLocation};
use crate::base::lease_term::LeaseTerm;
use crate::base::time::Deadline;
use crate::engine::service::CoreId;
use crate::store::backend::StoreBackend;
use crate::store::handle::StoreHandle;
use crate::store::query::{QueryResult, StoreQuery, StoreResponse};
use crate::store::rows::Edit;
use crate::store::tests::{ScratchSchema, event_row, session_row};
use crate::store::worker::StoreWorker;

/// Long enough that a lease never expires by itself.
const LEASE_TIME: Duration = Duration::from_secs(300);

pub(in crate::store) struct ScratchStore(ScratchSchema);

impl ScratchStore {
    pub(in crate::store) fn new() -> Self {
        Self(ScratchSchema::new())
    }

    pub(in crate::store) fn location(&self, name: &str) -> StoreLocation {
        // The store must not depend on the server's defaults.
        let defaults = "%20-cdefault_transaction_isolation%3Dserializable%20-csynchronous_commit%3Doff";
        StoreLocation { url: self.0.url() + defaults, variable: "AEP_TEST_POSTGRES", name: name.to_owned() }
    }

    /// Opens the default store as a new process does once the lease has expired.
    pub(in crate::store) fn take_over(&self, dead_letters_max: u64) -> PostgresBackend {
        let mut lease = self.prepared_lease("default", false);
        self.expire_lease();
        open_backend(&lease.acquire("new").unwrap().unwrap(), dead_letters_max)
    }

    fn prepared_lease(&self, name: &str, routes_devices: bool) -> StoreLease {
        let mut lease = StoreLease::new(self.location(name), LEASE_TIME, routes_devices).unwrap();
        lease.check_and_create_tables().unwrap();
        lease
    }

    fn execute_sql(&self, statements: &str) {
        self.0.connect().execute(statements).unwrap();
    }

    fn expire_lease(&self) {
        self.execute_sql("UPDATE delivery_store SET expires_at = now()");
    }
}

fn open_backend(grant: &LeaseGrant, dead_letters_max: u64) -> PostgresBackend {
    PostgresBackend::open(grant, Arc::new(LeaseTerm::new(1, Deadline(u64::MAX))), dead_letters_max).unwrap()
}

fn save_session(store: &mut PostgresBackend, incarnation: u64) -> Result<(), String> {
    store.write([Edit::SaveSession(session_row(incarnation))].iter()).map_err(|error| error.to_string())
}

fn stored_session_incarnations(store: &mut PostgresBackend) -> Vec<u64> {
    store.recover(0, 0).unwrap().sessions.iter().map(|row| row.incarnation).collect()
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_lease_has_one_holder_until_it_is_released_or_expires() {
    let store = ScratchStore::new();
    let mut first = store.prepared_lease("default", false);
    let mut second = store.prepared_lease("default", false);
    let grant = first.acquire("a").unwrap().unwrap();
    assert!(second.acquire("b").unwrap().is_none() && first.renew(&grant, true).unwrap());
    let (state, is_available) = second.read_state().unwrap();
    assert_eq!((state.term, state.address.as_deref(), is_available), (1, Some("a"), false));
    assert!(state.remaining > LEASE_TIME / 2 && state.remaining <= LEASE_TIME);

    first.release(&grant).unwrap();
    assert!(!first.renew(&grant, true).unwrap(), "a late renewal must not undo the release");
    let taken = second.acquire("b").unwrap().unwrap();
    first.release(&grant).unwrap();
    assert!(first.acquire("a").unwrap().is_none(), "a late release must not end the next term");

    store.expire_lease();
    assert_eq!(first.acquire("a").unwrap().unwrap().term_number(), 3);
    assert!(!second.renew(&taken, true).unwrap());
    assert!(first.acquire("a").unwrap().is_some(), "a process need not wait for its own lease");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_lease_holder_is_shown_as_loading_until_it_reports_the_store_as_loaded() {
    let store = ScratchStore::new();
    let mut holder = store.prepared_lease("default", false);
    let mut standby = store.prepared_lease("default", false);
    let mut is_loading = || {
        let (state, is_available) = standby.read_state().unwrap();
        assert_eq!((state.address.as_deref(), is_available), (Some("a"), false));
        state.is_loading
    };
    let grant = holder.acquire("a").unwrap().unwrap();
    assert!(holder.renew(&grant, false).unwrap() && is_loading());
    holder.announce_store_loaded(&grant).unwrap();
    assert!(!is_loading());
    let grant = holder.acquire("a").unwrap().unwrap();
    assert!(is_loading() && holder.renew(&grant, true).unwrap() && !is_loading());
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_standby_with_a_short_lease_reconnects_although_logging_in_is_slow() {
    let store = ScratchStore::new();
    let mut location = store.location("default");
    let name = uuid::Uuid::new_v4().simple();
    location.url += &format!("%20-cpost_auth_delay%3D1&application_name={name}");
    let mut lease = StoreLease::new(location, Duration::from_secs(1), false).unwrap();
    lease.check_and_create_tables().unwrap();
    store.execute_sql(&format!(
        "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE application_name = '{name}'"
    ));
    assert!(lease.read_state().unwrap().1);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn the_privilege_check_covers_every_table() {
    let store = ScratchStore::new();
    drop(store.prepared_lease("default", false));
    let query = "SELECT tablename::text FROM pg_tables WHERE schemaname = current_schema()";
    let tables: BTreeSet<String> = store.0.connect().query(query, &[]).unwrap().iter().map(|row| row.get(0)).collect();
    assert_eq!(tables, super::schema::TABLES.iter().map(|(name, _)| (*name).to_owned()).collect());
}

#[test]
#[ignore = "needs PostgreSQL"]
fn relays_that_start_together_create_the_tables_once_and_one_gets_the_lease() {
    let store = ScratchStore::new();
    let holders = std::thread::scope(|scope| {
        let relays =
            [(); 6].map(|()| scope.spawn(|| store.prepared_lease("default", false).acquire("a").unwrap().is_some()));
        relays.into_iter().map(|relay| usize::from(relay.join().unwrap())).sum::<usize>()
    });
    assert_eq!(holders, 1);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn an_earlier_holder_cannot_commit_after_a_takeover() {
    let store = ScratchStore::new();
    let mut paused = store.take_over(9);
    save_session(&mut paused, 1).unwrap();
    let mut active = store.take_over(9);
    assert!(save_session(&mut paused, 2).is_err() && paused.has_lost_lease());
    save_session(&mut active, 3).unwrap();
    assert_eq!(stored_session_incarnations(&mut active), [1, 3]);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_commit_fails_once_the_lease_has_expired() {
    let store = ScratchStore::new();
    let mut backend = store.take_over(9);
    store.expire_lease();
    assert!(save_session(&mut backend, 1).is_err() && backend.has_lost_lease());
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_takeover_ends_the_open_transaction_of_a_paused_relay() {
    let store = ScratchStore::new();
    drop(store.take_over(9));
    let mut paused = store.0.connect();
    paused.set_timeout(LEASE_TIME);
    paused.begin_transaction("UPDATE delivery_commit SET number = number + 1").unwrap();
    save_session(&mut store.take_over(9), 1).unwrap();
    assert!(paused.commit_transaction(&[]).is_err());
}

#[test]
#[ignore = "needs PostgreSQL"]
fn lease_term_ends_when_the_database_has_lost_commits() {
    let store = ScratchStore::new();
    let mut backend = store.take_over(9);
    save_session(&mut backend, 1).unwrap();
    store.execute_sql("UPDATE delivery_commit SET number = previous; DELETE FROM delivery_session");
    assert!(save_session(&mut backend, 2).is_err() && backend.has_lost_lease());
}

#[test]
#[ignore = "needs PostgreSQL"]
fn rejected_commit_writes_nothing_and_keeps_the_lease() {
    let store = ScratchStore::new();
    let mut backend = store.take_over(9);
    store.execute_sql("ALTER TABLE delivery_session ADD CHECK (incarnation <> 2)");
    let edits = [
        Edit::SaveSession(session_row(1)),
        Edit::EndSession(1),
        Edit::SaveSession(session_row(1)),
        Edit::SaveSession(session_row(2)),
    ];
    assert!(backend.write(edits.iter()).is_err() && !backend.has_lost_lease());
    save_session(&mut backend, 3).unwrap();
    assert_eq!(stored_session_incarnations(&mut backend), [3]);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_lease_holder_that_cannot_reconnect_ends_its_lease_term() {
    let store = ScratchStore::new();
    let role = format!("aep_{}", uuid::Uuid::new_v4().simple());
    store.execute_sql(&format!("CREATE ROLE {role} LOGIN SUPERUSER PASSWORD '{role}'"));
    let mut grant = store.prepared_lease("default", false).acquire("a").unwrap().unwrap();
    grant.location.url += &format!("&user={role}&password={role}");
    grant.lease_time = Duration::from_millis(300);
    let mut backend = open_backend(&grant, 9);
    save_session(&mut backend, 1).unwrap();
    store.execute_sql(&format!("ALTER ROLE {role} NOLOGIN"));
    store.execute_sql(&format!("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = '{role}'"));
    // The server process may commit once more before it handles the signal.
    assert!((2..1000).any(|incarnation| save_session(&mut backend, incarnation).is_err()) && backend.has_lost_lease());
    store.execute_sql(&format!("DROP ROLE {role}"));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn an_ack_is_not_confirmed_ahead_of_a_failed_earlier_change() {
    let store = ScratchStore::new();
    let (requests, queue) = unbounded();
    let (sender, answers) = unbounded();
    let handle = StoreHandle::new(requests);
    let answer = move |_, answer| sender.send(answer).unwrap();
    let worker = StoreWorker::new(store.take_over(9), queue, handle.health(), Arc::default(), answer);
    let thread = std::thread::spawn(move || worker.run());
    store.execute_sql("ALTER TABLE delivery_session ADD CONSTRAINT refuse CHECK (incarnation <> 1)");
    handle.commit(CoreId(0), 1, Vec::new(), vec![Edit::SaveSession(session_row(1))], Vec::new());
    assert_eq!(answers.recv().unwrap(), StoreResponse::Failed { ticket: 1 });
    handle.commit(CoreId(0), 2, Vec::new(), Vec::new(), Vec::new());
    assert_eq!(answers.recv().unwrap(), StoreResponse::Failed { ticket: 2 });
    store.execute_sql("ALTER TABLE delivery_session DROP CONSTRAINT refuse");
    handle.commit(CoreId(0), 3, Vec::new(), Vec::new(), Vec::new());
    assert_eq!(answers.recv().unwrap(), StoreResponse::Committed { ticket: 3 });
    assert_eq!(stored_session_incarnations(&mut store.take_over(9)), [1]);
    drop(handle);
    thread.join().unwrap();
}

#[test]
#[ignore = "needs PostgreSQL"]
fn stores_with_different_names_have_their_own_leases_and_rows() {
    let store = ScratchStore::new();
    let mut backends =
        ["a", "b"].map(|name| open_backend(&store.prepared_lease(name, false).acquire(name).unwrap().unwrap(), 9));
    backends.iter_mut().for_each(|backend| save_session(backend, 1).unwrap());
    backends[0].write([Edit::EndSession(1)].iter()).unwrap();
    assert_eq!(backends.each_mut().map(stored_session_incarnations), [vec![], vec![1]]);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn only_one_store_at_a_time_routes_devices() {
    let store = ScratchStore::new();
    let mut first = store.prepared_lease("a", true);
    let mut second = store.prepared_lease("b", true);
    let grant = first.acquire("a").unwrap().unwrap();
    assert!(second.acquire("b").is_err_and(|error| error.to_string().contains(r#"store "a" already routes"#)));
    store.expire_lease();
    assert!(second.acquire("b").unwrap().is_some());
    assert!(!first.renew(&grant, true).unwrap() && first.acquire("a").is_err());
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_newer_schema_is_refused() {
    let store = ScratchStore::new();
    drop(store.prepared_lease("default", false));
    store.execute_sql("INSERT INTO delivery_schema VALUES (99)");
    let refused =
        StoreLease::new(store.location("default"), LEASE_TIME, false).unwrap().check_and_create_tables().unwrap_err();
    assert_eq!(
        refused.to_string(),
        "the database has schema 99, but this version supports only up to 1; upgrade aep-relay"
    );
}

#[test]
#[ignore = "needs PostgreSQL"]
fn queries_that_share_a_round_trip_get_their_own_results() {
    let store = ScratchStore::new();
    let queries = [
        StoreQuery::DeadLetterCount("tenant".to_owned()),
        StoreQuery::Events { session: 1, sequences: 0..9, bytes_max: 1000, only_if_small: false },
        StoreQuery::SequenceOf { session: 1, event_id: "event".to_owned() },
    ];

    let found = store.take_over(9).run_queries(&queries.each_ref()).unwrap();
    assert!(matches!(found[..], [QueryResult::Count(0), QueryResult::Events { .. }, QueryResult::Sequence(None)]));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn the_database_sends_only_the_size_of_an_event_that_is_too_large_for_its_query() {
    let store = ScratchStore::new();
    let mut backend = store.take_over(9);
    let event = event_row(1, 5, b"0123456789");
    backend.write([Edit::SaveEvent(event.clone())].iter()).unwrap();

    let query = |bytes_max| StoreQuery::Events { session: 1, sequences: 0..9, bytes_max, only_if_small: true };
    let found = backend.run_queries(&[&query(9), &query(10)]).unwrap();
    assert_eq!(found, [QueryResult::Count(10), QueryResult::Events { rows: vec![event], more: false }]);
}
