//! A summary of the types, agents and times of a session's events, which often decides a filter without loading them.

use std::ops::RangeInclusive;

use crate::base::footprint;
use crate::relay::event::Event;
use crate::relay::filter::Filter;
use crate::relay::filter::partial::{GroupMatch, KnownAttributes};

/// With more agents than this, a filter on `agent` must read the session.
const AGENTS_MAX: usize = 4;

#[derive(Debug)]
pub(super) struct AttributeSummary {
    /// A Bloom filter of the types and of their first segments.
    kinds: [u8; 32],
    agents: Vec<Box<str>>,
    earliest_ms: i64,
    latest_ms: i64,
}

impl Default for AttributeSummary {
    fn default() -> Self {
        Self { kinds: [0; 32], agents: Vec::new(), earliest_ms: i64::MAX, latest_ms: i64::MIN }
    }
}

/// Returns the byte and the mask of each of a text's bits in the Bloom filter.
fn bits(text: &str) -> [(usize, u8); 4] {
    crc32fast::hash(text.as_bytes()).to_le_bytes().map(|bit| (usize::from(bit / 8), 1 << (bit % 8)))
}

fn first_segment(kind: &str) -> &str {
    kind.split_once('.').map_or(kind, |(first, _)| first)
}

impl AttributeSummary {
    pub(super) fn add(&mut self, event: &Event<'_>) {
        for (byte, mask) in [event.kind(), first_segment(event.kind())].into_iter().flat_map(bits) {
            self.kinds[byte] |= mask;
        }
        self.add_agent(event.agent());
        self.add_time(event.time_ms());
    }

    pub(super) fn merge(&mut self, other: &Self) {
        self.kinds.iter_mut().zip(other.kinds).for_each(|(own, other)| *own |= other);
        other.agents.iter().for_each(|agent| self.add_agent(agent));
        self.add_time(other.earliest_ms);
        self.add_time(other.latest_ms);
    }

    fn add_agent(&mut self, agent: &str) {
        if self.agents.len() <= AGENTS_MAX && self.agents.iter().all(|known| **known != *agent) {
            self.agents.push(agent.into());
        }
    }

    fn add_time(&mut self, time_ms: i64) {
        self.earliest_ms = self.earliest_ms.min(time_ms);
        self.latest_ms = self.latest_ms.max(time_ms);
    }

    pub(super) fn matches(&self, session: &str, filter: &Filter, times: &RangeInclusive<i64>) -> GroupMatch {
        if self.latest_ms < *times.start() || self.earliest_ms > *times.end() || !self.may_have_type(filter) {
            return GroupMatch::None;
        }
        let known = |agent| KnownAttributes { session: Some(session), agent, ..KnownAttributes::default() };
        let others = (self.agents.len() > AGENTS_MAX).then_some(None);
        let agents = self.agents.iter().map(|agent| Some(&**agent)).chain(others);
        let by_agent = agents.map(|agent| filter.matches_group(known(agent)));
        let by_agent = by_agent.reduce(|one, other| if one == other { one } else { GroupMatch::Unknown });
        let is_within = times.contains(&self.earliest_ms) && times.contains(&self.latest_ms);
        by_agent.unwrap_or(GroupMatch::Unknown).min(if is_within { GroupMatch::All } else { GroupMatch::Unknown })
    }

    fn may_have_type(&self, filter: &Filter) -> bool {
        let may_have = |text| bits(text).iter().all(|(byte, mask)| self.kinds[*byte] & mask != 0);
        filter.kinds().is_none_or(|kinds| {
            kinds.exact().iter().any(|kind| may_have(kind))
                || kinds.prefixes().iter().any(|prefix| may_have(first_segment(prefix)))
        })
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.agents.iter().map(|agent| footprint::text(agent.len())).sum()
    }
}
