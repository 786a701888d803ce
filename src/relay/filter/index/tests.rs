//! Tests of the filter index, including a comparison with a linear scan.

use proptest::prelude::*;

use super::crowding::CROWDED_TARGETS;
use super::*;
use crate::relay::event::testing::{with_event_from_members, with_parsed_event};
use crate::relay::filter::tests::{arbitrary_events, arbitrary_filters, restricted_filter};

fn parse_filter(text: &str) -> Filter {
    Filter::parse(text.as_bytes(), 100_000).unwrap()
}

fn find_candidates<T: Copy + Ord>(index: &Index<T>, members: &str) -> Vec<T> {
    let mut targets = Vec::new();
    with_event_from_members(members, |event| index.candidates(&event, &mut |target| targets.push(target)));
    targets.sort_unstable();
    targets
}

fn build_index(filters: &[&str]) -> Index<usize> {
    let mut index = Index::default();
    for (target, text) in filters.iter().enumerate() {
        index.insert(&parse_filter(text), target);
    }
    index
}

const EVENT: &str = r#""type":"tool.a.b","session":"s","seq":1,"agent":"a","run":"r","step":"t","tenant":"x","n":5"#;

#[test]
fn filters_are_indexed_by_their_most_selective_attribute() {
    // Each filter matches the event only in its most selective attribute, or only in the others.
    let index = build_index(&[
        r#"{"session":"s","agent":"no","type":"no.*"}"#,
        r#"{"session":"no","agent":"a","type":"tool.*"}"#,
        r#"{"agent":"a","tenant":"no","type":"no.a"}"#,
        r#"{"agent":"no","tenant":"x"}"#,
        r#"{"run":"r","agent":"no"}"#,
        r#"{"tenant":"x","type":"no.a"}"#,
        r#"{"tenant":"no","type":"tool.a.b"}"#,
        r#"{"type":"tool.a.b","severity":"error"}"#,
        r#"{"epoch":7}"#,
    ]);
    assert_eq!(find_candidates(&index, EVENT), [0, 2, 4, 5, 7, 8]);
}

#[test]
fn any_of_filters_are_indexed_under_each_value_and_found_once() {
    let index = build_index(&[
        r#"{"session":["a","s","b"]}"#,
        r#"{"tenant":["y","x",1]}"#,
        r#"{"n":["5",5,true]}"#,
        r#"{"type":["tool.a.b","tool.*","tool.a.*","run.*"]}"#,
        r#"{"type":["run.a","tool.a.b"]}"#,
        r#"{"n":["5",true]}"#,
    ]);
    assert_eq!(find_candidates(&index, EVENT), [0, 1, 2, 3, 4]);
}

#[test]
fn all_prefixes_of_a_type_are_found_among_similar_prefixes() {
    let index = build_index(&[
        r#"{"type":"tool.*"}"#,
        r#"{"type":"tool.a.*"}"#,
        r#"{"type":"tool.a.b.*"}"#,
        r#"{"type":"tool.a.a.*"}"#,
        r#"{"type":"tool.a-b.*"}"#,
        r#"{"type":"tool.0.*"}"#,
        r#"{"type":"too.*"}"#,
        r#"{"type":"tool-a.*"}"#,
        r#"{"type":"a.*"}"#,
        r#"{"type":"z.*"}"#,
    ]);
    assert_eq!(find_candidates(&index, EVENT), [0, 1]);
    assert_eq!(find_candidates(&index, r#""type":"tool.a.b.c","session":"s","seq":1"#), [0, 1, 2]);
    assert_eq!(find_candidates(&index, r#""type":"tool.b","session":"s","seq":1"#), [0]);
    assert_eq!(find_candidates(&index, r#""type":"agent.idle""#), [0; 0]);
}

#[test]
fn prefix_lookup_handles_a_type_of_a_million_tokens() {
    let mut index = build_index(&[r#"{"type":"tool.*"}"#, r#"{"type":"tool.a.a.a.*"}"#, r#"{"type":"tool.a.b.*"}"#]);
    index.insert(&parse_filter(&format!(r#"{{"type":"tool.{}b.*"}}"#, "a.".repeat(100_000))), 9);
    let long = format!(r#""type":"tool{}","session":"s","seq":1"#, ".a".repeat(1_000_000));
    assert_eq!(find_candidates(&index, &long), [0, 1]);
}

#[test]
fn unsatisfiable_filters_are_not_indexed() {
    assert!(build_index(&[r#"{"session":5}"#, r#"{"severity":"fatal"}"#]).is_empty());
    assert_eq!(Index::<usize>::footprint(&parse_filter(r#"{"session":5}"#)), 0);
    assert_eq!(Index::<usize>::footprint(&restricted_filter(r#"{"session":5}"#, r#"{"agent":"a"}"#)), 0);
}

#[test]
fn every_kind_of_entry_is_counted_and_found_until_it_is_removed() {
    let event = format!(r#"{EVENT},"flag":true"#);
    for (filter, grants) in [
        ("{}", "{}"),
        (r#"{"agent":"a"}"#, "{}"),
        (r#"{"tenant":"x"}"#, "{}"),
        (r#"{"n":5}"#, "{}"),
        (r#"{"flag":true}"#, "{}"),
        (r#"{"type":"tool.a.b"}"#, "{}"),
        (r#"{"type":"tool.*"}"#, "{}"),
        ("{}", r#"{"session":"s*"}"#),
        ("{}", r#"{"agent":"a"}"#),
    ] {
        let restricted = restricted_filter(filter, grants);
        let mut index = Index::default();
        assert_ne!(Index::<usize>::footprint(&restricted), 0, "{filter} {grants}");

        index.remove(&restricted, 1);
        index.insert(&restricted, 1);
        assert_eq!((find_candidates(&index, &event), index.is_empty()), (vec![1], false), "{filter} {grants}");

        index.remove(&restricted, 1);
        assert_eq!((find_candidates(&index, &event), index.is_empty()), (vec![], true), "{filter} {grants}");
    }
}

#[test]
fn a_filter_is_indexed_by_its_grants_only_if_all_are_more_selective() {
    // The event fails only the rule that should be indexed.
    for (filter, grants) in [
        (r#"{"agent":"no"}"#, r#"{"type":"tool.*"}"#),
        (r#"{"agent":"no"}"#, r#"{"session":"s"},{"type":"tool.*"}"#),
        (r#"{"agent":"a"}"#, r#"{"session":"no"},{"run":"no"}"#),
    ] {
        let mut index = Index::default();
        index.insert(&restricted_filter(filter, grants), 1);
        assert_eq!(find_candidates(&index, EVENT), [0; 0], "{filter} {grants}");
    }
}

#[test]
fn an_owner_indexes_only_the_named_sessions_that_it_owns() {
    let filter = parse_filter(r#"{"session":["s","t"]}"#);
    for (owned, expected) in [("s", &[1][..]), ("t", &[])] {
        let mut index = Index::default();
        index.insert_or_remove_for_owner(&filter, |name| name == owned, 1, RefCountChange::Insert);
        assert_eq!(find_candidates(&index, EVENT), expected);
    }
}

#[test]
fn only_the_grants_whose_prefix_matches_are_candidates() {
    let restricted = |team: usize| {
        restricted_filter(r#"{"type":"tool.*"}"#, &format!(r#"{{"session":["team-{team}/*","lobby-{team}"]}}"#))
    };
    let mut index = Index::default();
    (0..1000).for_each(|team| index.insert(&restricted(team), team));
    for (session, expected) in [("team-7/a", &[7][..]), ("team-70/", &[70]), ("lobby-7", &[7]), ("team-7", &[])] {
        assert_eq!(find_candidates(&index, &format!(r#""type":"tool.a","session":"{session}","seq":1"#)), expected);
    }
    (0..1000).for_each(|team| index.remove(&restricted(team), team));
    assert!(index.is_empty());
}

#[test]
fn filter_inserted_twice_stays_until_removed_twice() {
    let mut index = Index::default();
    let tool = parse_filter(r#"{"type":["tool.*","run.a"]}"#);
    let all = parse_filter("{}");
    index.insert(&tool, 1);
    index.insert(&tool, 1);
    index.insert(&all, 1);
    assert_eq!(
        find_candidates(&index, EVENT),
        [1, 1],
        "expected one match by prefix and one among the unfiltered entries"
    );
    index.remove(&tool, 1);
    assert_eq!(find_candidates(&index, EVENT), [1, 1]);
    index.remove(&tool, 1);
    assert_eq!(find_candidates(&index, EVENT), [1]);
    index.remove(&tool, 1);
    index.remove(&all, 2);
    assert_eq!(find_candidates(&index, EVENT), [1], "removing a missing entry should change nothing");
    index.remove(&all, 1);
    assert!(index.is_empty());
}

#[test]
fn removing_all_filters_frees_the_index() {
    let mut index = Index::default();
    let filters: Vec<Filter> = (0..10_000).map(|n| parse_filter(&format!(r#"{{"session":"s{n}"}}"#))).collect();
    for (target, filter) in filters.iter().enumerate() {
        index.insert(filter, target);
        index.insert(&Filter::everything(), target);
    }
    for (target, filter) in filters.iter().enumerate() {
        index.remove(filter, target);
        index.remove(&Filter::everything(), target);
    }
    assert!(index.is_empty());
    assert_eq!(index.attributes[0].capacity(), 0);
    assert_eq!(index.everything.capacity(), 0);
}

#[test]
fn an_event_has_few_candidates_among_filters_that_share_one_restriction() {
    // `#` stands for the filter's number. The event has every value of number 500.
    const RULES: [&str; 8] = [
        r#""session":"s#""#,
        r#""run":"r#""#,
        r#""agent":["a#","b#"]"#,
        r#""user":"u#""#,
        r#""n":#"#,
        r#""type":"tool.t#.a""#,
        r#""type":"tool.t#.*""#,
        r#""session":"s#*""#,
    ];
    let event = r#""type":"tool.t500.a","session":"s500","seq":1,"agent":"a500","run":"r500","user":"u500","n":500"#;
    let name = |rule: &str| rule.split(':').next().map(str::to_owned);

    for (shared, own) in RULES.iter().flat_map(|shared| RULES.map(|own| (*shared, own))) {
        let filter = |number: usize, granted: Option<usize>| {
            let rules = [shared.replace('#', "500"), own.replace('#', &number.to_string())];
            match granted {
                Some(at) => restricted_filter(&format!("{{{}}}", rules[1 - at]), &format!("{{{}}}", rules[at])),
                None => parse_filter(&format!("{{{}}}", rules.join(","))),
            }
        };

        for granted in [None, Some(0), Some(1)] {
            // Only a grant can have a prefix of sessions.
            let is_misplaced = |at: usize| [shared, own][at] == RULES[7] && granted != Some(at);
            if name(shared) == name(own) || is_misplaced(0) || is_misplaced(1) {
                continue;
            }

            let mut index = Index::default();
            (100..1000).for_each(|number| index.insert_only_filter(&filter(number, granted), number));
            let found = find_candidates(&index, event);
            assert!(
                found.contains(&500) && found.len() <= CROWDED_TARGETS + 1,
                "{shared} {own} {granted:?}: {found:?}"
            );

            (100..1000).for_each(|number| index.remove_only_filter(&filter(number, granted), number));
            assert!(index.is_empty(), "{shared} {own} {granted:?}");
        }
    }
}

proptest! {
    #[test]
    fn every_matching_filter_of_a_crowded_index_is_a_candidate_exactly_once(
        entered in prop::collection::vec(arbitrary_filters(), 1..6),
        gone in prop::collection::vec(any::<bool>(), 200),
        event in arbitrary_events(),
    ) {
        // Each filter has enough targets to crowd one key after another.
        let distinct: Vec<Filter> = entered.iter().map(|text| parse_filter(&text.to_string())).collect();
        let filters = || distinct.iter().cycle().take(gone.len()).enumerate();
        let mut index = Index::default();
        filters().for_each(|(target, filter)| index.insert_only_filter(filter, target));
        filters().filter(|(target, _)| gone[*target]).for_each(|(target, filter)| index.remove_only_filter(filter, target));

        with_parsed_event(event.to_string().as_bytes(), |event| {
            let mut targets = Vec::new();
            index.candidates(&event, &mut |target: usize| targets.push(target));
            targets.sort_unstable();
            targets.retain(|target| distinct[target % distinct.len()].matches(&event));

            let expected = filters().filter(|(target, filter)| !gone[*target] && filter.matches(&event));
            prop_assert_eq!(targets, expected.map(|(target, _)| target).collect::<Vec<_>>());
            Ok(())
        })?;

        filters().filter(|(target, _)| !gone[*target]).for_each(|(target, filter)| index.remove_only_filter(filter, target));
        prop_assert!(index.is_empty());
    }

    #[test]
    fn every_matching_filter_is_a_candidate_exactly_once(
        entered in prop::collection::vec(arbitrary_filters(), 0..12),
        gone in prop::collection::vec(any::<bool>(), 12),
        event in arbitrary_events(),
    ) {
        let filters: Vec<Filter> = entered.iter().map(|text| parse_filter(&text.to_string())).collect();
        let mut index = Index::default();
        for (target, filter) in filters.iter().enumerate() {
            index.insert(filter, target);
        }
        for (target, filter) in filters.iter().enumerate().filter(|(target, _)| gone[*target]) {
            index.remove(filter, target);
        }

        with_parsed_event(event.to_string().as_bytes(), |event| {
            let mut targets = Vec::new();
            index.candidates(&event, &mut |target: usize| targets.push(target));
            targets.sort_unstable();
            prop_assert!(targets.is_sorted_by(|a, b| a < b), "{targets:?}");
            prop_assert!(targets.iter().all(|target| !gone[*target]));
            for (target, filter) in filters.iter().enumerate().filter(|(target, _)| !gone[*target]) {
                prop_assert!(!filter.matches(&event) || targets.contains(&target), "{target}");
            }
            Ok(())
        })?;

        for (target, filter) in filters.iter().enumerate().filter(|(target, _)| !gone[*target]) {
            index.remove(filter, target);
        }
        prop_assert!(index.is_empty());
    }
}
