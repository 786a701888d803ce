//! Reads the pages of `/history` that match the filter of `tail`.

use std::time::Duration;

use crate::client::concurrent_reads::{get_each, retry_while_throttled};
use crate::client::connection::DEFAULT_TIMEOUT;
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

/// The first page of a list, with the path and query that it was read from.
pub(super) struct FirstPage {
    target: String,
    text: String,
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

    /// Returns whether the last list reported that the relay cannot list all matching sessions.
    pub(super) fn is_incomplete(&self) -> bool {
        self.is_incomplete
    }

    /// Lists at least `count` sessions if there are that many, the most recently active first.
    pub(super) fn fetch_sessions(&mut self, count: usize, since_ms: Option<i64>) -> Result<Vec<LastMatch>, LinkError> {
        self.is_incomplete = false;
        let since = since_ms.and_then(rfc3339::format_unix_ms);
        let since = since.map(|time| format!("&since={}", percent_encode(&time))).unwrap_or_default();
        let target = self.page_target(&since, count);
        let text = self.fetch_page(&target)?;

        self.read_pages(FirstPage { target, text }, count, |page| {
            let entries = page.member("sessions").into_iter().flat_map(|list| list.elements());
            let ends = entries.filter_map(|entry| {
                let latest = EventAttributes::read(entry.member("latest")?.text);
                let session = entry.member("session")?.string()?.into_owned();
                Some(LastMatch { session, time_ms: latest.time_ms(), position: latest.position })
            });
            ends.collect()
        })
    }

    /// Returns the newest page of each session, in order.
    pub(super) fn fetch_first_pages(
        &self,
        sessions: &[String],
        page_size: usize,
    ) -> impl Iterator<Item = Result<FirstPage, LinkError>> + use<'a> {
        let target_of =
            |session: &String| self.page_target(&format!("&session={}", percent_encode(session)), page_size);
        let targets: Vec<String> = sessions.iter().map(target_of).collect();

        // The page that supplies the cursor must precede the others, or an event between them would be missed.
        let (alone, together) = targets.split_at(usize::from(self.notes.cursor.is_none()).min(targets.len()));
        let link = self.subscription.link;
        let texts =
            get_each(link, alone.to_vec(), SEARCH_TIMEOUT).chain(get_each(link, together.to_vec(), SEARCH_TIMEOUT));

        targets.into_iter().zip(texts).map(|(target, text)| text.map(|text| FirstPage { target, text }))
    }

    /// Returns at least the last `count` events of a session if it has that many, the newest first.
    pub(super) fn read_events(&mut self, first: FirstPage, count: usize) -> Result<Vec<String>, LinkError> {
        self.read_pages(first, count, |page| {
            let events: Vec<_> = page.member("events").into_iter().flat_map(|list| list.elements()).collect();
            events.iter().rev().map(|event| event.text.to_owned()).collect()
        })
    }

    /// Returns the last position of each session, the most recently active last.
    pub(super) fn fetch_last_session_positions(&mut self) -> Result<Vec<(String, EventPosition)>, LinkError> {
        let sessions = self.fetch_sessions(usize::MAX, None)?;
        let unknown = sessions.iter().rev().filter(|last| last.position.is_none());
        let unknown: Vec<String> = unknown.map(|last| last.session.clone()).collect();
        let mut pages = self.fetch_first_pages(&unknown, POSITION_PAGE_EVENTS);

        let mut positions = Vec::new();
        for LastMatch { session, mut position, .. } in sessions.into_iter().rev() {
            if position.is_none()
                && let Some(page) = pages.next()
            {
                position = self.last_position(page?)?;
            }
            positions.extend(position.map(|position| (session, position)));
        }
        Ok(positions)
    }

    /// Reads a session backwards until an event has a position.
    fn last_position(&mut self, first: FirstPage) -> Result<Option<EventPosition>, LinkError> {
        let mut positions = self.read_pages(first, 1, |page| {
            let events = page.member("events").into_iter().flat_map(|list| list.elements());
            events.filter_map(|event| EventAttributes::read(event.text).position).collect()
        })?;
        Ok(positions.pop())
    }

    /// Returns the path and query of a list's first page. `parameters` is appended to the query.
    fn page_target(&self, parameters: &str, page_size: usize) -> String {
        format!("/history?{}&limit={}{parameters}", self.subscription.query_string(), page_size.min(PAGE_ITEMS_MAX))
    }

    fn fetch_page(&self, target: &str) -> Result<String, LinkError> {
        // Without an index for the filter, the relay may have to search all of its events.
        retry_while_throttled(DEFAULT_TIMEOUT, || self.subscription.link.get_with_timeout(target, SEARCH_TIMEOUT))
    }

    /// Reads `first` and the following pages until `items_of` has found `count` items in them.
    fn read_pages<T>(
        &mut self,
        first: FirstPage,
        count: usize,
        items_of: impl Fn(Value<'_>) -> Vec<T>,
    ) -> Result<Vec<T>, LinkError> {
        let FirstPage { target, mut text } = first;
        let mut items = Vec::new();

        loop {
            let page =
                value_at(&text, 0).ok_or_else(|| LinkError::Failed("the relay's history is not JSON".to_owned()))?;

            let word = |name| Some(page.member(name)?.string()?.into_owned());
            self.notes.cursor = self.notes.cursor.take().or_else(|| word("cursor"));
            let is_set = |name| page.member(name).is_some_and(|value| value.text == "true");
            self.notes.is_damaged |= is_set("damaged");
            self.is_incomplete |= is_set("incomplete");

            items.extend(items_of(page));
            match word("next") {
                Some(next) if items.len() < count => {
                    text = self.fetch_page(&format!("{target}&before={}", percent_encode(&next)))?
                }
                _ => return Ok(items),
            }
        }
    }
}
