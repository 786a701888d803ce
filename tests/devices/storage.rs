//! The account database across upgrades, restores and restarts, and the ownership of its files.

use std::fs;
use std::os::unix::fs::{MetadataExt, chown};

use rusqlite::Connection;
use serde_json::{Value, json};

use crate::access_revocation::{add_phone, send_alert_and_list_recipients};
use crate::harness::{Server, register_frame};
use crate::mock_push_server::PushServer;
use crate::push::add_phone_with_push_token;
use crate::support::{Options, scratch_directory};

pub const SCHEMA_1: &str = include_str!("schema1.sql");

/// Checks a relay that was started on [`SCHEMA_1`].
pub fn check_migrated_data_is_intact(server: &Server, pushes: &PushServer) {
    let secret =
        |label| server.account_with_secret(SCHEMA_1.lines().find_map(|line| line.strip_prefix(label)).unwrap());
    let id = |number: u8| format!("00000000-0000-4000-8000-{number:012}");
    let sign_in = |name| server.issue_credential(name, &["token", "issue", name]);
    let token = secret("-- token: ");
    let key = secret("-- key: ");
    assert_eq!(key.list_devices().iter().map(|device| &device["name"]).collect::<Vec<_>>(), ["büro", "phone"]);
    assert!(server.run_command(&["key", "list", "ann"]).ends_with("read    unknown  never\n"));
    assert_eq!(
        send_alert_and_list_recipients(&mut token.register("desktop", &register_frame(&id(1))), pushes),
        ["push-2"]
    );
    let ann = sign_in("ann");
    assert_eq!([&key, &token, &ann].map(|bearer| add_phone(bearer, &id(3))), [403, 409, 200]);

    // Schema 1 did not record a phone's token. A logout pauses its pushes until it connects again.
    add_phone_with_push_token(&ann, "ios", "new");
    token.request("POST", "/api/logout", &Value::Null);
    let mut desktop = ann.connect_new_desktop();
    assert_eq!(send_alert_and_list_recipients(&mut desktop, pushes), ["new"]);
    let _phone = ann.register("mobile", &register_frame(&id(2)));
    assert_eq!(ann.fetch_device(&id(2))["status"], "connected");
    assert_eq!(send_alert_and_list_recipients(&mut desktop, pushes), ["new", "push-2"]);

    let bob = sign_in("bob");
    add_phone_with_push_token(&bob, "ios", "bob");
    assert_eq!(
        send_alert_and_list_recipients(&mut bob.connect_new_desktop(), pushes),
        ["bob"],
        "his other phone logged out before the upgrade"
    );
}

/// Restores the credential tables to an earlier state under a running relay, and then revokes a token.
pub fn check_revocation_works_after_a_restore(server: &Server, sql: impl Fn(&str)) {
    let for_tables = |statement: &str| {
        let all = ["credential", "revoked", "revocations"].map(|table| statement.replace('#', table));
        sql(&format!("BEGIN; {} COMMIT;", all.concat()));
    };
    let ann = server.create_account("restored");
    let mut revoked_later = ann.connect_new_phone("");
    let mut kept = ann.with_new_token().connect_new_phone("");
    for table in ["credential", "revoked", "revocations"] {
        sql(&format!("CREATE TABLE backup_{table} AS SELECT * FROM {table}"));
    }
    for _ in 0..3 {
        let token = ann.with_new_token();
        let mut phone = token.connect_new_phone("");
        server.run_command(&["token", "revoke", &token.id]);
        phone.expect_close(4004);
    }
    let mut newer_than_backup = ann.with_new_token().connect_new_phone("");
    for_tables("DELETE FROM #; INSERT INTO # SELECT * FROM backup_#;");
    server.run_command(&["token", "revoke", &ann.id]);
    revoked_later.expect_close(4004);
    newer_than_backup.expect_close(4004);
    kept.send_text(r#"{"type":"heartbeat"}"#);
    assert_eq!(kept.read_json(), json!({"type": "pong"}));
}

#[test]
fn a_schema_1_database_is_migrated_without_data_loss() {
    let directory = scratch_directory("schema1");
    let pushes = PushServer::start(&[]);
    Connection::open(directory.join("accounts.db")).unwrap().execute_batch(SCHEMA_1).unwrap();
    let server = Server::start_in_directory(directory, "", |options| {
        options.env("AEP_PUSH_URL", &pushes.url);
    });
    check_migrated_data_is_intact(&server, &pushes);
}

#[test]
fn a_token_revoked_after_a_restore_loses_its_connection() {
    let server = Server::start_with_admin_api("", "");
    let database = Connection::open(server.directory().join("accounts.db")).unwrap();
    check_revocation_works_after_a_restore(&server, |sql| database.execute_batch(sql).unwrap());
}

#[test]
fn after_a_clean_exit_the_database_file_alone_has_everything() {
    let mut server = Server::start_with_admin_api("", "");
    let ann = server.create_account("ann");
    let id = ann.add_device("desktop");
    let secret = ann.secret.clone();
    assert!(server.terminate().success());
    let copy = scratch_directory("copy");
    fs::copy(server.directory().join("accounts.db"), copy.join("accounts.db")).unwrap();
    assert_eq!(
        Server::start_in_directory(copy, "", |_| {}).account_with_secret(&secret).fetch_device(&id)["type"],
        "desktop"
    );
}

#[test]
fn files_are_private_and_belong_to_the_directorys_owner() {
    let directory = scratch_directory("owned");
    let _succeeds_as_root = chown(&directory, Some(61234), Some(61234));
    let owner = fs::metadata(&directory).unwrap().uid();
    let mut command = Options::default().env("AEP_DATA_DIR", directory.display()).build_command();
    assert!(command.args(["account", "add", "ann"]).output().unwrap().status.success());
    let server = Server::start_in_directory(directory, "", |_| {});
    for name in ["accounts.db", "accounts.db-wal", "accounts.db-shm"] {
        let file = fs::metadata(server.directory().join(name)).unwrap();
        assert_eq!((file.mode() & 0o777, file.uid()), (0o600, owner), "{name}");
    }
}
