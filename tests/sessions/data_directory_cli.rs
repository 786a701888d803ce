//! Runs the subcommands that work on a data directory, such as `backup` and `restore`.

use std::path::Path;
use std::process::Command;

use crate::support::Options;

pub fn data_directory_command(directory: &Path, arguments: &[&str]) -> Command {
    let mut command = Options::default().env("AEP_DATA_DIR", directory.display()).build_command();
    command.args(arguments);
    command
}

/// Runs a subcommand that must succeed, and returns its standard output.
#[track_caller]
pub fn expect_success_output(directory: &Path, arguments: &[&str]) -> String {
    let output = data_directory_command(directory, arguments).output().unwrap();
    assert!(output.status.success(), "{arguments:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Runs a subcommand that must exit with status 1 and give this reason.
#[track_caller]
pub fn expect_failure(directory: &Path, arguments: &[&str], reason: &str) {
    let output = data_directory_command(directory, arguments).output().unwrap();
    assert_eq!(output.status.code(), Some(1), "{arguments:?}: {output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains(reason), "{arguments:?}: {output:?}");
}
