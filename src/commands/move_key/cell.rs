//! Reads what one cell has of a key. Events are streamed, so memory grows only with the sessions and open questions.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use serde::Deserialize;
use siphasher::sip::SipHasher13;

use super::MoveResult;
use crate::cli::MoveCommand;
use crate::client::concurrent_reads::{get_each, retry_while_throttled};
use crate::client::connection::DEFAULT_TIMEOUT;
use crate::client::event_attributes::{EventAttributes, EventPosition};
use crate::client::feed::message::ServerMessage;
use crate::client::http_client::percent_encode;
use crate::client::print_notice;
use crate::client::question_pages::{NO_ROUTE, QuestionPage};
use crate::client::relay_access::RelayAccess;
use crate::client::relay_link::{FEED_READ_TIMEOUT, RelayLink};
use crate::client::subscription::{EventSelection, TailSubscription};
use crate::commands::erase::{OLD_COPY, list_names};
use crate::ops::config::Config;
use crate::ops::relay_url::RelayUrl;
use crate::relay::event::EVICTION_MARK;
use crate::wire::json::{Kind, Value, value_at};

/// The filter that every event matches.
pub(super) const ALL: &str = "{}";

/// The hash of one event of each session.
pub(super) type SessionHashes = HashMap<String, u64>;

/// The response to `GET /cells`.
#[derive(Deserialize)]
pub(super) struct KeyAssignment {
    pub(super) cell: String,
    pub(super) owner: String,
    pub(super) moving_to: Option<String>,
    pub(super) settled: bool,
}

/// An event as a replay delivers it.
pub(super) struct ReplayedEvent<'a> {
    pub(super) text: &'a str,
    pub(super) attributes: EventAttributes<'a>,
    pub(super) hash: u64,
}

/// Returns an event's position if the session has all later events. An earlier move may have restored an event of a
/// question without those that followed it.
pub(super) fn position_after_losses(event: &EventAttributes<'_>) -> Option<EventPosition> {
    event.position.filter(|_| !event.kind.starts_with("attention."))
}

/// Stands for a session's events in a comparison.
#[derive(Clone, Copy, Default)]
pub(super) struct SessionSummary {
    pub(super) events: u64,
    /// Covers the events' bytes and their order.
    pub(super) digest: u64,
    pub(super) first_hash: u64,
    pub(super) last_hash: u64,
    /// The first result of [`position_after_losses`].
    pub(super) first_position: Option<EventPosition>,
    pub(super) last_position: Option<EventPosition>,
    pub(super) begins_without_seq: bool,
}

/// The position up to which a session has lost events.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct LossEnd {
    pub(super) position: EventPosition,
    /// Whether a resume from that position misses events too, which have no `seq`.
    pub(super) is_unsequenced: bool,
}

/// What a cell knows of a session that has lost events.
pub(super) struct SessionLoss {
    /// The highest position that the session has had.
    last: Option<EventPosition>,
    /// The position below which a resume misses an event. Events before that can still be stored.
    lost: Option<EventPosition>,
}

impl SessionLoss {
    /// Returns where the losses end, given the events that the session still has.
    pub(super) fn end(&self, kept: &SessionSummary) -> LossEnd {
        let before_kept = kept.first_position.map(|EventPosition { epoch, seq }| match seq {
            0 if epoch > 0 => EventPosition { epoch: epoch - 1, seq: i64::MAX.cast_unsigned() },
            _ => EventPosition { epoch, seq: seq.saturating_sub(1) },
        });
        // The destination sorts such an event before all positions, so a resume there does not get it.
        let after_misplaced = kept.first_position.filter(|_| kept.begins_without_seq);
        let ends_misplaced = kept.first_position.is_none() && kept.begins_without_seq && self.last.is_some();

        let position = before_kept.or(self.last).max(self.lost.min(self.last)).max(after_misplaced);
        let position = position.unwrap_or(EventPosition { epoch: 0, seq: 0 });
        LossEnd { position, is_unsequenced: ends_misplaced || self.lost > self.last }
    }
}

/// Which sessions of a copy a cell has the last event of. It has evicted that of any session in neither list.
#[derive(Default)]
pub(super) struct CopyEnds {
    pub(super) kept: SessionHashes,
    pub(super) missing: Vec<String>,
}

/// A key in one cell.
pub(super) struct CellKey<'a> {
    pub(super) link: RelayLink,
    pub(super) prefix: String,
    url: &'a RelayUrl,
    command: &'a MoveCommand,
    /// Is appended to the queries that read sessions.
    parameter: &'static str,
}

impl<'a> CellKey<'a> {
    pub(super) fn new(url: &'a RelayUrl, command: &'a MoveCommand, config: &Config, is_old_copy: bool) -> Self {
        let link = RelayLink::new(RelayAccess::find(url, config));
        let parameter = if is_old_copy { OLD_COPY } else { "" };
        Self { link, prefix: format!("{}/", command.key), url, command, parameter }
    }

    /// Returns an error's message with the cell's URL.
    pub(super) fn describe(&self, error: impl std::fmt::Display) -> String {
        format!("{}: {error}", self.url)
    }

    /// Fails, or only warns with `--accept-loss`.
    pub(super) fn report_loss(&self, loss: &str) -> MoveResult<()> {
        if !self.command.accept_loss {
            return Err(self.describe(format!("{loss}; to continue nevertheless, pass --accept-loss")).into());
        }
        print_notice(&format!("warning: {}", self.describe(loss)));
        Ok(())
    }

    pub(super) fn fetch_assignment(&self) -> MoveResult<KeyAssignment> {
        let response = self.link.get(&format!("/cells?key={}", percent_encode(&self.command.key)));
        let response = response.map_err(|error| self.describe(format!("cannot read its cell map: {error}")))?;
        Ok(simd_json::from_slice(&mut response.into_bytes()).map_err(|error| self.describe(error))?)
    }

    /// Lists the key's sessions, including those without events. The relay refuses that unless the token may read
    /// everything of the key.
    pub(super) fn list_names(&self, on_page: impl FnMut(Value<'_>)) -> MoveResult<BTreeSet<String>> {
        let list = list_names(&self.link, &self.prefix, &format!("&copy=1{}", self.parameter), on_page);
        let list = list.map_err(|error| self.describe(error))?;
        list.omission.map_or(Ok(()), |why| self.report_loss(&format!("its list of sessions is incomplete: {why}")))?;
        Ok(list.names)
    }

    /// Returns the number of sessions, and those that have lost events.
    pub(super) fn list_evicted_sessions(&self) -> MoveResult<(usize, BTreeMap<String, SessionLoss>)> {
        let mut evicted = BTreeMap::new();
        let mut add = |session: Value<'_>| {
            let name = session.member("session")?.string()?.into_owned();
            if session.member("evicted")?.kind == Kind::True {
                let [last, lost] = ["last", "lost"].map(|name| session.member(name).and_then(EventPosition::read));
                evicted.insert(name.clone(), SessionLoss { last, lost });
            }
            Some(name)
        };

        let mut described = BTreeSet::new();
        let names = self.list_names(|page| {
            described.extend(page.member("sessions").into_iter().flat_map(|list| list.elements()).filter_map(&mut add));
        })?;

        // No stored event matches the filter, so the first page is also the oldest, which has `evicted`.
        let filter = percent_encode(&format!(r#"{{"type":"{EVICTION_MARK}"}}"#));
        let target_of = |name: &String| format!("/history?copy=1&filter={filter}&session={}", percent_encode(name));
        for page in get_each(&self.link, names.difference(&described).map(target_of).collect(), FEED_READ_TIMEOUT) {
            value_at(&page.map_err(|error| self.describe(error))?, 0).and_then(&mut add);
        }
        Ok((names.len(), evicted))
    }

    /// Returns the requests and updates of the open questions, the oldest question first.
    pub(super) fn read_open_questions(&self, must_be_complete: bool) -> MoveResult<Vec<String>> {
        let everything = EventSelection::default();
        let subscription = TailSubscription::new(&self.link, &everything)?.with_prefix(&self.prefix);
        let (mut questions, mut before) = (Vec::new(), None);

        loop {
            let page = QuestionPage::fetch(&subscription, before.as_deref()).map_err(|error| self.describe(error))?;
            let page = page.ok_or(NO_ROUTE)?;
            if let Some(why) = page.incompleteness.filter(|_| must_be_complete) {
                self.report_loss(&format!("its list of open questions is incomplete: {why}"))?;
            }
            questions.extend(page.questions);
            before = page.next;
            if before.is_none() {
                return Ok(questions.iter().rev().flat_map(|question| question.events().map(String::from)).collect());
            }
        }
    }

    /// Passes the stored events that match `filter` to `visit`. The least recently written session comes first.
    pub(super) fn replay(
        &self,
        filter: &str,
        mut visit: impl FnMut(ReplayedEvent<'_>) -> MoveResult<()>,
    ) -> MoveResult<()> {
        let (filter, prefix) = (percent_encode(filter), percent_encode(&self.prefix));
        let target = format!("/stream?live=0&filter={filter}&prefix={prefix}{}", self.parameter);
        let stream = retry_while_throttled(DEFAULT_TIMEOUT, || self.link.open_stream(&target, FEED_READ_TIMEOUT));
        let mut stream = stream.map_err(|error| self.describe(error))?;

        while stream.fill_buffer().map_err(|error| self.describe(error))? {
            while let Some(message) = stream.next_message() {
                match ServerMessage::from_sse(message) {
                    ServerMessage::Event(text) => {
                        let hash = SipHasher13::new().hash(text.as_bytes());
                        visit(ReplayedEvent { text: &text, attributes: EventAttributes::read(&text), hash })?;
                    }
                    ServerMessage::Gap { session, .. } => self.report_loss(&format!("{session} has damaged events"))?,
                    _ if message.starts_with(b": replay-complete") => return Ok(()),
                    _ => {}
                }
            }
        }
        Err(self.describe("the relay ended a replay early; try again").into())
    }

    /// Summarizes the events that match `filter` and that `is_counted` accepts. If a session has the event that
    /// `starts` names for it, its summary begins there.
    pub(super) fn summarize(
        &self,
        filter: &str,
        starts: &SessionHashes,
        is_counted: impl Fn(&EventAttributes<'_>) -> bool,
    ) -> MoveResult<BTreeMap<String, SessionSummary>> {
        let mut sessions = BTreeMap::<String, SessionSummary>::new();
        self.replay(filter, |ReplayedEvent { attributes, hash, .. }| {
            if is_counted(&attributes) {
                let summary = sessions.entry(attributes.session.to_string()).or_default();
                if summary.events == 0 || starts.get(&*attributes.session) == Some(&hash) {
                    let begins_without_seq = attributes.position.is_none();
                    *summary = SessionSummary { first_hash: hash, begins_without_seq, ..SessionSummary::default() };
                }
                summary.events += 1;
                summary.digest = SipHasher13::new_with_keys(summary.digest, hash).hash(&[]);
                summary.last_hash = hash;
                summary.first_position = summary.first_position.or_else(|| position_after_losses(&attributes));
                summary.last_position = summary.last_position.max(attributes.position);
            }
            Ok(())
        })?;
        Ok(sessions)
    }

    /// Looks here for the last event of each session in another cell's `copy`.
    pub(super) fn find_ends_of(&self, copy: &BTreeMap<String, SessionSummary>) -> MoveResult<CopyEnds> {
        let mut ends = CopyEnds::default();
        if copy.is_empty() {
            return Ok(ends);
        }
        let hashes = copy.iter().map(|(name, copied)| (name.clone(), copied.last_hash)).collect();
        let sessions = self.summarize(ALL, &hashes, |_| true)?;
        let (_, evicted) = self.list_evicted_sessions()?;

        for (name, copied) in copy {
            let own = sessions.get(name).copied().unwrap_or_default();
            let has_only_later_events = own.first_position.is_none() || own.first_position > copied.last_position;
            let has_evicted_end =
                has_only_later_events && evicted.get(name).is_some_and(|loss| loss.last >= copied.last_position);
            if own.first_hash == copied.last_hash {
                ends.kept.insert(name.clone(), copied.last_hash);
            } else if !has_evicted_end {
                ends.missing.push(name.clone());
            }
        }
        Ok(ends)
    }
}
