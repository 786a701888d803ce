//! Refuses the requests, subscriptions and events that name a key of another cell, or a moving key
//! (`docs/reference/cells.md`). `cell_connections.rs` applies a new map to the open connections.
//!
//! Only a client's input is checked, so a relay of a cluster keeps every record that another relay has accepted.

use percent_encoding::percent_decode;

use crate::engine::service::Response;
use crate::ops::cells::{Cell, KeyAccess, key_of_prefix, key_of_session};
use crate::protocol::Request;
use crate::protocol::principal::Principal;
use crate::protocol::refusal::{HttpCode, Refusal};
use crate::relay::endpoints::ActivityEndpoint;
use crate::relay::erase::asks_for_erasable_names;
use crate::relay::error::ErrorCode;
use crate::relay::event::{Attribute, Event};
use crate::relay::fanout::subscription::SubscriptionStart;
use crate::relay::filter::Filter;
use crate::relay::filter::grants::ActivityGrants;
use crate::relay::shared::Shared;
use crate::relay::stream_params::{self, SubscriptionLimits};

const MOVING: &str = "the key is moving to another cell; retry later";
pub(super) const RESERVED_TYPE: &str = "type: only `aep-relay move` may publish an event of this type";
const NOT_ARRIVING: &str = "copy=1 is only for the mover of a key that is moving to this cell";
const SPANS_CELLS: &str = "prefix: sessions with this prefix may be in several cells; add the / that ends their key";
const NOT_AN_OLD_COPY: &str = "old_copy: only a cell that neither owns the key nor is its destination accepts \
                               old_copy=1, because this may be the only copy; assign the key to its new cell first";

/// Checks that a client may use a key in this cell.
pub(super) fn check_key(cell: &Cell, key: &str, principal: Option<&Principal>) -> Result<(), Refusal<ErrorCode>> {
    match cell.access(key, principal.map(|principal| &*principal.name)) {
        KeyAccess::Allowed => Ok(()),
        KeyAccess::Moving => Err(Refusal::new(ErrorCode::KeyMoving, MOVING)),
        KeyAccess::Elsewhere(owner) => {
            let detail = format!("the key belongs to the cell {owner}, not to {}; use a URL with /k/KEY/", cell.name);
            Err(Refusal { cell: Some(owner.into()), ..Refusal::new(ErrorCode::WrongCell, detail) })
        }
    }
}

/// Checks the session of an event or a command. An `agent.*` event has none, and every cell accepts it.
#[inline]
pub(super) fn check_session<'a>(
    shared: &Shared,
    session: impl FnOnce() -> Option<&'a str>,
    principal: Option<&Principal>,
) -> Result<(), Refusal<ErrorCode>> {
    let Some(cell) = &shared.cell else { return Ok(()) };
    session().map_or(Ok(()), |session| check_key(cell, key_of_session(session), principal))
}

/// Checks that an event of a POST with `copy=1` has a key that is moving to this cell. [`check_session`] admits
/// only the mover to such a key.
pub(super) fn check_copied_event(shared: &Shared, event: &Event<'_>) -> Result<(), Refusal<ErrorCode>> {
    let key = key_of_session(event.session().unwrap_or_default());
    let is_arriving = shared.cell.as_ref().is_some_and(|cell| cell.is_destination(cell.map.placement(key)));
    if is_arriving { Ok(()) } else { Err(Refusal::new(ErrorCode::NotGranted, NOT_ARRIVING)) }
}

/// Returns the keys of the sessions that a filter names, apart from those in its grants.
pub(super) fn keys_of_filter(filter: &Filter) -> impl Iterator<Item = &str> {
    filter.texts(Attribute::Session).unwrap_or_default().iter().map(|session| key_of_session(session))
}

/// Checks the keys that a read names in its filter and in `named`.
///
/// A consumer of the whole cell may have positions or grants for a key that has left. It is refused only if it has
/// no others, because it would then get nothing that it asks for.
pub(super) fn check_read<'a>(
    cell: &Cell,
    mut named: Vec<&'a str>,
    filter: &'a Filter,
    from: &SubscriptionStart,
    principal: Option<&Principal>,
) -> Result<(), Refusal<ErrorCode>> {
    if let SubscriptionStart::Positions(positions) = from {
        check_any_key(cell, positions.iter().map(|position| Some(key_of_session(&position.session))), principal)?;
    }
    named.extend(keys_of_filter(filter));
    match principal {
        Some(client) if named.is_empty() => {
            check_any_key(cell, ActivityGrants::for_principal(client).read.keys(), principal)
        }
        _ => named.into_iter().try_for_each(|key| check_key(cell, key, principal)),
    }
}

/// Fails if there are `keys` and the client may use none of them. `None` stands for any key.
fn check_any_key<'a>(
    cell: &Cell,
    keys: impl Iterator<Item = Option<&'a str>>,
    principal: Option<&Principal>,
) -> Result<(), Refusal<ErrorCode>> {
    let refusals: Option<Vec<_>> = keys.map(|key| check_key(cell, key?, principal).err()).collect();
    refusals.and_then(|mut refusals| refusals.pop()).map_or(Ok(()), Err)
}

/// Returns the key that the proxy has routed a request by.
pub(super) fn routed_key(request: &Request<'_>) -> Option<Box<str>> {
    request.head.field("aep-key").map(|key| percent_decode(key).decode_utf8_lossy().into())
}

/// Checks the keys that a request's header and query name. An invalid query is left to the route's handler.
pub(super) fn check_request(
    shared: &Shared,
    endpoint: ActivityEndpoint,
    request: &Request<'_>,
    principal: Option<&Principal>,
) -> Result<(), Response> {
    // Any cell answers discovery, and a WebSocket's key is checked at its hello.
    if matches!(endpoint, ActivityEndpoint::Discovery | ActivityEndpoint::Socket) {
        return Ok(());
    }
    let parameter = |name| request.target.first_query_value_lossy(name);
    let bad_request = |detail| Err(Refusal::new(HttpCode::BadRequest, detail).response(Vec::new()));
    let lists_erasable = endpoint == ActivityEndpoint::History && asks_for_erasable_names(request.target);
    let takes_old_copy = lists_erasable || matches!(endpoint, ActivityEndpoint::Erase | ActivityEndpoint::Stream);
    let old_copy = if takes_old_copy { parameter("old_copy") } else { None };
    let Some(cell) = &shared.cell else { return old_copy.map_or(Ok(()), |_| bad_request(NOT_AN_OLD_COPY)) };

    let (session, prefix, routed) = (parameter("session"), parameter("prefix"), routed_key(request));
    let (session_key, prefix_key) = (session.as_deref().map(key_of_session), prefix.as_deref().and_then(key_of_prefix));
    if lists_erasable && prefix_key.is_none() {
        return bad_request(SPANS_CELLS);
    }
    let mut named = Vec::from_iter(routed.as_deref());
    let key = if endpoint == ActivityEndpoint::Erase { session_key } else { prefix_key };
    let has_left = |key| matches!(cell.access(key, None), KeyAccess::Elsewhere(_));
    match old_copy.as_deref() {
        None => named.extend(session_key.into_iter().chain(prefix_key)),
        Some("1") if key.is_some_and(has_left) => {}
        Some(_) => return bad_request(NOT_AN_OLD_COPY),
    }

    let bounds = SubscriptionLimits::from_limits(&shared.limits);
    let read = match endpoint {
        _ if old_copy.is_some() || lists_erasable => None,
        ActivityEndpoint::Stream => {
            // An `EventSource` chooses its `Last-Event-ID` itself, and never reconnects after a refusal.
            let spec = stream_params::parse_subscription(request.target, None, bounds);
            spec.ok().map(|spec| (spec.filter, spec.from))
        }
        ActivityEndpoint::History | ActivityEndpoint::Questions => {
            let filter = parameter("filter").and_then(|text| stream_params::parse_filter(text.as_bytes(), bounds).ok());
            Some((filter.unwrap_or_else(Filter::everything), SubscriptionStart::Now))
        }
        _ => None,
    };
    let checked = match &read {
        Some((filter, from)) => check_read(cell, named, filter, from, principal),
        None => named.into_iter().try_for_each(|key| check_key(cell, key, principal)),
    };
    checked.map_err(|refusal| match read {
        Some((_, SubscriptionStart::Cursor(_))) => {
            stream_params::closing_response(refusal.code.as_str(), refusal.cell.as_deref())
        }
        // The client will repeat a POST, so no pipelined one may overtake it.
        _ => Response { close: endpoint == ActivityEndpoint::Publish, ..refusal.response(refusal.code.headers()) },
    })
}
