//! Builds the admin API's lists by querying one core after another, until all are exhausted or the list is full.
//!
//! Connections are in id order, so that a page can continue the previous one, or in descending order of a sort key.
//! Sessions are listed newest or busiest first, and disconnects newest first. A core that does not reply is skipped and
//! named in the response.

use std::borrow::Cow;

use crate::engine::service::{ConnId, ConnectionKind, CoreId, Response};
use crate::gateway::admin_queries::{ConnectionFilter, ConnectionSortKey, QueryResult, QueryRow, QuerySubject};
use crate::ops::metrics::Label;
use crate::protocol::refusal::{HttpCode, Refusal};
use crate::wire::http1::response_value::json_response;
use crate::wire::json::{ObjectWriter, array};
use crate::wire::url::{Target, form_decode};

/// The default page size.
const DEFAULT_ENTRIES: usize = 100;
const ENTRIES_MAX: usize = 1000;
/// An unsorted list ends after the reply that takes its entries to this many bytes.
const BYTES_MAX: usize = 1 << 20;

#[derive(Debug)]
pub(super) enum ListStep {
    /// Send this numbered query to this core.
    Query(CoreId, u64, QuerySubject),
    /// The list is complete.
    Done,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ListKind {
    /// A page of connections.
    Page,
    /// The connections with the highest sort key.
    Top,
    /// One connection, or 404.
    One,
    /// One session, or 404.
    Session,
    /// The most recently written sessions.
    Sessions,
    /// The sessions with the most events per second.
    BusiestSessions,
    /// The consumers that have most recently lost events or been disconnected.
    Slow,
    /// Connections to disconnect. With `is_named`, one connection or 404.
    Disconnect { is_named: bool },
}

impl ListKind {
    /// Returns whether the cores' entries are merged by rank, in which case every core must be queried.
    const fn is_merged_by_rank(self) -> bool {
        matches!(self, Self::Top | Self::Sessions | Self::BusiestSessions | Self::Slow)
    }
}

/// A list that is being collected from the cores.
#[derive(Debug)]
pub(super) struct ListCollector {
    kind: ListKind,
    filter: ConnectionFilter,
    limit: usize,
    cores: u16,
    /// The core being queried. `from` is the slot at which the query starts.
    core: u16,
    from: u32,
    /// The sequence number of the outstanding query.
    number: u64,
    entries: Vec<QueryRow>,
    bytes: usize,
    disconnected: usize,
    unanswered: Vec<u16>,
}

impl ListCollector {
    fn new(kind: ListKind, filter: ConnectionFilter, limit: usize, cores: usize) -> Self {
        let cores = u16::try_from(cores).unwrap_or(u16::MAX);
        let core = 0;
        let from = 0;
        let number = 0;
        let bytes = 0;
        Self {
            kind,
            filter,
            limit,
            cores,
            core,
            from,
            number,
            entries: Vec::new(),
            bytes,
            disconnected: 0,
            unanswered: Vec::new(),
        }
    }

    /// `GET /connections?kind=&q=&sort=&after=&limit=`
    ///
    /// A sorted list has only one page, and `queue` and `lag` omit connections with nothing to send. If a connection
    /// follows thousands of sessions, `q` finds it only by a whole name. A session transport stream is found by its own
    /// session, not by the filters of its subscriptions.
    pub(super) fn for_connections(target: Target<'_>, cores: usize) -> Result<Self, Response> {
        let kind = query_parameter(target, "kind")?.map(|word| parse_connection_kind(&word)).transpose()?;
        let text = query_parameter(target, "q")?;
        let sort_key = match query_parameter(target, "sort")?.as_deref() {
            None => None,
            Some("queue") => Some(ConnectionSortKey::Queue),
            Some("lag") => Some(ConnectionSortKey::Lag),
            Some("in") => Some(ConnectionSortKey::In),
            Some("out") => Some(ConnectionSortKey::Out),
            Some(_) => return Err(bad_request("sort: must be `queue`, `lag`, `in` or `out`")),
        };
        let filter = ConnectionFilter { only: None, kind, sort_key, text };
        let order = if sort_key.is_some() { ListKind::Top } else { ListKind::Page };
        let mut listing = Self::new(order, filter, parse_page_size(target)?, cores);
        if let Some(after) = query_parameter(target, "after")? {
            let place = after.split_once('-').and_then(|(core, slot)| Some((core.parse().ok()?, slot.parse().ok()?)));
            (listing.core, listing.from) = place.ok_or_else(|| {
                bad_request("after: must be the value of the field named `next` in the previous response")
            })?;
        }
        Ok(listing)
    }

    /// `GET /connections/{id}`
    pub(super) fn for_connection(id: &str, cores: usize) -> Result<Self, Response> {
        Self::new(ListKind::One, ConnectionFilter::default(), 1, cores).restrict_to_connection(id)
    }

    /// `GET /sessions/{name}`, where `name` is percent-encoded.
    pub(super) fn for_session(name: &str, cores: usize) -> Result<Self, Response> {
        let name = decode_path_segment(name)?;
        let filter = ConnectionFilter { text: Some(name), ..ConnectionFilter::default() };
        Ok(Self::new(ListKind::Session, filter, 1, cores))
    }

    /// `GET /sessions?q=&sort=&limit=`
    pub(super) fn for_sessions(target: Target<'_>, cores: usize) -> Result<Self, Response> {
        let is_by_rate = matches!(target.first("sort"), Some(Ok(key)) if key == "events_per_second");
        let kind = if is_by_rate { ListKind::BusiestSessions } else { ListKind::Sessions };

        let filter = ConnectionFilter { text: query_parameter(target, "q")?, ..ConnectionFilter::default() };
        Ok(Self::new(kind, filter, parse_page_size(target)?, cores))
    }

    /// `GET /slow?q=&limit=`
    pub(super) fn for_slow_consumers(target: Target<'_>, cores: usize) -> Result<Self, Response> {
        Ok(Self { kind: ListKind::Slow, ..Self::for_sessions(target, cores)? })
    }

    /// `POST /disconnect`
    pub(super) fn for_disconnect(filter: ConnectionFilter, limit: usize, cores: usize) -> Self {
        Self::new(ListKind::Disconnect { is_named: false }, filter, limit, cores)
    }

    /// `POST /connections/{id}/disconnect`
    pub(super) fn for_disconnect_by_id(id: &str, cores: usize) -> Result<Self, Response> {
        Self::new(ListKind::Disconnect { is_named: true }, ConnectionFilter::default(), 1, cores)
            .restrict_to_connection(id)
    }

    /// Restricts the list to the connection `id`, so that only its core is queried.
    fn restrict_to_connection(mut self, id: &str) -> Result<Self, Response> {
        let parts: Option<Vec<u32>> = id.split('-').map(|part| part.parse().ok()).collect();
        let Some(&[core, slot, generation]) = parts.as_deref() else {
            return Err(not_found_response("connection"));
        };
        let core = u16::try_from(core).ok().filter(|core| *core < self.cores);
        self.core = core.ok_or_else(|| not_found_response("connection"))?;
        self.cores = self.core + 1;
        self.from = slot;
        self.filter.only = Some(ConnId { slot, generation });
        Ok(self)
    }

    pub(super) fn first_step(&self) -> ListStep {
        self.next_query_or_done()
    }

    fn next_query_or_done(&self) -> ListStep {
        if self.core >= self.cores {
            return ListStep::Done;
        }
        let limit = match self.kind {
            // Rows arrive in slot order, so the highest may come last.
            ListKind::Top if !self.filter.is_sorted_by_input() => ENTRIES_MAX,
            kind if kind.is_merged_by_rank() => self.limit,
            _ => self.limit.saturating_sub(self.processed_entry_count()),
        };
        let subject = match self.kind {
            ListKind::Session => QuerySubject::Session(self.filter.text.clone().unwrap_or_default()),
            ListKind::Sessions => QuerySubject::Sessions { text: self.filter.text.clone(), limit },
            ListKind::BusiestSessions => {
                QuerySubject::BusiestSessions { text: self.filter.text.clone(), from: self.from, limit }
            }
            ListKind::Slow => QuerySubject::SlowConsumers { text: self.filter.text.clone(), limit },
            _ => {
                let end = matches!(self.kind, ListKind::Disconnect { .. });
                QuerySubject::Connections { filter: self.filter.clone(), from: self.from, limit, end }
            }
        };
        ListStep::Query(CoreId(self.core), self.number, subject)
    }

    /// Adds a core's reply, and returns the next step. Returns `None` for a reply to an earlier query.
    pub(super) fn add_reply(&mut self, number: u64, mut answer: QueryResult) -> Option<ListStep> {
        if number != self.number {
            return None;
        }
        if matches!(self.kind, ListKind::Disconnect { .. }) {
            // Only the count is returned, so the page size must not end the operation.
            self.disconnected += std::mem::take(&mut answer.rows).len();
        }
        self.bytes += answer.rows.iter().map(|entry| entry.json.len() + 1).sum::<usize>();
        self.entries.extend(answer.rows);
        if self.kind.is_merged_by_rank() {
            self.entries.sort_by_key(|entry| std::cmp::Reverse(entry.rank));
            self.entries.truncate(self.limit);
            self.bytes = self.entries.iter().map(|entry| entry.json.len() + 1).sum();
        }
        match answer.next {
            Some(next) if self.kind != ListKind::One => self.from = next,
            _ => self.advance_to_next_core(),
        }
        self.number += 1;
        let is_full =
            !self.kind.is_merged_by_rank() && (self.processed_entry_count() >= self.limit || self.bytes >= BYTES_MAX);
        Some(if is_full { ListStep::Done } else { self.next_query_or_done() })
    }

    /// Skips the current core after a timeout.
    pub(super) fn skip_core(&mut self) -> ListStep {
        self.unanswered.push(self.core);
        self.advance_to_next_core();
        self.number += 1;
        self.next_query_or_done()
    }

    /// Returns how many entries have been listed or disconnected.
    fn processed_entry_count(&self) -> usize {
        self.entries.len() + self.disconnected
    }

    fn advance_to_next_core(&mut self) {
        self.core += 1;
        self.from = 0;
    }

    /// Returns the number of connections disconnected, or `None` if this is only a list.
    pub(super) fn disconnected_count(&self) -> Option<usize> {
        matches!(self.kind, ListKind::Disconnect { .. }).then_some(self.disconnected)
    }

    pub(super) fn into_response(mut self) -> Response {
        let mut body = ObjectWriter::with_capacity(64 + self.bytes);
        match self.kind {
            ListKind::One | ListKind::Session | ListKind::Disconnect { is_named: true }
                if self.processed_entry_count() == 0 && self.unanswered.is_empty() =>
            {
                return not_found_response(if self.kind == ListKind::Session { "session" } else { "connection" });
            }
            ListKind::One | ListKind::Session if !self.entries.is_empty() => {
                return json_response(200, Vec::new(), self.entries.remove(0).json);
            }
            ListKind::Disconnect { .. } => body.number("disconnected", self.disconnected as u64),
            _ => {
                let name = match self.kind {
                    ListKind::Session | ListKind::Sessions | ListKind::BusiestSessions => "sessions",
                    ListKind::Slow => "slow",
                    _ => "connections",
                };
                body.raw(name, &array(self.entries.iter().map(|entry| &entry.json)));
                if self.kind == ListKind::Page && self.core < self.cores {
                    body.string("next", &format!("{}-{}", self.core, self.from));
                }
            }
        }

        if !self.unanswered.is_empty() {
            body.raw("unanswered", &array(self.unanswered.iter().map(u16::to_string)));
        }
        json_response(if self.disconnected_count().is_some() { 202 } else { 200 }, Vec::new(), body.finish())
    }
}

pub(super) fn parse_connection_kind(word: &str) -> Result<ConnectionKind, Response> {
    ConnectionKind::members()
        .find(|kind| kind.word() == word)
        .ok_or_else(|| bad_request("kind: must be http, sse or websocket"))
}

/// Decodes a percent-encoded path segment.
pub(super) fn decode_path_segment(segment: &str) -> Result<String, Response> {
    // Unlike in a query, `+` does not mean a space.
    form_decode(&segment.replace('+', "%2B"))
        .map(Cow::into_owned)
        .map_err(|_| bad_request("path: invalid percent-encoding"))
}

/// Returns a query parameter, unless it is empty.
pub(super) fn query_parameter(target: Target<'_>, name: &'static str) -> Result<Option<String>, Response> {
    match target.first(name) {
        None => Ok(None),
        Some(Ok(text)) => Ok(Some(text.into_owned()).filter(|text| !text.is_empty())),
        Some(Err(_)) => Err(bad_request(format!("{name}: invalid percent-encoding"))),
    }
}

/// Returns the requested page size, which is at least 1.
pub(super) fn parse_page_size(target: Target<'_>) -> Result<usize, Response> {
    let Some(limit) = query_parameter(target, "limit")? else { return Ok(DEFAULT_ENTRIES) };
    let limit = limit.parse().ok().filter(|limit| (1..=ENTRIES_MAX).contains(limit));
    limit.ok_or_else(|| bad_request(format!("limit: must be an integer from 1 to {ENTRIES_MAX}")))
}

/// Builds a 400 response whose detail is `rule`.
pub(super) fn bad_request(rule: impl Into<Cow<'static, str>>) -> Response {
    Refusal::new(HttpCode::BadRequest, rule).response(Vec::new())
}

fn not_found_response(what: &str) -> Response {
    Refusal::new(HttpCode::NotFound, format!("no such {what}")).response(Vec::new())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn query_row(rank: u64, json: &str) -> QueryRow {
        QueryRow { rank, json: json.into() }
    }

    fn connections_collector(query: &str) -> ListCollector {
        ListCollector::for_connections(Target::parse(query), 2).unwrap()
    }

    /// Returns a query's core, first slot and limit, or `None` if the list is complete.
    fn query_core_slot_and_limit(step: ListStep) -> Option<(u16, u32, usize)> {
        match step {
            ListStep::Query(core, _, QuerySubject::Connections { from, limit, .. }) => Some((core.0, from, limit)),
            ListStep::Query(..) => panic!("expected a query about connections"),
            ListStep::Done => None,
        }
    }

    fn response_body(listing: ListCollector) -> String {
        String::from_utf8(listing.into_response().body.into_owned()).unwrap()
    }

    #[test]
    fn a_disconnect_is_not_limited_by_the_page_size() {
        let mut all = ListCollector::for_disconnect(ConnectionFilter::default(), 5, 2);
        let large = || QueryResult { rows: vec![query_row(0, &"1".repeat(BYTES_MAX)), query_row(0, "2")], next: None };
        assert_eq!(query_core_slot_and_limit(all.add_reply(0, large()).unwrap()), Some((1, 0, 3)));
        assert_eq!(query_core_slot_and_limit(all.add_reply(1, large()).unwrap()), None);
        assert_eq!(response_body(all), r#"{"disconnected":4}"#);
    }

    #[test]
    fn next_page_continues_after_the_previous_one() {
        let mut first = connections_collector("/connections?limit=3");
        assert_eq!(query_core_slot_and_limit(first.first_step()), Some((0, 0, 3)));
        let slice = QueryResult { rows: vec![query_row(0, "1")], next: Some(4096) };
        assert_eq!(query_core_slot_and_limit(first.add_reply(0, slice).unwrap()), Some((0, 4096, 2)));
        assert!(
            first.add_reply(0, QueryResult::default()).is_none(),
            "a response to an earlier query should be ignored"
        );
        assert_eq!(
            query_core_slot_and_limit(
                first.add_reply(1, QueryResult { rows: vec![query_row(0, "2")], next: None }).unwrap()
            ),
            Some((1, 0, 1))
        );
        let last = QueryResult { rows: vec![query_row(0, "3")], next: Some(7) };
        assert_eq!(query_core_slot_and_limit(first.add_reply(2, last).unwrap()), None);
        assert_eq!(response_body(first), r#"{"connections":[1,2,3],"next":"1-7"}"#);
        let mut second = connections_collector("/connections?after=1-7");
        assert_eq!(query_core_slot_and_limit(second.first_step()), Some((1, 7, DEFAULT_ENTRIES)));
        assert_eq!(query_core_slot_and_limit(second.add_reply(0, QueryResult::default()).unwrap()), None);
        assert_eq!(response_body(second), r#"{"connections":[]}"#);
    }

    #[test]
    fn sorting_by_queue_merges_all_cores_largest_first() {
        let mut top = connections_collector("/connections?sort=queue&limit=2");
        let all = vec![query_row(5, "5"), query_row(9, "9"), query_row(7, "7")];
        assert_eq!(
            query_core_slot_and_limit(top.add_reply(0, QueryResult { rows: all, next: None }).unwrap()),
            Some((1, 0, ENTRIES_MAX))
        );
        assert_eq!(
            query_core_slot_and_limit(
                top.add_reply(1, QueryResult { rows: vec![query_row(8, "8")], next: None }).unwrap()
            ),
            None
        );
        assert_eq!(response_body(top), r#"{"connections":[9,8]}"#);
    }

    #[test]
    fn unresponsive_core_is_skipped_and_reported() {
        let mut page = connections_collector("/connections");
        assert_eq!(query_core_slot_and_limit(page.skip_core()), Some((1, 0, DEFAULT_ENTRIES)));
        assert!(page.add_reply(0, QueryResult { rows: vec![query_row(0, "late")], next: None }).is_none());
        assert_eq!(query_core_slot_and_limit(page.add_reply(1, QueryResult::default()).unwrap()), None);
        assert_eq!(response_body(page), r#"{"connections":[],"unanswered":[0]}"#);
    }

    #[test]
    fn lookup_by_id_queries_only_that_core() {
        let mut one = ListCollector::for_connection("1-44-2", 3).unwrap();
        assert_eq!(query_core_slot_and_limit(one.first_step()), Some((1, 44, 1)));
        assert_eq!(
            query_core_slot_and_limit(one.add_reply(0, QueryResult { rows: Vec::new(), next: Some(4140) }).unwrap()),
            None
        );
        assert_eq!(one.into_response().status, 404);
        for id in ["", "1", "1-2", "3-0-0", "1-2-3-4", "a-b-c", "1-2-", "-1-2-3", "99999999999-1-1"] {
            assert_eq!(ListCollector::for_connection(id, 3).unwrap_err().status, 404, "{id}");
        }
    }

    #[test]
    fn invalid_parameter_is_named_in_the_error() {
        for (query, rule) in [
            ("limit=0", "limit"),
            ("limit=1001", "limit"),
            ("sort=age", "sort"),
            ("kind=tcp", "kind"),
            ("after=x", "after"),
            ("q=%zz", "q"),
        ] {
            let refusal =
                ListCollector::for_connections(Target::parse(&format!("/connections?{query}")), 1).unwrap_err();
            let text = String::from_utf8(refusal.body.into_owned()).unwrap();
            assert!(refusal.status == 400 && text.contains(&format!("\"detail\":\"{rule}:")), "{query}: {text}");
        }
    }
}
