//! Compares the indexed answers with a plain list of events, through crashes, failed commits and unfinished removals.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

const NAMES: [&str; 9] = ["a0", "a1", "b0", "b1", "b2", "b3", "c", "late0", "late1"];

#[derive(Debug)]
struct ModelEvent {
    session: &'static str,
    /// The placement and the arrival number.
    key: (SortPosition, u64),
    is_sequenced: bool,
    label: String,
    time_ms: i64,
}

#[derive(Debug, Default)]
struct HistoryModel {
    /// In order of arrival, including the expired events.
    events: Vec<ModelEvent>,
    removed: u64,
}

impl HistoryModel {
    fn session_events(&self, name: &str) -> impl Iterator<Item = &ModelEvent> {
        self.events.iter().filter(move |event| event.session == name)
    }

    fn matching_events(&self, query: &TestQuery) -> Vec<&ModelEvent> {
        let is_wanted = |event: &&ModelEvent| {
            event.key.1 > self.removed
                && Some(event.key.1) <= query.last_wanted_arrival(event.session)
                && query.times.contains(&event.time_ms)
                && query.matches(None, Some(&event.label)) == Some(true)
        };
        self.events.iter().filter(is_wanted).collect()
    }

    fn append(&mut self, database: &mut HistoryDatabase, session: &'static str, number: i64, now_ms: u64) {
        let highest = self.session_events(session).map(|event| event.key.0).max().unwrap_or(NO_PLACEMENT);
        let seq = if session.starts_with("late") { number % 20 } else { highest.1 + 1 };
        let position = (number % 7 > 0).then_some((0, seq));
        let arrival = database.arrival_bounds().last + 1;
        let label = format!("{}\n{}", (number + 1).trailing_zeros(), number % 3);
        let time_ms = arrival as i64 + number % 9;

        let event = IncomingEvent {
            session,
            position,
            identity: arrival as i64,
            time_ms,
            label: &label,
            json: b"{}",
            ..IncomingEvent::default()
        };

        database.run_urgent_maintenance().unwrap();
        assert_eq!(database.in_write_transaction(|database| database.append(&event, now_ms)), Ok(true));

        if let Some(old) =
            self.session_events(session).find(|old| number % 5 == 0 && old.is_sequenced && old.key.1 > self.removed)
        {
            let repeated = IncomingEvent { position: Some(old.key.0), identity: old.key.1 as i64, ..event };
            assert_eq!(database.in_write_transaction(|database| database.append(&repeated, now_ms)), Ok(false));
        }

        let key = (position.unwrap_or(highest), arrival);
        self.events.push(ModelEvent { session, key, is_sequenced: position.is_some(), label, time_ms });
    }

    /// Checks that `found` has the expected arrival numbers in order. The index may return additional events, but none
    /// that is erased, expired or above the query's last wanted arrival number.
    #[track_caller]
    fn assert_found_expected_arrivals(&self, mut found: Vec<u64>, expected: &[u64], query: &TestQuery) {
        for other in found.extract_if(.., |arrival| !expected.contains(arrival)) {
            let event = self.events.iter().find(|event| event.key.1 == other).expect("an erased event was read");
            assert!(other > self.removed && Some(other) <= query.last_wanted_arrival(event.session));
        }
        assert_eq!(found, expected);
    }

    fn check_session(&self, database: &HistoryDatabase, name: &str, query: &TestQuery) {
        let Some(session) = database.reader().session(name).unwrap() else {
            return assert_eq!(self.session_events(name).count(), 0);
        };
        let (lost, kept): (Vec<_>, Vec<_>) = self.session_events(name).partition(|event| event.key.1 <= self.removed);
        assert_eq!(Some(session.highest), self.session_events(name).map(|event| event.key.0).max());
        let positions = self.session_events(name).filter(|event| event.is_sequenced).map(|event| event.key.0);
        assert_eq!(session.lowest, positions.min().unwrap_or(NO_PLACEMENT));
        assert_eq!(session.removed, lost.iter().map(|event| (event.key.0, !event.is_sequenced)).max());
        assert_eq!(session.removed_arrival, lost.last().map_or(0, |event| event.key.1));
        let earliest = kept.iter().filter(|event| event.is_sequenced).map(|event| event.key.0).min();
        assert_eq!(database.reader().earliest_position(&session), Ok(earliest));
        assert_eq!(database.reader().count_matching_events(&session, &AllEventsQuery), Ok(Some(kept.len() as u64)));
        let mut keys: Vec<_> =
            self.matching_events(query).iter().filter(|event| event.session == name).map(|event| event.key).collect();
        keys.sort_unstable();
        let mut expected: Vec<u64> = keys.iter().map(|key| key.1).collect();
        let count = database.reader().count_matching_events(&session, query).unwrap();
        for order in [ScanOrder::After, ScanOrder::Before] {
            let found: Vec<u64> =
                read_by_position(database, name, order, query).into_iter().map(Option::unwrap).collect();
            assert!(count.is_none_or(|count| count == found.len() as u64 && found == expected));
            self.assert_found_expected_arrivals(found, &expected, query);
            expected.reverse();
        }
    }

    /// Returns the sessions with a wanted event, each with its last arrival number up to `until_of`, lowest first.
    fn matching_sessions_by_last_arrival(
        &self,
        query: &TestQuery,
        until_of: impl Fn(&str) -> Option<u64>,
    ) -> Vec<(u64, Arc<str>)> {
        let rank =
            |name| self.session_events(name).map(|event| event.key.1).filter(|own| Some(*own) <= until_of(name)).max();
        let ranks =
            self.matching_events(query).into_iter().map(|event| (rank(event.session).unwrap(), event.session.into()));
        ranks.collect::<BTreeMap<_, _>>().into_iter().collect()
    }

    fn assert_queries_match_model(&self, database: &HistoryDatabase, query: &TestQuery, after: u64) {
        NAMES.iter().for_each(|name| self.check_session(database, name, query));

        let expected: Vec<u64> =
            self.matching_events(query).iter().map(|event| event.key.1).filter(|own| *own > after).collect();
        self.assert_found_expected_arrivals(
            read_by_arrival(database, after, query).into_iter().map(Option::unwrap).collect(),
            &expected,
            query,
        );

        let mut listed = list_sessions(database, query);
        listed.reverse();
        check_sessions(listed, &self.matching_sessions_by_last_arrival(query, |_| Some(u64::MAX)), query);

        let mut losers = Vec::new();
        let mut collect = |session: &StoredSession| {
            losers.push(session.name.to_string());
            Ok(Continue(()))
        };
        database.reader().visit_sessions_with_losses(after, query, &mut collect).unwrap();
        losers.sort();
        let has_lost = |name| self.session_events(name).any(|event| event.key.1 > after && event.key.1 <= self.removed);
        assert_eq!(
            losers,
            Vec::from_iter(
                NAMES.into_iter().filter(|name| has_lost(*name) && query.last_wanted_arrival(name).is_some())
            )
        );

        let mut visits = 0;
        let mut stop = |_: &StoredSession| {
            visits += 1;
            Ok(Break(()))
        };
        database.reader().visit_sessions_with_losses(after, query, &mut stop).unwrap();
        assert_eq!(visits, losers.len().min(1));
    }

    /// Walks from the oldest session on, and writes between the steps.
    fn check_oldest_first_listing(&mut self, database: &mut HistoryDatabase, query: &TestQuery, now_ms: u64) {
        let expected = self.matching_sessions_by_last_arrival(query, |name| query.last_wanted_arrival(name));
        let mut walked = Vec::<(u64, Arc<str>)>::new();
        let mut queue = Vec::new();
        let mut search = None;
        for number in now_ms as usize.. {
            let rank = walked.last().map_or(0, |(rank, _)| *rank);
            search = database.reader().oldest_sessions(rank, search, &mut queue, query).unwrap();
            assert!(queue.len() <= 4, "the queue exceeds its limit: {queue:?}");
            match search {
                None if queue.is_empty() => break,
                None => walked.extend(queue.drain(..).rev()),
                Some(_) => _ = database.run_indexing_step().unwrap(),
            }
            self.append(database, NAMES[number % NAMES.len()], number as i64, now_ms);
        }
        check_sessions(walked, &expected, query);
    }
}

/// Checks a list of sessions. It may have additional sessions whose names match the query, but no duplicates.
#[track_caller]
fn check_sessions(mut found: Vec<(u64, Arc<str>)>, expected: &[(u64, Arc<str>)], query: &TestQuery) {
    assert!(found.is_sorted_by(|one, next| one.0 < next.0), "{found:?}");
    assert!(found.iter().all(|(_, name)| query.last_wanted_arrival(name).is_some()));
    found.retain(|(_, name)| expected.iter().any(|(_, own)| own == name));
    assert_eq!(found, expected);
}

fn query_from_random_bytes(choices: [u8; 6], last: u64) -> TestQuery {
    let [prefix, label, until, since, end, _] = choices.map(usize::from);
    let back = |choice: usize| choice.is_multiple_of(3).then(|| last.saturating_sub(choice as u64 / 6));
    TestQuery {
        prefix: ["", "", "a", "b", "b1", "late"][prefix % 6],
        label: ["", "", "0", "2", "4", "1\n1"][label % 6],
        untils: back(until).unwrap_or(last)..=last,
        times: back(since).map_or(i64::MIN, |time| time as i64 - 20)..=back(end).map_or(i64::MAX, u64::cast_signed),
    }
}

/// An action, the index of its session, a number that varies it, and the choices of the query that checks its result.
type Step = (u8, usize, i64, [u8; 6]);

fn any_step() -> impl Strategy<Value = Step> {
    (0..50_u8, 0..NAMES.len() + 4, 0..420_i64, any::<[u8; 6]>())
}

fn check_queries_after_each_step(steps: Vec<Step>) {
    let mut database = HistoryDatabase::in_memory(LIMITS);
    let mut model = HistoryModel::default();
    let mut now_ms = 0;

    for (action, session, number, choices) in steps {
        // Two sessions are longer than the others.
        let name = NAMES.get(session).copied().unwrap_or(["c", "late0"][session % 2]);
        let query = query_from_random_bytes(choices, database.arrival_bounds().last);
        now_ms += if number < 3 { 5000 } else { 50 };

        match action {
            0 | 1 => database.discard_memory_state(),
            2 | 3 => _ = database.run_idle_maintenance().unwrap(),
            4..=6 => database.expire_by_age(now_ms).unwrap(),
            7..=11 => (0..=number % 16).for_each(|_| _ = database.run_removal_step().unwrap()),
            12 => {
                let last = model.events.extract_if(.., |event| event.session == name).last().map(|event| event.key.1);
                assert_eq!(database.begin_erasure_with_default_owner(name), Ok(last > Some(model.removed)));
                assert!(Some(database.arrival_bounds().forgotten) >= last);
            }
            13 => {
                // Counting a segment needs no commit.
                fair_eviction::check_totals_equal_shares(&mut database);
                database.set_commits_failing(true);
                assert!(append_event(&mut database, name, -number, "lost", now_ms).is_err());
                assert_ne!(database.run_removal_step(), Ok(true));
                database.set_commits_failing(false);
            }
            14..=16 => model.check_oldest_first_listing(&mut database, &query, now_ms),
            _ => model.append(&mut database, name, number, now_ms),
        }

        database.reload_if_stale().unwrap();
        model.removed = database.arrival_bounds().removed;
        model.assert_queries_match_model(
            &database,
            &query,
            database.arrival_bounds().last.saturating_sub(choices[5].into()),
        );
        assert!(!database.take_found_damaged_event_flag());
    }

    database.enforce_limits(now_ms + 10_000).unwrap();
    for table in ["segment", "block", "block_content", "label", "erasure"] {
        assert_eq!(count_rows(&database, table), 0, "{}", table);
    }
}

#[test]
fn queries_match_the_model_in_seeded_runs() {
    seeded_values(prop::collection::vec(any_step(), 200), 2).into_iter().for_each(check_queries_after_each_step);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    #[ignore = "slow"]
    fn queries_return_what_was_committed_and_not_removed(steps in prop::collection::vec(any_step(), 1..300)) {
        check_queries_after_each_step(steps);
    }
}
