//! Checks `/openapi.json` against the running relay with Python's tools. The scripts are in `openapi/`.

use std::path::Path;

use crate::support::*;

const ADMIN_TOKEN: &str = "operator";

/// Starts a relay that has every route except those of failover.
fn start_relay() -> Relay {
    Relay::start(|options| {
        options.token("sesame").env("AEP_ADMIN", "127.0.0.1:0").env("AEP_ADMIN_TOKEN", ADMIN_TOKEN);
        options.env("AEP_SESSIONS", "on").env("AEP_DEVICES", "on").env("AEP_HISTORY", "on");
        options.env("AEP_DATA_DIR", scratch_path("openapi-data").display());
        // A small write queue lets a test cause a `dropped` frame with little data.
        options.env("AEP_MAX_BODY", "256KiB").env("AEP_DEVICE_FRAME_BYTES", "256KiB").env("AEP_QUEUE_BYTES", "2MiB");
    })
}

/// Runs a script against a new relay. The script imports these `modules`.
#[track_caller]
fn run_python_script_against_relay(name: &str, modules: &[&str]) {
    let python = require::python_with_modules(modules);
    let relay = start_relay();
    let mut command = tool::command_with_relay_env(python, &relay);
    command.arg("-B").arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/interop/openapi").join(name));
    command.env("ADMIN_URL", format!("http://{}", relay.admin_address())).env("ADMIN_TOKEN", ADMIN_TOKEN);
    // The order of Python's sets must not change the generated requests.
    command.env("PYTHONHASHSEED", "0");
    // Hypothesis writes caches into the working directory.
    let output = command.current_dir(scratch_directory("openapi-script")).output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stdout}\n{stderr}");
}

#[test]
#[ignore = "needs Python"]
fn descriptions_are_valid_openapi() {
    run_python_script_against_relay("validate.py", &["openapi_spec_validator", "requests"]);
}

#[test]
#[ignore = "needs Python"]
fn responses_to_generated_requests_match_the_descriptions() {
    run_python_script_against_relay("generated_requests.py", &["schemathesis"]);
}

#[test]
#[ignore = "needs Python"]
fn frames_of_every_type_match_their_schemas() {
    run_python_script_against_relay("frames.py", &["jsonschema", "requests", "websockets"]);
}
