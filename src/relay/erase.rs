//! `DELETE /history` on the client's core: checks the request, sends it to the session's owner and responds
//! (`docs/reference/protocol-activity.md` §11). Also checks requests for the names that an erasure by prefix needs.
//!
//! A request erases the session's live session first, and then the session. Each goes to its own owner, and only the
//! second waits for the files. If the request fails in between, the session is still listed, so it can be erased again.

use std::borrow::Cow;

use crossbeam_channel::Sender;
use tracing::info;

use crate::base::excerpt::excerpt;
use crate::engine::service::{ConnId, ConnName, CoreId, Outbox, Response};
use crate::limits::LIVE_SUFFIX;
use crate::ops::auth::AUDIT_TARGET;
use crate::protocol::AccessRefusal;
use crate::protocol::principal::Principal;
use crate::protocol::refusal::{self, HttpCode, Refusal, WireCode};
use crate::relay::filter::grants::ActivityGrants;
use crate::relay::history::{HistoryRequest, is_for_copy};
use crate::relay::mail::history::{ClusterRefusal, EraseRequest};
use crate::relay::mail::{OwnerInput, RelayMail, RelayMailQueue};
use crate::relay::owner::store::Store;
use crate::relay::shared::Shared;
use crate::relay::stream_params::SubscriptionLimits;
use crate::wire::http1::response_value::json_response;
use crate::wire::json::{self, ObjectWriter};
use crate::wire::url::Target;

/// The erasures of one core that may wait for the history thread or for NATS. They outlive their connections.
/// Further requests get 503.
const ERASURES_MAX: usize = 8;

const TOO_MANY: &str = "too many erasures are waiting; retry";
const NO_TOKEN: &str = "this relay has no token, so it erases nothing; set AEP_TOKEN on the relay and send that token";
const NO_GRANT: &str = "the token does not have permission to erase this session";
const NO_PREFIX_GRANT: &str = "the token does not have permission to erase every session with this prefix";
const NO_FULL_READ: &str =
    "the token may not read every event with this prefix at the capture level full, so a copy would lack some";
const NO_SESSION: &str = "session: name exactly one session to erase; it is erased whole, so omit all other parameters";
const NO_WILDCARD: &str = "session: a * matches only itself, so nothing was erased; use `aep-relay erase --prefix`";
const HISTORY_UNLISTED: &str = "the history is off, so the sessions in history.db are not listed; restart the relay \
                                with --history, or after deleting that file with its -wal and -shm files";
const MEMORY_ONLY: &str = "this relay has neither a history nor a cluster, so it keeps sessions only in memory";
const UNFINISHED: &str = "the session could not be erased from the disk completely; see the relay's log, and retry";
const HISTORY_OFF: &str = "the session is gone from memory but remains in history.db, because the history is off; \
                           delete that file with its -wal and -shm files, or start the relay with --history and erase \
                           the session again";

/// Sends an erasure and its client's core to the thread that looks the session up in an unused history.
pub(crate) type UnusedHistoryLink = Sender<(CoreId, Box<EraseRequest>)>;

/// The error code for a request that the relay's configuration does not support.
#[derive(Debug, Clone, Copy)]
struct UnsupportedRequest;

impl WireCode for UnsupportedRequest {
    fn row(self) -> (&'static str, u16) {
        ("unsupported", 501)
    }
}

/// One core's `DELETE /history` requests.
#[derive(Debug, Default)]
pub(super) struct Erasures {
    /// The number of requests that wait for their owners.
    in_flight: usize,
    unused_history: Option<UnusedHistoryLink>,
}

impl Erasures {
    pub(super) fn attach_unused_history(&mut self, link: UnusedHistoryLink) {
        self.unused_history = Some(link);
    }

    pub(super) fn is_idle(&self) -> bool {
        self.in_flight == 0
    }

    /// Parses a request for the names with a prefix, or refuses it. The `erase` grant must cover the whole prefix, or
    /// an empty list would not show that all such sessions are gone.
    pub(super) fn parse_listing(
        &self,
        shared: &Shared,
        store: &Store,
        target: Target<'_>,
        principal: Option<&Principal>,
    ) -> Result<HistoryRequest, Response> {
        if !shared.control {
            return Err(forbidden(NO_TOKEN));
        }
        let prefix = target.first_query_value_lossy("prefix").unwrap_or_default();
        if principal
            .is_some_and(|principal| !ActivityGrants::for_principal(principal).erase.covers_session_prefix(&prefix))
        {
            return Err(forbidden(NO_PREFIX_GRANT));
        }
        let reads_all = |by: &Principal| ActivityGrants::for_principal(by).read.covers_all_content_with_prefix(&prefix);
        if is_for_copy(target) && !principal.is_none_or(reads_all) {
            return Err(forbidden(NO_FULL_READ));
        }

        let omission = self.unused_history.is_some().then_some(HISTORY_UNLISTED);
        let omission = omission.or((is_for_copy(target) && !store.keeps_evicted_events()).then_some(MEMORY_ONLY));
        HistoryRequest::parse_erasable_query(target, SubscriptionLimits::from_limits(&shared.limits), &prefix, omission)
    }

    /// Begins an erasure and returns the message for the first owner, or refuses it. Without a principal, the
    /// client has the main token or needs none.
    pub(super) fn begin(
        &mut self,
        out: &dyn Outbox,
        shared: &Shared,
        store: &Store,
        conn: ConnId,
        target: Target<'_>,
        principal: Option<&Principal>,
    ) -> Result<(CoreId, RelayMail), Response> {
        let session = session_to_erase(shared, target, principal)?;
        if self.in_flight >= ERASURES_MAX && store.erases_in_background() {
            return Err(Refusal::new(HttpCode::Busy, TOO_MANY).response(refusal::retry_after_header()));
        }
        store.check_available()?;

        let name = ConnName(out.core(), conn);
        let principal = principal.map_or("AEP_TOKEN", |by| &by.name);
        let client = out.client_report(conn).address_for_log();
        info!(target: AUDIT_TARGET, conn = %name, principal, session = excerpt(&session), client, "erasing a session");

        let awaits_files = target.first_query_value_lossy("wait").is_none_or(|wait| wait != "0");
        let mut erasure = EraseRequest::new(conn, session, awaits_files, None);
        if !erasure.session.ends_with(LIVE_SUFFIX) {
            let live_session = format!("{}{LIVE_SUFFIX}", erasure.session);
            erasure = EraseRequest::new(conn, live_session.into(), false, Some(erasure));
        }
        self.in_flight += 1;
        Ok(mail_for_owner(shared, erasure))
    }

    /// Handles an owner's result: begins the request's next erasure, or responds.
    pub(super) fn on_erased(
        &mut self,
        out: &mut dyn Outbox,
        sent: &mut RelayMailQueue,
        shared: &Shared,
        mut erasure: Box<EraseRequest>,
    ) {
        if let Some(link) = &self.unused_history
            && erasure.is_in_unused_history.is_none()
        {
            let Err(unsent) = link.try_send((out.core(), erasure)) else { return };
            (_, erasure) = unsent.into_inner();
            erasure.has_failed = true;
        }

        // After a failure on disk, the session must still leave memory, as the response will say.
        if erasure.cluster_refusal.is_none()
            && let Some(mut next) = erasure.next.take()
        {
            next.was_live_session_found = erasure.was_found;
            next.has_failed = erasure.has_failed;
            next.is_in_unused_history = erasure.is_in_unused_history.filter(|remains| *remains);
            return sent.push_back(mail_for_owner(shared, next));
        }

        self.in_flight -= 1;
        let response = failure_response(&mut erasure).unwrap_or_else(|| {
            out.metrics().sessions_erased.add(u64::from(erasure.was_found) + u64::from(erasure.was_live_session_found));
            success_response(&erasure)
        });
        out.respond(erasure.conn, response);
    }
}

fn mail_for_owner(shared: &Shared, erasure: Box<EraseRequest>) -> (CoreId, RelayMail) {
    (shared.owners.owner_of(&*erasure.session), RelayMail::Owner(OwnerInput::Erase(erasure)))
}

/// Returns the response for an erasure that may have left something behind, or `None` if it is complete.
fn failure_response(erasure: &mut EraseRequest) -> Option<Response> {
    Some(match erasure.cluster_refusal.take() {
        Some(ClusterRefusal::Unsupported(detail)) => Refusal::new(UnsupportedRequest, detail).response(Vec::new()),
        Some(ClusterRefusal::Unfinished(detail)) => {
            Refusal::new(HttpCode::Busy, detail).response(refusal::retry_after_header())
        }
        None if erasure.has_failed => Refusal::new(HttpCode::Busy, UNFINISHED).response(refusal::retry_after_header()),
        None if erasure.is_in_unused_history == Some(true) => {
            Refusal::new(UnsupportedRequest, HISTORY_OFF).response(Vec::new())
        }
        None => return None,
    })
}

fn success_response(erasure: &EraseRequest) -> Response {
    let mut body = ObjectWriter::default();
    body.string("session", &erasure.session);
    body.raw("erased", if erasure.has_found_events() { b"true" } else { b"false" });
    if !erasure.has_found_events() && erasure.session.contains('*') {
        body.raw("warnings", &json::array([json::quoted(NO_WILDCARD)]));
    }
    json_response(if erasure.awaits_files { 200 } else { 202 }, Vec::new(), body.finish())
}

pub(super) fn asks_for_erasable_names(target: Target<'_>) -> bool {
    target.first_query_value_lossy("erasable").is_some_and(|value| value == "1")
}

fn forbidden(detail: &'static str) -> Response {
    refusal::access_denied_response(AccessRefusal::NotGranted(detail))
}

/// Returns whether a token may erase a session. The grant for a session includes its live session, which repeats its
/// content.
fn may_erase(principal: &Principal, session: &str) -> bool {
    let grant = &ActivityGrants::for_principal(principal).erase;
    session.strip_suffix(LIVE_SUFFIX).into_iter().chain([session]).any(|name| grant.may_reveal_session(name, None))
}

/// Returns the session to erase, if the request is valid and the client may erase it.
fn session_to_erase(shared: &Shared, target: Target<'_>, principal: Option<&Principal>) -> Result<Box<str>, Response> {
    if !shared.control {
        return Err(forbidden(NO_TOKEN));
    }
    let session = sole_session_parameter(target)
        .ok_or_else(|| Refusal::new(HttpCode::BadRequest, NO_SESSION).response(Vec::new()))?;
    if principal.is_some_and(|principal| !may_erase(principal, &session)) {
        return Err(forbidden(NO_GRANT));
    }
    Ok(session.into())
}

/// Returns the session that a request names, unless it has an unknown or repeated parameter. A client that sends one
/// expects something different from the erasure of one whole session.
fn sole_session_parameter(target: Target<'_>) -> Option<Cow<'_, str>> {
    let known = ["session", "wait", "old_copy", "access_token"].into_iter().filter(|name| target.first(name).is_some());
    let has_no_others = known.count() == target.pairs().count();
    target.first_query_value_lossy("session").filter(|session| has_no_others && !session.is_empty())
}
