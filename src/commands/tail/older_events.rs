//! Tells the user when the export of `tail --no-follow` may lack older events.
//!
//! A replay of all retained events gets no notice for evictions. A resume does, so `tail` also resumes from the cursor
//! at which such a replay opens. A relay that has restarted without a store, or has no cursors, reports nothing that
//! way. The only signs are then a session whose events do not begin at `seq` 0 or 1, and a named session without any.
//!
//! After an unclean stop or a restore, that resume always gets a notice. The relay's list of sessions then shows when
//! the loss happened, and which sessions it cannot concern.

use std::collections::BTreeSet;

use simd_json::json;
use simd_json::prelude::Writable;

use super::feed_printer::FeedPrinter;
use crate::client::concurrent_reads::retry_while_throttled;
use crate::client::connection::DEFAULT_TIMEOUT;
use crate::client::error::LinkError;
use crate::client::event_attributes::EventAttributes;
use crate::client::feed::message::ServerMessage;
use crate::client::http_client::percent_encode;
use crate::client::print_notice;
use crate::client::question_pages::describe_lost_end;
use crate::client::subscription::TailSubscription;
use crate::wire::json::{Kind, Value, value_at};

/// How many of the most recently active sessions are checked if the filter names none.
const CHECKED_SESSIONS: usize = 100;
const EVICTED: &str = "older events may be gone from the relay";

/// Prints a notice if events from before those that `printer` has exported may be gone.
pub(super) fn report_if_missing(subscription: &TailSubscription<'_>, printer: &FeedPrinter<'_>) {
    let is_whole = selects_whole_sessions(&subscription.filter);
    if let Some((session, first)) = printer.late_start().filter(|_| is_whole) {
        let others = if printer.followed_sessions().count() > 1 { "; other sessions may lack some too" } else { "" };
        print_notice(&format!("gap in {session}: older events, before {first}, are gone or never arrived{others}"));
        return;
    }

    let named = subscription.sessions_named_in_filter().unwrap_or_default();
    let has_seen_beginnings = is_whole && named.iter().all(|name| printer.followed_sessions().position(name).is_some());
    match retry_while_throttled(DEFAULT_TIMEOUT, || ask_relay_for_loss(subscription, has_seen_beginnings)) {
        Ok(None) => {}
        Ok(Some(notice)) => print_notice(&notice),
        Err(error) => print_notice(&format!("cannot tell whether older events are gone: {error}")),
    }
}

/// Returns whether a filter passes every event of the sessions that it matches.
fn selects_whole_sessions(filter: &str) -> bool {
    value_at(filter, 0).is_some_and(|filter| filter.members().all(|member| member.name == "session"))
}

/// Returns a notice if the relay may have lost events that the filter selects.
fn ask_relay_for_loss(
    subscription: &TailSubscription<'_>,
    has_seen_beginnings: bool,
) -> Result<Option<String>, LinkError> {
    if !subscription.relay_offers_cursors()? {
        return Ok(None);
    }
    let (_, earliest) = subscription.open_at_cursor("start", false)?;
    if has_lost_events_after(subscription, &earliest)?
        && let Some(cause) = find_cause_of_loss(subscription)?
    {
        return Ok(Some(format!("gap: {cause}, so the output may be incomplete")));
    }

    let session = if has_seen_beginnings { None } else { find_session_without_beginning(subscription)? };
    Ok(session.map(|session| format!("gap in {session}: older events are gone or never arrived")))
}

/// Explains a loss that the relay has reported. Returns `None` if all selected sessions began after that loss.
fn find_cause_of_loss(subscription: &TailSubscription<'_>) -> Result<Option<String>, LinkError> {
    let text = fetch_sessions(subscription)?;
    let page = value_at(text.trim_start(), 0);
    let of_lost_end = |name| page?.member("lost_end")?.member(name)?.string();
    let (Some(page), Some(cursor)) = (page, of_lost_end("cursor")) else { return Ok(Some(EVICTED.to_owned())) };

    let is_later = |entry: &Value<'_>| entry.member("began_after_loss").is_some_and(|flag| flag.kind == Kind::True);
    let later: BTreeSet<_> =
        listed_sessions(page).filter(is_later).filter_map(|entry| entry.member("session")?.string()).collect();
    let is_spared = |name: &String| later.contains(name.as_str()) || !name.starts_with(subscription.prefix);
    // Without names, the filter may select a session that was lost whole.
    if !subscription.sessions_named_in_filter().is_some_and(|named| named.iter().all(is_spared)) {
        return Ok(Some(describe_lost_end(of_lost_end("time").as_deref())));
    }
    Ok(has_lost_events_after(subscription, &cursor)?.then(|| EVICTED.to_owned()))
}

/// Returns a page of the named or the most recently active sessions. Of the filter, only the sessions' names apply.
fn fetch_sessions(subscription: &TailSubscription<'_>) -> Result<String, LinkError> {
    let query = subscription.sessions_named_in_filter().map_or(format!("limit={CHECKED_SESSIONS}"), |names| {
        let filter = json!({"session": names}).encode();
        format!("limit={}&filter={}", names.len(), percent_encode(&filter))
    });
    subscription.link.get(&format!("/history?capture=none&{query}{}", subscription.prefix_parameter()))
}

fn listed_sessions(page: Value<'_>) -> impl Iterator<Item = Value<'_>> {
    page.member("sessions").into_iter().flat_map(|list| list.elements())
}

/// Returns a session whose first events the relay lacks.
fn find_session_without_beginning(subscription: &TailSubscription<'_>) -> Result<Option<String>, LinkError> {
    let text = fetch_sessions(subscription)?;
    let Some(page) = value_at(text.trim_start(), 0) else { return Ok(None) };

    let mut unlisted = subscription.sessions_named_in_filter().unwrap_or_default();
    for first in listed_sessions(page).filter_map(|entry| entry.member("first")) {
        let first = EventAttributes::read(first.text);
        if first.position.is_some_and(|position| position.seq > 1) {
            return Ok(Some(first.session.into_owned()));
        }
        unlisted.retain(|name| *name != first.session);
    }
    Ok(unlisted.into_iter().rfind(|name| name.starts_with(subscription.prefix)))
}

/// Returns whether the relay reports a loss after `cursor`, in a session that the filter allows.
fn has_lost_events_after(subscription: &TailSubscription<'_>, cursor: &str) -> Result<bool, LinkError> {
    let (mut replay, _) = subscription.open_at_cursor(cursor, false)?;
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
