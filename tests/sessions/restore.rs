//! Cursors after an older database is put back: the client is told of the loss, and receives every new event.

use std::fs;
use std::process::Command;

use serde_json::{Value, json};

use crate::client::{Server, Stream, Told, ack, event, task};
use crate::support::postgres::{Postgres, find, psql, url};
use crate::support::{Options, wait_until};

const MODES: [&str; 2] = ["at_least_once", "replayable"];

/// Returns the manual's statement that starts with `start`.
fn statement(page: &str, start: &str) -> String {
    let text = fs::read_to_string(format!("{}/docs/{page}", env!("CARGO_MANIFEST_DIR"))).unwrap();
    let rest = &text[text.find(start).unwrap_or_else(|| panic!("{page} lacks {start}"))..];
    rest[..rest.find(';').unwrap()].to_owned()
}

/// Opens one session for each mode, named after it.
fn subscribe(server: &Server) {
    for mode in MODES {
        let filter = json!({"types": ["task.*"], "delivery_mode": mode});
        server.subscribe(mode, &mut Stream::first(server, mode), filter);
    }
}

/// Delivers and acknowledges tasks. Returns each session's last task, and a `session.ready` whose id has its cursor.
fn work(server: &Server) -> [(Value, Value); 2] {
    let streams = MODES.map(|mode| (mode, Stream::join(server, mode)));
    let tasks = [task(), task(), task()];
    server.submit(&tasks);
    streams.map(|(mode, mut stream)| {
        let [.., last] = [(); 3].map(|()| stream.skip_to("task.submitted"));
        server.accept(mode, &tasks.each_ref().map(ack));
        (last, Stream::open(server, mode).skip_to("session.ready"))
    })
}

/// Submits more tasks than were lost, and resumes each session in every way from the lost position.
fn expect_notices(server: &Server, lost: &[(Value, Value); 2]) {
    let new: Vec<_> = (0..20).map(|_| task()).collect();
    server.submit(&new);
    for (mode, (last, ready)) in MODES.into_iter().zip(lost) {
        for id in [&last["id"], &ready["id"]] {
            let mut stream = Stream::resume(server, mode, id.as_str().unwrap());
            let first = stream.told();
            assert!(matches!(&first, Told::Comment(text) if text.starts_with("replay-exhausted")), "{mode}: {first:?}");
            new.iter().for_each(|task| assert_eq!(stream.skip_to("task.submitted")["id"], task["id"]));
        }
        let mut stream = Stream::join(server, mode);
        let filter = json!({"types": ["task.*"], "delivery_mode": mode, "from_cursor": last["delivery"]["cursor"]});
        server.accept(mode, &[event("subscription.requested", filter)]);
        let end = stream.skip_to("event.replayed");
        assert_eq!((&end["payload"]["gap"], &end["payload"]["events_replayed"]), (&json!(true), &json!(20)), "{end}");
    }
}

/// Copies the database of a stopped relay with `back_up`, does more work, and restores the copy with `after_restore`.
fn restore_sqlite(back_up: impl FnOnce(&Server, &str), after_restore: impl FnOnce(&str)) {
    let mut server = Server::plain();
    let path = |name: &str| server.directory().join(name).to_str().unwrap().to_owned();
    let (database, copy) = (path("delivery.db"), path("copy"));
    subscribe(&server);
    assert!(server.term().success());
    back_up(&server, &copy);
    server.crash();
    let lost = work(&server);
    server.kill();
    fs::copy(format!("{copy}/delivery.db"), &database).unwrap();
    for suffix in ["-wal", "-shm"] {
        fs::remove_file(format!("{database}{suffix}")).unwrap();
    }
    after_restore(&database);
    server.crash();
    expect_notices(&server, &lost);
}

#[test]
fn a_restored_backup_reuses_no_cursor() {
    let back_up = |server: &Server, copy: &str| {
        let mut command = Options::default().env("AEP_DATA_DIR", server.directory().display()).command();
        assert!(command.args(["backup", copy]).output().unwrap().status.success());
    };
    restore_sqlite(back_up, |_| {});
}

#[test]
fn a_restored_file_copy_reuses_no_cursor_after_the_manuals_statement() {
    let back_up = |server: &Server, copy: &str| {
        assert!(!server.directory().join("delivery.db-wal").exists());
        fs::create_dir(copy).unwrap();
        fs::copy(server.directory().join("delivery.db"), format!("{copy}/delivery.db")).unwrap();
    };
    restore_sqlite(back_up, |database| {
        let skip = statement("sessions.md", "UPDATE session SET sequence_reserved");
        rusqlite::Connection::open(database).unwrap().execute(&skip, []).unwrap();
    });
}

#[test]
fn a_restored_postgresql_dump_reuses_no_cursor_after_the_manuals_statement() {
    let Some(postgres) = Postgres::start() else { return };
    let (database, admin) = (url(&[postgres.port], "plain?sslmode=disable"), postgres.admin_url("plain"));
    let start = || {
        let server = Server::start(|options| {
            options.env("AEP_SESSION_DATABASE_URL", &database).env("AEP_LEASE_TIME", 120);
        });
        wait_until("the relay becomes active", || server.get("/healthz/active").status == 200);
        server
    };
    let dump = postgres.files.path("dump");
    let run = |program, arguments: &[&str]| {
        assert!(Command::new(find(program).unwrap()).args(["-d", &admin]).args(arguments).status().unwrap().success());
    };
    let mut server = start();
    subscribe(&server);
    assert!(server.term().success());
    run("pg_dump", &["-Fc", "-f", &dump]);
    server = start();
    let lost = work(&server);
    assert!(server.term().success());
    run("pg_restore", &["--clean", &dump]);
    psql(&database, &statement("sessions.md", "UPDATE delivery_session SET sequence_reserved"));
    expect_notices(&start(), &lost);
}
