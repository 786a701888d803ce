//! The npm package's publisher, reader and `ChatTransport`, with the AI SDK and React.
//!
//! The tests are the scripts beside this file, which start their own relays. To run one without Cargo, fill a directory
//! with `create-project`, and follow the usage in the script's first line.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::chromium::Chromium;
use crate::support::program::expect_success;
use crate::support::*;

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

/// Returns a new directory with the scripts, the packed npm package and the packages that they import.
#[track_caller]
fn create_project() -> PathBuf {
    let is_installed = |path: &&str| Path::new(ROOT).join("target/ci").join(path).exists();
    let needed = ["answers/node_modules/ai", "vite/node_modules/vite", "node22/bin/node"];
    require::unwrap_or_panic_with_remedy(
        "Node.js 22, the AI SDK, React and Vite",
        "bash .ci/run node_packages node_clients",
        needed.iter().all(is_installed).then_some(()),
    );
    let project = scratch_directory("answers");
    expect_success(Command::new(Path::new(ROOT).join("tests/interop/answers/create-project")).arg(&project));
    project
}

/// Returns a command that runs a script of `project`. Its first argument is the relay's executable.
fn script_command(project: &Path, script: &str) -> Command {
    let mut command = Command::new(Path::new(ROOT).join("target/ci/node22/bin/node"));
    command.arg(project.join(script)).arg(Relay::binary_path()).current_dir(project);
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
    command.arg(mode).env("CHROMIUM", chromium);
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

#[test]
#[ignore = "needs Node.js 22 and the AI SDK"]
fn the_publisher_and_the_reader_keep_their_rules() {
    let project = create_project();
    expect_tests_pass(&mut script_command(&project, "relay/rules.test.mjs"));
    expect_tests_pass(script_command(&project, "relay/chats.test.mjs").arg("history"));
}

#[test]
#[ignore = "needs Node.js 22 and the AI SDK"]
fn a_chat_keeps_its_record_and_survives_failed_connections() {
    let project = create_project();
    expect_tests_pass(script_command(&project, "relay/record.test.mjs").arg("history"));
    expect_tests_pass(script_command(&project, "relay/connections.test.mjs").arg("history"));
}

#[cfg(feature = "client")]
#[test]
#[ignore = "needs Node.js 22 and the AI SDK"]
fn a_chat_continues_through_a_move_and_reports_a_wrong_cell() {
    expect_tests_pass(&mut script_command(&create_project(), "relay/cells.test.mjs"));
}

#[test]
#[ignore = "needs Node.js 22 and the AI SDK"]
fn every_tab_ends_with_what_the_default_transport_gives() {
    expect_tests_pass(&mut script_command(&create_project(), "relay/oracle.test.mjs"));
}

#[test]
#[ignore = "needs Chromium, Node.js 22 and the AI SDK"]
fn use_chat_passes_the_scenarios_in_memory() {
    expect_tests_pass(&mut scenarios_command(&create_project(), "memory"));
}

#[test]
#[ignore = "needs Chromium, Node.js 22 and the AI SDK"]
fn use_chat_passes_the_scenarios_with_a_history() {
    expect_tests_pass(&mut scenarios_command(&create_project(), "history"));
}

#[cfg(feature = "cluster")]
#[test]
#[ignore = "needs Chromium, Node.js 22, the AI SDK and nats-server"]
fn use_chat_passes_the_scenarios_in_a_cluster() {
    let nats_server = require::program_path("nats-server");
    let project = create_project();
    expect_tests_pass(script_command(&project, "relay/chats.test.mjs").arg("cluster").env("NATS_SERVER", &nats_server));
    expect_tests_pass(script_command(&project, "relay/record.test.mjs").arg("cluster").env("NATS_SERVER", &nats_server));
    expect_tests_pass(scenarios_command(&project, "cluster").env("NATS_SERVER", &nats_server));
}

#[cfg(feature = "client")]
#[test]
#[ignore = "needs Chromium, axe-core, Node.js 22, the AI SDK, Pydantic AI and network namespaces"]
fn the_guide_works_as_written() {
    crate::network_namespace::run_isolated(|| {
        let python = require::python_with_modules(&["fastapi", "uvicorn"]);
        let guide = Path::new(ROOT).join("docs/guide/answers.md");
        expect_tests_pass(example_command("browser/guide.test.mjs").arg(guide).env("AEP_PYTHON", python));
    });
}

#[test]
#[ignore = "needs Chromium, axe-core, Node.js 22, the AI SDK and network namespaces"]
fn the_example_shows_each_outage_and_keeps_the_conversation() {
    crate::network_namespace::run_isolated(|| expect_tests_pass(&mut example_command("browser/outages.test.mjs")));
}
