//! Loads a store for a relay that has taken its lease.

use super::connection::{SqlCell, StoreConnection, cells};
use crate::store::error::SqlResult;
use crate::store::recent_events::RecentEventsRow;
use crate::store::recovered_state::RecoveredState;
use crate::store::row_reader::{FromRow, RowReader};
use crate::store::rows::{PendingRow, SessionRow};

/// The rows that one query loads at a takeover.
const LOADED_ROWS: u64 = if cfg!(test) { 3 } else { 50_000 };

pub(super) fn load_sessions(connection: &mut StoreConnection) -> SqlResult<Vec<SessionRow>> {
    connection.query_all("SELECT * FROM delivery_session WHERE store = $1 ORDER BY incarnation", Vec::new())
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

/// Loads the state that belongs to `sessions`, with about `recent_max` recent events.
pub(super) fn load_state(
    connection: &mut StoreConnection,
    sessions: Vec<SessionRow>,
    recent_max: usize,
) -> SqlResult<RecoveredState> {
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
        sessions,
        subscriptions: connection.query_all(&select("subscription", "ORDER BY session, number"), Vec::new())?,
        session_states: connection.query_all(&select("session", ""), Vec::new())?,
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
