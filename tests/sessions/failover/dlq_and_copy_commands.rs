//! `aep-relay dlq` and `aep-relay copy-sessions` with PostgreSQL.

use rusqlite::Connection;
use serde_json::{Value, json};

use super::{TOKEN, await_active, database_url, list_all_records, start_active_relay, start_relay};
use crate::harness::{Server, Stream, at_least_once_subscription, nack_event, new_task_event};
use crate::restarts::stopped_relay_with_fixture;
use crate::support::postgres::Postgres;
use crate::support::{Options, wait_until};

/// Runs a command with the database URL, which may be empty. Returns its output, or its error if the status is 1.
#[track_caller]
pub(super) fn run_cli(url: &str, arguments: &[&str]) -> Result<String, String> {
    let mut options = Options::default();
    let output =
        options.token(TOKEN).env("AEP_SESSION_DATABASE_URL", url).build_command().args(arguments).output().unwrap();
    match output.status.code() {
        Some(0) => Ok(String::from_utf8(output.stdout).unwrap()),
        Some(1) => Err(String::from_utf8(output.stderr).unwrap()),
        _ => panic!("{arguments:?}: {output:?}"),
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn dlq_works_with_or_without_an_active_relay_and_by_url() {
    let postgres = Postgres::start();
    let url = database_url(postgres.port);
    let start = || start_relay(&url, |options| _ = options.env("AEP_STORE_NAME", "east"));
    let dlq = |arguments: &[&str]| run_cli(&url, &[&["dlq", "--store-name", "east"], arguments].concat());
    let parse = |lines: String| lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect::<Vec<Value>>();
    let list = || parse(dlq(&["list", "--json"]).unwrap());
    let mut first = start();
    await_active(&first);
    let mut second = start();
    let tasks = [(); 5].map(|()| new_task_event());
    first.open_session_and_subscribe("s", at_least_once_subscription());
    first.post_from_publisher_session(&tasks);
    first.post_expecting_accepted("s", &tasks.each_ref().map(|task| nack_event(task, false)));
    let letters = list_all_records(&first, "dlq");
    let id = |index: usize| letters[index]["id"].as_str().unwrap();
    assert_eq!((letters.len(), list()), (5, letters.clone()));
    assert_eq!(parse(dlq(&["show", id(1)]).unwrap()), letters[1..2]);
    assert_eq!(dlq(&["list", "--json", "--session", "other"]).unwrap(), "");
    assert!(run_cli(&url, &["dlq", "show", id(1)]).is_err(), "the default store has no such dead letter");

    // The command finds the new active relay.
    assert!(first.terminate().success());
    await_active(&second);
    dlq(&["redrive", id(0)]).unwrap();
    assert_eq!(Stream::open(&second, "s").skip_to_event_type("task.submitted")["id"], letters[0]["original_event_id"]);
    dlq(&["drop", id(1)]).unwrap();
    wait_until("both deletions are committed", || second.fetch_stats_counter("deadLettered") == 3);
    let address = format!("http://{}", second.address());
    run_cli("", &["dlq", "drop", id(2), "--url", &address]).unwrap();
    assert_eq!(parse(run_cli("", &["dlq", "list", "--json", "--url", &address]).unwrap()), letters[3..]);

    assert!(second.terminate().success());
    assert!(dlq(&["redrive", id(3)]).unwrap_err().contains("active"));
    dlq(&["drop", id(3)]).unwrap();
    assert_eq!(list(), letters[4..]);
    let third = start();
    await_active(&third);
    assert_eq!((third.fetch_stats_counter("deadLettered"), third.fetch_stats_counter("pending")), (1, 1));
}

#[track_caller]
pub(super) fn run_copy_sessions(url: &str, source: &Server, store: &str) -> Result<String, String> {
    run_cli(url, &["copy-sessions", "--data-dir", source.data_directory().to_str().unwrap(), "--store-name", store])
}

/// Returns what the API reports about the stored data, without the times that depend on when the relay started.
#[track_caller]
fn stored_data_report(server: &Server) -> Value {
    let mut pending = list_all_records(server, "pending");
    pending.iter_mut().for_each(|record| record["next_retry_at"] = Value::Null);
    json!([server.list_subscriptions(), pending, list_all_records(server, "dlq")])
}

/// `restarts.rs` describes the two data directories.
#[test]
#[ignore = "needs PostgreSQL"]
fn a_copy_of_each_released_schema_serves_the_same_data_as_the_file() {
    let postgres = Postgres::start();
    let url = database_url(postgres.port);
    for (release, pending) in [("0d44905", 2), ("ae8b413", 16)] {
        let mut source = stopped_relay_with_fixture(release);
        // Makes the recorded times recent, whenever this test runs.
        let file = Connection::open(source.data_directory().join("delivery.db")).unwrap();
        file.execute("UPDATE event SET arrived_at_ms = unixepoch() * 1000", []).unwrap();
        if release == "ae8b413" {
            file.execute("UPDATE session SET dormant_since_ms = unixepoch() * 1000 WHERE dormant_since_ms > 0", [])
                .unwrap();
        }
        drop(file);
        let printed = run_copy_sessions(&url, &source, release).unwrap();
        assert!(printed.contains(&format!("\npending: {pending}\n")), "{printed}");

        let copied = start_active_relay(&url, |options| _ = options.env("AEP_STORE_NAME", release));
        std::fs::remove_file(source.data_directory().join("delivery.db.copied")).unwrap();
        source.crash_and_restart_with(|options| _ = options.token(TOKEN));
        assert_eq!(
            (copied.fetch_stats_counter("pending"), stored_data_report(&copied)),
            (pending, stored_data_report(&source))
        );
        let mut history = Stream::resume(&copied, "audit", "t1");
        history.expect_tasks(&[json!({"id": "t2"}), json!({"id": "t3"})]);
        assert_eq!(history.skip_to_event_type("task.submitted")["payload"], "é".repeat(1000));
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn copy_sessions_refuses_a_running_source_and_a_store_in_use() {
    let postgres = Postgres::start();
    let url = database_url(postgres.port);
    let mut source = Server::start_default();
    let tasks = [new_task_event()];
    source.open_session_and_subscribe("s", at_least_once_subscription());
    source.post_from_publisher_session(&tasks);
    assert!(run_copy_sessions(&url, &source, "default").unwrap_err().contains("stop it first"));
    source.kill();
    let mut target = start_active_relay(&url, |_| {});
    assert!(run_copy_sessions(&url, &source, "default").unwrap_err().contains("active"));
    assert_eq!(target.fetch_stats_counter("pending"), 0);
    assert!(target.terminate().success());

    run_copy_sessions(&url, &source, "fresh").unwrap();
    assert!(run_copy_sessions(&url, &source, "fresh").unwrap_err().contains("not empty"));
    let copied = start_active_relay(&url, |options| _ = options.env("AEP_STORE_NAME", "fresh"));
    copied.post_from_publisher_session(&tasks);
    assert_eq!(copied.fetch_stats_counter("pending"), 1, "the deduplication window is copied too");
}
