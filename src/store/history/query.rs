//! What a read wants, and how that is checked against the indexes.

use std::cell::RefCell;
use std::ops::RangeInclusive;

use super::HistoryDatabase;
use super::digest::EventDigest;
use super::labels::{LabelId, LabelTable};
use super::rows::EventPlace;

#[derive(Debug, Clone, Copy)]
pub(crate) enum NamePattern<'a> {
    Exact(&'a str),
    Prefix(&'a str),
}

/// The events that a read wants. The provided methods want all of them.
pub(crate) trait IndexQuery {
    /// Returns the last wanted arrival number of a session, or `None` if the session is not wanted.
    fn until_of(&self, _session: &str) -> Option<u64> {
        Some(u64::MAX)
    }

    /// Returns the range of the results of [`IndexQuery::until_of`].
    fn untils(&self) -> RangeInclusive<u64> {
        u64::MAX..=u64::MAX
    }

    fn times(&self) -> RangeInclusive<i64> {
        i64::MIN..=i64::MAX
    }

    /// Returns whether the events of a session with a label are wanted, or `None` if only some may be.
    fn wants(&self, _session: Option<&str>, _label: Option<&str>) -> Option<bool> {
        Some(true)
    }

    /// Returns patterns that cover all wanted sessions, if at most `count_max` do.
    fn patterns(&self, _count_max: usize) -> Option<Vec<NamePattern<'_>>> {
        None
    }
}

#[derive(Debug)]
pub(crate) struct EveryEvent;

impl IndexQuery for EveryEvent {}

/// A query, applied to one session or to all.
pub(super) struct IndexMatcher<'a> {
    query: &'a dyn IndexQuery,
    labels: &'a LabelTable,
    session: Option<&'a str>,
    arrivals: RangeInclusive<u64>,
    times: RangeInclusive<i64>,
    /// The results of [`IndexQuery::wants`] so far, sorted by label.
    verdicts: RefCell<Vec<(LabelId, Option<bool>)>>,
}

impl HistoryDatabase {
    pub(super) fn matcher<'a>(&'a self, query: &'a dyn IndexQuery, session: Option<&'a str>) -> IndexMatcher<'a> {
        let until = session.map_or_else(|| *query.untils().end(), |name| query.until_of(name).unwrap_or(0));
        let (arrivals, times) = (self.bounds.removed + 1..=until, query.times());
        IndexMatcher { query, labels: &self.labels, session, arrivals, times, verdicts: RefCell::default() }
    }
}

impl IndexMatcher<'_> {
    fn verdict(&self, label: LabelId) -> Option<bool> {
        let mut verdicts = self.verdicts.borrow_mut();
        let index = verdicts.binary_search_by_key(&label, |(label, _)| *label).unwrap_or_else(|index| {
            verdicts.insert(index, (label, self.query.wants(self.session, self.labels.text(label))));
            index
        });
        verdicts[index].1
    }

    pub(super) fn admits_label(&self, label: LabelId) -> bool {
        self.verdict(label) != Some(false)
    }

    pub(super) fn admits(&self, place: &EventPlace) -> bool {
        self.arrivals.contains(&place.arrival) && self.times.contains(&place.time_ms) && self.admits_label(place.label)
    }

    /// Returns whether a group may have a wanted event.
    pub(super) fn admits_any(&self, digest: &EventDigest) -> bool {
        let (earliest, latest) = digest.times();
        digest.first_arrival().max(*self.arrivals.start()) <= digest.last_arrival().min(*self.arrivals.end())
            && earliest.max(*self.times.start()) <= latest.min(*self.times.end())
            && digest.counts().iter().any(|(label, _)| self.admits_label(*label))
    }

    /// Returns whether every admitted event of a group is certainly wanted.
    pub(super) fn is_exact(&self, digest: &EventDigest) -> bool {
        digest.counts().iter().all(|(label, _)| self.verdict(*label).is_some())
    }

    /// Returns the number of a group's admitted events, if its digest shows that.
    pub(super) fn count(&self, digest: &EventDigest) -> Option<u64> {
        if !self.admits_any(digest) {
            return Some(0);
        }
        let (earliest, latest) = digest.times();
        let is_inside = [digest.first_arrival(), digest.last_arrival()].iter().all(|end| self.arrivals.contains(end))
            && [earliest, latest].iter().all(|end| self.times.contains(end));
        let admitted = digest.counts().iter().filter(|(label, _)| self.admits_label(*label));
        is_inside.then(|| admitted.map(|(_, count)| count).sum())
    }
}
