//! Answers the queries for events and dead letters. Each query is one statement.

use std::ops::Range;

use tokio_postgres::Row;

use super::connection::{SqlCell, StoreConnection, cells};
use crate::store::error::SqlResult;
use crate::store::query::{QueryResult, SessionDeadLetterQuery, StoreQuery};
use crate::store::row_reader::{FromRow, RowReader};

/// The most rows that one page examines.
const PAGE_ROWS_MAX: usize = 4096;
/// A page examines one event for this many of its bytes. Few events are smaller.
const SMALL_EVENT_BYTES: usize = 128;

const EVENT_WEIGHT: &str = "length(event_id) + size";
const LETTER_WEIGHT: &str = "length(id) + length(session) + coalesce(length(tenant), 0) + length(subscription_id) \
                             + length(event_id) + length(payload)";

/// A query's statement, its parameters from `$2` on, and the meaning of its rows.
struct QueryPlan<'a> {
    statement: String,
    values: Vec<SqlCell<'a>>,
    shape: ResultShape,
}

#[derive(Clone, Copy)]
enum ResultShape {
    Count,
    Sequence,
    DeadLetter,
    /// A page of at most this many events, or the size of the first if its content was withheld.
    Events(usize),
    /// A page of at most this many dead letters.
    DeadLetters(usize),
}

/// Answers `queries` in one round trip. Fails if any of them does.
pub(super) fn run_store_queries(
    connection: &mut StoreConnection,
    queries: &[&StoreQuery],
) -> SqlResult<Vec<QueryResult>> {
    let plans: Vec<_> = queries.iter().copied().map(plan_query).collect();
    let statements: Vec<_> = plans.iter().map(|plan| (plan.statement.as_str(), &plan.values)).collect();

    let found = connection.run_statements(&statements)?;
    plans.iter().zip(found).map(|(plan, rows)| read_result(plan.shape, &rows)).collect()
}

fn plan_query(query: &StoreQuery) -> QueryPlan<'_> {
    match query {
        StoreQuery::Events { session, sequences, bytes_max, only_if_small } => {
            let content = if *only_if_small { "CASE WHEN length(posted) <= $3 THEN posted END" } else { "posted" };
            plan_events(content, *session, sequences, *bytes_max)
        }
        StoreQuery::SessionLetters(SessionDeadLetterQuery { session, tenant, after, limit, bytes_max }) => {
            let candidates = "SELECT letters.* FROM delivery_dead_letter_count owner, LATERAL (
                                  SELECT * FROM delivery_dead_letter t
                                  WHERE t.session = $4 AND t.store = $1 AND coalesce(t.tenant, '') = owner.tenant
                                      AND id > $6
                                  ORDER BY id LIMIT $2
                              ) letters
                              WHERE owner.session = $4 AND owner.store = $1 AND ($5 IS NULL OR owner.tenant = $5)";
            plan_dead_letters(candidates, cells![&**session, tenant.as_deref(), &**after], *limit, *bytes_max)
        }
        StoreQuery::SessionLetterCount(SessionDeadLetterQuery { session, tenant, .. }) => {
            let count = "SELECT sum(letters)::bigint AS value FROM delivery_dead_letter_count
                         WHERE session = $2 AND store = $1 AND ($3 IS NULL OR tenant = $3)";
            QueryPlan {
                statement: count.to_owned(),
                values: cells![&**session, tenant.as_deref()],
                shape: ResultShape::Count,
            }
        }
        StoreQuery::SequenceOf { session, event_id } => {
            // An aggregate or a limit would tempt the planner to walk the primary key.
            let first = "SELECT min(sequence) AS value FROM (
                             SELECT sequence FROM delivery_event
                             WHERE store = $1 AND session = $2 AND event_id = $3 AND replayable = 1 OFFSET 0
                         ) matches";
            QueryPlan {
                statement: first.to_owned(),
                values: cells![*session, &**event_id],
                shape: ResultShape::Sequence,
            }
        }
        StoreQuery::DeadLetters { tenant, after, limit, bytes_max } => {
            let candidates = match tenant {
                None => "SELECT * FROM delivery_dead_letter WHERE store = $1 AND id > $4",
                Some(_) => "SELECT * FROM delivery_dead_letter WHERE tenant = $5 AND store = $1 AND id > $4",
            };
            let values = cells![after.as_deref().unwrap_or_default(), tenant.as_deref()];
            plan_dead_letters(candidates, values, *limit, *bytes_max)
        }
        StoreQuery::DeadLetterCount(tenant) => {
            let count = "SELECT sum(letters)::bigint AS value FROM delivery_dead_letter_count
                         WHERE store = $1 AND tenant = $2 AND tenant <> ''";
            QueryPlan { statement: count.to_owned(), values: cells![&**tenant], shape: ResultShape::Count }
        }
        StoreQuery::DeadLetter(id) => {
            let letter = "SELECT * FROM delivery_dead_letter WHERE store = $1 AND id = $2";
            QueryPlan { statement: letter.to_owned(), values: cells![&**id], shape: ResultShape::DeadLetter }
        }
    }
}

/// Selects a page of events. `content` is the SQL expression for an event's content.
fn plan_events<'a>(content: &str, session: u64, sequences: &Range<u64>, bytes_max: usize) -> QueryPlan<'a> {
    let candidates = format!(
        "SELECT session, sequence, event_id, mode, arrived_at_ms, expires_at_ms, replayable,
             {content} AS posted, length(posted)::bigint AS size
         FROM delivery_event WHERE store = $1 AND session = $4 AND sequence >= $5 AND sequence < $6"
    );
    let values = cells![session, sequences.start, sequences.end];
    let limit = bytes_max / SMALL_EVENT_BYTES + 16;
    plan_page([candidates.as_str(), "sequence", EVENT_WEIGHT], values, limit, bytes_max, ResultShape::Events)
}

fn plan_dead_letters<'a>(candidates: &str, values: Vec<SqlCell<'a>>, limit: usize, bytes_max: usize) -> QueryPlan<'a> {
    plan_page([candidates, "id", LETTER_WEIGHT], values, limit, bytes_max, ResultShape::DeadLetters)
}

/// Selects the first `candidates` in `order` whose `weight` fits into `bytes_max`, and at least one. The parameters of
/// `candidates` begin with `$4`. Rows that do not fit are not sent.
fn plan_page<'a>(
    [candidates, order, weight]: [&str; 3],
    values: Vec<SqlCell<'a>>,
    limit: usize,
    bytes_max: usize,
    shape: fn(usize) -> ResultShape,
) -> QueryPlan<'a> {
    let statement = format!(
        "SELECT * FROM (
             SELECT *, count(*) OVER () AS found, row_number() OVER running AS place, sum({weight}) OVER running AS total
             FROM ({candidates} ORDER BY {order} LIMIT $2) candidates WINDOW running AS (ORDER BY {order})
         ) page WHERE total <= $3 OR place = 1 ORDER BY {order}"
    );
    let limit = limit.min(PAGE_ROWS_MAX);
    let bounds = cells![limit as u64 + 1, (bytes_max as u64).min(i64::MAX.cast_unsigned())];
    QueryPlan { statement, values: [bounds, values].concat(), shape: shape(limit) }
}

fn read_result(shape: ResultShape, rows: &[Row]) -> SqlResult<QueryResult> {
    let value = || rows.first().map_or(Ok(None), |row| row.optional_number("value"));

    match shape {
        ResultShape::Count => Ok(QueryResult::Count(value()?.unwrap_or(0))),
        ResultShape::Sequence => value().map(QueryResult::Sequence),
        ResultShape::DeadLetter => {
            let rows = rows.iter().map(FromRow::from_row).collect::<SqlResult<_>>()?;
            Ok(QueryResult::DeadLetters { rows, more: false })
        }
        ResultShape::Events(limit) => match rows.first() {
            Some(first) if first.optional_bytes("posted")?.is_none() => first.number("size").map(QueryResult::Count),
            _ => read_page(rows, limit).map(|(rows, more)| QueryResult::Events { rows, more }),
        },
        ResultShape::DeadLetters(limit) => {
            read_page(rows, limit).map(|(rows, more)| QueryResult::DeadLetters { rows, more })
        }
    }
}

/// Returns up to `limit` rows, and whether there are more.
fn read_page<T: FromRow>(rows: &[Row], limit: usize) -> SqlResult<(Vec<T>, bool)> {
    let found: usize = rows.first().map_or(Ok(0), |row| row.number("found"))?;
    let rows: Vec<T> = rows.iter().take(limit).map(T::from_row).collect::<SqlResult<_>>()?;
    let more = found > rows.len();
    Ok((rows, more))
}
