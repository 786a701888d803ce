//! The tables of the delivery stores in PostgreSQL. A released step of [`MIGRATIONS`] never changes.
//!
//! The columns are those of `delivery.db`, plus `store`. Strings are `bytea`, so that no client's text can fail a
//! commit, and so that order does not depend on the database's encoding or collation.

use tokio_postgres::types::Type;

use crate::store::error::{SqlError, SqlResult};
use crate::store::postgres::PostgresEngine;
use crate::store::postgres::privilege_and_setting_checks::{TableUse, migration_error};
use crate::store::row_reader::RowReader;

/// Each step leads to the next schema version.
const MIGRATIONS: &[&str] = &["
    CREATE TABLE delivery_store (
        id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
        name text NOT NULL UNIQUE,
        term bigint NOT NULL DEFAULT 0,
        instance bigint,
        holder bigint,
        address bytea,
        routes_devices boolean NOT NULL DEFAULT false,
        expires_at timestamptz NOT NULL DEFAULT '1970-01-01 00:00Z'
    );
    CREATE UNIQUE INDEX delivery_store_for_devices ON delivery_store (routes_devices) WHERE routes_devices;
    CREATE TABLE delivery_commit (
        store bigint PRIMARY KEY,
        holder bigint,
        number bigint NOT NULL DEFAULT 0,
        previous bigint NOT NULL DEFAULT 0
    );
    CREATE TABLE delivery_session (
        store bigint NOT NULL,
        incarnation bigint NOT NULL,
        name bytea NOT NULL,
        tenant bytea,
        heartbeat_ms bigint NOT NULL,
        sequence_reserved bigint NOT NULL,
        replayable_since bigint,
        created_at_ms bigint NOT NULL,
        is_ready bigint NOT NULL DEFAULT 1,
        dormant_since_ms bigint,
        PRIMARY KEY (store, incarnation)
    );
    CREATE TABLE delivery_ended_session (
        store bigint NOT NULL,
        name bytea NOT NULL,
        is_closed bigint NOT NULL,
        ended_at_ms bigint NOT NULL,
        PRIMARY KEY (name, store)
    );
    CREATE INDEX delivery_ended_session_by_age ON delivery_ended_session (store, ended_at_ms);
    CREATE TABLE delivery_subscription (
        store bigint NOT NULL,
        session bigint NOT NULL,
        number bigint NOT NULL,
        id bytea NOT NULL,
        source bytea NOT NULL,
        filter bytea NOT NULL,
        mode bytea NOT NULL,
        created_at_ms bigint NOT NULL,
        last_sequence bigint NOT NULL,
        PRIMARY KEY (store, session, number)
    );
    CREATE TABLE delivery_event (
        store bigint NOT NULL,
        session bigint NOT NULL,
        sequence bigint NOT NULL,
        arrived_at_ms bigint NOT NULL,
        expires_at_ms bigint,
        replayable bigint NOT NULL,
        event_id bytea NOT NULL,
        mode bytea NOT NULL,
        posted bytea NOT NULL,
        PRIMARY KEY (store, session, sequence)
    );
    CREATE INDEX delivery_event_by_id ON delivery_event (store, session, event_id, sequence) INCLUDE (arrived_at_ms)
        WHERE replayable = 1;
    CREATE TABLE delivery_pending (
        store bigint NOT NULL,
        session bigint NOT NULL,
        sequence bigint NOT NULL,
        subscription bigint NOT NULL,
        event_id bytea NOT NULL,
        previous_sequence bigint NOT NULL,
        attempts bigint NOT NULL,
        last_attempt_at_ms bigint,
        expires_at_ms bigint,
        max_attempts bigint,
        backoff_ms bigint,
        backoff_multiplier double precision,
        max_backoff_ms bigint,
        ack_timeout_ms bigint,
        rejected_attempt bigint,
        rejected_at_ms bigint,
        rejection bytea,
        retryable bigint,
        leased_attempt bigint,
        worker bytea,
        task_hash bigint,
        lease_ms bigint,
        worker_failures bigint,
        PRIMARY KEY (store, session, sequence, subscription)
    );
    CREATE TABLE delivery_recent_events (
        store bigint NOT NULL,
        id bigint GENERATED ALWAYS AS IDENTITY,
        accepted_at_ms bigint NOT NULL,
        fingerprints bytea NOT NULL,
        PRIMARY KEY (store, id)
    );
    CREATE TABLE delivery_dead_letter (
        store bigint NOT NULL,
        id bytea NOT NULL,
        session bytea NOT NULL,
        tenant bytea,
        incarnation bigint NOT NULL,
        subscription_id bytea NOT NULL,
        event_id bytea NOT NULL,
        created_at_ms bigint NOT NULL,
        payload bytea NOT NULL,
        PRIMARY KEY (store, id)
    );
    CREATE INDEX delivery_dead_letter_by_tenant ON delivery_dead_letter (tenant, store, id);
    CREATE INDEX delivery_dead_letter_by_session ON delivery_dead_letter (session, store, coalesce(tenant, ''), id);
    CREATE INDEX delivery_dead_letter_by_event ON delivery_dead_letter (event_id, session);

    -- The empty string stands for no tenant.
    CREATE TABLE delivery_dead_letter_count (
        store bigint NOT NULL,
        session bytea NOT NULL,
        tenant bytea NOT NULL,
        letters bigint NOT NULL,
        PRIMARY KEY (session, store, tenant)
    );
    CREATE INDEX delivery_dead_letter_count_by_size ON delivery_dead_letter_count (store, letters);
    CREATE FUNCTION delivery_count_dead_letters() RETURNS trigger LANGUAGE plpgsql AS $$
    DECLARE
        owner record;
    BEGIN
        FOR owner IN
            INSERT INTO delivery_dead_letter_count AS counted
            SELECT store, session, coalesce(tenant, ''), count(*) * TG_ARGV[0]::bigint FROM changed GROUP BY 1, 2, 3
            ON CONFLICT (session, store, tenant) DO UPDATE SET letters = counted.letters + excluded.letters
            RETURNING store, session, tenant, letters
        LOOP
            IF owner.letters <= 0 THEN
                DELETE FROM delivery_dead_letter_count
                WHERE session = owner.session AND store = owner.store AND tenant = owner.tenant;
            END IF;
        END LOOP;
        RETURN NULL;
    END $$;
    CREATE TRIGGER added AFTER INSERT ON delivery_dead_letter REFERENCING NEW TABLE AS changed
        FOR EACH STATEMENT EXECUTE FUNCTION delivery_count_dead_letters('1');
    CREATE TRIGGER removed AFTER DELETE ON delivery_dead_letter REFERENCING OLD TABLE AS changed
        FOR EACH STATEMENT EXECUTE FUNCTION delivery_count_dead_letters('-1');
"];

/// Every table, with the privileges that a relay needs. [`LEASE_TABLES`] come first.
pub(super) const TABLES: &[TableUse] = &[
    ("delivery_schema", "SELECT"),
    ("delivery_store", "SELECT INSERT UPDATE"),
    ("delivery_commit", "SELECT INSERT UPDATE"),
    ("delivery_session", "SELECT INSERT UPDATE DELETE"),
    ("delivery_ended_session", "SELECT INSERT UPDATE DELETE"),
    ("delivery_subscription", "SELECT INSERT UPDATE DELETE"),
    ("delivery_event", "SELECT INSERT DELETE"),
    ("delivery_pending", "SELECT INSERT UPDATE DELETE"),
    ("delivery_recent_events", "SELECT INSERT DELETE"),
    ("delivery_dead_letter", "SELECT INSERT DELETE"),
    ("delivery_dead_letter_count", "SELECT INSERT UPDATE DELETE"),
];

/// The tables that a relay needs if it keeps no sessions in the store.
pub(super) const LEASE_TABLES: &[TableUse] = TABLES.split_at(3).0;

/// Makes relays that start together migrate one after the other. The key spells "aep-task".
const LOCK: &str = "SELECT pg_advisory_xact_lock(x'6165702d7461736b'::bigint)";

/// Returns the schema version, which is 0 if there are no tables. Fails if it is newer than this program.
pub(super) fn schema_version(sql: &mut PostgresEngine) -> SqlResult<usize> {
    if sql.query("SELECT WHERE to_regclass('delivery_schema') IS NOT NULL", &[])?.is_empty() {
        return Ok(0);
    }
    let rows = sql.query("SELECT version FROM delivery_schema ORDER BY version DESC LIMIT 1", &[])?;
    let version = rows.first().map_or(Ok(0), |row| row.number("version"))?;
    let known = MIGRATIONS.len();
    if version > known {
        return Err(SqlError::Failed(format!(
            "the database has schema {version}, but this version supports only up to {known}; upgrade aep-relay"
        )));
    }
    Ok(version)
}

/// Creates or upgrades the tables. A current schema needs no DDL, so a role without the CREATE privilege can use it.
pub(super) fn migrate(sql: &mut PostgresEngine) -> SqlResult<()> {
    if schema_version(sql)? == MIGRATIONS.len() {
        return Ok(());
    }
    sql.begin_transaction(LOCK)?;
    let done = apply_pending_migrations(sql).and_then(|()| sql.commit_transaction(&[]));
    done.inspect_err(|_| sql.roll_back_transaction()).map_err(migration_error)
}

/// Fails if [`migrate`] would be refused. Changes nothing.
pub(super) fn check_migration_allowed(sql: &mut PostgresEngine) -> SqlResult<()> {
    if schema_version(sql)? == MIGRATIONS.len() { Ok(()) } else { sql.check_migration_privileges(TABLES) }
}

fn apply_pending_migrations(sql: &mut PostgresEngine) -> SqlResult<()> {
    sql.execute("CREATE TABLE IF NOT EXISTS delivery_schema (version bigint PRIMARY KEY)")?;
    for (step, next) in MIGRATIONS.iter().zip(1_i64..).skip(schema_version(sql)?) {
        sql.execute(step)?;
        sql.query("INSERT INTO delivery_schema VALUES ($1)", &[(&next, Type::INT8)])?;
    }
    Ok(())
}
