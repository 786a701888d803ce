//! `aep-relay backup`: a copy taken under load is complete, private and usable as a data directory.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::slice::from_ref;

use serde_json::json;

use crate::client::{Server, Stream, nack, task};
use crate::data_commands::{command, expect_refusal, printed};
use crate::support::wait_until;

#[test]
fn a_backup_under_load_serves_offline_commands_and_a_restored_relay() {
    let mut server = Server::start(|options| {
        options.env("AEP_DEVICES", "on");
    });
    let copy = server.directory().join("backups/today's copy");
    printed(server.directory(), &["account", "add", "ada"]);
    let token = printed(server.directory(), &["token", "issue", "ada"]);
    let mut stream = Stream::first(&server, "worker");
    server.subscribe("worker", &mut stream, json!({"types": ["task.*"], "delivery_mode": "at_least_once"}));
    let [failed, pending] = [task(), task()];
    for event in [&failed, &pending] {
        server.accept("worker", from_ref(event));
        stream.expect(from_ref(event));
    }
    server.accept("worker", &[nack(&failed, false)]);
    let letters = printed(server.directory(), &["dlq", "list", "--json"]);

    let mut backup = command(server.directory(), &["backup"]).arg(&copy).spawn().unwrap();
    wait_until("the backup ends while tasks keep arriving", || {
        server.accept("worker", &[task()]);
        backup.try_wait().unwrap().is_some()
    });
    let output = backup.wait_with_output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert_eq!(String::from_utf8_lossy(&output.stdout), format!("{0}/delivery.db\n{0}/accounts.db\n", copy.display()));
    for name in ["delivery.db", "accounts.db"] {
        assert_eq!(fs::metadata(copy.join(name)).unwrap().permissions().mode() & 0o777, 0o600);
    }

    assert_eq!(printed(&copy, &["dlq", "list", "--json"]), letters);
    let id = letters.split('"').find(|word| word.starts_with("dl_")).unwrap();
    assert_eq!(printed(&copy, &["dlq", "show", id]), letters);
    printed(&copy, &["dlq", "drop", id]);
    assert_eq!(printed(&copy, &["dlq", "list", "--json"]), "");
    assert_eq!(printed(server.directory(), &["dlq", "list", "--json"]), letters, "the original is untouched");
    printed(&copy, &["account", "add", "grace"]);
    printed(&copy, &["token", "issue", "grace"]);
    printed(&copy, &["token", "revoke", token.lines().next().unwrap()]);
    let key = printed(&copy, &["key", "issue", "ada", "--scopes=read"]);
    printed(&copy, &["key", "revoke", key.lines().next().unwrap()]);
    printed(&copy, &["device", "list", "ada"]);
    printed(&copy, &["backup", copy.join("again").to_str().unwrap()]);
    assert!(!copy.join("accounts.db-shm").exists(), "a backup leaves nothing in its source");

    server.crash_into(|options| {
        options.env("AEP_DEVICES", "on").env("AEP_DATA_DIR", copy.display());
    });
    assert_eq!(Stream::open(&server, "worker").skip_to("task.submitted")["id"], pending["id"]);
}

#[test]
fn a_failed_backup_overwrites_nothing_and_leaves_no_database() {
    let mut server = Server::plain();
    server.kill();
    let (source, copy) = (server.directory(), server.directory().join("copy"));
    let refused =
        |source: &Path, target: &Path, reason| expect_refusal(source, &["backup", target.to_str().unwrap()], reason);
    refused(&source.join("missing"), &copy, "no database to back up");
    assert!(!copy.exists() && !source.join("missing").exists());
    refused(source, source, "already exists");

    fs::write(source.join("accounts.db"), "damaged ".repeat(100)).unwrap();
    refused(source, &copy, "no backup was made");
    let left: Vec<_> = fs::read_dir(&copy).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert_eq!(left, ["lock"]);

    fs::remove_file(source.join("accounts.db")).unwrap();
    fs::write(copy.join("delivery.db.partial"), "from an interrupted backup").unwrap();
    printed(source, &["backup", copy.to_str().unwrap()]);
    refused(source, &copy, "already exists");
}
