//! Combines three protocols, and dispatches each callback to the right one.
//!
//! Invariant: a connection belongs to at most one protocol, that of its latest request, and only that protocol receives
//! its callbacks. Tracking this takes one byte and a generation per connection.

use std::sync::Arc;

use crate::base::time::{Deadline, Now};
use crate::engine::service::{
    Admits, ClientIdentity, ConnId, CoreId, Ending, Flow, Group, HttpError, LateInput, Mail, Message, MovedState,
    Outbox, Post, Response, Verdict, Work,
};
use crate::limits::Limits;
use crate::ops::cell_report::KeyReport;
use crate::ops::cells::Cell;
use crate::ops::metrics;
use crate::protocol::conn_map::ConnMap;
use crate::protocol::principal::{Principal, TokenLapse};
use crate::protocol::refusal::access_denied_response;
use crate::protocol::routes::{self, Match, Path};
use crate::protocol::{AccessRefusal, Protocol, Refused, Request, SessionRateQuery};
use crate::wire::json::ObjectWriter;
use crate::wire::url::Target;

use super::admin_queries::Inspectable;

/// A value, such as a message or an endpoint, of one of the three protocols.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OneOf<A, B, C> {
    /// A value of the first protocol.
    First(A),
    /// A value of the second protocol.
    Second(B),
    /// A value of the third protocol.
    Third(C),
}

impl<A: Mail, B: Mail, C: Mail> Mail for OneOf<A, B, C> {
    fn weight(&self) -> usize {
        match self {
            Self::First(mail) => mail.weight(),
            Self::Second(mail) => mail.weight(),
            Self::Third(mail) => mail.weight(),
        }
    }

    fn group(&self) -> Group {
        match self {
            Self::First(mail) => mail.group(),
            Self::Second(mail) => mail.group(),
            Self::Third(mail) => mail.group(),
        }
    }
}

pub(super) type MailOf<A, B, C> = OneOf<<A as Protocol>::Mail, <B as Protocol>::Mail, <C as Protocol>::Mail>;
type RouteTableOf<P> = &'static [Path<<P as Protocol>::Endpoint>];
pub(super) type EndpointOf<A, B, C> =
    OneOf<<A as Protocol>::Endpoint, <B as Protocol>::Endpoint, <C as Protocol>::Endpoint>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ProtocolSlot {
    First,
    Second,
    Third,
}

/// The protocol of a connection that is on its way to another core, and that protocol's state.
#[derive(Debug)]
pub(super) struct MovedProtocol(ProtocolSlot, MovedState);

/// The protocols of one core.
#[derive(Debug)]
pub(crate) struct Protocols<A, B, C> {
    first: A,
    second: B,
    third: C,
    slot_of: ConnMap<ProtocolSlot>,
}

/// Adapts the combined [`Post`] to one protocol by wrapping that protocol's messages.
struct WrappingPost<'a, M, W> {
    post: &'a mut dyn Post<W>,
    wrap: fn(M) -> W,
}

impl<M, W> Post<M> for WrappingPost<'_, M, W> {
    fn outbox(&mut self) -> &mut dyn Outbox {
        self.post.outbox()
    }

    fn out(&self) -> &dyn Outbox {
        self.post.out()
    }

    fn mail_ingest(&mut self, to: CoreId, mail: M) {
        self.post.mail_ingest(to, (self.wrap)(mail));
    }

    fn mail_fanout(&mut self, to: CoreId, mail: M) {
        self.post.mail_fanout(to, (self.wrap)(mail));
    }

    fn mail_ingest_reserved(&mut self, to: CoreId, mail: M) {
        self.post.mail_ingest_reserved(to, (self.wrap)(mail));
    }

    fn mail_fanout_reserved(&mut self, to: CoreId, mail: M) {
        self.post.mail_fanout_reserved(to, (self.wrap)(mail));
    }

    fn ingest_capacity(&self, to: CoreId, group: Group) -> Admits {
        self.post.ingest_capacity(to, group)
    }

    fn least_ingest_capacity(&self, group: Group) -> Admits {
        self.post.least_ingest_capacity(group)
    }
}

/// Calls a method of the named or selected protocol, adapting `out` to its message type.
macro_rules! call {
    ($self:ident.$protocol:ident.$method:ident($out:ident as $wrap:path $(, $argument:expr)*)) => {
        $self.$protocol.$method(&mut WrappingPost { post: $out, wrap: $wrap } $(, $argument)*)
    };
    ($self:ident[$which:expr].$method:ident($out:ident $(, $argument:expr)*)) => {
        match $which {
            ProtocolSlot::First => call!($self.first.$method($out as OneOf::First $(, $argument)*)),
            ProtocolSlot::Second => call!($self.second.$method($out as OneOf::Second $(, $argument)*)),
            ProtocolSlot::Third => call!($self.third.$method($out as OneOf::Third $(, $argument)*)),
        }
    };
}

/// Passes a request to `protocol`, unless it has a scoped token whose grants the protocol would ignore.
fn serve_if_grants_are_enforced<P: Protocol>(
    protocol: &mut P,
    out: &mut dyn Post<P::Mail>,
    conn: ConnId,
    endpoint: P::Endpoint,
    request: &Request<'_>,
    principal: Option<&Arc<Principal>>,
) -> Verdict {
    if principal.is_some() && !P::ENFORCES_GRANTS {
        return Verdict::Respond(protocol.access_refusal(AccessRefusal::NO_SCOPED_TOKENS));
    }
    protocol.on_request(out, conn, endpoint, request, principal)
}

impl<A: Protocol, B: Protocol, C: Protocol> Protocols<A, B, C> {
    /// Combines three protocols. Pass [`DisabledProtocol`](super::DisabledProtocol) for an unused slot.
    #[must_use]
    pub(crate) fn new(first: A, second: B, third: C) -> Self {
        Self { first, second, third, slot_of: ConnMap::default() }
    }

    /// Returns the route tables of the three protocols.
    pub(super) fn route_tables(&self) -> (RouteTableOf<A>, RouteTableOf<B>, RouteTableOf<C>) {
        (self.first.paths(), self.second.paths(), self.third.paths())
    }

    /// Looks up a path and a method in the route tables of all protocols.
    pub(super) fn find_route<'a>(&self, path: &'a str, method: &str) -> Option<Match<'a, EndpointOf<A, B, C>>> {
        let first = routes::find(self.first.paths(), path, method).map(|found| found.map(OneOf::First));
        first
            .or_else(|| routes::find(self.second.paths(), path, method).map(|found| found.map(OneOf::Second)))
            .or_else(|| routes::find(self.third.paths(), path, method).map(|found| found.map(OneOf::Third)))
    }

    /// Returns the metric label of a path, or `None` if no protocol serves it.
    pub(super) fn metric_label(&self, path: &str) -> Option<metrics::Endpoint> {
        routes::metric_label(self.first.paths(), path)
            .or_else(|| routes::metric_label(self.second.paths(), path))
            .or_else(|| routes::metric_label(self.third.paths(), path))
    }

    /// Returns the protocol that serves a path.
    fn protocol_slot_for_path(&self, path: &str) -> Option<ProtocolSlot> {
        let first = routes::metric_label(self.first.paths(), path).map(|_| ProtocolSlot::First);
        first
            .or_else(|| routes::metric_label(self.second.paths(), path).map(|_| ProtocolSlot::Second))
            .or_else(|| routes::metric_label(self.third.paths(), path).map(|_| ProtocolSlot::Third))
    }

    /// Builds an error response in the format of the protocol that serves `path`, if any.
    pub(super) fn error_response_for_path(&self, path: &str, refused: Refused) -> Option<Response> {
        self.protocol_slot_for_path(path).map(|which| self.error_response(which, refused))
    }

    /// Builds an error response in the format of the connection's protocol, if any.
    pub(super) fn error_response_for_connection(&self, conn: ConnId, error: HttpError) -> Option<Response> {
        self.slot_of.get(conn).map(|which| self.error_response(*which, Refused::Http(error)))
    }

    fn error_response(&self, which: ProtocolSlot, refused: Refused) -> Response {
        match which {
            ProtocolSlot::First => self.first.refusal(refused),
            ProtocolSlot::Second => self.second.refusal(refused),
            ProtocolSlot::Third => self.third.refusal(refused),
        }
    }

    /// Builds an access error in the format of the protocol that serves `path` or, without a path, the connection.
    pub(super) fn access_error_response(&self, conn: ConnId, path: Option<&str>, refused: AccessRefusal) -> Response {
        match path.map_or_else(|| self.slot_of.get(conn).copied(), |path| self.protocol_slot_for_path(path)) {
            Some(ProtocolSlot::First) => self.first.access_refusal(refused),
            Some(ProtocolSlot::Second) => self.second.access_refusal(refused),
            Some(ProtocolSlot::Third) => self.third.access_refusal(refused),
            None => access_denied_response(refused),
        }
    }

    /// Returns whether the input's protocol accepts it during a shutdown's grace period.
    pub(super) fn accepts_input_during_shutdown(&self, input: LateInput<'_>) -> bool {
        let which = match input {
            LateInput::Request(head) => self.protocol_slot_for_path(Target::parse(head.target).path),
            LateInput::Message(conn) => self.slot_of.get(conn).copied(),
        };
        which.is_some_and(|which| match which {
            ProtocolSlot::First => self.first.accepts_during_drain(input),
            ProtocolSlot::Second => self.second.accepts_during_drain(input),
            ProtocolSlot::Third => self.third.accepts_during_drain(input),
        })
    }

    // Callbacks for one protocol.

    /// Detaches a connection from its protocol, for a request that the gateway answers itself or defers.
    pub(super) fn detach_connection(&mut self, conn: ConnId) {
        self.slot_of.remove(conn);
    }

    /// Assigns the connection to the endpoint's protocol, and passes the request to that protocol.
    pub(super) fn on_request(
        &mut self,
        out: &mut dyn Post<MailOf<A, B, C>>,
        conn: ConnId,
        endpoint: EndpointOf<A, B, C>,
        request: &Request<'_>,
        principal: Option<&Arc<Principal>>,
    ) -> Verdict {
        macro_rules! serve {
            ($protocol:ident, $slot:ident, $endpoint:ident) => {{
                self.slot_of.insert(conn, ProtocolSlot::$slot);
                let out = &mut WrappingPost { post: out, wrap: OneOf::$slot };
                serve_if_grants_are_enforced(&mut self.$protocol, out, conn, $endpoint, request, principal)
            }};
        }
        match endpoint {
            OneOf::First(endpoint) => serve!(first, First, endpoint),
            OneOf::Second(endpoint) => serve!(second, Second, endpoint),
            OneOf::Third(endpoint) => serve!(third, Third, endpoint),
        }
    }

    pub(super) fn on_body(&mut self, out: &mut dyn Post<MailOf<A, B, C>>, conn: ConnId, tag: u32, body: Vec<u8>) {
        if let Some(&which) = self.slot_of.get(conn) {
            call!(self[which].on_body(out, conn, tag, body));
        }
    }

    pub(super) fn on_message(
        &mut self,
        out: &mut dyn Post<MailOf<A, B, C>>,
        conn: ConnId,
        message: Message<'_>,
    ) -> Flow {
        let Some(&which) = self.slot_of.get(conn) else { return Flow::Continue };
        call!(self[which].on_message(out, conn, message))
    }

    pub(super) fn on_write_queue_emptied(&mut self, out: &mut dyn Post<MailOf<A, B, C>>, conn: ConnId) {
        if let Some(&which) = self.slot_of.get(conn) {
            call!(self[which].on_drained(out, conn));
        }
    }

    pub(super) fn on_total_queue_limit_exceeded(&mut self, out: &mut dyn Post<MailOf<A, B, C>>, conn: ConnId) {
        if let Some(&which) = self.slot_of.get(conn) {
            call!(self[which].on_overflow(out, conn));
        }
    }

    pub(super) fn on_alarm(&mut self, out: &mut dyn Post<MailOf<A, B, C>>, conn: ConnId) {
        if let Some(&which) = self.slot_of.get(conn) {
            call!(self[which].on_alarm(out, conn));
        }
    }

    pub(super) fn on_closing(&mut self, out: &mut dyn Post<MailOf<A, B, C>>, conn: ConnId) {
        if let Some(&which) = self.slot_of.get(conn) {
            call!(self[which].on_closing(out, conn));
        }
    }

    pub(super) fn on_connection_ended(&mut self, out: &mut dyn Post<MailOf<A, B, C>>, conn: ConnId, ending: Ending) {
        if let Some(which) = self.slot_of.remove(conn) {
            call!(self[which].on_gone(out, conn, ending));
        }
    }

    pub(super) fn on_connection_move_out(
        &mut self,
        out: &mut dyn Post<MailOf<A, B, C>>,
        conn: ConnId,
    ) -> Option<MovedProtocol> {
        let which = self.slot_of.remove(conn)?;
        Some(MovedProtocol(which, call!(self[which].on_move_out(out, conn))))
    }

    pub(super) fn on_connection_move_in(
        &mut self,
        out: &mut dyn Post<MailOf<A, B, C>>,
        conn: ConnId,
        moved: MovedProtocol,
    ) {
        let MovedProtocol(which, state) = moved;
        self.slot_of.insert(conn, which);
        call!(self[which].on_move_in(out, conn, state));
    }

    pub(super) fn on_inter_core_message(
        &mut self,
        out: &mut dyn Post<MailOf<A, B, C>>,
        from: CoreId,
        mail: MailOf<A, B, C>,
    ) {
        match mail {
            OneOf::First(mail) => call!(self.first.on_mail(out as OneOf::First, from, mail)),
            OneOf::Second(mail) => call!(self.second.on_mail(out as OneOf::Second, from, mail)),
            OneOf::Third(mail) => call!(self.third.on_mail(out as OneOf::Third, from, mail)),
        }
    }

    /// Gives the map to the first protocol. The others are not divided into cells.
    pub(super) fn set_cell(&mut self, cell: Option<&Arc<Cell>>) {
        cell.into_iter().for_each(|cell| self.first.set_cell(cell));
    }

    pub(super) fn report_key(&self, key: &str, principal: Option<&Principal>) -> Option<KeyReport> {
        self.first.report_key(key, principal)
    }

    // Callbacks for all protocols.

    pub(super) fn on_loop_iteration(&mut self, out: &mut dyn Post<MailOf<A, B, C>>) -> Work {
        let first = call!(self.first.on_iteration(out as OneOf::First));
        let second = call!(self.second.on_iteration(out as OneOf::Second));
        let third = call!(self.third.on_iteration(out as OneOf::Third));
        first.and(second).and(third)
    }

    pub(super) fn next_deadline(&self) -> Option<Deadline> {
        Deadline::earliest([self.first.next_deadline(), self.second.next_deadline(), self.third.next_deadline()])
    }

    pub(super) fn on_reload(&mut self, limits: &Limits, control: bool) {
        self.first.on_reload(limits, control);
        self.second.on_reload(limits, control);
        self.third.on_reload(limits, control);
    }

    pub(super) fn on_drain(&mut self, out: &mut dyn Post<MailOf<A, B, C>>) {
        call!(self.first.on_drain(out as OneOf::First));
        call!(self.second.on_drain(out as OneOf::Second));
        call!(self.third.on_drain(out as OneOf::Third));
    }

    pub(super) fn is_quiescent(&self) -> bool {
        self.first.is_quiescent() && self.second.is_quiescent() && self.third.is_quiescent()
    }

    pub(super) fn on_core_stopped(self) {
        self.first.on_end();
        self.second.on_end();
        self.third.on_end();
    }

    pub(super) fn send_closing_messages(&mut self, out: &mut dyn Post<MailOf<A, B, C>>) -> Work {
        let first = call!(self.first.on_goodbye(out as OneOf::First));
        let second = call!(self.second.on_goodbye(out as OneOf::Second));
        let third = call!(self.third.on_goodbye(out as OneOf::Third));
        first.and(second).and(third)
    }
}

/// Forwards calls about a connection to its protocol. Only the first protocol's sessions are listed.
impl<A: Protocol, B: Protocol, C: Protocol> Inspectable<MailOf<A, B, C>> for Protocols<A, B, C> {
    fn write_health(&self, members: &mut ObjectWriter) {
        self.first.health(members);
        self.second.health(members);
        self.third.health(members);
    }

    fn client_identity(&self, conn: ConnId) -> ClientIdentity {
        match self.slot_of.get(conn) {
            Some(ProtocolSlot::First) => self.first.identity(conn),
            Some(ProtocolSlot::Second) => self.second.identity(conn),
            Some(ProtocolSlot::Third) => self.third.identity(conn),
            None => ClientIdentity::default(),
        }
    }

    fn describe_connection(&self, conn: ConnId, members: &mut ObjectWriter, in_full: bool) {
        match self.slot_of.get(conn) {
            Some(ProtocolSlot::First) => self.first.describe(conn, members, in_full),
            Some(ProtocolSlot::Second) => self.second.describe(conn, members, in_full),
            Some(ProtocolSlot::Third) => self.third.describe(conn, members, in_full),
            None => {}
        }
    }

    fn declared_identity(&self, conn: ConnId) -> ClientIdentity {
        match self.slot_of.get(conn) {
            Some(ProtocolSlot::First) => self.first.declared_identity(conn),
            Some(ProtocolSlot::Second) => self.second.declared_identity(conn),
            Some(ProtocolSlot::Third) => self.third.declared_identity(conn),
            None => ClientIdentity::default(),
        }
    }

    fn find_named_session<'a>(&'a self, conn: ConnId, text: &'a str, compared: &mut usize) -> Option<&'a str> {
        match self.slot_of.get(conn)? {
            ProtocolSlot::First => self.first.find_named_session(conn, text, compared),
            ProtocolSlot::Second => self.second.find_named_session(conn, text, compared),
            ProtocolSlot::Third => self.third.find_named_session(conn, text, compared),
        }
    }

    fn visit_sessions(&self, budget: usize, take: &mut dyn FnMut(u64, &str, Vec<u8>) -> bool) {
        self.first.sessions(budget, take);
    }

    fn busiest_sessions(&self, query: &SessionRateQuery<'_>, now: Now, take: &mut dyn FnMut(u64, Vec<u8>)) -> bool {
        self.first.busiest_sessions(query, now, take)
    }

    fn describe_session(&self, name: &str) -> Option<Vec<u8>> {
        self.first.session(name)
    }

    fn close_for_lapsed_token(&mut self, out: &mut dyn Post<MailOf<A, B, C>>, conn: ConnId, lapse: TokenLapse) {
        if let Some(&which) = self.slot_of.get(conn) {
            call!(self[which].on_token_lapse(out, conn, lapse));
        }
    }

    fn close_gracefully(&mut self, out: &mut dyn Post<MailOf<A, B, C>>, conn: ConnId) {
        if let Some(&which) = self.slot_of.get(conn) {
            call!(self[which].dismiss(out, conn));
        }
    }
}
