//! The protocol's schemas allow any extra member, so a valid event can still use a name that no real agent sends. These
//! tests check that every member that the page summarizes, and that the demo publishes, is one that a schema declares.

use std::collections::BTreeMap;
use std::fs;

use serde_json::Value;

use crate::support::require;

#[path = "../../../src/commands/demo/script.rs"]
mod demo_script;

/// Returns the payload schemas by event type.
fn payload_schemas_by_type() -> BTreeMap<String, Value> {
    let directory = require::test_data_path("aep-schemas");
    let schemas = fs::read_dir(directory).unwrap().filter_map(|entry| {
        let path = entry.unwrap().path();
        let kind = path.file_name()?.to_str()?.strip_suffix(".schema.json").filter(|kind| *kind != "aep-event")?;
        Some((kind.to_owned(), serde_json::from_slice(&fs::read(&path).unwrap()).unwrap()))
    });
    schemas.collect()
}

/// Returns whether the schema declares a dotted path. A member's own name may contain dots.
fn schema_declares_member_path(schema: &Value, path: &str) -> bool {
    let members = &schema["properties"];
    !members[path].is_null()
        || path.split_once('.').is_some_and(|(name, rest)| schema_declares_member_path(&members[name], rest))
}

/// Returns the members of `value`, at any depth, that are missing from an object for which the schema lists members.
fn undeclared_members(schema: &Value, value: &Value) -> Vec<String> {
    match (value, schema["properties"].as_object()) {
        (Value::Array(items), _) => items.iter().flat_map(|item| undeclared_members(&schema["items"], item)).collect(),
        (Value::Object(members), Some(declared)) => members
            .iter()
            .flat_map(|(name, value)| declared.get(name).map_or(vec![name.clone()], |of| undeclared_members(of, value)))
            .collect(),
        _ => Vec::new(),
    }
}

#[test]
#[ignore = "needs test data"]
fn the_page_summarizes_each_type_by_members_of_its_schema() {
    let schemas = payload_schemas_by_type();
    let source = include_str!("../../../src/web/shared/words.js");
    let table = source.split_once("const SUMMARIES = ").unwrap().1.split_once(";\n").unwrap().0;
    let summaries: BTreeMap<String, String> = serde_json::from_str(table).unwrap();
    assert!(!schema_declares_member_path(&schemas["tool.requested"], "input.command"));
    for (kind, paths) in &summaries {
        for path in paths.split([' ', '|']) {
            assert!(schema_declares_member_path(&schemas[kind], path), "the schema of {kind} has no {path}");
        }
    }
    for (kind, schema) in &schemas {
        let has_members = schema["properties"].as_object().is_some_and(|members| !members.is_empty());
        assert_eq!(summaries.contains_key(kind), has_members, "{kind}");
    }
}

#[test]
#[ignore = "needs test data"]
fn the_demo_scripts_use_only_members_of_the_schemas() {
    let schemas = payload_schemas_by_type();
    assert_eq!(undeclared_members(&schemas["tool.requested"], &serde_json::json!({"tool": {"id": 1}})), ["id"]);
    let starts = demo_script::AGENTS.map(|(_, session, _)| ("session.started", "info", session));
    let runs = demo_script::AGENTS.iter().flat_map(|(_, _, run)| *run);
    let reactions = demo_script::REACTIONS.iter().flat_map(|(_, events)| *events);
    for (kind, _, data) in starts.iter().chain(runs).chain(reactions) {
        let mut found = undeclared_members(&schemas[*kind], &serde_json::from_str(data).unwrap());
        // The hooks add this member to their requests too.
        found.retain(|name| name != "command_range");
        assert!(found.is_empty(), "the schema of {kind} has no {found:?}");
    }
}
