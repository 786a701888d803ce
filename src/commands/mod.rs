//! The subcommands of `aep-relay`, such as `tail`, `dlq` and `backup`.
//!
//! [`crate::ops::config`] parses the command line, and [`dispatch`] executes the chosen subcommand. Each
//! subcommand has a module here, except `hook`, `notify`, `setup` and `doctor`, which are in `coding_agents/`.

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

use crate::client::print_notice;
use crate::client::terminal_escaping::TerminalOutput;
#[cfg(feature = "client")]
use crate::client::{event_output::OutputFormat, interrupt, relay_access::RelayAccess, relay_link::RelayLink};
#[cfg(feature = "client")]
use crate::coding_agents::{hook, notify, setup};
use crate::ops::config::{CliCommand, Config, EarlyExit, Subcommand};
#[cfg(feature = "client")]
use crate::ops::config::{ClientAction, ClientCommand};

#[cfg(all(fuzzing, feature = "client"))]
pub use hook::fuzzing::fuzz_hook_input;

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
        print_notice(&format!("warning: {warning}"));
    }
}

/// Reports help, the version or an invalid setting, and returns the exit status.
///
/// An agent's hook ends with status 0 instead of 2, because status 2 would block the agent's tool.
#[must_use]
pub fn report(stop: EarlyExit) -> ExitCode {
    let status = stop.report();
    #[cfg(feature = "client")]
    if hook::is_invoked_as_hook() {
        return ExitCode::SUCCESS;
    }
    status
}

fn run_subcommand(command: &Subcommand, config: &Config) -> Result<u8, Box<dyn Error>> {
    match *command {
        #[cfg(feature = "client")]
        Subcommand::Setup(ref command) => setup::run(command, config),
        #[cfg(feature = "client")]
        Subcommand::Doctor => setup::doctor::run(),
        #[cfg(feature = "client")]
        Subcommand::Hook(ref command) => hook::run(command, config),
        #[cfg(feature = "client")]
        Subcommand::Erase(ref command) => erase::run(command, config, &mut io::stdout()),
        #[cfg(feature = "client")]
        Subcommand::Notify(ref command) => notify::run(command, config),
        #[cfg(feature = "client")]
        Subcommand::Dismiss(ref command) => dismiss::run(command, config, &mut TerminalOutput::new(&mut io::stdout())),
        #[cfg(feature = "client")]
        Subcommand::Questions(ref command) => {
            questions::run(command, config, &mut TerminalOutput::new(&mut io::stdout()))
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
    let out = &mut TerminalOutput::new(out);
    let done = match command {
        CliCommand::DeadLetters(command) => dead_letters::run(command, config, out).map(|()| 0),
        CliCommand::Accounts(command) => accounts::run(command, config, out).map(|()| 0),
        CliCommand::CheckConfig(_) => check_config::run(config, out),
        CliCommand::Jwt(command) => jwt::run(command, config, out).map(|()| 0),
        CliCommand::Backup(target) => backup::run(target, config, out).map(|()| 0),
        #[cfg(feature = "client")]
        CliCommand::Demo => return demo::run(config.clone()),
        #[cfg(feature = "client")]
        CliCommand::Client(command) => run_client_command(command, config, out),
        #[cfg(feature = "client")]
        CliCommand::Operator(command) => admin_commands::run(command, config, out),
        #[cfg(feature = "client")]
        CliCommand::Generate(command) => generate::run(command, out).map(|()| 0),
    };
    exit_status(done)
}

/// Runs a client command and returns its exit status.
#[cfg(feature = "client")]
fn run_client_command(command: &ClientCommand, config: &Config, out: &mut dyn Write) -> Result<u8, Box<dyn Error>> {
    interrupt::install_signal_handlers()?;
    let link = RelayLink::new(RelayAccess::find_with_localhost_alias(&command.url, config));
    let format = OutputFormat::for_stdout(command.json, command.colorless);
    match &command.action {
        ClientAction::Tail(args) => tail::run(&link, args, &config.arguments, format, out),
        ClientAction::Publish(publication) => {
            publish::run(&link, publication, config.arguments.capture.as_deref(), format, out)
        }
        ClientAction::Send(steering) => send_command::run(&link, steering, format, out),
        ClientAction::Roster => roster::run(&link, format, out),
        ClientAction::Check { warn, critical } => relay_check::run(&link, [*warn, *critical], command.json, out),
    }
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
