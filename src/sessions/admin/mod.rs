//! The admin API (protocol §6): lists pending deliveries, subscriptions and dead letters, and redrives or deletes them.
//!
//! Pending deliveries and subscriptions are gathered from all cores and merged by key (`protocol/scatter_gather.rs`). Dead
//! letters exist only in the database.
//!
//! Invariants: a redriven dead letter is deleted only after its new deliveries are stored, and a success response
//! follows the deletion's commit. One request at a time works on a dead letter (`claims.rs`), until its response.

pub(crate) mod claims;
pub(crate) mod lists;
pub(crate) mod queries;

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;

use crate::engine::service::{ConnId, CoreId, Response};
use crate::protocol::scatter_gather::{GatherQueue, GatherStep, ScatterGather};
use crate::store::{DeadLetterRow, Edit, QueryResult, SessionDeadLetterQuery, StoreHandle, StoreQuery};
use crate::wire::http1::response_value::json_response;
use crate::wire::json::ObjectWriter;

use super::error;
use super::mail::{MailForOwner, Outbound};
use super::shared::SessionsShared;
use claims::{DeadLetterClaim, DeadLetterClaims};
use lists::{AdminList, LIST_BYTES_MAX, ListPart, ListRequest};
use queries::{AdminPart, AdminQuery, FIRST_TOKEN};

/// A response that is being assembled from all cores' replies.
#[derive(Debug)]
pub(crate) enum PartialResponse {
    /// A page of a list.
    List(Arc<ListRequest>, Vec<ListPart>),
    /// A redrive of a dead letter.
    Redrive {
        /// The dead letter.
        letter: Arc<DeadLetterRow>,
        /// Excludes other requests from the dead letter.
        claim: DeadLetterClaim,
        /// Whether it goes to every matching tracked subscription of its tenant, instead of its own session.
        to_all_subscriptions: bool,
        /// How many subscriptions received the event.
        taken: usize,
        /// Whether some core could not store it.
        is_refused: bool,
    },
    /// The deletion of a subscription: its id, the tenant that it must belong to, and the result so far (see
    /// [`AdminPart::Unsubscribed`]).
    Unsubscribe(Arc<str>, Option<Arc<str>>, Option<bool>),
    /// A tenant's statistics: the query for its pending deliveries, the replies, and its number of dead letters.
    Stats(Arc<ListRequest>, Vec<ListPart>, u64),
}

impl ScatterGather for PartialResponse {
    type Query = AdminQuery;
    type Part = AdminPart;

    fn first_query(&mut self) -> AdminQuery {
        match self {
            Self::Unsubscribe(id, tenant, _) => AdminQuery::Unsubscribe(Arc::clone(id), tenant.clone()),
            Self::List(request, _) | Self::Stats(request, ..) => AdminQuery::List(Arc::clone(request)),
            Self::Redrive { letter, to_all_subscriptions, .. } => {
                AdminQuery::Redrive { letter: Arc::clone(letter), to_all_subscriptions: *to_all_subscriptions }
            }
        }
    }

    fn merge_reply(&mut self, part: AdminPart) {
        match (self, part) {
            (Self::List(_, parts) | Self::Stats(_, parts, _), AdminPart::List(part)) => parts.push(part),
            (Self::Redrive { taken, is_refused, .. }, AdminPart::Redriven(more)) => {
                *taken += more.unwrap_or(0);
                *is_refused |= more.is_none();
            }
            (Self::Unsubscribe(_, _, found), AdminPart::Unsubscribed(here)) => {
                *found = found.zip(here).map(|(found, here)| found || here)
            }
            (Self::List(..) | Self::Stats(..) | Self::Redrive { .. } | Self::Unsubscribe(..), _) => {
                tracing::error!("dropped a response that does not match its admin query");
            }
        }
    }

    fn next_query(&mut self) -> Option<AdminQuery> {
        None
    }
}

#[derive(Debug)]
enum DeadLetterQueryPurpose {
    /// Respond with the page that was read. A given total replaces the count of all dead letters.
    List(Option<u64>),
    /// Count a tenant's dead letters, then respond with this page or else with the tenant's statistics.
    Count(Option<ListRequest>),
    /// Count a session's dead letters, then respond with this page.
    SessionCount(SessionDeadLetterQuery),
    Redrive {
        claim: DeadLetterClaim,
        to_all: bool,
    },
    Drop(DeadLetterClaim),
    /// Check the dead letter's tenant before claiming it. Holds `to_all` for a redrive, or `None` for a deletion.
    Ownership(Option<bool>),
}

/// A request that waits for a dead letter's deletion to be stored.
#[derive(Debug)]
struct DeadLetterDeletion {
    conn: ConnId,
    /// The response if the commit succeeds.
    success: Response,
    /// The error message if it fails.
    failure: &'static str,
    _claim: DeadLetterClaim,
}

const NOT_WRITABLE: &str = "the relay cannot write to its database; retry later";
const RESENT_BUT_KEPT: &str =
    "the event was resent, but the relay cannot write to its database to remove the dead letter; delete it later";

/// The admin requests in progress on one core.
#[derive(Debug)]
pub(crate) struct Admin {
    core: CoreId,
    cores: usize,
    store: StoreHandle,
    gatherings: GatherQueue<PartialResponse>,
    /// Queries to the store by token, each with the tenant that its request is confined to.
    queries: HashMap<u64, (ConnId, DeadLetterQueryPurpose, Option<String>)>,
    tokens: u64,
    /// The connections that await a response.
    clients: HashSet<ConnId>,
    /// Dead letter deletions that have not been passed to the ledger yet.
    deletions: Vec<Edit>,
    claims: DeadLetterClaims,
    /// In the order of their commits.
    deleting: VecDeque<DeadLetterDeletion>,
}

impl Admin {
    /// Creates the admin API state of `core`.
    #[must_use]
    pub(crate) fn new(core: CoreId, shared: &SessionsShared, store: StoreHandle) -> Self {
        let cores = shared.owners.cores();
        Self {
            core,
            cores,
            store,
            gatherings: GatherQueue::default(),
            queries: HashMap::new(),
            tokens: FIRST_TOKEN,
            clients: HashSet::new(),
            deletions: Vec::new(),
            claims: shared.letters.clone(),
            deleting: VecDeque::new(),
        }
    }

    /// Starts listing pending deliveries or subscriptions.
    pub(crate) fn list(&mut self, conn: ConnId, request: ListRequest) {
        self.clients.insert(conn);
        self.gatherings.push(conn, PartialResponse::List(Arc::new(request), Vec::new()));
    }

    /// Starts listing dead letters.
    pub(crate) fn list_dead_letters(&mut self, conn: ConnId, request: ListRequest) {
        self.query_dead_letter_page(conn, request, None);
    }

    /// Counts a tenant's dead letters. Then responds with a page of them, or with the tenant's statistics.
    pub(crate) fn count_tenant_dead_letters(&mut self, conn: ConnId, tenant: &str, page: Option<ListRequest>) {
        self.query_store(
            conn,
            DeadLetterQueryPurpose::Count(page),
            StoreQuery::DeadLetterCount(tenant.to_owned()),
            Some(tenant),
        );
    }

    /// Counts the dead letters of one session, then responds with a page of them.
    pub(crate) fn list_session_dead_letters(&mut self, conn: ConnId, session: &str, request: ListRequest) {
        let ListRequest { tenant, after, limit, .. } = request;
        let session = session.to_owned();
        let after = after.unwrap_or_default();
        let page = SessionDeadLetterQuery { session, tenant, after, limit, bytes_max: LIST_BYTES_MAX };
        let token = self.register_dead_letter_query(conn, DeadLetterQueryPurpose::SessionCount(page.clone()), None);
        self.store.send_query(self.core, token, StoreQuery::SessionLetterCount(page));
    }

    fn query_dead_letter_page(&mut self, conn: ConnId, request: ListRequest, total: Option<u64>) {
        let ListRequest { tenant, after, limit, .. } = request;
        let query = StoreQuery::DeadLetters { tenant, after, limit, bytes_max: LIST_BYTES_MAX };
        self.query_store(conn, DeadLetterQueryPurpose::List(total), query, None);
    }

    pub(crate) fn start_subscription_deletion(&mut self, conn: ConnId, id: &str, tenant: Option<&str>) {
        self.clients.insert(conn);
        self.gatherings.push(conn, PartialResponse::Unsubscribe(id.into(), tenant.map(Arc::from), Some(false)));
    }

    /// Redrives a dead letter to its own session, or to all matching tracked subscriptions of its tenant.
    pub(crate) fn start_redrive(
        &mut self,
        conn: ConnId,
        id: &str,
        to_all: bool,
        tenant: Option<&str>,
    ) -> Result<(), Response> {
        let why = match tenant {
            Some(_) => DeadLetterQueryPurpose::Ownership(Some(to_all)),
            None => DeadLetterQueryPurpose::Redrive { claim: self.claim_dead_letter(id)?, to_all },
        };
        self.query_store(conn, why, StoreQuery::DeadLetter(id.to_owned()), tenant);
        Ok(())
    }

    /// Starts deleting a dead letter.
    ///
    /// # Errors
    /// 409 if another request has claimed the dead letter.
    pub(crate) fn drop_dead_letter(&mut self, conn: ConnId, id: &str) -> Result<(), Response> {
        self.drop_tenant_dead_letter(conn, id, None)
    }

    /// Deletes a dead letter. If `tenant` is given, the dead letter must belong to it.
    pub(crate) fn drop_tenant_dead_letter(
        &mut self,
        conn: ConnId,
        id: &str,
        tenant: Option<&str>,
    ) -> Result<(), Response> {
        let why = if tenant.is_some() {
            DeadLetterQueryPurpose::Ownership(None)
        } else {
            DeadLetterQueryPurpose::Drop(self.claim_dead_letter(id)?)
        };
        self.query_store(conn, why, StoreQuery::DeadLetter(id.to_owned()), tenant);
        Ok(())
    }

    fn claim_dead_letter(&self, id: &str) -> Result<DeadLetterClaim, Response> {
        self.claims
            .claim(id.to_owned())
            .ok_or_else(|| error::error_response(409, "another request is resending or deleting this dead letter"))
    }

    fn query_store(&mut self, conn: ConnId, why: DeadLetterQueryPurpose, query: StoreQuery, tenant: Option<&str>) {
        let token = self.register_dead_letter_query(conn, why, tenant);
        self.store.send_query(self.core, token, query);
    }

    fn register_dead_letter_query(&mut self, conn: ConnId, why: DeadLetterQueryPurpose, tenant: Option<&str>) -> u64 {
        self.clients.insert(conn);
        self.tokens += 1;
        self.queries.insert(self.tokens, (conn, why, tenant.map(str::to_owned)));
        self.tokens
    }

    /// Handles the result of a store query. Returns the response if the request is complete.
    pub(crate) fn on_query_result(&mut self, token: u64, found: Option<QueryResult>) -> Option<(ConnId, Response)> {
        self.handle_query_result(token, found).inspect(|(conn, _)| _ = self.clients.remove(conn))
    }

    fn handle_query_result(&mut self, token: u64, found: Option<QueryResult>) -> Option<(ConnId, Response)> {
        let (conn, asked, tenant) = self.queries.remove(&token)?;
        let (mut rows, more, count) = match found {
            Some(QueryResult::DeadLetters { rows, more }) => (rows, more, 0),
            Some(QueryResult::Count(count)) => (Vec::new(), false, count),
            _ => return Some((conn, error::error_response(500, "cannot read the dead letters; see the relay's log"))),
        };
        rows.retain(|row| tenant.is_none() || row.tenant == tenant);

        match asked {
            DeadLetterQueryPurpose::Ownership(redrive) => {
                let begun = match (rows.first(), redrive) {
                    (None, _) => Err(dead_letter_not_found()),
                    (Some(letter), Some(to_all)) => self.start_redrive(conn, &letter.id, to_all, None),
                    (Some(letter), None) => self.drop_dead_letter(conn, &letter.id),
                };
                begun.err().map(|refusal| (conn, refusal))
            }
            DeadLetterQueryPurpose::Count(Some(page)) => {
                self.query_dead_letter_page(conn, page, Some(count));
                None
            }
            DeadLetterQueryPurpose::SessionCount(page) => {
                let token = self.register_dead_letter_query(conn, DeadLetterQueryPurpose::List(Some(count)), None);
                self.store.send_query(self.core, token, StoreQuery::SessionLetters(page));
                None
            }
            DeadLetterQueryPurpose::Count(None) => {
                let pending = ListRequest { of: AdminList::Pending, tenant, after: None, limit: 1 };
                self.gatherings.push(conn, PartialResponse::Stats(Arc::new(pending), Vec::new(), count));
                None
            }
            DeadLetterQueryPurpose::List(total) => Some((
                conn,
                lists::dead_letter_page(total.unwrap_or(self.store.dead_letters()), &rows, more).response(),
            )),
            DeadLetterQueryPurpose::Redrive { claim, to_all } => {
                let Some(letter) = rows.into_iter().next().map(Arc::new) else {
                    return Some((conn, dead_letter_not_found()));
                };
                let to_all_subscriptions = to_all || letter.had_no_subscriber();
                let redrive =
                    PartialResponse::Redrive { letter, claim, to_all_subscriptions, taken: 0, is_refused: false };
                self.gatherings.push(conn, redrive);
                None
            }
            DeadLetterQueryPurpose::Drop(claim) => {
                let Some(letter) = rows.into_iter().next() else { return Some((conn, dead_letter_not_found())) };
                let deletion =
                    DeadLetterDeletion { conn, success: no_content_response(), failure: NOT_WRITABLE, _claim: claim };
                self.queue_dead_letter_deletion(letter.id, deletion);
                None
            }
        }
    }

    /// Starts the next query of all cores if none is running.
    pub(crate) fn start_next_query(&mut self, sent: &mut Outbound) {
        if let Some(query) = self.gatherings.start_next_gather(self.cores) {
            self.send_to_all_cores(sent, &query);
        }
    }

    fn send_to_all_cores(&self, sent: &mut Outbound, query: &AdminQuery) {
        let cores = (0..).map(CoreId).take(self.cores);
        sent.extend(cores.map(|core| (core, MailForOwner::Query(query.clone()).into())));
    }

    /// Handles one core's reply. Returns the response once all cores have replied.
    pub(crate) fn on_part(&mut self, sent: &mut Outbound, part: AdminPart) -> Option<(ConnId, Response)> {
        self.handle_core_reply(sent, part).inspect(|(conn, _)| _ = self.clients.remove(conn))
    }

    fn handle_core_reply(&mut self, sent: &mut Outbound, part: AdminPart) -> Option<(ConnId, Response)> {
        match self.gatherings.merge_reply(part, self.cores)? {
            GatherStep::Query(query) => {
                self.send_to_all_cores(sent, &query);
                None
            }
            GatherStep::Answer(conn, PartialResponse::Unsubscribe(_, _, found)) => Some(match found {
                Some(true) => (conn, no_content_response()),
                Some(false) => (conn, error::error_response(404, "no such subscription")),
                None => (conn, error::error_response(503, NOT_WRITABLE)),
            }),
            GatherStep::Answer(conn, PartialResponse::Stats(request, parts, dead_letters)) => {
                let mut body = ObjectWriter::default();
                body.number("pending", lists::merge(&request, parts).total);
                body.number("deadLettered", dead_letters);
                Some((conn, json_response(200, Vec::new(), body.finish())))
            }
            GatherStep::Answer(conn, PartialResponse::List(request, parts)) => {
                Some((conn, lists::merge(&request, parts).response()))
            }
            GatherStep::Answer(conn, PartialResponse::Redrive { is_refused: true, .. }) => {
                Some((conn, error::error_response(503, NOT_WRITABLE)))
            }
            GatherStep::Answer(conn, PartialResponse::Redrive { taken: 0, to_all_subscriptions, .. }) => {
                let why = if to_all_subscriptions {
                    "no tracked subscription matches the dead letter's event, other than those that have just taken \
                     it; create one, then redrive (resend) the event"
                } else {
                    "cannot resend the dead letter: its session has no matching tracked subscription; subscribe \
                     again, or use to=all (--to-all) to resend it to other sessions"
                };
                Some((conn, error::error_response(409, why)))
            }
            GatherStep::Answer(conn, PartialResponse::Redrive { letter, claim, taken, .. }) => {
                let mut body = ObjectWriter::default();
                body.string("id", &letter.id);
                body.number("subscriptions", taken as u64);
                let success = json_response(202, Vec::new(), body.finish());
                let deletion = DeadLetterDeletion { conn, success, failure: RESENT_BUT_KEPT, _claim: claim };
                self.queue_dead_letter_deletion(letter.id.clone(), deletion);
                None
            }
        }
    }

    fn queue_dead_letter_deletion(&mut self, letter: String, deletion: DeadLetterDeletion) {
        self.deletions.push(Edit::DropDeadLetter(letter));
        self.deleting.push_back(deletion);
    }

    /// Returns the response to the oldest deletion, whose commit has finished.
    pub(super) fn on_deletion_committed(&mut self, is_stored: bool) -> Option<(ConnId, Response)> {
        let DeadLetterDeletion { conn, success, failure, .. } = self.deleting.pop_front()?;
        self.clients.remove(&conn);
        Some((conn, if is_stored { success } else { error::error_response(503, failure) }))
    }

    /// Takes the dead letter deletions. They must be committed in this iteration.
    pub(crate) fn take_dead_letter_deletions(&mut self) -> impl Iterator<Item = Edit> + '_ {
        self.deletions.drain(..)
    }

    /// Returns the number of stored dead letters.
    #[must_use]
    pub(crate) fn dead_letters(&self) -> u64 {
        self.store.dead_letters()
    }

    /// Abandons the cross-core query of a client that has disconnected.
    pub(crate) fn cancel_query(&mut self, conn: ConnId) {
        self.gatherings.cancel_queued_gather(conn);
        self.clients.remove(&conn);
    }

    /// Takes the connections that await a response, before this value is dropped.
    pub(super) fn take_waiting_clients(&mut self) -> HashSet<ConnId> {
        std::mem::take(&mut self.clients)
    }

    /// Returns whether no request is in progress.
    #[must_use]
    pub(crate) fn is_idle(&self) -> bool {
        self.queries.is_empty() && self.gatherings.is_empty() && self.deleting.is_empty()
    }

    /// Returns whether a cross-core query is ready to start.
    #[must_use]
    pub(crate) fn has_work(&self) -> bool {
        self.gatherings.has_work()
    }
}

fn dead_letter_not_found() -> Response {
    error::error_response(404, "no such dead letter")
}

fn no_content_response() -> Response {
    Response { status: 204, fields: Vec::new(), body: b"".as_slice().into(), close: false }
}
