//! Merges all cores' connection lists into the roster (protocol §6.7) or the response to `GET /connections` (§4).
//!
//! The client's core queries all cores twice: first for the size of each connection's entries, then for the entries,
//! with a per-connection limit at which they all fit (`mail/list_size_limit.rs`). A response therefore never exceeds its size
//! limit, and memory holds at most one response and its parts. `list_builder.rs` builds one core's part.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::base::time::Now;
use crate::engine::service::{ConnId, CoreId};
use crate::protocol::scatter_gather::{GatherQueue, GatherStep, ScatterGather};
use crate::wire::http1::response_value::json_response;
use crate::wire::json::ObjectWriter;

use crate::relay::filter::grants::GrantList;
use crate::relay::frames::message;
use crate::relay::ingest::session_cap::DeferredReply;
use crate::relay::mail::connection_list::{ListKind, ListPart, ListPartRequest};
use crate::relay::mail::list_size_limit::SizeHistogram;
use crate::relay::mail::{RelayMail, RelayMailQueue};
use crate::relay::shared::Shared;
use crate::relay::websocket::clients::WebSocketClients;
use crate::relay::websocket::list_builder::ListPartQueue;

/// The lists that this core's clients have requested, and the parts that this core is building.
#[derive(Debug)]
pub(crate) struct ConnectionLists {
    shared: Arc<Shared>,
    gatherings: GatherQueue<MergedList>,
    listings: ListPartQueue,
}

impl ConnectionLists {
    #[must_use]
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        Self { shared, gatherings: GatherQueue::default(), listings: ListPartQueue::default() }
    }

    pub(crate) fn reload(&mut self, shared: &Arc<Shared>) {
        self.shared = Arc::clone(shared);
    }

    /// Queues a list request. The connection must have no other in flight.
    pub(crate) fn queue_request(&mut self, conn: ConnId, request: ListRequest, grants: Option<GrantList>) {
        self.gatherings
            .push(conn, MergedList { grants, ..MergedList::new(request, self.shared.limits.listing_bytes_max()) });
    }

    pub(crate) fn cancel_request(&mut self, conn: ConnId) {
        self.gatherings.cancel_queued_gather(conn);
    }

    pub(crate) fn on_list_part_request(&mut self, from: CoreId, query: ListPartRequest) {
        self.listings.push(from, query, self.shared.limits.listing_bytes_max());
    }

    /// Adds one core's part of a list. Returns the response once the list is complete.
    pub(crate) fn on_part(&mut self, sent: &mut RelayMailQueue, part: ListPart, now: Now) -> Option<DeferredReply> {
        match self.gatherings.merge_reply(part, self.shared.owners.cores())? {
            GatherStep::Query(query) => {
                self.query_all_cores(sent, query);
                None
            }
            GatherStep::Answer(conn, listed) => Some(listed.into_response(conn, &self.shared, now)),
        }
    }

    /// Starts the next list request, and continues building this core's parts.
    #[inline]
    pub(crate) fn advance_list_requests(
        &mut self,
        sent: &mut RelayMailQueue,
        clients: &WebSocketClients,
        subscriptions: &dyn Fn(ConnId) -> usize,
    ) {
        if let Some(query) = self.gatherings.start_next_gather(self.shared.owners.cores()) {
            self.query_all_cores(sent, query);
        }
        if self.listings.is_empty() {
            return;
        }
        let budget = self.shared.budgets.list_work;
        if let Some((core, part)) =
            self.listings.continue_first_request(clients.all(), clients.claim_index(), subscriptions, budget)
        {
            sent.push_back((core, RelayMail::Gathered(part)));
        }
    }

    fn query_all_cores(&self, sent: &mut RelayMailQueue, query: ListPartRequest) {
        sent.extend(self.shared.owners.all_cores().map(|core| (core, RelayMail::Gather(query.clone()))));
    }

    #[must_use]
    pub(crate) fn has_work(&self) -> bool {
        self.gatherings.has_work() || !self.listings.is_empty()
    }

    #[must_use]
    pub(crate) fn is_idle(&self) -> bool {
        self.gatherings.is_empty() && self.listings.is_empty()
    }
}

#[derive(Debug)]
pub(crate) enum ListRequest {
    /// A `roster` frame with this request id.
    Roster(Box<str>),
    Connections,
}

impl ListRequest {
    fn kind(&self) -> ListKind {
        match self {
            Self::Roster(_) => ListKind::Roster,
            Self::Connections => ListKind::Connections,
        }
    }
}

/// A list that is being merged from the parts of all cores.
#[derive(Debug)]
pub(crate) struct MergedList {
    request: ListRequest,
    /// Comma-separated JSON objects.
    entries: Vec<u8>,
    truncated: bool,
    bytes_max: usize,
    /// `Some` during the measuring pass.
    sizes: Option<Box<SizeHistogram>>,
    /// The grants that limit which sessions are listed.
    grants: Option<GrantList>,
}

impl MergedList {
    #[must_use]
    pub(crate) fn new(request: ListRequest, bytes_max: usize) -> Self {
        Self { request, entries: Vec::new(), truncated: false, bytes_max, sizes: None, grants: None }
    }

    fn restrict_to_grants(&self, query: ListPartRequest) -> ListPartRequest {
        match &self.grants {
            Some(grants) => ListPartRequest::Within(Box::new((query, grants.clone()))),
            None => query,
        }
    }

    fn into_response(self, conn: ConnId, shared: &Shared, now: Now) -> DeferredReply {
        let Self { request, entries, truncated, .. } = self;
        match request {
            ListRequest::Roster(id) => DeferredReply::Frame(conn, message::encode_roster(&id, &entries, truncated)),
            ListRequest::Connections => {
                let list = [&connections_body_prefix(shared, now)[..], &entries, message::json_list_suffix(truncated)]
                    .concat();
                DeferredReply::Response(conn, json_response(200, Vec::new(), list))
            }
        }
    }

    fn append_entries(&mut self, more: Vec<u8>, truncated: bool) {
        self.truncated |= truncated;
        if self.entries.is_empty() {
            self.entries = more;
        } else if self.entries.len() + 1 + more.len() > self.bytes_max {
            // This happens only if many claims were added after the measuring pass.
            self.truncated = true;
        } else if !more.is_empty() {
            self.entries.push(b',');
            self.entries.extend_from_slice(&more);
        }
    }
}

/// Returns the body of `GET /connections` up to the first entry of its list.
fn connections_body_prefix(shared: &Shared, now: Now) -> Vec<u8> {
    let mut relay = ObjectWriter::default();
    shared.write_status_counts_json(&mut relay);
    relay.number("uptime_s", now.0 / 1000);
    relay.raw("control", if shared.control { b"true" } else { b"false" });
    let mut head = ObjectWriter::default();
    head.raw("ok", b"true");
    head.raw("relay", &relay.finish());
    head.number("sse_subscribers", shared.counts.streams.load(Ordering::Relaxed) as u64);
    head.raw("connections", b"[");
    head.unfinished()
}

impl ScatterGather for MergedList {
    type Query = ListPartRequest;
    type Part = ListPart;

    fn first_query(&mut self) -> ListPartRequest {
        self.sizes = Some(Box::default());
        self.restrict_to_grants(ListPartRequest::Sizes(self.request.kind()))
    }

    fn merge_reply(&mut self, part: ListPart) {
        match part {
            ListPart::Sizes(more) => {
                if let Some(sizes) = &mut self.sizes {
                    sizes.merge(&more);
                }
            }
            ListPart::Entries { entries, truncated } => self.append_entries(entries, truncated),
        }
    }

    fn next_query(&mut self) -> Option<ListPartRequest> {
        let share = self.sizes.take()?.per_connection_limit(self.bytes_max);
        Some(self.restrict_to_grants(ListPartRequest::Entries { list: self.request.kind(), share }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Merges the `sizes` and `parts` of several cores, and asserts that the computed limit is `share`.
    fn merge_parts_and_assert_limit(
        sizes: &[&[usize]],
        share: usize,
        parts: &[&str],
        bytes_max: usize,
    ) -> (String, bool) {
        let mut list = MergedList::new(ListRequest::Roster("r".into()), bytes_max);
        assert_eq!(list.first_query(), ListPartRequest::Sizes(ListKind::Roster));
        for of_core in sizes {
            let mut sizes = SizeHistogram::default();
            of_core.iter().for_each(|bytes| sizes.add(*bytes));
            list.merge_reply(ListPart::Sizes(Box::new(sizes)));
        }
        assert_eq!(list.next_query(), Some(ListPartRequest::Entries { list: ListKind::Roster, share }));
        for part in parts {
            list.merge_reply(ListPart::Entries { entries: (*part).into(), truncated: false });
        }
        assert_eq!(list.next_query(), None, "the list should be complete");
        (String::from_utf8(list.entries).unwrap(), list.truncated)
    }

    #[test]
    fn the_parts_of_all_cores_merge_into_one_list() {
        assert_eq!(merge_parts_and_assert_limit(&[&[], &[]], 100, &["", ""], 100), (String::new(), false));
        let parts = ["{1}", "", "{2},{3}"];
        assert_eq!(
            merge_parts_and_assert_limit(&[&[4], &[], &[4, 4]], 100, &parts, 100),
            ("{1},{2},{3}".into(), false)
        );
    }

    #[test]
    fn connections_on_all_cores_get_the_same_size_limit() {
        assert_eq!(merge_parts_and_assert_limit(&[&[10, 900], &[20]], 70, &["{1}", "{2}"], 100).0, "{1},{2}");
    }

    #[test]
    fn claims_added_after_measuring_do_not_exceed_the_limit() {
        assert_eq!(merge_parts_and_assert_limit(&[&[3], &[3]], 7, &["{1}", "{2},{3}"], 7), ("{1}".into(), true));
    }

    #[test]
    fn a_truncated_part_marks_the_list_as_truncated() {
        let mut list = MergedList::new(ListRequest::Connections, 100);
        assert_eq!(list.first_query(), ListPartRequest::Sizes(ListKind::Connections));
        assert!(list.next_query().is_some());
        list.merge_reply(ListPart::Entries { entries: b"{1}".to_vec(), truncated: true });
        list.merge_reply(ListPart::Entries { entries: b"{2}".to_vec(), truncated: false });
        assert!(list.truncated);
    }
}
