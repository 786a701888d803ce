//! The work of a query for a prefix follows the prefix's own sessions.

use std::cell::Cell;

use super::*;

/// A query for some patterns, which counts how often it is asked about a session that they do not cover.
struct CountingQuery {
    patterns: Vec<NamePattern<'static>>,
    unwanted: Cell<usize>,
}

impl CountingQuery {
    fn new(patterns: &[NamePattern<'static>]) -> Self {
        Self { patterns: patterns.to_vec(), unwanted: Cell::new(0) }
    }

    fn wants(&self, session: &str) -> bool {
        self.patterns.iter().any(|pattern| pattern.matches(session))
    }
}

impl IndexQuery for CountingQuery {
    fn last_wanted_arrival(&self, session: &str) -> Option<u64> {
        self.unwanted.set(self.unwanted.get() + usize::from(!self.wants(session)));
        self.wants(session).then_some(u64::MAX)
    }

    fn session_patterns(&self, _count_max: usize) -> Option<Vec<NamePattern<'_>>> {
        Some(self.patterns.clone())
    }
}

const OWN: NamePattern<'_> = NamePattern::Prefix("own/");

/// Stores one event for each name. Returns the database, and the sessions from the newest on.
fn database_with_sessions(names: impl Iterator<Item = String>) -> (HistoryDatabase, Vec<(u64, Arc<str>)>) {
    let mut database = HistoryDatabase::in_memory(LIMITS);
    let mut sessions = Vec::from_iter((1..).zip(names.map(Arc::from)));
    sessions.iter().for_each(|(_, name)| _ = append_event(&mut database, name, 0, "{}", 0).unwrap());
    sessions.reverse();
    (database, sessions)
}

fn names(prefix: &str, count: usize) -> impl Iterator<Item = String> {
    (0..count).map(move |number| format!("{prefix}{}", number * 7 % count))
}

/// Walks over the sessions from the oldest on, and returns them from the newest on.
fn walk_sessions(database: &HistoryDatabase, query: &dyn IndexQuery) -> Vec<(u64, Arc<str>)> {
    let (mut walked, mut queue, mut search) = (Vec::<(u64, Arc<str>)>::new(), Vec::new(), None);
    loop {
        let rank = walked.first().map_or(0, |(rank, _)| *rank);
        search = database.reader().oldest_sessions(rank, search, &mut queue, query).unwrap();
        match search {
            None if queue.is_empty() => return walked,
            None => _ = walked.splice(..0, queue.drain(..)),
            Some(_) => {}
        }
    }
}

#[test]
fn ten_times_as_many_other_sessions_add_no_work_to_a_list_or_a_walk() {
    // A test build reads six sessions in a step, so the larger prefixes need several.
    for own in [3, 4, 6, 9, 30] {
        let work = [200, 2000].map(|others| {
            let (mut database, mut expected) =
                database_with_sessions(names("a/", others).chain(names("own/", own)).chain(names("z/", others)));
            index_everything(&mut database);
            let query = CountingQuery::new(&[OWN]);
            expected.retain(|(_, name)| query.wants(name));

            assert_eq!(list_sessions(&database, &query), expected);
            assert_eq!(walk_sessions(&database, &query), expected);
            query.unwanted.get()
        });

        assert_eq!(work[0], work[1], "{own} sessions");
        assert_eq!(work[0] == 0, own <= 3, "{own} sessions");
    }
}

#[test]
fn a_list_or_walk_of_several_prefixes_and_names_has_each_session_once_in_order() {
    use NamePattern::{Exact, Prefix};
    let patterns = [Exact("0/0"), Exact("0/missing"), Prefix("1/"), Exact("2/2"), Prefix("3/1"), Prefix("4/é")];

    for tenants in [2, 5, 23] {
        let names = (0..300).map(|number| format!("{}/{}{number}", number % tenants, ["", "é"][number / 200]));
        let (database, all) = database_with_sessions(names);
        for first in 0..patterns.len() {
            let query = CountingQuery::new(&patterns[first..]);
            let expected = Vec::from_iter(all.iter().filter(|(_, name)| query.wants(name)).cloned());

            assert_eq!(list_sessions(&database, &query), expected, "{tenants} tenants, from {first}");
            assert_eq!(walk_sessions(&database, &query), expected, "{tenants} tenants, from {first}");
        }
    }
}

#[test]
fn a_prefix_with_most_sessions_is_listed_in_one_step_for_each_batch() {
    let (mut database, all) = database_with_sessions(names("a/", 10).chain(names("own/", 200)));
    index_everything(&mut database);
    let (query, mut search, mut before) = (CountingQuery::new(&[OWN]), None, u64::MAX);

    for expected in all[..200].chunks(2) {
        let (batch, next) = database.reader().latest_sessions(before, 2, &mut search, &query).unwrap();
        assert_eq!(batch, expected);
        before = next.unwrap();
    }
}

#[test]
fn a_small_prefix_is_listed_by_recency_only_if_its_sessions_are_the_newest() {
    for newer in [0, 100] {
        let (mut database, mut expected) =
            database_with_sessions(names("a/", 100).chain(names("own/", 6)).chain(names("z/", newer)));
        index_everything(&mut database);
        let (query, mut search) = (CountingQuery::new(&[OWN]), None);
        expected.retain(|(_, name)| query.wants(name));

        let (batch, _) = database.reader().latest_sessions(u64::MAX, 2, &mut search, &query).unwrap();
        assert_eq!(batch, expected[..2]);
        // A search by name that has read all six sessions is finished, and is not kept.
        assert_eq!(search.is_some(), newer == 0, "{newer} newer sessions");
        assert!(query.unwanted.get() <= 3, "the sample has at most half as many sessions as the prefix");
    }
}

#[test]
fn a_list_takes_no_step_by_name_while_each_step_by_recency_finds_half_of_it() {
    let names = (0..200).map(|number| format!("{}{number}", ["own/", "z/"][number % 2]));
    let (mut database, _) = database_with_sessions(names);
    index_everything(&mut database);
    let (query, mut search, mut before) = (CountingQuery::new(&[OWN]), None, u64::MAX);

    for _ in 0..10 {
        let (batch, next) = database.reader().latest_sessions(before, 4, &mut search, &query).unwrap();
        assert!((2..4).contains(&batch.len()), "{batch:?}");
        before = next.unwrap();
    }
}

#[test]
fn a_list_repeats_no_session_that_is_written_between_its_steps() {
    let (mut database, _) = database_with_sessions(names("own/", 30).chain(names("z/", 100)));
    let (query, mut search, mut next) = (CountingQuery::new(&[OWN]), None, Some(u64::MAX));
    let mut listed = Vec::new();

    for seq in 1.. {
        let Some(before) = next else { break };
        let batch;
        (batch, next) = database.reader().latest_sessions(before, 4, &mut search, &query).unwrap();
        listed.extend(batch.into_iter().map(|(_, name)| name.to_string()));
        append_event(&mut database, &format!("own/2{}", seq % 10), seq, "{}", 0).unwrap();
    }

    let count_of = |number| listed.iter().filter(|name| **name == format!("own/{number}")).count();
    assert!((0..20).all(|number| count_of(number) == 1) && (20..30).all(|number| count_of(number) <= 1), "{listed:?}");
}

#[test]
fn a_read_by_arrival_stops_looking_up_the_names_of_other_sessions() {
    let lookups = [100, 1000].map(|others| {
        let (database, _) = database_with_sessions(names("a/", others).chain(names("own/", 20)));
        let (query, mut events) = (CountingQuery::new(&[OWN]), 0);

        let flow = database.reader().scan_events_by_arrival(0, &query, &mut |event| {
            events += usize::from(matches!(event, ScannedEvent::Wanted(..)));
            Continue(())
        });

        assert_eq!((flow, events), (Ok(Continue(())), 20));
        query.unwanted.get()
    });

    assert_eq!(lookups[0], lookups[1]);
}
