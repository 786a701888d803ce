//! Fills the admin listener's unused protocol slots. The placeholder has no paths, and so gets no connections or
//! messages.

use std::convert::Infallible;
use std::sync::Arc;

use crate::engine::service::{ConnId, CoreId, Ending, Group, Mail, Post, Response, Verdict, Work};
use crate::protocol::principal::Principal;
use crate::protocol::routes::Path;
use crate::protocol::{Protocol, Refused, Request};
use crate::wire::http1::response_value::json_response;
use crate::wire::json::ObjectWriter;

/// Fills an unused slot of [`Protocols`](super::Protocols).
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct DisabledProtocol;

/// The uninhabited message type of [`DisabledProtocol`].
#[derive(Debug)]
pub(crate) enum NoMail {}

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
    const GROUP: Group = Group(0);

    fn paths(&self) -> &'static [Path<Infallible>] {
        &[]
    }

    fn on_request(
        &mut self,
        _: NoMailPost<'_>,
        _: ConnId,
        endpoint: Infallible,
        _: &Request<'_>,
        _: Option<&Arc<Principal>>,
    ) -> Verdict {
        match endpoint {}
    }

    fn refusal(&self, _: Refused) -> Response {
        debug_assert!(false, "a protocol without paths cannot refuse a request");
        json_response(503, Vec::new(), &b"{}"[..])
    }

    fn on_mail(&mut self, _: NoMailPost<'_>, _: CoreId, mail: NoMail) {
        match mail {}
    }

    fn on_iteration(&mut self, _: NoMailPost<'_>) -> Work {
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
