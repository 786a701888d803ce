//! Lists sessions from a replay, for a relay whose `/history` cannot list them all.

use std::cmp::Reverse;
use std::collections::HashMap;

use super::history::LastMatch;
use crate::client::concurrent_reads::retry_while_throttled;
use crate::client::connection::DEFAULT_TIMEOUT;
use crate::client::error::LinkError;
use crate::client::event_attributes::{EventAttributes, has_session_prefix};
use crate::client::feed::message::ServerMessage;
use crate::client::print_notice;
use crate::client::subscription::TailSubscription;

/// Returns every session that has a matching event, the most recently active first.
pub(super) fn list_sessions_from_replay(subscription: &TailSubscription<'_>) -> Result<Vec<LastMatch>, LinkError> {
    let (mut replay, _) = retry_while_throttled(DEFAULT_TIMEOUT, || subscription.open_at_cursor("start", false))?;
    let mut sessions = HashMap::new();
    let mut events = 0_u64;

    loop {
        match replay.try_next_message() {
            Some((_, ServerMessage::Event(text))) => {
                let event = EventAttributes::read(&text);
                events += 1;
                let (rank, position, time_ms) = sessions.entry(event.session.to_string()).or_insert((0, None, None));
                *rank = events;
                // The replay is in order of arrival, so it can have late and repeated events.
                if event.position.is_none() || event.position >= *position {
                    *position = event.position.or(*position);
                    *time_ms = event.time_ms();
                }
            }
            Some((_, ServerMessage::CursorGap(reason))) => print_notice(&format!("gap: {reason}")),
            Some((_, ServerMessage::Ending(reason))) => return Err(LinkError::Failed(reason.to_owned())),
            Some(_) => {}
            None => {
                if !replay.wait_for_input()? {
                    break;
                }
            }
        }
    }

    sessions.retain(|session, _| has_session_prefix(session, subscription.prefix));
    let mut sessions = Vec::from_iter(sessions);
    sessions.sort_unstable_by_key(|(_, (rank, ..))| Reverse(*rank));
    Ok(sessions.into_iter().map(|(session, (_, position, time_ms))| LastMatch { session, time_ms, position }).collect())
}
