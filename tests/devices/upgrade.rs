//! `aep-relay migrate`, and account commands beside a relay that uses an earlier schema.

use std::fs;
use std::path::Path;

use rusqlite::Connection;

use crate::gorush::PushServer;
use crate::server::Server;
use crate::storage::{SCHEMA_1, migrated_data_is_whole};
use crate::support::postgres::{Postgres, psql, url};
use crate::support::{Options, scratch, wait_until};

const SCHEMA: &str = "SELECT count(*) FROM accounts_schema";
/// Makes a running relay look like one of the previous schema.
const FORGET_LAST_STEP: &str = "DELETE FROM accounts_schema WHERE step = 3";

/// Runs a command, and expects this status and this text in its output or errors.
#[track_caller]
fn expect(directory: &Path, url: &str, command: &str, status: i32, text: &str) {
    let mut options = Options::default();
    options.env("AEP_DATA_DIR", directory.display()).env("AEP_DATABASE_URL", url);
    let output = options.command().args(command.split(' ')).output().unwrap();
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.code() == Some(status) && printed.contains(text), "{command}: {}: {printed}", output.status);
}

#[test]
fn commands_do_not_upgrade_a_file_that_an_older_relay_uses() {
    let server = Server::plain();
    server.account("ann");
    let database = Connection::open(server.directory().join("accounts.db")).unwrap();
    database.execute_batch(FORGET_LAST_STEP).unwrap();
    for command in ["account list", "token issue ann", "migrate"] {
        expect(server.directory(), "", command, 1, "an older relay is using it");
    }
    assert_eq!(database.query_row(SCHEMA, [], |row| row.get(0)), Ok(2));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn on_postgresql_only_migrate_upgrades_the_tables_of_a_running_older_relay() {
    let postgres = Postgres::start();
    let url = url(&[postgres.port], "plain");
    let server = Server::on(scratch("upgrade"), &url, |_| {});
    server.account("ann");
    let undo = "ALTER TABLE credential DROP jwt_id; ALTER TABLE device_deletion DROP deleted_at_ms;
                DROP TABLE jwt_cutoff; DROP INDEX push_token_by_credential";
    psql(&url, &format!("{FORGET_LAST_STEP}; {undo}"));
    for command in ["account list", "token issue ann"] {
        expect(server.directory(), &url, command, 1, "an older relay is using it");
    }
    assert_eq!(psql(&url, SCHEMA), "2");
    expect(server.directory(), &url, "migrate", 0, "the account tables in AEP_DATABASE_URL are up to date");
    expect(server.directory(), &url, "account list", 0, "ann");
}

#[test]
fn migrate_upgrades_existing_files_and_creates_none() {
    let (directory, pushes) = (scratch("migrate"), PushServer::start(&[]));
    expect(&directory, "", "migrate", 1, "found no database");
    fs::create_dir(&directory).unwrap();
    let database = Connection::open(directory.join("accounts.db")).unwrap();
    database.execute_batch(SCHEMA_1).unwrap();
    expect(&directory, "", "migrate", 0, "accounts.db are up to date");
    assert_eq!(database.query_row(SCHEMA, [], |row| row.get(0)), Ok(3));
    assert!(!directory.join("delivery.db").exists());

    let mut server = Server::on(directory, "", |options| {
        options.env("AEP_PUSH_URL", &pushes.url).env("AEP_SESSIONS", "on");
    });
    migrated_data_is_whole(&server, &pushes);
    expect(server.directory(), "", "migrate", 0, "delivery.db is in use and was skipped");
    assert!(server.term().success());
    expect(server.directory(), "", "migrate", 0, "delivery.db are up to date");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn migrate_prepares_device_failover_for_a_role_without_create() {
    let postgres = Postgres::start();
    let (directory, pushes) = (scratch("migrate"), PushServer::start(&[]));
    postgres.admin("plain", "ALTER DATABASE plain OWNER TO admin; REVOKE CREATE ON SCHEMA public FROM PUBLIC");
    postgres.admin("plain", SCHEMA_1);
    let grant =
        || postgres.admin("plain", "GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO app");
    let (url, check) = (url(&[postgres.port], "plain"), "check-config --devices --device-failover on");
    grant();
    expect(&directory, &url, check, 2, "the role does not own account, accounts_schema,");
    expect(&directory, &postgres.admin_url("plain"), "migrate", 0, "lease tables in AEP_DATABASE_URL are up to date");
    grant();
    // A relay that keeps only its lease here needs no access to the session tables.
    postgres.admin("plain", "REVOKE ALL ON delivery_pending FROM app");
    expect(&directory, &url, check, 0, "");
    let server = Server::on(directory, &url, |options| {
        options.env("AEP_DEVICE_FAILOVER", "on").env("AEP_LEASE_TIME", 120).env("AEP_PUSH_URL", &pushes.url);
    });
    wait_until("the relay becomes active", || server.get("/healthz/active").status == 200);
    migrated_data_is_whole(&server, &pushes);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn an_upgrade_finds_its_tables_in_a_later_schema_of_the_search_path() {
    let postgres = Postgres::start();
    let url = url(&[postgres.port], "plain");
    psql(&url, SCHEMA_1);
    // The default search path starts with the schema that is named after the role.
    psql(&url, "CREATE SCHEMA app");
    expect(&scratch("unused"), &url, "migrate", 0, "");
    expect(&scratch("unused"), &url, "account list", 0, "ann");
}
