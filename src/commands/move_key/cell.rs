//! Reads what one cell has of a key. Events are streamed.
//!
//! A cluster whose index has dropped some of the key's sessions must search its stream for them. Only the first list
//! does that: later lists search just the newer records, and replays then name the sessions.

use std::collections::{BTreeSet, HashMap};

use simd_json::json;
use simd_json::prelude::Writable;

use super::MoveResult;
use super::summary::{EventHashes, Losses, ReplayedEvent, SessionLoss};
use crate::cli::MoveCommand;
use crate::client::concurrent_reads::{get_each, retry_while_throttled};
use crate::client::connection::DEFAULT_TIMEOUT;
use crate::client::event_attributes::{EventPosition, SUBSTITUTE};
use crate::client::feed::message::ServerMessage;
use crate::client::http_client::percent_encode;
use crate::client::print_notice;
use crate::client::question_pages::{NO_ROUTE, QuestionPage};
use crate::client::relay_access::RelayAccess;
use crate::client::relay_link::{FEED_READ_TIMEOUT, RelayLink};
use crate::client::subscription::{EventSelection, FROM_BYTES_MAX, TailSubscription};
use crate::commands::erase::{OLD_COPY, list_names};
use crate::ops::cell_report::KeyReport;
use crate::ops::config::Config;
use crate::ops::relay_url::RelayUrl;
use crate::relay::event::EVICTION_MARK;
use crate::wire::json::{Kind, Value, value_at};

/// The filter that every event matches.
const ALL: &str = "{}";
/// A cluster searches its stream for a filter that names more sessions.
const FILTER_SESSIONS_MAX: usize = 32;
/// The sessions of one filter can arrive in any order. This many of the newest therefore each get their own filter. An
/// earlier filter has one more session for every this many that follow it.
const SESSIONS_IN_OWN_FILTER: usize = 64;
/// A cluster takes about as long to load a session by name as to search this many records.
const RECORDS_PER_LOAD: u64 = 100;
/// This many sessions are read by name however short the stream is.
const NAMED_SESSIONS_MIN: u64 = 1000;

/// A key in one cell.
pub(super) struct CellKey<'a> {
    link: RelayLink,
    prefix: String,
    url: &'a RelayUrl,
    command: &'a MoveCommand,
    /// Whether the cell refuses the key, so that a read must ask for its old copy.
    is_old_copy: bool,
    /// The records that a search of the cell's stream reads.
    search_records: u64,
    /// The sessions of all lists so far, each with the sequence number of its last record if the cell is a cluster.
    sessions: HashMap<String, u64>,
    /// The record up to which those lists have searched the stream.
    searched_to: Option<u64>,
    /// Whether a replay names the `sessions` instead of the prefix.
    replays_by_name: bool,
}

impl<'a> CellKey<'a> {
    pub(super) fn new(url: &'a RelayUrl, command: &'a MoveCommand, config: &Config) -> Self {
        let (link, prefix) = (RelayLink::new(RelayAccess::find(url, config)), format!("{}/", command.key));
        let (is_old_copy, search_records, sessions, searched_to, replays_by_name) = Default::default();
        Self { link, prefix, url, command, is_old_copy, search_records, sessions, searched_to, replays_by_name }
    }

    pub(super) const fn link(&self) -> &RelayLink {
        &self.link
    }

    pub(super) fn prefix(&self) -> &str {
        &self.prefix
    }

    /// Returns an error's message with the cell's URL.
    pub(super) fn describe(&self, error: impl std::fmt::Display) -> String {
        format!("{}: {error}", self.url)
    }

    /// Fails, or only warns with `--accept-loss`. `loss` must concern nothing but this key's events or questions.
    pub(super) fn report_loss(&self, loss: &str, remedy: &str) -> MoveResult<()> {
        if !self.command.accept_loss {
            return Err(self.describe(format!("{loss}; {remedy}, or pass --accept-loss")).into());
        }
        print_notice(&format!("warning: {}", self.describe(loss)));
        Ok(())
    }

    /// Asks the cell where its map places the key. Later reads follow that placement.
    pub(super) fn fetch_report(&mut self) -> MoveResult<KeyReport> {
        let response = self.link.get(&format!("/cells?key={}", percent_encode(&self.command.key)));
        let response = response.map_err(|error| self.describe(format!("cannot read its cell map: {error}")))?;
        let report: KeyReport =
            simd_json::from_slice(&mut response.into_bytes()).map_err(|error| self.describe(error))?;

        self.is_old_copy = report.owner != report.cell && report.moving_to.as_ref() != Some(&report.cell);
        self.search_records = report.store.as_ref().and_then(|store| store.capacity).map_or(0, |it| it.search_records);
        Ok(report)
    }

    /// Returns the names that the lists have found.
    pub(super) fn sessions(&self) -> impl ExactSizeIterator<Item = &String> {
        self.sessions.keys()
    }

    pub(super) fn has_session(&self, name: &str) -> bool {
        self.sessions.contains_key(name)
    }

    fn old_copy_parameter(&self) -> &'static str {
        if self.is_old_copy { OLD_COPY } else { "" }
    }

    /// Lists the key's sessions, including those without events. The relay refuses that unless the token may read
    /// everything of the key. Call this before a replay of events that were stored since the last list.
    pub(super) fn list_sessions(&mut self, mut on_page: impl FnMut(Value<'_>)) -> MoveResult<()> {
        let searched = self.searched_to.map(|record| format!("&searched_to={record}")).unwrap_or_default();
        let parameters = format!("&copy=1{}{searched}", self.old_copy_parameter());
        let number = |value: Value<'_>| value.text.parse::<u64>().ok();

        let list = list_names(&self.link, &self.prefix, &parameters, |page| {
            self.searched_to = self.searched_to.max(page.member("searched_to").and_then(number));
            let elements = |name| page.member(name).into_iter().flat_map(|list| list.elements());
            for (name, record) in elements("names").zip(elements("last_records")) {
                if let Some((name, record)) = name.string().zip(number(record)) {
                    let last = self.sessions.entry(name.into_owned()).or_default();
                    *last = record.max(*last);
                }
            }
            on_page(page);
        });
        let list = list.map_err(|error| self.describe(format!("cannot list the key's sessions: {error}")))?;
        list.names.into_iter().for_each(|name| _ = self.sessions.entry(name).or_default());

        let named_max = NAMED_SESSIONS_MIN.max(self.search_records / RECORDS_PER_LOAD);
        let avoids_search = self.searched_to.is_some() && self.sessions.len() as u64 <= named_max;
        let can_name_all = list.omission.is_none() && self.sessions().all(|name| !name.contains(SUBSTITUTE));
        self.replays_by_name = can_name_all && (avoids_search || self.sessions.is_empty());

        list.omission.map_or(Ok(()), |why| {
            self.report_loss(&format!("its list of sessions is incomplete: {why}"), "remove that cause")
        })
    }

    /// Lists the key's sessions, and returns those that have lost events.
    pub(super) fn list_evicted_sessions(&mut self) -> MoveResult<Losses> {
        let mut evicted = Losses::new();
        let mut add = |session: Value<'_>| {
            let name = session.member("session")?.string()?.into_owned();
            if session.member("evicted")?.kind == Kind::True {
                let [last, lost] = ["last", "lost"].map(|name| session.member(name).and_then(EventPosition::read));
                evicted.insert(name.clone(), SessionLoss { last, lost });
            }
            Some(name)
        };

        let mut described = BTreeSet::new();
        self.list_sessions(|page| {
            described.extend(page.member("sessions").into_iter().flat_map(|list| list.elements()).filter_map(&mut add));
        })?;

        // No stored event matches the filter, so the first page is also the oldest, which has `evicted`.
        let filter = percent_encode(&format!(r#"{{"type":"{EVICTION_MARK}"}}"#));
        let target_of = |name: &String| format!("/history?copy=1&filter={filter}&session={}", percent_encode(name));
        let targets = self.sessions().filter(|name| !described.contains(*name)).map(target_of).collect();
        for page in get_each(&self.link, targets, FEED_READ_TIMEOUT) {
            value_at(&page.map_err(|error| self.describe(error))?, 0).and_then(&mut add);
        }
        Ok(evicted)
    }

    /// Returns the requests and updates of the open questions, the oldest question first.
    pub(super) fn read_open_questions(&self, must_be_complete: bool) -> MoveResult<Vec<String>> {
        let everything = EventSelection::default();
        let subscription = TailSubscription::new(&self.link, &everything)?.with_prefix(&self.prefix);
        let (mut questions, mut before) = (Vec::new(), None);

        loop {
            let fetch =
                || QuestionPage::fetch_with_parameters(&subscription, before.as_deref(), self.old_copy_parameter());
            let page = retry_while_throttled(DEFAULT_TIMEOUT, fetch).map_err(|error| self.describe(error))?;
            let page = page.ok_or(NO_ROUTE)?;
            if let Some(why) = page.incompleteness.filter(|_| must_be_complete) {
                let loss = format!("its list of open questions is incomplete: {why}");
                self.report_loss(&loss, "wait until that ends, which takes at most a week")?;
            }
            questions.extend(page.questions);
            before = page.next;
            if before.is_none() {
                return Ok(questions.iter().rev().flat_map(|question| question.events().map(String::from)).collect());
            }
        }
    }

    /// Passes the key's events to `visit`. The least recently written session comes first.
    pub(super) fn replay(&self, mut visit: impl FnMut(ReplayedEvent<'_>) -> MoveResult<()>) -> MoveResult<()> {
        let on_gap = |session: &str| self.report_damage(session);
        self.replay_filters().iter().try_for_each(|filter| self.stream_events(filter, &mut visit, on_gap))
    }

    /// Folds the key's events into a value. Unlike [`Self::replay`], this can begin again, so it must come first.
    ///
    /// A read by name reports a gap if a session is too large for the cluster to sort. A read by prefix gets all of it.
    pub(super) fn fold<T: Default>(&mut self, add: impl Fn(&mut T, ReplayedEvent<'_>)) -> MoveResult<T> {
        let (mut value, mut must_repeat) = (T::default(), false);
        for filter in self.replay_filters() {
            let visit = |event: ReplayedEvent<'_>| {
                add(&mut value, event);
                Ok(())
            };
            self.stream_events(&filter, visit, |session| {
                must_repeat = self.replays_by_name;
                if must_repeat { Ok(()) } else { self.report_damage(session) }
            })?;
            if must_repeat {
                self.replays_by_name = false;
                return self.fold(add);
            }
        }
        Ok(value)
    }

    /// Passes one session's events to `visit`, sorted by position.
    pub(super) fn replay_session(&self, name: &str, mut visit: impl FnMut(ReplayedEvent<'_>)) -> MoveResult<()> {
        let visit = |event: ReplayedEvent<'_>| {
            visit(event);
            Ok(())
        };
        self.stream_events(&json!({"session": name}).encode(), visit, |session| self.report_damage(session))
    }

    /// Checks that this cell has every event of the key that `other` has, among any others and in any order. Both must
    /// have listed their sessions.
    pub(super) fn check_has_events_of(&mut self, other: &mut CellKey<'_>, remedy: &str) -> MoveResult<()> {
        let own = EventHashes::new(self.fold(|hashes: &mut Vec<u64>, event| hashes.push(event.hash))?);
        let (count, sessions) = other.fold(|(count, sessions): &mut (u64, BTreeSet<String>), event| {
            if !own.contains(event.hash) {
                *count += 1;
                sessions.insert(event.attributes.session.into_owned());
            }
        })?;

        sessions.first().map_or(Ok(()), |name| {
            let (sessions, url) = (sessions.len(), other.url);
            let loss = format!("it lacks {count} events that {url} has, in {sessions} sessions such as {name}");
            self.report_loss(&loss, remedy)
        })
    }

    fn report_damage(&self, session: &str) -> MoveResult<()> {
        self.report_loss(&format!("{session} has damaged events"), "try again in case they were just evicted")
    }

    /// Returns filters that together match the key's events, those of the least recently written sessions first.
    fn replay_filters(&self) -> Vec<String> {
        if !self.replays_by_name {
            return vec![ALL.to_owned()];
        }
        let mut sessions = Vec::from_iter(self.sessions.iter().map(|(name, record)| (record, name.as_str())));
        sessions.sort_unstable();

        let (mut filters, mut rest) = (Vec::new(), &sessions[..]);
        while !rest.is_empty() {
            let mut bytes = 0;
            let fitting = rest.iter().take((rest.len() / SESSIONS_IN_OWN_FILTER).min(FILTER_SESSIONS_MAX));
            let fitting = fitting.take_while(|(_, name)| {
                bytes += percent_encode(name).len();
                bytes < FROM_BYTES_MAX / 2
            });
            let (named, later) = rest.split_at(fitting.count().max(1));
            filters.push(json!({"session": Vec::from_iter(named.iter().map(|(_, name)| *name))}).encode());
            rest = later;
        }
        filters
    }

    fn stream_events(
        &self,
        filter: &str,
        mut visit: impl FnMut(ReplayedEvent<'_>) -> MoveResult<()>,
        mut on_gap: impl FnMut(&str) -> MoveResult<()>,
    ) -> MoveResult<()> {
        let (filter, prefix) = (percent_encode(filter), percent_encode(&self.prefix));
        let target = format!("/stream?live=0&filter={filter}&prefix={prefix}{}", self.old_copy_parameter());
        let stream = retry_while_throttled(DEFAULT_TIMEOUT, || self.link.open_stream(&target, FEED_READ_TIMEOUT));
        let mut stream = stream.map_err(|error| self.describe(error))?;

        while stream.fill_buffer().map_err(|error| self.describe(error))? {
            while let Some(message) = stream.next_message() {
                match ServerMessage::from_sse(message) {
                    ServerMessage::Event(text) => visit(ReplayedEvent::read(&text))?,
                    ServerMessage::Gap { session, .. } => on_gap(&session)?,
                    _ if message.starts_with(b": replay-complete") => return Ok(()),
                    _ => {}
                }
            }
        }
        Err(self.describe("the relay ended a replay early; try again").into())
    }
}
