//! The released [`CliCommand`], which cannot gain subcommands or arguments. The program itself uses [`Command`].

#[cfg(feature = "client")]
mod client_command;
mod dead_letter_command;
#[cfg(test)]
mod tests;

use std::path::PathBuf;

#[cfg(feature = "client")]
pub use client_command::{ClientAction, ClientCommand, PublishArgs, TailArgs};
pub use dead_letter_command::DeadLetterCommand;

use super::{AccountCommand, Command, Config, JwtCommand};
#[cfg(feature = "client")]
use super::{GenerateCommand, OperatorCommand};

/// A subcommand with its arguments.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CliCommand {
    /// Manage dead letters.
    DeadLetters(DeadLetterCommand),
    /// Manage accounts.
    Accounts(AccountCommand),
    /// Print every setting, optionally of this configuration file.
    CheckConfig(Option<String>),
    /// Act as a client of a relay.
    #[cfg(feature = "client")]
    Client(Box<ClientCommand>),
    /// Use a relay's admin listener.
    #[cfg(feature = "client")]
    Operator(OperatorCommand),
    /// Generate deployment files.
    #[cfg(feature = "client")]
    Generate(GenerateCommand),
    /// Copy the databases to this directory.
    Backup(PathBuf),
    /// Sign or inspect a JWT.
    Jwt(JwtCommand),
    /// Run a local relay with simulated agents.
    #[cfg(feature = "client")]
    Demo,
}

/// Returns the value of [`Config::command`] for a subcommand, which is `None` if it has no released form.
pub(super) fn released_command(command: &Command) -> Option<CliCommand> {
    Some(match command.clone() {
        Command::DeadLetters(options) => CliCommand::DeadLetters(DeadLetterCommand::from_parsed(&options.action)?),
        Command::Accounts(command) => CliCommand::Accounts(command),
        Command::CheckConfig(file) => CliCommand::CheckConfig(file),
        #[cfg(feature = "client")]
        Command::Client(options, task) => CliCommand::Client(Box::new(ClientCommand::from_parsed(&options, &task)?)),
        #[cfg(feature = "client")]
        Command::Operator(command) => CliCommand::Operator(command),
        #[cfg(feature = "client")]
        Command::Generate(command) => CliCommand::Generate(command),
        Command::Backup(directory) => CliCommand::Backup(directory),
        Command::Jwt(command) => CliCommand::Jwt(command),
        #[cfg(feature = "client")]
        Command::Demo => CliCommand::Demo,
        _ => return None,
    })
}

impl Config {
    /// Returns the subcommand to run instead of the server.
    pub(crate) fn subcommand(&self) -> Option<Command> {
        let released = self.parsed_command.as_ref().map(released_command);
        match released {
            Some(None) => self.parsed_command.clone(),
            Some(released) if released == self.command => self.parsed_command.clone(),
            // Another program may have changed the public field.
            _ => self.command.as_ref().map(|command| self.complete_command(command)),
        }
    }

    /// Converts a released command. The arguments that it cannot hold come from the command line.
    pub(crate) fn complete_command(&self, command: &CliCommand) -> Command {
        let parsed = self.parsed_command.clone();
        match command.clone() {
            CliCommand::DeadLetters(command) => {
                let parsed = if let Some(Command::DeadLetters(options)) = parsed { Some(options) } else { None };
                Command::DeadLetters(command.complete(parsed))
            }
            CliCommand::Accounts(command) => Command::Accounts(command),
            CliCommand::CheckConfig(file) => Command::CheckConfig(file),
            #[cfg(feature = "client")]
            CliCommand::Client(command) => {
                let parsed = if let Some(Command::Client(_, task)) = parsed { Some(task) } else { None };
                let (options, task) = command.complete(parsed);
                Command::Client(options, task)
            }
            #[cfg(feature = "client")]
            CliCommand::Operator(command) => Command::Operator(command),
            #[cfg(feature = "client")]
            CliCommand::Generate(command) => Command::Generate(command),
            CliCommand::Backup(directory) => Command::Backup(directory),
            CliCommand::Jwt(command) => Command::Jwt(command),
            #[cfg(feature = "client")]
            CliCommand::Demo => Command::Demo,
        }
    }
}
