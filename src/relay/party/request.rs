//! Parses and validates a WebSocket client's request frames (protocol §6.3, §6.5, §6.7). `socket.rs` executes them.

use crate::base::time::Now;
use crate::engine::service::ConnId;
use crate::wire::json::{self, Kind, Value};

use crate::protocol::refusal::Refusal;
use crate::relay::cursor::{CURSOR_RULE, CursorStart};
use crate::relay::error::Code;
use crate::relay::event::{Capture, loose};
use crate::relay::filter::Filter;
use crate::relay::filter::grants::{GrantList, NO_READ};
use crate::relay::frames::message::{self, ClientFrame};
use crate::relay::mail::SubRef;
use crate::relay::party::hello::Party;
use crate::relay::reader::consumers::{Consumers, SubscriptionSpec};
use crate::relay::reader::subscription::SubscriptionStart;
use crate::relay::shared::{REMEMBERS_TOO_MUCH, Shared};
use crate::relay::stream::{self, SubscriptionLimits};

#[derive(Debug)]
pub enum FrameRequest {
    Nothing,
    Refused(Code, Vec<u8>),
    /// Send this pong, after the client's earlier events are buffered.
    Pong(Vec<u8>),
    Subscribe(SubscriptionSpec),
    /// End these subscriptions and send this reply.
    Unsubscribe(Vec<SubRef>, Vec<u8>),
    /// Send the roster, with this request id.
    Roster(Box<str>),
}

/// The client and relay state that a request is validated against.
#[derive(Debug)]
pub struct Requester<'a> {
    pub shared: &'a Shared,
    pub consumers: &'a Consumers,
    pub party: &'a Party,
    pub conn: ConnId,
    pub now: Now,
    /// The client's read grants, if it has a scoped token.
    pub grants: Option<&'a GrantList>,
    /// Whether its token may send any command. Such a client may ask for the roster without a read grant.
    pub may_command: bool,
}

impl Requester<'_> {
    #[must_use]
    pub fn read(&self, text: &[u8]) -> FrameRequest {
        // The event parser has read the same text, so this cannot fail.
        let Ok(document) = json::scan(text) else { return FrameRequest::Nothing };
        match ClientFrame::of(document.root) {
            ClientFrame::Ping(t) => FrameRequest::Pong(message::pong(t)),
            ClientFrame::Roster(object) if self.may_command => self.roster(object),
            ClientFrame::Subscribe(object) | ClientFrame::Roster(object)
                if self.grants.is_some_and(GrantList::is_empty) =>
            {
                refused(&message::request_id(object), Code::Unauthorized, NO_READ)
            }
            ClientFrame::Subscribe(object) => self.subscribe(object),
            ClientFrame::Unsubscribe(object) => self.unsubscribe(object),
            ClientFrame::Roster(object) => self.roster(object),
            ClientFrame::Other => FrameRequest::Nothing,
        }
    }

    fn consumes(&self) -> bool {
        self.party.hello.as_ref().is_some_and(|hello| hello.role.consumes())
    }

    fn subscribe(&self, object: Value<'_>) -> FrameRequest {
        let id = message::request_id(object);
        match self.parse_subscription(object, &id) {
            Ok(spec) => FrameRequest::Subscribe(spec),
            Err(refusal) => refused(&id, refusal.code, &refusal.detail),
        }
    }

    fn parse_subscription(&self, object: Value<'_>, id: &str) -> Result<SubscriptionSpec, Refusal<Code>> {
        let max = self.shared.limits.subscriptions_per_connection_max;
        if self.consumers.subscriptions().consumer(self.conn).is_some_and(|consumer| consumer.subs().len() >= max) {
            let detail = format!("AEP_MAX_SUBSCRIPTIONS: more than {max} subscriptions on one connection");
            return Err(Refusal::new(Code::LimitExceeded, detail));
        }
        let bounds = SubscriptionLimits::of(&self.shared.limits);
        let filter = match object.present("filter") {
            Some(filter) => stream::filter(filter.text.as_bytes(), bounds)?,
            None => Filter::everything(),
        };
        let cursor = object.present("cursor");
        let from = match object.present("from") {
            Some(_) if cursor.is_some() => return Err(Refusal::new(Code::InvalidFilter, stream::CURSOR_WITH_FROM)),
            None => match cursor.map(|cursor| CursorStart::parse(cursor.string()?.as_bytes())) {
                Some(start) => {
                    SubscriptionStart::Cursor(start.ok_or_else(|| Refusal::new(Code::InvalidFilter, CURSOR_RULE))?)
                }
                None => SubscriptionStart::Now,
            },
            Some(word) if word.kind == Kind::String => match word.string().as_deref() {
                Some("all") => SubscriptionStart::All,
                _ => return Err(Refusal::new(Code::InvalidFilter, stream::FROM_RULE)),
            },
            // On a WebSocket, every error in a `subscribe` except an exceeded limit is `invalid-filter` (§6.3).
            Some(positions) => stream::positions(positions, bounds).map_err(as_invalid_filter)?,
        };
        let level = object.member("capture").filter(|level| loose::is_truthy(*level));
        let ceiling = level.map_or(Capture::Full, |level| stream::capture(&level.string().unwrap_or_default()));
        let mut spec = SubscriptionSpec {
            filter,
            ceiling,
            from,
            live: true,
            id: Some(id.into()),
            ignores_last_event_id: false,
            cursor_events: false,
        };
        if let Some(grants) = self.grants {
            grants.restrict(&mut spec.filter, &mut spec.ceiling);
        }
        self.check_memory_limits(&spec)?;
        Ok(spec)
    }

    /// Checks a new subscription against the per-connection and process-wide memory limits.
    fn check_memory_limits(&self, spec: &SubscriptionSpec) -> Result<(), Refusal<Code>> {
        let weight = self.consumers.weigh(self.conn, spec);
        let bytes_max = self.shared.limits.connection_remembered_bytes_max();
        if self
            .consumers
            .subscriptions()
            .consumer(self.conn)
            .is_some_and(|consumer| consumer.weight() + weight.whole > bytes_max)
        {
            let detail = format!("this connection's subscriptions would exceed {bytes_max} bytes; use smaller filters");
            return Err(Refusal::new(Code::LimitExceeded, detail));
        }
        if self.consumers.refuses(spec, weight, self.now) {
            return Err(Refusal::new(Code::LimitExceeded, REMEMBERS_TOO_MUCH));
        }
        Ok(())
    }

    fn unsubscribe(&self, object: Value<'_>) -> FrameRequest {
        let id = message::request_id(object);
        FrameRequest::Unsubscribe(self.consumers.subscriptions().by_id(self.conn, &id), message::unsubscribed(&id))
    }

    fn roster(&self, object: Value<'_>) -> FrameRequest {
        let id = message::request_id(object);
        if self.consumes() {
            FrameRequest::Roster(id.into())
        } else {
            refused(
                &id,
                Code::Unauthorized,
                "a client with the role emitter cannot list the connected agents; connect with the role \
                 consumer or both",
            )
        }
    }
}

fn as_invalid_filter(refusal: Refusal<Code>) -> Refusal<Code> {
    match refusal.code {
        Code::LimitExceeded => refusal,
        _ => Refusal { code: Code::InvalidFilter, ..refusal },
    }
}

fn refused(id: &str, code: Code, detail: &str) -> FrameRequest {
    FrameRequest::Refused(code, message::error(id, code, detail))
}
