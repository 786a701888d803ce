//! The admin API (protocol §6): lists pending deliveries, subscriptions and dead letters, and redrives or deletes them.
//!
//! Pending deliveries and subscriptions are gathered from all cores and merged by key (`protocol/gather.rs`). Dead
//! letters exist only in the database.
//!
//! Invariants: a redriven dead letter is deleted only after its new deliveries are stored, and a success response
//! follows the deletion's commit. One request at a time works on a dead letter (`claims.rs`), until its response.

pub mod claims;
pub mod lists;
pub mod questions;

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;

use crate::engine::service::{ConnId, CoreId, Response};
use crate::protocol::gather::{GatherStep, Gathering, Gatherings};
use crate::store::{DeadLetterRow, Edit, Found, Question, SessionLetters, StoreHandle, StoreQuery};
use crate::wire::http1::answer::json_response;
use crate::wire::json::ObjectWriter;

use super::error;
use super::mail::{Outbound, SessionMail};
use super::shared::SessionsShared;
use claims::{LetterClaim, LetterClaims};
use lists::{AdminList, LIST_BYTES_MAX, ListAsk, ListPart};
use questions::{AdminAsk, AdminPart};

/// A response that is being assembled from all cores' replies.
#[derive(Debug)]
pub enum Gathered {
    /// A page of a list.
    List(Arc<ListAsk>, Vec<ListPart>),
    /// A redrive of a dead letter.
    Redrive {
        /// The dead letter.
        letter: Arc<DeadLetterRow>,
        /// Excludes other requests from the dead letter.
        claim: LetterClaim,
        /// Whether it goes to every matching tracked subscription of its tenant, instead of its own session.
        is_afresh: bool,
        /// How many subscriptions received the event.
        taken: usize,
        /// Whether some core could not store it.
        is_refused: bool,
    },
    /// The deletion of a subscription: its id, the tenant that it must belong to, and the result so far (see
    /// [`AdminPart::Unsubscribed`]).
    Unsubscribe(Arc<str>, Option<Arc<str>>, Option<bool>),
    /// A tenant's statistics: the query for its pending deliveries, the replies, and its number of dead letters.
    Stats(Arc<ListAsk>, Vec<ListPart>, u64),
}

impl Gathering for Gathered {
    type Ask = AdminAsk;
    type Part = AdminPart;

    fn begin(&mut self) -> AdminAsk {
        match self {
            Self::Unsubscribe(id, tenant, _) => AdminAsk::Unsubscribe(Arc::clone(id), tenant.clone()),
            Self::List(ask, _) | Self::Stats(ask, ..) => AdminAsk::List(Arc::clone(ask)),
            Self::Redrive { letter, is_afresh, .. } => {
                AdminAsk::Redrive { letter: Arc::clone(letter), is_afresh: *is_afresh }
            }
        }
    }

    fn take(&mut self, part: AdminPart) {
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

    fn next_query(&mut self) -> Option<AdminAsk> {
        None
    }
}

#[derive(Debug)]
enum LetterQueryPurpose {
    /// Respond with the page that was read. A given total replaces the count of all dead letters.
    List(Option<u64>),
    /// Count a tenant's dead letters, then respond with this page or else with the tenant's statistics.
    Count(Option<ListAsk>),
    /// Count a session's dead letters, then respond with this page.
    SessionCount(SessionLetters),
    Redrive {
        claim: LetterClaim,
        to_all: bool,
    },
    Drop(LetterClaim),
    /// Check the dead letter's tenant before claiming it. Holds `to_all` for a redrive, or `None` for a deletion.
    Ownership(Option<bool>),
}

/// A request that waits for a dead letter's deletion to be stored.
#[derive(Debug)]
struct LetterDeletion {
    conn: ConnId,
    /// The response if the commit succeeds.
    success: Response,
    /// The error message if it fails.
    failure: &'static str,
    _claim: LetterClaim,
}

const NOT_WRITABLE: &str = "the relay cannot write to its database; retry later";
const RESENT_BUT_KEPT: &str =
    "the event was resent, but the relay cannot write to its database to remove the dead letter; delete it later";

/// The admin requests in progress on one core.
#[derive(Debug)]
pub struct Admin {
    core: CoreId,
    cores: usize,
    store: StoreHandle,
    gatherings: Gatherings<Gathered>,
    /// Queries to the store by token, each with the tenant that its request is confined to.
    queries: HashMap<u64, (ConnId, LetterQueryPurpose, Option<String>)>,
    tokens: u64,
    /// The connections that await a response.
    clients: HashSet<ConnId>,
    /// Dead letter deletions that have not been passed to the ledger yet.
    deletions: Vec<Edit>,
    claims: LetterClaims,
    /// In the order of their commits.
    deleting: VecDeque<LetterDeletion>,
}

/// The lowest store query token of the admin API. Lower tokens belong to the owner.
pub const FIRST_TOKEN: u64 = 1 << 63;

impl Admin {
    /// Creates the admin API state of `core`.
    #[must_use]
    pub fn new(core: CoreId, shared: &SessionsShared, store: StoreHandle) -> Self {
        let cores = shared.owners.cores();
        Self {
            core,
            cores,
            store,
            gatherings: Gatherings::default(),
            queries: HashMap::new(),
            tokens: FIRST_TOKEN,
            clients: HashSet::new(),
            deletions: Vec::new(),
            claims: shared.letters.clone(),
            deleting: VecDeque::new(),
        }
    }

    /// Starts listing pending deliveries or subscriptions.
    pub fn list(&mut self, conn: ConnId, ask: ListAsk) {
        self.clients.insert(conn);
        self.gatherings.push(conn, Gathered::List(Arc::new(ask), Vec::new()));
    }

    /// Starts listing dead letters.
    pub fn list_dead_letters(&mut self, conn: ConnId, ask: ListAsk) {
        self.page_dead_letters(conn, ask, None);
    }

    /// Counts a tenant's dead letters. Then responds with a page of them, or with the tenant's statistics.
    pub(crate) fn count_for(&mut self, conn: ConnId, tenant: &str, page: Option<ListAsk>) {
        self.ask(conn, LetterQueryPurpose::Count(page), Question::DeadLetterCount(tenant.to_owned()), Some(tenant));
    }

    /// Counts the dead letters of one session, then responds with a page of them.
    pub(crate) fn list_session_letters(&mut self, conn: ConnId, session: &str, ask: ListAsk) {
        let ListAsk { tenant, after, limit, .. } = ask;
        let (session, after) = (session.to_owned(), after.unwrap_or_default());
        let page = SessionLetters { session, tenant, after, limit, bytes_max: LIST_BYTES_MAX };
        let token = self.register(conn, LetterQueryPurpose::SessionCount(page.clone()), None);
        self.store.query(self.core, token, StoreQuery::SessionLetterCount(page));
    }

    fn page_dead_letters(&mut self, conn: ConnId, ask: ListAsk, total: Option<u64>) {
        let ListAsk { tenant, after, limit, .. } = ask;
        let question = Question::DeadLetters { tenant, after, limit, bytes_max: LIST_BYTES_MAX };
        self.ask(conn, LetterQueryPurpose::List(total), question, None);
    }

    /// Starts redriving a dead letter to its own session.
    ///
    /// # Errors
    /// 409 if another request has claimed the dead letter.
    pub fn redrive(&mut self, conn: ConnId, id: &str) -> Result<(), Response> {
        self.redrive_to(conn, id, false, None)
    }

    pub(crate) fn unsubscribe(&mut self, conn: ConnId, id: &str, tenant: Option<&str>) {
        self.clients.insert(conn);
        self.gatherings.push(conn, Gathered::Unsubscribe(id.into(), tenant.map(Arc::from), Some(false)));
    }

    /// Redrives a dead letter to its own session, or to all matching tracked subscriptions of its tenant.
    pub(crate) fn redrive_to(
        &mut self,
        conn: ConnId,
        id: &str,
        to_all: bool,
        tenant: Option<&str>,
    ) -> Result<(), Response> {
        let why = match tenant {
            Some(_) => LetterQueryPurpose::Ownership(Some(to_all)),
            None => LetterQueryPurpose::Redrive { claim: self.claim(id)?, to_all },
        };
        self.ask(conn, why, Question::DeadLetter(id.to_owned()), tenant);
        Ok(())
    }

    /// Starts deleting a dead letter.
    ///
    /// # Errors
    /// 409 if another request has claimed the dead letter.
    pub fn drop_dead_letter(&mut self, conn: ConnId, id: &str) -> Result<(), Response> {
        self.drop_within(conn, id, None)
    }

    /// Deletes a dead letter. If `tenant` is given, the dead letter must belong to it.
    pub(crate) fn drop_within(&mut self, conn: ConnId, id: &str, tenant: Option<&str>) -> Result<(), Response> {
        let why = if tenant.is_some() {
            LetterQueryPurpose::Ownership(None)
        } else {
            LetterQueryPurpose::Drop(self.claim(id)?)
        };
        self.ask(conn, why, Question::DeadLetter(id.to_owned()), tenant);
        Ok(())
    }

    fn claim(&self, id: &str) -> Result<LetterClaim, Response> {
        self.claims
            .claim(id.to_owned())
            .ok_or_else(|| error::refusal(409, "another request is resending or deleting this dead letter"))
    }

    fn ask(&mut self, conn: ConnId, why: LetterQueryPurpose, question: Question, tenant: Option<&str>) {
        let token = self.register(conn, why, tenant);
        self.store.ask(self.core, token, question);
    }

    fn register(&mut self, conn: ConnId, why: LetterQueryPurpose, tenant: Option<&str>) -> u64 {
        self.clients.insert(conn);
        self.tokens += 1;
        self.queries.insert(self.tokens, (conn, why, tenant.map(str::to_owned)));
        self.tokens
    }

    /// Handles the result of a store query. Returns the response if the request is complete.
    pub fn on_found(&mut self, token: u64, found: Option<Found>) -> Option<(ConnId, Response)> {
        self.handle_found(token, found).inspect(|(conn, _)| _ = self.clients.remove(conn))
    }

    fn handle_found(&mut self, token: u64, found: Option<Found>) -> Option<(ConnId, Response)> {
        let (conn, asked, tenant) = self.queries.remove(&token)?;
        let (mut rows, more, count) = match found {
            Some(Found::DeadLetters { rows, more }) => (rows, more, 0),
            Some(Found::Count(count)) => (Vec::new(), false, count),
            _ => return Some((conn, error::refusal(500, "cannot read the dead letters; see the relay's log"))),
        };
        rows.retain(|row| tenant.is_none() || row.tenant == tenant);
        match asked {
            LetterQueryPurpose::Ownership(redrive) => {
                let begun = match (rows.first(), redrive) {
                    (None, _) => Err(unknown()),
                    (Some(letter), Some(to_all)) => self.redrive_to(conn, &letter.id, to_all, None),
                    (Some(letter), None) => self.drop_dead_letter(conn, &letter.id),
                };
                begun.err().map(|refusal| (conn, refusal))
            }
            LetterQueryPurpose::Count(Some(page)) => {
                self.page_dead_letters(conn, page, Some(count));
                None
            }
            LetterQueryPurpose::SessionCount(page) => {
                let token = self.register(conn, LetterQueryPurpose::List(Some(count)), None);
                self.store.query(self.core, token, StoreQuery::SessionLetters(page));
                None
            }
            LetterQueryPurpose::Count(None) => {
                let pending = ListAsk { of: AdminList::Pending, tenant, after: None, limit: 1 };
                self.gatherings.push(conn, Gathered::Stats(Arc::new(pending), Vec::new(), count));
                None
            }
            LetterQueryPurpose::List(total) => {
                Some((conn, lists::dead_letters(total.unwrap_or(self.store.dead_letters()), &rows, more).response()))
            }
            LetterQueryPurpose::Redrive { claim, to_all } => {
                let Some(letter) = rows.into_iter().next().map(Arc::new) else { return Some((conn, unknown())) };
                let redrive = Gathered::Redrive { letter, claim, is_afresh: to_all, taken: 0, is_refused: false };
                self.gatherings.push(conn, redrive);
                None
            }
            LetterQueryPurpose::Drop(claim) => {
                let Some(letter) = rows.into_iter().next() else { return Some((conn, unknown())) };
                let deletion = LetterDeletion { conn, success: no_content(), failure: NOT_WRITABLE, _claim: claim };
                self.delete_letter(letter.id, deletion);
                None
            }
        }
    }

    /// Starts the next query of all cores if none is running.
    pub fn go_on(&mut self, sent: &mut Outbound) {
        if let Some(ask) = self.gatherings.begin(self.cores) {
            self.send(sent, &ask);
        }
    }

    fn send(&self, sent: &mut Outbound, ask: &AdminAsk) {
        let cores = (0..).map(CoreId).take(self.cores);
        sent.extend(cores.map(|core| (core, SessionMail::Ask(ask.clone()))));
    }

    /// Handles one core's reply. Returns the response once all cores have replied.
    pub fn on_part(&mut self, sent: &mut Outbound, part: AdminPart) -> Option<(ConnId, Response)> {
        self.handle_part(sent, part).inspect(|(conn, _)| _ = self.clients.remove(conn))
    }

    fn handle_part(&mut self, sent: &mut Outbound, part: AdminPart) -> Option<(ConnId, Response)> {
        match self.gatherings.take(part, self.cores)? {
            GatherStep::Ask(ask) => {
                self.send(sent, &ask);
                None
            }
            GatherStep::Answer(conn, Gathered::Unsubscribe(_, _, found)) => Some(match found {
                Some(true) => (conn, no_content()),
                Some(false) => (conn, error::refusal(404, "no such subscription")),
                None => (conn, error::refusal(503, NOT_WRITABLE)),
            }),
            GatherStep::Answer(conn, Gathered::Stats(ask, parts, dead_letters)) => {
                let mut body = ObjectWriter::default();
                body.number("pending", lists::merge(&ask, parts).total);
                body.number("deadLettered", dead_letters);
                Some((conn, json_response(200, Vec::new(), body.finish())))
            }
            GatherStep::Answer(conn, Gathered::List(ask, parts)) => Some((conn, lists::merge(&ask, parts).response())),
            GatherStep::Answer(conn, Gathered::Redrive { is_refused: true, .. }) => {
                Some((conn, error::refusal(503, NOT_WRITABLE)))
            }
            GatherStep::Answer(conn, Gathered::Redrive { taken: 0, is_afresh, .. }) => {
                let why = if is_afresh {
                    "no tracked subscription matches the dead letter's event; create one, then redrive (resend) \
                     the event"
                } else {
                    "cannot resend the dead letter: its session has no matching tracked subscription; subscribe \
                     again, or use to=all (--to-all) to resend it to other sessions"
                };
                Some((conn, error::refusal(409, why)))
            }
            GatherStep::Answer(conn, Gathered::Redrive { letter, claim, taken, .. }) => {
                let mut body = ObjectWriter::default();
                body.string("id", &letter.id);
                body.number("subscriptions", taken as u64);
                let success = json_response(202, Vec::new(), body.finish());
                let deletion = LetterDeletion { conn, success, failure: RESENT_BUT_KEPT, _claim: claim };
                self.delete_letter(letter.id.clone(), deletion);
                None
            }
        }
    }

    fn delete_letter(&mut self, letter: String, deletion: LetterDeletion) {
        self.deletions.push(Edit::DropDeadLetter(letter));
        self.deleting.push_back(deletion);
    }

    /// Returns the response to the oldest deletion, whose commit has finished.
    pub(super) fn on_deleted(&mut self, is_stored: bool) -> Option<(ConnId, Response)> {
        let LetterDeletion { conn, success, failure, .. } = self.deleting.pop_front()?;
        self.clients.remove(&conn);
        Some((conn, if is_stored { success } else { error::refusal(503, failure) }))
    }

    /// Takes the dead letter deletions. They must be committed in this iteration.
    pub fn settled(&mut self) -> impl Iterator<Item = Edit> + '_ {
        self.deletions.drain(..)
    }

    /// Returns the number of stored dead letters.
    #[must_use]
    pub fn dead_letters(&self) -> u64 {
        self.store.dead_letters()
    }

    /// Abandons the cross-core query of a client that has disconnected.
    pub fn forget(&mut self, conn: ConnId) {
        self.gatherings.forget(conn);
        self.clients.remove(&conn);
    }

    /// Takes the connections that await a response, before this value is dropped.
    pub(super) fn abandon(&mut self) -> HashSet<ConnId> {
        std::mem::take(&mut self.clients)
    }

    /// Returns whether no request is in progress.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.queries.is_empty() && self.gatherings.is_empty() && self.deleting.is_empty()
    }

    /// Returns whether a cross-core query is ready to start.
    #[must_use]
    pub fn has_work(&self) -> bool {
        self.gatherings.has_work()
    }
}

fn unknown() -> Response {
    error::refusal(404, "no such dead letter")
}

fn no_content() -> Response {
    Response { status: 204, fields: Vec::new(), body: b"".as_slice().into(), close: false }
}
