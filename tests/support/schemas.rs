//! Validates events against the protocol's JSON Schemas in `AEP_TEST_SCHEMAS`, with Python's `jsonschema`.

use std::io::Write;
use std::process::{Command, Stdio};

use crate::support::require;

/// Asserts that the envelope and the payload of every event are valid. Each event is one line of JSON.
#[track_caller]
pub fn assert_events_valid(events: &[impl AsRef<str>]) {
    assert!(!events.is_empty(), "there are no events to validate");
    let report = run_validator(events);
    assert_eq!(report, format!("checked {}\n", events.len()));
}

/// Returns the validator's output.
pub fn run_validator(events: &[impl AsRef<str>]) -> String {
    let mut command = Command::new(require::python_with_modules(&["jsonschema"]));
    let directory = require::test_data_path("aep-schemas");
    command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/support/schemas.py")).arg(directory);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    for event in events {
        writeln!(child.stdin.as_mut().unwrap(), "{}", event.as_ref()).unwrap();
    }
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}
