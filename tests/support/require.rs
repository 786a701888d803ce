//! Finds the programs and data that a test needs besides Rust.
//!
//! Such a test is marked `#[ignore = "needs …"]`, so that `cargo test` reports it as not run. These functions fail the
//! test if something is missing. They also fail a test that lacks the mark, even on a machine that has everything.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");
const SEE_MANUAL: &str = "see docs/contributing/development.md";

/// Returns the value in `found`, or fails the test with a message that names `what` it needs and the `remedy`.
#[track_caller]
pub fn unwrap_or_panic_with_remedy<T>(what: &str, remedy: &str, found: Option<T>) -> T {
    let Some(found) = found else { panic!("this test needs {what}: {remedy}") };
    let runs_ignored_tests = env::args().any(|argument| argument == "--ignored" || argument == "--include-ignored");
    // With `TEST_TLS`, every test needs a certificate.
    let is_allowed = runs_ignored_tests || env::var_os("TEST_TLS").is_some();
    assert!(is_allowed, "plain `cargo test` must need only Rust: ignore this test, which needs {what}; {SEE_MANUAL}");
    found
}

/// Searches `PATH` for a program, and then `/usr/sbin`, where Debian installs servers.
pub fn find_program(name: &str) -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    let directories = env::split_paths(&path).chain([PathBuf::from("/usr/sbin")]);
    directories.map(|directory| directory.join(name)).find(|file| file.is_file())
}

/// Returns the path of a program.
#[track_caller]
pub fn program_path(name: &str) -> PathBuf {
    unwrap_or_panic_with_remedy(name, "install it from Debian or conda-forge, and put it on PATH", find_program(name))
}

/// Checks that all of these programs are installed.
#[track_caller]
pub fn installed_programs(names: &[&str]) {
    for name in names {
        program_path(name);
    }
}

/// Returns the value of the environment variable `name`, which says where `what` is.
#[track_caller]
pub fn env_variable(name: &str, what: &str) -> String {
    unwrap_or_panic_with_remedy(what, &format!("set {name}; {SEE_MANUAL}"), non_empty_variable(name))
}

/// Returns a Python interpreter that can import these modules: `AEP_PYTHON`, or else `python3`.
#[track_caller]
pub fn python_with_modules(modules: &[&str]) -> PathBuf {
    const FIND_MODULES: &str = "import sys, importlib.util as u; sys.exit(not all(map(u.find_spec, sys.argv[1:])))";
    let python = PathBuf::from(non_empty_variable("AEP_PYTHON").unwrap_or_else(|| "python3".to_owned()));
    let output = Command::new(&python).args(["-c", FIND_MODULES]).args(modules).output();
    let what = if modules.is_empty() { "Python".to_owned() } else { format!("Python with {}", modules.join(", ")) };
    let remedy = "pip install --pre agenteventprotocol-sdk -r .ci/requirements.txt, and set AEP_PYTHON to that Python";
    unwrap_or_panic_with_remedy(&what, remedy, output.is_ok_and(|output| output.status.success()).then_some(python))
}

/// Returns a Python interpreter that has the AEP SDK.
#[track_caller]
pub fn python_with_sdk() -> PathBuf {
    python_with_modules(&["aep_sdk"])
}

/// Returns the directory of the reference relay's `server.cjs`.
#[track_caller]
pub fn reference_relay_directory() -> PathBuf {
    let directory = Path::new(ROOT).join("target/reference/tests/fixtures/relay");
    let is_installed = directory.join("node_modules/ws").is_dir();
    unwrap_or_panic_with_remedy("the reference relay", "run tests/reference/install", is_installed.then_some(directory))
}

/// Returns the path of a file or directory of the test data, such as `aep/downlevel.json`.
#[track_caller]
pub fn test_data_path(path: &str) -> PathBuf {
    let root =
        non_empty_variable("AEP_TEST_SHARED").map_or_else(|| Path::new(ROOT).join("../shared/data"), PathBuf::from);
    let replacements =
        [("aep", "AEP_TEST_DATA"), ("sessions", "AEP_TEST_SESSIONS"), ("aep-schemas", "AEP_TEST_SCHEMAS")];
    let replaced = replacements.into_iter().find_map(|(directory, variable)| {
        let rest = Path::new(path).strip_prefix(directory).ok()?;
        Some(PathBuf::from(non_empty_variable(variable)?).join(rest))
    });
    let file = replaced.unwrap_or_else(|| root.join(path));
    let remedy = format!("{} does not exist; {SEE_MANUAL}", file.display());
    unwrap_or_panic_with_remedy("test data", &remedy, file.exists().then_some(file))
}

/// Reads a file of the test data.
#[track_caller]
pub fn test_data_text(path: &str) -> String {
    fs::read_to_string(test_data_path(path)).unwrap()
}

fn non_empty_variable(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.is_empty())
}
