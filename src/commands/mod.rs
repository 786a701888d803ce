//! The subcommands of `aep-relay`, such as `tail`, `dlq` and `backup`.
//!
//! [`crate::cli`] parses the command line, and [`dispatch`] executes the chosen subcommand. Each
//! subcommand has a module here, except `hook`, `notify`, `setup` and `doctor`, which are in `coding_agents/`.
//!
//! A command accepts only the flags in its `--help`, and only one address flag. It ignores variables and keys that it
//! does not need, even invalid ones.

mod accounts;
#[cfg(feature = "client")]
mod admin_commands;
mod backup;
mod check_config;
mod copy_sessions;
mod dead_letters;
#[cfg(feature = "client")]
mod demo;
#[cfg(feature = "client")]
mod dismiss;
#[cfg(feature = "client")]
mod erase;
#[cfg(feature = "client")]
mod generate;
mod jwt;
mod migrate;
#[cfg(feature = "client")]
mod move_key;
#[cfg(feature = "client")]
mod publish;
#[cfg(feature = "client")]
mod questions;
#[cfg(feature = "client")]
mod relay_check;
#[cfg(feature = "client")]
mod roster;
#[cfg(feature = "client")]
mod send_command;
mod table;
#[cfg(feature = "client")]
mod tail;

use std::error::Error;
use std::io::{self, ErrorKind, Write};
use std::process::ExitCode;

use crate::cli::{Command, EarlyExit, Invocation};
use crate::client::print_notice;
use crate::client::terminal_escaping::TerminalOutput;
#[cfg(feature = "client")]
use crate::client::{event_output::OutputFormat, interrupt, relay_access::RelayAccess, relay_link::RelayLink};
#[cfg(feature = "client")]
use crate::coding_agents::{hook, notify, setup};
use crate::ops::config::Config;
#[cfg(feature = "client")]
use crate::{cli::OutputOptions, ops::relay_url::RelayUrl};

/// Runs the `aep-relay` program: reads the command line, then runs a subcommand or the server.
#[must_use]
pub fn main() -> ExitCode {
    match Invocation::from_process() {
        Err(stop) => report(stop),
        Ok(Invocation { command, config }) => command
            .and_then(|command| dispatch(&command, &config))
            .unwrap_or_else(|| crate::server::run(config, |_| Ok(String::new()))),
    }
}

/// Runs a subcommand, with output on standard output. Returns `None` for `serve`.
fn dispatch(command: &Command, config: &Config) -> Option<ExitCode> {
    // The server and `check-config` report these along with their other warnings.
    if !matches!(command, Command::CheckConfig { .. }) {
        for warning in &config.value_warnings {
            print_notice(&format!("warning: {warning}"));
        }
    }
    run_command(command, config, &mut io::stdout())
}

/// Reports help, the version or an invalid setting, and returns the exit status.
///
/// An agent's hook ends with status 0 instead of 2, because status 2 would block the agent's tool.
fn report(stop: EarlyExit) -> ExitCode {
    let status = stop.report();
    #[cfg(feature = "client")]
    if hook::is_invoked_as_hook() {
        return ExitCode::SUCCESS;
    }
    status
}

/// Runs a subcommand and writes its output to `out`. An error is printed on standard error and gives exit status 1.
/// A closed output pipe is not an error. Returns `None` for `serve`.
fn run_command(command: &Command, config: &Config, out: &mut dyn Write) -> Option<ExitCode> {
    let out = &mut TerminalOutput::new(out);
    let done = match command {
        Command::Serve => return None,
        Command::CheckConfig { .. } => check_config::run(config, out),
        Command::Backup { directory } => backup::run(directory, config, out).map(|()| 0),
        Command::Restore { directory } => backup::restore(directory, config, out).map(|()| 0),
        Command::Migrate => migrate::run(config, out).map(|()| 0),
        Command::CopySessions => copy_sessions::run(config, out).map(|()| 0),
        Command::DeadLetters(command) => dead_letters::run(command, config, out).map(|()| 0),
        Command::Account(command) => accounts::run_account(command, config, out).map(|()| 0),
        Command::Token(command) => accounts::run_token(command, config, out).map(|()| 0),
        Command::Key(command) => accounts::run_key(command, config, out).map(|()| 0),
        Command::Device(command) => accounts::run_device(command, config, out).map(|()| 0),
        #[cfg(feature = "client")]
        Command::Demo => return Some(demo::run(config.clone())),
        #[cfg(feature = "client")]
        Command::Setup(command) => setup::run(command, config),
        #[cfg(feature = "client")]
        Command::Doctor => setup::doctor::run(),
        #[cfg(feature = "client")]
        Command::Hook(command) => hook::run(command, config),
        #[cfg(feature = "client")]
        Command::Notify(command) => notify::run(command, config),
        #[cfg(feature = "client")]
        Command::Tail(command) => prepare_client(&command.client.relay.url, &command.client.output, config)
            .and_then(|(link, format)| tail::run(&link, command, format, out)),
        #[cfg(feature = "client")]
        Command::Pub(command) => prepare_client(&command.client.relay.url, &command.client.output, config)
            .and_then(|(link, format)| publish::run(&link, &command.input(), format, out)),
        #[cfg(feature = "client")]
        Command::Send(command) => prepare_client(&command.client.relay.url, &command.client.output, config)
            .and_then(|(link, format)| send_command::run(&link, command, format, out)),
        #[cfg(feature = "client")]
        Command::Roster(client) => prepare_client(&client.relay.url, &client.output, config)
            .and_then(|(link, format)| roster::run(&link, format, out)),
        #[cfg(feature = "client")]
        Command::Check(command) => prepare_client(command.url(), &command.output, config)
            .and_then(|(link, _)| relay_check::run(&link, [command.warn, command.critical], command.output.json, out)),
        #[cfg(feature = "client")]
        Command::Questions(command) => questions::run(command, config, out),
        #[cfg(feature = "client")]
        Command::Dismiss(command) => dismiss::run(command, config, out),
        #[cfg(feature = "client")]
        Command::Erase(command) => erase::run(command, config, out),
        #[cfg(feature = "client")]
        Command::Move(command) => move_key::run(command, config, out),
        #[cfg(feature = "client")]
        Command::Operator(command) => admin_commands::run(command, config, out),
        #[cfg(feature = "client")]
        Command::Generate(command) => generate::run(command, out).map(|()| 0),
    };
    Some(exit_status(done))
}

/// Installs the signal handlers of a client command, and returns its link to the relay and its output format.
#[cfg(feature = "client")]
fn prepare_client(
    url: &RelayUrl,
    output: &OutputOptions,
    config: &Config,
) -> Result<(RelayLink, OutputFormat), Box<dyn Error>> {
    interrupt::install_signal_handlers()?;
    let link = RelayLink::new(RelayAccess::find_with_localhost_alias(url, config));
    Ok((link, OutputFormat::for_stdout(output.json, output.no_color)))
}

fn exit_status(done: Result<u8, Box<dyn Error>>) -> ExitCode {
    let is_closed = |error: &io::Error| error.kind() == ErrorKind::BrokenPipe;
    match done {
        Ok(status) => ExitCode::from(status),
        Err(error) if error.downcast_ref().is_some_and(is_closed) => ExitCode::SUCCESS,
        Err(error) => {
            print_notice(&error.to_string());
            ExitCode::FAILURE
        }
    }
}
