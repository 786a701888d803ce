//! Placeholders for disabled protocols, which have no paths and so receive no connections and send no messages.
//!
//! They serve programs that assemble their own gateway. The server uses `LeasedProtocol::Disabled` instead.

use std::convert::Infallible;
use std::sync::Arc;

use crate::base::time::{Deadline, Now};
use crate::engine::service::{
    ClientIdentity, ConnId, CoreId, Ending, Flow, Group, LateInput, Mail, Message, Post, Response, Verdict, Work,
};
use crate::limits::Limits;
use crate::protocol::principal::{Principal, TokenLapse};
use crate::protocol::routes::Path;
use crate::protocol::{AccessRefusal, Protocol, Refused, Request, SessionRateQuery};
use crate::wire::http1::response_value::json_response;
use crate::wire::json::ObjectWriter;

/// Fills an unused slot of [`Protocols`](super::Protocols).
#[derive(Debug, Clone, Copy, Default)]
pub struct DisabledProtocol;

/// The uninhabited message type of [`DisabledProtocol`].
#[derive(Debug)]
pub enum NoMail {}

impl Mail for NoMail {
    fn weight(&self) -> usize {
        match *self {}
    }

    fn group(&self) -> Group {
        match *self {}
    }
}

type NoMailPost<'a> = &'a mut dyn Post<NoMail>;

impl Protocol for DisabledProtocol {
    type Mail = NoMail;
    type Endpoint = Infallible;

    fn paths(&self) -> &'static [Path<Infallible>] {
        &[]
    }

    fn on_request(&mut self, _: NoMailPost<'_>, _: ConnId, endpoint: Infallible, _: &Request<'_>) -> Verdict {
        match endpoint {}
    }

    fn refusal(&self, _: Refused) -> Response {
        debug_assert!(false, "a protocol without paths cannot refuse a request");
        json_response(503, Vec::new(), &b"{}"[..])
    }

    fn on_mail(&mut self, _: NoMailPost<'_>, _: CoreId, mail: NoMail) {
        match mail {}
    }

    fn group(&self) -> Group {
        Group(0)
    }

    fn on_turn(&mut self, _: NoMailPost<'_>) -> Work {
        Work::Idle
    }

    fn is_quiescent(&self) -> bool {
        true
    }

    fn on_goodbye(&mut self, _: NoMailPost<'_>) -> Work {
        Work::Idle
    }

    fn health(&self, _: &mut ObjectWriter) {}
    fn on_gone(&mut self, _: NoMailPost<'_>, _: ConnId, _: Ending) {}
}

/// An optional protocol. `None` behaves like [`DisabledProtocol`].
impl<P: Protocol> Protocol for Option<P> {
    type Mail = P::Mail;
    type Endpoint = P::Endpoint;

    fn paths(&self) -> &'static [Path<P::Endpoint>] {
        self.as_ref().map_or(&[], P::paths)
    }

    fn on_request(
        &mut self,
        out: &mut dyn Post<P::Mail>,
        conn: ConnId,
        endpoint: P::Endpoint,
        request: &Request<'_>,
    ) -> Verdict {
        match self {
            Some(protocol) => protocol.on_request(out, conn, endpoint, request),
            None => Verdict::Respond(self.refusal(Refused::Method)),
        }
    }

    fn on_scoped_request(
        &mut self,
        out: &mut dyn Post<P::Mail>,
        conn: ConnId,
        endpoint: P::Endpoint,
        request: &Request<'_>,
        principal: &Arc<Principal>,
    ) -> Verdict {
        match self {
            Some(protocol) => protocol.on_scoped_request(out, conn, endpoint, request, principal),
            None => Verdict::Respond(self.refusal(Refused::Method)),
        }
    }

    fn access_refusal(&self, refused: AccessRefusal) -> Response {
        self.as_ref()
            .map_or_else(|| DisabledProtocol.access_refusal(refused), |protocol| protocol.access_refusal(refused))
    }

    fn on_token_lapse(&mut self, out: &mut dyn Post<P::Mail>, conn: ConnId, lapse: TokenLapse) {
        self.iter_mut().for_each(|protocol| protocol.on_token_lapse(out, conn, lapse));
    }

    fn refusal(&self, refused: Refused) -> Response {
        self.as_ref().map_or_else(|| DisabledProtocol.refusal(refused), |protocol| protocol.refusal(refused))
    }

    fn health(&self, members: &mut ObjectWriter) {
        self.iter().for_each(|protocol| protocol.health(members));
    }

    fn describe(&self, conn: ConnId, members: &mut ObjectWriter, in_full: bool) {
        self.iter().for_each(|protocol| protocol.describe(conn, members, in_full));
    }

    fn sessions(&self, budget: usize, take: &mut dyn FnMut(u64, &str, Vec<u8>) -> bool) {
        self.iter().for_each(|protocol| protocol.sessions(budget, take));
    }

    fn busiest_sessions(&self, query: &SessionRateQuery<'_>, now: Now, take: &mut dyn FnMut(u64, Vec<u8>)) -> bool {
        self.as_ref().is_some_and(|protocol| protocol.busiest_sessions(query, now, take))
    }

    fn session(&self, name: &str) -> Option<Vec<u8>> {
        self.as_ref()?.session(name)
    }

    fn dismiss(&mut self, out: &mut dyn Post<P::Mail>, conn: ConnId) {
        self.iter_mut().for_each(|protocol| protocol.dismiss(out, conn));
    }

    fn on_body(&mut self, out: &mut dyn Post<P::Mail>, conn: ConnId, tag: u32, body: Vec<u8>) {
        if let Some(protocol) = self {
            protocol.on_body(out, conn, tag, body);
        }
    }

    fn on_message(&mut self, out: &mut dyn Post<P::Mail>, conn: ConnId, message: Message<'_>) -> Flow {
        self.as_mut().map_or(Flow::Continue, |protocol| protocol.on_message(out, conn, message))
    }

    fn on_drained(&mut self, out: &mut dyn Post<P::Mail>, conn: ConnId) {
        self.iter_mut().for_each(|protocol| protocol.on_drained(out, conn));
    }

    fn on_overflow(&mut self, out: &mut dyn Post<P::Mail>, conn: ConnId) {
        self.iter_mut().for_each(|protocol| protocol.on_overflow(out, conn));
    }

    fn on_alarm(&mut self, out: &mut dyn Post<P::Mail>, conn: ConnId) {
        self.iter_mut().for_each(|protocol| protocol.on_alarm(out, conn));
    }

    fn group(&self) -> Group {
        self.as_ref().map_or(DisabledProtocol.group(), P::group)
    }

    fn declared_identity(&self, conn: ConnId) -> ClientIdentity {
        self.as_ref().map_or_else(ClientIdentity::default, |protocol| protocol.declared_identity(conn))
    }

    fn find_named_session<'a>(&'a self, conn: ConnId, text: &'a str, compared: &mut usize) -> Option<&'a str> {
        self.as_ref()?.find_named_session(conn, text, compared)
    }

    fn who(&self, conn: ConnId) -> ClientIdentity {
        self.as_ref().map_or_else(ClientIdentity::default, |protocol| protocol.who(conn))
    }

    fn on_mail(&mut self, out: &mut dyn Post<P::Mail>, from: CoreId, mail: P::Mail) {
        if let Some(protocol) = self {
            protocol.on_mail(out, from, mail);
        }
    }

    fn on_turn(&mut self, out: &mut dyn Post<P::Mail>) -> Work {
        self.as_mut().map_or(Work::Idle, |protocol| protocol.on_turn(out))
    }

    fn next_deadline(&self) -> Option<Deadline> {
        self.as_ref().and_then(P::next_deadline)
    }

    fn on_reload(&mut self, limits: &Limits, control: bool) {
        self.iter_mut().for_each(|protocol| protocol.on_reload(limits, control));
    }

    fn on_closing(&mut self, out: &mut dyn Post<P::Mail>, conn: ConnId) {
        self.iter_mut().for_each(|protocol| protocol.on_closing(out, conn));
    }

    fn on_gone(&mut self, out: &mut dyn Post<P::Mail>, conn: ConnId, ending: Ending) {
        self.iter_mut().for_each(|protocol| protocol.on_gone(out, conn, ending));
    }

    fn on_drain(&mut self, out: &mut dyn Post<P::Mail>) {
        self.iter_mut().for_each(|protocol| protocol.on_drain(out));
    }

    fn hears_late(&self, input: LateInput<'_>) -> bool {
        self.as_ref().is_some_and(|protocol| protocol.hears_late(input))
    }

    fn is_quiescent(&self) -> bool {
        self.as_ref().is_none_or(P::is_quiescent)
    }

    fn on_end(self) {
        self.into_iter().for_each(P::on_end);
    }

    fn on_goodbye(&mut self, out: &mut dyn Post<P::Mail>) -> Work {
        self.as_mut().map_or(Work::Idle, |protocol| protocol.on_goodbye(out))
    }
}
