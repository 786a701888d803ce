//! Defines and parses the subcommands.

#[cfg(feature = "client")]
pub(super) mod dismiss;
#[cfg(feature = "client")]
pub(super) mod erase;
pub(super) mod help_groups;
#[cfg(feature = "client")]
pub(super) mod hook;
pub(super) mod internal_subcommands;
pub(super) mod jwt;
#[cfg(feature = "client")]
pub(super) mod notify;
#[cfg(feature = "client")]
pub(super) mod questions;
pub(super) mod setting_scope;
#[cfg(feature = "client")]
pub(super) mod setup;
#[cfg(feature = "client")]
pub(super) mod target_url;
pub(super) mod value_warnings;

use std::path::PathBuf;

use clap::{Arg, ArgMatches, Command, value_parser};

use super::account_command_args::{self, AccountCommand};
#[cfg(feature = "client")]
use super::admin_command_args::{self, OperatorCommand};
#[cfg(feature = "client")]
use super::client_command_args::{self, ClientCommand};
use super::dead_letter_command_args::{self, DeadLetterCommand};
#[cfg(feature = "client")]
use super::generate_command_args::{self, GenerateCommand};
use setting_scope::SettingScope;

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
    Jwt(jwt::JwtCommand),
    /// Run a local relay with simulated agents.
    #[cfg(feature = "client")]
    Demo,
}

impl CliCommand {
    pub(super) fn from_matches(mut matches: ArgMatches) -> Option<Self> {
        let (noun, mut matches) = matches.remove_subcommand()?;
        if noun == "backup" {
            return matches.remove_one("directory").map(Self::Backup);
        }
        #[cfg(feature = "client")]
        if noun == "demo" {
            return Some(Self::Demo);
        }
        if noun == CHECK_CONFIG {
            return Some(Self::CheckConfig(matches.remove_one("file")));
        }

        #[cfg(feature = "client")]
        if let Some(command) = ClientCommand::from_matches(&noun, &mut matches) {
            return Some(Self::Client(Box::new(command)));
        }
        #[cfg(feature = "client")]
        if let Some(command) = OperatorCommand::from_matches(&noun, &mut matches) {
            return Some(Self::Operator(command));
        }

        let (verb, mut args) = matches.remove_subcommand()?;
        if noun == "token"
            && let Some(command) = jwt::JwtCommand::from_matches(&verb, &mut args)
        {
            return Some(Self::Jwt(command));
        }
        if noun == "dlq" {
            return DeadLetterCommand::from_matches(&verb, args).map(Self::DeadLetters);
        }
        #[cfg(feature = "client")]
        if noun == "generate" {
            return GenerateCommand::from_matches(&verb, args).map(Self::Generate);
        }
        AccountCommand::from_matches(&noun, &verb, args).map(Self::Accounts)
    }
}

/// Returns every subcommand with the settings that it reads. `help_groups.rs` orders them for the help.
pub(super) fn define_all_subcommands() -> impl Iterator<Item = (Command, SettingScope)> {
    let mut all = Vec::new();
    #[cfg(feature = "client")]
    all.push((demo_command(), SettingScope::Demo));
    all.extend(internal_subcommands::define_internal_subcommands());
    #[cfg(feature = "client")]
    {
        all.extend(client_command_args::define_client_commands().map(|command| (command, SettingScope::Client)));
        all.extend(admin_command_args::define_admin_commands().map(|command| (command, SettingScope::Operator)));
        all.push((generate_command_args::define_generate_command(), SettingScope::Generate));
    }
    all.extend([
        (serve_command(), SettingScope::Server),
        (check_config_command(), SettingScope::Server),
        (backup_command(), SettingScope::Backup),
        (dead_letter_command_args::define_dlq_command(), SettingScope::DeadLetters),
    ]);
    all.extend(
        account_command_args::define_account_commands()
            .map(|command| (jwt::add_subcommands(command), SettingScope::Accounts)),
    );
    all.into_iter()
}

/// The subcommand that means the same as none.
pub(super) const SERVE: &str = "serve";
const CHECK_CONFIG: &str = "check-config";

fn serve_command() -> Command {
    Command::new(SERVE)
        .about("Run the relay, as aep-relay does without a command")
        .after_help("Examples:\n  aep-relay serve\n  aep-relay serve --history --port 9000")
}

fn check_config_command() -> Command {
    Command::new(CHECK_CONFIG)
        .about("Check the configuration and print every setting")
        .arg(Arg::new("file").value_name("FILE").help("Configuration file, as with --config"))
        .after_help(
            "Checks the settings and the files that they name, without starting the server. Accepts every server \
             flag. Run it as the user that runs the relay. Exit status: 0 if the configuration is usable, 2 if not.\n\n\
             Example:\n  aep-relay check-config /etc/aep-relay/config.toml",
        )
}

fn backup_command() -> Command {
    let directory = Arg::new("directory").value_name("DIR").required(true).value_parser(value_parser!(PathBuf));
    Command::new("backup")
        .about("Copy the databases to a directory, even while the relay runs")
        .arg(directory.help("Directory for the copy. It is created if needed and must not contain a database"))
        .after_help(
            "Copies history.db, delivery.db and accounts.db. The copy is a complete data directory: pass it as \
             --data-dir to inspect it, or to `aep-relay restore`. Accounts in PostgreSQL are not included. \
             Exit status: 0 on success, \
             1 on failure.\n\n\
             Example:\n  aep-relay backup /var/backups/aep-relay/$(date +%F) --data-dir /var/lib/aep-relay",
        )
}

#[cfg(feature = "client")]
fn demo_command() -> Command {
    Command::new("demo").about("Try the relay in a browser, with simulated agents").after_help(
        "Starts a relay on 127.0.0.1 with a generated token and prints a URL that opens the watch page. One simulated \
         agent asks for permission and reacts to your answer. Nothing is stored. Press Ctrl-C to stop.\n\n\
         Examples:\n  aep-relay demo\n  aep-relay demo --port 9000",
    )
}
