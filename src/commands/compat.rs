//! Released functions that only other programs call.

use std::io::Write;
use std::process::ExitCode;

use crate::ops::config::{CliCommand, Config};

/// Runs a subcommand and writes its output to `out`. An error is printed on standard error and gives exit status 1.
/// A closed output pipe is not an error.
pub fn run(command: &CliCommand, config: &Config, out: &mut dyn Write) -> ExitCode {
    super::run_command(&config.complete_command(command), config, out)
}
