//! Tells the user when the export of `tail --no-follow` may lack older events.
//!
//! A replay of all retained events gets no notice for evictions. A resume does, so `tail` also resumes from the cursor
//! at which such a replay opens. A relay that has restarted without a store, or has no cursors, reports nothing that
//! way. The only sign is then a session whose events do not begin at `seq` 0 or 1.

use super::feed_printer::FeedPrinter;
use crate::client::concurrent_reads::retry_while_throttled;
use crate::client::connection::DEFAULT_TIMEOUT;
use crate::client::error::LinkError;
use crate::client::feed::message::ServerMessage;
use crate::client::print_notice;
use crate::client::subscription::TailSubscription;
use crate::wire::json::value_at;

/// Prints a notice if events from before those that `printer` has exported may be gone.
pub(super) fn report_if_missing(subscription: &TailSubscription<'_>, printer: &FeedPrinter<'_>) {
    if let Some((session, first)) = printer.late_start().filter(|_| selects_whole_sessions(&subscription.filter)) {
        let others = if printer.followed_sessions().count() > 1 { "; other sessions may lack some too" } else { "" };
        print_notice(&format!("gap in {session}: older events, before {first}, are gone or never arrived{others}"));
        return;
    }

    match retry_while_throttled(DEFAULT_TIMEOUT, || has_relay_lost_events(subscription)) {
        Ok(false) => {}
        Ok(true) => print_notice("gap: older events are gone from the relay, so the output may be incomplete"),
        Err(error) => print_notice(&format!("cannot tell whether older events are gone: {error}")),
    }
}

/// Returns whether a filter passes every event of the sessions that it matches.
fn selects_whole_sessions(filter: &str) -> bool {
    value_at(filter, 0).is_some_and(|filter| filter.members().all(|member| member.name == "session"))
}

/// Returns whether the relay reports a loss, at any time, in a session that the filter allows.
fn has_relay_lost_events(subscription: &TailSubscription<'_>) -> Result<bool, LinkError> {
    if !subscription.relay_offers_cursors()? {
        return Ok(false);
    }

    let (_, earliest) = subscription.open_at_cursor("start", false)?;
    let (mut replay, _) = subscription.open_at_cursor(&earliest, false)?;
    loop {
        match replay.try_next_message().map(|(_, message)| message) {
            Some(ServerMessage::CursorGap(_)) => return Ok(true),
            // The notice precedes the events.
            Some(ServerMessage::Event(_)) => return Ok(false),
            Some(ServerMessage::Ending(reason)) => return Err(LinkError::Failed(reason.to_owned())),
            Some(_) => {}
            None => {
                if !replay.wait_for_input()? {
                    return Ok(false);
                }
            }
        }
    }
}
