//! Compatibility with the reference relay. `tests/reference/install` downloads it, with the SDK's own test suites.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::python::interpreter;
use crate::support::Relay;
use crate::tool;

/// Returns the Python interpreter and the directory of the SDK's sources.
fn installed() -> Option<(PathBuf, PathBuf)> {
    let sdk = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/reference");
    if !sdk.join("tests/fixtures/relay/node_modules/ws").is_dir() {
        tool::skip("reference relay (run tests/reference/install)");
        return None;
    }
    Some((interpreter()?, sdk))
}

#[track_caller]
fn expect_success(command: &mut Command) -> String {
    let output = command.output().unwrap();
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{printed}");
    printed
}

/// Runs both smoke suites of the SDK, unchanged, against `url`, which leads to `relay`.
pub fn run_smoke_suites(relay: &Relay, url: &str) {
    let Some((python, sdk)) = installed() else { return };
    for suite in ["tests/smoke.py", "tests/smoke_aio.py"] {
        let mut command = tool::command("timeout", relay);
        command.arg("120").arg(&python).arg(sdk.join(suite));
        let printed = expect_success(command.env("AEP_RELAY", url).env("AEP_TOKEN", relay.token().unwrap()));
        assert!(!printed.contains("SKIP"), "{printed}");
    }
}

#[test]
fn sdk_smoke_suites_pass_with_default_settings() {
    let relay = Relay::start(|options| {
        options.token("sesame");
    });
    run_smoke_suites(&relay, &format!("http://{}", relay.address()));
}

#[test]
#[cfg(feature = "client")]
fn every_difference_from_the_reference_relay_is_documented() {
    let Some((python, _)) = installed() else { return };
    let suite = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/reference/differential.py");
    expect_success(Command::new(python).args(["-B", suite, env!("CARGO_BIN_EXE_aep-relay")]));
}
