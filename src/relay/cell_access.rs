//! Refuses the requests, subscriptions and events that name a key of another cell, or a moving key
//! (`docs/reference/cells.md`). `cell_connections.rs` applies a new map to the open connections, and
//! `withheld_keys.rs` limits the reads that name no key.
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
use crate::relay::event::Event;
use crate::relay::fanout::subscription::SubscriptionStart;
use crate::relay::filter::Filter;
use crate::relay::filter::grants::ActivityGrants;
use crate::relay::shared::Shared;
use crate::relay::stream_params;
use crate::relay::withheld_keys::keys_of_filter;

const MOVING: &str = "the key is moving to another cell; retry later";
const RESERVED_TYPE: &str = "type: only `aep-relay move` may publish an event of this type";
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

/// Checks an event or a command. Every cell accepts an `agent.*` event, which has no session.
///
/// `is_copy` is true in a POST with `copy=1`, whose keys must be moving to this cell. Only the mover may use those.
#[inline]
pub(super) fn check_event(
    shared: &Shared,
    event: &Event<'_>,
    principal: Option<&Principal>,
    is_copy: bool,
) -> Result<(), Refusal<ErrorCode>> {
    let mut is_arriving = false;
    if let Some(cell) = &shared.cell
        && let Some(key) = event.session().map(key_of_session)
    {
        check_key(cell, key, principal)?;
        is_arriving = is_copy && cell.is_destination(cell.map.placement(key));
    }

    match is_copy {
        true if !is_arriving => Err(Refusal::new(ErrorCode::NotGranted, NOT_ARRIVING)),
        false if event.is_eviction_mark() => Err(Refusal::new(ErrorCode::NotGranted, RESERVED_TYPE)),
        _ => Ok(()),
    }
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

/// Returns the keys in a request's header, its `session` and its `prefix`.
fn named_keys(request: &Request<'_>) -> [Option<Box<str>>; 3] {
    let parameter = |name| request.target.first_query_value_lossy(name).filter(|value| !value.is_empty());
    let session = parameter("session").map(|session| key_of_session(&session).into());
    let prefix = parameter("prefix").and_then(|prefix| key_of_prefix(&prefix).map(Box::from));
    [routed_key(request), session, prefix]
}

/// Returns whether a cell neither owns a key nor is its destination.
fn has_left(cell: &Cell, key: &str) -> bool {
    matches!(cell.access(key, None), KeyAccess::Elsewhere(_))
}

/// Checks a request's [`named_keys`] and its `old_copy`. A read must also pass [`check_http_read`] once it is parsed.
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
    let bad_request = |detail| Err(Refusal::new(HttpCode::BadRequest, detail).response(Vec::new()));
    let lists_erasable = endpoint == ActivityEndpoint::History && asks_for_erasable_names(request.target);
    let takes_old_copy = lists_erasable
        || matches!(endpoint, ActivityEndpoint::Erase | ActivityEndpoint::Stream | ActivityEndpoint::Questions);
    let old_copy = if takes_old_copy { request.target.first_query_value_lossy("old_copy") } else { None };
    let Some(cell) = &shared.cell else { return old_copy.map_or(Ok(()), |_| bad_request(NOT_AN_OLD_COPY)) };

    let [routed, session, prefix] = named_keys(request);
    let old_key = if endpoint == ActivityEndpoint::Erase { &session } else { &prefix };
    let keys = match old_copy.as_deref() {
        _ if lists_erasable && prefix.is_none() => return bad_request(SPANS_CELLS),
        None => [routed, session, prefix],
        Some("1") if old_key.as_deref().is_some_and(|key| has_left(cell, key)) => [routed, None, None],
        Some(_) => return bad_request(NOT_AN_OLD_COPY),
    };
    keys.iter().flatten().try_for_each(|key| check_key(cell, key, principal)).map_err(|refusal| {
        let is_cursor_stream = endpoint == ActivityEndpoint::Stream && stream_params::has_cursor(request.target);
        let mut response = refusal_response(&refusal, is_cursor_stream);
        // The client will repeat a POST, so no pipelined one may overtake it.
        response.close |= endpoint == ActivityEndpoint::Publish;
        response
    })
}

/// Applies [`check_read`] to a request. `stream_start` is `None` for a page of a list.
pub(super) fn check_http_read(
    shared: &Shared,
    request: &Request<'_>,
    filter: &Filter,
    stream_start: Option<&SubscriptionStart>,
    principal: Option<&Principal>,
) -> Result<(), Response> {
    let Some(cell) = &shared.cell else { return Ok(()) };
    let named = named_keys(request);
    let [_, _, prefix] = &named;
    // `check_request` has refused such a prefix unless the endpoint accepts `old_copy=1`.
    if request.target.first_query_value_lossy("old_copy").is_some()
        && prefix.as_deref().is_some_and(|key| has_left(cell, key))
    {
        return Ok(());
    }

    let last_event = request.head.field("last-event-id").and_then(stream_params::parse_last_event_id);
    let from = match stream_start {
        // An `EventSource` chooses its `Last-Event-ID` itself, and never reconnects after a refusal.
        Some(SubscriptionStart::Positions(asked)) if asked.first() == last_event.as_ref() => &SubscriptionStart::Now,
        start => start.unwrap_or(&SubscriptionStart::Now),
    };

    check_read(cell, named.iter().flatten().map(|key| &**key).collect(), filter, from, principal)
        .map_err(|refusal| refusal_response(&refusal, matches!(from, SubscriptionStart::Cursor(_))))
}

fn refusal_response(refusal: &Refusal<ErrorCode>, is_cursor_stream: bool) -> Response {
    if is_cursor_stream {
        stream_params::closing_response(refusal.code.as_str(), refusal.cell.as_deref())
    } else {
        refusal.response(refusal.code.headers())
    }
}
