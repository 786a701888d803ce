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
fn index_finds_candidates_by_each_filters_most_selective_member_only() {
    let index = build_index(&[
        r#"{"types":"*","task_id":"task_02"}"#,
        r#"{"types":"no","task_id":"task_01"}"#,
        r#"{"types":"task.*","target":"agent:writer"}"#,
        r#"{"types":"no","source":["agent:planner","agent:writer"]}"#,
        r#"{"types":["task.created","task.*","task.*.a","*"]}"#,
        r#"{"types":["task.failed","memory.*"]}"#,
        r#"{"types":"*.failed"}"#,
        r#"{"topic":"news"}"#,
    ]);
    let mut found = Vec::new();
    index.candidates(&EVENT, &mut found);
    assert_eq!(found, [1, 3, 4, 6]);
}

#[test]
fn removing_a_subscription_keeps_the_others() {
    let mut index = build_index(&[r#"{"types":["task.*","task.created"]}"#, r#"{"types":"task.*"}"#]);
    index.remove(&parse_filter(r#"{"types":["task.created","task.*"]}"#).unwrap(), 0);
    let mut found = Vec::new();
    index.candidates(&EVENT, &mut found);
    assert_eq!(found, [1]);
    index.remove(&parse_filter(r#"{"types":"task.*"}"#).unwrap(), 1);
    assert!(index.is_empty());
}

/// Generates filters from few values, so that they often match and overlap.
fn filter_payload_strategy() -> impl Strategy<Value = Json> {
    let patterns = prop::collection::vec("([ab*]\\.){0,3}[ab*]", 1..4);
    let values = || prop::option::weighted(0.3, prop::collection::vec("[ab]", 1..3));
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
        gone in prop::collection::vec(any::<bool>(), 30),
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

        let mut found = Vec::new();
        index.candidates(&event, &mut found);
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
