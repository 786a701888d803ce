//! `aep-relay backup`: a copy taken under load is complete, private and usable as a data directory.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::slice::from_ref;

use serde_json::json;

use crate::data_directory_cli::{data_directory_command, expect_failure, expect_success_output};
use crate::harness::{Server, Stream, nack_event, new_task_event};
use crate::support::wait_until;

#[test]
fn a_backup_under_load_serves_offline_commands_and_a_restored_relay() {
    let mut server = Server::start(|options| {
        options.env("AEP_DEVICES", "on");
    });
    let copy = server.data_directory().join("backups/today's copy");
    expect_success_output(server.data_directory(), &["account", "add", "ada"]);
    let token = expect_success_output(server.data_directory(), &["token", "issue", "ada"]);
    let mut stream = Stream::open_for_new_session(&server, "worker");
    server.subscribe("worker", &mut stream, json!({"types": ["task.*"], "delivery_mode": "at_least_once"}));
    let [failed, pending] = [new_task_event(), new_task_event()];
    for event in [&failed, &pending] {
        server.post_expecting_accepted("worker", from_ref(event));
        stream.expect_events(from_ref(event));
    }
    server.post_expecting_accepted("worker", &[nack_event(&failed, false)]);
    let letters = expect_success_output(server.data_directory(), &["dlq", "list", "--json"]);

    let mut backup = data_directory_command(server.data_directory(), &["backup"]).arg(&copy).spawn().unwrap();
    wait_until("the backup ends while tasks keep arriving", || {
        server.post_expecting_accepted("worker", &[new_task_event()]);
        backup.try_wait().unwrap().is_some()
    });
    let output = backup.wait_with_output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert_eq!(String::from_utf8_lossy(&output.stdout), format!("{0}/delivery.db\n{0}/accounts.db\n", copy.display()));
    for name in ["delivery.db", "accounts.db"] {
        assert_eq!(fs::metadata(copy.join(name)).unwrap().permissions().mode() & 0o777, 0o600);
    }

    assert_eq!(expect_success_output(&copy, &["dlq", "list", "--json"]), letters);
    let id = letters.split('"').find(|word| word.starts_with("dl_")).unwrap();
    assert_eq!(expect_success_output(&copy, &["dlq", "show", id]), letters);
    expect_success_output(&copy, &["dlq", "drop", id]);
    assert_eq!(expect_success_output(&copy, &["dlq", "list", "--json"]), "");
    assert_eq!(
        expect_success_output(server.data_directory(), &["dlq", "list", "--json"]),
        letters,
        "the original is untouched"
    );
    expect_success_output(&copy, &["account", "add", "grace"]);
    expect_success_output(&copy, &["token", "issue", "grace"]);
    expect_success_output(&copy, &["token", "revoke", token.lines().next().unwrap()]);
    let key = expect_success_output(&copy, &["key", "issue", "ada", "--scopes=read"]);
    expect_success_output(&copy, &["key", "revoke", key.lines().next().unwrap()]);
    expect_success_output(&copy, &["device", "list", "ada"]);
    expect_success_output(&copy, &["backup", copy.join("again").to_str().unwrap()]);
    assert!(!copy.join("accounts.db-shm").exists(), "a backup leaves nothing in its source");

    server.crash_and_restart_with(|options| {
        options.env("AEP_DEVICES", "on").env("AEP_DATA_DIR", copy.display());
    });
    assert_eq!(Stream::open(&server, "worker").skip_to_event_type("task.submitted")["id"], pending["id"]);
}

#[test]
fn a_failed_backup_overwrites_nothing_and_leaves_no_database() {
    let mut server = Server::start_default();
    server.kill();
    let source = server.data_directory();
    let copy = server.data_directory().join("copy");
    let refused =
        |source: &Path, target: &Path, reason| expect_failure(source, &["backup", target.to_str().unwrap()], reason);
    refused(&source.join("missing"), &copy, "no database to back up");
    assert!(!copy.exists() && !source.join("missing").exists());
    refused(source, source, "already exists");

    fs::write(source.join("accounts.db"), "damaged ".repeat(100)).unwrap();
    refused(source, &copy, "no backup was made");
    let left: Vec<_> = fs::read_dir(&copy).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert_eq!(left, ["lock"]);

    fs::remove_file(source.join("accounts.db")).unwrap();
    fs::write(copy.join("delivery.db.partial"), "from an interrupted backup").unwrap();
    expect_success_output(source, &["backup", copy.to_str().unwrap()]);
    refused(source, &copy, "already exists");
}
