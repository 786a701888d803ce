//! Privileges and settings of real databases: those that must work, and those that the relay must object to.

use std::fs;
use std::process::Output;

use super::active_and_standby::expect_startup_failure;
use super::{TOKEN, await_active, await_log, database_url, start_active_relay, start_relay};
use crate::harness::{
    Server, Stream, ack_event, at_least_once_subscription, nack_event, new_task_event, with_json_member,
};
use crate::support::postgres::{Postgres, app_role_url, run_psql};
use crate::support::{Options, require, wait_until};

const MANUAL: &str = include_str!("../../../docs/reference/postgresql.md");

/// Returns the manual's SQL block that contains `text`, for the test's roles and database.
fn sql_block_from_manual(text: &str) -> String {
    let mut blocks = MANUAL.split("```").filter_map(|block| block.strip_prefix("sql\n"));
    let block = blocks.find(|block| block.contains(text)).unwrap();
    block.replace("DATABASE relay", "DATABASE plain").replace("relay_owner", "admin").replace(" relay", " app")
}

/// Runs a command with sessions and accounts in the database at `url`.
fn run_cli(url: &str, command: &str) -> Output {
    let mut options = Options::default();
    enable_devices(options.token(TOKEN).env("AEP_SESSIONS", "on").env("AEP_SESSION_DATABASE_URL", url), url);
    options.build_command().args(command.split(' ')).output().unwrap()
}

fn enable_devices(options: &mut Options, url: &str) {
    options.env("AEP_DEVICES", "on").env("AEP_DATABASE_URL", url);
}

/// Runs a command, and expects this status and this text in its output or errors.
#[track_caller]
fn expect_command_result(url: &str, command: &str, status: i32, text: &str) {
    let output = run_cli(url, command);
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.code() == Some(status) && printed.contains(text), "{text}: {}: {printed}", output.status);
}

/// Expects both `check-config` and startup to refuse the session database.
#[track_caller]
fn expect_database_rejected(url: &str, reason: &str) {
    expect_command_result(url, "check-config", 2, reason);
    expect_startup_failure(&[("AEP_SESSIONS", "on"), ("AEP_SESSION_DATABASE_URL", url)], 1, reason);
}

/// Leaves a pending task and a dead letter in the store, and checks that the next relay has both.
#[track_caller]
fn expect_tasks_survive_a_restart(start: impl Fn() -> Server) {
    let mut first = start();
    let mut stream = Stream::open_for_new_session(&first, "s");
    first.subscribe("s", &mut stream, at_least_once_subscription());
    let tasks =
        [new_task_event(), new_task_event(), with_json_member(new_task_event(), "payload", "it's \\ 100% 日本")];
    first.post_from_publisher_session(&tasks);
    stream.expect_tasks(&tasks);
    first.post_expecting_accepted("s", &[ack_event(&tasks[0]), nack_event(&tasks[1], false)]);
    assert!(first.terminate().success());
    let second = start();
    assert_eq!((second.fetch_stats_counter("pending"), second.fetch_stats_counter("deadLettered")), (1, 1));
    assert_eq!(Stream::open(&second, "s").skip_to_event_type("task.submitted")["payload"], tasks[2]["payload"]);
    for server in [&first, &second] {
        assert!(!server.stderr().contains("ERROR"), "{}", server.stderr());
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_store_loads_although_its_queries_outlast_the_timeouts_of_the_role() {
    let postgres = Postgres::start();
    let url = database_url(postgres.port);
    let mut first = start_active_relay(&url, |_| {});
    first.open_session_and_subscribe("s", at_least_once_subscription());
    let tasks = [new_task_event(), new_task_event()];
    first.post_from_publisher_session(&tasks);
    assert!(first.terminate().success());
    // These policies make every query on the tables take as long as one on a large store.
    for table in ["delivery_pending", "delivery_subscription", "delivery_event"] {
        let slow = format!(
            "ALTER TABLE {table} ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
             CREATE POLICY slow ON {table} USING ((SELECT true FROM pg_sleep(0.25)))"
        );
        postgres.run_as_superuser("plain", &slow);
    }
    // `transaction_timeout` exists from PostgreSQL 17 on.
    let timeouts = "SELECT name FROM pg_settings
                    WHERE name ~ '^(statement|transaction|lock|idle_in_transaction_session)_timeout$'";
    for name in postgres.run_as_superuser("plain", timeouts).lines() {
        postgres.run_as_superuser("plain", &format!("ALTER ROLE app SET {name} = '200ms'"));
    }
    let second = start_active_relay(&url, |_| {});
    Stream::open(&second, "s").expect_tasks(&tasks);
    second.post_expecting_accepted("s", &[ack_event(&tasks[0])]);
    assert_eq!(postgres.run_as_superuser("plain", "SELECT count(*) FROM delivery_pending"), "1");
    assert!(!second.stderr().contains("cannot read"), "{}", second.stderr());
}

#[test]
#[ignore = "needs PostgreSQL"]
fn unusual_database_role_defaults_do_not_affect_the_relay() {
    let postgres = Postgres::start();
    postgres.run_as_superuser("postgres", "DROP DATABASE plain");
    postgres.run_as_superuser("postgres", "CREATE DATABASE plain OWNER app ENCODING LATIN1 TEMPLATE template0");
    for setting in [
        "default_transaction_isolation = serializable",
        "standard_conforming_strings = off",
        "transform_null_equals = on",
        "array_nulls = off",
        "bytea_output = escape",
        "extra_float_digits = -15",
        "DateStyle = 'German, DMY'",
        "IntervalStyle = sql_standard",
        "TimeZone = 'Pacific/Chatham'",
        "client_min_messages = debug1",
        "row_security = off",
        "work_mem = '64kB'",
        "plan_cache_mode = force_generic_plan",
    ] {
        postgres.run_as_superuser("plain", &format!("ALTER ROLE app SET {setting}"));
    }
    let url = database_url(postgres.port);
    expect_tasks_survive_a_restart(|| start_active_relay(&url, |_| {}));
    expect_command_result(&url, "check-config", 0, "in the account database, the encoding is LATIN1");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_commit_succeeds_after_the_server_has_closed_the_idle_connection() {
    let postgres = Postgres::start();
    postgres.run_as_superuser("plain", "ALTER ROLE app SET idle_session_timeout = '500ms'");
    let server = start_active_relay(&database_url(postgres.port), |_| {});
    server.open_session_and_subscribe("s", at_least_once_subscription());
    let connections = "SELECT count(*) FROM pg_stat_activity WHERE usename = 'app'";
    wait_until("the server closes the connections", || postgres.run_as_superuser("plain", connections) == "0");
    server.post_from_publisher_session(&[new_task_event()]);
    assert_eq!((super::stored_pending_ids(&postgres).len(), server.metric_sum("lease_losses", "")), (1, 0));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn the_least_privilege_recipe_works_and_check_config_finds_each_missing_step() {
    let postgres = Postgres::start();
    postgres
        .run_as_superuser("plain", "ALTER DATABASE plain OWNER TO admin; REVOKE CREATE ON SCHEMA public FROM PUBLIC");
    let url = database_url(postgres.port);
    let owner = postgres.admin_url("plain");
    let grant = || postgres.run_as_superuser("plain", &sql_block_from_manual("ON ALL TABLES IN SCHEMA public"));
    expect_database_rejected(&url, "the role lacks CREATE on the schema public; run aep-relay migrate");
    expect_command_result(&url, "migrate", 1, "permission denied");

    // An account command creates only the account tables.
    expect_command_result(&owner, "account list", 0, "");
    expect_command_result(&url, "check-config", 2, "SELECT/INSERT/UPDATE/DELETE on device,");
    grant();
    expect_database_rejected(&url, "run aep-relay migrate");
    expect_command_result(
        &owner,
        "migrate",
        0,
        "the session and lease tables in AEP_SESSION_DATABASE_URL are up to date",
    );
    expect_database_rejected(&url, "SELECT/INSERT/UPDATE/DELETE on delivery_pending,");
    grant();
    expect_command_result(&url, "check-config", 0, "");
    expect_command_result(&url, "migrate", 0, "the account tables in AEP_DATABASE_URL are up to date");
    expect_command_result(&url, "account add ann", 0, "");
    expect_tasks_survive_a_restart(|| start_active_relay(&url, |options| enable_devices(options, &url)));

    postgres.run_as_superuser("plain", "REVOKE DELETE ON delivery_dead_letter FROM app");
    expect_database_rejected(&url, "the role lacks DELETE on delivery_dead_letter;");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn the_schema_recipe_keeps_every_table_out_of_public_also_through_pgbouncer() {
    require::program_path("pgbouncer");
    let mut postgres = Postgres::start();
    postgres.run_as_superuser("plain", &sql_block_from_manual("CREATE SCHEMA"));
    let pooled = database_url(postgres.start_pgbouncer());
    expect_tasks_survive_a_restart(|| start_active_relay(&pooled, |options| enable_devices(options, &pooled)));
    let schemas = "SELECT DISTINCT schemaname FROM pg_tables WHERE tableowner = 'app'";
    assert_eq!(postgres.run_as_superuser("plain", schemas), "aep");

    // The URL can select a schema too, but PgBouncer refuses that.
    postgres.run_as_superuser("plain", "CREATE SCHEMA other AUTHORIZATION app");
    let option = "&options=-csearch_path%3Dother";
    assert_eq!(start_active_relay(&(database_url(postgres.port) + option), |_| {}).fetch_stats_counter("pending"), 0);
    expect_database_rejected(&(pooled + option), "unsupported startup parameter");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn foreign_tables_with_clashing_names_stop_startup_only_in_the_relays_schema() {
    let postgres = Postgres::start();
    let url = database_url(postgres.port);
    postgres.run_as_superuser("plain", "CREATE TABLE account (); CREATE TABLE delivery_event ()");
    expect_command_result(&url, "check-config", 2, "table names that are already taken (account)");
    expect_startup_failure(
        &[("AEP_SESSIONS", "on"), ("AEP_SESSION_DATABASE_URL", &url)],
        1,
        "already taken (delivery_event)",
    );

    // The default search path has the schema that is named after the role, and then `public`.
    postgres.run_as_superuser("plain", "CREATE SCHEMA app AUTHORIZATION app");
    expect_command_result(&url, "check-config", 0, "");
    expect_tasks_survive_a_restart(|| start_active_relay(&url, |options| enable_devices(options, &url)));
    expect_command_result(&url, "check-config", 0, "");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn hidden_system_catalogs_disable_only_the_checks_that_read_them() {
    let postgres = Postgres::start();
    let url = database_url(postgres.port);
    postgres.run_as_superuser("plain", "REVOKE SELECT ON pg_roles, pg_database, pg_policy, pg_publication FROM PUBLIC");
    expect_command_result(&url, "check-config", 0, "");
    expect_tasks_survive_a_restart(|| start_active_relay(&url, |options| enable_devices(options, &url)));

    postgres.run_as_superuser("plain", "ALTER TABLE delivery_event SET UNLOGGED");
    expect_command_result(&url, "check-config", 0, "unlogged tables delivery_event;");
    postgres.run_as_superuser("plain", "REVOKE DELETE ON delivery_pending FROM app");
    expect_database_rejected(&url, "the role lacks DELETE on delivery_pending;");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn settings_that_cannot_work_stop_startup_and_check_config() {
    let postgres = Postgres::start();
    let url = database_url(postgres.port);
    expect_command_result(&url, "migrate", 0, "");
    for (change, undo, reason) in [
        (
            "ALTER ROLE app SET search_path = missing",
            "ALTER ROLE app RESET ALL",
            "no schema in the search path (missing)",
        ),
        (
            "ALTER TABLE delivery_pending ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY",
            "ALTER TABLE delivery_pending DISABLE ROW LEVEL SECURITY",
            "row-level security hides all rows of delivery_pending",
        ),
        (
            "CREATE PUBLICATION changes FOR TABLE delivery_commit; ALTER TABLE delivery_commit REPLICA IDENTITY NOTHING",
            "DROP PUBLICATION changes",
            "a publication includes delivery_commit",
        ),
    ] {
        postgres.run_as_superuser("plain", change);
        expect_database_rejected(&url, reason);
        postgres.run_as_superuser("plain", undo);
    }

    postgres.run_as_superuser(
        "plain",
        "CREATE PUBLICATION changes FOR ALL TABLES; ALTER TABLE delivery_commit REPLICA IDENTITY DEFAULT",
    );
    expect_command_result(&url, "check-config", 2, "a publication includes revocations,");
    await_log(&start_relay(&url, |options| enable_devices(options, &url)), "a publication includes revocations,");
    postgres.run_as_superuser("plain", "ALTER TABLE revocations REPLICA IDENTITY FULL");
    expect_command_result(&url, "check-config", 0, "");

    let connections = "SELECT count(*) FROM pg_stat_activity WHERE usename = 'app'";
    wait_until("the earlier connections end", || postgres.run_as_superuser("plain", connections) == "0");
    postgres.run_as_superuser("plain", "ALTER ROLE app CONNECTION LIMIT 1");
    expect_startup_failure(
        &[("AEP_SESSIONS", "on"), ("AEP_SESSION_DATABASE_URL", &url)],
        1,
        "CONNECTION LIMIT of the role is 1",
    );
}

#[test]
#[ignore = "needs PostgreSQL"]
fn an_account_command_upgrades_the_tables_although_it_cannot_see_other_connections() {
    let postgres = Postgres::start();
    let url = database_url(postgres.port);
    expect_command_result(&url, "account add ann", 0, "");
    let to_schema_2 = "DELETE FROM accounts_schema WHERE step = 3; ALTER TABLE credential DROP jwt_id;
                       ALTER TABLE device_deletion DROP deleted_at_ms; DROP TABLE jwt_cutoff;
                       DROP INDEX push_token_by_credential";
    run_psql(&url, to_schema_2);
    postgres.run_as_superuser("plain", "REVOKE SELECT ON pg_stat_activity FROM PUBLIC");
    expect_command_result(&url, "account list", 0, "ann");
    assert_eq!(run_psql(&url, "SELECT max(step) FROM accounts_schema"), "3");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_pooler_works_with_a_single_connection_but_is_refused_in_statement_mode() {
    require::program_path("pgbouncer");
    let mut postgres = Postgres::start();
    postgres.run_as_superuser("plain", "ALTER ROLE app CONNECTION LIMIT 1");
    let port = postgres.start_pgbouncer();
    await_active(&start_relay(&database_url(port), |_| {}));

    let file = postgres.files.file_path("pgbouncer.ini");
    fs::write(&file, fs::read_to_string(&file).unwrap().replace("= transaction", "= statement")).unwrap();
    run_psql(&app_role_url(&[port], "pgbouncer"), "RELOAD");
    expect_database_rejected(&database_url(port), "statement pooling mode");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn database_settings_that_risk_losing_tasks_cause_warnings() {
    let postgres = Postgres::start();
    let url = database_url(postgres.port);
    expect_command_result(&url, "migrate", 0, "");
    let quiet = String::from_utf8(run_cli(&url, "check-config").stdout).unwrap();
    postgres.run_as_superuser(
        "plain",
        "ALTER TABLE delivery_event SET UNLOGGED; ALTER TABLE delivery_pending SET (autovacuum_enabled = off, fillfactor = 90);
         ALTER ROLE app SET synchronous_commit = local",
    );
    postgres.run_as_superuser("plain", "ALTER SYSTEM SET synchronous_standby_names = 'absent'");
    postgres.run_pg_ctl("restart -D primary");
    let server = start_active_relay(&url, |_| {});
    await_log(&server, "fsync is off");
    for warning in
        ["unlogged tables delivery_event;", "vacuuming is off (delivery_pending)", "synchronous_commit is local"]
    {
        assert!(!quiet.contains(warning), "{quiet}");
        expect_command_result(&url, "check-config", 0, warning);
        await_log(&server, warning);
    }
}
