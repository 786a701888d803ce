//! What a read wants, and how that is checked against the indexes.

use std::cell::RefCell;
use std::ops::RangeInclusive;

use super::event_digest::{EventDigest, UNKNOWN_TIME};
use super::labels::{LabelId, LabelTable};
use super::rows::IndexEntry;

/// A search ignores the patterns of a query that has more than this many.
pub(crate) const PATTERNS_MAX: usize = 4096;

#[derive(Debug, Clone, Copy)]
pub(crate) enum NamePattern<'a> {
    Exact(&'a str),
    Prefix(&'a str),
}

impl<'a> NamePattern<'a> {
    /// Returns the lowest name that matches.
    pub(crate) fn text(self) -> &'a str {
        let (Self::Exact(text) | Self::Prefix(text)) = self;
        text
    }

    pub(crate) fn matches(self, name: &str) -> bool {
        match self {
            Self::Exact(exact) => name == exact,
            Self::Prefix(prefix) => name.starts_with(prefix),
        }
    }
}

/// The events that a read wants. The provided methods want all of them.
pub(crate) trait IndexQuery {
    /// Returns the last wanted arrival number of a session, or `None` if the session is not wanted.
    fn last_wanted_arrival(&self, _session: &str) -> Option<u64> {
        Some(u64::MAX)
    }

    /// Returns the range of the results of [`IndexQuery::last_wanted_arrival`].
    fn last_wanted_arrival_range(&self) -> RangeInclusive<u64> {
        u64::MAX..=u64::MAX
    }

    fn time_range(&self) -> RangeInclusive<i64> {
        i64::MIN..=i64::MAX
    }

    /// Returns whether the events of a session with a label are wanted, or `None` if only some may be.
    fn matches(&self, _session: Option<&str>, _label: Option<&str>) -> Option<bool> {
        Some(true)
    }

    /// Returns patterns that cover all wanted sessions, if at most `count_max` do. They are sorted, and no name
    /// matches two of them.
    fn session_patterns(&self, _count_max: usize) -> Option<Vec<NamePattern<'_>>> {
        None
    }
}

#[derive(Debug)]
pub(crate) struct AllEventsQuery;

impl IndexQuery for AllEventsQuery {}

/// A query, applied to one session or to all.
pub(super) struct IndexMatcher<'a> {
    query: &'a dyn IndexQuery,
    labels: &'a LabelTable,
    session: Option<&'a str>,
    arrivals: RangeInclusive<u64>,
    times: RangeInclusive<i64>,
    /// The results of [`IndexQuery::matches`] so far, sorted by label.
    verdicts: RefCell<Vec<(LabelId, Option<bool>)>>,
}

impl<'a> IndexMatcher<'a> {
    /// Creates a matcher that also rejects the arrival numbers up to `removed`.
    pub(super) fn new(
        query: &'a dyn IndexQuery,
        session: Option<&'a str>,
        labels: &'a LabelTable,
        removed: u64,
    ) -> Self {
        let until = session.map_or_else(
            || *query.last_wanted_arrival_range().end(),
            |name| query.last_wanted_arrival(name).unwrap_or(0),
        );
        let arrivals = removed + 1..=until;
        let times = query.time_range();
        Self { query, labels, session, arrivals, times, verdicts: RefCell::default() }
    }

    fn label_match_if_known(&self, label: LabelId) -> Option<bool> {
        let mut verdicts = self.verdicts.borrow_mut();
        let index = verdicts.binary_search_by_key(&label, |(label, _)| *label).unwrap_or_else(|index| {
            verdicts.insert(index, (label, self.query.matches(self.session, self.labels.label_text(label))));
            index
        });
        verdicts[index].1
    }

    pub(super) fn may_match_label(&self, label: LabelId) -> bool {
        self.label_match_if_known(label) != Some(false)
    }

    pub(super) fn may_match_entry(&self, place: &IndexEntry) -> bool {
        let is_in_time = self.times.contains(&place.time_ms) || place.time_ms == UNKNOWN_TIME;
        self.arrivals.contains(&place.arrival) && is_in_time && self.may_match_label(place.label)
    }

    /// Returns whether a group may have a wanted event.
    pub(super) fn may_match_digest(&self, digest: &EventDigest) -> bool {
        let (earliest, latest) = digest.time_range();
        digest.first_arrival().max(*self.arrivals.start()) <= digest.last_arrival().min(*self.arrivals.end())
            && earliest.max(*self.times.start()) <= latest.min(*self.times.end())
            && digest.label_counts().iter().any(|(label, _)| self.may_match_label(*label))
    }

    /// Returns whether every admitted event of a group is certainly wanted.
    pub(super) fn are_all_label_matches_certain(&self, digest: &EventDigest) -> bool {
        digest.label_counts().iter().all(|(label, _)| self.label_match_if_known(*label).is_some())
    }

    /// Returns the number of a group's admitted events, if its digest shows that.
    pub(super) fn count_from_digest(&self, digest: &EventDigest) -> Option<u64> {
        if !self.may_match_digest(digest) {
            return Some(0);
        }
        let (earliest, latest) = digest.time_range();
        let is_inside = [digest.first_arrival(), digest.last_arrival()].iter().all(|end| self.arrivals.contains(end))
            && [earliest, latest].iter().all(|end| self.times.contains(end));
        let admitted = digest.label_counts().iter().filter(|(label, _)| self.may_match_label(*label));
        is_inside.then(|| admitted.map(|(_, count)| count).sum())
    }
}
