//! Privileges and settings of real databases: those that must work, and those that the relay must object to.

use std::fs;
use std::process::Output;

use super::roles::expect_no_start;
use super::{TOKEN, active, await_active, await_log, database, relay};
use crate::client::{Server, Stream, ack, nack, task, tracked, with};
use crate::support::postgres::{Postgres, psql, url};
use crate::support::{Options, require, wait_until};

const MANUAL: &str = include_str!("../../../docs/reference/postgresql.md");

/// Returns the manual's SQL block that contains `text`, for the test's roles and database.
fn manual_sql(text: &str) -> String {
    let mut blocks = MANUAL.split("```").filter_map(|block| block.strip_prefix("sql\n"));
    let block = blocks.find(|block| block.contains(text)).unwrap();
    block.replace("DATABASE relay", "DATABASE plain").replace("relay_owner", "admin").replace(" relay", " app")
}

/// Runs a command with sessions and accounts in the database at `url`.
fn run(url: &str, command: &str) -> Output {
    let mut options = Options::default();
    with_devices(options.token(TOKEN).env("AEP_SESSIONS", "on").env("AEP_SESSION_DATABASE_URL", url), url);
    options.command().args(command.split(' ')).output().unwrap()
}

fn with_devices(options: &mut Options, url: &str) {
    options.env("AEP_DEVICES", "on").env("AEP_DATABASE_URL", url);
}

/// Runs a command, and expects this status and this text in its output or errors.
#[track_caller]
fn expect(url: &str, command: &str, status: i32, text: &str) {
    let output = run(url, command);
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.code() == Some(status) && printed.contains(text), "{text}: {}: {printed}", output.status);
}

/// Expects both `check-config` and startup to refuse the session database.
#[track_caller]
fn expect_refused(url: &str, reason: &str) {
    expect(url, "check-config", 2, reason);
    expect_no_start(&[("AEP_SESSIONS", "on"), ("AEP_SESSION_DATABASE_URL", url)], 1, reason);
}

/// Leaves a pending task and a dead letter in the store, and checks that the next relay has both.
#[track_caller]
fn expect_tasks_survive_a_restart(start: impl Fn() -> Server) {
    let mut first = start();
    let mut stream = Stream::first(&first, "s");
    first.subscribe("s", &mut stream, tracked());
    let tasks = [task(), task(), with(task(), "payload", "it's \\ 100% 日本")];
    first.submit(&tasks);
    stream.expect_tasks(&tasks);
    first.accept("s", &[ack(&tasks[0]), nack(&tasks[1], false)]);
    assert!(first.term().success());
    let second = start();
    assert_eq!((second.stat("pending"), second.stat("deadLettered")), (1, 1));
    assert_eq!(Stream::open(&second, "s").skip_to("task.submitted")["payload"], tasks[2]["payload"]);
    for server in [&first, &second] {
        assert!(!server.stderr().contains("ERROR"), "{}", server.stderr());
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_store_loads_although_its_queries_outlast_the_timeouts_of_the_role() {
    let postgres = Postgres::start();
    let url = database(postgres.port);
    let mut first = active(&url, |_| {});
    first.enrol("s", tracked());
    let tasks = [task(), task()];
    first.submit(&tasks);
    assert!(first.term().success());
    // These policies make every query on the tables take as long as one on a large store.
    for table in ["delivery_pending", "delivery_subscription", "delivery_event"] {
        let slow = format!(
            "ALTER TABLE {table} ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
             CREATE POLICY slow ON {table} USING ((SELECT true FROM pg_sleep(0.25)))"
        );
        postgres.admin("plain", &slow);
    }
    // `transaction_timeout` exists from PostgreSQL 17 on.
    let timeouts = "SELECT name FROM pg_settings
                    WHERE name ~ '^(statement|transaction|lock|idle_in_transaction_session)_timeout$'";
    for name in postgres.admin("plain", timeouts).lines() {
        postgres.admin("plain", &format!("ALTER ROLE app SET {name} = '200ms'"));
    }
    let second = active(&url, |_| {});
    Stream::open(&second, "s").expect_tasks(&tasks);
    second.accept("s", &[ack(&tasks[0])]);
    assert_eq!(postgres.admin("plain", "SELECT count(*) FROM delivery_pending"), "1");
    assert!(!second.stderr().contains("cannot read"), "{}", second.stderr());
}

#[test]
#[ignore = "needs PostgreSQL"]
fn unusual_defaults_of_the_role_change_nothing() {
    let postgres = Postgres::start();
    postgres.admin("postgres", "DROP DATABASE plain");
    postgres.admin("postgres", "CREATE DATABASE plain OWNER app ENCODING LATIN1 TEMPLATE template0");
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
        postgres.admin("plain", &format!("ALTER ROLE app SET {setting}"));
    }
    let url = database(postgres.port);
    expect_tasks_survive_a_restart(|| active(&url, |_| {}));
    expect(&url, "check-config", 0, "in the account database, the encoding is LATIN1");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_commit_succeeds_after_the_server_has_closed_the_idle_connection() {
    let postgres = Postgres::start();
    postgres.admin("plain", "ALTER ROLE app SET idle_session_timeout = '500ms'");
    let server = active(&database(postgres.port), |_| {});
    server.enrol("s", tracked());
    let connections = "SELECT count(*) FROM pg_stat_activity WHERE usename = 'app'";
    wait_until("the server closes the connections", || postgres.admin("plain", connections) == "0");
    server.submit(&[task()]);
    assert_eq!((super::stored(&postgres).len(), server.metric("lease_losses", "")), (1, 0));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn the_least_privilege_recipe_works_and_check_config_finds_each_missing_step() {
    let postgres = Postgres::start();
    postgres.admin("plain", "ALTER DATABASE plain OWNER TO admin; REVOKE CREATE ON SCHEMA public FROM PUBLIC");
    let (url, owner) = (database(postgres.port), postgres.admin_url("plain"));
    let grant = || postgres.admin("plain", &manual_sql("ON ALL TABLES IN SCHEMA public"));
    expect_refused(&url, "the role lacks CREATE on the schema public; run aep-relay migrate");
    expect(&url, "migrate", 1, "permission denied");

    // An account command creates only the account tables.
    expect(&owner, "account list", 0, "");
    expect(&url, "check-config", 2, "SELECT/INSERT/UPDATE/DELETE on device,");
    grant();
    expect_refused(&url, "run aep-relay migrate");
    expect(&owner, "migrate", 0, "the session and lease tables in AEP_SESSION_DATABASE_URL are up to date");
    expect_refused(&url, "SELECT/INSERT/UPDATE/DELETE on delivery_pending,");
    grant();
    expect(&url, "check-config", 0, "");
    expect(&url, "migrate", 0, "the account tables in AEP_DATABASE_URL are up to date");
    expect(&url, "account add ann", 0, "");
    expect_tasks_survive_a_restart(|| active(&url, |options| with_devices(options, &url)));

    postgres.admin("plain", "REVOKE DELETE ON delivery_dead_letter FROM app");
    expect_refused(&url, "the role lacks DELETE on delivery_dead_letter;");
}

#[test]
#[ignore = "needs PostgreSQL and pgbouncer"]
fn the_schema_recipe_keeps_every_table_out_of_public_also_through_pgbouncer() {
    require::program("pgbouncer");
    let mut postgres = Postgres::start();
    postgres.admin("plain", &manual_sql("CREATE SCHEMA"));
    let pooled = database(postgres.bouncer());
    expect_tasks_survive_a_restart(|| active(&pooled, |options| with_devices(options, &pooled)));
    let schemas = "SELECT DISTINCT schemaname FROM pg_tables WHERE tableowner = 'app'";
    assert_eq!(postgres.admin("plain", schemas), "aep");

    // The URL can select a schema too, but PgBouncer refuses that.
    postgres.admin("plain", "CREATE SCHEMA other AUTHORIZATION app");
    let option = "&options=-csearch_path%3Dother";
    assert_eq!(active(&(database(postgres.port) + option), |_| {}).stat("pending"), 0);
    expect_refused(&(pooled + option), "unsupported startup parameter");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn tables_of_another_program_matter_only_in_the_schema_of_the_relay() {
    let postgres = Postgres::start();
    let url = database(postgres.port);
    postgres.admin("plain", "CREATE TABLE account (); CREATE TABLE delivery_event ()");
    expect(&url, "check-config", 2, "table names that are already taken (account)");
    expect_no_start(&[("AEP_SESSIONS", "on"), ("AEP_SESSION_DATABASE_URL", &url)], 1, "already taken (delivery_event)");

    // The default search path has the schema that is named after the role, and then `public`.
    postgres.admin("plain", "CREATE SCHEMA app AUTHORIZATION app");
    expect(&url, "check-config", 0, "");
    expect_tasks_survive_a_restart(|| active(&url, |options| with_devices(options, &url)));
    expect(&url, "check-config", 0, "");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn hidden_system_catalogs_disable_only_the_checks_that_read_them() {
    let postgres = Postgres::start();
    let url = database(postgres.port);
    postgres.admin("plain", "REVOKE SELECT ON pg_roles, pg_database, pg_policy, pg_publication FROM PUBLIC");
    expect(&url, "check-config", 0, "");
    expect_tasks_survive_a_restart(|| active(&url, |options| with_devices(options, &url)));

    postgres.admin("plain", "ALTER TABLE delivery_event SET UNLOGGED");
    expect(&url, "check-config", 0, "unlogged tables delivery_event;");
    postgres.admin("plain", "REVOKE DELETE ON delivery_pending FROM app");
    expect_refused(&url, "the role lacks DELETE on delivery_pending;");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn settings_that_cannot_work_stop_startup_and_check_config() {
    let postgres = Postgres::start();
    let url = database(postgres.port);
    expect(&url, "migrate", 0, "");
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
        postgres.admin("plain", change);
        expect_refused(&url, reason);
        postgres.admin("plain", undo);
    }

    postgres.admin(
        "plain",
        "CREATE PUBLICATION changes FOR ALL TABLES; ALTER TABLE delivery_commit REPLICA IDENTITY DEFAULT",
    );
    expect(&url, "check-config", 2, "a publication includes revocations,");
    await_log(&relay(&url, |options| with_devices(options, &url)), "a publication includes revocations,");
    postgres.admin("plain", "ALTER TABLE revocations REPLICA IDENTITY FULL");
    expect(&url, "check-config", 0, "");

    let connections = "SELECT count(*) FROM pg_stat_activity WHERE usename = 'app'";
    wait_until("the earlier connections end", || postgres.admin("plain", connections) == "0");
    postgres.admin("plain", "ALTER ROLE app CONNECTION LIMIT 1");
    expect_no_start(
        &[("AEP_SESSIONS", "on"), ("AEP_SESSION_DATABASE_URL", &url)],
        1,
        "CONNECTION LIMIT of the role is 1",
    );
}

#[test]
#[ignore = "needs PostgreSQL"]
fn an_account_command_upgrades_the_tables_although_it_cannot_see_other_connections() {
    let postgres = Postgres::start();
    let url = database(postgres.port);
    expect(&url, "account add ann", 0, "");
    let to_schema_2 = "DELETE FROM accounts_schema WHERE step = 3; ALTER TABLE credential DROP jwt_id;
                       ALTER TABLE device_deletion DROP deleted_at_ms; DROP TABLE jwt_cutoff;
                       DROP INDEX push_token_by_credential";
    psql(&url, to_schema_2);
    postgres.admin("plain", "REVOKE SELECT ON pg_stat_activity FROM PUBLIC");
    expect(&url, "account list", 0, "ann");
    assert_eq!(psql(&url, "SELECT max(step) FROM accounts_schema"), "3");
}

#[test]
#[ignore = "needs PostgreSQL and pgbouncer"]
fn a_pooler_may_share_a_single_connection_but_must_allow_transactions() {
    require::program("pgbouncer");
    let mut postgres = Postgres::start();
    postgres.admin("plain", "ALTER ROLE app CONNECTION LIMIT 1");
    let port = postgres.bouncer();
    await_active(&relay(&database(port), |_| {}));

    let file = postgres.files.path("pgbouncer.ini");
    fs::write(&file, fs::read_to_string(&file).unwrap().replace("= transaction", "= statement")).unwrap();
    psql(&url(&[port], "pgbouncer"), "RELOAD");
    expect_refused(&database(port), "statement pooling mode");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn settings_that_endanger_tasks_are_warnings() {
    let postgres = Postgres::start();
    let url = database(postgres.port);
    expect(&url, "migrate", 0, "");
    let quiet = String::from_utf8(run(&url, "check-config").stdout).unwrap();
    postgres.admin(
        "plain",
        "ALTER TABLE delivery_event SET UNLOGGED; ALTER TABLE delivery_pending SET (autovacuum_enabled = off, fillfactor = 90);
         ALTER ROLE app SET synchronous_commit = local",
    );
    postgres.admin("plain", "ALTER SYSTEM SET synchronous_standby_names = 'absent'");
    postgres.control("restart -D primary");
    let server = active(&url, |_| {});
    await_log(&server, "fsync is off");
    for warning in
        ["unlogged tables delivery_event;", "vacuuming is off (delivery_pending)", "synchronous_commit is local"]
    {
        assert!(!quiet.contains(warning), "{quiet}");
        expect(&url, "check-config", 0, warning);
        await_log(&server, warning);
    }
}
