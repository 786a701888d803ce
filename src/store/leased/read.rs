//! Answers queries, and loads a store for a relay that has taken its lease.

use super::connection::{SqlCell, StoreConnection, cells};
use crate::store::RecoveredSessions;
use crate::store::error::SqlResult;
use crate::store::query::{SessionDeadLetterQuery, StoreQuery};
use crate::store::recent_events::RecentEventsRow;
use crate::store::recovered_state::RecoveredState;
use crate::store::row_reader::{FromRow, RowReader};
use crate::store::rows::{DeliveryQuery, PendingRow, QueryResult};

/// The most rows that one page examines.
const PAGE_ROWS_MAX: usize = 4096;
/// A page examines one event for this many of its bytes. Few events are smaller.
const SMALL_EVENT_BYTES: usize = 128;
/// The rows that one query loads at a takeover.
const LOADED_ROWS: u64 = if cfg!(test) { 3 } else { 50_000 };

const EVENT_WEIGHT: &str = "length(event_id) + length(posted)";
const LETTER_WEIGHT: &str = "length(id) + length(session) + coalesce(length(tenant), 0) + length(subscription_id) \
                             + length(event_id) + length(payload)";

pub(super) fn run_store_query(connection: &mut StoreConnection, query: &StoreQuery) -> SqlResult<QueryResult> {
    match query {
        StoreQuery::Released(question) | StoreQuery::IfSmall(question) => run_delivery_query(connection, question),
        StoreQuery::SessionLetters(SessionDeadLetterQuery { session, tenant, after, limit, bytes_max }) => {
            let candidates = "SELECT letters.* FROM delivery_dead_letter_count owner, LATERAL (
                                  SELECT * FROM delivery_dead_letter t
                                  WHERE t.session = $4 AND t.store = $1 AND coalesce(t.tenant, '') = owner.tenant
                                      AND id > $6
                                  ORDER BY id LIMIT $2
                              ) letters
                              WHERE owner.session = $4 AND owner.store = $1 AND ($5 IS NULL OR owner.tenant = $5)";
            query_dead_letters(
                connection,
                candidates,
                cells![&**session, tenant.as_deref(), &**after],
                *limit,
                *bytes_max,
            )
        }
        StoreQuery::SessionLetterCount(SessionDeadLetterQuery { session, tenant, .. }) => {
            let count = "SELECT sum(letters)::bigint AS value FROM delivery_dead_letter_count
                         WHERE session = $2 AND store = $1 AND ($3 IS NULL OR tenant = $3)";
            Ok(QueryResult::Count(connection.query_value(count, cells![&**session, tenant.as_deref()])?.unwrap_or(0)))
        }
    }
}

fn run_delivery_query(connection: &mut StoreConnection, question: &DeliveryQuery) -> SqlResult<QueryResult> {
    match question {
        DeliveryQuery::Events { session, sequences, bytes_max } => {
            let candidates =
                "SELECT * FROM delivery_event WHERE store = $1 AND session = $4 AND sequence >= $5 AND sequence < $6";
            let values = cells![*session, sequences.start, sequences.end];
            let limit = bytes_max / SMALL_EVENT_BYTES + 16;
            let (rows, more) =
                query_page(connection, [candidates, "sequence", EVENT_WEIGHT], values, limit, *bytes_max)?;
            Ok(QueryResult::Events { rows, more })
        }
        DeliveryQuery::SequenceOf { session, event_id } => {
            // An aggregate or a limit would tempt the planner to walk the primary key.
            let first = "SELECT min(sequence) AS value FROM (
                             SELECT sequence FROM delivery_event
                             WHERE store = $1 AND session = $2 AND event_id = $3 AND replayable = 1 OFFSET 0
                         ) matches";
            Ok(QueryResult::Sequence(connection.query_value(first, cells![*session, &**event_id])?))
        }
        DeliveryQuery::DeadLetters { tenant, after, limit, bytes_max } => {
            let candidates = match tenant {
                None => "SELECT * FROM delivery_dead_letter WHERE store = $1 AND id > $4",
                Some(_) => "SELECT * FROM delivery_dead_letter WHERE tenant = $5 AND store = $1 AND id > $4",
            };
            let values = cells![after.as_deref().unwrap_or_default(), tenant.as_deref()];
            query_dead_letters(connection, candidates, values, *limit, *bytes_max)
        }
        DeliveryQuery::DeadLetterCount(tenant) => {
            let count = "SELECT sum(letters)::bigint AS value FROM delivery_dead_letter_count
                         WHERE store = $1 AND tenant = $2 AND tenant <> ''";
            Ok(QueryResult::Count(connection.query_value(count, cells![&**tenant])?.unwrap_or(0)))
        }
        DeliveryQuery::DeadLetter(id) => {
            let rows = connection
                .query_all("SELECT * FROM delivery_dead_letter WHERE store = $1 AND id = $2", cells![&**id])?;
            Ok(QueryResult::DeadLetters { rows, more: false })
        }
    }
}

fn query_dead_letters(
    connection: &mut StoreConnection,
    candidates: &str,
    values: Vec<SqlCell<'_>>,
    limit: usize,
    bytes_max: usize,
) -> SqlResult<QueryResult> {
    let (rows, more) = query_page(connection, [candidates, "id", LETTER_WEIGHT], values, limit, bytes_max)?;
    Ok(QueryResult::DeadLetters { rows, more })
}

/// Returns the first `candidates` in `order` whose `weight` fits into `bytes_max`, at least one, and whether there are
/// more. The parameters of `candidates` begin with `$4`. Rows that do not fit are not sent.
fn query_page<T: FromRow>(
    connection: &mut StoreConnection,
    [candidates, order, weight]: [&str; 3],
    values: Vec<SqlCell<'_>>,
    limit: usize,
    bytes_max: usize,
) -> SqlResult<(Vec<T>, bool)> {
    let query = format!(
        "SELECT * FROM (
             SELECT *, count(*) OVER () AS found, row_number() OVER running AS place, sum({weight}) OVER running AS total
             FROM ({candidates} ORDER BY {order} LIMIT $2) candidates WINDOW running AS (ORDER BY {order})
         ) page WHERE total <= $3 OR place = 1 ORDER BY {order}"
    );
    let limit = limit.min(PAGE_ROWS_MAX);
    let bounds = cells![limit as u64 + 1, (bytes_max as u64).min(i64::MAX.cast_unsigned())];
    let rows = connection.run_statement(&query, [bounds, values].concat())?;
    let found: usize = rows.first().map_or(Ok(0), |row| row.number("found"))?;
    let rows: Vec<T> = rows.iter().take(limit).map(T::from_row).collect::<SqlResult<_>>()?;
    let more = found > rows.len();
    Ok((rows, more))
}

pub(super) fn load_sessions(connection: &mut StoreConnection) -> SqlResult<RecoveredSessions> {
    let subscriptions = "SELECT * FROM delivery_subscription WHERE store = $1 ORDER BY session, number";
    Ok(RecoveredSessions {
        sessions: connection
            .query_all("SELECT * FROM delivery_session WHERE store = $1 ORDER BY incarnation", Vec::new())?,
        subscriptions: connection.query_all(subscriptions, Vec::new())?,
    })
}

/// Returns the sessions that have rows in `table` but no longer exist. Reads one index entry per session.
pub(super) fn deleted_sessions_with_leftover_rows(
    connection: &mut StoreConnection,
    table: &str,
) -> SqlResult<Vec<u64>> {
    let query = format!(
        "WITH RECURSIVE owner (session) AS (
             SELECT min(session) FROM {table} WHERE store = $1
             UNION ALL
             SELECT (SELECT min(session) FROM {table} WHERE store = $1 AND session > owner.session) FROM owner
             WHERE owner.session IS NOT NULL
         )
         SELECT session FROM owner WHERE session IS NOT NULL
         EXCEPT SELECT incarnation FROM delivery_session WHERE store = $1"
    );
    connection.run_statement(&query, Vec::new())?.iter().map(|row| row.number("session")).collect()
}

/// Passes every pending delivery to `take`, ordered by session and sequence.
pub(super) fn for_each_pending_delivery(
    connection: &mut StoreConnection,
    take: &mut dyn FnMut(PendingRow),
) -> SqlResult<()> {
    let query = "SELECT * FROM delivery_pending WHERE store = $1 AND (session, sequence, subscription) > ($2, $3, $4)
                 ORDER BY session, sequence, subscription LIMIT $5";
    connection.force_index_scans()?;
    let mut after = [SqlCell::Number(Some(i64::MIN)); 3];
    loop {
        let rows: Vec<PendingRow> = connection.query_all(query, [after.to_vec(), cells![LOADED_ROWS]].concat())?;
        let Some(last) = rows.last() else { return Ok(()) };
        after = [last.session.into(), last.sequence.into(), last.subscription.into()];
        rows.into_iter().for_each(&mut *take);
    }
}

/// Loads the remaining state, with about `recent_max` recent events.
pub(super) fn load_state(connection: &mut StoreConnection, recent_max: usize) -> SqlResult<RecoveredState> {
    let select = |table: &str, rest: &str| format!("SELECT * FROM delivery_{table} WHERE store = $1 {rest}");
    let leases = select("pending", "AND leased_attempt = attempts ORDER BY last_attempt_at_ms NULLS FIRST, sequence");
    let spans = "SELECT session, max(sequence) AS newest, max(arrived_at_ms) AS arrived, count(*) AS events
                 FROM delivery_event WHERE store = $1 AND replayable = 1
                 GROUP BY session, sequence / 16384, arrived_at_ms / 900000 ORDER BY newest";
    let arrivals = "SELECT session, max(sequence) AS newest, max(arrived_at_ms) AS arrived, count(*) AS events
                    FROM delivery_pending JOIN delivery_event USING (store, session, sequence)
                    WHERE store = $1 AND attempts = 0
                    GROUP BY session, arrived_at_ms / 1000";
    Ok(RecoveredState {
        sessions: connection.query_all(&select("session", ""), Vec::new())?,
        ended: connection.query_all(&select("ended_session", "ORDER BY ended_at_ms"), Vec::new())?,
        rejections: connection.query_all(&select("pending", "AND rejected_attempt = attempts"), Vec::new())?,
        leases: connection.query_all(&leases, Vec::new())?,
        suspects: connection.query_all(&select("pending", "AND worker_failures > 0"), Vec::new())?,
        recent: load_recent_events(connection, recent_max)?,
        arrivals: connection.query_all(arrivals, Vec::new())?,
        history: connection.query_all(spans, Vec::new())?,
    })
}

/// Loads the newest rows of recent events, until they hold at least `events_max` events. Returns the oldest first.
fn load_recent_events(connection: &mut StoreConnection, events_max: usize) -> SqlResult<Vec<RecentEventsRow>> {
    let query = "SELECT * FROM delivery_recent_events WHERE store = $1 AND id < $2 ORDER BY id DESC LIMIT $3";
    let mut loaded = Vec::new();
    let mut events = 0;
    let mut before = i64::MAX.cast_unsigned();
    while events < events_max {
        let rows = connection.run_statement(query, cells![before, LOADED_ROWS.div_ceil(10)])?;
        let Some(last) = rows.last() else { break };
        before = last.number("id")?;
        for row in &rows {
            if events < events_max {
                let row = RecentEventsRow::from_row(row)?;
                events += row.sessions_and_fingerprints().len();
                loaded.push(row);
            }
        }
    }
    loaded.reverse();
    Ok(loaded)
}
