//! Runs a protocol only while this relay holds a store's lease, and answers for it as a standby otherwise.
//!
//! For each [term](LeaseTerm) of the lease, a background thread builds a new value of the protocol for every core and
//! sends it as a [`LeaseTermOffer`]. When the term ends, the core ends the protocol's connections and drops the value.
//! Messages between cores carry their term's id, so that a later term never receives them.

use std::sync::Arc;

use crossbeam_channel::{Receiver, Sender};

use super::conn_map::ConnMap;
use super::principal::{Principal, TokenLapse};
use super::refusal::retry_after_header;
use super::routes::{Auth, Path};
use super::{AccessRefusal, Protocol, Refused, Request, SessionRateQuery};
use crate::base::lease_term::LeaseTerm;
use crate::base::time::{Deadline, Now};
use crate::engine::service::{
    Admits, ClientIdentity, ConnId, CoreId, Ending, Flow, Group, LateInput, Mail, Message, MovedState, Outbox, Post,
    Response, UnprocessedBytes, Verdict, Work,
};
use crate::limits::Limits;
use crate::ops::cell_report::KeyReport;
use crate::ops::cells::Cell;
use crate::ops::metrics;
use crate::wire::http1::response_value::json_response;
use crate::wire::json::ObjectWriter;

/// The error message for the requests that are in flight when a term ends.
pub(crate) const LEASE_LOST: &str = "the relay lost its lease, and the request may or may not have been applied; retry";
const STANDBY: &str = "this relay is a standby; retry, or send the request to the active relay";

/// A route of a protocol that can have a standby.
#[derive(Debug, Clone, Copy)]
pub(crate) enum LeasedRoute<R> {
    /// `GET /healthz/active`, which tells a load balancer which relay is active.
    Role,
    Protocol(R),
}

/// The routes of a protocol, after the one row that exists only with failover.
pub(crate) struct LeasedRoutes<R: 'static>(Vec<Path<LeasedRoute<R>>>);

impl<R: Copy> LeasedRoutes<R> {
    /// Copies a protocol's route table. The copy is never freed, so keep it in a `static`.
    pub(crate) fn new(table: &[Path<R>]) -> Self {
        let methods = &[("GET", Auth::Open, LeasedRoute::Role), ("HEAD", Auth::Open, LeasedRoute::Role)];
        let mut paths = vec![Path { pattern: "/healthz/active", label: metrics::Endpoint::Health, methods }];
        paths.extend(table.iter().map(|&Path { pattern, label, methods }| {
            let methods = methods.iter().map(|&(name, auth, route)| (name, auth, LeasedRoute::Protocol(route)));
            Path { pattern, label, methods: methods.collect::<Vec<_>>().leak() }
        }));
        Self(paths)
    }
}

/// A protocol that can be disabled or have a standby. The items without `self` let a standby answer for it.
pub(crate) trait Leasable: Protocol {
    /// Returns [`Protocol::paths`] with the route that reports the relay's role.
    fn routes() -> &'static LeasedRoutes<Self::Endpoint>;

    /// Does what [`Protocol::refusal`] does.
    fn rejection_response(refused: Refused) -> Response;

    /// Does what [`Protocol::access_refusal`] does.
    fn access_denied_response(refused: AccessRefusal) -> Response;

    /// Returns a response with status 503 and `Retry-After`.
    fn unavailable_response(message: &'static str) -> Response;

    /// Answers every request that awaits a response with 503, and ends all streams and WebSockets. Leaves requests
    /// alone whose body is still arriving.
    fn end_connections(&mut self, out: &mut dyn Outbox);
}

/// One core's part of a term.
pub(crate) struct LeaseTermOffer<P> {
    pub(crate) protocol: P,
    pub(crate) term: Arc<LeaseTerm>,
    /// Dropped together with the protocol, which tells the lease thread that this core is done.
    pub(crate) _in_use: Sender<()>,
}

/// A message of a protocol that can have a standby.
#[derive(Debug)]
pub(crate) struct LeaseTermMail<M> {
    /// The id of the only term that may receive the message. `None` addresses whichever protocol is running.
    pub(crate) term: Option<u64>,
    pub(crate) mail: M,
}

impl<M: Mail> Mail for LeaseTermMail<M> {
    fn weight(&self) -> usize {
        self.mail.weight()
    }

    fn group(&self) -> Group {
        self.mail.group()
    }
}

/// Adds the term's id to the messages that a protocol sends.
struct LeaseTermSender<'a, M> {
    post: &'a mut dyn Post<LeaseTermMail<M>>,
    term: Option<u64>,
}

impl<M> Post<M> for LeaseTermSender<'_, M> {
    fn outbox(&mut self) -> &mut dyn Outbox {
        self.post.outbox()
    }

    fn out(&self) -> &dyn Outbox {
        self.post.out()
    }

    fn mail_ingest(&mut self, to: CoreId, mail: M) {
        self.post.mail_ingest(to, LeaseTermMail { term: self.term, mail });
    }

    fn mail_fanout(&mut self, to: CoreId, mail: M) {
        self.post.mail_fanout(to, LeaseTermMail { term: self.term, mail });
    }

    fn mail_ingest_reserved(&mut self, to: CoreId, mail: M) {
        self.post.mail_ingest_reserved(to, LeaseTermMail { term: self.term, mail });
    }

    fn mail_fanout_reserved(&mut self, to: CoreId, mail: M) {
        self.post.mail_fanout_reserved(to, LeaseTermMail { term: self.term, mail });
    }

    fn ingest_capacity(&self, to: CoreId, group: Group) -> Admits {
        self.post.ingest_capacity(to, group)
    }
}

/// A core's state for a protocol that depends on the lease.
pub(crate) struct LeaseFollower<P> {
    offers: Receiver<LeaseTermOffer<P>>,
    current: Option<LeaseTermOffer<P>>,
    /// The requests of the current term whose body is still arriving.
    bodies: ConnMap<()>,
    /// The arguments of the last reload, which a new term has not seen.
    reloaded: Option<(Limits, bool)>,
    is_draining: bool,
}

impl<P: Leasable> LeaseFollower<P> {
    /// Returns the current term, if the protocol may run. Takes a new offer first, because another core may already be
    /// sending messages for it.
    fn active_term(&mut self, now: Now) -> Option<&mut LeaseTermOffer<P>> {
        if self.current.is_none() {
            // During a drain, the offer is still taken from the channel, and dropped.
            if let Ok(offer) = self.offers.try_recv()
                && !self.is_draining
            {
                self.current = Some(offer);
            }
            if let (Some(offer), Some((limits, control))) = (&mut self.current, &self.reloaded) {
                offer.protocol.on_reload(limits, *control);
            }
        }
        self.current.as_mut().filter(|offer| offer.term.is_held_or_expire(now) && offer.term.is_core_state_loaded())
    }

    /// Returns the protocol's deadline, or the end of its term if that is earlier. The core ends the term itself,
    /// because the lease thread may be waiting for the database.
    #[inline(never)]
    fn next_deadline(&self) -> Option<Deadline> {
        let offer = self.current.as_ref()?;
        match offer.protocol.next_deadline() {
            Some(own) if offer.term.is_core_state_loaded() => Some(own.min(offer.term.expires_at())),
            _ => Some(offer.term.expires_at()),
        }
    }

    /// Drops the protocol if its term has ended.
    fn end_lapsed_term(&mut self, out: &mut dyn Outbox) {
        if let Some(mut offer) = self.current.take_if(|offer| offer.term.has_ended()) {
            offer.protocol.end_connections(out);
            out.report_unprocessed(P::GROUP, UnprocessedBytes::default());
            self.bodies = ConnMap::default();
        }
    }
}

/// A protocol that runs never, always, or only while the relay holds the lease.
pub(crate) enum LeasedProtocol<P> {
    Disabled,
    Always(P),
    WhileActive(Box<LeaseFollower<P>>),
}

type LeasedPost<'a, P> = &'a mut dyn Post<LeaseTermMail<<P as Protocol>::Mail>>;

impl<P: Leasable> LeasedProtocol<P> {
    /// Returns a standby that runs the protocols that it receives from `offers`.
    pub(crate) fn new_standby(offers: Receiver<LeaseTermOffer<P>>) -> Self {
        let follower =
            LeaseFollower { offers, current: None, bodies: ConnMap::default(), reloaded: None, is_draining: false };
        Self::WhileActive(Box::new(follower))
    }

    fn running_protocol(&self) -> Option<&P> {
        match self {
            Self::Disabled => None,
            Self::Always(protocol) => Some(protocol),
            Self::WhileActive(follower) => follower.current.as_ref().map(|offer| &offer.protocol),
        }
    }

    /// Runs the protocol's iteration, or ends its lapsed term. A disabled protocol costs no call to this function.
    #[inline(never)]
    fn run_iteration(&mut self, out: LeasedPost<'_, P>) -> Work {
        let work = self.call_if_running(out, P::on_iteration);
        if let (Self::WhileActive(follower), None) = (self, work) {
            follower.end_lapsed_term(out.outbox());
        }
        work.unwrap_or(Work::Idle)
    }

    /// Calls the protocol. Returns `None` if it is not running.
    fn call_if_running<R>(
        &mut self,
        out: LeasedPost<'_, P>,
        callback: impl FnOnce(&mut P, &mut dyn Post<P::Mail>) -> R,
    ) -> Option<R> {
        match self {
            Self::Disabled => None,
            Self::Always(protocol) => Some(callback(protocol, &mut LeaseTermSender { post: out, term: None })),
            Self::WhileActive(follower) => {
                let offer = follower.active_term(out.out().now())?;
                Some(callback(&mut offer.protocol, &mut LeaseTermSender { post: out, term: Some(offer.term.id()) }))
            }
        }
    }
}

#[deny(clippy::missing_trait_methods, reason = "a default method would silently hide the protocol's own")]
impl<P: Leasable> Protocol for LeasedProtocol<P> {
    type Mail = LeaseTermMail<P::Mail>;
    type Endpoint = LeasedRoute<P::Endpoint>;
    const GROUP: Group = P::GROUP;
    const ENFORCES_GRANTS: bool = P::ENFORCES_GRANTS;

    fn paths(&self) -> &'static [Path<Self::Endpoint>] {
        match self {
            Self::Disabled => &[],
            Self::Always(_) => &P::routes().0[1..],
            Self::WhileActive(_) => &P::routes().0,
        }
    }

    fn refusal(&self, refused: Refused) -> Response {
        P::rejection_response(refused)
    }

    fn access_refusal(&self, refused: AccessRefusal) -> Response {
        P::access_denied_response(refused)
    }

    fn on_request(
        &mut self,
        out: LeasedPost<'_, P>,
        conn: ConnId,
        route: Self::Endpoint,
        request: &Request<'_>,
        principal: Option<&Arc<Principal>>,
    ) -> Verdict {
        let verdict = match route {
            LeasedRoute::Role => Some(Verdict::Respond(match self.call_if_running(out, |_, _| ()) {
                Some(()) => json_response(200, Vec::new(), &br#"{"role":"active"}"#[..]),
                None => json_response(503, retry_after_header(), &br#"{"role":"standby"}"#[..]),
            })),
            LeasedRoute::Protocol(route) => {
                self.call_if_running(out, |protocol, out| protocol.on_request(out, conn, route, request, principal))
            }
        };
        if let (Self::WhileActive(follower), Some(Verdict::ReadBody { .. })) = (self, &verdict) {
            follower.bodies.insert(conn, ());
        }
        verdict.unwrap_or_else(|| Verdict::Respond(P::unavailable_response(STANDBY)))
    }

    fn on_body(&mut self, out: LeasedPost<'_, P>, conn: ConnId, tag: u32, body: Vec<u8>) {
        let is_expected = match self {
            Self::Disabled | Self::Always(_) => true,
            Self::WhileActive(follower) => follower.bodies.remove(conn).is_some(),
        };
        if !is_expected || self.call_if_running(out, |protocol, out| protocol.on_body(out, conn, tag, body)).is_none() {
            out.outbox().respond(conn, P::unavailable_response(STANDBY));
        }
    }

    fn on_message(&mut self, out: LeasedPost<'_, P>, conn: ConnId, message: Message<'_>) -> Flow {
        // If the term has just ended, this iteration's `on_iteration` closes the connection.
        self.call_if_running(out, |protocol, out| protocol.on_message(out, conn, message)).unwrap_or(Flow::Continue)
    }

    fn on_mail(&mut self, out: LeasedPost<'_, P>, from: CoreId, LeaseTermMail { term, mail }: Self::Mail) {
        if let (Self::WhileActive(follower), Some(term)) = (&mut *self, term)
            && follower.active_term(out.out().now()).is_none_or(|offer| offer.term.id() != term)
        {
            return;
        }
        self.call_if_running(out, |protocol, out| protocol.on_mail(out, from, mail));
    }

    #[inline]
    fn on_iteration(&mut self, out: LeasedPost<'_, P>) -> Work {
        if matches!(self, Self::Disabled) { Work::Idle } else { self.run_iteration(out) }
    }

    #[inline]
    fn next_deadline(&self) -> Option<Deadline> {
        match self {
            Self::Disabled => None,
            Self::Always(protocol) => protocol.next_deadline(),
            Self::WhileActive(follower) => follower.next_deadline(),
        }
    }

    /// Ignores the map, because cells divide only the activity relay, which needs no lease.
    fn set_cell(&mut self, _cell: &Arc<Cell>) {}

    fn report_key(&self, _key: &str, _principal: Option<&Principal>) -> Option<KeyReport> {
        None
    }

    fn on_reload(&mut self, limits: &Limits, control: bool) {
        match self {
            Self::Disabled => {}
            Self::Always(protocol) => protocol.on_reload(limits, control),
            Self::WhileActive(follower) => {
                follower.reloaded = Some((limits.clone(), control));
                follower.current.iter_mut().for_each(|offer| offer.protocol.on_reload(limits, control));
            }
        }
    }

    fn on_drain(&mut self, out: LeasedPost<'_, P>) {
        let is_running = self.call_if_running(out, P::on_drain).is_some();
        if let Self::WhileActive(follower) = self {
            follower.is_draining = true;
            // A term that is still loading must not start during the shutdown.
            if !is_running && let Some(offer) = &follower.current {
                offer.term.expire_now();
            }
        }
    }

    fn on_goodbye(&mut self, out: LeasedPost<'_, P>) -> Work {
        let work = self.call_if_running(out, P::on_goodbye).unwrap_or(Work::Idle);
        if let (Self::WhileActive(follower), Work::Idle) = (self, work) {
            follower.end_lapsed_term(out.outbox());
            // The lease can be released while the other protocols are still closing their connections.
            follower.current = None;
        }
        work
    }

    fn on_closing(&mut self, out: LeasedPost<'_, P>, conn: ConnId) {
        if let Self::WhileActive(follower) = self {
            follower.bodies.remove(conn);
        }
        self.call_if_running(out, |protocol, out| protocol.on_closing(out, conn));
    }

    fn on_gone(&mut self, out: LeasedPost<'_, P>, conn: ConnId, ending: Ending) {
        self.call_if_running(out, |protocol, out| protocol.on_gone(out, conn, ending));
    }

    fn on_move_out(&mut self, out: LeasedPost<'_, P>, conn: ConnId) -> MovedState {
        let mut state: MovedState = Box::new(());
        self.call_if_running(out, |protocol, out| state = protocol.on_move_out(out, conn));
        state
    }

    fn on_move_in(&mut self, out: LeasedPost<'_, P>, conn: ConnId, state: MovedState) {
        self.call_if_running(out, |protocol, out| protocol.on_move_in(out, conn, state));
    }

    fn on_drained(&mut self, out: LeasedPost<'_, P>, conn: ConnId) {
        self.call_if_running(out, |protocol, out| protocol.on_drained(out, conn));
    }

    fn on_overflow(&mut self, out: LeasedPost<'_, P>, conn: ConnId) {
        self.call_if_running(out, |protocol, out| protocol.on_overflow(out, conn));
    }

    fn on_alarm(&mut self, out: LeasedPost<'_, P>, conn: ConnId) {
        self.call_if_running(out, |protocol, out| protocol.on_alarm(out, conn));
    }

    fn on_token_lapse(&mut self, out: LeasedPost<'_, P>, conn: ConnId, lapse: TokenLapse) {
        self.call_if_running(out, |protocol, out| protocol.on_token_lapse(out, conn, lapse));
    }

    fn dismiss(&mut self, out: LeasedPost<'_, P>, conn: ConnId) {
        self.call_if_running(out, |protocol, out| protocol.dismiss(out, conn));
    }

    fn health(&self, members: &mut ObjectWriter) {
        self.running_protocol().into_iter().for_each(|protocol| protocol.health(members));
    }

    fn describe(&self, conn: ConnId, members: &mut ObjectWriter, in_full: bool) {
        self.running_protocol().into_iter().for_each(|protocol| protocol.describe(conn, members, in_full));
    }

    fn declared_identity(&self, conn: ConnId) -> ClientIdentity {
        self.running_protocol().map(|protocol| protocol.declared_identity(conn)).unwrap_or_default()
    }

    fn find_named_session<'a>(&'a self, conn: ConnId, text: &'a str, compared: &mut usize) -> Option<&'a str> {
        self.running_protocol()?.find_named_session(conn, text, compared)
    }

    fn sessions(&self, count_max: usize, take: &mut dyn FnMut(u64, &str, Vec<u8>) -> bool) {
        self.running_protocol().into_iter().for_each(|protocol| protocol.sessions(count_max, take));
    }

    fn busiest_sessions(&self, query: &SessionRateQuery<'_>, now: Now, take: &mut dyn FnMut(u64, Vec<u8>)) -> bool {
        self.running_protocol().is_some_and(|protocol| protocol.busiest_sessions(query, now, take))
    }

    fn session(&self, name: &str) -> Option<Vec<u8>> {
        self.running_protocol()?.session(name)
    }

    fn accepts_during_drain(&self, input: LateInput<'_>) -> bool {
        self.running_protocol().is_some_and(|protocol| protocol.accepts_during_drain(input))
    }

    fn identity(&self, conn: ConnId) -> ClientIdentity {
        self.running_protocol().map(|protocol| protocol.identity(conn)).unwrap_or_default()
    }

    fn is_quiescent(&self) -> bool {
        self.running_protocol().is_none_or(P::is_quiescent)
    }

    fn on_end(self) {
        if let Self::Always(protocol) = self {
            protocol.on_end();
        }
    }
}
