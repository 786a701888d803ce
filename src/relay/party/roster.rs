//! Merges all cores' connection lists into the roster (protocol §6.7) or the response to `GET /connections` (§4).
//!
//! The client's core queries all cores twice: first for the size of each connection's entries, then for the entries,
//! with a per-connection limit at which they all fit (`mail/share.rs`). A response therefore never exceeds its size
//! limit, and memory holds at most one response and its parts. `listing.rs` builds one core's part.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::base::time::Now;
use crate::engine::service::{ConnId, CoreId};
use crate::protocol::gather::{GatherStep, Gathering, Gatherings};
use crate::wire::http1::answer::json_response;
use crate::wire::json::ObjectWriter;

use crate::relay::filter::grants::GrantList;
use crate::relay::frames::message;
use crate::relay::ingest::session_cap::DeferredReply;
use crate::relay::mail::list::{Ask, List, Part};
use crate::relay::mail::share::Sizes;
use crate::relay::mail::{RelayMail, RelayMailQueue};
use crate::relay::party::listing::ListingQueue;
use crate::relay::party::parties::Parties;
use crate::relay::shared::Shared;

/// The lists that this core's clients have requested, and the parts that this core is building.
#[derive(Debug)]
pub struct ConnectionLists {
    shared: Arc<Shared>,
    gatherings: Gatherings<MergedList>,
    listings: ListingQueue,
}

impl ConnectionLists {
    #[must_use]
    pub fn new(shared: Arc<Shared>) -> Self {
        Self { shared, gatherings: Gatherings::default(), listings: ListingQueue::default() }
    }

    pub fn reload(&mut self, shared: &Arc<Shared>) {
        self.shared = Arc::clone(shared);
    }

    /// Queues a list request. The connection must have no other in flight.
    pub fn ask(&mut self, conn: ConnId, request: ListRequest, grants: Option<GrantList>) {
        self.gatherings
            .push(conn, MergedList { grants, ..MergedList::new(request, self.shared.limits.listing_bytes_max()) });
    }

    pub fn forget(&mut self, conn: ConnId) {
        self.gatherings.forget(conn);
    }

    pub fn on_request(&mut self, from: CoreId, ask: Ask) {
        self.listings.push(from, ask, self.shared.limits.listing_bytes_max());
    }

    /// Adds one core's part of a list. Returns the response once the list is complete.
    pub fn on_part(&mut self, sent: &mut RelayMailQueue, part: Part, now: Now) -> Option<DeferredReply> {
        match self.gatherings.take(part, self.shared.owners.cores())? {
            GatherStep::Ask(ask) => {
                self.ask_all(sent, ask);
                None
            }
            GatherStep::Answer(conn, listed) => Some(listed.into_answer(conn, &self.shared, now)),
        }
    }

    /// Starts the next list request, and continues building this core's parts.
    pub fn advance(&mut self, sent: &mut RelayMailQueue, parties: &Parties, subscriptions: &dyn Fn(ConnId) -> usize) {
        if let Some(ask) = self.gatherings.begin(self.shared.owners.cores()) {
            self.ask_all(sent, ask);
        }
        if let Some((core, part)) = self.listings.step(parties.all(), subscriptions, self.shared.budgets.list_looks) {
            sent.push_back((core, RelayMail::Gathered(part)));
        }
    }

    fn ask_all(&self, sent: &mut RelayMailQueue, ask: Ask) {
        sent.extend(self.shared.owners.every_core().map(|core| (core, RelayMail::Gather(ask.clone()))));
    }

    #[must_use]
    pub fn has_work(&self) -> bool {
        self.gatherings.has_work() || !self.listings.is_empty()
    }

    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.gatherings.is_empty() && self.listings.is_empty()
    }
}

#[derive(Debug)]
pub enum ListRequest {
    /// A `roster` frame with this request id.
    Roster(Box<str>),
    Connections,
}

impl ListRequest {
    fn list(&self) -> List {
        match self {
            Self::Roster(_) => List::Roster,
            Self::Connections => List::Connections,
        }
    }
}

/// A list that is being merged from the parts of all cores.
#[derive(Debug)]
pub struct MergedList {
    request: ListRequest,
    /// Comma-separated JSON objects.
    entries: Vec<u8>,
    truncated: bool,
    bytes_max: usize,
    /// `Some` during the measuring pass.
    sizes: Option<Box<Sizes>>,
    /// The grants that limit which sessions are listed.
    grants: Option<GrantList>,
}

impl MergedList {
    #[must_use]
    pub fn new(request: ListRequest, bytes_max: usize) -> Self {
        Self { request, entries: Vec::new(), truncated: false, bytes_max, sizes: None, grants: None }
    }

    fn restricted(&self, ask: Ask) -> Ask {
        match &self.grants {
            Some(grants) => Ask::Within(Box::new((ask, grants.clone()))),
            None => ask,
        }
    }

    fn into_answer(self, conn: ConnId, shared: &Shared, now: Now) -> DeferredReply {
        let Self { request, entries, truncated, .. } = self;
        match request {
            ListRequest::Roster(id) => DeferredReply::Frame(conn, message::roster(&id, &entries, truncated)),
            ListRequest::Connections => {
                let list = [&connections_head(shared, now)[..], &entries, message::list_end(truncated)].concat();
                DeferredReply::Response(conn, json_response(200, Vec::new(), list))
            }
        }
    }

    fn join(&mut self, more: Vec<u8>, truncated: bool) {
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
fn connections_head(shared: &Shared, now: Now) -> Vec<u8> {
    let mut relay = ObjectWriter::default();
    shared.write_counts(&mut relay);
    relay.number("uptime_s", now.0 / 1000);
    relay.raw("control", if shared.control { b"true" } else { b"false" });
    let mut head = ObjectWriter::default();
    head.raw("ok", b"true");
    head.raw("relay", &relay.finish());
    head.number("sse_subscribers", shared.counts.streams.load(Ordering::Relaxed) as u64);
    head.raw("connections", b"[");
    head.unfinished()
}

impl Gathering for MergedList {
    type Ask = Ask;
    type Part = Part;

    fn begin(&mut self) -> Ask {
        self.sizes = Some(Box::default());
        self.restricted(Ask::Sizes(self.request.list()))
    }

    fn take(&mut self, part: Part) {
        match part {
            Part::Sizes(more) => {
                if let Some(sizes) = &mut self.sizes {
                    sizes.merge(&more);
                }
            }
            Part::Entries { entries, truncated } => self.join(entries, truncated),
        }
    }

    fn next_query(&mut self) -> Option<Ask> {
        let share = self.sizes.take()?.share(self.bytes_max);
        Some(self.restricted(Ask::Entries { list: self.request.list(), share }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Merges the `sizes` and `parts` of several cores, and asserts that the computed limit is `share`.
    fn gathered(sizes: &[&[usize]], share: usize, parts: &[&str], bytes_max: usize) -> (String, bool) {
        let mut list = MergedList::new(ListRequest::Roster("r".into()), bytes_max);
        assert_eq!(list.begin(), Ask::Sizes(List::Roster));
        for of_core in sizes {
            let mut sizes = Sizes::default();
            of_core.iter().for_each(|bytes| sizes.add(*bytes));
            list.take(Part::Sizes(Box::new(sizes)));
        }
        assert_eq!(list.next_query(), Some(Ask::Entries { list: List::Roster, share }));
        for part in parts {
            list.take(Part::Entries { entries: (*part).into(), truncated: false });
        }
        assert_eq!(list.next_query(), None, "the list should be complete");
        (String::from_utf8(list.entries).unwrap(), list.truncated)
    }

    #[test]
    fn the_parts_of_all_cores_are_one_list() {
        assert_eq!(gathered(&[&[], &[]], 100, &["", ""], 100), (String::new(), false));
        let parts = ["{1}", "", "{2},{3}"];
        assert_eq!(gathered(&[&[4], &[], &[4, 4]], 100, &parts, 100), ("{1},{2},{3}".into(), false));
    }

    #[test]
    fn all_connections_of_all_cores_have_the_same_share() {
        assert_eq!(gathered(&[&[10, 900], &[20]], 70, &["{1}", "{2}"], 100).0, "{1},{2}");
    }

    #[test]
    fn claims_added_after_measuring_do_not_exceed_the_limit() {
        assert_eq!(gathered(&[&[3], &[3]], 7, &["{1}", "{2},{3}"], 7), ("{1}".into(), true));
    }

    #[test]
    fn a_truncated_part_marks_the_list_as_truncated() {
        let mut list = MergedList::new(ListRequest::Connections, 100);
        assert_eq!(list.begin(), Ask::Sizes(List::Connections));
        assert!(list.next_query().is_some());
        list.take(Part::Entries { entries: b"{1}".to_vec(), truncated: true });
        list.take(Part::Entries { entries: b"{2}".to_vec(), truncated: false });
        assert!(list.truncated);
    }
}
