//! Finds the latest events for `tail --last`.
//!
//! Relays order events only within a session, so events of different sessions are compared by their `time`.
//!
//! If the relay has no cursors or its list of sessions is incomplete, this may download all matching events.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::history::{HistoryClient, HistoryPageInfo, LastMatch};
use super::sessions_from_replay::list_sessions_from_replay;
use crate::client::error::LinkError;
use crate::client::event_attributes::EventAttributes;
use crate::client::subscription::TailSubscription;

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
    pub(super) fn add_candidate(&mut self, text: &str, attrs: &EventAttributes<'_>) {
        let time = self.times.entry(attrs.session.to_string()).or_insert(i64::MIN);
        *time = attrs.time_ms().unwrap_or(i64::MIN).max(*time);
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
    pub(super) fn read_history(&mut self, subscription: &TailSubscription<'_>) -> Result<HistoryPageInfo, LinkError> {
        let mut history = HistoryClient::new(subscription);
        let sessions = match subscription.sessions_named_in_filter() {
            Some(named) => {
                let wanted = named.into_iter().filter(|name| name.starts_with(subscription.prefix));
                wanted.collect::<BTreeSet<_>>().into_iter().collect()
            }
            None => self.fetch_latest_session_names(&mut history)?,
        };
        self.add_candidates_from_sessions(&mut history, sessions)?;
        // With `since`, the relay may be able to rule out the sessions that it cannot list.
        if history.is_incomplete()
            && let Some(since_ms) = self.cutoff_time_ms()
        {
            history.fetch_sessions(usize::MAX, Some(since_ms))?;
        }
        if history.is_incomplete() {
            let all = sort_latest_first(list_sessions_from_replay(subscription)?);
            self.events.clear();
            self.times.clear();
            self.add_candidates_from_sessions(&mut history, self.top_session_names(all))?;
        }
        Ok(history.into_page_info())
    }

    /// Returns the earliest time of an event that could still displace one, once there are `count` events.
    fn cutoff_time_ms(&self) -> Option<i64> {
        if self.events.len() != self.count {
            return None;
        }
        let (oldest_ms, _) = self.events.keys().next()?;
        Some(oldest_ms + 1)
    }

    /// Returns the names of the first `count` sessions, the latest last.
    fn top_session_names(&self, latest_first: Vec<LastMatch>) -> Vec<String> {
        latest_first.into_iter().take(self.count).rev().map(|end| end.session).collect()
    }

    fn add_candidates_from_sessions(
        &mut self,
        history: &mut HistoryClient<'_>,
        sessions: Vec<String>,
    ) -> Result<(), LinkError> {
        for page in history.fetch_first_pages(&sessions, self.count) {
            let newest_first = history.read_events(page?, self.count)?;
            newest_first.iter().rev().for_each(|text| self.add_candidate(text, &EventAttributes::read(text)));
        }
        Ok(())
    }

    /// Returns the `count` sessions whose last matching events are the latest, the latest last.
    fn fetch_latest_session_names(&self, history: &mut HistoryClient<'_>) -> Result<Vec<String>, LinkError> {
        let mut wanted = self.count.saturating_mul(2);
        let mut best = sort_latest_first(history.fetch_sessions(wanted, None)?);
        let mut may_have_more = self.count > 0 && best.len() >= wanted;
        // The list is ordered by activity, not by `time`. Each round asks only for the sessions that would displace one
        // of the best so far, because a relay may have to load every session that it lists.
        while may_have_more {
            best.truncate(self.count);
            // The growth ends the search even if new events keep coming, or if the relay ignores `since`.
            wanted = wanted.saturating_add(wanted / 2);
            let since_ms = best.last().and_then(|last| last.time_ms).map(|time| time + 1);
            let candidates = history.fetch_sessions(wanted, since_ms)?;
            may_have_more = candidates.len() >= wanted;
            best = merge_latest_candidates(history, best, candidates)?;
        }
        Ok(self.top_session_names(best))
    }
}

/// Adds the candidates that may displace one of `best`. Both `best` and the result have the latest first.
fn merge_latest_candidates(
    history: &mut HistoryClient<'_>,
    mut best: Vec<LastMatch>,
    candidates: Vec<LastMatch>,
) -> Result<Vec<LastMatch>, LinkError> {
    let cutoff = best.last().and_then(|last| last.time_ms);
    let known: HashMap<_, _> = best.iter().map(|end| (end.session.clone(), end.time_ms)).collect();
    let mut later = Vec::new();
    let mut confirmed = 0;

    let mut candidates = sort_latest_first(candidates);
    candidates.retain(|candidate| candidate.time_ms > cutoff);

    let is_changed = |candidate: &LastMatch| known.get(&candidate.session) != Some(&candidate.time_ms);
    let changed: Vec<String> = candidates.iter().filter(|one| is_changed(one)).map(|one| one.session.clone()).collect();
    let mut pages = history.fetch_first_pages(&changed, 1);

    for mut candidate in candidates {
        let listed = candidate.time_ms;
        if confirmed == best.len() {
            break;
        }

        if is_changed(&candidate)
            && let Some(page) = pages.next()
        {
            // If a session's clock was set back, `since` has hidden its last event.
            let last = history.read_events(page?, 1)?;
            candidate.time_ms = last.first().and_then(|text| EventAttributes::read(text).time_ms());
        }

        confirmed += usize::from(candidate.time_ms >= listed);
        later.push(candidate);
    }

    let replaced: BTreeSet<&str> = later.iter().map(|end| end.session.as_str()).collect();
    best.retain(|end| !replaced.contains(end.session.as_str()));
    best.append(&mut later);
    Ok(sort_latest_first(best))
}

fn sort_latest_first(mut ends: Vec<LastMatch>) -> Vec<LastMatch> {
    ends.sort_by_key(|end| Reverse(end.time_ms));
    ends
}
