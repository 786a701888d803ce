//! Finds the privileges and settings of a PostgreSQL database that keep a store from working or endanger its data.
//!
//! A missing privilege, another program's table of the same name, or row-level security without a policy makes
//! `check-config` exit with status 2. It also stops startup, unless it concerns an account database that can still be
//! opened. For the session database, a wrong URL, a refused login or a newer schema stops startup too, with status 1.

use tokio_postgres::types::Type;
use tracing::debug;

use super::{PostgresEngine, sql_error};
use crate::store::error::{SqlError, SqlResult};

/// A table's name, and the privileges that the relay needs on it, separated by spaces. A store's first table is the one
/// that records its schema version.
pub(in crate::store) type TableUse = (&'static str, &'static str);

/// A query that selects the names or values that are wrong, and a message in which `{}` stands for them. The query may
/// read `used`, which has the `pg_class` row and the needed `privileges` of each of the store's existing tables, and
/// `$1`, the names of all its tables.
pub(in crate::store) type DatabaseRule = (&'static str, &'static str);

/// How to get tables that the relay's role cannot create or use.
const MIGRATE_ADVICE: &str =
    "run aep-relay migrate as the tables' owner, then grant this role SELECT, INSERT, UPDATE and DELETE on them";

/// Conditions under which the relay's statements fail or miss rows.
const UNUSABLE: &[DatabaseRule] = &[
    (
        "WITH named AS (
             SELECT relname, nspname FROM pg_class JOIN pg_namespace n ON n.oid = relnamespace
             WHERE relname = ANY ($1) AND nspname = ANY (current_schemas(false))
         ) SELECT relname FROM named WHERE nspname = current_schema() AND NOT EXISTS (SELECT FROM named WHERE relname = $1[1])",
        "the relay needs table names that are already taken ({}); use another schema or database",
    ),
    (
        "SELECT string_agg(privilege, '/') || ' on ' || relname FROM used, unnest(string_to_array(privileges, ' ')) privilege
         WHERE NOT has_table_privilege(used.oid, privilege) GROUP BY relname",
        "the role lacks {}; grant it SELECT, INSERT, UPDATE and DELETE on the relay's tables",
    ),
    (
        "SELECT relname FROM used
         WHERE row_security_active(used.oid) AND NOT EXISTS (SELECT FROM pg_policy WHERE polrelid = used.oid)",
        "row-level security hides all rows of {}; disable it for the relay's tables",
    ),
    (
        "SELECT DISTINCT relname FROM used JOIN pg_namespace n ON n.oid = relnamespace
             JOIN pg_publication_tables ON schemaname = nspname AND tablename = relname JOIN pg_publication USING (pubname)
         WHERE (pubupdate AND privileges ~ 'UPDATE' OR pubdelete AND privileges ~ 'DELETE') AND (relreplident = 'n'
             OR relreplident = 'd' AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = used.oid AND indisprimary))",
        "a publication includes {}, which then cannot be changed without a replica identity; run ALTER TABLE with \
         REPLICA IDENTITY FULL",
    ),
];

/// Conditions under which the tables cannot be created or upgraded.
const NOT_MIGRATABLE: &[DatabaseRule] = &[
    (
        "SELECT current_setting('search_path') WHERE current_schema() IS NULL",
        "no schema in the search path ({}) exists and gives the role USAGE",
    ),
    (
        "SELECT current_schema() WHERE NOT has_schema_privilege(current_schema(), 'CREATE')",
        "the role lacks CREATE on the schema {}",
    ),
    ("SELECT relname FROM used WHERE NOT pg_has_role(relowner, 'USAGE')", "the role does not own {}"),
];

/// Conditions under which the relay works, but can lose data.
const RISKY: &[DatabaseRule] = &[
    ("SELECT 'fsync' WHERE current_setting('fsync') = 'off'", "{} is off, so a power failure can lose committed data"),
    (
        "SELECT 'synchronous_commit'
         WHERE current_setting('synchronous_commit') = 'local' AND current_setting('synchronous_standby_names') <> ''",
        "{} is local, so commits do not wait for the synchronous replica, and promoting it can lose them",
    ),
    (
        "SELECT relname FROM used WHERE relpersistence = 'u'",
        "a crash or failover of the database empties the unlogged tables {}; run ALTER TABLE with SET LOGGED",
    ),
    (
        "SELECT relname FROM used
         WHERE row_security_active(used.oid) AND EXISTS (SELECT FROM pg_policy WHERE polrelid = used.oid)",
        "row-level security applies to {}, and the relay ignores any rows that a policy hides",
    ),
    (
        "SELECT name FROM unnest(ARRAY['autovacuum', 'track_counts']) name WHERE current_setting(name) = 'off'
         UNION ALL SELECT relname FROM used, pg_options_to_table(reloptions)
         WHERE CASE option_name WHEN 'autovacuum_enabled' THEN NOT option_value::boolean END",
        "automatic vacuuming is off ({}), so the tables keep growing unless you run VACUUM",
    ),
];

/// The results of an inspection, as messages for the operator.
#[derive(Debug, Default)]
pub(in crate::store) struct DatabaseFindings {
    pub(in crate::store) errors: Vec<String>,
    pub(in crate::store) warnings: Vec<String>,
}

impl DatabaseFindings {
    /// Returns the warnings, or fails if there are errors.
    pub(in crate::store) fn into_warnings(self) -> SqlResult<Vec<String>> {
        if self.errors.is_empty() { Ok(self.warnings) } else { Err(SqlError::Failed(self.errors.join("; "))) }
    }
}

impl PostgresEngine {
    /// Inspects the server, the role and those `tables` that exist. `risks` are the store's own rules for warnings.
    pub(in crate::store) fn inspect_settings_and_privileges(
        &mut self,
        tables: &[TableUse],
        risks: &[DatabaseRule],
    ) -> SqlResult<DatabaseFindings> {
        let errors = self.violated_rule_messages(tables, UNUSABLE)?;
        Ok(DatabaseFindings { errors, warnings: self.violated_rule_messages(tables, &[RISKY, risks].concat())? })
    }

    /// Fails unless the role may create or upgrade `tables`. Changes nothing.
    pub(in crate::store) fn check_migration_privileges(&mut self, tables: &[TableUse]) -> SqlResult<()> {
        let reasons = self.violated_rule_messages(tables, NOT_MIGRATABLE)?;
        if reasons.is_empty() { Ok(()) } else { Err(migration_error(SqlError::Failed(reasons.join(", and ")))) }
    }

    /// Returns the message of each rule whose query selects anything. Skips the rules that the server refuses to run,
    /// because a database may hide system catalogs that the relay does not otherwise need.
    pub(in crate::store) fn violated_rule_messages(
        &mut self,
        tables: &[TableUse],
        rules: &[DatabaseRule],
    ) -> SqlResult<Vec<String>> {
        // The transaction replaces the role's timeouts, and shows whether a pooler allows transactions.
        self.begin_transaction("")?;
        let mut messages = Vec::new();
        for (query, message) in rules {
            match self.query_comma_separated_items(tables, query) {
                Ok(items) => messages.extend(items.map(|items| message.replace("{}", &items))),
                Err(error) => {
                    self.roll_back_transaction();
                    let SqlError::Failed(why) = error else { return Err(error) };
                    debug!("skipping a check of the database: {why}");
                    self.begin_transaction("")?;
                }
            }
        }
        self.roll_back_transaction();
        Ok(messages)
    }

    /// Runs a rule's query. Returns the items that it selects, separated by commas.
    fn query_comma_separated_items(&mut self, tables: &[TableUse], query: &str) -> SqlResult<Option<String>> {
        let (names, privileges): (Vec<&str>, Vec<&str>) = tables.iter().copied().unzip();
        // Until the store's first table exists, tables with the other names belong to another program.
        let query = format!(
            "WITH used AS (
                 SELECT c.*, privileges FROM unnest($1, $2) t (name, privileges) JOIN pg_class c ON c.oid = to_regclass(name)
                 WHERE to_regclass($1[1]) IS NOT NULL
             ) SELECT string_agg(item::text, ', ' ORDER BY item::text) FROM ({query}) found (item)"
        );
        self.restart_timeout();
        let rows = self.query(&query, &[(&names, Type::TEXT_ARRAY), (&privileges, Type::TEXT_ARRAY)])?;
        rows.first().map_or(Ok(None), |row| row.try_get(0)).map_err(|error| sql_error(&error))
    }
}

/// Adds advice to the error of a migration that the server has refused.
pub(in crate::store) fn migration_error(error: SqlError) -> SqlError {
    match error {
        SqlError::Failed(why) => {
            SqlError::Failed(format!("cannot create or upgrade the tables: {why}; {MIGRATE_ADVICE}"))
        }
        error => error,
    }
}
