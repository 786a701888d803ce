//! Finds the names of sessions that began before `notify` did. Only `session.started` has a session's name.
//!
//! A relay that has only memory may evict that event at any time, so all names are read from it at the start. A history
//! or a cluster can be far larger and keeps its events, so each name is read when a message needs it.

use serde::Deserialize;

use super::alert::{Alert, session_name};
use crate::commands::client::attributes::EventAttributes;
use crate::commands::client::error::LinkError;
use crate::commands::client::feed::Feed;
use crate::commands::client::link::{FEED_READ_TIMEOUT, RelayLink};
use crate::commands::client::notice;
use crate::commands::http::percent_encode;
use crate::wire::json::value_at;

fn query() -> String {
    format!("filter={}&capture=redacted", percent_encode(r#"{"type":"session.started"}"#))
}

/// Opens a replay of all `session.started` events, unless the relay keeps events outside its memory.
pub(super) fn replay_starts(link: &RelayLink) -> Result<Option<Feed>, LinkError> {
    #[derive(Deserialize)]
    struct EmptySessionList {
        recent_cursor: Option<String>,
    }
    let mut list = match link.get("/history?limit=0") {
        // A proxy may forward the event endpoints but not this one.
        Err(LinkError::Refused(refusal)) if !refusal.is_temporary() => Vec::new(),
        other => other?.into_bytes(),
    };
    if simd_json::from_slice::<EmptySessionList>(&mut list).is_ok_and(|list| list.recent_cursor.is_some()) {
        return Ok(None);
    }
    let target = format!("/stream?{}&live=0&from=all", query());
    Ok(Some(Feed::Stream(link.stream(&target, FEED_READ_TIMEOUT)?)))
}

/// Names the alerts that show a session's id. If the relay does not answer, they keep the id.
pub(super) fn add_names(link: &RelayLink, alerts: &mut [Alert]) {
    for alert in alerts {
        let Some(agent) = alert.agent_before_session_id() else { continue };
        match read_name(link, &alert.session) {
            Ok(Some(name)) => alert.who = format!("{agent} in {name}"),
            Ok(None) => {}
            Err(error) => return notice(&format!("cannot read the name of a session: {error}")),
        }
    }
}

fn read_name(link: &RelayLink, session: &str) -> Result<Option<String>, LinkError> {
    let page = link.get(&format!("/history?{}&session={}", query(), percent_encode(session)))?;
    let events = value_at(&page, 0).and_then(|page| page.member("events")).into_iter().flat_map(|list| list.elements());
    Ok(events.filter_map(|event| session_name(&EventAttributes::read(event.text))).last())
}
