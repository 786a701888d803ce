//! Parses and validates a WebSocket client's request frames (protocol §6.3, §6.5, §6.7). `message_handling.rs` executes them.

use crate::base::time::Now;
use crate::engine::service::ConnId;
use crate::relay::query_warnings::QueryWarnings;
use crate::wire::json::{self, Kind, Value};

use crate::ops::cells::key_of_prefix;
use crate::protocol::principal::Principal;
use crate::protocol::refusal::Refusal;
use crate::relay::cursor::CURSOR_RULE;
use crate::relay::error::ErrorCode;
use crate::relay::event::{Capture, js_coercion};
use crate::relay::fanout::consumers::{Consumers, SubscriptionSpec};
use crate::relay::fanout::subscription::SubscriptionStart;
use crate::relay::filter::Filter;
use crate::relay::filter::grants::{ActivityGrants, NO_READ};
use crate::relay::frames::message::{self, ClientFrame};
use crate::relay::frames::ping::encode_pong;
use crate::relay::mail::SubRef;
use crate::relay::shared::{SUBSCRIPTION_MEMORY_FULL, Shared};
use crate::relay::stream_params::{self, SubscriptionLimits};
use crate::relay::websocket::hello::WebSocketClient;

#[derive(Debug)]
pub(crate) enum FrameRequest {
    Nothing,
    Refused(ErrorCode, Vec<u8>),
    /// Send this pong, after the client's earlier events are buffered.
    Pong(Vec<u8>),
    /// Begin this subscription. `prefix_key` is the key of a cell that its `prefix` names.
    Subscribe {
        spec: SubscriptionSpec,
        prefix_key: Option<Box<str>>,
    },
    /// End these subscriptions and send this reply.
    Unsubscribe(Vec<SubRef>, Vec<u8>),
    /// Send the roster, with this request id.
    Roster(Box<str>),
}

/// The client and relay state that a request is validated against.
#[derive(Debug)]
pub(crate) struct RequestContext<'a> {
    pub(crate) shared: &'a Shared,
    pub(crate) consumers: &'a Consumers,
    pub(crate) client: &'a WebSocketClient,
    pub(crate) conn: ConnId,
    pub(crate) now: Now,
    pub(crate) principal: Option<&'a Principal>,
    /// Whether its token may send any command. Such a client may ask for the roster without a read grant.
    pub(crate) may_command: bool,
}

impl RequestContext<'_> {
    #[must_use]
    pub(crate) fn parse_request(&self, text: &[u8]) -> FrameRequest {
        // The event parser has read the same text, so this cannot fail.
        let Ok(document) = json::scan(text) else { return FrameRequest::Nothing };
        match ClientFrame::classify(document.root) {
            ClientFrame::Ping(t) => FrameRequest::Pong(encode_pong(t.map(str::as_bytes))),
            ClientFrame::Roster(object) if self.may_command => self.validate_roster_request(object),
            ClientFrame::Subscribe(object) | ClientFrame::Roster(object)
                if self.principal.is_some_and(|principal| ActivityGrants::for_principal(principal).read.is_empty()) =>
            {
                rejected_request(&message::request_id(object), ErrorCode::Unauthorized, NO_READ)
            }
            ClientFrame::Subscribe(object) => self.validate_subscribe(object),
            ClientFrame::Unsubscribe(object) => self.validate_unsubscribe(object),
            ClientFrame::Roster(object) => self.validate_roster_request(object),
            ClientFrame::Other => FrameRequest::Nothing,
        }
    }

    fn is_consumer(&self) -> bool {
        self.client.hello.as_ref().is_some_and(|hello| hello.role.is_consumer())
    }

    fn validate_subscribe(&self, object: Value<'_>) -> FrameRequest {
        let id = message::request_id(object);
        self.parse_subscription(object, &id)
            .unwrap_or_else(|refusal| rejected_request(&id, refusal.code, &refusal.detail))
    }

    fn parse_subscription(&self, object: Value<'_>, id: &str) -> Result<FrameRequest, Refusal<ErrorCode>> {
        let max = self.shared.limits.subscriptions_per_connection_max;
        if self
            .consumers
            .subscriptions()
            .consumer(self.conn)
            .is_some_and(|consumer| consumer.subscriptions().len() >= max)
        {
            let detail = format!("AEP_MAX_SUBSCRIPTIONS: more than {max} subscriptions on one connection");
            return Err(Refusal::new(ErrorCode::LimitExceeded, detail));
        }

        let bounds = SubscriptionLimits::from_limits(&self.shared.limits);
        let filter = match object.non_null_member("filter") {
            Some(filter) => stream_params::parse_filter(filter.text.as_bytes(), bounds)?,
            None => Filter::everything(),
        };

        let cursor = object.non_null_member("cursor");
        let from = match object.non_null_member("from") {
            Some(_) if cursor.is_some() => {
                return Err(Refusal::new(ErrorCode::InvalidFilter, stream_params::CURSOR_WITH_FROM));
            }
            None => match cursor.map(|cursor| cursor.string().unwrap_or_default()) {
                Some(text) => stream_params::parse_cursor(text.as_bytes(), CURSOR_RULE, &filter)
                    .map_err(with_invalid_filter_code)?,
                None => SubscriptionStart::Now,
            },
            Some(word) if word.kind == Kind::String => match word.string().as_deref() {
                Some("all") => SubscriptionStart::All,
                _ => return Err(Refusal::new(ErrorCode::InvalidFilter, stream_params::FROM_RULE)),
            },
            // On a WebSocket, every error in a `subscribe` except an exceeded limit is `invalid-filter` (§6.3).
            Some(positions) => stream_params::parse_positions(positions, bounds).map_err(with_invalid_filter_code)?,
        };

        let level = object.member("capture").filter(|level| js_coercion::is_truthy(*level));
        let level = level.map(|level| level.string().unwrap_or_default());
        let ceiling = level.as_deref().map_or(Capture::Full, stream_params::parse_capture_ceiling);

        let spec = SubscriptionSpec {
            filter,
            ceiling,
            from,
            live: true,
            id: Some(id.into()),
            ignores_last_event_id: false,
            warnings: QueryWarnings::for_subscribe_frame(object, level.as_deref()),
            read_limit: self.principal.map(Principal::read_limit),
            is_anonymous: self.principal.is_some_and(Principal::is_anonymous),
            names_its_keys: false,
        };

        let not_a_string = || Refusal::new(ErrorCode::InvalidFilter, "prefix: must be a string");
        let prefix =
            object.non_null_member("prefix").map(|prefix| prefix.string().ok_or_else(not_a_string)).transpose()?;
        let spec = spec.restricted(self.principal, prefix.as_deref(), self.shared.cell.is_some());
        self.check_memory_limits(&spec)?;
        Ok(FrameRequest::Subscribe { spec, prefix_key: prefix.as_deref().and_then(key_of_prefix).map(Box::from) })
    }

    /// Checks a new subscription against the per-connection and process-wide memory limits.
    fn check_memory_limits(&self, spec: &SubscriptionSpec) -> Result<(), Refusal<ErrorCode>> {
        let weight = self.consumers.subscription_footprint(self.conn, spec);
        let bytes_max = self.shared.limits.connection_subscription_bytes_max();
        if self
            .consumers
            .subscriptions()
            .consumer(self.conn)
            .is_some_and(|consumer| consumer.subscription_bytes() + weight.whole > bytes_max)
        {
            let detail = format!("this connection's subscriptions would exceed {bytes_max} bytes; use smaller filters");
            return Err(Refusal::new(ErrorCode::LimitExceeded, detail));
        }
        if self.consumers.exceeds_memory_budget(spec, weight, self.now) {
            return Err(Refusal::new(ErrorCode::LimitExceeded, SUBSCRIPTION_MEMORY_FULL));
        }
        Ok(())
    }

    fn validate_unsubscribe(&self, object: Value<'_>) -> FrameRequest {
        let id = message::request_id(object);
        FrameRequest::Unsubscribe(
            self.consumers.subscriptions().find_by_id(self.conn, &id),
            message::encode_unsubscribed(&id),
        )
    }

    fn validate_roster_request(&self, object: Value<'_>) -> FrameRequest {
        let id = message::request_id(object);
        if self.is_consumer() {
            FrameRequest::Roster(id.into())
        } else {
            rejected_request(
                &id,
                ErrorCode::Unauthorized,
                "a client with the role emitter cannot list the connected agents; connect with the role \
                 consumer or both",
            )
        }
    }
}

fn with_invalid_filter_code(refusal: Refusal<ErrorCode>) -> Refusal<ErrorCode> {
    match refusal.code {
        ErrorCode::LimitExceeded => refusal,
        _ => Refusal { code: ErrorCode::InvalidFilter, ..refusal },
    }
}

fn rejected_request(id: &str, code: ErrorCode, detail: &str) -> FrameRequest {
    FrameRequest::Refused(code, message::encode_error(id, code, detail))
}
