//! The subcommands and their arguments, from which clap derives the parser, the help and the man pages.
//!
//! A subcommand is a variant of [`Command`], and has an entry in `table.rs`. A flag is a field. The doc comment of a
//! variant or field is its help text. `command_line.rs` parses the arguments, `invocation.rs` resolves them, and
//! `commands/` runs the subcommand.
//!
//! A struct that derives `Args` has a plain comment, because a doc comment would replace its subcommand's summary.

mod account;
#[cfg(feature = "client")]
mod admin;
#[cfg(feature = "client")]
mod client;
mod command_line;
#[cfg(all(test, feature = "client"))]
mod command_line_tests;
mod dead_letter;
#[cfg(feature = "client")]
mod generate;
#[cfg(feature = "client")]
mod hook;
mod invocation;
#[cfg(test)]
mod invocation_tests;
#[cfg(feature = "client")]
mod notify;
#[cfg(feature = "client")]
mod resolved_arguments;
#[cfg(feature = "client")]
mod setup;
mod table;
#[cfg(feature = "client")]
mod tail;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod value_warning_tests;
mod value_warnings;

use std::path::PathBuf;

use clap::Subcommand;

pub(crate) use account::{AccountCommand, DeviceCommand, JwtCommand, KeyCommand, NewCredential, TokenCommand};
pub(crate) use command_line::CommandLine;
pub(crate) use dead_letter::{DeadLetterAction, DeadLetterCommand, DeadLetterSelection};
pub(crate) use invocation::{EarlyExit, Invocation};
#[cfg(feature = "client")]
pub(crate) use {
    admin::{ConnectionSelection, OperatorCommand},
    client::{
        DismissCommand, EraseCommand, EventFlags, EventLines, MoveCommand, OutputOptions, PublishInput, SendCommand,
        is_command_type,
    },
    command_line::{VERSION, documented_command, is_agent_hook},
    generate::{GenerateCommand, GeneratedFilesKind},
    hook::{CodingAgent, HookAction, HookCommand},
    notify::{NotifyCommand, NotifyFormat, SecretSource},
    setup::SetupCommand,
    tail::{QuestionsCommand, TailCommand, TailFrom},
};

use crate::ops::config::SettingScope;
#[cfg(feature = "client")]
use crate::ops::relay_url::RelayUrl;

/// The subcommand that means the same as none.
const SERVE: &str = "serve";

/// A subcommand with all its arguments.
// With `defer`, clap defines only the chosen subcommand's arguments. An agent starts `hook` for every tool call.
#[derive(Debug, Clone, Subcommand)]
#[command(defer = true)]
#[allow(clippy::large_enum_variant, reason = "a process has only one command")]
pub(crate) enum Command {
    /// Try the relay in a browser, with simulated agents
    #[cfg(feature = "client")]
    #[command(after_help = DEMO_HELP)]
    Demo,
    /// Connect your coding agents, and run the relay as a user service
    #[cfg(feature = "client")]
    Setup(setup::SetupCommand),
    /// Check what setup installed, from the hooks to the notifications
    #[cfg(feature = "client")]
    #[command(after_help = setup::DOCTOR_HELP)]
    Doctor,
    /// Run the relay, as aep-relay does without a command
    #[command(after_help = "Examples:\n  aep-relay serve\n  aep-relay serve --history --port 9000")]
    Serve,

    /// Print events as they arrive
    #[cfg(feature = "client")]
    Tail(tail::TailCommand),
    /// Publish events from a file, standard input or flags
    #[cfg(feature = "client")]
    Pub(client::PublishCommand),
    /// Send a control command to the agent of a session
    #[cfg(feature = "client")]
    Send(client::SendCommand),
    /// List the questions that wait for an answer
    #[cfg(feature = "client")]
    Questions(tail::QuestionsCommand),
    /// Close a question for all users without answering it
    #[cfg(feature = "client")]
    Dismiss(client::DismissCommand),
    /// List connected agents and the commands they accept
    #[cfg(feature = "client")]
    #[command(after_help = client::client_help("Example:\n  aep-relay roster"))]
    Roster(client::ClientOptions),
    /// Send a notification when an agent waits or fails
    #[cfg(feature = "client")]
    Notify(notify::NotifyCommand),
    /// Connect Claude Code, Codex, Qwen Code or Gemini CLI to the relay
    #[cfg(feature = "client")]
    Hook(hook::HookCommand),

    /// Test a relay end to end, for use in monitoring
    #[cfg(feature = "client")]
    Check(client::CheckCommand),
    #[cfg(feature = "client")]
    #[command(flatten)]
    Operator(admin::OperatorCommand),

    /// Check the configuration and print every setting
    #[command(after_help = CHECK_CONFIG_HELP)]
    CheckConfig {
        /// Configuration file, as with --config
        file: Option<String>,
    },
    /// Generate deployment files, man pages or shell completions
    #[cfg(feature = "client")]
    Generate(generate::GenerateCommand),

    /// Copy the databases to a directory, even while the relay runs
    #[command(after_help = BACKUP_HELP)]
    Backup {
        /// Directory for the copy. It is created if needed and must not contain a database
        #[arg(value_name = "DIR")]
        directory: PathBuf,
    },
    /// Replace the databases with those of a backup
    #[command(after_help = RESTORE_HELP)]
    Restore {
        /// Directory that holds the backup
        #[arg(value_name = "DIR")]
        directory: PathBuf,
    },
    /// Erase sessions from a relay's memory and disk, or from its whole cluster
    #[cfg(feature = "client")]
    Erase(client::EraseCommand),
    /// Copy a key to another cell, or remove its old copy
    #[cfg(feature = "client")]
    Move(client::MoveCommand),
    /// List, show, resend or drop dead letters (events whose delivery failed)
    #[command(name = "dlq")]
    DeadLetters(dead_letter::DeadLetterCommand),
    /// Create or upgrade the database tables
    #[command(after_help = MIGRATE_HELP)]
    Migrate,
    /// Copy delivery.db into a PostgreSQL store
    #[command(after_help = COPY_SESSIONS_HELP)]
    CopySessions,

    /// Sign JWTs, inspect scoped tokens, and manage device relay tokens
    #[command(subcommand)]
    Token(account::TokenCommand),
    /// Add, list and delete device relay accounts
    #[command(subcommand)]
    Account(account::AccountCommand),
    /// Issue, list and revoke API keys
    #[command(subcommand)]
    Key(account::KeyCommand),
    /// List and delete an account's devices
    #[command(subcommand)]
    Device(account::DeviceCommand),
}

impl Command {
    /// Refuses hook flags that only an installed hook may have. The parser accepts them, because it also reads those.
    #[cfg(feature = "client")]
    fn check_typed_hook_flags(&self) -> Result<(), String> {
        match self {
            Self::Hook(hook::HookCommand { action: hook::HookAction::Install(flags), .. }) => {
                hook::check_typed_durations(flags)
            }
            Self::Setup(setup) => setup
                .hook_flags
                .iter()
                .chain([&setup.added_hook_flags])
                .try_for_each(|flags| hook::check_typed_durations(flags)),
            _ => Ok(()),
        }
    }

    /// Returns the settings that this command reads, if they differ from those of the other commands of its name.
    const fn own_setting_scope(&self) -> Option<SettingScope> {
        match self {
            Self::Token(account::TokenCommand::Jwt(_)) => Some(SettingScope::Jwt),
            // The relay itself must check the configuration, so that it logs and counts a refusal.
            #[cfg(feature = "client")]
            Self::Operator(admin::OperatorCommand::Reload { socket: Some(_), .. }) => Some(SettingScope::Generate),
            _ => None,
        }
    }

    /// Returns the URL that settings may replace, if the command connects to a relay or its admin listener.
    #[cfg(feature = "client")]
    fn url_mut(&mut self) -> Option<&mut RelayUrl> {
        Some(match self {
            Self::Tail(command) => &mut command.client.relay.url,
            Self::Pub(command) => &mut command.client.relay.url,
            Self::Send(command) => &mut command.client.relay.url,
            Self::Questions(command) => &mut command.client.relay.url,
            Self::Dismiss(command) => &mut command.client.relay.url,
            Self::Roster(client) => &mut client.relay.url,
            Self::Notify(command) => &mut command.url,
            Self::Hook(command) => &mut command.url,
            Self::Check(command) => command.url_flag.as_mut().unwrap_or(&mut command.url),
            Self::Operator(command) => &mut command.options_mut().url,
            Self::Erase(command) => &mut command.relay.url,
            Self::Demo
            | Self::Setup(_)
            | Self::Doctor
            | Self::Serve
            | Self::CheckConfig { .. }
            | Self::Generate(_)
            | Self::Backup { .. }
            | Self::Restore { .. }
            | Self::Move(_)
            | Self::DeadLetters(_)
            | Self::Migrate
            | Self::CopySessions
            | Self::Token(_)
            | Self::Account(_)
            | Self::Key(_)
            | Self::Device(_) => return None,
        })
    }
}

#[cfg(feature = "client")]
const DEMO_HELP: &str = "\
Starts a relay on 127.0.0.1 with a generated token and prints a URL that opens the watch page. One simulated agent \
asks for permission and reacts to your answer. Nothing is stored. Press Ctrl-C to stop.

Examples:\n  aep-relay demo\n  aep-relay demo --port 9000";

const CHECK_CONFIG_HELP: &str = "\
Checks the settings and the files that they name, without starting the server. Accepts every server flag. Run it as \
the user that runs the relay. Exit status: 0 if the configuration is usable, 2 if not.

Example:\n  aep-relay check-config /etc/aep-relay/config.toml";

const BACKUP_HELP: &str = "\
Copies history.db, delivery.db and accounts.db. The copy is a complete data directory: pass it as --data-dir to \
inspect it, or to `aep-relay restore`. Accounts in PostgreSQL are not included. Exit status: 0 on success, 1 on failure.

Example:\n  aep-relay backup /var/backups/aep-relay/$(date +%F) --data-dir /var/lib/aep-relay";

const RESTORE_HELP: &str = "\
Replaces each database in --data-dir that the backup has. Stop the relay first. Clients that resume from an event \
after the backup are told of the loss. Exit status: 0 on success, 1 on failure.

Example:\n  aep-relay restore /var/backups/aep-relay/2026-12-01 --data-dir /var/lib/aep-relay";

const MIGRATE_HELP: &str = "\
Creates or upgrades the tables at AEP_DATABASE_URL and AEP_SESSION_DATABASE_URL. Use the role that owns them. In place \
of a URL that is not set, upgrades the existing file in --data-dir. An older relay cannot start on upgraded tables. \
Exit status: 0 on success, 1 on failure.

Example:\n  AEP_SESSION_DATABASE_URL=postgres://owner@db.example/relay aep-relay migrate";

const COPY_SESSIONS_HELP: &str = "\
Copies the sessions, tasks and dead letters in --data-dir to the database at AEP_SESSION_DATABASE_URL, in one \
transaction. Stop the relay first. The store must be empty and have no active relay. Exit status: 0 on success, 1 on \
failure.

Example:\n  aep-relay copy-sessions --data-dir /var/lib/aep-relay";
