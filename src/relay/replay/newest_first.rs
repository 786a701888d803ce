//! Lists the newest wanted sessions of a store that has its sessions in memory, sorted both by rank and by name.
//!
//! The walk by rank is short if most sessions are wanted, and the walk over the filter's names and prefixes is short if
//! few are. Each session that the first walk skips therefore advances the second, and the first to end has the result.

use std::cmp::Reverse;
use std::ops::Range;
use std::sync::Arc;

use super::event_store::{EventSelection, SessionBatch};
use crate::store::history::PATTERNS_MAX;

/// A session's rank and name, and the store's entry for it.
pub(crate) type RankedEntry<'a, T> = (u64, &'a Arc<str>, T);

/// The limits of one search for the newest sessions.
pub(crate) struct NewestFirstSearch {
    /// The ranks of the wanted sessions.
    pub(crate) ranks: Range<u64>,
    /// The batch ends when it has this many sessions.
    pub(crate) count: usize,
    /// The batch also ends when the walk by rank has examined this many.
    pub(crate) examined_max: usize,
}

impl NewestFirstSearch {
    /// Returns the sessions that the selection admits and `may_match` accepts. `by_rank` must yield the highest rank
    /// first, and `by_name_from` the sessions in name order from the given name on.
    pub(crate) fn run<'a, T, N: Iterator<Item = RankedEntry<'a, T>>>(
        &self,
        selection: &EventSelection<'_>,
        by_rank: impl Iterator<Item = RankedEntry<'a, T>>,
        by_name_from: impl Fn(&str) -> N,
        may_match: impl Fn(&T) -> bool,
    ) -> SessionBatch {
        let mut by_name = selection.session_patterns(PATTERNS_MAX).map(|patterns| {
            patterns
                .into_iter()
                .flat_map(|pattern| by_name_from(pattern.text()).take_while(move |(_, name, _)| pattern.matches(name)))
        });
        let mut named = Vec::new();
        let mut batch = SessionBatch::default();

        for (examined, (rank, name, entry)) in by_rank.enumerate() {
            if examined == self.examined_max {
                batch.next = Some(rank + 1);
                break;
            }

            if self.ranks.contains(&rank) && selection.filter.admits_session(name) {
                batch.sessions.extend(may_match(&entry).then(|| (rank, Arc::clone(name))));
                if batch.sessions.len() == self.count {
                    batch.next = Some(rank);
                    break;
                }
            } else if let Some(by_name) = &mut by_name {
                let Some(session) = by_name.next() else {
                    named.retain(|(rank, name, entry): &RankedEntry<'a, T>| {
                        self.ranks.contains(rank) && selection.filter.admits_session(name) && may_match(entry)
                    });
                    return self.newest_of(named);
                };
                named.push(session);
            }
        }
        batch
    }

    fn newest_of<T>(&self, mut wanted: Vec<RankedEntry<'_, T>>) -> SessionBatch {
        wanted.sort_unstable_by_key(|(rank, ..)| Reverse(*rank));
        let has_more = wanted.len() > self.count;
        wanted.truncate(self.count);

        let next = wanted.last().filter(|_| has_more).map(|(rank, ..)| *rank);
        SessionBatch { sessions: wanted.into_iter().map(|(rank, name, _)| (rank, Arc::clone(name))).collect(), next }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::collections::BTreeMap;
    use std::ops::Bound;

    use super::*;
    use crate::engine::service::CoreId;
    use crate::protocol::core_ownership::Owners;
    use crate::relay::event::Capture;
    use crate::relay::filter::Filter;
    use crate::relay::filter::grants::GrantList;
    use crate::relay::replay::event_store::{ANY_TIME, ReadScope};

    /// Lists 10 of `names`, whose ranks are their indexes. Returns the ranks, the next rank, and the sessions read.
    fn list(names: &[Arc<str>], sessions: &str, before: u64) -> (Vec<u64>, Option<u64>, usize) {
        let grants = format!(r#"[{{"filter":{{"session":{sessions}}}}},{{"filter":{{"session":"a/1*"}}}}]"#);
        let grants = GrantList::parse_read_grants(crate::wire::json::scan(grants.as_bytes()).unwrap().root).unwrap();
        let mut filter = Filter::everything();
        grants.restrict_filter_and_ceiling(&mut filter, &mut Capture::Full);
        let scope = ReadScope::Owner(CoreId(0), u64::MAX);
        let selection = EventSelection { filter: &filter, owners: &Owners::new(1), scope, times: ANY_TIME };

        let read = Cell::new(0);
        let entry = |rank: usize| {
            read.set(read.get() + 1);
            (rank as u64, &names[rank], ())
        };
        let ranks: BTreeMap<Arc<str>, usize> = names.iter().cloned().zip(0..).collect();
        let batch = NewestFirstSearch { ranks: 0..before, count: 10, examined_max: usize::MAX }.run(
            &selection,
            (0..names.len()).rev().map(entry),
            |start| ranks.range::<str, _>((Bound::Included(start), Bound::Unbounded)).map(|(_, rank)| entry(*rank)),
            |()| true,
        );
        (batch.sessions.iter().map(|(rank, _)| *rank).collect(), batch.next, read.get())
    }

    #[test]
    fn a_list_reads_at_most_twice_the_wanted_sessions_and_only_a_page_if_the_newest_are_wanted() {
        for others in [1000, 30_000] {
            let name = |rank| Arc::from(format!("{}/{rank}", if rank < 300 { "a" } else { "b" }));
            let names = Vec::from_iter((0..300 + others).map(name));

            assert_eq!(list(&names, r#""a/*""#, u64::MAX), (Vec::from_iter((290..300).rev()), Some(290), 602));
            assert_eq!(list(&names, r#""a/*""#, 3), (vec![2, 1, 0], None, 602));
            assert_eq!(list(&names, r#"["a/*","b/300","c"]"#, u64::MAX).0, Vec::from_iter((291..=300).rev()));
            assert_eq!(list(&names, r#""b/*""#, u64::MAX).2, 10);
        }
    }
}
