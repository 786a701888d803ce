//! The subcommands of `aep-relay`, such as `tail`, `dlq` and `backup`.
//!
//! [`crate::ops::config`] parses the command line, and [`dispatch`] executes the chosen subcommand. Each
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
#[cfg(feature = "client")]
mod hook_request_check;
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
#[cfg(feature = "client")]
use crate::ops::config::{ClientOptions, ClientTask};
use crate::ops::config::{Command, Config, EarlyExit};

#[cfg(all(fuzzing, feature = "client"))]
pub use hook::fuzzing::fuzz_hook_input;

/// Runs the subcommand that `config` names, with output on standard output. Returns `None` if there is none.
#[must_use]
pub fn dispatch(config: &Config) -> Option<ExitCode> {
    let command = config.command.as_ref()?;

    // The server and `check-config` report these along with their other warnings.
    if !matches!(command, Command::CheckConfig(_)) {
        for warning in &config.value_warnings {
            print_notice(&format!("warning: {warning}"));
        }
    }
    Some(run_command(command, config, &mut io::stdout()))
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

/// Runs a subcommand and writes its output to `out`. An error is printed on standard error and gives exit status 1.
/// A closed output pipe is not an error.
fn run_command(command: &Command, config: &Config, out: &mut dyn Write) -> ExitCode {
    let out = &mut TerminalOutput::new(out);
    let done = match command {
        Command::CheckConfig(_) => check_config::run(config, out),
        Command::Backup(target) => backup::run(target, config, out).map(|()| 0),
        Command::Restore(source) => backup::restore(source, config, out).map(|()| 0),
        Command::Migrate => migrate::run(config, out).map(|()| 0),
        Command::CopySessions => copy_sessions::run(config, out).map(|()| 0),
        Command::DeadLetters(options) => dead_letters::run(options, config, out).map(|()| 0),
        Command::Accounts(command) => accounts::run(command, config, out).map(|()| 0),
        Command::DeleteDevice { account, id } => accounts::delete_device(account, id, config, out).map(|()| 0),
        Command::Jwt(command) => jwt::run(command, config, out).map(|()| 0),
        #[cfg(feature = "client")]
        Command::Demo => return demo::run(config.clone()),
        #[cfg(feature = "client")]
        Command::Setup(command) => setup::run(command, config),
        #[cfg(feature = "client")]
        Command::Doctor => setup::doctor::run(),
        #[cfg(feature = "client")]
        Command::Hook(command) => hook::run(command, config),
        #[cfg(feature = "client")]
        Command::Notify(command) => notify::run(command, config),
        #[cfg(feature = "client")]
        Command::Client(options, task) => run_client_task(options, task, config, out),
        #[cfg(feature = "client")]
        Command::Questions(command) => questions::run(command, config, out),
        #[cfg(feature = "client")]
        Command::Dismiss(command) => dismiss::run(command, config, out),
        #[cfg(feature = "client")]
        Command::Erase(command) => erase::run(command, config, out),
        #[cfg(feature = "client")]
        Command::Operator(command) => admin_commands::run(command, config, out),
        #[cfg(feature = "client")]
        Command::ReloadThrough(socket) => admin_commands::reload_via_socket(socket, out).map(|()| 0),
        #[cfg(feature = "client")]
        Command::Generate(command) => generate::run(command, out).map(|()| 0),
        #[cfg(feature = "client")]
        Command::Kubernetes(command) => generate::generate_kubernetes(command, out).map(|()| 0),
    };
    exit_status(done)
}

/// Runs a client command and returns its exit status.
#[cfg(feature = "client")]
fn run_client_task(
    options: &ClientOptions,
    task: &ClientTask,
    config: &Config,
    out: &mut dyn Write,
) -> Result<u8, Box<dyn Error>> {
    interrupt::install_signal_handlers()?;
    let link = RelayLink::new(RelayAccess::find_with_localhost_alias(&options.url, config));
    let format = OutputFormat::for_stdout(options.json, options.colorless);
    match task {
        ClientTask::Tail(tail) => tail::run(&link, tail, format, out),
        ClientTask::Publish(input) => publish::run(&link, input, format, out),
        ClientTask::Send(args) => send_command::run(&link, args, format, out),
        ClientTask::Roster => roster::run(&link, format, out),
        ClientTask::Check(limits) => relay_check::run(&link, [limits.warn, limits.critical], options.json, out),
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
