//! Validates events against the protocol's JSON Schemas in `AEP_TEST_SCHEMAS`, with Python's `jsonschema`.

use std::io::Write;
use std::process::{Command, Stdio};

/// Asserts that the envelope and the payload of every event are valid. Each event is one line of JSON.
#[track_caller]
pub fn assert_valid(events: &[impl AsRef<str>]) {
    assert!(!events.is_empty(), "there are no events to validate");
    if let Some(report) = report(events) {
        assert_eq!(report, format!("checked {}\n", events.len()));
    }
}

/// Returns the validator's output, or `None` if the schemas or `jsonschema` are missing.
fn report(events: &[impl AsRef<str>]) -> Option<String> {
    let python = || Command::new(std::env::var_os("AEP_PYTHON").unwrap_or_else(|| "python3".into()));
    let is_installed = python().args(["-c", "import jsonschema"]).output().is_ok_and(|output| output.status.success());
    let Some(directory) = std::env::var_os("AEP_TEST_SCHEMAS").filter(|_| is_installed) else {
        crate::support::skip(
            "the AEP schemas and Python's jsonschema",
            "set AEP_TEST_SCHEMAS and AEP_PYTHON; see docs/contributing/development.md",
        );
        return None;
    };
    let mut command = python();
    command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/interop/schemas.py")).arg(directory);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    for event in events {
        writeln!(child.stdin.as_mut().unwrap(), "{}", event.as_ref()).unwrap();
    }
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "{output:?}");
    Some(String::from_utf8(output.stdout).unwrap())
}

#[test]
fn the_validator_reports_envelope_and_payload_violations() {
    let event = crate::support::command("control.cancel", "s").without("agent").build();
    if let Some(report) = report(&[event]) {
        assert!(report.contains("'agent' is a required") && report.contains("'scope' is a required"), "{report}");
    }
}
