//! A summary, in fixed memory, of the sessions that the catalog has dropped. It shows which answers they cannot affect.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

use super::attribute_summary::AttributeSummary;
use super::catalog_session::CatalogSession;
use crate::ops::cells::key_of_session;
use crate::relay::filter::Filter;
use crate::relay::filter::partial_attribute_match::GroupMatch;

/// The sessions that were dropped during one period.
#[derive(Default, Serialize, Deserialize)]
struct DroppedGroup {
    /// The arrival number of their last event, or 0.
    last: u64,
    /// A Bloom filter of their names.
    names: Vec<u8>,
    /// A Bloom filter of their keys. It stays empty if a relay up to 0.11.0 has added to the group.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    keys: Vec<u8>,
    attributes: AttributeSummary,
}

/// Two groups alternate, so that expired sessions are forgotten. In the methods, the events up to the arrival number
/// `floor` have expired.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct DroppedSessions {
    older: DroppedGroup,
    newer: DroppedGroup,
}

/// Returns the byte and the mask of each of a name's bits in a Bloom filter of `bytes` bytes.
fn bloom_bits(name: &str, bytes: usize) -> [(usize, u8); 3] {
    [0, 1, 2].map(|seed| {
        let hash = SipHasher13::new_with_keys(seed, 0).hash(name.as_bytes());
        ((hash / 8 % bytes as u64) as usize, 1 << (hash % 8))
    })
}

/// Adds a text to a Bloom filter, unless the filter is empty.
fn add_to_bloom_filter(filter: &mut [u8], text: &str) {
    if !filter.is_empty() {
        bloom_bits(text, filter.len()).into_iter().for_each(|(byte, mask)| filter[byte] |= mask);
    }
}

/// Returns whether a text may have been added to a Bloom filter. An empty filter rules out nothing.
fn bloom_filter_may_have(filter: &[u8], text: &str) -> bool {
    filter.is_empty() || bloom_bits(text, filter.len()).iter().all(|(byte, mask)| filter[*byte] & mask != 0)
}

impl DroppedSessions {
    /// Adds a session. A group that another relay began keeps its size.
    pub(super) fn add(&mut self, session: &CatalogSession, floor: u64, bytes_max: usize) {
        if session.last_arrival() <= floor {
            return;
        }
        if self.older.last <= floor {
            self.older = std::mem::take(&mut self.newer);
        }
        let group = &mut self.newer;
        group.last = group.last.max(session.last_arrival());
        group.attributes.merge(session.attributes());
        if group.names.is_empty() {
            group.names = vec![0; (bytes_max / 2).max(1)];
            group.keys = vec![0; bytes_max / 8];
        }
        add_to_bloom_filter(&mut group.names, session.name());
        add_to_bloom_filter(&mut group.keys, key_of_session(session.name()));
    }

    fn unexpired_groups(&self, floor: u64) -> impl Iterator<Item = &DroppedGroup> {
        [&self.older, &self.newer].into_iter().filter(move |group| group.last > floor)
    }

    pub(super) fn may_include_name(&self, name: &str, floor: u64) -> bool {
        self.unexpired_groups(floor).any(|group| bloom_filter_may_have(&group.names, name))
    }

    pub(super) fn may_include_key(&self, key: &str, floor: u64) -> bool {
        self.unexpired_groups(floor).any(|group| bloom_filter_may_have(&group.keys, key))
    }

    pub(super) fn may_match_filter(&self, filter: &Filter, times: &RangeInclusive<i64>, floor: u64) -> bool {
        self.unexpired_groups(floor).any(|group| group.attributes.matches(None, filter, times) != GroupMatch::None)
    }

    pub(super) fn bloom_filter_bytes(&self) -> usize {
        [&self.older, &self.newer].iter().map(|group| group.names.len() + group.keys.len()).sum()
    }
}
