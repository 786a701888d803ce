//! Tests of the SQLite store, and helpers for all store tests.

use std::borrow::Cow;
use std::fs;
use std::iter;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use crossbeam_channel::Receiver;
use rusqlite::Connection;
use rusqlite::types::Value;

use super::database::Database;
use super::postgres::PostgresEngine;
use super::*;

mod backends;
mod full_disk;
mod letter_limits;
mod speed;

/// The path of a temporary directory, which is deleted on drop.
pub(super) struct ScratchDirectory(PathBuf);

impl ScratchDirectory {
    pub(super) fn new() -> Self {
        Self(std::env::temp_dir().join(format!("aep-store-{}", uuid::Uuid::new_v4())))
    }

    pub(super) fn path(&self) -> &Path {
        &self.0
    }

    fn database_path(&self) -> PathBuf {
        self.0.join("delivery.db")
    }

    fn open(&self) -> (OpenStore, RecoveredState) {
        OpenStore::open(&self.0, 100, usize::MAX).unwrap()
    }

    /// Counts a table's rows through a separate connection.
    fn count_rows(&self, table: &str) -> i64 {
        let connection = Connection::open(self.database_path()).unwrap();
        connection.query_row(&format!("SELECT count(*) FROM {table}"), [], |row| row.get(0)).unwrap()
    }
}

impl Drop for ScratchDirectory {
    fn drop(&mut self) {
        let _gone = fs::remove_dir_all(&self.0);
    }
}

/// Runs `body` in a child process whose temporary directory is a private file system of 40 MiB.
pub(super) fn run_on_small_disk(body: fn()) {
    let mount_point = ScratchDirectory::new();
    std::fs::create_dir_all(mount_point.path()).unwrap();
    let script = r#"mount -t tmpfs -o size=40m tmpfs "$0" && TMPDIR=$0 exec "$@""#;
    crate::subprocess::run_in_child_process(
        &["unshare", "--mount", "sh", "-c", script, mount_point.path().to_str().unwrap()],
        body,
    );
}

/// A temporary schema in the database at `AEP_TEST_POSTGRES`.
pub(super) struct ScratchSchema {
    url: String,
    name: String,
}

impl ScratchSchema {
    pub(super) fn new() -> Self {
        static NUMBER: AtomicU32 = AtomicU32::new(0);
        let url = crate::require::env_variable("AEP_TEST_POSTGRES", "PostgreSQL");
        let schema =
            Self { url, name: format!("aep_{}_{}", std::process::id(), NUMBER.fetch_add(1, Ordering::Relaxed)) };
        schema.connect().execute(&format!("CREATE SCHEMA {}", schema.name)).unwrap();
        schema
    }

    pub(super) fn url(&self) -> String {
        format!("{}?options=-csearch_path%3D{}", self.url, self.name)
    }

    pub(super) fn connect(&self) -> PostgresEngine {
        PostgresEngine::new(&self.url(), "AEP_TEST_POSTGRES", Duration::from_secs(60)).unwrap()
    }
}

impl Drop for ScratchSchema {
    fn drop(&mut self) {
        self.connect().execute(&format!("DROP SCHEMA {} CASCADE", self.name)).unwrap();
    }
}

/// A running store thread and its responses.
struct RunningStore {
    handle: StoreHandle,
    answers: Receiver<(CoreId, StoreResponse)>,
    thread: JoinHandle<()>,
}

const CORE: CoreId = CoreId(0);

impl RunningStore {
    fn start(store: OpenStore) -> Self {
        let (sender, answers) = unbounded();
        let answer = move |core, answer| sender.send((core, answer)).unwrap();
        let handle = store.handle();
        let thread = store.start("127.0.0.1:8787", Arc::default(), answer).unwrap();
        Self { handle, answers, thread }
    }

    fn with_backend(backend: impl StoreBackend + Send + 'static) -> Self {
        let (requests, queue) = unbounded();
        let (sender, answers) = unbounded();
        let handle = StoreHandle::new(requests);
        let answer = move |core, answer| sender.send((core, answer)).unwrap();
        let worker = StoreWorker::new(backend, queue, handle.health(), Arc::default(), answer);
        Self { handle, answers, thread: std::thread::spawn(move || worker.run()) }
    }

    /// Commits and waits for the answer.
    fn commit(&self, ticket: u64, posted: Vec<Edit>, kept: Vec<Edit>) -> StoreResponse {
        self.handle.commit(CORE, ticket, posted, kept, Vec::new());
        self.answers.recv().unwrap().1
    }

    fn query(&self, query: StoreQuery) -> QueryResult {
        self.handle.send_query(CORE, 9, query);
        match self.answers.recv().unwrap().1 {
            StoreResponse::Answered { token: 9, found: Some(found) } => found,
            other => panic!("{other:?}"),
        }
    }

    fn stop(self) {
        drop(self.handle);
        self.thread.join().unwrap();
    }
}

fn committed_response(ticket: u64) -> StoreResponse {
    StoreResponse::Committed { ticket }
}

pub(super) fn session_row(incarnation: u64) -> SessionRow {
    SessionRow {
        incarnation,
        name: format!("s-{incarnation}"),
        tenant: None,
        heartbeat_ms: 15_000,
        sequence_reserved: 1000,
        replayable_since: None,
        created_at_ms: 1_790_000_000_000,
    }
}

pub(super) fn subscription_row(session: u64, number: u32) -> SubscriptionRow {
    SubscriptionRow {
        session,
        number,
        id: format!("sub-{number}"),
        source: "agent:a".to_owned(),
        filter: r#"{"types":["task.*"]}"#.to_owned(),
        mode: Cow::Borrowed("at_least_once"),
        created_at_ms: 1_790_000_000_000,
        last_sequence: 0,
    }
}

pub(super) fn event_row(session: u64, sequence: u64, posted: &[u8]) -> EventRow {
    EventRow {
        session,
        sequence,
        event_id: format!("0199-8f2b-7c11-9000-{sequence:016x}"),
        mode: Cow::Borrowed("at_least_once"),
        arrived_at_ms: 1_790_000_000_000,
        expires_at_ms: None,
        replayable: false,
        posted: posted.into(),
    }
}

pub(super) fn pending_row(session: u64, sequence: u64) -> PendingRow {
    PendingRow {
        session,
        sequence,
        subscription: 1,
        event_id: format!("0199-8f2b-7c11-9000-{sequence:016x}"),
        previous_sequence: sequence - 1,
        attempts: 1,
        last_attempt_at_ms: Some(1_790_000_000_000),
        expires_at_ms: None,
        policy: None,
    }
}

pub(super) fn dead_letter_row(id: &str, tenant: Option<&str>, payload: &[u8]) -> DeadLetterRow {
    DeadLetterRow {
        id: id.to_owned(),
        session: "s".to_owned(),
        tenant: tenant.map(str::to_owned),
        incarnation: u64::MAX,
        subscription_id: "sub-1".to_owned(),
        event_id: "e".to_owned(),
        created_at_ms: 1,
        payload: payload.into(),
    }
}

pub(super) fn settle_delivery_edit(session: u64, sequence: u64) -> Edit {
    Edit::Settle { session, sequence, subscription: 1 }
}

/// Returns a query for the dead letters of all tenants.
fn dead_letters_query(after: Option<&str>, limit: usize, bytes_max: usize) -> StoreQuery {
    StoreQuery::DeadLetters { tenant: None, after: after.map(str::to_owned), limit, bytes_max }
}

fn dead_letter_ids(found: QueryResult) -> (Vec<String>, bool) {
    match found {
        QueryResult::DeadLetters { rows, more } => (rows.into_iter().map(|row| row.id).collect(), more),
        other => panic!("{other:?}"),
    }
}

fn all_pending_deliveries(store: &OpenStore) -> Vec<PendingRow> {
    let mut all = Vec::new();
    store.each_pending(|row| all.push(row)).unwrap();
    all
}

#[test]
fn a_confirmed_commit_survives_a_crash() {
    let scratch = ScratchDirectory::new();
    let other = ScratchDirectory::new();
    fs::create_dir(other.path()).unwrap();
    let running = RunningStore::start(scratch.open().0);
    assert_eq!(
        running.commit(1, vec![Edit::SaveSession(session_row(7)), Edit::Track(pending_row(7, 1))], Vec::new()),
        committed_response(1)
    );
    for file in ["delivery.db", "delivery.db-wal"] {
        fs::copy(scratch.path().join(file), other.path().join(file)).unwrap();
    }
    assert_eq!(all_pending_deliveries(&other.open().0), [pending_row(7, 1)]);
    running.stop();
}

#[test]
fn commits_queued_during_a_transaction_get_one_response_per_core() {
    let scratch = ScratchDirectory::new();
    let (sender, answers) = unbounded();
    let (go_on, wait) = unbounded();
    let answer = move |core, answer| {
        sender.send((core, answer)).unwrap();
        wait.recv().unwrap();
    };

    let store = scratch.open().0;
    let handle = store.handle();
    let thread = store.start("", Arc::default(), answer).unwrap();
    let commit = |core, ticket| {
        handle.commit(core, ticket, vec![Edit::SaveSession(session_row(ticket))], Vec::new(), Vec::new())
    };

    commit(CoreId(0), 1);
    assert_eq!(answers.recv().unwrap(), (CoreId(0), committed_response(1)));
    commit(CoreId(1), 2);
    commit(CoreId(0), 3);
    commit(CoreId(1), 4);

    (0..3).for_each(|_| go_on.send(()).unwrap());
    drop(handle);
    thread.join().unwrap();

    assert_eq!(
        answers.iter().collect::<Vec<_>>(),
        [(CoreId(0), committed_response(3)), (CoreId(1), committed_response(4))]
    );
    assert_eq!(scratch.count_rows("session"), 4);
}

#[test]
fn full_database_rejects_events_retries_required_edits_and_recovers_after_acks() {
    let scratch = ScratchDirectory::new();
    let directory = DataDirectory::create_and_lock(scratch.path(), LOCK).unwrap();
    let connection = schema::open(&directory.database_path()).unwrap();
    connection.query_row("PRAGMA max_page_count = 1000", [], |_| Ok(())).unwrap();
    let database = Database::new(connection, 10).unwrap();
    let running = RunningStore::start(OpenStore::new(SqliteBackend::new(database, directory)));
    let posted = [b'x'; 100_000];
    let save = |sequence| vec![Edit::SaveEvent(event_row(7, sequence, &posted)), Edit::Track(pending_row(7, sequence))];
    assert_eq!(running.commit(0, vec![Edit::SaveSession(session_row(7))], Vec::new()), committed_response(0));
    assert!(running.handle.can_accept_events());

    let stored =
        (1..).take_while(|n| running.commit(*n, save(*n), Vec::new()) == committed_response(*n)).count() as u64;
    assert!((30..=40).contains(&stored), "{stored}");
    assert!(!running.handle.can_accept_events());
    // When the commit fails, its kept edits are retried and its posted edits are dropped.
    let letter = Edit::SaveDeadLetter(dead_letter_row("d", None, &[b'y'; 200_000]));
    let with_it = vec![Edit::SaveSession(session_row(8))];
    let attempt = Edit::Attempt { session: 7, sequence: 1, subscription: 1, attempts: 9, at_ms: 5 };
    running.commit(1000, with_it, vec![letter, attempt, settle_delivery_edit(7, 2)]);
    assert_eq!(running.commit(1001, save(1001), Vec::new()), StoreResponse::Failed { ticket: 1001 });
    // Acks are still committed, and free space.
    for sequence in 3..=stored {
        let ack =
            vec![settle_delivery_edit(7, sequence), Edit::DropEvents { session: 7, sequences: sequence..sequence + 1 }];
        assert_eq!(running.commit(2000 + sequence, ack, Vec::new()), committed_response(2000 + sequence));
    }
    while !running.handle.can_accept_events() {
        std::thread::yield_now();
    }
    assert_eq!(running.handle.dead_letters(), 1);
    assert_eq!(running.commit(3000, save(3000), Vec::new()), committed_response(3000));
    running.stop();
    let (store, _) = scratch.open();
    assert_eq!(all_pending_deliveries(&store), [pending_row(7, 1), pending_row(7, 3000)]);
    assert_eq!(
        scratch.count_rows("event"),
        3,
        "an event whose delivery the relay settled should stay until it is dropped"
    );
}

#[test]
fn a_failed_commit_drops_edits_from_posts_and_retries_required_edits() {
    let scratch = ScratchDirectory::new();
    let running = RunningStore::start(scratch.open().0);
    let operator = Connection::open(scratch.database_path()).unwrap();
    let refuse = "CREATE TRIGGER refuse BEFORE INSERT ON event BEGIN SELECT RAISE(ABORT, 'no'); END";
    operator.execute_batch(refuse).unwrap();
    let posted = vec![Edit::SaveSession(session_row(7)), Edit::SaveEvent(event_row(7, 1, b"{}"))];
    let letter = |id| Edit::SaveDeadLetter(dead_letter_row(id, None, b"{}"));
    assert_eq!(running.commit(1, posted.clone(), vec![letter("a")]), StoreResponse::Failed { ticket: 1 });
    assert_eq!(scratch.count_rows("session"), 0);
    operator.execute_batch("DROP TRIGGER refuse").unwrap();
    while !running.handle.can_accept_events() {
        std::thread::yield_now();
    }
    assert_eq!(dead_letter_ids(running.query(dead_letters_query(None, 9, 99))), (vec!["a".to_owned()], false));
    assert_eq!(running.commit(2, posted, Vec::new()), committed_response(2));
    assert_eq!((scratch.count_rows("session"), scratch.count_rows("event")), (1, 1));
    running.stop();
}

#[test]
fn cleanup_deletes_an_ended_session_and_shrinks_the_file() {
    let scratch = ScratchDirectory::new();
    fs::create_dir(scratch.path()).unwrap();
    let mut database = Database::new(schema::open(&scratch.database_path()).unwrap(), 2).unwrap();

    let of = |session: u64, events: u64| {
        let rows = (1..=events).flat_map(move |n| {
            [
                Edit::SaveEvent(event_row(session, n, &[b'x'; 8000][..if n == 1 { 2000 } else { 8000 }])),
                Edit::Track(pending_row(session, n)),
            ]
        });
        [Edit::SaveSession(self::session_row(session)), Edit::SaveSubscription(subscription_row(session, 1))]
            .into_iter()
            .chain(rows)
    };

    let edits: Vec<_> = of(1, 10).chain(of(u64::MAX, 2500)).chain(of(3, 10)).collect();
    database.apply_edits(edits.iter()).unwrap();
    while database.run_cleanup_step(|| None).unwrap() {}
    assert_eq!(scratch.count_rows("event"), 2520);

    database.apply_edits([Edit::EndSession(u64::MAX)].iter()).unwrap();
    let slices =
        iter::repeat_with(|| database.run_cleanup_step(|| None).unwrap()).take_while(|has_more| *has_more).count();
    assert!((3..50).contains(&slices), "{slices}");
    for (table, rows) in [("session", 2), ("subscription", 2), ("pending", 20), ("event", 20), ("event_tail", 2)] {
        assert_eq!(scratch.count_rows(table), rows, "{table}");
    }

    drop(database);
    let bytes = fs::metadata(scratch.database_path()).unwrap().len();
    assert!(bytes < 18 << 20, "{bytes}");
}

#[test]
fn edits_are_idempotent() {
    let scratch = ScratchDirectory::new();
    fs::create_dir(scratch.path()).unwrap();
    let mut database = Database::new(schema::open(&scratch.database_path()).unwrap(), 10).unwrap();

    let everything = |scratch: &ScratchDirectory| {
        let connection = Connection::open(scratch.database_path()).unwrap();
        let all = |table| {
            let mut statement = connection.prepare(&format!("SELECT * FROM {table}")).unwrap();
            let columns = statement.column_count();
            let row = |row: &rusqlite::Row<'_>| (0..columns).map(|n| row.get::<_, Value>(n)).collect();
            statement.query_map([], row).unwrap().collect::<rusqlite::Result<Vec<Vec<_>>>>().unwrap()
        };
        ["session", "subscription", "event", "pending", "dead_letter"].map(all)
    };

    let edits = [
        Edit::SaveSession(session_row(1)),
        Edit::SaveSession(session_row(2)),
        Edit::SaveSubscription(subscription_row(1, 1)),
        Edit::SaveSubscription(subscription_row(1, 2)),
        Edit::SaveEvent(event_row(1, 1, b"{}")),
        Edit::SaveEvent(event_row(1, 2, b"{}")),
        Edit::Track(pending_row(1, 1)),
        Edit::Track(pending_row(1, 2)),
        Edit::Attempt { session: 1, sequence: 1, subscription: 1, attempts: 2, at_ms: 5 },
        Edit::Reach { session: 1, subscription: 1, sequence: 2 },
        Edit::SaveDeadLetter(dead_letter_row("a", None, b"{}")),
        Edit::SaveDeadLetter(dead_letter_row("b", Some("t"), b"{}")),
    ];
    let ends = [
        settle_delivery_edit(1, 2),
        Edit::DropEvents { session: 1, sequences: 0..3 },
        Edit::DropSubscription { session: 1, subscription: 2 },
        Edit::DropDeadLetter("a".to_owned()),
        Edit::EndSession(2),
    ];

    for (edits, rows) in [(&edits[..], [2, 2, 2, 2, 2]), (&ends[..], [1, 1, 1, 1, 1])] {
        database.apply_edits(edits.iter()).unwrap();
        let once = everything(&scratch);
        assert_eq!(once.each_ref().map(Vec::len), rows);
        database.apply_edits(edits.iter()).unwrap();
        assert_eq!(everything(&scratch), once);
        assert_eq!(database.letter_limits().count().held, rows[4] as u64);
    }
}

/// Returns the error from opening the store, and asserts that the file is unchanged.
fn expect_open_error(scratch: &ScratchDirectory) -> String {
    let before = fs::read(scratch.database_path()).unwrap();
    let error = OpenStore::open(scratch.path(), 100, usize::MAX).unwrap_err();
    assert!(fs::read(scratch.database_path()).unwrap() == before, "the file was changed");
    error.to_string().replace(scratch.path().to_str().unwrap(), "DIR")
}

#[test]
fn a_damaged_file_is_refused_and_left_unchanged() {
    let scratch = ScratchDirectory::new();
    let running = RunningStore::start(scratch.open().0);
    let edits = (1..1000).map(|n| Edit::SaveEvent(event_row(7, n, b"{}"))).collect();
    running.commit(1, edits, Vec::new());
    running.stop();
    let sound = fs::read(scratch.database_path()).unwrap();

    let mut bytes = sound.clone();
    let middle = bytes.len() / 2;
    bytes[middle..middle + 4096].fill(0xa5);
    fs::write(scratch.database_path(), &bytes).unwrap();
    let message = expect_open_error(&scratch);
    assert!(message.starts_with("DIR/delivery.db is damaged and was left as it is: "), "{message}");
    assert!(!message.contains('\n'), "{message}");

    fs::write(scratch.database_path(), &sound[..sound.len() / 2]).unwrap();
    assert!(expect_open_error(&scratch).contains("is damaged"));
    fs::write(scratch.database_path(), "no database, but long enough for a header".repeat(9)).unwrap();
    assert!(expect_open_error(&scratch).contains("is damaged"));
    fs::write(scratch.database_path(), &sound).unwrap();
    scratch.open();
}

#[test]
fn an_older_schema_is_migrated_and_a_newer_one_refused() {
    let scratch = ScratchDirectory::new();
    fs::create_dir(scratch.path()).unwrap();
    let connection = Connection::open(scratch.database_path()).unwrap();
    connection.execute_batch("PRAGMA journal_mode = WAL; CREATE TABLE t (a); DROP TABLE t;").unwrap();
    drop(connection);
    scratch.open();
    assert_eq!(scratch.count_rows("session"), 0);
    let connection = Connection::open(scratch.database_path()).unwrap();
    connection.pragma_update(None, "user_version", 99).unwrap();
    drop(connection);
    assert_eq!(
        expect_open_error(&scratch),
        "DIR/delivery.db was written by a newer version (schema 99, this version supports up to 3); upgrade aep-relay"
    );
}

#[test]
fn a_locked_directory_is_refused_with_the_address_of_its_holder() {
    let scratch = ScratchDirectory::new();
    let (store, _) = scratch.open();
    let refused =
        |scratch: &ScratchDirectory| OpenStore::open(scratch.path(), 100, usize::MAX).unwrap_err().to_string();
    assert!(refused(&scratch).contains("is in use by another process that is starting"));
    let running = RunningStore::start(store);
    assert!(refused(&scratch).contains("is in use by the process that serves on 127.0.0.1:8787"));
    assert_eq!(fs::read_to_string(scratch.path().join("lock")).unwrap(), "127.0.0.1:8787\n");
    running.stop();
    scratch.open();
}

#[test]
fn opening_fails_if_the_directory_cannot_be_created() {
    let scratch = ScratchDirectory::new();
    fs::write(scratch.path(), "a file").unwrap();
    let error = OpenStore::open(&scratch.path().join("data"), 100, usize::MAX).unwrap_err();
    assert!(error.to_string().starts_with("cannot use "), "{error}");
    fs::remove_file(scratch.path()).unwrap();
}

#[test]
fn the_reported_queue_limit_is_the_size_at_which_events_are_refused() {
    let limits = crate::limits::Limits { sessions: true, ..Default::default() };
    let metrics = crate::ops::metrics::Metrics::new(1).with_limits(&limits);
    let reported = metrics.limit_usage().find(|level| level.what == "store-bytes").unwrap();
    assert_eq!(reported.max, QUEUE_BYTES_MAX as u64);
}

#[test]
fn evicting_dead_letters_logs_one_warning_that_names_the_session() {
    let scratch = ScratchDirectory::new();
    let directory = DataDirectory::create_and_lock(scratch.path(), LOCK).unwrap();
    let backend = SqliteBackend::open(directory, 1).unwrap();
    let (requests, queue) = unbounded();
    let handle = StoreHandle::new(requests);

    let letter = |ticket: u64| vec![Edit::SaveDeadLetter(dead_letter_row(&ticket.to_string(), None, b"{}"))];
    handle.commit(CORE, 1, letter(1), letter(0), Vec::new());
    let health = handle.health();

    // Each answer sends the next commit, and the last one drops the handle, which ends the worker.
    let mut handle = Some(handle);
    let mut tickets = 2..5;
    let answer = move |_, _| match tickets.next() {
        Some(ticket) => handle.as_ref().unwrap().commit(CORE, ticket, letter(ticket), Vec::new(), Vec::new()),
        None => handle = None,
    };

    let log = scratch.path().join("log");
    let metrics = Arc::<CoreMetrics>::default();
    let subscriber = tracing_subscriber::fmt().with_writer(Arc::new(fs::File::create(&log).unwrap())).finish();
    let worker = StoreWorker::new(backend, queue, health, Arc::clone(&metrics), answer);
    tracing::subscriber::with_default(subscriber, || worker.run());

    let log = fs::read_to_string(log).unwrap();
    assert_eq!((log.lines().count(), metrics.dead_letters_pushed_out.value()), (1, 4), "{log}");
    assert!(log.contains("the dead letter queue is full at 1 entries") && log.contains(r#"from session "s""#), "{log}");
}

#[test]
fn cleanup_ends_if_the_file_cannot_shrink() {
    let scratch = ScratchDirectory::new();
    drop(scratch.open());
    let connection = Connection::open(scratch.database_path()).unwrap();
    connection.execute_batch("PRAGMA auto_vacuum = NONE; VACUUM").unwrap();
    connection.execute_batch("CREATE TABLE filler AS SELECT zeroblob(20000000); DROP TABLE filler").unwrap();

    let mut database = Database::new(connection, 10).unwrap();
    for free_disk_bytes in [None, Some(0)] {
        assert!(!database.run_cleanup_step(|| free_disk_bytes).unwrap(), "{free_disk_bytes:?}");
    }
}
