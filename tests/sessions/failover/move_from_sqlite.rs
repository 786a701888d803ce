//! A move from `delivery.db` to PostgreSQL neither leaves tasks behind nor delivers them twice.

use std::fs;

use super::active_and_standby::expect_startup_failure;
use super::dlq_and_copy_commands::{run_cli, run_copy_sessions};
use super::{await_active, await_log, database_url, is_active, start_active_relay, start_relay};
use crate::harness::{Server, Stream, ack_event, at_least_once_subscription, new_task_event};
use crate::restarts::stopped_relay_with_fixture;
use crate::support::postgres::Postgres;
use crate::support::{Options, wait_until};

fn running_relay_with_pending_task() -> Server {
    let server = Server::start_default();
    server.open_session_and_subscribe("s", at_least_once_subscription());
    server.post_from_publisher_session(&[new_task_event()]);
    server
}

fn stopped_relay_with_pending_task() -> Server {
    let mut server = running_relay_with_pending_task();
    server.kill();
    server
}

fn file_path(source: &Server, name: &str) -> String {
    source.data_directory().join(name).display().to_string()
}

fn in_directory_of(source: &Server) -> impl FnOnce(&mut Options) {
    |options| _ = options.env("AEP_DATA_DIR", source.data_directory().display())
}

/// Expects `check-config` and two starts in a row to refuse the directory of `source`. `url` may be empty.
#[track_caller]
fn expect_refusal(source: &Server, url: &str, reason: &str) {
    let directory = source.data_directory().to_str().unwrap();
    let settings = [("AEP_SESSIONS", "on"), ("AEP_DATA_DIR", directory), ("AEP_SESSION_DATABASE_URL", url)];
    let checked = Options::default().build_command().envs(settings).arg("check-config").output().unwrap();
    let error = String::from_utf8_lossy(&checked.stderr);
    assert!(checked.status.code() == Some(2) && error.contains(reason), "{checked:?}");
    expect_startup_failure(&settings, 1, reason);
    expect_startup_failure(&settings, 1, reason);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_never_used_store_is_refused_beside_a_file_with_pending_tasks() {
    let postgres = Postgres::start();
    let url = database_url(postgres.port);
    let expect_pending = |source: &Server| {
        expect_refusal(source, &url, &format!("{} has pending tasks", file_path(source, "delivery.db")));
    };
    expect_pending(&running_relay_with_pending_task());
    expect_pending(&stopped_relay_with_fixture("0d44905"));
    assert_eq!(postgres.run_as_superuser("plain", "SELECT to_regclass('delivery_store')"), "");

    // Device failover takes the same store's lease, but keeps no sessions in it.
    let mut devices = Server::start(|options| {
        options.env("AEP_DEVICES", "on").env("AEP_DEVICE_FAILOVER", "on").env("AEP_DATABASE_URL", &url);
    });
    await_log(&devices, "took the lease");
    assert!(devices.terminate().success());
    let source = stopped_relay_with_pending_task();
    let read_files = || ["delivery.db", "delivery.db-wal"].map(|name| fs::read(file_path(&source, name)).ok());
    let after_crash = read_files();
    expect_pending(&source);
    assert!(read_files() == after_crash, "the files are unchanged");
    assert_eq!(postgres.run_as_superuser("plain", "SELECT term FROM delivery_store"), "1");

    run_copy_sessions(&url, &source, "elsewhere").unwrap();
    expect_refusal(&source, &url, "copied to another store");
    let file = file_path(&source, "delivery.db");
    assert!(read_files()[1].is_none(), "the check leaves no log behind");
    fs::write(&file, "not a database").unwrap();
    expect_refusal(&source, &url, "may have pending tasks");
    fs::remove_file(file).unwrap();
    start_active_relay(&url, in_directory_of(&source));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_relay_starts_if_the_file_has_no_pending_tasks_or_the_store_has_been_used() {
    let postgres = Postgres::start();
    let url = database_url(postgres.port);
    let mut finished = Server::start_default();
    let task = [new_task_event()];
    finished.open_session_and_subscribe("s", at_least_once_subscription());
    finished.post_from_publisher_session(&task);
    let delivered = Stream::open(&finished, "s").skip_to_event_type("task.submitted");
    finished.post_expecting_accepted("s", &[ack_event(&delivered)]);
    wait_until("the task is done", || finished.fetch_stats_counter("pending") == 0);
    assert!(finished.terminate().success());
    assert!(start_active_relay(&url, in_directory_of(&finished)).terminate().success());

    let source = stopped_relay_with_pending_task();
    await_log(&start_active_relay(&url, in_directory_of(&source)), "delivery.db is ignored");

    // 0.9.0 left no mark.
    run_copy_sessions(&url, &source, "copied").unwrap();
    fs::remove_file(file_path(&source, "delivery.db.copied")).unwrap();
    let moved = start_active_relay(&url, |options| in_directory_of(&source)(options.env("AEP_STORE_NAME", "copied")));
    assert_eq!(moved.fetch_stats_counter("pending"), 1);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_standby_that_reaches_a_never_used_store_late_takes_no_lease_until_the_copy() {
    let postgres = Postgres::start();
    let url = database_url(postgres.port);
    let source = stopped_relay_with_pending_task();
    postgres.run_pg_ctl("stop -D primary");
    let server = start_relay(&url, in_directory_of(&source));
    await_log(&server, "cannot take or renew the lease");

    postgres.run_pg_ctl(&format!("start -D primary -o -p{}", postgres.port));
    await_log(&server, "has pending tasks");
    assert!(!is_active(&server));
    run_copy_sessions(&url, &source, "default").unwrap();
    await_active(&server);
    assert_eq!(server.fetch_stats_counter("pending"), 1);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_copied_file_is_refused_until_its_mark_or_the_file_is_gone() {
    let postgres = Postgres::start();
    let url = database_url(postgres.port);
    let mut source = running_relay_with_pending_task();
    assert!(source.terminate().success());
    let [file, mark] = ["delivery.db", "delivery.db.copied"].map(|name| file_path(&source, name));
    let before = fs::read(&file).unwrap();
    run_copy_sessions(&url, &source, "default").unwrap();
    let moved = start_active_relay(&url, in_directory_of(&source));
    await_log(&moved, "took the lease");
    assert!(!moved.stderr().contains("delivery.db"), "{}", moved.stderr());
    expect_refusal(&source, "", &format!("delete {mark}"));
    let directory = source.data_directory().to_str().unwrap();
    assert!(run_cli("", &["dlq", "list", "--data-dir", directory]).unwrap_err().contains(&mark));
    assert!(fs::read(&file).unwrap() == before, "the file is unchanged");

    let backup = file_path(&source, "backup");
    run_cli("", &["backup", &backup, "--data-dir", directory]).unwrap();
    fs::remove_file(&mark).unwrap();
    run_cli("", &["restore", &backup, "--data-dir", directory]).unwrap();
    expect_refusal(&source, "", &format!("delete {mark}"));

    fs::remove_file(&mark).unwrap();
    run_copy_sessions(&url, &source, "default").unwrap_err();
    source.crash_and_restart();
    assert_eq!(source.fetch_stats_counter("pending"), 1, "a failed copy leaves no mark");

    assert!(source.terminate().success());
    run_copy_sessions(&url, &source, "second").unwrap();
    fs::remove_file(&file).unwrap();
    source.crash_and_restart();
    source.crash_and_restart();
    assert_eq!(source.fetch_stats_counter("pending"), 0, "the mark does not apply to a new file");
}
