//! Cursors after an older database is put back: the client is notified of the loss, and receives every new event.

use std::fs;
use std::process::Command;

use serde_json::{Value, json};

use crate::data_directory_cli::{expect_failure, expect_success_output};
use crate::harness::{Server, Stream, StreamMessage, ack_event, new_event, new_task_event};
use crate::support::postgres::{Postgres, app_role_url, find_postgres_program, run_psql};
use crate::support::wait_until;

const MODES: [&str; 2] = ["at_least_once", "replayable"];

/// Returns the manual's statement that starts with `start`.
fn sql_statement_from_manual(page: &str, start: &str) -> String {
    let text = fs::read_to_string(format!("{}/docs/{page}", env!("CARGO_MANIFEST_DIR"))).unwrap();
    let rest = &text[text.find(start).unwrap_or_else(|| panic!("{page} lacks {start}"))..];
    rest[..rest.find(';').unwrap()].to_owned()
}

/// Opens one session for each mode, named after it.
fn subscribe_in_each_delivery_mode(server: &Server) {
    for mode in MODES {
        let filter = json!({"types": ["task.*"], "delivery_mode": mode});
        server.subscribe(mode, &mut Stream::open_for_new_session(server, mode), filter);
    }
}

/// Delivers and acknowledges tasks. Returns each session's last task, and a `session.ready` whose id has its cursor.
fn deliver_and_ack_tasks(server: &Server) -> [(Value, Value); 2] {
    let streams = MODES.map(|mode| (mode, Stream::open_for_existing_session(server, mode)));
    let tasks = [new_task_event(), new_task_event(), new_task_event()];
    server.post_from_publisher_session(&tasks);
    streams.map(|(mode, mut stream)| {
        let [.., last] = [(); 3].map(|()| stream.skip_to_event_type("task.submitted"));
        server.post_expecting_accepted(mode, &tasks.each_ref().map(ack_event));
        (last, Stream::open(server, mode).skip_to_event_type("session.ready"))
    })
}

/// Submits more tasks than were lost, and resumes each session in every way from the lost position.
/// `may_be_ahead` is set if the lost position can lie beyond the end of the log, where no replay can start.
fn expect_data_loss_notices(server: &Server, lost: &[(Value, Value); 2], may_be_ahead: bool) {
    // A client that resumes from a lost event gets `: replay-exhausted`, or `"gap":true` in `event.replayed`, and all
    // later events. After a second restore, a `from_cursor` from between the two can be rejected instead.
    let new: Vec<_> = (0..20).map(|_| new_task_event()).collect();
    server.post_from_publisher_session(&new);
    for (mode, (last, ready)) in MODES.into_iter().zip(lost) {
        for id in [&last["id"], &ready["id"]] {
            let mut stream = Stream::resume(server, mode, id.as_str().unwrap());
            let first = stream.expect_message();
            assert!(
                matches!(&first, StreamMessage::Comment(text) if text.starts_with("replay-exhausted")),
                "{mode}: {first:?}"
            );
            new.iter().for_each(|task| assert_eq!(stream.skip_to_event_type("task.submitted")["id"], task["id"]));
        }
        let mut stream = Stream::open_for_existing_session(server, mode);
        let filter = json!({"types": ["task.*"], "delivery_mode": mode, "from_cursor": last["delivery"]["cursor"]});
        server.post_expecting_accepted(mode, &[new_event("subscription.requested", filter)]);
        let is_end = |event: &Value| event["type"] == "event.replayed" || event["type"] == "subscription.rejected";
        let mut events = std::iter::repeat_with(|| stream.expect_message()).filter_map(|received| match received {
            StreamMessage::Event { data, .. } => serde_json::from_str(&data).ok(),
            _ => None,
        });
        let end = events.find(is_end).unwrap();
        if may_be_ahead && end["type"] == "subscription.rejected" {
            assert!(end.to_string().contains("earliest_cursor"), "{end}");
            continue;
        }
        assert_eq!((&end["payload"]["gap"], &end["payload"]["events_replayed"]), (&json!(true), &json!(20)), "{end}");
    }
}

fn run_backup_command(server: &Server, copy: &str) {
    expect_success_output(server.data_directory(), &["backup", copy]);
}

fn copy_database_file(server: &Server, copy: &str) {
    assert!(!server.data_directory().join("delivery.db-wal").exists());
    fs::create_dir(copy).unwrap();
    fs::copy(server.data_directory().join("delivery.db"), format!("{copy}/delivery.db")).unwrap();
}

fn restore_database_file(server: &Server, copy: &str) {
    fs::copy(format!("{copy}/delivery.db"), server.data_directory().join("delivery.db")).unwrap();
    for name in ["delivery.db-wal", "delivery.db-shm"] {
        fs::remove_file(server.data_directory().join(name)).unwrap();
    }
}

/// Saves a stopped relay's database. Then, `rounds` times, does more work, kills the relay and restores the copy.
fn check_sqlite_restore_reports_loss(save: fn(&Server, &str), rounds: usize, restore: impl Fn(&Server, &str)) {
    let mut server = Server::start_default();
    let copy = server.data_directory().join("copy").to_str().unwrap().to_owned();
    subscribe_in_each_delivery_mode(&server);
    assert!(server.terminate().success());
    save(&server, &copy);
    server.crash_and_restart();
    let mut lost = None;
    for _ in 0..rounds {
        lost = Some(deliver_and_ack_tasks(&server));
        server.kill();
        restore(&server, &copy);
        server.crash_and_restart();
    }
    expect_data_loss_notices(&server, &lost.unwrap(), rounds > 1);
}

#[test]
fn a_backup_that_is_copied_back_by_hand_reuses_no_cursor() {
    check_sqlite_restore_reports_loss(run_backup_command, 1, restore_database_file);
}

#[test]
fn a_backup_or_a_file_copy_reuses_no_cursor_however_often_it_is_restored() {
    for save in [run_backup_command, copy_database_file] {
        for rounds in [1, 2] {
            check_sqlite_restore_reports_loss(save, rounds, |server, copy| {
                _ = expect_success_output(server.data_directory(), &["restore", copy])
            });
        }
    }
}

#[test]
fn a_data_directory_that_is_restored_onto_itself_reuses_no_cursor() {
    check_sqlite_restore_reports_loss(copy_database_file, 1, |server, copy| {
        restore_database_file(server, copy);
        expect_success_output(server.data_directory(), &["restore", server.data_directory().to_str().unwrap()]);
    });
}

/// Operators may have scripts with this statement, which the manual of version 0.3.0 gave them.
#[test]
fn a_file_copy_reuses_no_cursor_after_the_sql_statement_of_0_3_0() {
    let skip = "UPDATE session SET sequence_reserved = sequence_reserved + (1 << 40) + abs(random() % (1 << 40));";
    check_sqlite_restore_reports_loss(copy_database_file, 1, |server, copy| {
        restore_database_file(server, copy);
        rusqlite::Connection::open(server.data_directory().join("delivery.db")).unwrap().execute(skip, []).unwrap();
    });
}

#[test]
fn a_refused_restore_changes_nothing() {
    let mut server = Server::start_default();
    let copy = server.data_directory().join("copy").to_str().unwrap().to_owned();
    run_backup_command(&server, &copy);
    subscribe_in_each_delivery_mode(&server);
    let kept = new_task_event();
    server.post_from_publisher_session(std::slice::from_ref(&kept));
    let directory = server.data_directory().to_owned();
    let refused = |source: &str, reason| expect_failure(&directory, &["restore", source], reason);
    refused(&copy, "stop it first");
    server.kill();
    refused(&format!("{copy}/missing"), "no database to restore");
    let whole = fs::read(format!("{copy}/delivery.db")).unwrap();
    // The intact database comes first, and must not be restored alone.
    for broken in [&[][..], b"not a database", &whole[..whole.len() / 2], &whole] {
        fs::write(format!("{copy}/accounts.db"), broken).unwrap();
        refused(&copy, "nothing was restored");
    }
    fs::remove_file(format!("{copy}/accounts.db")).unwrap();
    rusqlite::Connection::open(format!("{copy}/delivery.db")).unwrap().pragma_update(None, "user_version", 99).unwrap();
    refused(&copy, "newer version");
    server.crash_and_restart();
    assert_eq!(Stream::open(&server, MODES[0]).skip_to_event_type("task.submitted")["id"], kept["id"]);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_restored_postgresql_dump_reuses_no_cursor_after_the_manuals_statement() {
    // Restored sessions must not reuse event numbers. The statement moves them far ahead, as `restore` does in SQLite.
    let postgres = Postgres::start();
    let database = app_role_url(&[postgres.port], "plain?sslmode=disable");
    let admin = postgres.admin_url("plain");
    let start = || {
        let server = Server::start(|options| {
            options.env("AEP_SESSION_DATABASE_URL", &database).env("AEP_LEASE_TIME", 120);
        });
        wait_until("the relay becomes active", || server.get("/healthz/active").status == 200);
        server
    };
    let dump = postgres.files.file_path("dump");
    let run = |program, arguments: &[&str]| {
        assert!(
            Command::new(find_postgres_program(program))
                .args(["-d", &admin])
                .args(arguments)
                .status()
                .unwrap()
                .success()
        );
    };
    let mut server = start();
    subscribe_in_each_delivery_mode(&server);
    assert!(server.terminate().success());
    run("pg_dump", &["-Fc", "-f", &dump]);
    server = start();
    let lost = deliver_and_ack_tasks(&server);
    assert!(server.terminate().success());
    run("pg_restore", &["--clean", &dump]);
    run_psql(
        &database,
        &sql_statement_from_manual("guide/backups.md", "UPDATE delivery_session SET sequence_reserved"),
    );
    expect_data_loss_notices(&start(), &lost, false);
}
