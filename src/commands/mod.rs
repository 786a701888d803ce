//! The subcommands of `aep-relay`, such as `tail`, `dlq` and `backup`.
//!
//! [`crate::ops::config`] parses the command line, and [`dispatch`] executes the chosen subcommand.

mod accounts;
#[cfg(feature = "client")]
mod admin_commands;
mod backup;
mod check_config;
#[cfg(feature = "client")]
mod client;
mod connection;
mod copy_sessions;
mod dead_letters;
#[cfg(feature = "client")]
mod demo;
#[cfg(feature = "client")]
mod generate;
mod http_client;
mod jwt;
mod migrate;
mod relay_access;
mod table;
mod terminal_escaping;

use std::error::Error;
use std::io::{self, ErrorKind, Write};
use std::process::ExitCode;

use crate::ops::config::{CliCommand, Config, EarlyExit, Subcommand};

#[cfg(all(fuzzing, feature = "client"))]
pub use client::hook::fuzzing::fuzz_hook_input;

/// Runs the subcommand that `config` names, with output on standard output. Returns `None` if there is none.
#[must_use]
pub fn dispatch(config: &Config) -> Option<ExitCode> {
    print_value_warnings(config);
    let Some(command) = &config.arguments.command else {
        return config.command.as_ref().map(|command| run(command, config, &mut io::stdout()));
    };
    Some(exit_status(run_subcommand(command, config)))
}

/// Prints a subcommand's warnings. The server and `check-config` report them along with their other warnings.
fn print_value_warnings(config: &Config) {
    if config.arguments.command.is_none() && matches!(config.command, None | Some(CliCommand::CheckConfig(_))) {
        return;
    }
    for warning in &config.value_warnings {
        let _unread = writeln!(io::stderr(), "aep-relay: warning: {}", terminal_escaping::escape_unprintable(warning));
    }
}

/// Reports help, the version or an invalid setting, and returns the exit status.
///
/// An agent's hook ends with status 0 instead of 2, because status 2 would block the agent's tool.
#[must_use]
pub fn report(stop: EarlyExit) -> ExitCode {
    let status = stop.report();
    #[cfg(feature = "client")]
    if client::hook::is_invoked_as_hook() {
        return ExitCode::SUCCESS;
    }
    status
}

fn run_subcommand(command: &Subcommand, config: &Config) -> Result<u8, Box<dyn Error>> {
    match *command {
        #[cfg(feature = "client")]
        Subcommand::Setup(ref command) => client::setup::run(command, config),
        #[cfg(feature = "client")]
        Subcommand::Doctor => client::setup::doctor::run(),
        #[cfg(feature = "client")]
        Subcommand::Hook(ref command) => client::hook::run(command, config),
        #[cfg(feature = "client")]
        Subcommand::Erase(ref command) => client::erase::run(command, config, &mut io::stdout()),
        #[cfg(feature = "client")]
        Subcommand::Notify(ref command) => client::notify::run(command, config),
        #[cfg(feature = "client")]
        Subcommand::Dismiss(ref command) => {
            client::dismiss::run(command, config, &mut terminal_escaping::TerminalOutput::new(&mut io::stdout()))
        }
        #[cfg(feature = "client")]
        Subcommand::Questions(ref command) => {
            client::questions::run(command, config, &mut terminal_escaping::TerminalOutput::new(&mut io::stdout()))
        }
        #[cfg(feature = "client")]
        Subcommand::ReloadThrough(ref socket) => {
            admin_commands::reload_via_socket(socket, &mut io::stdout()).map(|()| 0)
        }
        #[cfg(feature = "client")]
        Subcommand::Kubernetes(ref command) => generate::generate_kubernetes(command, &mut io::stdout()).map(|()| 0),
        Subcommand::CopySessions => copy_sessions::run(config, &mut io::stdout()).map(|()| 0),
        Subcommand::DeleteDevice { ref account, ref id } => {
            accounts::delete_device(account, id, config, &mut io::stdout()).map(|()| 0)
        }
        Subcommand::Restore(ref source) => backup::restore(source, config, &mut io::stdout()).map(|()| 0),
        Subcommand::Migrate => migrate::run(config, &mut io::stdout()).map(|()| 0),
    }
}

/// Runs a subcommand and writes its output to `out`. An error is printed on standard error and gives exit status 1.
/// A closed output pipe is not an error.
pub fn run(command: &CliCommand, config: &Config, out: &mut dyn Write) -> ExitCode {
    let out = &mut terminal_escaping::TerminalOutput::new(out);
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
        CliCommand::Operator(command) => admin_commands::run(command, config, out),
        #[cfg(feature = "client")]
        CliCommand::Generate(command) => generate::run(command, out).map(|()| 0),
    };
    exit_status(done)
}

fn exit_status(done: Result<u8, Box<dyn Error>>) -> ExitCode {
    let is_closed = |error: &io::Error| error.kind() == ErrorKind::BrokenPipe;
    match done {
        Ok(status) => ExitCode::from(status),
        Err(error) if error.downcast_ref().is_some_and(is_closed) => ExitCode::SUCCESS,
        Err(error) => {
            let _unread =
                writeln!(io::stderr(), "aep-relay: {}", terminal_escaping::escape_unprintable(&error.to_string()));
            ExitCode::FAILURE
        }
    }
}
