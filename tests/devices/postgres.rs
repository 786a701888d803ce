//! PostgreSQL as providers run it: with TLS, a standby, a pooler and restricted roles.

use std::fs;
use std::net::TcpListener;

use crate::access_revocation::{self, add_phone};
use crate::harness::{Server, new_device_id, scratch_path};
use crate::jwt::{self, JwtRelay};
use crate::mock_push_server::PushServer;
use crate::support::postgres::{Postgres, app_role_url, run_psql};
use crate::support::{Options, require, wait_until};
use crate::{account_api, storage};

/// Runs `account list` with one setting, and expects this error, or success if it is empty.
#[track_caller]
fn expect_account_list_result_with_setting(variable: &str, value: &str, error: &str) {
    let output = Options::default().env(variable, value).build_command().args(["account", "list"]).output().unwrap();
    let line = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success() == error.is_empty() && line.contains(error), "{value}: {line}");
    assert!(!line.contains("p@ss") && !line.contains("p%40ss"), "{line}");
}

#[track_caller]
fn expect_account_list_result_with_url(url: &str, error: &str) {
    expect_account_list_result_with_setting("AEP_DATABASE_URL", url, error);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn every_sslmode_connects_or_fails_as_documented() {
    let postgres = Postgres::start();
    let url = |rest: &str| {
        app_role_url(&[postgres.port], &rest.replace("ROOT=", &format!("sslrootcert={}", postgres.files.file_path(""))))
    };
    for (rest, error) in [
        ("secure", ""),
        ("plain", ""),
        ("secure?sslmode=disable", "no encryption"),
        ("plain?sslmode=disable", ""),
        ("secure?sslmode=allow", ""),
        ("secure?sslmode=require&channel_binding=require", ""),
        ("plain?sslmode=require", "pg_hba.conf"),
        ("secure?sslmode=require&ROOT=other.crt", "UnknownIssuer"),
        ("secure?sslmode=verify-ca&ROOT=other.crt", "UnknownIssuer"),
        ("secure?sslmode=verify-ca", "requires sslrootcert"),
        ("secure?sslmode=verify-full&ROOT=ca.crt", ""),
        ("secure?sslmode=verify-full&ROOT=missing.crt", "cannot read sslrootcert"),
        ("secure?sslmode=verify-full&ROOT=ca.key", "has no certificates"),
        ("secure?sslrootcert=system", "certificate"),
        ("secure?sslmode=require&sslrootcert=system", "requires sslmode=verify-full"),
        ("secure?sslmode=on", "sslmode must be"),
    ] {
        expect_account_list_result_with_url(&url(rest), error);
    }
    let misnamed = |mode| {
        url(&format!("secure?sslmode={mode}&ROOT=ca.crt&hostaddr=127.0.0.1")).replace("@127.0.0.1", "@localhost")
    };
    expect_account_list_result_with_url(&misnamed("verify-ca"), "");
    expect_account_list_result_with_url(&misnamed("verify-full"), "not valid for name");
    expect_account_list_result_with_url(
        &format!("postgres://app@/plain?host={}&port={}", postgres.files.file_path(""), postgres.port),
        "",
    );

    let file = postgres.files.file_path("url");
    let saved = format!("\u{feff}{}\r\n\r\n", url("secure"));
    for bytes in [saved.clone().into_bytes(), saved.encode_utf16().flat_map(u16::to_le_bytes).collect()] {
        fs::write(&file, bytes).unwrap();
        expect_account_list_result_with_setting("AEP_DATABASE_URL_FILE", &file, "");
    }

    postgres.run_as_superuser("postgres", "ALTER SYSTEM SET ssl_cert_file = '../other.crt'");
    postgres.run_as_superuser("postgres", "ALTER SYSTEM SET ssl_key_file = '../other.key'");
    postgres.run_pg_ctl("restart -D primary");
    expect_account_list_result_with_url(&url("secure?sslmode=verify-full&ROOT=other.crt"), "");
    expect_account_list_result_with_url(&url("secure?sslmode=verify-full&ROOT=ca.crt"), "invalid peer certificate");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn rotated_password_in_the_url_file_is_used_on_reconnect_and_does_not_block_a_reload() {
    let postgres = Postgres::start();
    let file = postgres.files.file_path("database url");
    let first = app_role_url(&[postgres.port], "plain");
    fs::write(&file, &first).unwrap();
    let server = Server::start(|options| _ = options.env("AEP_DATABASE_URL_FILE", &file));
    // Only the database can tell that a token is unknown.
    let reaches_database = || add_phone(&server.account_with_secret("unknown"), &new_device_id()) == 401;
    wait_until("the relay connects", reaches_database);
    postgres.run_as_superuser("postgres", "ALTER ROLE app PASSWORD 'rotated'");
    postgres.run_as_superuser(
        "postgres",
        "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE datname = 'plain'",
    );
    assert!(!reaches_database());
    fs::write(&file, first.replace("p%40ss%2Fword", "rotated")).unwrap();
    wait_until("the relay connects again", reaches_database);
    server.signal("HUP");
    wait_until("the reload succeeds", || server.stderr().contains("configuration reloaded"));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn the_relay_skips_silent_and_read_only_hosts_and_follows_a_failover() {
    let postgres = Postgres::start();
    let standby = postgres.start_standby();
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    expect_account_list_result_with_url(
        &app_role_url(&[silent.local_addr().unwrap().port(), standby, postgres.port], "secure"),
        "",
    );
    expect_account_list_result_with_url(&app_role_url(&[standby], "secure"), "does not allow writes");

    let server = Server::start_in_directory(
        scratch_path("failover"),
        &app_role_url(&[standby, postgres.port], "secure"),
        |_| {},
    );
    let ann = server.create_account("ann");
    let on_standby = |sql: &str| run_psql(&app_role_url(&[standby], "secure"), sql);
    let written = postgres.run_as_superuser("secure", "SELECT pg_current_wal_lsn()");
    wait_until("the standby catches up", || {
        on_standby(&format!("SELECT pg_last_wal_replay_lsn() >= '{written}'")) == "t"
    });
    // The old primary turns read-only and keeps its connections.
    postgres.run_pg_ctl("promote -D standby");
    postgres.run_as_superuser("postgres", "ALTER SYSTEM SET default_transaction_read_only = on");
    postgres.run_pg_ctl("reload -D primary");
    wait_until("it is demoted", || postgres.run_as_superuser("secure", "SHOW transaction_read_only") == "on");
    let id = new_device_id();
    let statuses = [(); 2].map(|()| add_phone(&ann, &id));
    assert!(matches!(statuses, [503, 201] | [201, 200]), "at most one write fails: {statuses:?}");
    assert_eq!(on_standby("SELECT id FROM device"), id);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn account_storage_works_through_pgbouncer_and_leaves_no_session_state() {
    require::program_path("pgbouncer");
    let mut postgres = Postgres::start();
    let port = postgres.start_pgbouncer();
    let pushes = PushServer::start(&[]);
    let pooled = app_role_url(&[port], "plain");
    let server = Server::start_with_admin_api(&pooled, &pushes.url);
    access_revocation::check_pushes_stop_when_access_ends(&server, &pushes);
    assert_eq!(
        run_psql(&pooled, "SELECT current_setting('statement_timeout'), count(*) FROM pg_prepared_statements"),
        "0|0"
    );
    run_psql(&app_role_url(&[port], "pgbouncer"), "RECONNECT");
    access_revocation::check_deleted_phones_need_newer_credentials(&server);
    access_revocation::check_deleted_ids_are_reusable_by_other_accounts(&server);
    account_api::check_account_lifecycle(&server);
    storage::check_revocation_works_after_a_restore(&server, |sql| drop(run_psql(&pooled, sql)));
    assert_eq!(server.metric_sum("account_failures", ""), 0);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn prepared_statements_are_reused_and_prepared_again_after_a_reconnect() {
    require::program_path("pgbouncer");
    let mut postgres = Postgres::start();
    let port = postgres.start_pgbouncer();
    let pushes = PushServer::start(&[]);
    expect_account_list_result_with_url(
        &app_role_url(&[port], "plain?prepared_statements=1"),
        "prepared_statements must be true or false",
    );
    let server =
        Server::start_with_admin_api(&app_role_url(&[postgres.port], "plain?prepared_statements=true"), &pushes.url);
    access_revocation::check_pushes_stop_when_access_ends(&server, &pushes);
    postgres.run_as_superuser(
        "postgres",
        "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE datname = 'plain'",
    );
    account_api::check_account_lifecycle(&server);
    drop(server);

    // The pool has one server connection, so another client can see the relay's statements.
    let server = Server::start_with_admin_api(&app_role_url(&[port], "plain?prepared_statements=true"), &pushes.url);
    for _ in 0..2 {
        assert_eq!(add_phone(&server.account_with_secret("unknown"), &new_device_id()), 401);
    }
    let reused = "SELECT generic_plans + custom_plans FROM pg_prepared_statements WHERE statement ~ 'hash_start'";
    assert_eq!(run_psql(&app_role_url(&[port], "plain"), reused), "2");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn schema_1_is_migrated_by_its_owner_and_then_served_by_a_role_without_create() {
    let postgres = Postgres::start();
    let restricted = app_role_url(&[postgres.port], "secure");
    let pushes = PushServer::start(&[]);
    postgres.run_as_superuser(
        "secure",
        "ALTER DATABASE secure OWNER TO admin; REVOKE CREATE ON SCHEMA public FROM PUBLIC;
         ALTER DEFAULT PRIVILEGES GRANT SELECT, INSERT, UPDATE, DELETE ON TABLES TO app",
    );
    postgres.run_as_superuser("secure", storage::SCHEMA_1);
    expect_account_list_result_with_url(&restricted, "cannot create or upgrade the tables");
    expect_account_list_result_with_url(&postgres.admin_url("secure"), "");
    storage::check_migrated_data_is_intact(&Server::start_with_admin_api(&restricted, &pushes.url), &pushes);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn schema_2_is_migrated_and_jwts_have_the_same_guarantees_as_on_sqlite() {
    let postgres = Postgres::start();
    let url = app_role_url(&[postgres.port], "plain");
    run_psql(&url, jwt::SCHEMA_2);
    let relay = JwtRelay::start(&url, "");
    jwt::check_migrated_data_is_intact(&relay);
    jwt::check_expiry_ends_only_the_connection(&relay);
    jwt::check_logout_with_refreshed_jwt_stops_pushes(&relay);
    jwt::check_older_jwts_cannot_undo_deletion_or_revocation(&relay);
    jwt::check_revocation_stops_pushes(&relay);
    jwt::check_device_delete_refuses_refreshed_jwts(&relay);
    jwt::check_device_delete_completes_a_delete_request(&relay);
}
