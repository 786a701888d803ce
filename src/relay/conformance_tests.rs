//! Runs the public conformance data directly against the capture and filter code (protocol §5, §8).

use serde_json::{Map, Value, json};

use crate::relay::capture::{FieldRewrite, Lowered, TYPES, lower, sensitive_fields};
use crate::relay::event::{Capture, Event, testing};
use crate::relay::filter::{Filter, FilterError};
use crate::require;

/// Parses a file of the conformance data.
fn parse_conformance_file(name: &str) -> Value {
    serde_json::from_str(&require::test_data_text(&format!("aep/{name}"))).unwrap()
}

fn with_parsed_event<R>(event: &Value, inspect: impl FnOnce(Event<'_>) -> R) -> R {
    testing::with_parsed_event(event.to_string().as_bytes(), inspect)
}

/// Adds the attributes that a test case omits, as required by the scope of the event's type.
fn with_required_attributes(event: &Value) -> Value {
    let mut members = event.as_object().unwrap().clone();
    let agent_scoped = members["type"].as_str().unwrap().starts_with("agent.");
    let mut defaults = json!({
        "aep": "0.1", "id": "e1", "time": "2026-01-01T00:00:00Z", "source": "src", "agent": "other",
    });
    if agent_scoped {
        members.remove("session");
    } else {
        defaults["session"] = json!("other");
        defaults["seq"] = json!(0);
    }
    for (name, value) in defaults.as_object().unwrap() {
        members.entry(name.clone()).or_insert_with(|| value.clone());
    }
    members.into()
}

#[test]
#[ignore = "needs test data"]
fn capture_annotations_match_the_conformance_data() {
    let file = parse_conformance_file("capture-levels.json");
    let public = file["types"].as_object().unwrap();
    assert!(public.len() >= 44, "{} types", public.len());
    let ours: Map<String, Value> = TYPES
        .iter()
        .map(|&(kind, _)| {
            let removed = sensitive_fields(kind).unwrap().iter().filter(|field| field.below == FieldRewrite::Removed);
            let levels: Map<String, Value> =
                removed.map(|field| (field.path.to_owned(), field.minimum.as_str().into())).collect();
            (kind.to_owned(), levels.into())
        })
        .collect();
    assert_eq!(&ours, public);
}

#[test]
#[ignore = "needs test data"]
fn capture_lowering_follows_the_conformance_cases() {
    let file = parse_conformance_file("downlevel.json");
    let cases = file["cases"].as_array().unwrap();
    assert!(cases.len() >= 18, "{} cases", cases.len());
    for case in cases {
        let name = case["name"].as_str().unwrap();
        let ceiling: Capture = case["ceiling"].as_str().unwrap().parse().unwrap();
        let mut out = Vec::new();
        let delivered: Value = with_parsed_event(&case["event"], |event| match lower(&event, ceiling, &mut out) {
            Lowered::Unchanged => serde_json::from_slice(event.raw()).unwrap(),
            Lowered::Rewritten(_) => serde_json::from_slice(&out).unwrap(),
        });
        let mut expected = case["event"].clone();
        expected["capture"] = case["expect_capture"].clone();
        expected["data"] = case["expect_data"].clone();
        if expected["data"].is_null() {
            expected.as_object_mut().unwrap().remove("data");
        }
        assert_eq!(delivered, expected, "{name}");
        assert_eq!(with_parsed_event(&delivered, |event| event.capture().as_str()), case["expect_capture"], "{name}");
    }
}

#[test]
#[ignore = "needs test data"]
fn filter_matching_follows_the_conformance_cases() {
    let file = parse_conformance_file("attr-match.json");
    let cases = file["match"].as_array().unwrap();
    assert!(cases.len() >= 14, "{} cases", cases.len());
    for case in cases {
        let name = case["name"].as_str().unwrap();
        let filter = Filter::parse(case["filter"].to_string().as_bytes(), 1024).unwrap();
        let matched = with_parsed_event(&with_required_attributes(&case["event"]), |event| filter.matches(&event));
        assert_eq!(matched, case["match"], "{name}");
    }
}

#[test]
#[ignore = "needs test data"]
fn invalid_filters_of_the_public_cases_are_refused() {
    let file = parse_conformance_file("attr-match.json");
    let cases = file["invalid"].as_array().unwrap();
    assert!(cases.len() >= 10, "{} cases", cases.len());
    for case in cases {
        let refused = Filter::parse(case["filter"].to_string().as_bytes(), 1024);
        assert!(matches!(refused, Err(FilterError::Invalid(_))), "{}: {refused:?}", case["name"]);
    }
}
