//! The subcommands of `aep-relay`, such as `tail`, `dlq` and `backup`.
//!
//! [`crate::ops::config`] parses the command line, and [`run`] executes the chosen subcommand.

mod accounts;
mod agent;
mod backup;
mod check_config;
#[cfg(feature = "client")]
mod client;
mod dead_letters;
#[cfg(feature = "client")]
mod demo;
#[cfg(feature = "client")]
mod generate;
mod jwt;
#[cfg(feature = "client")]
mod operator;
mod table;
mod terminal;

use std::io::{self, ErrorKind, Write};
use std::process::ExitCode;

use crate::ops::config::{CliCommand, Config};

/// Runs a subcommand and writes its output to `out`. An error is printed on standard error and gives exit status 1.
/// A closed output pipe is not an error.
pub fn run(command: &CliCommand, config: &Config, out: &mut dyn Write) -> ExitCode {
    let out = &mut terminal::TerminalOutput::new(out);
    let done = match command {
        CliCommand::DeadLetters(command) => dead_letters::run(command, config, out).map(|()| 0),
        CliCommand::Accounts(command) => accounts::run(command, config, out).map(|()| 0),
        CliCommand::CheckConfig(_) => check_config::run(config, out),
        CliCommand::Jwt(command) => jwt::run(command, config, out).map(|()| 0),
        CliCommand::Backup(target) => backup::run(target, config, out).map(|()| 0),
        #[cfg(feature = "client")]
        CliCommand::Demo => return demo::run(config.clone()),
        #[cfg(feature = "client")]
        CliCommand::Client(command) => client::run(command, config, out),
        #[cfg(feature = "client")]
        CliCommand::Operator(command) => operator::run(command, config, out),
        #[cfg(feature = "client")]
        CliCommand::Generate(command) => generate::run(command, out).map(|()| 0),
    };
    let is_closed = |error: &io::Error| error.kind() == ErrorKind::BrokenPipe;
    match done {
        Ok(status) => ExitCode::from(status),
        Err(error) if error.downcast_ref().is_some_and(is_closed) => ExitCode::SUCCESS,
        Err(error) => {
            let _unread = writeln!(io::stderr(), "aep-relay: {}", terminal::printable(&error.to_string()));
            ExitCode::FAILURE
        }
    }
}
