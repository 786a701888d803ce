//! Finds the latest events for `tail --last`.
//!
//! Relays order events only within a session, so events of different sessions are compared by their `time`.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::history::{HistoryClient, HistoryNotes, LastMatch};
use super::subscription::TailSubscription;
use crate::commands::client::attributes::EventAttributes;
use crate::commands::client::error::LinkError;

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
    pub(super) fn read_history(&mut self, subscription: &TailSubscription<'_>) -> Result<HistoryNotes, LinkError> {
        let mut history = HistoryClient::new(subscription);
        let sessions = match subscription.sessions() {
            Some(named) => named.into_iter().collect::<BTreeSet<_>>().into_iter().collect(),
            None => self.latest_sessions(&mut history)?,
        };
        for session in sessions {
            let newest_first = history.events(&session, self.count)?;
            newest_first.iter().rev().for_each(|text| self.offer(text, &EventAttributes::read(text)));
        }
        Ok(history.into_notes())
    }

    /// Returns the `count` sessions whose last matching events are the latest, the latest last.
    fn latest_sessions(&self, history: &mut HistoryClient<'_>) -> Result<Vec<String>, LinkError> {
        let sample_size = self.count.saturating_mul(2);
        let sample = latest_first(history.sessions(sample_size, None)?);
        if sample.len() < sample_size || self.count == 0 {
            return Ok(sample.into_iter().take(self.count).rev().map(|end| end.session).collect());
        }
        // The list is ordered by activity, not by `time`, so the sample only shows how far back to search.
        let since_ms = sample[self.count - 1].time_ms;
        let candidates = history.sessions(usize::MAX, since_ms)?;
        let sampled: HashMap<_, _> = sample.iter().map(|end| (&end.session, end.time_ms)).collect();
        let mut sessions = Vec::new();
        for LastMatch { session, .. } in latest_first(candidates) {
            // If a session's clock was set back, `since` has hidden its last event.
            let last_time = match sampled.get(&session) {
                Some(time) => *time,
                None => history.events(&session, 1)?.first().and_then(|text| EventAttributes::read(text).time_ms()),
            };
            sessions.extend((last_time >= since_ms).then_some(session));
            if sessions.len() == self.count {
                break;
            }
        }
        sessions.reverse();
        Ok(sessions)
    }
}

fn latest_first(mut ends: Vec<LastMatch>) -> Vec<LastMatch> {
    ends.sort_by_key(|end| Reverse(end.time_ms));
    ends
}
