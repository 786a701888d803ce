//! Answers the admin listener's queries about a core's connections and sessions, and disconnects clients on request.
//!
//! The admin thread sends an [`AdminQuery`] through the core's channel and wakes the core. The core answers one query per
//! event loop iteration, by calling the query's `reply`.
//!
//! Invariants: the core keeps no state between queries. [`QUERY_BUDGET`] limits the work of a query for connections or
//! sessions. Only a connection list, or a list of sessions by rate, can be continued with another query.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fmt;

use crate::base::excerpt::excerpt;
use crate::base::time::{Now, whole_ms};
use crate::engine::service::{
    ClientIdentity, ClientReport, ConnId, ConnName, ConnectionFacts, ConnectionKind, CoreId, DisconnectRecord, Outbox,
    Post, SlowOutcome, Survey,
};
use crate::protocol::SessionRateQuery;
use crate::protocol::moment::{format_rfc3339, unix_millis};
use crate::protocol::principal::TokenLapse;
use crate::wire::json::{self, Kind, ObjectWriter, Value};

/// The work budget of one query. Each connection slot costs 1, and each connection entry that is built costs
/// [`ENTRY_COST`] more. A session list examines at most this many sessions.
const QUERY_BUDGET: usize = 4096;
const ENTRY_COST: usize = 8;
/// A search compares this many session names for a cost of 1.
const NAMES_PER_COST: usize = 8;

/// An admin query to one core.
pub(crate) struct AdminQuery {
    /// The subject of the query.
    pub subject: QuerySubject,
    /// Receives the result, on the core's thread.
    pub reply: Box<dyn FnOnce(QueryResult) + Send>,
}

/// The subject of an admin query.
#[derive(Debug, Clone)]
pub(crate) enum QuerySubject {
    /// Lists connections.
    Connections {
        /// The filter.
        filter: ConnectionFilter,
        /// The first slot to examine.
        from: u32,
        /// The maximum number of rows.
        limit: usize,
        /// Whether to disconnect the listed connections.
        end: bool,
    },
    /// Describes the named session in full.
    Session(String),
    /// Lists the most recently written sessions.
    Sessions {
        /// Text that a session's name must contain.
        text: Option<String>,
        /// The maximum number of rows.
        limit: usize,
    },
    /// Lists the sessions with the most events per second.
    BusiestSessions {
        /// Text that a session's name must contain.
        text: Option<String>,
        /// The first slot to examine.
        from: u32,
        /// The maximum number of rows.
        limit: usize,
    },
    /// Lists recent forced disconnects, and the consumers that have lost events.
    SlowConsumers {
        /// Text to search for in the entries.
        text: Option<String>,
        /// The maximum number of rows.
        limit: usize,
    },
}

/// A connection filter. The default matches all connections.
#[derive(Debug, Clone, Default)]
pub(crate) struct ConnectionFilter {
    /// Selects one connection.
    pub(crate) only: Option<ConnId>,
    /// Selects one kind of connection.
    pub kind: Option<ConnectionKind>,
    /// The sort key. Connections for which it is zero are excluded.
    pub(crate) sort_key: Option<ConnectionSortKey>,
    /// Text to search for, such as an address, an agent or a session name.
    pub text: Option<String>,
}

/// A sort key for connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ConnectionSortKey {
    /// Bytes in the write queue.
    Queue,
    /// How long the write queue has been continuously non-empty.
    Lag,
    /// Bytes received. A core takes the query's limit as the length of the whole list, and omits the rows that cannot
    /// be in it.
    In,
    /// Bytes sent.
    Out,
}

/// A core's result for an [`AdminQuery`].
#[derive(Debug, Default)]
pub(crate) struct QueryResult {
    /// Connections in slot order, or sessions or disconnects with the newest first.
    pub(crate) rows: Vec<QueryRow>,
    /// The slot at which to continue, if there may be more rows.
    pub next: Option<u32>,
}

/// One connection, session or disconnect in a [`QueryResult`].
#[derive(Debug)]
pub(crate) struct QueryRow {
    /// The key for merging the cores' rows, highest first: the [`ConnectionSortKey`], or the recency of the write or disconnect.
    pub(crate) rank: u64,
    /// The row as a JSON object.
    pub json: Vec<u8>,
}

impl fmt::Debug for AdminQuery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AdminQuery").field("subject", &self.subject).finish_non_exhaustive()
    }
}

impl ConnectionFilter {
    pub(crate) fn is_sorted_by_input(&self) -> bool {
        self.sort_key == Some(ConnectionSortKey::In)
    }

    fn rank(&self, facts: &ConnectionFacts) -> Option<u64> {
        self.sort_key.map(|key| key.sort_value(facts))
    }

    fn includes(&self, conn: ConnId, facts: &ConnectionFacts) -> bool {
        self.only.is_none_or(|only| only == conn)
            && self.kind.is_none_or(|kind| kind == facts.kind)
            && self.rank(facts) != Some(0)
    }
}

impl ConnectionSortKey {
    fn sort_value(self, facts: &ConnectionFacts) -> u64 {
        match self {
            Self::Queue => facts.queued_bytes as u64,
            Self::Lag if facts.queued_bytes == 0 => 0,
            Self::Lag => whole_ms(facts.lag).max(1),
            Self::In => facts.bytes_in,
            Self::Out => facts.bytes_out,
        }
    }
}

/// Checks whether a JSON entry matches the search text, if there is one.
///
/// Plain text matches only string values: every entry has the same keys, so a search for `age` would otherwise select
/// every connection. Text with a double quote, such as `"agent":"coder"`, matches anywhere in the JSON.
fn matches_search(entry: &[u8], text: Option<&String>) -> bool {
    text.is_none_or(|text| {
        memchr::memmem::find(entry, text.as_bytes()).is_some()
            && (text.contains('"') || json::scan(entry).is_ok_and(|entry| has_string_containing(entry.root, text)))
    })
}

fn has_string_containing(value: Value<'_>, text: &str) -> bool {
    match value.kind {
        Kind::Object => value.members().any(|member| has_string_containing(member.value, text)),
        Kind::Array => value.elements().any(|element| has_string_containing(element, text)),
        _ => value.raw_string().is_some_and(|string| string.contains(text)),
    }
}

/// Inspects and closes the protocols' connections and sessions; see [`Protocol`](crate::protocol::Protocol).
pub(super) trait Inspectable<M> {
    fn write_health(&self, members: &mut ObjectWriter);
    fn client_identity(&self, conn: ConnId) -> ClientIdentity;
    fn describe_connection(&self, conn: ConnId, members: &mut ObjectWriter, in_full: bool);
    fn declared_identity(&self, conn: ConnId) -> ClientIdentity;
    fn find_named_session<'a>(&'a self, conn: ConnId, text: &'a str, compared: &mut usize) -> Option<&'a str>;
    fn visit_sessions(&self, budget: usize, take: &mut dyn FnMut(u64, &str, Vec<u8>) -> bool);
    fn busiest_sessions(&self, query: &SessionRateQuery<'_>, now: Now, take: &mut dyn FnMut(u64, Vec<u8>)) -> bool;
    fn describe_session(&self, name: &str) -> Option<Vec<u8>>;
    /// Ends a connection whose scoped token has lapsed.
    fn close_for_lapsed_token(&mut self, out: &mut dyn Post<M>, conn: ConnId, lapse: TokenLapse);
    /// Closes a connection as a graceful shutdown would.
    fn close_gracefully(&mut self, out: &mut dyn Post<M>, conn: ConnId);
}

/// Answers an admin query.
pub(super) fn run_admin_query<M>(
    watched: &mut dyn Inspectable<M>,
    out: &mut dyn Post<M>,
    subject: QuerySubject,
) -> QueryResult {
    match subject {
        QuerySubject::Connections { filter, from, limit, end } => {
            let (report, found) = list_connections(watched, out.out(), &filter, from, limit, end);
            if end {
                for conn in found {
                    out.outbox().record_operator_disconnect(conn);
                    watched.close_gracefully(out, conn);
                }
            }
            report
        }
        QuerySubject::Session(name) => {
            let row = watched.describe_session(&name).map(|json| QueryRow { rank: 0, json });
            QueryResult { rows: row.into_iter().collect(), next: None }
        }
        QuerySubject::Sessions { text, limit } => {
            let mut rows = Vec::new();
            watched.visit_sessions(QUERY_BUDGET, &mut |rank, name, json| {
                if text.as_ref().is_none_or(|text| name.contains(text)) {
                    rows.push(QueryRow { rank, json });
                }
                rows.len() < limit
            });
            QueryResult { rows, next: None }
        }
        QuerySubject::BusiestSessions { text, from, limit } => {
            let slots = from..from.saturating_add(QUERY_BUDGET as u32);
            let query = SessionRateQuery { slots, text: text.as_deref().unwrap_or_default(), limit };
            list_busiest_sessions(watched, &query, out.out().now())
        }
        QuerySubject::SlowConsumers { text, limit } => {
            let out = out.out();
            let mut slow = out.survey().slow_consumers();
            slow.sort_by_key(|(state, _)| Reverse(state.at));

            // The disconnects are few, and a search must reach them however many consumers are losing events.
            let searched = slow
                .into_iter()
                .enumerate()
                .filter(|(index, (_, outcome))| *index < QUERY_BUDGET || *outcome == SlowOutcome::Disconnected);
            let rows = searched.map(|(_, (state, outcome))| QueryRow {
                rank: unix_millis(state.at),
                json: slow_consumer_json(state, outcome, out.core()),
            });
            let rows = rows.filter(|row| matches_search(&row.json, text.as_ref())).take(limit);
            QueryResult { rows: rows.collect(), next: None }
        }
    }
}

fn list_busiest_sessions<M>(watched: &dyn Inspectable<M>, query: &SessionRateQuery<'_>, now: Now) -> QueryResult {
    let mut rows = Vec::new();
    let has_more = watched.busiest_sessions(query, now, &mut |rank, json| rows.push(QueryRow { rank, json }));

    QueryResult { rows, next: has_more.then_some(query.slots.end) }
}

fn slow_consumer_json(record: &DisconnectRecord, outcome: SlowOutcome, core: CoreId) -> Vec<u8> {
    let mut members = ObjectWriter::with_capacity(384);
    members.string("id", &ConnName(core, record.conn).to_string());
    members.string("at", &format_rfc3339(unix_millis(record.at)));
    let reason = match outcome {
        SlowOutcome::Disconnected => record.ending.word(),
        SlowOutcome::DisconnectedByOperator => "operator",
        SlowOutcome::LostEvents | SlowOutcome::LostEventsAndLeft => "dropped-events",
    };
    members.string("reason", reason);
    members.string("kind", record.kind.word());
    members.optional("address", record.peer.map(|peer| peer.to_string()).as_deref());
    members.optional("agent", record.identity.agent.as_deref());
    members.optional("filter", record.identity.filter.as_deref());
    members.number("queue_bytes", record.queued_bytes as u64);
    members.number("lag_ms", whole_ms(record.lag));
    members.number("quiet_ms", whole_ms(record.quiet));
    members.optional("principal", record.client.principal.as_deref());
    write_client(&mut members, &record.client);
    members.raw("connected", if outcome == SlowOutcome::LostEvents { b"true" } else { b"false" });
    members.finish()
}

fn write_client(members: &mut ObjectWriter, client: &ClientReport) {
    members.optional("client", client.address.map(|address| address.to_string()).as_deref());
    members.number("dropped", client.dropped);
}

/// Returns a session that a connection names and whose name contains `text`, and charges the search to `budget`.
fn search_sessions<M>(watched: &dyn Inspectable<M>, conn: ConnId, text: &str, budget: &mut usize) -> Option<String> {
    let mut compared = 0;
    let found = watched.find_named_session(conn, text, &mut compared);

    *budget = budget.saturating_sub(compared / NAMES_PER_COST);
    found.map(excerpt)
}

fn list_connections<M>(
    watched: &dyn Inspectable<M>,
    out: &dyn Outbox,
    filter: &ConnectionFilter,
    from: u32,
    limit: usize,
    is_disconnect: bool,
) -> (QueryResult, Vec<ConnId>) {
    let mut report = QueryResult::default();
    let mut found = Vec::new();
    let survey = out.survey();

    let mut budget = QUERY_BUDGET;
    // The `limit` highest ranks so far, if sorted by input. Every connection has some, and few need an entry.
    let mut highest = BinaryHeap::new();
    for slot in from..survey.slots() {
        if budget == 0 || (report.rows.len() >= limit && !filter.is_sorted_by_input()) {
            report.next = Some(slot);
            break;
        }

        budget -= 1;
        let Some(conn) = survey.in_slot(slot) else { continue };
        let Some(facts) = survey.facts(conn).filter(|facts| filter.includes(conn, facts)) else { continue };
        let rank = filter.rank(&facts).unwrap_or(0);
        if highest.len() >= limit && highest.peek().is_some_and(|Reverse(lowest)| rank <= *lowest) {
            continue;
        }
        budget = budget.saturating_sub(ENTRY_COST);

        let mut members = ObjectWriter::with_capacity(384);
        members.string("id", &ConnName(out.core(), conn).to_string());
        write_connection_details(&mut members, survey, conn, &facts);
        let client = out.client_report(conn);
        members.optional("principal", client.principal.as_deref());

        let identity = if is_disconnect { watched.declared_identity(conn) } else { watched.client_identity(conn) };
        members.optional("agent", identity.agent.as_deref());
        members.optional("filter", identity.filter.as_deref());
        watched.describe_connection(conn, &mut members, filter.only.is_some());

        // A disconnect searches less than a list, so that the text in an operator's script selects no further clients.
        if !is_disconnect || filter.text.as_ref().is_some_and(|text| text.starts_with(r#""client":"#)) {
            write_client(&mut members, &client);
        }
        let session = filter
            .text
            .as_ref()
            .filter(|_| !is_disconnect)
            .and_then(|text| search_sessions(watched, conn, text, &mut budget));
        members.optional("matched_session", session.as_deref());
        if client.shares_connection {
            members.raw("shared", b"true");
        }

        let json = members.finish();
        if session.is_none() && !matches_search(&json, filter.text.as_ref()) {
            continue;
        }

        report.rows.push(QueryRow { rank, json });
        found.push(conn);
        if filter.is_sorted_by_input() {
            highest.push(Reverse(rank));
            if highest.len() > limit {
                highest.pop();
            }
        }
    }

    (report, found)
}

fn write_connection_details(members: &mut ObjectWriter, survey: &dyn Survey, conn: ConnId, facts: &ConnectionFacts) {
    members.string("kind", facts.kind.word());
    let (peer, request) = survey.came_from(conn);
    members.optional("address", peer.as_deref());
    members.optional("request", request);
    members.number("age_s", facts.age.as_secs());
    members.number("bytes_in", facts.bytes_in);
    members.number("bytes_out", facts.bytes_out);
    members.number("queue_bytes", facts.queued_bytes as u64);
    members.number("backlog_bytes", facts.backlog_bytes as u64);
    members.number("lag_ms", whole_ms(facts.lag));
    members.number("quiet_ms", whole_ms(facts.quiet));
}
