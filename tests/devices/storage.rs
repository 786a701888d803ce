//! The account database across upgrades, restores and restarts, and the ownership of its files.

use std::fs;
use std::os::unix::fs::{MetadataExt, chown};

use rusqlite::Connection;
use serde_json::{Value, json};

use crate::access::{add_phone, recipients};
use crate::gorush::PushServer;
use crate::push::reachable;
use crate::server::{Server, register};
use crate::support::{Options, scratch_directory};

pub const SCHEMA_1: &str = include_str!("schema1.sql");

/// Checks a relay that was started on [`SCHEMA_1`].
pub fn migrated_data_is_whole(server: &Server, pushes: &PushServer) {
    let secret = |label| server.bearer(SCHEMA_1.lines().find_map(|line| line.strip_prefix(label)).unwrap());
    let id = |number: u8| format!("00000000-0000-4000-8000-{number:012}");
    let sign_in = |name| server.issue(name, &["token", "issue", name]);
    let (token, key) = (secret("-- token: "), secret("-- key: "));
    assert_eq!(key.devices().iter().map(|device| &device["name"]).collect::<Vec<_>>(), ["büro", "phone"]);
    assert!(server.command(&["key", "list", "ann"]).ends_with("read    unknown  never\n"));
    assert_eq!(recipients(&mut token.register("desktop", &register(&id(1))), pushes), ["push-2"]);
    let ann = sign_in("ann");
    assert_eq!([&key, &token, &ann].map(|bearer| add_phone(bearer, &id(3))), [403, 409, 200]);

    // Schema 1 did not record a phone's token. A logout pauses its pushes until it connects again.
    reachable(&ann, "ios", "new");
    token.ask("POST", "/api/logout", &Value::Null);
    let mut desktop = ann.desktop();
    assert_eq!(recipients(&mut desktop, pushes), ["new"]);
    let _phone = ann.register("mobile", &register(&id(2)));
    assert_eq!(ann.device(&id(2))["status"], "connected");
    assert_eq!(recipients(&mut desktop, pushes), ["new", "push-2"]);

    let bob = sign_in("bob");
    reachable(&bob, "ios", "bob");
    assert_eq!(recipients(&mut bob.desktop(), pushes), ["bob"], "his other phone logged out before the upgrade");
}

/// Restores the credential tables to an earlier state under a running relay, and then revokes a token.
pub fn revocation_survives_a_restore(server: &Server, sql: impl Fn(&str)) {
    let for_tables = |statement: &str| {
        let all = ["credential", "revoked", "revocations"].map(|table| statement.replace('#', table));
        sql(&format!("BEGIN; {} COMMIT;", all.concat()));
    };
    let ann = server.account("restored");
    let (mut revoked_later, mut kept) = (ann.phone(""), ann.again().phone(""));
    for table in ["credential", "revoked", "revocations"] {
        sql(&format!("CREATE TABLE backup_{table} AS SELECT * FROM {table}"));
    }
    for _ in 0..3 {
        let token = ann.again();
        let mut phone = token.phone("");
        server.command(&["token", "revoke", &token.id]);
        phone.expect_close(4004);
    }
    let mut newer_than_backup = ann.again().phone("");
    for_tables("DELETE FROM #; INSERT INTO # SELECT * FROM backup_#;");
    server.command(&["token", "revoke", &ann.id]);
    revoked_later.expect_close(4004);
    newer_than_backup.expect_close(4004);
    kept.text(r#"{"type":"heartbeat"}"#);
    assert_eq!(kept.json(), json!({"type": "pong"}));
}

#[test]
fn a_schema_1_database_opens_whole() {
    let (directory, pushes) = (scratch_directory("schema1"), PushServer::start(&[]));
    Connection::open(directory.join("accounts.db")).unwrap().execute_batch(SCHEMA_1).unwrap();
    let server = Server::on(directory, "", |options| {
        options.env("AEP_PUSH_URL", &pushes.url);
    });
    migrated_data_is_whole(&server, &pushes);
}

#[test]
fn a_token_revoked_after_a_restore_loses_its_connection() {
    let server = Server::managed("", "");
    let database = Connection::open(server.directory().join("accounts.db")).unwrap();
    revocation_survives_a_restore(&server, |sql| database.execute_batch(sql).unwrap());
}

#[test]
fn after_a_clean_exit_the_database_file_alone_has_everything() {
    let mut server = Server::managed("", "");
    let ann = server.account("ann");
    let (id, secret) = (ann.add("desktop"), ann.secret.clone());
    assert!(server.term().success());
    let copy = scratch_directory("copy");
    fs::copy(server.directory().join("accounts.db"), copy.join("accounts.db")).unwrap();
    assert_eq!(Server::on(copy, "", |_| {}).bearer(&secret).device(&id)["type"], "desktop");
}

#[test]
fn files_are_private_and_belong_to_the_directorys_owner() {
    let directory = scratch_directory("owned");
    let _succeeds_as_root = chown(&directory, Some(61234), Some(61234));
    let owner = fs::metadata(&directory).unwrap().uid();
    let mut command = Options::default().env("AEP_DATA_DIR", directory.display()).command();
    assert!(command.args(["account", "add", "ann"]).output().unwrap().status.success());
    let server = Server::on(directory, "", |_| {});
    for name in ["accounts.db", "accounts.db-wal", "accounts.db-shm"] {
        let file = fs::metadata(server.directory().join(name)).unwrap();
        assert_eq!((file.mode() & 0o777, file.uid()), (0o600, owner), "{name}");
    }
}
