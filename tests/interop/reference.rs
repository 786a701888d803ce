//! Compatibility with the reference relay. `tests/reference/install` downloads it, with the SDK's own test suites.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::python::interpreter;
use crate::support::Relay;
use crate::support::program::expect_success;
use crate::tool;

/// Returns the Python interpreter, if the reference relay is installed.
fn installed() -> Option<PathBuf> {
    let sdk = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/reference");
    if !sdk.join("tests/fixtures/relay/node_modules/ws").is_dir() {
        crate::support::skip("the reference relay", "run tests/reference/install");
        return None;
    }
    interpreter()
}

#[test]
fn sdk_smoke_suites_give_the_same_results_as_on_the_reference_relay() {
    let Some(python) = installed() else { return };
    let relay = Relay::start(|options| {
        options.token("sesame");
    });
    let mut command = tool::command(python, &relay);
    command.args(["-B", concat!(env!("CARGO_MANIFEST_DIR"), "/tests/reference/smoke.py")]);
    expect_success(command.env("AEP_RELAY", format!("http://{}", relay.address())).env("AEP_TOKEN", "sesame"));
}

#[test]
#[cfg(feature = "client")]
fn every_difference_from_the_reference_relay_is_documented() {
    let Some(python) = installed() else { return };
    let suite = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/reference/differential.py");
    expect_success(Command::new(python).args(["-B", suite, env!("CARGO_BIN_EXE_aep-relay")]));
}
