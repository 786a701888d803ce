//! Answers `GET /viewers` from the counts in `viewer_counts.rs`, without a message to another core.

use std::borrow::Cow;

use crate::engine::service::Response;
use crate::protocol::AccessRefusal;
use crate::protocol::principal::Principal;
use crate::protocol::refusal::{self, HttpCode, Refusal};
use crate::relay::filter::grants::ActivityGrants;
use crate::relay::viewer_counts::ViewerCounts;
use crate::wire::http1::response_value::json_response;
use crate::wire::json::ObjectWriter;
use crate::wire::url::Target;

const NOT_READABLE: &str = "the client has no read permission for this session";

/// Builds the response. It does not depend on whether the session exists, so it reveals nothing about that.
pub(super) fn viewers_response(
    counts: &ViewerCounts,
    target: Target<'_>,
    principal: Option<&Principal>,
    is_in_cluster: bool,
) -> Response {
    let session = match requested_session(target) {
        Ok(session) => session,
        Err(detail) => return Refusal::new(HttpCode::BadRequest, detail).response(Vec::new()),
    };
    if principal.is_some_and(|client| !ActivityGrants::for_principal(client).read.may_reveal_session(&session, None)) {
        return refusal::access_denied_response(AccessRefusal::NotGranted(NOT_READABLE));
    }

    let mut body = ObjectWriter::default();
    body.string("session", &session);
    body.number("viewers", counts.viewers_of(&session));
    if is_in_cluster {
        body.string("scope", "relay");
    }
    json_response(200, Vec::new(), body.finish())
}

/// Returns the session to count, or the reason why the query is invalid.
fn requested_session(target: Target<'_>) -> Result<Cow<'_, str>, &'static str> {
    if target.first("prefix").or_else(|| target.first("filter")).is_some() {
        return Err("/viewers counts one session, and takes neither prefix nor filter; write /viewers?session=NAME");
    }

    let mut values = target.pairs().filter(|pair| pair.name.as_deref() == Ok("session")).map(|pair| pair.value);
    match (values.next(), values.next()) {
        (Some(_), Some(_)) => Err("session: the parameter is repeated; send one request for each session"),
        (Some(Err(_)), None) => Err("session: must be percent-encoded UTF-8; write a % as %25"),
        (Some(Ok(session)), None) if !session.is_empty() => Ok(session),
        _ => Err("session: the parameter is missing or empty; write /viewers?session=NAME"),
    }
}
