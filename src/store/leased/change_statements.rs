//! The kinds of change to a store, each with the statement that applies many changes of that kind.
//!
//! A statement receives one array per column, which it reads as the table `e`. Updates and deletes first look up each
//! row's `ctid` in a subquery that the planner cannot flatten (`OFFSET 0`). With an ordinary join and a queue's stale
//! statistics, the planner may read the whole table once per commit.

use crate::store::letter_limits::SUMMARY_COLUMNS;
use crate::store::rows::ENDED_KEPT_MS;

/// A kind of change. A batch applies the kinds in this order, which follows the life of a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ChangeKind {
    SaveSession,
    SaveSessionState,
    SaveSubscription,
    SaveEvent,
    Track,
    Attempt,
    Reject,
    SaveLease,
    ReleaseLease,
    Settle,
    Reach,
    DropEvents,
    DropSubscription,
    EndSession,
    SaveEndedSession,
    SaveDeadLetter,
    DropDeadLetter,
    DropNoSubscriberLetter,
    AcknowledgeDeadLetters,
    SaveRecentEvents,
}

const PENDING_KEY: &str = "session, sequence, subscription";
const TRACKED: &str = "event_id, previous_sequence, attempts, last_attempt_at_ms, expires_at_ms, max_attempts, \
                       backoff_ms, backoff_multiplier, max_backoff_ms, ack_timeout_ms";
const REJECTED: &str = "rejected_attempt, rejected_at_ms, rejection, retryable";
const LEASED: &str = "leased_attempt, worker, task_hash, lease_ms";
const LETTER: &str = "tenant, event_id, id, session, incarnation, subscription_id, created_at_ms, payload";
/// Selects the dead letter without a subscriber that has the tenant and key of `e`. Only the index by event can serve it.
pub(super) const NO_SUBSCRIBER_LETTER: &str = "SELECT ctid AS found FROM delivery_dead_letter letter
    WHERE letter.event_id = e.event_id AND letter.subscription_id = ''
        AND (letter.store, letter.tenant) IS NOT DISTINCT FROM ($1, e.tenant) OFFSET 0";

impl ChangeKind {
    /// Returns how many leading columns identify the changed row, if one statement must not change a row twice.
    pub(super) const fn key_columns(self) -> Option<usize> {
        match self {
            Self::SaveSession | Self::SaveSessionState | Self::SaveEndedSession => Some(1),
            Self::SaveSubscription | Self::Reach => Some(2),
            Self::Track | Self::Attempt | Self::Reject | Self::SaveLease | Self::ReleaseLease => Some(3),
            _ => None,
        }
    }

    /// Returns the statements to run, in order. Those for dead letters return the rows that they affect.
    pub(super) fn statements(self) -> Vec<String> {
        let statement = match self {
            Self::SaveSession => {
                let columns = "name, tenant, heartbeat_ms, sequence_reserved, created_at_ms";
                // An older row may follow a newer one, and must not undo `replayable_since`.
                let since = "replayable_since = coalesce(excluded.replayable_since, t.replayable_since)";
                let insert = insert_sql("session", &format!("incarnation, replayable_since, {columns}"));
                format!("{insert} {}, {since}", on_conflict_clause("incarnation", columns))
            }
            Self::SaveSessionState => update_sql("session", "incarnation", "is_ready, dormant_since_ms"),
            Self::SaveSubscription => {
                upsert_sql("subscription", "session, number", "id, source, filter, mode, created_at_ms, last_sequence")
            }
            Self::SaveEvent => {
                let columns = "session, sequence, event_id, mode, arrived_at_ms, expires_at_ms, replayable, posted";
                insert_sql("event", columns) + " ON CONFLICT DO NOTHING"
            }
            Self::Track => {
                let replaced = format!("{TRACKED}, {REJECTED}, {LEASED}, worker_failures");
                insert_sql("pending", &format!("{PENDING_KEY}, {TRACKED}")) + &on_conflict_clause(PENDING_KEY, &replaced)
            }
            Self::Attempt => update_sql("pending", PENDING_KEY, "attempts, last_attempt_at_ms"),
            Self::Reject => update_sql("pending", PENDING_KEY, REJECTED),
            Self::SaveLease => update_sql("pending", PENDING_KEY, LEASED),
            Self::ReleaseLease => update_sql("pending", PENDING_KEY, "leased_attempt, worker, worker_failures"),
            Self::Settle => delete_sql("pending", PENDING_KEY),
            Self::Reach => {
                update_sql("subscription", "session, number", "last_sequence") + " AND t.last_sequence < e.last_sequence"
            }
            Self::DropEvents => delete_where_sql(
                "event",
                "session, first, next",
                "t.session = e.session AND t.sequence >= e.first AND t.sequence < e.next AND NOT EXISTS (
                     SELECT FROM delivery_pending p
                     WHERE p.store = $1 AND p.session = t.session AND p.sequence = t.sequence OFFSET 0
                 )",
            ),
            Self::DropSubscription => {
                return vec![delete_sql("subscription", "session, number"), delete_sql("pending", "session, subscription")];
            }
            Self::EndSession => {
                return vec![delete_sql("session", "incarnation"), delete_sql("subscription", "session"), delete_sql("pending", "session")];
            }
            Self::SaveEndedSession => {
                let expire = format!(
                    "DELETE FROM delivery_ended_session
                     WHERE store = $1 AND ended_at_ms < (SELECT max(ms) FROM unnest($4) ms) - {ENDED_KEPT_MS}"
                );
                return vec![expire, upsert_sql("ended_session", "name", "is_closed, ended_at_ms")];
            }
            Self::SaveDeadLetter => {
                format!("{} ON CONFLICT DO NOTHING RETURNING {SUMMARY_COLUMNS}", insert_sql("dead_letter", LETTER))
            }
            Self::DropNoSubscriberLetter => format!(
                "DELETE FROM delivery_dead_letter
                 WHERE ctid = ANY (ARRAY (SELECT found FROM {}, LATERAL ({NO_SUBSCRIBER_LETTER}) matches))
                 RETURNING {SUMMARY_COLUMNS}",
                parameter_table_sql("tenant, event_id")
            ),
            Self::DropDeadLetter => delete_sql("dead_letter", "id") + " RETURNING " + SUMMARY_COLUMNS,
            Self::AcknowledgeDeadLetters => format!(
                "SELECT id, payload, sequence FROM {}, LATERAL (
                     SELECT id, payload FROM delivery_dead_letter t
                     WHERE t.event_id = e.event_id AND t.session = e.session
                         AND (t.store, t.tenant) IS NOT DISTINCT FROM ($1, e.tenant) OFFSET 0
                 ) letters",
                parameter_table_sql("session, tenant, event_id, sequence")
            ),
            // Each new row deletes a few of the oldest, which keeps up with any rate and needs no further index.
            Self::SaveRecentEvents => "WITH expired AS (
                     DELETE FROM delivery_recent_events WHERE ctid = ANY (ARRAY (
                         SELECT found FROM (
                             SELECT ctid AS found, accepted_at_ms FROM delivery_recent_events WHERE store = $1
                             ORDER BY id LIMIT 8 * cardinality($2)
                         ) oldest WHERE abs(accepted_at_ms - $2[1]) > $4[1]
                     ))
                 )
                 INSERT INTO delivery_recent_events (store, accepted_at_ms, fingerprints) SELECT $1, * FROM unnest($2, $3)"
                .to_owned(),
        };
        vec![statement]
    }
}

/// Returns the parameters from `$2` on as the table `e`.
fn parameter_table_sql(columns: &str) -> String {
    let arrays: Vec<_> = columns.split(", ").zip(2..).map(|(_, number)| format!("${number}")).collect();
    format!("unnest({}) e ({columns})", arrays.join(", "))
}

/// Formats each of `columns` and joins the results.
fn format_and_join_columns(columns: &str, separator: &str, format: impl Fn(&str) -> String) -> String {
    columns.split(", ").map(format).collect::<Vec<_>>().join(separator)
}

/// Returns the statement that inserts rows with `columns` into `delivery_{table}`.
pub(super) fn insert_sql(table: &str, columns: &str) -> String {
    format!("INSERT INTO delivery_{table} AS t (store, {columns}) SELECT $1, e.* FROM {}", parameter_table_sql(columns))
}

fn on_conflict_clause(key: &str, columns: &str) -> String {
    let assignments = format_and_join_columns(columns, ", ", |column| format!("{column} = excluded.{column}"));
    format!(" ON CONFLICT (store, {key}) DO UPDATE SET {assignments}")
}

fn upsert_sql(table: &str, key: &str, columns: &str) -> String {
    insert_sql(table, &format!("{key}, {columns}")) + &on_conflict_clause(key, columns)
}

fn key_match_condition(key: &str) -> String {
    format_and_join_columns(key, " AND ", |column| format!("t.{column} = e.{column}"))
}

/// Returns `e`, joined with the `ctid` of each row that meets `condition`, as the column `found`.
fn matching_row_join_sql(table: &str, columns: &str, condition: &str) -> String {
    format!(
        "{}, LATERAL (SELECT ctid AS found FROM delivery_{table} t WHERE t.store = $1 AND {condition} OFFSET 0) matches",
        parameter_table_sql(columns)
    )
}

fn update_sql(table: &str, key: &str, columns: &str) -> String {
    let assignments = format_and_join_columns(columns, ", ", |column| format!("{column} = e.{column}"));
    let lookup = matching_row_join_sql(table, &format!("{key}, {columns}"), &key_match_condition(key));
    format!(
        "UPDATE delivery_{table} t SET {assignments} FROM (SELECT * FROM {lookup} OFFSET 0) e WHERE t.ctid = e.found"
    )
}

fn delete_sql(table: &str, key: &str) -> String {
    delete_where_sql(table, key, &key_match_condition(key))
}

fn delete_where_sql(table: &str, columns: &str, condition: &str) -> String {
    format!(
        "DELETE FROM delivery_{table} WHERE ctid = ANY (ARRAY (SELECT found FROM {}))",
        matching_row_join_sql(table, columns, condition)
    )
}
