//! `aep-relay migrate`, and account commands beside a relay that uses an earlier schema.

use std::fs;
use std::path::Path;

use rusqlite::Connection;

use crate::harness::Server;
use crate::mock_push_server::PushServer;
use crate::storage::{SCHEMA_1, check_migrated_data_is_intact};
use crate::support::postgres::{Postgres, app_role_url, run_psql};
use crate::support::{Options, scratch_path, wait_until};

const SCHEMA: &str = "SELECT count(*) FROM accounts_schema";
/// Makes a running relay look like one of the previous schema.
const FORGET_LAST_STEP: &str = "DELETE FROM accounts_schema WHERE step = 3";

/// Runs a command, and expects this status and this text in its output or errors.
#[track_caller]
fn expect_command_result(directory: &Path, url: &str, command: &str, status: i32, text: &str) {
    let mut options = Options::default();
    options.env("AEP_DATA_DIR", directory.display()).env("AEP_DATABASE_URL", url);
    let output = options.build_command().args(command.split(' ')).output().unwrap();
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.code() == Some(status) && printed.contains(text), "{command}: {}: {printed}", output.status);
}

#[test]
fn commands_do_not_upgrade_a_file_that_an_older_relay_uses() {
    let server = Server::start_default();
    server.create_account("ann");
    let database = Connection::open(server.directory().join("accounts.db")).unwrap();
    database.execute_batch(FORGET_LAST_STEP).unwrap();
    for command in ["account list", "token issue ann", "migrate"] {
        expect_command_result(server.directory(), "", command, 1, "an older relay is using it");
    }
    assert_eq!(database.query_row(SCHEMA, [], |row| row.get(0)), Ok(2));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn on_postgresql_only_migrate_upgrades_the_tables_of_a_running_older_relay() {
    let postgres = Postgres::start();
    let url = app_role_url(&[postgres.port], "plain");
    let server = Server::start_in_directory(scratch_path("upgrade"), &url, |_| {});
    server.create_account("ann");
    let undo = "ALTER TABLE credential DROP jwt_id; ALTER TABLE device_deletion DROP deleted_at_ms;
                DROP TABLE jwt_cutoff; DROP INDEX push_token_by_credential";
    run_psql(&url, &format!("{FORGET_LAST_STEP}; {undo}"));
    for command in ["account list", "token issue ann"] {
        expect_command_result(server.directory(), &url, command, 1, "an older relay is using it");
    }
    assert_eq!(run_psql(&url, SCHEMA), "2");
    expect_command_result(
        server.directory(),
        &url,
        "migrate",
        0,
        "the account tables in AEP_DATABASE_URL are up to date",
    );
    expect_command_result(server.directory(), &url, "account list", 0, "ann");
}

#[test]
fn migrate_upgrades_existing_files_and_creates_none() {
    let directory = scratch_path("migrate");
    let pushes = PushServer::start(&[]);
    expect_command_result(&directory, "", "migrate", 1, "found no database");
    fs::create_dir(&directory).unwrap();
    let database = Connection::open(directory.join("accounts.db")).unwrap();
    database.execute_batch(SCHEMA_1).unwrap();
    expect_command_result(&directory, "", "migrate", 0, "accounts.db are up to date");
    assert_eq!(database.query_row(SCHEMA, [], |row| row.get(0)), Ok(3));
    assert!(!directory.join("delivery.db").exists());

    let mut server = Server::start_in_directory(directory, "", |options| {
        options.env("AEP_PUSH_URL", &pushes.url).env("AEP_SESSIONS", "on");
    });
    check_migrated_data_is_intact(&server, &pushes);
    expect_command_result(server.directory(), "", "migrate", 0, "delivery.db is in use and was skipped");
    assert!(server.terminate().success());
    expect_command_result(server.directory(), "", "migrate", 0, "delivery.db are up to date");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn migrate_prepares_device_failover_for_a_role_without_create() {
    let postgres = Postgres::start();
    let directory = scratch_path("migrate");
    let pushes = PushServer::start(&[]);
    postgres
        .run_as_superuser("plain", "ALTER DATABASE plain OWNER TO admin; REVOKE CREATE ON SCHEMA public FROM PUBLIC");
    postgres.run_as_superuser("plain", SCHEMA_1);
    let grant = || {
        postgres.run_as_superuser("plain", "GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO app")
    };
    let url = app_role_url(&[postgres.port], "plain");
    let check = "check-config --devices --device-failover on";
    grant();
    expect_command_result(&directory, &url, check, 2, "the role does not own account, accounts_schema,");
    expect_command_result(
        &directory,
        &postgres.admin_url("plain"),
        "migrate",
        0,
        "lease tables in AEP_DATABASE_URL are up to date",
    );
    grant();
    // A relay that keeps only its lease here needs no access to the session tables.
    postgres.run_as_superuser("plain", "REVOKE ALL ON delivery_pending FROM app");
    expect_command_result(&directory, &url, check, 0, "");
    let server = Server::start_in_directory(directory, &url, |options| {
        options.env("AEP_DEVICE_FAILOVER", "on").env("AEP_LEASE_TIME", 120).env("AEP_PUSH_URL", &pushes.url);
    });
    wait_until("the relay becomes active", || server.get("/healthz/active").status == 200);
    check_migrated_data_is_intact(&server, &pushes);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn an_upgrade_finds_its_tables_in_a_later_schema_of_the_search_path() {
    let postgres = Postgres::start();
    let url = app_role_url(&[postgres.port], "plain");
    run_psql(&url, SCHEMA_1);
    // The default search path starts with the schema that is named after the role.
    run_psql(&url, "CREATE SCHEMA app");
    expect_command_result(&scratch_path("unused"), &url, "migrate", 0, "");
    expect_command_result(&scratch_path("unused"), &url, "account list", 0, "ann");
}
