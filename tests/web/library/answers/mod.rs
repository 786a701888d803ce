//! The npm package's publisher, reader and `ChatTransport`, with the AI SDK and React.
//!
//! The tests are in `src/web/library/test/`, and start their own relays. Those that `npm test` leaves out run here
//! against the packed package, in a directory that `create-project` fills.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::support::chromium::Chromium;
use crate::support::program::expect_success;
use crate::support::*;

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

#[track_caller]
fn require_node_packages() {
    let is_installed = |path: &&str| Path::new(ROOT).join(path).exists();
    let needed = ["src/web/library/node_modules/ai", "target/ci/vite/node_modules/vite", "target/ci/node22/bin/node"];
    require::unwrap_or_panic_with_remedy(
        "Node.js 22, the AI SDK, React and Vite",
        "bash .ci/run node_packages node_clients",
        needed.iter().all(is_installed).then_some(()),
    );
}

/// Returns a new directory with the scripts, the packed npm package and the packages that they import.
#[track_caller]
fn create_project() -> PathBuf {
    require_node_packages();
    let project = scratch_directory("answers");
    expect_success(Command::new(Path::new(ROOT).join("tests/web/library/answers/create-project")).arg(&project));
    project
}

/// Returns a command that runs a test file of `project`.
fn script_command(project: &Path, script: &str) -> Command {
    let mut command = Command::new(Path::new(ROOT).join("target/ci/node22/bin/node"));
    command.arg("--test-force-exit").arg(project.join(script));
    command.env("AEP_TEST_RELAY", Relay::binary_path()).current_dir(project);
    command
}

/// Runs a script, and shows its results if it fails.
#[track_caller]
fn expect_tests_pass(command: &mut Command) {
    let output = command.output().unwrap();
    let [results, errors] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(output.status.success(), "{results}{errors}");
}

#[track_caller]
fn scenarios_command(project: &Path, mode: &str) -> Command {
    let chromium = Chromium::find_executable();
    let mut command = script_command(project, "browser/scenarios.test.mjs");
    command.env("RELAY_MODE", mode).env("CHROMIUM", chromium);
    command
}

/// Returns a command for a script that uses the page of `docs/examples/chat`.
#[track_caller]
fn example_command(script: &str) -> Command {
    let chromium = Chromium::find_executable();
    let axe = require::env_variable("AEP_AXE", "axe-core");
    let mut command = script_command(&create_project(), script);
    command.env("CHROMIUM", chromium).env("AEP_AXE", axe);
    command
}

#[cfg(feature = "client")]
#[test]
#[ignore = "needs Node.js"]
fn the_library_passes_npm_test() {
    require_node_packages();
    let path = format!("{ROOT}/target/ci/node22/bin:{}", std::env::var("PATH").unwrap());
    let mut npm = Command::new("npm");
    npm.arg("test").current_dir(Path::new(ROOT).join("src/web/library"));
    expect_tests_pass(npm.env("PATH", path).env("AEP_TEST_RELAY", Relay::binary_path()));
}

#[test]
#[ignore = "needs Chromium"]
fn use_chat_passes_the_scenarios_in_memory() {
    expect_tests_pass(&mut scenarios_command(&create_project(), "memory"));
}

#[test]
#[ignore = "needs Chromium"]
fn use_chat_passes_the_scenarios_with_a_history() {
    expect_tests_pass(&mut scenarios_command(&create_project(), "history"));
}

#[cfg(feature = "cluster")]
#[test]
#[ignore = "needs Chromium"]
fn use_chat_passes_the_scenarios_in_a_cluster() {
    let nats_server = require::program_path("nats-server");
    let project = create_project();
    for script in ["relay/chats.test.mjs", "relay/record.test.mjs", "relay/transport.test.mjs"] {
        let mut command = script_command(&project, script);
        expect_tests_pass(command.env("RELAY_MODE", "cluster").env("NATS_SERVER", &nats_server));
    }
    expect_tests_pass(scenarios_command(&project, "cluster").env("NATS_SERVER", &nats_server));
}

#[cfg(feature = "client")]
#[test]
#[ignore = "needs Chromium"]
fn the_guide_works_as_written() {
    crate::support::network_namespace::run_isolated(|| {
        let python = require::python_with_modules(&["fastapi", "uvicorn"]);
        let guide = Path::new(ROOT).join("docs/guide/answers.md");
        expect_tests_pass(example_command("browser/guide.test.mjs").arg(guide).env("AEP_PYTHON", python));
    });
}

#[test]
#[ignore = "needs Chromium"]
fn the_example_lists_edits_regenerates_and_deletes_chats() {
    crate::support::network_namespace::run_isolated(|| {
        expect_tests_pass(&mut example_command("browser/controls.test.mjs"))
    });
}

#[test]
#[ignore = "needs Chromium"]
fn the_example_shows_each_outage_and_keeps_the_conversation() {
    crate::support::network_namespace::run_isolated(|| {
        expect_tests_pass(&mut example_command("browser/outages.test.mjs"))
    });
}
