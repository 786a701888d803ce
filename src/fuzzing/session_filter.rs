//! Parses the first input line as an event type, and the rest as a subscription's payload. An accepted filter and the
//! index must both agree with a simple reference matcher.
use crate::sessions::filter::index::FilterIndex;
use crate::sessions::filter::{SessionFilter, Subject};
use crate::wire::json::{Kind, Value, scan};

/// Matches a type by segments. `*` matches one segment, or one or more at the end of the pattern.
fn pattern_matches_type(pattern: &[&str], kind: &[&str]) -> bool {
    match (pattern, kind) {
        (["*"], [_, ..]) | ([], []) => true,
        ([wanted, pattern @ ..], [segment, kind @ ..]) => {
            (*wanted == "*" || wanted == segment) && pattern_matches_type(pattern, kind)
        }
        _ => false,
    }
}

/// Returns the strings of a member that is a string or an array. An absent member has none.
fn member_values(payload: Value<'_>, name: &str) -> Vec<String> {
    let value = payload.non_null_member(name);
    let alone = value.filter(|value| value.kind == Kind::String);
    let any = alone.into_iter().chain(value.into_iter().flat_map(|value| value.elements()));
    any.map(|value| value.string().expect("a filter's values are strings").into_owned()).collect()
}

fn filter_matches_event(payload: Value<'_>, event: &Subject<'_>) -> bool {
    let kind: Vec<&str> = event.kind.split('.').collect();
    let types = member_values(payload, "types");
    let exact = [
        ("source", Some(event.source)),
        ("target", event.target),
        ("topic", event.topic),
        ("session_id", event.session_id),
        ("conversation_id", event.conversation_id),
        ("task_id", event.task_id),
    ];
    (types.is_empty()
        || types.iter().any(|pattern| pattern_matches_type(&pattern.split('.').collect::<Vec<_>>(), &kind)))
        && exact.into_iter().all(|(name, value)| {
            let any = member_values(payload, name);
            any.is_empty() || any.iter().any(|wanted| Some(wanted.as_str()) == value)
        })
}

/// Runs the checks of the `session_filter` fuzz target.
pub fn fuzz_session_filter(input: &[u8]) {
    let Some(end) = input.iter().position(|byte| *byte == b'\n') else { return };
    let (Ok(kind), Ok(document)) = (str::from_utf8(&input[..end]), scan(&input[end + 1..])) else { return };
    let Ok(filter) = SessionFilter::read(document.root) else { return };
    let event = Subject {
        kind,
        source: "a",
        target: Some("a"),
        topic: Some("a"),
        session_id: Some("a"),
        conversation_id: Some("a"),
        task_id: None,
    };
    assert_eq!(filter.matches(&event), filter_matches_event(document.root, &event));

    let mut index = FilterIndex::default();
    index.insert(&filter, 1);
    let mut found = Vec::new();
    index.candidates(&event, &mut found);
    assert!(found.len() <= 1);
    assert!(!filter.matches(&event) || found == [1]);
    index.remove(&filter, 1);
    assert!(index.is_empty());
}
