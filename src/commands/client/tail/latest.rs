//! Finds the latest events for `tail --last`.
//!
//! Relays order events only within a session, so events of different sessions are compared by their `time`.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::subscription::TailSubscription;
use crate::commands::client::attributes::EventAttributes;
use crate::commands::client::error::LinkError;
use crate::commands::http::percent_encode;
use crate::wire::json::{Value, value_at};
use crate::wire::rfc3339::unix_ms;

/// Maximum items per page of `/history`.
const PAGE_ITEMS_MAX: usize = 1000;

/// What the pages of `/history` report besides their items.
#[derive(Default)]
pub(super) struct HistoryNotes {
    /// The first page's cursor, for the events that follow.
    pub(super) cursor: Option<String>,
    /// Whether a page left out a damaged event.
    pub(super) is_damaged: bool,
}

/// The latest of the events that were offered.
pub(super) struct LatestEvents {
    count: usize,
    /// The events by time, and then by the order in which they were offered.
    events: BTreeMap<(i64, u64), String>,
    offered: u64,
    /// The latest time seen in each session. An event's time is raised to it, which keeps the session's order.
    times: HashMap<String, i64>,
}

impl LatestEvents {
    pub(super) fn new(count: u64) -> Self {
        let count = usize::try_from(count).unwrap_or(usize::MAX);
        Self { count, events: BTreeMap::new(), offered: 0, times: HashMap::new() }
    }

    /// Adds a candidate. The events of each session must be offered in order.
    pub(super) fn offer(&mut self, text: &str, attrs: &EventAttributes<'_>) {
        let time = self.times.entry(attrs.session.to_string()).or_insert(i64::MIN);
        *time = time_of(attrs).max(*time);
        self.offered += 1;
        self.events.insert((*time, self.offered), text.to_owned());
        if self.events.len() > self.count {
            self.events.pop_first();
        }
    }

    /// Returns the events, oldest first.
    pub(super) fn into_events(self) -> impl Iterator<Item = String> {
        self.events.into_values()
    }

    /// Reads the candidates from `/history`.
    pub(super) fn read_history(&mut self, subscription: &TailSubscription<'_>) -> Result<HistoryNotes, LinkError> {
        let mut notes = HistoryNotes::default();
        let sessions = match subscription.sessions() {
            Some(named) => named.into_iter().collect::<BTreeSet<_>>().into_iter().collect(),
            None => self.latest_sessions(subscription, &mut notes)?,
        };
        for session in sessions {
            let mut newest_first: Vec<String> = Vec::new();
            let query = format!("session={}&limit={}", percent_encode(&session), self.count.min(PAGE_ITEMS_MAX));
            read_pages(subscription, &query, &mut notes, |page| {
                let events: Vec<Value<'_>> =
                    page.member("events").into_iter().flat_map(|list| list.elements()).collect();
                newest_first.extend(events.iter().rev().map(|event| event.text.to_owned()));
                newest_first.len() < self.count
            })?;
            newest_first.iter().rev().for_each(|text| self.offer(text, &EventAttributes::read(text)));
        }
        Ok(notes)
    }

    /// Returns the sessions that can hold one of the latest events, the most recently active last.
    fn latest_sessions(
        &self,
        subscription: &TailSubscription<'_>,
        notes: &mut HistoryNotes,
    ) -> Result<Vec<String>, LinkError> {
        // The list is ordered by all activity, but only the events that match count here, so all of it is read.
        let mut sessions = Vec::new();
        read_pages(subscription, &format!("limit={PAGE_ITEMS_MAX}"), notes, |page| {
            let entries = page.member("sessions").into_iter().flat_map(|list| list.elements());
            sessions.extend(entries.filter_map(|entry| {
                let time = time_of(&EventAttributes::read(entry.member("latest")?.text));
                Some((time, entry.member("session")?.string()?.into_owned()))
            }));
            true
        })?;
        sessions.sort_by_key(|(time, _)| Reverse(*time));
        Ok(sessions.into_iter().take(self.count).rev().map(|(_, session)| session).collect())
    }
}

fn time_of(attrs: &EventAttributes<'_>) -> i64 {
    unix_ms(&attrs.time).unwrap_or(i64::MIN)
}

/// Passes pages of `/history` to `take` until it returns false. Updates `notes` from each page.
fn read_pages(
    subscription: &TailSubscription<'_>,
    query: &str,
    notes: &mut HistoryNotes,
    mut take: impl FnMut(Value<'_>) -> bool,
) -> Result<(), LinkError> {
    let mut before = String::new();
    loop {
        let text = subscription.link.get(&format!("/history?{}&{query}{before}", subscription.query()))?;
        let page = value_at(&text, 0).ok_or_else(|| LinkError::Failed("the relay's history is not JSON".to_owned()))?;
        let word = |name| Some(page.member(name)?.string()?.into_owned());
        notes.cursor = notes.cursor.take().or_else(|| word("cursor"));
        notes.is_damaged |= page.member("damaged").is_some_and(|value| value.text == "true");
        match (take(page), word("next")) {
            (true, Some(next)) => before = format!("&before={}", percent_encode(&next)),
            _ => return Ok(()),
        }
    }
}
