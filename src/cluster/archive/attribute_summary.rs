//! A summary of the types, agents, levels and times of some events, which often decides a filter without loading them.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use crate::base::memory_footprint;
use crate::relay::event::{Capture, Event, Severity};
use crate::relay::filter::Filter;
use crate::relay::filter::partial_attribute_match::{GroupMatch, KnownAttributes};

/// With more agents than this, a filter on `agent` must read the session.
const AGENTS_MAX: usize = 4;
const SEVERITIES: usize = Severity::Critical as usize + 1;
/// The latest time of a severity that no event has.
const NEVER: i64 = i64::MIN;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct AttributeSummary {
    /// A Bloom filter of the types and of their first segments.
    kinds: [u8; 32],
    agents: Vec<Box<str>>,
    earliest_ms: i64,
    /// By `Severity as usize`.
    latest_ms: [i64; SEVERITIES],
    /// The capture levels, as bits `Capture as u8`.
    captures: u8,
}

impl Default for AttributeSummary {
    fn default() -> Self {
        Self { kinds: [0; 32], agents: Vec::new(), earliest_ms: i64::MAX, latest_ms: [NEVER; SEVERITIES], captures: 0 }
    }
}

/// Returns the byte and the mask of each of a text's bits in the Bloom filter.
fn bloom_bits(text: &str) -> [(usize, u8); 4] {
    crc32fast::hash(text.as_bytes()).to_le_bytes().map(|bit| (usize::from(bit / 8), 1 << (bit % 8)))
}

fn first_type_segment(kind: &str) -> &str {
    kind.split_once('.').map_or(kind, |(first, _)| first)
}

/// Returns which events of several groups match, given the result for each group.
fn union_of_matches(mut groups: impl Iterator<Item = GroupMatch>) -> GroupMatch {
    match groups.next().unwrap_or(GroupMatch::None) {
        first if first != GroupMatch::Unknown && groups.all(|other| other == first) => first,
        _ => GroupMatch::Unknown,
    }
}

impl AttributeSummary {
    pub(super) fn add(&mut self, event: &Event<'_>) {
        for (byte, mask) in [event.kind(), first_type_segment(event.kind())].into_iter().flat_map(bloom_bits) {
            self.kinds[byte] |= mask;
        }
        self.add_agent(event.agent());
        let time_ms = event.time_ms();
        let severity = event.severity() as usize;
        self.earliest_ms = self.earliest_ms.min(time_ms);
        self.latest_ms[severity] = self.latest_ms[severity].max(time_ms);
        self.captures |= 1 << event.capture() as u8;
    }

    pub(super) fn merge(&mut self, other: &Self) {
        self.kinds.iter_mut().zip(other.kinds).for_each(|(own, other)| *own |= other);
        other.agents.iter().for_each(|agent| self.add_agent(agent));
        self.earliest_ms = self.earliest_ms.min(other.earliest_ms);
        self.latest_ms.iter_mut().zip(other.latest_ms).for_each(|(own, other)| *own = other.max(*own));
        self.captures |= other.captures;
    }

    fn add_agent(&mut self, agent: &str) {
        if self.agents.len() <= AGENTS_MAX && self.agents.iter().all(|known| **known != *agent) {
            self.agents.push(agent.into());
        }
    }

    /// Returns which of the events match. `session` is their session, if they all have the same.
    pub(super) fn matches(&self, session: Option<&str>, filter: &Filter, times: &RangeInclusive<i64>) -> GroupMatch {
        if self.earliest_ms > *times.end() || !self.may_have_type(filter) {
            return GroupMatch::None;
        }
        let severities = (0..).zip(self.latest_ms).filter(|(_, latest_ms)| *latest_ms != NEVER);
        union_of_matches(severities.map(|(severity, latest_ms)| {
            if latest_ms < *times.start() {
                return GroupMatch::None;
            }
            let is_within = times.contains(&self.earliest_ms) && times.contains(&latest_ms);
            let by_time = if is_within { GroupMatch::All } else { GroupMatch::Unknown };
            self.matches_severity(session, severity, filter).min(by_time)
        }))
    }

    /// Returns which of the events with one severity match, whatever their times.
    fn matches_severity(&self, session: Option<&str>, severity: u8, filter: &Filter) -> GroupMatch {
        let captures = (0..=Capture::Full as u8).filter(|capture| self.captures >> capture & 1 == 1);
        let others = (self.agents.len() > AGENTS_MAX).then_some(None);
        let groups = captures.flat_map(|capture| {
            let agents = self.agents.iter().map(|agent| Some(&**agent)).chain(others);
            agents.map(move |agent| KnownAttributes { session, kind: None, agent, levels: Some((severity, capture)) })
        });
        union_of_matches(groups.map(|known| filter.match_known_attributes(known)))
    }

    fn may_have_type(&self, filter: &Filter) -> bool {
        let may_have = |text| bloom_bits(text).iter().all(|(byte, mask)| self.kinds[*byte] & mask != 0);
        filter.kinds().is_none_or(|kinds| {
            kinds.exact().iter().any(|kind| may_have(kind))
                || kinds.prefixes().iter().any(|prefix| may_have(first_type_segment(prefix)))
        })
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.agents.iter().map(|agent| memory_footprint::arc_str_bytes(agent.len())).sum()
    }
}
