//! Tests of filter parsing and matching, and of the index against a linear search.

use proptest::prelude::*;
use serde_json::{Value as Json, json};

use super::index::FilterIndex;
use super::*;
use crate::wire::json::scan;

fn parse_filter(payload: &str) -> Result<SessionFilter, Cow<'static, str>> {
    SessionFilter::read(scan(payload.as_bytes()).unwrap().root)
}

const EVENT: Subject<'_> = Subject {
    kind: "task.created",
    source: "agent:planner",
    target: Some("agent:researcher"),
    topic: None,
    session_id: Some("sess_01"),
    conversation_id: None,
    task_id: Some("task_01"),
};

#[test]
fn filter_needs_one_matching_value_per_member() {
    for (payload, matches) in [
        (r#"{"types":"task.created"}"#, true),
        (r#"{"types":["memory.*","task.*"]}"#, true),
        (r#"{"types":["memory.*","context.*"]}"#, false),
        (r#"{"types":"*","target":"agent:researcher","task_id":["task_02","task_01"]}"#, true),
        (r#"{"types":"*","target":"agent:researcher","task_id":"task_02"}"#, false),
        (r#"{"source":"agent:planner","session_id":"sess_01"}"#, true),
        (r#"{"source":"agent:*"}"#, false),
        (r#"{"source":"agent:Planner"}"#, false),
        (r#"{"topic":"news"}"#, false),
        (r#"{"types":"*","conversation_id":"conv_01"}"#, false),
        (r#"{"types":"*","conversation_id":null,"from_cursor":7,"delivery_mode":[],"other":{}}"#, true),
        (r#"{"t\u0079pes":"task.\u0063reated","types":"no"}"#, true),
    ] {
        assert_eq!(parse_filter(payload).map(|filter| filter.matches(&EVENT)), Ok(matches), "{payload}");
    }
}

#[test]
fn malformed_filter_error_names_the_broken_rule() {
    const NONE: &str = "a filter needs at least one of types, source, target or topic";
    const PATTERN: &str = "types must be dotted names such as task.failed, or patterns such as task.* or *.failed";
    for (payload, rule) in [
        ("{}", NONE),
        ("null", NONE),
        (r#"["types"]"#, NONE),
        (r#"{"types":null,"session_id":"s","conversation_id":"c","task_id":"t"}"#, NONE),
        (r#"{"types":"a","task_id":[]}"#, "task_id must not be an empty array"),
        (r#"{"source":""}"#, "source must be a non-empty string or an array of them"),
        (r#"{"source":7}"#, "source must be a non-empty string or an array of them"),
        (r#"{"topic":["a",null]}"#, "topic must be a non-empty string or an array of them"),
        (r#"{"topic":[["a"]]}"#, "topic must be a non-empty string or an array of them"),
        (r#"{"target":{}}"#, "target must be a non-empty string or an array of them"),
        (r#"{"types":"a","session_id":"\ud800"}"#, "session_id must be a non-empty string or an array of them"),
        (r#"{"types":"task.**"}"#, PATTERN),
        (r#"{"types":["task.*","ta*k.a"]}"#, PATTERN),
        (r#"{"types":"task."}"#, PATTERN),
    ] {
        assert_eq!(parse_filter(payload).map_err(Cow::into_owned), Err(rule.to_owned()), "{payload}");
    }
}

#[test]
fn a_filter_has_at_most_256_values_altogether() {
    let payload = |sources: usize| json!({ "types": vec!["a"; 6], "source": vec!["a"; sources] }).to_string();
    assert!(parse_filter(&payload(250)).is_ok());
    assert_eq!(
        parse_filter(&payload(251)).map_err(Cow::into_owned),
        Err("more than 256 values in one filter".to_owned())
    );
}

fn build_index(payloads: &[&str]) -> FilterIndex<usize> {
    let mut index = FilterIndex::default();
    for (key, payload) in payloads.iter().enumerate() {
        index.insert(&parse_filter(payload).unwrap(), key);
    }
    index
}

#[test]
fn index_finds_only_filters_whose_members_all_match() {
    let index = build_index(&[
        r#"{"types":"*","task_id":"task_02"}"#,
        r#"{"types":"no","task_id":"task_01"}"#,
        r#"{"types":"task.*","target":"agent:writer"}"#,
        r#"{"types":"no","source":["agent:planner","agent:writer"]}"#,
        r#"{"types":["task.created","task.*","task.*.a","*"]}"#,
        r#"{"types":["task.failed","memory.*"]}"#,
        r#"{"types":"*.failed"}"#,
        r#"{"topic":"news"}"#,
        r#"{"types":"*.created","task_id":"task_01"}"#,
        r#"{"types":"task.*","source":["agent:planner","agent:writer"]}"#,
    ]);
    assert_eq!(find_candidates(&index, &EVENT), [4, 8, 9]);
}

fn find_candidates(index: &FilterIndex<usize>, event: &Subject<'_>) -> Vec<usize> {
    let mut found = Vec::new();
    index.candidates(event, &mut found);
    found
}

/// An event that has the value `v7` for every member, and in both segments of its type.
const SEVENTH: Subject<'_> = Subject {
    kind: "v7.v7",
    source: "v7",
    target: Some("v7"),
    topic: Some("v7"),
    session_id: Some("v7"),
    conversation_id: Some("v7"),
    task_id: Some("v7"),
};

/// Returns a rule of every form, as a member and its value. Only the rules for the number 7 match [`SEVENTH`].
fn rules_for(number: usize) -> Vec<(&'static str, Json)> {
    let value = format!("v{number}");
    let exact = ["source", "target", "topic", "session_id", "conversation_id", "task_id"];
    let types = [format!("{value}.{value}"), format!("{value}.*"), format!("*.{value}")];

    let alone = exact.map(|name| (name, value.clone())).into_iter().chain(types.map(|kind| ("types", kind)));
    alone.flat_map(|(name, value)| [(name, json!(value)), (name, json!([value, "all", "others"]))]).collect()
}

/// Checks that [`SEVENTH`] has exactly the matching filters as candidates, however they arrive and leave.
fn assert_only_matches_are_candidates(payloads: &[Json]) {
    let filters: Vec<_> = payloads.iter().map(|payload| parse_filter(&payload.to_string()).unwrap()).collect();
    let matching: Vec<_> = (0..filters.len()).filter(|key| filters[*key].matches(&SEVENTH)).collect();
    assert!(!matching.is_empty(), "{}", payloads[0]);

    let forward: Vec<_> = filters.iter().enumerate().collect();
    let backward = forward.iter().copied().rev().collect();
    for order in [forward, backward] {
        let mut index = FilterIndex::default();
        for &(key, filter) in &order {
            index.insert(filter, key);
        }
        assert_eq!(find_candidates(&index, &SEVENTH), matching, "{}", payloads[0]);

        for &(key, filter) in &order {
            index.remove(filter, key);
            index.insert(filter, key);
        }
        assert_eq!(find_candidates(&index, &SEVENTH), matching, "{}", payloads[0]);
    }
}

#[test]
fn any_member_narrows_filters_that_share_any_other() {
    for (shared, value) in rules_for(7) {
        for (form, (own, _)) in rules_for(0).into_iter().enumerate().filter(|(_, (own, _))| *own != shared) {
            let payload = |number| {
                // Not every pair of members is a valid filter by itself.
                let mut payload = json!({ "types": "*" });
                payload[shared] = value.clone();
                payload[own] = rules_for(number).swap_remove(form).1;
                payload
            };
            assert_only_matches_are_candidates(&(0..10).map(payload).collect::<Vec<_>>());
        }
    }
}

#[test]
fn members_narrow_together_when_each_value_is_shared() {
    let payload = |number| json!({ "topic": format!("v{}", number / 20), "target": format!("v{}", number % 20) });
    assert_only_matches_are_candidates(&(0..400).map(payload).collect::<Vec<_>>());
}

#[test]
fn list_with_too_many_combinations_is_not_indexed_but_later_members_are() {
    let values = |count| (0..count).map(|number| format!("v{}", number + 7)).collect::<Vec<_>>();
    let payload = |count| json!({ "topic": values(count), "target": values(count), "source": "v7" }).to_string();
    let index = build_index(&[&payload(4), &payload(5)]);

    assert_eq!(find_candidates(&index, &SEVENTH), [0, 1]);
    assert_eq!(find_candidates(&index, &Subject { target: Some("no"), ..SEVENTH }), [1]);
    assert!(find_candidates(&index, &Subject { topic: Some("no"), ..SEVENTH }).is_empty());
    assert!(find_candidates(&index, &Subject { source: "no", ..SEVENTH }).is_empty());
}

#[test]
fn patterns_with_a_wildcard_in_every_position_need_few_lookups() {
    let pattern =
        |stars: u32| (0..9).map(|at| if stars >> at & 1 == 1 { "*" } else { "a" }).collect::<Vec<_>>().join(".");
    let payloads: Vec<_> = (1..512).map(|stars| json!({ "types": pattern(stars) }).to_string()).collect();
    let index = build_index(&payloads.iter().map(String::as_str).collect::<Vec<_>>());

    assert_eq!(index.lookup_count(), 20);
    assert_eq!(find_candidates(&index, &Subject { kind: &pattern(0), ..EVENT }).len(), payloads.len());
}

#[test]
fn pattern_with_more_segments_than_are_indexed_is_found() {
    let head = "a.".repeat(40);
    let index = build_index(&[&json!({ "types": format!("{head}*.b") }).to_string()]);
    assert_eq!(find_candidates(&index, &Subject { kind: &format!("{head}c.b"), ..EVENT }), [0]);
}

#[test]
fn removing_a_subscription_keeps_the_others() {
    let mut index = build_index(&[r#"{"types":["task.*","task.created"]}"#, r#"{"types":"task.*"}"#]);
    // A subscription that ends and is then rolled back is removed twice.
    for _ in 0..2 {
        index.remove(&parse_filter(r#"{"types":["task.created","task.*"]}"#).unwrap(), 0);
        assert_eq!(find_candidates(&index, &EVENT), [1]);
    }
    index.remove(&parse_filter(r#"{"types":"task.*"}"#).unwrap(), 1);
    assert!(index.is_empty());
}

/// Generates filters from few values, so that they often match and overlap.
fn filter_payload_strategy() -> impl Strategy<Value = Json> {
    let patterns = prop::collection::vec("([ab*]\\.){0,3}[ab*]", 1..4);
    // Several long lists have more combinations than the index stores.
    let list = || prop_oneof![prop::collection::vec("[ab]", 1..3), prop::collection::vec("[a-h]", 6..12)];
    let values = || prop::option::weighted(0.3, list());
    (prop::option::weighted(0.8, patterns), prop::array::uniform6(values())).prop_map(|(types, values)| {
        let [source, target, topic, session_id, conversation_id, task_id] = values;
        json!({
            "types": types, "source": source, "target": target, "topic": topic,
            "session_id": session_id, "conversation_id": conversation_id, "task_id": task_id,
        })
    })
}

proptest! {
    #[test]
    fn index_agrees_with_a_linear_search(
        payloads in prop::collection::vec(filter_payload_strategy(), 0..30),
        mut gone in prop::collection::vec(any::<bool>(), 30),
        returning in prop::collection::vec(0..30_usize, 0..10),
        kind in "([ab]\\.){0,3}[ab]",
        source in "[ab]",
        values in prop::array::uniform5(prop::option::weighted(0.8, "[ab]")),
    ) {
        let [target, topic, session_id, conversation_id, task_id] = values.each_ref().map(Option::as_deref);
        let event = Subject { kind: &kind, source: &source, target, topic, session_id, conversation_id, task_id };
        let filters: Vec<_> = payloads.iter().filter_map(|payload| parse_filter(&payload.to_string()).ok()).collect();

        let mut index = FilterIndex::default();
        for (key, filter) in filters.iter().enumerate() {
            index.insert(filter, key);
        }
        for (key, filter) in filters.iter().enumerate().filter(|(key, _)| gone[*key]) {
            index.remove(filter, key);
        }
        for key in returning.into_iter().filter(|key| *key < filters.len()) {
            if std::mem::take(&mut gone[key]) {
                index.insert(&filters[key], key);
            }
        }

        let mut found = find_candidates(&index, &event);
        prop_assert!(found.is_sorted_by(|one, next| one < next), "{found:?}");

        found.retain(|key| filters[*key].matches(&event));
        let matching = |(key, filter): &(usize, &SessionFilter)| !gone[*key] && filter.matches(&event);
        let expected: Vec<usize> = filters.iter().enumerate().filter(matching).map(|(key, _)| key).collect();
        prop_assert_eq!(found, expected);

        for (key, filter) in filters.iter().enumerate().filter(|(key, _)| !gone[*key]) {
            index.remove(filter, key);
        }
        prop_assert!(index.is_empty());
    }
}

#[test]
fn star_matches_one_segment_or_all_trailing_ones() {
    for (pattern, covered, others) in [
        ("*", &["a", "a.b", "a.b.c"][..], &[][..]),
        ("a.b", &["a.b"], &["a", "a.c", "a.b.c", "b.a.b"]),
        ("a.*", &["a.b", "a.b.c"], &["a", "ab.c", "b.a"]),
        ("*.b", &["a.b"], &["b", "a.c", "a.a.b", "a.b.b"]),
        ("a.*.c", &["a.b.c"], &["a.c", "a.b.b.c", "a.b.c.c"]),
        ("*.*", &["a.b", "a.b.c"], &["a"]),
        ("a.*.*", &["a.b.c", "a.b.c.d"], &["a.b", "a"]),
    ] {
        assert!(is_valid_pattern(pattern));
        assert!(covered.iter().all(|kind| matches_type(pattern, kind)), "{pattern}");
        assert!(!others.iter().any(|kind| matches_type(pattern, kind)), "{pattern}");
    }
}

#[test]
fn partial_star_and_empty_segment_are_invalid() {
    for pattern in ["task.**", "**", "ta*k", "task*", "*task.a", "", ".", "task.", ".*", "a..b"] {
        assert!(!is_valid_pattern(pattern), "{pattern}");
    }
}
