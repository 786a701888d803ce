//! Compatibility with the reference relay. `tests/reference/install` downloads it, with the SDK's own test suites.

use std::path::PathBuf;
use std::process::Command;

use crate::python::python_with_sdk;
use crate::support::program::expect_success;
use crate::support::{Relay, require};
use crate::tool;

/// Checks that the reference relay is installed, and returns the Python interpreter.
fn require_reference_relay() -> PathBuf {
    require::reference_relay_directory();
    python_with_sdk()
}

#[test]
#[ignore = "needs Python and the reference relay"]
fn sdk_smoke_suites_give_the_same_results_as_on_the_reference_relay() {
    let python = require_reference_relay();
    let relay = Relay::start(|options| {
        options.token("sesame");
    });
    let mut command = tool::command_with_relay_env(python, &relay);
    command.args(["-B", concat!(env!("CARGO_MANIFEST_DIR"), "/tests/reference/smoke.py")]);
    expect_success(command.env("AEP_RELAY", format!("http://{}", relay.address())).env("AEP_TOKEN", "sesame"));
}

#[test]
#[ignore = "needs Python and the reference relay"]
#[cfg(feature = "client")]
fn every_difference_from_the_reference_relay_is_documented() {
    let python = require_reference_relay();
    let suite = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/reference/differential.py");
    expect_success(Command::new(python).args(["-B", suite, env!("CARGO_BIN_EXE_aep-relay")]));
}
