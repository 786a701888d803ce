//! Reads the pages of `/history` that match the filter of `tail`.

use std::time::Duration;

use crate::client::error::LinkError;
use crate::client::event_attributes::{EventAttributes, EventPosition};
use crate::client::http_client::percent_encode;
use crate::client::subscription::TailSubscription;
use crate::wire::json::{Value, value_at};
use crate::wire::rfc3339;

/// Maximum items per page of `/history`.
const PAGE_ITEMS_MAX: usize = 1000;
/// Events per page in a search for a session's last position.
const POSITION_PAGE_EVENTS: usize = 20;
/// How long the relay may search for a page's items before it sends the first byte.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(75);

/// What the pages of `/history` report besides their items.
#[derive(Default)]
pub(super) struct HistoryPageInfo {
    /// The first page's cursor, for the events that follow.
    pub(super) cursor: Option<String>,
    /// Whether a page left out a damaged event.
    pub(super) is_damaged: bool,
}

/// A session, with the time and the position of its last matching event.
pub(super) struct LastMatch {
    pub(super) session: String,
    pub(super) time_ms: Option<i64>,
    pub(super) position: Option<EventPosition>,
}

pub(super) struct HistoryClient<'a> {
    subscription: &'a TailSubscription<'a>,
    notes: HistoryPageInfo,
    is_incomplete: bool,
}

impl<'a> HistoryClient<'a> {
    pub(super) fn new(subscription: &'a TailSubscription<'a>) -> Self {
        Self { subscription, notes: HistoryPageInfo::default(), is_incomplete: false }
    }

    pub(super) fn into_page_info(self) -> HistoryPageInfo {
        self.notes
    }

    /// Returns whether the last list said that the relay cannot list all matching sessions.
    pub(super) fn is_incomplete(&self) -> bool {
        self.is_incomplete
    }

    /// Lists at least `count` sessions if there are that many, the most recently active first. Older relays ignore
    /// `since`.
    pub(super) fn fetch_sessions(&mut self, count: usize, since_ms: Option<i64>) -> Result<Vec<LastMatch>, LinkError> {
        self.is_incomplete = false;
        let since = since_ms.and_then(rfc3339::format_unix_ms);
        let since = since.map(|time| format!("&since={}", percent_encode(&time))).unwrap_or_default();
        self.read_pages(&since, count, count, |page| {
            let entries = page.member("sessions").into_iter().flat_map(|list| list.elements());
            let ends = entries.filter_map(|entry| {
                let latest = EventAttributes::read(entry.member("latest")?.text);
                let session = entry.member("session")?.string()?.into_owned();
                Some(LastMatch { session, time_ms: latest.time_ms(), position: latest.position })
            });
            ends.collect()
        })
    }

    /// Returns at least the last `count` events of a session if it has that many, the newest first.
    pub(super) fn fetch_events(&mut self, session: &str, count: usize) -> Result<Vec<String>, LinkError> {
        self.read_pages(&format!("&session={}", percent_encode(session)), count, count, |page| {
            let events: Vec<_> = page.member("events").into_iter().flat_map(|list| list.elements()).collect();
            events.iter().rev().map(|event| event.text.to_owned()).collect()
        })
    }

    /// Returns the last position of each session, the most recently active last.
    pub(super) fn fetch_last_session_positions(&mut self) -> Result<Vec<(String, EventPosition)>, LinkError> {
        let mut positions = Vec::new();
        for LastMatch { session, mut position, .. } in self.fetch_sessions(usize::MAX, None)?.into_iter().rev() {
            if position.is_none() {
                position = self.last_position(&session)?;
            }
            positions.extend(position.map(|position| (session, position)));
        }
        Ok(positions)
    }

    /// Reads a session backwards until an event has a position.
    fn last_position(&mut self, session: &str) -> Result<Option<EventPosition>, LinkError> {
        let parameters = format!("&session={}", percent_encode(session));
        let mut positions = self.read_pages(&parameters, POSITION_PAGE_EVENTS, 1, |page| {
            let events = page.member("events").into_iter().flat_map(|list| list.elements());
            events.filter_map(|event| EventAttributes::read(event.text).position).collect()
        })?;
        Ok(positions.pop())
    }

    /// Requests pages until `items_of` has found `count` items in them. `parameters` is appended to the query.
    fn read_pages<T>(
        &mut self,
        parameters: &str,
        page_size: usize,
        count: usize,
        items_of: impl Fn(Value<'_>) -> Vec<T>,
    ) -> Result<Vec<T>, LinkError> {
        let first = format!(
            "/history?{}&limit={}{parameters}",
            self.subscription.query_string(),
            page_size.min(PAGE_ITEMS_MAX)
        );
        let mut target = first.clone();
        let mut items = Vec::new();

        loop {
            // Without an index for the filter, the relay may have to search all of its events.
            let text = self.subscription.link.get_with_timeout(&target, SEARCH_TIMEOUT)?;
            let page =
                value_at(&text, 0).ok_or_else(|| LinkError::Failed("the relay's history is not JSON".to_owned()))?;

            let word = |name| Some(page.member(name)?.string()?.into_owned());
            self.notes.cursor = self.notes.cursor.take().or_else(|| word("cursor"));
            let is_set = |name| page.member(name).is_some_and(|value| value.text == "true");
            self.notes.is_damaged |= is_set("damaged");
            self.is_incomplete |= is_set("incomplete");

            items.extend(items_of(page));
            match word("next") {
                Some(next) if items.len() < count => target = format!("{first}&before={}", percent_encode(&next)),
                _ => return Ok(items),
            }
        }
    }
}
